//! Applies a placement's definition to the region list of its engine, and reports completed changes
//! back to the definition. The leader of the engine's system partition does this in every active
//! member, so that no single region is required.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::GroupTable;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementRecord;
use atoll_core::model::cluster::{RegionList, RegionListError};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, external};
use atoll_runtime::wait::Subscription;
use atoll_services::ClusterMetadata;
use atoll_services::jobs::{LeaderWorker, OnLeader};
use tokio::time::Instant;

use super::PlacementEngine;

/// Interval between retries. A change of either list starts a run immediately.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one attempt to commit a step.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn start(metadata: &Arc<ClusterMetadata>, engine: &Arc<PlacementEngine>, supervisor: &Supervisor) {
    let metadata = Arc::clone(metadata);
    let engine = Arc::clone(engine);
    supervisor.spawn_worker(
        Spec::new("follow-regions"),
        Schedule::every(RETRY_INTERVAL),
        move || {
            OnLeader(RegionFollower {
                cluster_lists: metadata.peers.subscribe(),
                engine_lists: engine.handles.peers.subscribe(),
                metadata: Arc::clone(&metadata),
                engine: Arc::clone(&engine),
            })
        },
    );
}

struct RegionFollower {
    metadata: Arc<ClusterMetadata>,
    engine: Arc<PlacementEngine>,
    cluster_lists: Subscription,
    engine_lists: Subscription,
}

impl LeaderWorker for RegionFollower {
    fn groups(&self) -> &GroupTable {
        &self.engine.handles.groups
    }

    async fn lead(&mut self, _: &Activity) -> Result<Next, Failure> {
        let handles = &self.engine.handles;
        let id = self.engine.id;
        let cluster = self.metadata.peers.list();
        let list = handles.peers.list();
        let local = handles.identity.region;
        if list.is_provisional() || !list.is_voter(&local) {
            return Ok(Next::Scheduled);
        }
        // If a removal was canceled too late, the engine may have fenced the only active member.
        let is_responsible = |placement: &&PlacementRecord| {
            placement.is_serving(&local) || placement.serving_regions().all(|region| list.is_fenced(&region))
        };
        let Some(placement) = cluster.definition(id).filter(is_responsible) else {
            return Ok(Next::Scheduled);
        };
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        let result = if list.follow(cluster, id).is_some() {
            self.follow(cluster, placement, deadline).await
        } else if cluster.record_progress(id, list).is_some() {
            let record = |cluster: &RegionList| {
                cluster
                    .record_progress(id, list)
                    .ok_or(RegionListError::Superseded)
            };
            self.metadata.membership.change(deadline, record).await.map(drop)
        } else {
            Ok(())
        };
        match result {
            // A conflict means that another member committed the step first.
            Ok(()) | Err(RequestError::Conflict(_)) => Ok(Next::Scheduled),
            Err(error) => Err(external(format!(
                "failed to change the regions of placement {}: {error}",
                id.name
            ))),
        }
    }

    async fn notified(&mut self) {
        tokio::select! {
            biased;
            () = self.cluster_lists.changed() => {}
            () = self.engine_lists.changed() => {}
        }
    }
}

impl RegionFollower {
    /// Commits one step to the engine's list. The regions that the definition has evicted cannot
    /// connect, so the other voters decide without them.
    async fn follow(
        &self,
        cluster: &RegionList,
        placement: &PlacementRecord,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let step = |list: &RegionList| {
            list.follow(cluster, placement.id)
                .ok_or(RegionListError::Superseded)
        };
        let remaining: Vec<_> = placement.linked().collect();
        let membership = &self.engine.coordinator.membership;
        membership
            .change_among(&remaining, deadline, step)
            .await
            .map(drop)
    }
}
