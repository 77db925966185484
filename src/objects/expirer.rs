//! The reads and writes with which a lifecycle scan expires and transitions object versions, and
//! expires uploads.
//!
//! A client may overwrite an object between the scan and the expiration, even with identical data.
//! The expiration therefore carries the scanned timestamp and has no effect if the timestamp has
//! changed.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{NodeIdentity, PartitionTable, PeerRegions};
use atoll_coordinator::request::{Admitter, Executor};
use atoll_coordinator::routing::ClusterRegions;
use atoll_core::inject_bug;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::objects::bucket::{Bucket, ObjectListing, ObjectListingKind, ObjectQuery, Versioning};
use atoll_core::model::objects::object::upload_part;
use atoll_core::model::objects::{
    Cause, EventType, ExpirationCandidate, ExpirationRule, ExpiredKind, Notification, ObjectStorage,
    StorageClass, TransitionMinimum,
};
use atoll_core::model::partitions::{PartitionSet, partition_of};
use atoll_core::model::records::Version;
use atoll_core::model::records::rows::ObjectSummary;
use atoll_core::model::request::{
    Action, Operation, Origin, Precondition, Query, Request, Transaction, WriteRequest,
};
use atoll_core::model::results::{ObjectPage, QueryResult};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};

/// Maximum number of upload parts removed per write. One operation is reserved for part 0, which
/// holds the upload's metadata.
const REMOVED_PARTS_MAX: usize = limits::OPERATIONS_PER_REQUEST_MAX - 1;

/// Maximum time that a lifecycle scan waits for the latest writes of other regions before it lists
/// the next page of objects.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Inputs for deciding which entries in one page of a bucket listing have expired.
#[derive(Clone, Copy)]
pub(super) struct ExpiryContext<'a> {
    pub(super) rules: &'a [ExpirationRule],
    pub(super) minimum: TransitionMinimum,
    /// The bucket settings that contain the lifecycle rules. `None` if the bucket was deleted.
    pub(super) settings: Option<&'a Bucket>,
    /// Whether the page reflects the writes of all regions, including changed tags and restored
    /// versions.
    pub(super) is_up_to_date: bool,
    pub(super) now: WallTime,
}

impl ExpiryContext<'_> {
    pub(super) fn transition(&self, candidate: &ExpirationCandidate<'_>) -> Option<StorageClass> {
        candidate.transition(self.rules, self.minimum, self.now)
    }
}

/// Executes the requests of lifecycle scans.
pub(crate) struct Expirer {
    pub(crate) identity: NodeIdentity,
    pub(crate) executor: Arc<Executor>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) regions: Arc<ClusterRegions>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) peers: Arc<PeerRegions>,
}

impl Expirer {
    /// Waits for this region to receive all writes that other regions have acknowledged. Returns
    /// `false` if the wait fails or times out.
    pub(super) async fn catch_up(&self, bucket: &Namespace) -> bool {
        let Ok(admission) = self.admitter.admit(0, None) else {
            return false;
        };
        let subrequests = self.executor.subrequests(&admission);
        let catching_up = self
            .regions
            .catch_up_with_all_regions(bucket, CATCH_UP_TIMEOUT, subrequests);
        catching_up.await.is_ok()
    }

    /// Returns whether this region is responsible for expiring an upload. Exactly one region serves
    /// an upload's records. If the upload's ID names no known region, the bucket's home region is
    /// responsible.
    pub(super) fn owns_upload(&self, bucket: &Namespace, id: &str) -> bool {
        let config = self.namespaces.get(bucket);
        let region = self.regions.upload_region(id).filter(|_| !config.writes_at_home);
        region.or(config.home_region) == Some(self.identity.region)
    }

    /// Returns whether the writes of every region are applied up to the timestamp of `version`. If
    /// so, the version is safe to remove, because no older version can still arrive and become
    /// visible.
    fn is_settled(&self, bucket: &Namespace, key: &Key, version: Version, expiry: ExpiryContext<'_>) -> bool {
        // The closed timestamp of a region without writes does not advance. A scan that started after
        // the version and has caught up with all regions provides the same evidence.
        let mut has_caught_up = expiry.is_up_to_date && version.hlc.wall() < expiry.now;
        inject_bug!(AwaitIdleRegions, has_caught_up = false);
        if has_caught_up {
            return true;
        }
        let partition = partition_of(bucket, key, self.identity.partitions);
        let local = self.identity.region;
        let regions = self.peers.iter().map(|peer| peer.region());
        let earlier: SessionToken = regions.map(|region| (region, version.hlc)).collect();
        self.partitions
            .read(partition, |view| view.covers(&earlier, local))
    }

