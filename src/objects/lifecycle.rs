//! Hourly expiration of objects, noncurrent versions and incomplete uploads according to [lifecycle
//! rules](crate::model::lifecycle).
//!
//! Objects are expired by the bucket's home region, and uploads by the region that stores their
//! records. Within that region, each partition leader handles its keys.
//!
//! A client may overwrite an object between the scan and the expiration, even with identical data.
//! The expiration therefore carries the scanned timestamp and has no effect if the timestamp has
//! changed.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::time::sleep;

use crate::model::bucket::{
    self, Bucket, ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery, Versioning,
};
use crate::model::errors::RegionError;
use crate::model::hlc::WallTime;
use crate::model::ids::{Key, Namespace};
use crate::model::lifecycle::{
    Candidate, ExpiredKind, Rule, VersionScanState, common_rule_prefix, is_upload_expired,
};
use crate::model::limits;
use crate::model::object::upload_part;
use crate::model::partition_set::PartitionSet;
use crate::model::record::Version;
use crate::model::request::{
    Action, Operation, Origin, Precondition, Query, Request, Transaction, WriteRequest,
};
use crate::model::results::{ListedObject, ObjectPage, QueryResult};
use crate::model::session::{Consistency, SessionToken};
use crate::objects::Objects;
use crate::ports::clock::Clock as _;

const INTERVAL: Duration = Duration::from_millis(limits::LIFECYCLE_INTERVAL_MS);
/// Maximum number of upload parts removed per write. One operation is reserved for part 0, which
/// holds the upload's metadata.
const REMOVED_PARTS_MAX: usize = limits::OPERATIONS_PER_REQUEST_MAX - 1;

/// Minimum delay between deleting a bucket and aborting its multipart uploads. If an object was
/// written concurrently with the deletion, the bucket is restored within this delay.
const ORPHANED_UPLOAD_DELAY: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Maximum time that a lifecycle scan waits for the latest writes of other regions before it lists
/// the next page of objects.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Parses a bucket's lifecycle rules from their protocol-specific format. Returns `None` if they
/// are invalid.
pub(crate) type ParseRules = fn(&str) -> Option<Vec<Rule>>;

/// Progress of a lifecycle scan through one bucket.
struct Walk {
    bucket: Namespace,
    /// Whether the scan has finished the uploads and moved on to objects.
    is_at_objects: bool,
    after: Option<ObjectPosition>,
    previous: Option<VersionScanState>,
    /// Expiration counts, in the order of [`ExpiredKind::ALL`].
    expired_counts: [u64; ExpiredKind::ALL.len()],
}

impl Walk {
    fn new(bucket: Namespace) -> Self {
        Self {
            bucket,
            is_at_objects: false,
            after: None,
            previous: None,
            expired_counts: Default::default(),
        }
    }

    /// Builds the query for the next page. Only objects whose keys start with `prefix` can expire.
    fn listing(&self, versioning: Versioning, prefix: Option<&str>) -> ObjectListing {
        let kind = match (self.is_at_objects, versioning) {
            (false, _) => ObjectListingKind::Uploads,
            // An unversioned bucket has only current versions, which the listing index provides.
            (true, Versioning::Off) => ObjectListingKind::Objects,
            (true, Versioning::Enabled | Versioning::Suspended) => ObjectListingKind::Versions,
        };
        let prefix = prefix.filter(|_| self.is_at_objects);
        ObjectListing {
            bucket: self.bucket.clone(),
            kind,
            prefix: prefix.unwrap_or_default().to_owned(),
            delimiter: String::new(),
            after: self.after.clone(),
            limit: limits::OBJECT_LISTING_MAX,
        }
    }
}

/// Inputs for deciding which entries in one page of a bucket listing have expired.
#[derive(Clone, Copy)]
struct ExpiryContext<'a> {
    rules: &'a [Rule],
    /// The bucket settings that contain the lifecycle rules. `None` if the bucket was deleted.
    settings: Option<&'a Bucket>,
    /// Whether the page reflects the writes of all regions, including changed tags and restored
    /// versions.
    is_up_to_date: bool,
    now: WallTime,
}

impl Objects {
    /// Runs lifecycle passes forever.
    pub(super) async fn run_lifecycle(&self, parse_rules: ParseRules) {
        let context = self.context();
        // Add jitter, so that nodes that start together do not scan together.
        sleep(Duration::from_millis(
            context.identity.boot_id % limits::LIFECYCLE_INTERVAL_MS,
        ))
        .await;
        loop {
            // Use the earlier estimate of the current time, so that a wrong clock can only delay
            // expiration.
            self.expire_all(parse_rules, context.clock.earlier_time()).await;
            sleep(INTERVAL).await;
        }
    }

