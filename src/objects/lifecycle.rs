//! Periodic expiration and transition of object versions, and expiration of uploads, according to
//! lifecycle rules.
//!
//! Objects are expired by the bucket's home region, and uploads by the region that stores their
//! records. Within that region, each partition leader handles its keys.
//!
//! A walk of a bucket lists its uploads in progress, updates its lifecycle indexes, and evaluates
//! the objects that are due (decision 0150).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_core::config::ObjectsOptions;
use atoll_core::inject_bug;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Namespace, PartitionId, Tenant};
use atoll_core::model::namespaces::NamespaceConfiguration;
use atoll_core::model::objects::bucket::{
    self, Bucket, ObjectListing, ObjectListingKind, ObjectPosition, Versioning,
};
use atoll_core::model::objects::import::parse_exclusion;
use atoll_core::model::objects::{
    Day, ExpirationCandidate, ExpirationRule, ExpiredKind, LifecycleRules, TransitionMinimum,
    VersionScanState, is_upload_expired,
};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::records::Version;
use atoll_core::model::results::{ListedObject, ObjectPage};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_replication::maintenance::LifecycleIndexer;
use atoll_replication::partition::lifecycle_index::DueObjects;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, Throttle, external};
use atoll_runtime::telemetry::NodeCounters;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::time::Instant;

use crate::expirer::{Expirer, ExpiryContext};

/// Parses a bucket's lifecycle rules from their protocol-specific format. Returns `None` if they
/// are invalid.
pub(crate) type ParseRules = fn(&str) -> Option<Vec<ExpirationRule>>;

/// The next work of a walk.
enum Phase {
    Uploads,
    /// Finds the partitions whose indexes are outdated.
    CheckIndexes,
    UpdateIndexes(VecDeque<PartitionId>),
    DueObjects(DueObjects),
    /// Lists every object, because the feature level or a failure rules out the indexes.
    AllObjects,
    Done,
}

/// Progress of a lifecycle scan through one bucket.
struct Walk {
    bucket: Namespace,
    /// The time at which the rules are evaluated.
    now: WallTime,
    phase: Phase,
    after: Option<ObjectPosition>,
    previous: Option<VersionScanState>,
    /// Expiration counts, in the order of [`ExpiredKind::ALL`].
    expired_counts: [u64; ExpiredKind::ALL.len()],
    /// The last failure for a single object or upload, which does not end the scan.
    error: Option<RequestError>,
}

impl Walk {
    fn new(bucket: Namespace, now: WallTime) -> Self {
        Self {
            bucket,
            now,
            phase: Phase::Uploads,
            after: None,
            previous: None,
            error: None,
            expired_counts: Default::default(),
        }
    }

    fn is_at_objects(&self) -> bool {
        !matches!(self.phase, Phase::Uploads)
    }

    /// Returns the number of entries of the current page to expire concurrently.
    fn concurrency(&self, expiry: ExpiryContext<'_>) -> usize {
        if self.is_at_objects() && expiry.settings.is_some_and(Bucket::has_object_lock) {
            limits::CONCURRENT_LOCKED_EXPIRATIONS_MAX
        } else {
            limits::CONCURRENT_EXPIRATIONS_MAX
        }
    }