    /// Expires an object version and returns the kind of expiration, or `None` if the version is
    /// retained. For example, a version is retained if its tags match no lifecycle rule, or if it
    /// has changed since the scan. A delete marker is retained while it may still need to hide an
    /// older version.
    pub(super) async fn expire_version(
        &self,
        bucket: &Namespace,
        candidate: ExpirationCandidate<'_>,
        expiry: ExpiryContext<'_>,
    ) -> Result<Option<ExpiredKind>, RequestError> {
        let Ok(key) = Key::new(candidate.key) else {
            return Ok(None);
        };
        let version = candidate.version;
        if version.is_delete_marker && !self.is_settled(bucket, &key, version.version, expiry) {
            return Ok(None);
        }
        // An unreachable region may have removed a tag, or made an old version current again.
        let untagged = ExpirationCandidate {
            tags: Some(&[]),
            ..candidate
        };
        let depends_on_tags = !untagged.is_expired(expiry.rules, expiry.now);
        if !expiry.is_up_to_date && (depends_on_tags || candidate.noncurrent_since.is_some()) {
            return Ok(None);
        }
        if depends_on_tags {
            let tags = self.read_tags(bucket, &key, version).await?;
            let candidate = ExpirationCandidate {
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

    async fn read_tags(
        &self,
        bucket: &Namespace,
        key: &Key,
        version: &ObjectSummary,
    ) -> Result<Vec<(String, String)>, RequestError> {
        let query = ObjectQuery::Version {
            bucket: bucket.clone(),
            key: key.clone(),
            id: Some(version.id.clone()),
        };
        let query = Action::Read(Query::Objects(query));
        let result = self
            .execute_locally(bucket, Consistency::Strong, query, None)
            .await?;
        Ok(result.into_object()?.map(|found| found.tags).unwrap_or_default())
    }

    /// Changes the storage class of a version if a rule requires that. Returns whether it did.
    pub(super) async fn transition_version(
        &self,
        bucket: &Namespace,
        candidate: ExpirationCandidate<'_>,
        expiry: ExpiryContext<'_>,
    ) -> Result<bool, RequestError> {
        let version = candidate.version;
        let Ok(key) = Key::new(candidate.key) else {
            return Ok(false);
        };
        let with_tags = |tags: &[(String, String)]| {
            expiry.transition(&ExpirationCandidate {
                tags: Some(tags),
                ..candidate
            })
        };
        let mut class = with_tags(&[]);
        // An unreachable region may have removed a tag, or made an old version current again.
        if !expiry.is_up_to_date {
            class = class.filter(|_| candidate.noncurrent_since.is_none());
        } else if class != expiry.transition(&candidate) {
            class = with_tags(&self.read_tags(bucket, &key, version).await?);
        }
        let Some(class) = class else { return Ok(false) };
        let transition = Operation::SetObjectStorage {
            id: version.id.clone(),
            timestamp: version.version,
            storage: ObjectStorage {
                class,
                ..version.storage
            },
        };
        self.execute_write(bucket, Consistency::Strong, key, transition, expiry)
            .await
    }

    /// Removes an upload and its parts. Returns `Some` if the upload was still in progress, and
    /// `None` if only leftover parts remained.
    pub(super) async fn expire_upload(
        &self,
        bucket: &Namespace,
        key: &str,
        id: &str,
        expiry: ExpiryContext<'_>,
    ) -> Result<Option<ExpiredKind>, RequestError> {
        let Ok(key) = Key::new(key) else { return Ok(None) };
        let level = Consistency::LocalQuorum;
        let mut after = 0;
        let mut expired = None;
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
            let found = self
                .execute_locally(bucket, level, query, None)
                .await?
                .into_upload()?;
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

    /// Lists the objects or uploads in `partitions`, which this node must lead.
    pub(super) async fn list(
        &self,
        listing: ObjectListing,
        partitions: PartitionSet,
    ) -> Result<ObjectPage, RequestError> {
        let level = if listing.kind == ObjectListingKind::Uploads {
            Consistency::LocalQuorum
        } else {
            Consistency::Strong
        };
        let bucket = listing.bucket.clone();
        let query = Action::Read(Query::Objects(ObjectQuery::Listing(listing)));
        let result = self
            .execute_locally(&bucket, level, query, Some(partitions))
            .await?;
        result.into_objects()
    }

    /// Executes a write and returns whether it changed anything.
    async fn execute_write(
        &self,
        bucket: &Namespace,
        level: Consistency,
        key: Key,
        operation: Operation,
        expiry: ExpiryContext<'_>,
    ) -> Result<bool, RequestError> {
        let mut write = WriteRequest::new(bucket.clone(), key, Precondition::None, operation);
        let events: &[EventType] = match write.operation {
            Operation::ExpireVersion { .. } => &[
                EventType::ExpirationDelete,
                EventType::ExpirationDeleteMarkerCreated,
            ],
            Operation::SetObjectStorage { .. } => &[EventType::Transition],
            _ => &[],
        };
        if let Some(settings) = expiry.settings {
            for &event in events {
                write.notifications.extend(Notification::matching(
                    settings,
                    &write.key,
                    event,
                    Cause::default,
                ));
            }
        }
        let write = Action::Write(Transaction {
            bucket: expiry.settings.map(Bucket::revision),
            ..Transaction::single(write)
        });
        let result = self.execute_locally(bucket, level, write, None).await?;
        Ok(result.into_written()?.version().is_some())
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
    ) -> Result<QueryResult, RequestError> {
        let local = &self.identity;
        let request = Request {
            consistency: Some(level),
            origin: Origin {
                region: Some(local.region),
                node: partitions.map(|_| local.node),
                partitions,
            },
            ..Request::new(bucket.clone(), action)
        };
        let admission = self.admitter.admit(0, None)?;
        // Boxed, because the future is large.
        let response = Box::pin(self.executor.execute(&request, &admission)).await;
        Ok(response.result?.value)
    }
}
