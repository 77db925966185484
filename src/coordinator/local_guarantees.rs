//! What a node can guarantee for its region: which copies it holds, how old they can be, and whether it is the home of a namespace.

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

/// How long what others have acknowledged may be on its way by itself before it is asked for.
pub(super) const SHIPMENT_TIMEOUT: Duration = Duration::from_millis(30);

/// This region does not have what others have, so it does not answer.
#[derive(Debug)]
pub(super) struct Unfilled {
    /// A region that can answer instead; none while it is not known, or where this one can in a moment.
    pub(super) elsewhere: Option<RegionId>,
    /// How far it is, for people.
    pub(super) reason: String,
}

/// The right to act as the home of a namespace.
#[derive(Debug)]
pub(super) enum AtHome {
    /// Counts as long as it is held: a hand-over waits until all are given back. Where a node has its region to itself.
    Held { _until_done: Arc<()> },
    /// By this configuration, as far as this node knows. Among several nodes it lags behind, so that writes have the leaders of
    /// their partitions look again ([`Reliance::Home`](crate::region::Reliance::Home)), and reads look again when they have read
    /// ([`LocalRegion::is_still_home`]).
    By(Option<Version>),
}

impl LocalRegion {
    pub(super) fn partitions_of(&self, scope: PartitionScope) -> impl Iterator<Item = PartitionId> + use<> {
        scope.partitions(self.parts.context.identity.partitions)
    }

    /// The partitions of which this node has no copy.
    pub fn not_held(&self, scope: PartitionScope) -> PartitionSet {
        let groups = &self.parts.context.groups;
        let partitions = self.partitions_of(scope);
        partitions.filter(|partition| !groups.holds(*partition)).collect()
    }

    /// A number while this node holds all of what is asked for. What was read counts if it is the same before and after:
    /// otherwise some of it may have gone in between.
    pub fn holding(&self, scope: PartitionScope) -> Option<u64> {
        let groups = &self.parts.context.groups;
        self.partitions_of(scope)
            .map(|partition| groups.holding_since(partition))
            .sum()
    }

    /// The cluster, and its regions.
    pub fn cluster(&self) -> (ClusterName, Vec<RegionId>) {
        let context = &self.parts.context;
        let mut regions: Vec<RegionId> = context.peers.iter().map(|peer| peer.region()).collect();
        regions.push(context.identity.region);
        (context.identity.cluster, regions)
    }

    /// Whether this region lacks what others have of these partitions, or of how namespaces are configured.
    pub(super) fn unfilled(&self, scope: PartitionScope) -> Option<Unfilled> {
        let (context, groups) = (&self.parts.context, &self.parts.context.groups);
        if self.holding(scope).is_some() && groups.holds(REGION_GROUP) {
            return None;
        }
        // What one of several nodes does not hold another one may have, unless the region lacks it.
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

    /// How old what is applied here can be, at most, against what other regions have acknowledged; none while one of
    /// them was not heard of since the start. 0 where there are no others.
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

    /// How old what reads at `eventual` and `local_quorum` show may be where the client does not say: longer while the
    /// region is degraded. None is any age.
    pub fn staleness_allowance(&self) -> Option<Duration> {
        let usual_ms = u64::try_from(self.parts.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let allowed_ms = self.parts.context.health.staleness_allowance_ms(usual_ms);
        (usual_ms > 0).then(|| Duration::from_millis(allowed_ms))
    }

    /// Waits until everything is here that any node of this region has answered for before the call: reads of applied
    /// state are linearizable within the region then. At once where this node has its region to itself; an error, at once too, when
    /// too few nodes of the region can be heard.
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

    /// Acts as the home of a namespace, if this region is.
    pub(super) fn at_home(&self, namespace: &Namespace, scope: PartitionScope) -> Result<AtHome, NotHome> {
        let context = &self.parts.context;
        if self.parts.groups.is_some() {
            // Before the look: if it changes in between, that shows when it is looked at again.
            let version = context.namespaces.home_version(namespace);
            check_home(context, namespace, scope)?;
            return Ok(AtHome::By(version));
        }
        check_home(context, namespace, scope)?;
        let guard = context.homes.enter(namespace);
        // Once more: a hand-over that begins after this look waits for the guard.
        check_home(context, namespace, scope)?;
        Ok(AtHome::Held { _until_done: guard })
    }

    /// Waits until what any node of this region knows of a namespace's configuration is known here, as [`Self::catch_up_with_region`].
    pub async fn catch_up_with_configuration(&self, namespace: &Namespace) -> Result<(), RegionError> {
        let partition = self.parts.context.home_partition(namespace);
        self.catch_up_with_region(PartitionScope::Partition(partition))
            .await
    }

    /// Whether nobody else can have acted as the home of a namespace from when that right was given until this was called:
    /// what was read between is what the home has. Where not, the region may be the home again.
    pub(super) async fn is_still_home(
        &self,
        namespace: &Namespace,
        at_home: &AtHome,
    ) -> Result<bool, RegionError> {
        let AtHome::By(version) = at_home else {
            return Ok(true);
        };
        self.catch_up_with_configuration(namespace).await?;
        // Not whether it is the home: it may have been moved away and back, with writes elsewhere in between.
        Ok(self.parts.context.namespaces.home_version(namespace) == *version)
    }
}