    /// Builds the query for the next page. Only objects whose keys start with `prefix` can expire.
    fn listing(&self, versioning: Versioning, prefix: Option<&str>) -> ObjectListing {
        let kind = match versioning {
            _ if !self.is_at_objects() => ObjectListingKind::Uploads,
            // An unversioned bucket has only current versions, which the listing index provides.
            Versioning::Off => ObjectListingKind::Objects,
            Versioning::Enabled | Versioning::Suspended => ObjectListingKind::Versions,
        };
        let prefix = prefix.filter(|_| self.is_at_objects());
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

/// The unfinished walks. Tenants take turns, and so do the buckets of each tenant.
#[derive(Default)]
struct Walks {
    by_tenant: BTreeMap<Option<Tenant>, VecDeque<Walk>>,
    /// The tenants that have walks, in the order of their turns.
    turns: VecDeque<Option<Tenant>>,
    /// Number of walks started so far.
    started: u64,
}

impl Walks {
    /// Starts a walk of each bucket that has no unfinished walk.
    fn start(&mut self, buckets: Vec<Namespace>, now: WallTime) {
        let unfinished = self.by_tenant.values().flatten();
        let mut walking: BTreeSet<Namespace> = unfinished.map(|walk| walk.bucket.clone()).collect();
        for bucket in buckets {
            if walking.insert(bucket.clone()) {
                self.started += 1;
                self.push(Walk::new(bucket, now));
            }
        }
    }

    fn push(&mut self, walk: Walk) {
        let tenant = walk.bucket.tenant();
        let queue = self.by_tenant.entry(tenant).or_default();
        if queue.is_empty() {
            self.turns.push_back(tenant);
        }
        queue.push_back(walk);
    }

    fn pop(&mut self) -> Option<Walk> {
        let tenant = self.turns.pop_front()?;
        let queue = self.by_tenant.get_mut(&tenant)?;
        if queue.len() > 1 {
            self.turns.push_back(tenant);
        }
        queue.pop_front()
    }
}

/// Applies lifecycle rules to the partitions that this node leads.
pub struct Lifecycle {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub groups: Arc<GroupTable>,
    pub admissions: Arc<Admissions>,
    pub counters: Arc<NodeCounters>,
    pub(crate) expirer: Expirer,
    pub(crate) indexer: LifecycleIndexer,
    pub(crate) parse_rules: ParseRules,
    pub options: ObjectsOptions,
}

impl Lifecycle {
    pub fn start(self: Arc<Self>, interval: Duration, supervisor: &Supervisor) {
        // Add jitter, so that nodes that start together do not scan together.
        let jitter = Duration::from_millis(
            self.identity.boot_id % u64::try_from(interval.as_millis()).unwrap_or(u64::MAX),
        );
        let schedule = Schedule::every(interval).first_after(jitter);
        supervisor.spawn_periodic(Spec::new("lifecycle"), schedule, self, Self::run);
    }

    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        // Deleted buckets are included because they may still have uploads.
        let buckets = self.namespaces.configured();
        let interval = Some(self.options.lifecycle_interval);
        let on_progress = |done, total| activity.set_progress(done, Some(total));
        let removed = self.remove_unused_indexes().await;
        self.scan(buckets, self.clock.passed_time(), interval, on_progress)
            .await?;
        removed.map_err(external)
    }

    async fn remove_unused_indexes(&self) -> Result<(), RequestError> {
        let is_needed = |bucket: &Namespace| {
            let config = self.namespaces.get(bucket);
            let rules = config
                .bucket
                .as_deref()
                .and_then(|settings| self.rules(settings).ok());
            rules.is_some_and(|rules| self.applies_to_objects(&config, &rules))
                && !self.namespaces.is_dropped(bucket)
        };
        Box::pin(self.indexer.retain(is_needed)).await
    }

    /// Returns whether this region currently applies `rules` to the objects of a bucket.
    fn applies_to_objects(&self, config: &NamespaceConfiguration, rules: &LifecycleRules) -> bool {
        // An import can still add versions, and would copy the expired versions again.
        let is_importing = config.bucket.as_deref().and_then(Bucket::import).is_some();
        config.home_region == Some(self.identity.region) && !is_importing && rules.prefix().is_some()
    }

    /// Applies the lifecycle rules of `buckets` at the current time.
    pub(super) async fn expire(&self, buckets: Vec<Namespace>, activity: &Activity) -> Result<(), Failure> {
        // Use the earlier estimate of the current time, so that a wrong clock can only delay
        // expiration.
        let now = self.clock.passed_time();
        let on_progress = |done, total| activity.set_progress(done, Some(total));
        self.expire_at(buckets, now, on_progress).await
    }

    /// Scans each of `buckets` once. `on_progress` receives the numbers of finished and total buckets.
    ///
    /// # Errors
    /// Scans all buckets, then returns the last error. Every error is external, so that one
    /// tenant's bucket cannot degrade the node.
    pub async fn expire_at(
        &self,
        buckets: Vec<Namespace>,
        now: WallTime,
        on_progress: impl Fn(u64, u64),
    ) -> Result<(), Failure> {
        self.scan(buckets, now, None, on_progress).await
    }

    /// Scans one listing page at a time. Whenever `interval` elapses, all configured buckets that are
    /// not being scanned start again, so that they do not wait for a large bucket.
    async fn scan(
        &self,
        buckets: Vec<Namespace>,
        now: WallTime,
        interval: Option<Duration>,
        on_progress: impl Fn(u64, u64),
    ) -> Result<(), Failure> {
        let region = self.identity.region;
        let mut last_error: Option<String> = None;
        let mut finished = 0;
        let mut round_started = Instant::now();
        let mut walks = Walks::default();
        walks.start(buckets, now);
        while let Some(mut walk) = walks.pop() {
            let started = Instant::now();
            let has_more = match Box::pin(self.advance(&mut walk)).await {
                Ok(has_more) => has_more,
                Err(_) if self.admissions.is_stopping() => return Ok(()),
                Err(error) => {
                    // The supervisor logs only the error that is returned.
                    if let Some(error) = last_error.replace(format!("bucket {}: {error}", walk.bucket)) {
                        tracing::warn!(%region, %error, "failed to apply lifecycle rules; retrying in the next scan");
                    }
                    false
                }
            };
            if has_more {
                walks.push(walk);
            } else if walk.expired_counts.iter().any(|count| *count > 0) {
                let [objects, old_versions, delete_markers, uploads] = walk.expired_counts;
                tracing::info!(%region, bucket = %walk.bucket, objects, old_versions, delete_markers, uploads, "applied lifecycle expirations to the bucket");
            }
            finished += u64::from(!has_more);
            if finished < walks.started
                && interval.is_some_and(|interval| round_started.elapsed() >= interval)
            {
                round_started = Instant::now();
                walks.start(self.namespaces.configured(), self.clock.passed_time());
            }
            on_progress(finished, walks.started);
            Throttle::HALF.pause(started).await;
        }
        last_error.map(external).map_or(Ok(()), Err)
    }

    fn rules(&self, settings: &Bucket) -> Result<Arc<LifecycleRules>, RequestError> {
        let document = settings.documents.get(bucket::LIFECYCLE);
        let rules = document.map_or(Some(Vec::new()), |document| (self.parse_rules)(document));
        let mut rules =
            rules.ok_or_else(|| RequestError::Internal("failed to parse the lifecycle rules".to_owned()))?;
        for rule in &mut rules {
            rule.day = Day(self.options.lifecycle_day);
        }
        let size = settings.documents.get(bucket::TRANSITION_SIZE);
        let minimum = TransitionMinimum {
            bytes: self.options.transition_min_bytes,
            exempts_archives: size.is_some_and(|size| size == "varies_by_storage_class"),
        };
        Ok(Arc::new(LifecycleRules::new(rules, minimum)))
    }

    /// Performs the next step of a walk, and returns whether more steps remain.
    async fn advance(&self, walk: &mut Walk) -> Result<bool, RequestError> {
        inject_bug!(ExpireByLocalClock, walk.now = self.clock.local_time());
        // Reload the settings for each step, because they can change during the scan.
        let config = self.namespaces.get(&walk.bucket);
        // Every bucket has a home region, even after deletion.
        if config.home_region.is_none() {
            return Ok(false);
        }
        let rules = self.rules(&config.bucket.clone().unwrap_or_default())?;
        match walk.phase {
            _ if walk.is_at_objects() && !self.applies_to_objects(&config, &rules) => {
                walk.phase = Phase::Done;
            }
            // The previous release would change objects without updating the indexes.
            Phase::CheckIndexes if self.expirer.peers.levels.active() < FeatureLevel::V3 => {
                walk.phase = Phase::AllObjects;
            }
            Phase::CheckIndexes | Phase::UpdateIndexes(_) => {
                // Expirations must continue on a full disk, because they free space.
                if let Err(error) = self.update_indexes(walk, &rules).await {
                    walk.error = Some(error);
                    walk.phase = Phase::AllObjects;
                }
            }
            _ => match self.scan_next_page(walk, config.bucket.as_deref(), &rules).await {
                Ok(true) => {}
                Ok(false) if walk.is_at_objects() => walk.phase = Phase::Done,
                Ok(false) => {
                    walk.after = None;
                    walk.phase = Phase::CheckIndexes;
                }
                // The rules may be different now. The next pass starts over with the new ones.
                Err(RequestError::BucketChanged) => return Ok(false),
                Err(error) => return Err(error),
            },
        }
        if matches!(walk.phase, Phase::Done) {
            return walk.error.take().map_or(Ok(false), Err);
        }
        Ok(true)
    }

    fn led_partitions(&self) -> PartitionSet {
        let partitions = self.identity.partitions.ids();
        partitions
            .filter(|partition| self.groups.leads(*partition))
            .collect()
    }

    /// Performs one step of updating a bucket's indexes. The last step finds the due objects.
    async fn update_indexes(&self, walk: &mut Walk, rules: &Arc<LifecycleRules>) -> Result<(), RequestError> {
        let bucket = self.namespaces.stored_name(&walk.bucket);
        let Phase::UpdateIndexes(outdated) = &mut walk.phase else {
            walk.phase = Phase::UpdateIndexes(self.indexer.outdated(&bucket, rules).await?);
            return Ok(());
        };
        if let Some(partition) = outdated.pop_front() {
            match self.indexer.advance(partition, &bucket, rules).await {
                Ok(true) => {}
                Ok(false) => outdated.push_back(partition),
                Err(error) if self.groups.leads(partition) => return Err(error),
                Err(error) => walk.error = Some(error),
            }
            return Ok(());
        }
        let led = self.led_partitions();
        let now = walk.now;
        let open = move |store: &dyn Store| DueObjects::open(store, &bucket, &led, now);
        let due = self.indexer.database.run(open).await??;
        walk.phase = due.map_or(Phase::Done, Phase::DueObjects);
        Ok(())
    }

    /// Applies lifecycle rules to the next page of uploads or objects. Covers only the partitions
    /// that this node leads. Returns whether more pages remain.
    async fn scan_next_page(
        &self,
        walk: &mut Walk,
        settings: Option<&Bucket>,
        rules: &LifecycleRules,
    ) -> Result<bool, RequestError> {
        let led = self.led_partitions();
        if led.is_empty() {
            return Ok(false);
        }
        let versioning = settings.map_or(Versioning::Off, |settings| settings.versioning);
        let listing = walk.listing(versioning, rules.prefix());
        let is_up_to_date = walk.is_at_objects() && self.expirer.catch_up(&walk.bucket).await;
        let page = match &mut walk.phase {
            Phase::DueObjects(due) => self.read_due(due, listing, led).await?,
            _ => self.expirer.list(listing, led).await?,
        };
        self.counters.lifecycle_reads.add(page.entries.len() as u64);
        let expiry = ExpiryContext {
            rules: &rules.rules,
            minimum: rules.minimum,
            settings,
            is_up_to_date,
            now: walk.now,
        };
        self.expire_page(walk, &page, expiry).await?;
        walk.after = page.next;
        Ok(walk.after.is_some())
    }

    /// Reads the next page of due objects, with the same consistency as `listing` would have.
    async fn read_due(
        &self,
        due: &mut DueObjects,
        listing: ObjectListing,
        led: PartitionSet,
    ) -> Result<ObjectPage, RequestError> {
        let generations = || -> Vec<Option<u64>> {
            led.iter()
                .map(|partition| self.groups.replica_generation(partition))
                .collect()
        };
        let before = generations();
        // An empty strong listing confirms that the local replicas have all acknowledged writes.
        let barrier = ObjectListing {
            prefix: char::MAX.to_string(),
            after: None,
            limit: 1,
            ..listing
        };
        self.expirer.list(barrier, led).await?;
        let mut cursor = due.clone();
        let read = move |store: &dyn Store| cursor.next_page(store, &led).map(|page| (cursor, page));
        let (cursor, page) = self.indexer.database.run(read).await??;
        if before.contains(&None) || before != generations() {
            return Err(RequestError::unavailable(
                "a replica was replaced during the scan",
            ));
        }
        *due = cursor;
        Ok(page)
    }

    /// Expires a version, or else transitions it. A locked version, for example, is not expired.
    async fn apply_rules(
        &self,
        bucket: &Namespace,
        candidate: ExpirationCandidate<'_>,
        expiry: ExpiryContext<'_>,
    ) -> Result<Option<ExpiredKind>, RequestError> {
        if candidate.is_expired(expiry.rules, expiry.now)
            && let expired @ Some(_) = self.expirer.expire_version(bucket, candidate, expiry).await?
        {
            return Ok(expired);
        }
        if self.expirer.transition_version(bucket, candidate, expiry).await? {
            self.counters.lifecycle_transitions.increment();
        }
        Ok(None)
    }

    async fn expire_page(
        &self,
        walk: &mut Walk,
        page: &ObjectPage,
        expiry: ExpiryContext<'_>,
    ) -> Result<(), RequestError> {
        let import = expiry.settings.and_then(Bucket::import).map(|import| import.id);
        let is_orphan = |id: &String| match parse_exclusion(id) {
            Some((owner, _)) => import != Some(owner),
            None => expiry.settings.is_none_or(|bucket| bucket.is_foreign_upload(id)),
        };
        let has_orphans = !walk.is_at_objects()
            && page
                .entries
                .iter()
                .flat_map(|entry| &entry.position.id)
                .any(is_orphan);
        // After a rollback or during a resync, an upload can arrive before its bucket's settings.
        let is_bucket_current = has_orphans
            && self.expirer.catch_up(&walk.bucket).await
            && self.namespaces.get(&walk.bucket).bucket.as_deref() == expiry.settings;
        let mut expiring: Vec<BoxFuture<'_, Result<Option<ExpiredKind>, RequestError>>> = Vec::new();
        for (index, entry) in page.entries.iter().enumerate() {
            let key = entry.position.name.as_str();
            match &entry.item {
                ListedObject::Version { summary, .. } => {
                    let next = page.entries.get(index + 1);
                    let has_older = next.is_some_and(|next| next.position.name == key);
                    let candidate = ExpirationCandidate::next(&mut walk.previous, key, summary, has_older);
                    if candidate.is_expired(expiry.rules, expiry.now)
                        || expiry.transition(&candidate).is_some()
                    {
                        expiring.push(self.apply_rules(&walk.bucket, candidate, expiry).boxed());
                    }
                }
                ListedObject::Upload {
                    initiated: started, ..
                } => {
                    let is_expired = |started: &Version| {
                        is_upload_expired(expiry.rules, key, started.hlc.wall(), expiry.now)
                    };
                    // Completed or aborted uploads may have leftover parts.
                    let has_ended =
                        |id: &str| started.as_ref().is_none_or(is_expired) && parse_exclusion(id).is_none();
                    if let Some(id) = &entry.position.id
                        && (has_ended(id) || (is_bucket_current && is_orphan(id)))
                        && self.expirer.owns_upload(&walk.bucket, id)
                    {
                        expiring.push(self.expirer.expire_upload(&walk.bucket, key, id, expiry).boxed());
                    }
                }
                ListedObject::CommonPrefix => {}
            }
        }
        let mut expiring = stream::iter(expiring).buffer_unordered(walk.concurrency(expiry));
        while let Some(expired) = expiring.next().await {
            match expired {
                Ok(None) => {}
                Ok(Some(expired)) => {
                    walk.expired_counts[expired as usize] += 1;
                    self.counters.lifecycle_expirations[expired as usize].increment();
                }
                Err(error @ (RequestError::Internal(_) | RequestError::Unavailable { .. })) => {
                    walk.error = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buckets(names: &[&str]) -> Vec<Namespace> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn tenants_take_turns_and_finished_buckets_restart_during_a_long_walk() {
        let all = buckets(&["acme/one", "acme/two", "acme/three", "globex/one"]);
        let mut walks = Walks::default();
        for (round, large) in [(1, "acme/one"), (2, "acme/two")] {
            walks.start(all.clone(), WallTime::from_millis(round));
            let unfinished = walks.pop().unwrap();
            assert_eq!(unfinished.bucket, buckets(&[large])[0]);
            assert_eq!(unfinished.now, WallTime::from_millis(1));
            walks.push(unfinished);
            let small = walks.pop().unwrap();
            assert_eq!(small.bucket, all[3]);
            assert_eq!(small.now, WallTime::from_millis(round));
        }
        assert_eq!(std::iter::from_fn(|| walks.pop()).count(), 3);
    }
}
