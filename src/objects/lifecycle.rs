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

use crate::context::errors::RegionError;
use crate::context::views::{Answer, ListedObject, ObjectPage};
use crate::model::bucket::{self, Bucket, Listed, ObjectListing, ObjectPlace, ObjectQuery, Versioning};
use crate::model::hlc::WallTime;
use crate::model::ids::{Key, Namespace};
use crate::model::lifecycle::{Candidate, Ended, Passed, Rule, is_upload_over, prefix_of};
use crate::model::limits;
use crate::model::object::upload_part;
use crate::model::partition_set::PartitionSet;
use crate::model::record::Version;
use crate::model::request::{
    Action, Operation, Origin, Precondition, Query, Request, Transaction, WriteRequest,
};
use crate::model::session::{Consistency, SessionToken};
use crate::objects::Objects;
use crate::ports::clock::Clock as _;

const INTERVAL: Duration = Duration::from_millis(limits::LIFECYCLE_INTERVAL_MS);
/// Maximum number of upload parts removed per write. One operation is reserved for part 0, which
/// holds the upload's metadata.
const REMOVED_PARTS_MAX: usize = limits::OPERATIONS_PER_REQUEST_MAX - 1;

/// Minimum time between the deletion of a bucket and the abort of its uploads. A deletion that
/// finds a concurrent object restores the bucket within this time.
const ORPHANED_UPLOAD_DELAY: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Time that other regions get to deliver their latest writes before a page is read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Parses a bucket's lifecycle rules from their protocol-specific format. Returns `None` if they
/// are invalid.
pub(crate) type ReadRules = fn(&str) -> Option<Vec<Rule>>;

/// Progress of a lifecycle scan through one bucket.
struct Walk {
    bucket: Namespace,
    /// Whether the scan has finished the uploads and moved on to objects.
    is_at_objects: bool,
    after: Option<ObjectPlace>,
    passed: Option<Passed>,
    /// Expiration counts, in the order of [`Ended::ALL`].
    ended: [u64; Ended::ALL.len()],
}

impl Walk {
    fn new(bucket: Namespace) -> Self {
        Self {
            bucket,
            is_at_objects: false,
            after: None,
            passed: None,
            ended: Default::default(),
        }
    }

    /// Builds the query for the next page. Only objects whose keys start with `prefix` can expire.
    fn listing(&self, versioning: Versioning, prefix: Option<&str>) -> ObjectListing {
        let what = match (self.is_at_objects, versioning) {
            (false, _) => Listed::Uploads,
            // An unversioned bucket has only current versions, which the listing index provides.
            (true, Versioning::Off) => Listed::Objects,
            (true, Versioning::Enabled | Versioning::Suspended) => Listed::Versions,
        };
        let prefix = prefix.filter(|_| self.is_at_objects);
        ObjectListing {
            bucket: self.bucket.clone(),
            what,
            prefix: prefix.unwrap_or_default().to_owned(),
            delimiter: String::new(),
            after: self.after.clone(),
            limit: limits::OBJECT_LISTING_MAX,
        }
    }
}

/// Inputs to the expiration decisions for one page.
#[derive(Clone, Copy)]
struct Terms<'a> {
    rules: &'a [Rule],
    /// Settings that the rules come from. `None` if the bucket was deleted.
    settings: Option<&'a Bucket>,
    /// Whether the page reflects the writes of all regions, including changed tags and restored
    /// versions.
    is_up_to_date: bool,
    now: WallTime,
}

impl Objects {
    /// Runs lifecycle passes forever.
    pub(super) async fn tend_lifecycles(&self, read: ReadRules) {
        let context = self.context();
        // Add jitter, so that nodes that start together do not scan together.
        sleep(Duration::from_millis(
            context.boot_id % limits::LIFECYCLE_INTERVAL_MS,
        ))
        .await;
        loop {
            // Use the earlier time, so that a wrong clock can only delay expiration.
            self.expire_all(read, context.clock.earlier_time()).await;
            sleep(INTERVAL).await;
        }
    }

