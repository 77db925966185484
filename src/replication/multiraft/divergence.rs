//! Replaces a replica whose committed entries are missing from the leader's log (decision 0046).
//!
//! This happens when a majority of a group is restored from a snapshot and elects a leader while
//! this node is unreachable. The replica may then hold the only copy of acknowledged writes, so the
//! leader first merges the rows of every partition in the group. The replica is dropped afterwards
//! and rebuilt from the leader. If every quorum includes a diverged replica, the leader first makes
//! itself the only voter (decision 0133).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::state::{GroupTable, PartitionTable, SalvageRequests};
use atoll_core::format::group::{GroupRequest, GroupResponse, SalvageProgress};
use atoll_core::format::raft::StoredVote;
use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::consensus::{GroupId, RecoverError, Term};
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::time::Tick;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::lost_quorum::QuorumRecovery;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::teardowns::{ReplicaTeardown, ReplicaTeardowns};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a request proves that its sender is unmerged. Requests repeat every second.
const REQUEST_LIFETIME_MS: u64 = 3000;

/// Runs both sides of the protocol that merges a diverged replica into the leader's replica.
pub(super) struct Salvager {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) salvage: Arc<SalvageRequests>,
    pub(super) conditions: Arc<Conditions>,
    pub(super) recovery: Arc<QuorumRecovery>,
    /// The time of each node's latest request for a merge of changes that this leader is missing.
    pub(super) unmerged: Mutex<BTreeMap<(GroupId, Term, NodeId), Tick>>,
}

impl Salvager {
    /// Requests that the leader merge the rows of each diverged local replica. Schedules a replica
    /// to be dropped once the merge has finished.
    pub(super) async fn resolve_divergences(&self) {
        let diverged = self.teardowns.diverged().into_iter();
        let resolving = diverged.map(|(group, leader)| self.resolve(group, leader));
        let stalls = join_all(resolving).await;
        let (summary, remedy) = if stalls.contains(&true) {
            (
                "writes are blocked until nodes that were restored from snapshots have a quorum to merge newer writes",
                "Start the unreachable nodes, or run `atoll node recover` if they are lost. If all nodes are running and an upgrade is not finalized, run it without node names.",
            )
        } else {
            (
                "this node may have the only copy of writes that other nodes lost in a rollback",
                "Keep all nodes running until the writes have been merged.",
            )
        };
        let condition = (!stalls.is_empty()).then(|| Condition {
            subject: Subject::Rows,
            severity: Severity::AtRisk,
            summary: summary.to_owned(),
            remedy: remedy.to_owned(),
        });
        self.conditions.set("divergence", condition);
    }

    /// Rebuilds the groups that this node leads and that have no quorum without unmerged replicas.
    pub(super) async fn unblock_merges(&self) {
        inject_bug!(WaitForDivergedQuorum, return);
        for ((group, term), nodes) in self.unmerged_nodes() {
            if let Err(RecoverError::Interrupted(reason)) =
                self.recovery.unblock_merges(group, term, nodes).await
            {
                let region = self.consensus.region;
                tracing::info!(%region, %group, %reason, "failed to rebuild a group with diverged replicas; retrying");
            }
        }
        self.teardowns.end_preparations();
        self.recovery.release_abandoned_rebuilds().await;
    }

    fn unmerged_nodes(&self) -> BTreeMap<(GroupId, Term), BTreeSet<NodeId>> {
        let now = self.consensus.now();
        let mut unmerged = self.unmerged.lock();
        unmerged.retain(|_, received_at| now.millis_since(*received_at) < REQUEST_LIFETIME_MS);
        let mut nodes = BTreeMap::<_, BTreeSet<NodeId>>::new();
        for &(group, term, node) in unmerged.keys() {
            nodes.entry((group, term)).or_default().insert(node);
        }
        nodes
    }

    /// Returns whether the merge is waiting for a quorum.
    async fn resolve(&self, group: GroupId, leader: StoredVote) -> bool {
        let Some(node) = leader.leader.node() else {
            return false;
        };
        let requests = group
            .partitions()
            .map(|partition| self.request_merge(node, partition, leader.term));
        let response = combine(join_all(requests).await);
        self.teardowns.update(group, |teardown| {
            self.on_response(group, teardown, node, leader, response.as_ref());
        });
        tracing::debug!(region = %self.consensus.region, %group, ?leader, ?response, "requested a merge");
        matches!(
            response,
            Some(GroupResponse::Salvage(SalvageProgress::NoQuorum { .. }))
        )
    }

    /// Returns whether `leader` has every change that the local replica has applied. If not, the
    /// leader starts to merge the replica's rows.
    pub(super) async fn is_merged(&self, group: GroupId, leader: StoredVote) -> bool {
        let Some(node) = leader.leader.node() else {
            return false;
        };
        let requests = group.partitions().map(|partition| async move {
            let vector = self.table.read(partition, |view| view.vector.clone());
            let request = GroupRequest::Salvage {
                term: leader.term,
                vector,
            };
            let call = self.client.call_group(node, partition, &request, REQUEST_TIMEOUT);
            call.await.ok()
        });
        let response = combine(join_all(requests).await);
        matches!(response, Some(GroupResponse::Salvage(SalvageProgress::Done)))
    }

