//! Periodic expiration and transition of object versions, and expiration of uploads, according to
//! lifecycle rules.
//!
//! Objects are expired by the bucket's home region, and uploads by the region that stores their
//! records. Within that region, each partition leader handles its keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_core::config::ObjectsOptions;
use atoll_core::inject_bug;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::objects::bucket::{
    self, Bucket, ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery, Versioning,
};
use atoll_core::model::objects::import::parse_exclusion;
use atoll_core::model::objects::{
    Day, ExpirationCandidate, ExpirationRule, ExpiredKind, TransitionMinimum, VersionScanState,
    common_rule_prefix, is_upload_expired,
};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::records::Version;
use atoll_core::model::request::{Action, Query};
use atoll_core::model::results::{ListedObject, ObjectPage};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, Throttle, external};
use atoll_runtime::telemetry::NodeCounters;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::time::Instant;

use crate::expirer::{Expirer, ExpiryContext};

/// Parses a bucket's lifecycle rules from their protocol-specific format. Returns `None` if they
/// are invalid.
pub(crate) type ParseRules = fn(&str) -> Option<Vec<ExpirationRule>>;

/// Progress of a lifecycle scan through one bucket.
struct Walk {
    bucket: Namespace,
    /// The time at which the rules are evaluated.
    now: WallTime,
    /// Whether the scan has finished the uploads and moved on to objects.
    is_at_objects: bool,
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
            is_at_objects: false,
            after: None,
            previous: None,
            error: None,
            expired_counts: Default::default(),
        }
    }

    /// Returns the number of entries of the current page to expire concurrently.
    fn concurrency(&self, expiry: ExpiryContext<'_>) -> usize {
        if self.is_at_objects && expiry.settings.is_some_and(Bucket::has_object_lock) {
            limits::CONCURRENT_LOCKED_EXPIRATIONS_MAX
        } else {
            limits::CONCURRENT_EXPIRATIONS_MAX
        }
    }

    /// Builds the query for the next page. Only objects whose keys start with `prefix` can expire.
    fn listing(&self, versioning: Versioning, prefix: Option<&str>) -> ObjectListing {
        let kind = match versioning {
            _ if !self.is_at_objects => ObjectListingKind::Uploads,
            // An unversioned bucket has only current versions, which the listing index provides.
            Versioning::Off => ObjectListingKind::Objects,
            Versioning::Enabled | Versioning::Suspended => ObjectListingKind::Versions,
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
        self.scan(buckets, self.clock.passed_time(), interval, on_progress)
            .await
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
            let has_more = match self.scan_next_page(&mut walk).await {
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

    fn rules(&self, settings: &Bucket) -> Result<(Vec<ExpirationRule>, TransitionMinimum), RequestError> {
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
        Ok((rules, minimum))
    }

    /// Applies lifecycle rules to the next page of a bucket's listing. Covers only the partitions
    /// that this node leads. Returns whether more pages remain.
    async fn scan_next_page(&self, walk: &mut Walk) -> Result<bool, RequestError> {
        inject_bug!(ExpireByLocalClock, walk.now = self.clock.local_time());
        // Reload the settings for each page, because they can change during the scan.
        let config = self.namespaces.get(&walk.bucket);
        let is_home = config.home_region == Some(self.identity.region);
        let partitions = self.identity.partitions.ids();
        let led: PartitionSet = partitions
            .filter(|partition| self.groups.leads(*partition))
            .collect();
        let is_responsible = (is_home || !walk.is_at_objects) && !led.is_empty();
        // Every bucket has a home region, even after deletion.
        if !is_responsible || config.home_region.is_none() {
            return Ok(false);
        }
        let settings = config.bucket.clone().unwrap_or_default();
        // An import can still add versions, and would copy the expired versions again.
        if walk.is_at_objects && settings.import().is_some() {
            return Ok(false);
        }
        let (rules, minimum) = self.rules(&settings)?;
        let prefix = common_rule_prefix(&rules);
        let listing = walk.listing(settings.versioning, prefix);
        let query = Action::Read(Query::Objects(ObjectQuery::Listing(listing)));
        let level = if walk.is_at_objects {
            Consistency::Strong
        } else {
            Consistency::LocalQuorum
        };
        let is_up_to_date = walk.is_at_objects && self.expirer.catch_up(&walk.bucket).await;
        let page = self
            .expirer
            .execute_locally(&walk.bucket, level, query, Some(led))
            .await?
            .into_objects()?;
        let expiry = ExpiryContext {
            rules: &rules,
            minimum,
            settings: config.bucket.as_deref(),
            is_up_to_date,
            now: walk.now,
        };
        match self.expire_page(walk, &page, expiry).await {
            // The rules may be different now. The next pass starts over with the new ones.
            Err(RequestError::BucketChanged) => return Ok(false),
            expired => expired?,
        }
        let has_more = page.next.is_some() || (!walk.is_at_objects && is_home && prefix.is_some());
        walk.is_at_objects |= page.next.is_none();
        walk.after = page.next;
        if has_more {
            return Ok(true);
        }
        walk.error.take().map_or(Ok(false), Err)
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
        let has_orphans = !walk.is_at_objects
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