    /// Aborts the multipart uploads of deleted buckets, which count against the quota although no
    /// client can list or abort them. Runs forever; the hourly pass covers failures and restarts.
    pub(super) async fn abort_orphaned_uploads(&self, read: ReadRules) {
        let context = self.context();
        loop {
            let deleted = context.namespaces.take_deleted_buckets();
            let walks = deleted.into_iter().map(Walk::new).collect();
            sleep(ORPHANED_UPLOAD_DELAY).await;
            self.run_walks(walks, read, context.clock.earlier_time()).await;
        }
    }

    /// Applies the lifecycle rules of all buckets once.
    pub(crate) async fn expire_all(&self, read: ReadRules, now: WallTime) {
        // Deleted buckets are included because they may still have uploads.
        let buckets = self.context().namespaces.configured().into_iter();
        self.run_walks(buckets.map(Walk::new).collect(), read, now).await;
    }

    /// Processes one page of each bucket in turn, so that a large bucket does not delay the others.
    async fn run_walks(&self, mut walks: VecDeque<Walk>, read: ReadRules, now: WallTime) {
        let (context, region) = (self.context(), self.region.region());
        while let Some(mut walk) = walks.pop_front() {
            let begun = context.clock.tick();
            let has_more = match self.look_on(&mut walk, read, now).await {
                Ok(has_more) => has_more,
                Err(_) if context.admissions.is_stopping() => return,
                Err(error) => {
                    tracing::warn!(%region, bucket = %walk.bucket, %error, "failed to apply the bucket's lifecycle rules; retrying in an hour");
                    false
                }
            };
            if has_more {
                walks.push_back(walk);
            } else if walk.ended.iter().any(|count| *count > 0) {
                let [objects, old_versions, delete_markers, uploads] = walk.ended;
                tracing::info!(%region, bucket = %walk.bucket, objects, old_versions, delete_markers, uploads, "applied lifecycle expirations to the bucket");
            }
            // Limit the duty cycle to 50%.
            sleep(context.clock.tick().after(begun)).await;
        }
    }

    /// Processes the next page of a bucket in the partitions that this node leads. Returns whether
    /// more pages remain.
    async fn look_on(&self, walk: &mut Walk, read: ReadRules, now: WallTime) -> Result<bool, RegionError> {
        let context = self.context();
        // Reload the settings for each page, because they can change during the scan.
        let known = context.namespaces.get(&walk.bucket);
        let is_home = known.home_region == Some(context.identity.region);
        let partitions = context.identity.partitions.ids();
        let led: PartitionSet = partitions.filter(|own| context.groups.leads(*own)).collect();
        let is_done_here = (is_home || !walk.is_at_objects) && !led.is_empty();
        // Every bucket has a home region, even after deletion.
        if !is_done_here || known.home_region.is_none() {
            return Ok(false);
        }
        let settings = known.bucket.clone().unwrap_or_default();
        let rules = match settings.documents.get(bucket::LIFECYCLE) {
            Some(rules) => {
                let unreadable = || RegionError::Internal("failed to parse the lifecycle rules".to_owned());
                read(rules).ok_or_else(unreadable)?
            }
            None => Vec::new(),
        };
        let prefix = prefix_of(&rules);
        let listing = walk.listing(settings.versioning, prefix);
        let query = Action::Read(Query::Objects(ObjectQuery::Listing(listing)));
        let level = match walk.is_at_objects {
            true => Consistency::Strong,
            false => Consistency::LocalQuorum,
        };
        let is_up_to_date = walk.is_at_objects && self.catch_up(&walk.bucket).await;
        let Answer::Objects(page) = self.ask(&walk.bucket, level, query, Some(led)).await? else {
            return Err(RegionError::unexpected());
        };
        let terms = Terms {
            rules: &rules,
            settings: known.bucket.as_deref(),
            is_up_to_date,
            now,
        };
        match self.expire_page(walk, &page, terms).await {
            // The rules may be different now. The next pass starts over with the new ones.
            Err(RegionError::BucketChanged) => return Ok(false),
            expired => expired?,
        }
        let has_more = page.next.is_some() || (!walk.is_at_objects && is_home && prefix.is_some());
        walk.is_at_objects |= page.next.is_none();
        walk.after = page.next;
        Ok(has_more)
    }

