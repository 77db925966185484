//! Node-local checks behind the consistency guarantees: which replicas the node holds, how stale
//! they can be, and whether its region is a namespace's home.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::context::admissions::Admission;
use crate::context::errors::RegionError;
use crate::context::homes::{NotHome, check_home};
use crate::context::pools::Queue;
use crate::coordinator::local::LocalRegion;
use crate::model::agreement::REGION_GROUP;
use crate::model::ids::{ClusterName, Namespace, PartitionId, RegionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::record::Version;
use crate::ports::clock::Clock as _;

/// How long to wait for log shipping to deliver acknowledged changes before fetching them.
pub(super) const SHIPMENT_TIMEOUT: Duration = Duration::from_millis(30);

/// This region cannot serve a request until a resync completes.
#[derive(Debug)]
pub(super) struct Unfilled {
    /// A region that can serve the request instead. `None` if there is no known fallback or this
    /// region is almost ready.
    pub(super) elsewhere: Option<RegionId>,
    /// Human-readable description of the resync progress.
    pub(super) reason: String,
}

/// Permission to act as a namespace's home region.
#[derive(Debug)]
pub(super) enum AtHome {
    /// A guard that is valid while held, because a handover waits until all guards are dropped.
    /// Used in single-node regions.
    Held { _until_done: Arc<()> },
    /// Based on this version of the home setting in the node's cache. Used in multi-node regions.
    ///
    /// The cache can be stale, so the partition leader rechecks writes
    /// ([`Reliance::Home`](crate::region::Reliance::Home)), and reads are rechecked after they run
    /// ([`LocalRegion::is_still_home`]).
    By(Option<Version>),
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
    pub fn holding(&self, scope: PartitionScope) -> Option<u64> {
        let groups = &self.parts.context.groups;
        self.partitions_of(scope)
            .map(|partition| groups.holding_since(partition))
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
    pub(super) fn unfilled(&self, scope: PartitionScope) -> Option<Unfilled> {
        let (context, groups) = (&self.parts.context, &self.parts.context.groups);
        if self.holding(scope).is_some() && groups.holds(REGION_GROUP) {
            return None;
        }
        // In a multi-node region, another node may hold the partition, unless the whole region is
        // missing it.
        let is_filled = |partition: PartitionId| groups.is_filled(partition);
        let has_all = is_filled(REGION_GROUP) && self.partitions_of(scope).all(is_filled);
        if has_all && !groups.is_alone() {
            return None;
        }
        let progress = context.filling();
        let reason = progress.describe(context.clock.tick());
        Some(Unfilled {
            elsewhere: progress.source.filter(|_| progress.is_new),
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
            for peer in &context.peers {
                let as_of = context
                    .partitions
                    .read(partition, |view| view.coverage.as_of(peer.region()))?;
                oldest = oldest.min(as_of);
            }
        }
        Some(now.after(oldest))
    }

    /// Returns the default staleness bound for `eventual` and `local_quorum` reads, or `None` if
    /// unbounded. The bound is relaxed while the region is degraded.
    pub fn staleness_allowance(&self) -> Option<Duration> {
        let usual_ms = u64::try_from(self.parts.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let allowed_ms = self.parts.context.health.staleness_allowance_ms(usual_ms);
        (usual_ms > 0).then(|| Duration::from_millis(allowed_ms))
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

    /// Runs [`Self::catch_up_with_region`] for a client, whose share limits how many requests may
    /// query the leaders of several partitions at a time.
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
    pub(super) fn at_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<AtHome, NotHome> {
        let context = &self.parts.context;
        if self.parts.groups.is_some() {
            // Read the version first, so that the later recheck detects a concurrent change.
            let version = context.namespaces.home_version(namespace);
            check_home(context, namespace, scope)?;
            return Ok(AtHome::By(version));
        }
        check_home(context, namespace, scope)?;
        let guard = context.homes.enter(namespace);
        // Check again while holding the guard. Any handover that starts after this check waits for
        // the guard.
        check_home(context, namespace, scope)?;
        Ok(AtHome::Held { _until_done: guard })
    }

    /// Runs [`Self::catch_up_with_region`] for the partition that stores a namespace's
    /// configuration.
    pub async fn catch_up_with_configuration(&self, namespace: &Namespace) -> Result<(), RegionError> {
        let partition = self.parts.context.home_partition(namespace);
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await
    }

    /// Returns whether this region has been the namespace's home without interruption since
    /// `at_home` was acquired, which validates reads made in that period. Even after `false`, the
    /// region may be the home again.
    pub(super) async fn is_still_home(
        &self,
        namespace: &Namespace,
        at_home: &AtHome,
    ) -> Result<bool, RegionError> {
        let AtHome::By(version) = at_home else {
            return Ok(true);
        };
        self.catch_up_with_configuration(namespace).await?;
        // Compare versions rather than regions. The home may have moved away and back, with writes
        // elsewhere in between.
        Ok(self.parts.context.namespaces.home_version(namespace) == *version)
    }
}
