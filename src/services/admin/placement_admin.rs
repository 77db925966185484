//! Creates, changes and deletes placements for operators (decision 0085).
//!
//! These operations change only the definitions. The nodes of the member regions derive all further
//! steps from the region list, so a change resumes after any crash.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::{PlacementListeners, broadcast, query_readiness};
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_coordinator::cluster::RegionListManager;
use atoll_coordinator::consistency::GlobalQuorum;
use atoll_coordinator::request::Replicas;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::{
    PlacementError, PlacementId, PlacementName, PlacementRecord, Transit,
};
use atoll_core::model::cluster::{MemberState, RegionList, RegionListError};
use atoll_core::model::ids::{PartitionCount, RegionId};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_runtime::wait::{RetryPolicy, wait_until, wait_until_before};
use tokio::time::{Instant, timeout_at};

/// Default number of partitions, unless the cluster has fewer. A placement holds only part of the
/// data, and each partition costs memory and heartbeat traffic.
const PARTITIONS_DEFAULT: u16 = 16;
/// Time for the link to a region that has just started to come up.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles `atoll placement`.
pub struct PlacementAdmin {
    pub replicas: Arc<Replicas>,
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub membership: Arc<RegionListManager>,
    pub(crate) global_quorum: Arc<GlobalQuorum>,
    pub(crate) placement_listeners: Arc<PlacementListeners>,
}

impl PlacementAdmin {
    pub fn get(&self, name: PlacementName) -> Result<&PlacementRecord, RequestError> {
        Ok(self
            .peers
            .list()
            .placement(&name)
            .ok_or(PlacementError::Unknown(name))?)
    }

    /// Creates a placement and waits until it is usable, or changes its transit mode.
    pub async fn put(
        &self,
        name: PlacementName,
        regions: &BTreeSet<RegionId>,
        (transit, partitions): (Option<Transit>, Option<PartitionCount>),
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let default = self.identity.partitions.get().min(PARTITIONS_DEFAULT);
        let default = PartitionCount::new(default.into()).expect("both counts are powers of two");
        let transition = |list: &RegionList| {
            let existing = list.placement(&name);
            let transit = transit
                .or(existing.map(|found| found.transit))
                .unwrap_or_default();
            let partitions = partitions
                .or(existing.map(|found| found.partitions))
                .unwrap_or(default);
            self.check_transit(name, list.put_placement(name, regions, transit, partitions)?)
        };
        transition(self.peers.list())?;
        let previous = self.get(name).ok();
        if previous.is_none() {
            for region in regions {
                self.require_reachable(*region, "start it, or leave it out")
                    .await?;
            }
        }
        self.change(deadline, &transition).await?;
        let placement = self.get(name)?;
        if previous.is_some_and(|previous| previous != placement) {
            return Ok(());
        }
        for region in placement.serving_regions().collect::<Vec<_>>() {
            timeout_at(deadline, self.wait_until_ready(placement.id, region))
                .await
                .map_err(|_| RequestError::Unavailable {
                    reason: format!(
                        "placement {name} exists, but is not usable in {region} yet: make sure that \
                         every node of its regions is running, check `atoll worker list`, and repeat \
                         the request"
                    ),
                    outcome_unknown: true,
                })?;
        }
        Ok(())
    }

    /// Starts to add a region, or cancels its removal.
    pub async fn add_region(
        &self,
        name: PlacementName,
        region: RegionId,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let transition = |list: &RegionList| self.check_transit(name, list.add_to_placement(name, region)?);
        transition(self.peers.list())?;
        if self.get(name)?.member(&region).is_none() {
            self.require_reachable(region, "start it and try again").await?;
            return self.change(deadline, &transition).await;
        }
        self.change(deadline, &transition).await?;
        inject_bug!(IgnoreLateCancellation, return Ok(()));
        let confirmation = Box::pin(self.confirm_active(self.get(name)?.id, region));
        timeout_at(deadline, confirmation)
            .await
            .map_err(|_| RequestError::Unavailable {
                reason: format!(
                    "region {region} stays in placement {name}, but does not serve it yet: check \
                 `atoll status --placement {name}`, and repeat the request"
                ),
                outcome_unknown: true,
            })
    }

    /// Waits until `region` serves the placement, or is not defined as active. The engine can
    /// complete a removal before it receives the cancellation, and the region then joins again.
    async fn confirm_active(&self, id: PlacementId, region: RegionId) {
        let is_inactive = || {
            let placement = self.peers.list().definition(id);
            placement.is_none_or(|placement| !placement.is_serving(&region))
        };
        tokio::select! {
            biased;
            () = wait_until(|| self.peers.subscribe(), is_inactive) => {}
            () = self.wait_until_ready(id, region) => {}
        }
    }

