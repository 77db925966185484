//! Node-local checks behind the consistency guarantees: which replicas the node holds, how stale
//! they can be, and whether its region is a namespace's home.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::admission::Admission;
use crate::admission::pools::Queue;
use crate::catalog::homes::NotHome;
use crate::coordinator::local::LocalRegion;
use crate::model::consensus::REGION_GROUP;
use crate::model::errors::RegionError;
use crate::model::ids::{ClusterName, Namespace, PartitionId, RegionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::record::Version;
use crate::ports::clock::Clock as _;

/// How long to wait for log shipping to deliver acknowledged changes before fetching them.
pub(super) const SHIPMENT_TIMEOUT: Duration = Duration::from_millis(30);

/// This region cannot serve a request until a resync completes.
#[derive(Debug)]
pub(super) struct ResyncPending {
    /// A region that can serve the request instead. `None` if there is no known fallback or this
    /// region is almost ready.
    pub(super) fallback: Option<RegionId>,
    /// Human-readable description of the resync progress.
    pub(super) reason: String,
}

/// Permission to act as a namespace's home region.
#[derive(Debug)]
pub(super) enum HomeClaim {
    /// A claim backed by a guard, used in single-node regions. The claim stays valid while the
    /// guard is held, because a handover waits until all guards are dropped.
    Held { _guard: Arc<()> },
    /// An optimistic claim, used in multi-node regions. Holds the cached version of the home region
    /// setting at the time of the claim.
    ///
    /// The cache can be stale, so the partition leader rechecks writes
    /// ([`WriteRequirement::Home`](crate::region::WriteRequirement::Home)), and reads are rechecked
    /// after they run ([`LocalRegion::is_still_home`]).
    Versioned(Option<Version>),
}

impl LocalRegion {
    pub(super) fn partitions_of(&self, scope: PartitionScope) -> impl Iterator<Item = PartitionId> + use<> {
        scope.partitions(self.parts.context.identity.partitions)
    }

    /// Returns the partitions in `scope` that have no replica on this node.
    pub fn not_held(&self, scope: PartitionScope) -> PartitionSet {
        let groups = &self.parts.context.groups;
        let partitions = self.partitions_of(scope);
        partitions.filter(|partition| !groups.holds(*partition)).collect()
    }

    /// Returns a generation number for the local replicas in `scope`, or `None` if any is missing.
    ///
    /// A read is valid only if the number is the same before and after it. Otherwise a replica may
    /// have been dropped in between.
    pub fn replica_generation(&self, scope: PartitionScope) -> Option<u64> {
        let groups = &self.parts.context.groups;
        self.partitions_of(scope)
            .map(|partition| groups.replica_generation(partition))
            .sum()
    }

    /// Returns the cluster name and all its regions.
    pub fn cluster(&self) -> (ClusterName, Vec<RegionId>) {
        let context = &self.parts.context;
        let mut regions: Vec<RegionId> = context.peers.iter().map(|peer| peer.region()).collect();
        regions.push(context.identity.region);
        (context.identity.cluster, regions)
    }

    /// Returns `Some` if this region still needs a resync of the partitions in `scope` or of the
    /// namespace configurations.
    pub(super) fn pending_resync(&self, scope: PartitionScope) -> Option<ResyncPending> {
        let (context, groups) = (&self.parts.context, &self.parts.context.groups);
        if self.replica_generation(scope).is_some() && groups.holds(REGION_GROUP) {
            return None;
        }
        // In a multi-node region, another node may hold the partition, unless the whole region is
        // missing it.
        let is_synced = |partition: PartitionId| groups.is_resynced(partition);
        let all_synced = is_synced(REGION_GROUP) && self.partitions_of(scope).all(is_synced);
        if all_synced && !groups.is_single_node() {
            return None;
        }
        let progress = context.resync_progress.lock();
        let reason = progress.describe(context.clock.tick());
        Some(ResyncPending {
            fallback: progress.source.filter(|_| progress.is_new),
            reason: reason.unwrap_or_else(|| "rows from another region are being installed".to_owned()),
        })
    }

    /// Returns an upper bound on how far the local state lags behind writes acknowledged in other
    /// regions.
    ///
    /// Returns `None` until every peer has reported since startup, and zero if there are no peers.
    pub fn staleness(&self, scope: PartitionScope) -> Option<Duration> {
        let context = &self.parts.context;
        let now = context.clock.tick();
        if mutation::is_on(Mutation::UnderstateStaleness) {
            return Some(Duration::ZERO);
        }
        let mut oldest = now;
        for partition in self.partitions_of(scope) {
            for peer in context.peers.iter() {
                let as_of = context
                    .partitions
                    .read(partition, |view| view.coverage.as_of(peer.region()))?;
                oldest = oldest.min(as_of);
            }
        }
        Some(now.duration_since(oldest))
    }

    /// Returns the default staleness bound for `eventual` and `local_quorum` reads, or `None` if
    /// unbounded. The bound is relaxed while the region is degraded.
    pub fn staleness_allowance(&self) -> Option<Duration> {
        let configured_ms = u64::try_from(self.parts.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let allowed_ms = self.parts.context.health.staleness_allowance_ms(configured_ms);
        (configured_ms > 0).then(|| Duration::from_millis(allowed_ms))
    }

    /// Waits until this node has applied everything that any node of the region acknowledged or
    /// returned before the call. Subsequent local reads are linearizable within the region. Returns
    /// immediately in a single-node region.
    ///
    /// # Errors
    /// Fails immediately if too few nodes of the region are reachable.
    pub async fn catch_up_with_region(&self, scope: PartitionScope) -> Result<(), RegionError> {
        let Some(groups) = &self.parts.groups else {
            return Ok(());
        };
        let mut catching_up: FuturesUnordered<_> = self
            .partitions_of(scope)
            .map(|partition| groups.catch_up_with_leader(partition))
            .collect();
        while let Some(caught_up) = catching_up.next().await {
            caught_up?;
        }
        Ok(())
    }

    /// Runs [`Self::catch_up_with_region`] on behalf of a client. If `scope` spans several
    /// partitions, first acquires a permit to limit how many such requests the client runs
    /// concurrently.
    pub(super) async fn catch_up_for_client(
        &self,
        scope: PartitionScope,
        admission: Option<&Admission>,
    ) -> Result<(), RegionError> {
        let _permit = match (admission, scope) {
            (None, _) | (_, PartitionScope::Partition(_)) => None,
            (Some(admission), _) => Some(admission.acquire(Queue::CatchUps).await),
        };
        self.catch_up_with_region(scope).await
    }

    /// Acquires permission to act as a namespace's home region. Fails if this region is not the
    /// active home.
    pub(super) fn claim_home(
        &self,
        namespace: &Namespace,
        scope: PartitionScope,
    ) -> Result<HomeClaim, NotHome> {
        let context = &self.parts.context;
        if self.parts.groups.is_some() {
            // Read the version first, so that the later recheck detects a concurrent change.
            let version = context.namespaces.home_version(namespace);
            context.homes.check(namespace, scope)?;
            return Ok(HomeClaim::Versioned(version));
        }
        context.homes.check(namespace, scope)?;
        let guard = context.homes.enter(namespace);
        // Check again while holding the guard. Any handover that starts after this check waits for
        // the guard.
        context.homes.check(namespace, scope)?;
        Ok(HomeClaim::Held { _guard: guard })
    }

    /// Runs [`Self::catch_up_with_region`] for the partition that stores a namespace's
    /// configuration.
    pub async fn catch_up_with_configuration(&self, namespace: &Namespace) -> Result<(), RegionError> {
        let partition = self.parts.context.homes.setting_partition(namespace);
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await
    }

    /// Returns whether this region has been the namespace's home without interruption since `claim`
    /// was acquired. If so, reads made in that period are valid. Returns `false` if the home moved
    /// away, even if it has since moved back.
    pub(super) async fn is_still_home(
        &self,
        namespace: &Namespace,
        claim: &HomeClaim,
    ) -> Result<bool, RegionError> {
        let HomeClaim::Versioned(version) = claim else {
            return Ok(true);
        };
        self.catch_up_with_configuration(namespace).await?;
        // Compare versions rather than regions. The home may have moved away and back, with writes
        // elsewhere in between.
        Ok(self.parts.context.namespaces.home_version(namespace) == *version)
    }
}