    /// Aborts the multipart uploads of deleted buckets. These uploads count against the quota,
    /// although no client can list or abort them. Runs forever. The hourly lifecycle pass cleans up
    /// any uploads missed because of a failure or restart.
    pub(super) async fn abort_orphaned_uploads(&self, parse_rules: ParseRules) {
        let context = self.context();
        loop {
            let deleted = context.namespaces.take_deleted_buckets();
            let walks = deleted.into_iter().map(Walk::new).collect();
            sleep(ORPHANED_UPLOAD_DELAY).await;
            self.run_walks(walks, parse_rules, context.clock.earlier_time())
                .await;
        }
    }

    /// Applies the lifecycle rules of all buckets once.
    pub(crate) async fn expire_all(&self, parse_rules: ParseRules, now: WallTime) {
        // Deleted buckets are included because they may still have uploads.
        let buckets = self.context().namespaces.configured().into_iter();
        self.run_walks(buckets.map(Walk::new).collect(), parse_rules, now)
            .await;
    }

    /// Runs the lifecycle scans of several buckets round-robin, one listing page at a time, so that
    /// a large bucket does not delay the other buckets.
    async fn run_walks(&self, mut walks: VecDeque<Walk>, parse_rules: ParseRules, now: WallTime) {
        let (context, region) = (self.context(), self.region.region());
        while let Some(mut walk) = walks.pop_front() {
            let started = context.clock.tick();
            let has_more = match self.scan_next_page(&mut walk, parse_rules, now).await {
                Ok(has_more) => has_more,
                Err(_) if context.admissions.is_stopping() => return,
                Err(error) => {
                    tracing::warn!(%region, bucket = %walk.bucket, %error, "failed to apply the bucket's lifecycle rules; retrying in an hour");
                    false
                }
            };
            if has_more {
                walks.push_back(walk);
            } else if walk.expired_counts.iter().any(|count| *count > 0) {
                let [objects, old_versions, delete_markers, uploads] = walk.expired_counts;
                tracing::info!(%region, bucket = %walk.bucket, objects, old_versions, delete_markers, uploads, "applied lifecycle expirations to the bucket");
            }
            // Limit the duty cycle to 50%.
            sleep(context.clock.tick().duration_since(started)).await;
        }
    }

    /// Applies lifecycle rules to the next page of a bucket's listing. Covers only the partitions
    /// that this node leads. Returns whether more pages remain.
    async fn scan_next_page(
        &self,
        walk: &mut Walk,
        parse_rules: ParseRules,
        now: WallTime,
    ) -> Result<bool, RegionError> {
        let context = self.context();
        // Reload the settings for each page, because they can change during the scan.
        let config = context.namespaces.get(&walk.bucket);
        let is_home = config.home_region == Some(context.identity.region);
        let partitions = context.identity.partitions.ids();
        let led: PartitionSet = partitions
            .filter(|partition| context.groups.leads(*partition))
            .collect();
        let is_responsible = (is_home || !walk.is_at_objects) && !led.is_empty();
        // Every bucket has a home region, even after deletion.
        if !is_responsible || config.home_region.is_none() {
            return Ok(false);
        }
        let settings = config.bucket.clone().unwrap_or_default();
        let rules = match settings.documents.get(bucket::LIFECYCLE) {
            Some(rules) => {
                let unreadable = || RegionError::Internal("failed to parse the lifecycle rules".to_owned());
                parse_rules(rules).ok_or_else(unreadable)?
            }
            None => Vec::new(),
        };
        let prefix = common_rule_prefix(&rules);
        let listing = walk.listing(settings.versioning, prefix);
        let query = Action::Read(Query::Objects(ObjectQuery::Listing(listing)));
        let level = match walk.is_at_objects {
            true => Consistency::Strong,
            false => Consistency::LocalQuorum,
        };
        let is_up_to_date = walk.is_at_objects && self.catch_up(&walk.bucket).await;
        let QueryResult::Objects(page) = self
            .execute_locally(&walk.bucket, level, query, Some(led))
            .await?
        else {
            return Err(RegionError::unexpected());
        };
        let expiry = ExpiryContext {
            rules: &rules,
            settings: config.bucket.as_deref(),
            is_up_to_date,
            now,
        };
        match self.expire_page(walk, &page, expiry).await {
            // The rules may be different now. The next pass starts over with the new ones.
            Err(RegionError::BucketChanged) => return Ok(false),
            expired => expired?,
        }
        let has_more = page.next.is_some() || (!walk.is_at_objects && is_home && prefix.is_some());
        walk.is_at_objects |= page.next.is_none();
        walk.after = page.next;
        Ok(has_more)
    }