    /// Starts to remove a region. A forced removal loses the writes that only this region has.
    pub async fn remove_region(
        &self,
        name: PlacementName,
        region: RegionId,
        is_forced: bool,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let transition = |list: &RegionList| {
            let next = list.remove_from_placement(name, region, is_forced)?;
            if is_forced {
                Ok(next)
            } else {
                self.check_transit(name, next)
            }
        };
        transition(self.peers.list())?;
        if !is_forced && self.get(name)?.state(&region) == Some(MemberState::Active) {
            let advice = "start it so that it can ship its data, or use --force if it is permanently lost";
            self.require_reachable(region, advice).await?;
        }
        self.change(deadline, &transition).await
    }

    /// Deletes a placement that has no namespaces, or that has lost its last copy.
    ///
    /// A deletion marks the definition on a majority of regions and then reads the bindings from a
    /// majority. A new binding takes the opposite order, so at least one detects the other.
    pub async fn delete(&self, name: PlacementName, deadline: Instant) -> Result<(), RequestError> {
        if self.get(name)?.deleting.is_none() {
            self.require_unused(name, deadline).await?;
        }
        self.change(deadline, &|list| list.start_deletion(name)).await?;
        let unfinished =
            |error: RequestError| error.after_commit("the deletion of the placement has started");
        let list = self.membership.latest_list(deadline).await.map_err(unfinished)?;
        let started = list
            .placement(&name)
            .ok_or(PlacementError::Unknown(name))?
            .deleting;
        let started = started.ok_or(RegionListError::Superseded)?;
        let mut unused = self.require_unused(name, deadline).await;
        inject_bug!(CheckBindingsOnce, unused = Ok(()));
        if let Err(error) = unused {
            self.change(deadline, &|list| list.abort_deletion(name))
                .await
                .map_err(unfinished)?;
            return Err(error);
        }
        self.change(deadline, &|list| list.delete_placement(name, started))
            .await
            .map_err(unfinished)
    }

    async fn require_unused(&self, name: PlacementName, deadline: Instant) -> Result<(), RequestError> {
        inject_bug!(DeleteUsedPlacement, return Ok(()));
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        let catching_up = async {
            self.global_quorum.catch_up_with_majority(scope).await;
            self.replicas.catch_up_with_region(scope).await
        };
        timeout_at(deadline, Box::pin(catching_up)).await.map_err(|_| {
            RequestError::unavailable(format!(
                "a majority of regions did not report the namespaces of placement {name}: check \
                 `atoll status` and try again"
            ))
        })??;
        let bound = self.namespaces.bindings.bound_to(name);
        match bound.first() {
            Some(first) if !self.get(name)?.members.is_empty() => Err(RequestError::Conflict(format!(
                "placement {name} is in use by {first} (namespaces and tenants in total: {}): drop \
                 each namespace and set its placement to \"global\", and remove {name} from the \
                 placements of each tenant",
                bound.len()
            ))),
            _ => Ok(()),
        }
    }

    /// Commits `transition`, unless it leaves the latest definitions unchanged.
    async fn change(
        &self,
        deadline: Instant,
        transition: &(dyn Fn(&RegionList) -> Result<RegionList, RegionListError> + Send + Sync),
    ) -> Result<(), RequestError> {
        let list = self.membership.latest_list(deadline).await?;
        if transition(&list)?.placements() != list.placements() {
            self.membership.change(deadline, transition).await?;
        }
        Ok(())
    }

    fn check_transit(&self, name: PlacementName, list: RegionList) -> Result<RegionList, RegionListError> {
        if let Some(placement) = list.placement(&name) {
            placement.check_transit(self.peers.hub_layout())?;
        }
        Ok(list)
    }

    async fn require_reachable(&self, region: RegionId, advice: &str) -> Result<(), RequestError> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let changes = || self.peers.subscribe_to_liveness_of(region);
        if !wait_until_before(deadline, changes, || self.membership.is_reachable(&region)).await {
            return Err(RequestError::unavailable(format!(
                "region {region} is unreachable, so nothing was changed: {advice}"
            )));
        }
        Ok(())
    }

    /// Waits until a node of `region` can serve the placement. In the local region, that must be
    /// this node.
    async fn wait_until_ready(&self, id: PlacementId, region: RegionId) {
        if region == self.identity.region {
            return self.placement_listeners.wait_until_ready(id).await;
        }
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let connections = self.peers.connections(&region);
            let queries = broadcast(connections, |connection| async move {
                query_readiness(connection.as_ref(), id).await.unwrap_or(false)
            });
            if queries.responses().await.contains(&true) {
                return;
            }
            retrier.pause().await;
        }
    }
}
