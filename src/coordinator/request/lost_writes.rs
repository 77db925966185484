//! Delays deletes and reads while a reachable node or region has writes that the partition lost in a
//! rollback (decision 0133). A delete removes only applied values, so the recovery would undo it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{Incarnation, NodeId, PartitionId, ReplicaId};
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::Transaction;
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::wait::wait_until_before;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::rollback_survey::query_report;
use crate::request::execution::{Execution, is_verified_barrier};

/// Interval between the checks of a delayed request. Each check can query the other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum wait for a verification. Allows for an election and for a survey of all regions.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(4);

/// Finds the lost writes of the unverified partitions that this node holds.
pub(crate) struct LostWrites {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) local_replica: Arc<LocalReplica>,
    /// `None` in a single-node region.
    pub(crate) raft: Option<RaftHandles>,
    /// The incarnation in which a partition was found to have all earlier writes of a node.
    pub(crate) covered_nodes: Arc<Mutex<BTreeMap<(PartitionId, NodeId), Incarnation>>>,
}

impl LostWrites {
    /// Returns whether a transaction must call [`Self::wait`] before it commits.
    pub(crate) fn may_undo(&self, partition: PartitionId, transaction: &Transaction) -> bool {
        inject_bug!(DeleteBeforeMerge, return false);
        transaction.removes_values() && self.local_replica.unverified_incarnation(partition).is_some()
    }

    /// Returns whether a partition in `scope` may be missing writes from before a restart.
    pub(crate) fn is_unverified(&self, scope: PartitionScope) -> bool {
        let mut partitions = scope.partitions(self.identity.partitions);
        partitions.any(|id| self.local_replica.unverified_incarnation(id).is_some())
    }

    /// Calls [`Self::wait_until_recovered`] for the partitions of a request.
    pub(crate) async fn wait(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        if is_verified_barrier(execution.request) {
            return self.require_verification(execution).await;
        }
        let cause = "this region did not recover the writes from before its restart";
        for partition in execution.scope.partitions(self.identity.partitions) {
            let recovered = timeout_at(execution.deadline, self.wait_until_recovered(partition)).await;
            recovered.map_err(|_| execution.timeout_error(cause))?;
        }
        Ok(())
    }

    /// Fails unless the partitions of a request are verified in time to send a response.
    async fn require_verification(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let deadline = Instant::now() + execution.remaining() / 2;
        let changes = || self.local_replica.subscribe_to_verification();
        if wait_until_before(deadline, changes, || !self.is_unverified(execution.scope)).await {
            return Ok(());
        }
        let region = self.identity.region;
        Err(RequestError::unavailable(format!(
            "region {region} has restarted, and an unreachable node or region may have writes that it has \
             lost: try again after starting or removing the unreachable nodes and regions"
        )))
    }

    /// Waits briefly until every partition has a leader and all writes from before a restart.
    pub(crate) async fn wait_until_verified(&self) -> bool {
        let is_recovered = |id: PartitionId| {
            self.groups.leader(id).is_some() && !self.local_replica.is_missing_local_changes(id)
        };
        // A verification needs only a majority, but any region can have the last copy of a write.
        let has_reported = |peer: &Arc<PeerRegion>| {
            // The regions of a new cluster have no changes to report.
            let is_new = self.local_replica.continuity.is_new();
            !self.peers.is_down(peer)
                || self.partitions.ids().any(|id| !peer.watermark(id).is_empty())
                || (is_new && peer.links().iter().any(|link| link.last_seen_at().is_some()))
        };
        let is_verified = || {
            self.partitions.ids().all(is_recovered)
                && !self.is_unverified(PartitionScope::All)
                && self.peers.voters().iter().all(has_reported)
        };
        let changes = || {
            self.local_replica
                .subscribe_to_verification()
                .or_after(CHECK_INTERVAL)
        };
        wait_until_before(Instant::now() + VERIFICATION_TIMEOUT, changes, is_verified).await
    }

    /// Waits until the partition has the lost writes of all reachable nodes and regions, or has
    /// left this node. The caller must apply a timeout.
    async fn wait_until_recovered(&self, partition: PartitionId) {
        let region = self.identity.region;
        while self.groups.holds(partition) {
            let Some(incarnation) = self.local_replica.unverified_incarnation(partition) else {
                return;
            };
            let current = ReplicaId { region, incarnation };
            if self.has_peer_reports(partition)
                && self.covers_nodes(partition, current).await
                && self.covers(partition, current, &self.peers.reachable_changes(partition))
            {
                return;
            }
            tracing::debug!(%region, %partition, "a request is waiting for writes that were rolled back");
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns `false` while the only node of a region queries its peers after a start.
    fn has_peer_reports(&self, partition: PartitionId) -> bool {
        self.local_replica.is_confirmed() || !self.local_replica.delays_writes(partition)
    }

    /// Returns whether the partition has the changes in `vector` of this region's other incarnations.
    fn covers(&self, partition: PartitionId, current: ReplicaId, vector: &VersionVector) -> bool {
        let is_earlier = |dot: &Dot| dot.replica.region == current.region && dot.replica != current;
        let earlier: VersionVector = vector.iter().filter(is_earlier).collect();
        self.partitions
            .read(partition, |view| view.vector.covers_all(&earlier))
    }

    /// Returns whether the partition has the earlier writes of every node that responds.
    async fn covers_nodes(&self, partition: PartitionId, current: ReplicaId) -> bool {
        let Some(raft) = &self.raft else { return true };
        let ReplicaId { region, incarnation } = current;
        let staying = raft.router.staying_nodes();
        let mut nodes = raft.router.reachable_peers();
        nodes.retain(|node| {
            staying.contains(node) && self.covered_nodes.lock().get(&(partition, *node)) != Some(&incarnation)
        });
        let queries = broadcast(nodes, |node| {
            query_report(&self.peers, raft, PeerNode { region, node })
        });
        let mut covers_all = true;
        for (node, response) in queries.all().await {
            let Ok(Some(report)) = response else { continue };
            let mut vectors = report.vectors.iter().filter(|(id, _)| *id == partition);
            if !vectors.all(|(_, vector)| self.covers(partition, current, vector)) {
                covers_all = false;
            } else if !report.applying.contains(&partition) {
                self.covered_nodes.lock().insert((partition, node), incarnation);
            }
        }
        covers_all
    }
}