    /// Waits for this region to receive all writes that other regions have acknowledged. Returns
    /// `false` if the wait fails or times out.
    async fn catch_up(&self, bucket: &Namespace) -> bool {
        let Ok(admission) = self.region.admit(0, None) else {
            return false;
        };
        let catching_up = self
            .region
            .catch_up_with_all_regions(bucket, CATCH_UP_TIMEOUT, &admission);
        catching_up.await.is_ok()
    }

    async fn expire_page(
        &self,
        walk: &mut Walk,
        page: &ObjectPage,
        expiry: ExpiryContext<'_>,
    ) -> Result<(), RegionError> {
        let mut expiring: Vec<BoxFuture<'_, Result<Option<ExpiredKind>, RegionError>>> = Vec::new();
        for (index, entry) in page.entries.iter().enumerate() {
            let key = entry.position.name.as_str();
            match &entry.item {
                ListedObject::Version { summary, .. } => {
                    let next = page.entries.get(index + 1);
                    let has_older = next.is_some_and(|next| next.position.name == key);
                    let candidate = Candidate::next(&mut walk.previous, key, summary, has_older);
                    if candidate.is_expired(expiry.rules, expiry.now) {
                        expiring.push(self.expire_version(&walk.bucket, candidate, expiry).boxed());
                    }
                }
                ListedObject::Upload { initiated: started } => {
                    let is_expired = |started: &Version| {
                        is_upload_expired(expiry.rules, key, started.hlc.wall(), expiry.now)
                    };
                    // Completed or aborted uploads may have leftover parts.
                    if let Some(id) = &entry.position.id
                        && (started.as_ref().is_none_or(is_expired)
                            || expiry.settings.is_none_or(|bucket| bucket.is_foreign_upload(id)))
                        && self.owns_upload(&walk.bucket, id)
                    {
                        expiring.push(self.expire_upload(&walk.bucket, key, id, expiry).boxed());
                    }
                }
                ListedObject::CommonPrefix => {}
            }
        }
        let mut expiring = stream::iter(expiring).buffer_unordered(limits::CONCURRENT_EXPIRATIONS_MAX);
        while let Some(expired) = expiring.next().await {
            if let Some(expired) = expired? {
                walk.expired_counts[expired as usize] += 1;
                self.context().counters.lifecycle_expirations[expired as usize].increment();
            }
        }
        Ok(())
    }

    /// Returns whether this region is responsible for expiring an upload. Exactly one region serves
    /// an upload's records. If that region has left the cluster, the bucket's home region takes
    /// over.
    fn owns_upload(&self, bucket: &Namespace, id: &str) -> bool {
        let config = self.region.namespace(bucket);
        let region = self.region.upload_region(id).filter(|_| !config.writes_at_home);
        region.or(config.home_region) == Some(self.region.region())
    }

    /// Returns whether the writes of every region are applied up to the timestamp of `version`. If
    /// so, the version is safe to remove, because no older version can still arrive and become
    /// visible.
    fn is_settled(&self, bucket: &Namespace, key: &Key, version: Version) -> bool {
        let (context, partition) = (self.context(), self.partition(bucket, key));
        let local = context.identity.region;
        let regions = context.peers.iter().map(|peer| peer.region());
        let earlier: SessionToken = regions.map(|region| (region, version.hlc)).collect();
        context
            .partitions
            .read(partition, |view| view.covers(&earlier, local))
    }