    /// Requests the merge of one partition. Returns `None` if the leader does not respond or the
    /// partition is still applying committed entries, which the merge must include.
    async fn request_merge(
        &self,
        leader: NodeId,
        partition: PartitionId,
        term: Term,
    ) -> Option<GroupResponse> {
        let final_vector = || {
            let is_idle = self.table.queue(partition).unapplied() == 0;
            self.table.read(partition, |view| {
                (is_idle || view.stopped.is_some()).then(|| view.vector.clone())
            })
        };
        let sent = final_vector()?;
        let request = GroupRequest::Salvage {
            term,
            vector: sent.clone(),
        };
        let call = self
            .client
            .call_group(leader, partition, &request, REQUEST_TIMEOUT);
        call.await.ok().filter(|_| final_vector() == Some(sent))
    }

    /// Updates a divergence with the leader's response, unless the leader has changed since.
    fn on_response(
        &self,
        group: GroupId,
        teardown: &mut ReplicaTeardown,
        node: NodeId,
        leader: StoredVote,
        response: Option<&GroupResponse>,
    ) {
        let region = self.consensus.region;
        let Some(divergence) = teardown
            .divergence
            .as_mut()
            .filter(|known| known.leader == leader)
        else {
            return;
        };
        match response {
            Some(GroupResponse::Salvage(SalvageProgress::Done)) => tracing::warn!(
                %region, %group, leader = %node,
                "rebuilding a replica that diverged when other nodes were restored from a snapshot; the leader has all of its writes"
            ),
            Some(GroupResponse::NotLeader(_)) => {
                teardown.divergence = None;
                return;
            }
            _ => return,
        }
        divergence.is_resolved = true;
        teardown.is_leaving = true;
    }

    /// Handles a follower's request to merge the rows of its diverged replica into this leader's
    /// replica, and returns the progress of the merge. `vector` is the diverged replica's version
    /// vector.
    pub(super) fn handle_salvage(
        &self,
        from: NodeId,
        partition: PartitionId,
        term: Term,
        vector: VersionVector,
    ) -> GroupResponse {
        if self.running.of(partition).is_none()
            || self.groups.view(partition).leader != Some((self.consensus.local_node(), term))
        {
            return GroupResponse::NotLeader(None);
        }
        let missing_changes = self
            .table
            .read(partition, |view| vector.changes_beyond(&view.vector));
        if missing_changes == 0 {
            return GroupResponse::Salvage(SalvageProgress::Done);
        }
        let now = self.consensus.now();
        let group = self.consensus.layout().group_of(partition);
        self.unmerged.lock().insert((group, term, from), now);
        let has_quorum = {
            let state = self.consensus.lock();
            let suspected = state.liveness.suspected(now);
            let voters = &state.group_of(partition).members.voters;
            voters.reached_by_majority(|voter| voter.node != from && !suspected.contains(&voter))
        };
        if !has_quorum || !self.groups.leads_group(partition) {
            return GroupResponse::Salvage(SalvageProgress::NoQuorum { missing_changes });
        }
        if let Ok(connection) = self.client.connection(from) {
            self.salvage.request(partition, vector, connection, now);
        }
        GroupResponse::Salvage(SalvageProgress::InProgress)
    }
}

/// Combines the responses for a group's partitions. Returns `None` while a merge may still finish.
fn combine(responses: Vec<Option<GroupResponse>>) -> Option<GroupResponse> {
    let mut missing = None;
    let mut is_waiting = false;
    for response in responses {
        match response {
            Some(GroupResponse::Salvage(SalvageProgress::Done)) => {}
            Some(GroupResponse::Salvage(SalvageProgress::NoQuorum { missing_changes })) => {
                missing = Some(missing_changes.saturating_add(missing.unwrap_or(0)));
            }
            Some(GroupResponse::NotLeader(_)) => return response,
            _ => is_waiting = true,
        }
    }
    let progress = missing.map_or(SalvageProgress::Done, |missing_changes| {
        SalvageProgress::NoQuorum { missing_changes }
    });
    (!is_waiting).then_some(GroupResponse::Salvage(progress))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_merged_only_when_every_partition_is() {
        let done = || Some(GroupResponse::Salvage(SalvageProgress::Done));
        let stalled = |missing_changes| {
            Some(GroupResponse::Salvage(SalvageProgress::NoQuorum {
                missing_changes,
            }))
        };
        let deposed = || Some(GroupResponse::NotLeader(None));
        assert_eq!(combine(vec![done(), done()]), done());
        assert_eq!(combine(vec![done(), None]), None);
        assert_eq!(combine(vec![stalled(1), done(), stalled(2)]), stalled(3));
        assert_eq!(combine(vec![None, deposed()]), deposed());
    }
}