    /// Returns whether this region has received everything that the other regions acknowledged.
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
        terms: Terms<'_>,
    ) -> Result<(), RegionError> {
        let mut expiring: Vec<BoxFuture<'_, Result<Option<Ended>, RegionError>>> = Vec::new();
        for (place, entry) in page.entries.iter().enumerate() {
            let key = entry.place.name.as_str();
            match &entry.shown {
                ListedObject::Version { summary, .. } => {
                    let next = page.entries.get(place + 1);
                    let has_older = next.is_some_and(|next| next.place.name == key);
                    let candidate = Candidate::next(&mut walk.passed, key, summary, has_older);
                    if candidate.is_over(terms.rules, terms.now) {
                        expiring.push(self.expire_version(&walk.bucket, candidate, terms).boxed());
                    }
                }
                ListedObject::Upload { begun } => {
                    let is_over =
                        |begun: &Version| is_upload_over(terms.rules, key, begun.hlc.wall(), terms.now);
                    // Completed or aborted uploads may have leftover parts.
                    if let Some(id) = &entry.place.id
                        && (begun.as_ref().is_none_or(is_over)
                            || terms.settings.is_none_or(|bucket| bucket.is_foreign_upload(id)))
                        && self.ends_upload(&walk.bucket, id)
                    {
                        expiring.push(self.expire_upload(&walk.bucket, key, id, terms).boxed());
                    }
                }
                ListedObject::CommonPrefix => {}
            }
        }
        let mut expiring = stream::iter(expiring).buffer_unordered(limits::EXPIRING_MAX);
        while let Some(ended) = expiring.next().await {
            if let Some(ended) = ended? {
                walk.ended[ended as usize] += 1;
                self.context().ended[ended as usize].note();
            }
        }
        Ok(())
    }

    /// Returns whether this region is responsible for expiring an upload. Exactly one region serves
    /// an upload's records. If that region has left the cluster, the bucket's home region takes
    /// over.
    fn ends_upload(&self, bucket: &Namespace, id: &str) -> bool {
        let known = self.region.namespace(bucket);
        let region = self.region.upload_region(id).filter(|_| !known.writes_at_home);
        region.or(known.home_region) == Some(self.region.region())
    }

    /// Returns whether every region's writes up to `version` are applied, so that removing the
    /// version cannot expose an older version that arrives later.
    fn is_settled(&self, bucket: &Namespace, key: &Key, version: Version) -> bool {
        let (context, partition) = (self.context(), self.partition(bucket, key));
        let own = context.identity.region;
        let regions = context.peers.iter().map(|peer| peer.region());
        let earlier: SessionToken = regions.map(|region| (region, version.hlc)).collect();
        context
            .partitions
            .read(partition, |view| view.covers(&earlier, own))
    }

    /// Expires a version and returns the kind of expiration. Returns `None` if the version is
    /// retained, for example because its tags do not match, it has changed, or it is a delete
    /// marker that may still need to hide a version.
    async fn expire_version(
        &self,
        bucket: &Namespace,
        candidate: Candidate<'_>,
        terms: Terms<'_>,
    ) -> Result<Option<Ended>, RegionError> {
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
        let depends_on_tags = !untagged.is_over(terms.rules, terms.now);
        if !terms.is_up_to_date && (depends_on_tags || candidate.replaced.is_some()) {
            return Ok(None);
        }
        if depends_on_tags {
            let query = ObjectQuery::Version {
                bucket: bucket.clone(),
                key: key.clone(),
                id: Some(version.id.clone()),
            };
            let query = Action::Read(Query::Objects(query));
            let Answer::Object(found) = self.ask(bucket, Consistency::Strong, query, None).await? else {
                return Err(RegionError::unexpected());
            };
            let tags = found.map(|found| found.tags).unwrap_or_default();
            let candidate = Candidate {
                tags: Some(&tags),
                ..candidate
            };
            if !candidate.is_over(terms.rules, terms.now) {
                return Ok(None);
            }
        }
        let expire = Operation::ExpireVersion {
            id: version.id.clone(),
            of: version.version,
            is_current: candidate.replaced.is_none(),
            keeps_versions: terms
                .settings
                .is_some_and(|bucket| bucket.versioning == Versioning::Enabled),
        };
        let has_ended = self
            .change(bucket, Consistency::Strong, key, expire, terms)
            .await?;
        Ok(has_ended.then(|| candidate.ended()))
    }

    /// Removes an upload and its parts. Returns `Some` if the upload was still in progress, and
    /// `None` if only leftover parts remained.
    async fn expire_upload(
        &self,
        bucket: &Namespace,
        key: &str,
        id: &str,
        terms: Terms<'_>,
    ) -> Result<Option<Ended>, RegionError> {
        let Ok(key) = Key::new(key) else { return Ok(None) };
        let (level, mut after, mut ended) = (Consistency::LocalQuorum, 0, None);
        loop {
            let query = ObjectQuery::Upload {
                bucket: bucket.clone(),
                key: key.clone(),
                id: id.to_owned(),
                after,
                limit: REMOVED_PARTS_MAX,
                whole: 0,
            };
            let query = Action::Read(Query::Objects(query));
            let Answer::Upload(found) = self.ask(bucket, level, query, None).await? else {
                return Err(RegionError::unexpected());
            };
            ended = ended.or(found.begun.map(|_| Ended::Upload));
            // Remove part 0 first. It holds the upload's metadata, so removing it aborts the
            // upload.
            let numbers = std::iter::once(0).chain(found.parts.iter().map(|part| part.number));
            let removal = Operation::UpdateUpload {
                set: Vec::new(),
                remove: numbers.filter_map(|number| upload_part(id, number)).collect(),
            };
            self.change(bucket, level, key.clone(), removal, terms).await?;
            match found.next {
                Some(next) => after = next,
                None => return Ok(ended),
            }
        }
    }

    /// Executes a write and returns whether it changed anything.
    async fn change(
        &self,
        bucket: &Namespace,
        level: Consistency,
        key: Key,
        operation: Operation,
        terms: Terms<'_>,
    ) -> Result<bool, RegionError> {
        let write = WriteRequest::new(bucket.clone(), key, Precondition::None, operation);
        let write = Action::Write(Transaction {
            bucket: terms.settings.map(Bucket::revision),
            ..Transaction::single(write)
        });
        match self.ask(bucket, level, write, None).await? {
            Answer::Written(written) => Ok(written.version().is_some()),
            _ => Err(RegionError::unexpected()),
        }
    }

    /// Executes a request without forwarding it to another region. At `strong`, this region must be
    /// the bucket's home. If `part` is set, lists only those partitions on this node.
    async fn ask(
        &self,
        bucket: &Namespace,
        level: Consistency,
        action: Action,
        part: Option<PartitionSet>,
    ) -> Result<Answer, RegionError> {
        let own = &self.context().identity;
        let request = Request {
            consistency: Some(level),
            origin: Origin {
                region: Some(own.region),
                node: part.map(|_| own.node),
                part,
            },
            ..Request::new(bucket.clone(), action)
        };
        let admission = self.region.admit(0, None)?;
        // Boxed, because the future is large.
        Box::pin(self.execute(request, &admission)).await
    }
}