    /// Expires an object version and returns the kind of expiration, or `None` if the version is
    /// retained. For example, a version is retained if its tags match no lifecycle rule, or if it
    /// has changed since the scan. A delete marker is retained while it may still need to hide an
    /// older version.
    async fn expire_version(
        &self,
        bucket: &Namespace,
        candidate: Candidate<'_>,
        expiry: ExpiryContext<'_>,
    ) -> Result<Option<ExpiredKind>, RegionError> {
        let Ok(key) = Key::new(candidate.key) else {
            return Ok(None);
        };
        let version = candidate.version;
        if version.is_delete_marker && !self.is_settled(bucket, &key, version.version) {
            return Ok(None);
        }
        // An unreachable region may have removed a tag, or made an old version current again.
        let untagged = Candidate {
            tags: Some(&[]),
            ..candidate
        };
        let depends_on_tags = !untagged.is_expired(expiry.rules, expiry.now);
        if !expiry.is_up_to_date && (depends_on_tags || candidate.noncurrent_since.is_some()) {
            return Ok(None);
        }
        if depends_on_tags {
            let query = ObjectQuery::Version {
                bucket: bucket.clone(),
                key: key.clone(),
                id: Some(version.id.clone()),
            };
            let query = Action::Read(Query::Objects(query));
            let QueryResult::Object(found) = self
                .execute_locally(bucket, Consistency::Strong, query, None)
                .await?
            else {
                return Err(RegionError::unexpected());
            };
            let tags = found.map(|found| found.tags).unwrap_or_default();
            let candidate = Candidate {
                tags: Some(&tags),
                ..candidate
            };
            if !candidate.is_expired(expiry.rules, expiry.now) {
                return Ok(None);
            }
        }
        let expire = Operation::ExpireVersion {
            id: version.id.clone(),
            timestamp: version.version,
            is_current: candidate.noncurrent_since.is_none(),
            keeps_versions: expiry
                .settings
                .is_some_and(|bucket| bucket.versioning == Versioning::Enabled),
        };
        let has_expired = self
            .execute_write(bucket, Consistency::Strong, key, expire, expiry)
            .await?;
        Ok(has_expired.then(|| candidate.kind()))
    }

    /// Removes an upload and its parts. Returns `Some` if the upload was still in progress, and
    /// `None` if only leftover parts remained.
    async fn expire_upload(
        &self,
        bucket: &Namespace,
        key: &str,
        id: &str,
        expiry: ExpiryContext<'_>,
    ) -> Result<Option<ExpiredKind>, RegionError> {
        let Ok(key) = Key::new(key) else { return Ok(None) };
        let (level, mut after, mut expired) = (Consistency::LocalQuorum, 0, None);
        loop {
            let query = ObjectQuery::Upload {
                bucket: bucket.clone(),
                key: key.clone(),
                id: id.to_owned(),
                after,
                limit: REMOVED_PARTS_MAX,
                inline_part: 0,
            };
            let query = Action::Read(Query::Objects(query));
            let QueryResult::Upload(found) = self.execute_locally(bucket, level, query, None).await? else {
                return Err(RegionError::unexpected());
            };
            expired = expired.or(found.initiated.map(|_| ExpiredKind::Upload));
            // Remove part 0 first. It holds the upload's metadata, so removing it aborts the
            // upload.
            let numbers = std::iter::once(0).chain(found.parts.iter().map(|part| part.number));
            let removal = Operation::UpdateUpload {
                set: Vec::new(),
                remove: numbers.filter_map(|number| upload_part(id, number)).collect(),
            };
            self.execute_write(bucket, level, key.clone(), removal, expiry)
                .await?;
            match found.next {
                Some(next) => after = next,
                None => return Ok(expired),
            }
        }
    }

    /// Executes a write and returns whether it changed anything.
    async fn execute_write(
        &self,
        bucket: &Namespace,
        level: Consistency,
        key: Key,
        operation: Operation,
        expiry: ExpiryContext<'_>,
    ) -> Result<bool, RegionError> {
        let write = WriteRequest::new(bucket.clone(), key, Precondition::None, operation);
        let write = Action::Write(Transaction {
            bucket: expiry.settings.map(Bucket::revision),
            ..Transaction::single(write)
        });
        match self.execute_locally(bucket, level, write, None).await? {
            QueryResult::Written(written) => Ok(written.version().is_some()),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Executes a request without forwarding it to another region. For `strong` consistency, this
    /// region must be the bucket's home region. If `partitions` is set, a listing runs on this node
    /// and covers only those partitions.
    async fn execute_locally(
        &self,
        bucket: &Namespace,
        level: Consistency,
        action: Action,
        partitions: Option<PartitionSet>,
    ) -> Result<QueryResult, RegionError> {
        let local = &self.context().identity;
        let request = Request {
            consistency: Some(level),
            origin: Origin {
                region: Some(local.region),
                node: partitions.map(|_| local.node),
                partitions,
            },
            ..Request::new(bucket.clone(), action)
        };
        let admission = self.region.admit(0, None)?;
        // Boxed, because the future is large.
        Box::pin(self.execute(request, &admission)).await
    }
}
