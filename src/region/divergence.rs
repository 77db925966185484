//! Replaces a replica whose committed entries are missing from the leader's log (decision 0046).
//!
//! This happens when a majority of a group is restored from a snapshot and elects a leader while
//! this node is unreachable. The replica may then hold the only copy of acknowledged writes, so the
//! leader first merges its rows. The replica is dropped afterwards and rebuilt from the leader.

use std::time::Duration;

use futures_util::future::join_all;

use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::Term;
use crate::model::tick::Tick;
use crate::model::vector::VersionVector;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse, SalvageProgress};
use crate::wire::raft::StoredVote;

/// Maximum time to keep a diverged replica when the group has no quorum without that replica. The
/// group accepts no writes during this time. Afterward, the replica is discarded.
const SALVAGE_TIMEOUT_MS: u64 = 30_000;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a replica that has diverged from its leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Divergence {
    /// The leader whose log conflicts with this replica.
    pub(super) leader: StoredVote,
    /// Whether the replica may be dropped.
    pub(super) is_resolved: bool,
    /// When the leader first reported that it cannot merge the replica.
    stalled_since: Option<Tick>,
}

impl Divergence {
    pub(super) fn new(leader: StoredVote) -> Self {
        Self {
            leader,
            is_resolved: false,
            stalled_since: None,
        }
    }
}

impl MultiRaft {
    /// Requests that the leader merge the rows of each diverged local replica. Schedules a replica
    /// to be dropped once the merge has finished or has been abandoned.
    pub(super) async fn resolve_divergences(&self) {
        let diverged: Vec<_> = {
            let state = self.lock();
            let groups = state.groups.iter().filter(|group| !group.is_leaving);
            let diverged = groups.filter_map(|group| Some((group.members.partition, group.divergence?)));
            diverged.collect()
        };
        let resolving = diverged
            .into_iter()
            .map(|(partition, found)| self.resolve(partition, found.leader));
        join_all(resolving).await;
    }

    async fn resolve(&self, partition: PartitionId, leader: StoredVote) {
        let Some(node) = leader.leader.node() else { return };
        let vector = self
            .context
            .partitions
            .read(partition, |view| view.vector.clone());
        let request = GroupRequest::Salvage {
            term: leader.term,
            vector,
        };
        let response = self.call_group(node, partition, &request, REQUEST_TIMEOUT).await;
        let (now, region) = (self.now(), self.context.identity.region);
        let mut state = self.lock();
        let group = &mut state.groups[usize::from(partition.0)];
        let Some(divergence) = group.divergence.as_mut().filter(|known| known.leader == leader) else {
            return;
        };
        match response {
            Ok(GroupResponse::Salvage(SalvageProgress::Done)) => tracing::warn!(
                %region, %partition, leader = %node,
                "rebuilding a replica that diverged when other nodes were restored from a snapshot; the leader has all of its writes"
            ),
            Ok(GroupResponse::Salvage(SalvageProgress::NoQuorum { missing_changes })) => {
                if now.millis_since(*divergence.stalled_since.get_or_insert(now)) < SALVAGE_TIMEOUT_MS {
                    return;
                }
                self.context.groups.counts.discarded_replicas.increment();
                tracing::error!(
                    %region, %partition, leader = %node, missing_changes,
                    "discarding a replica that diverged when other nodes were restored from a snapshot, because the group has no quorum without it; changes that no other region received are lost"
                );
            }
            Ok(GroupResponse::NotLeader(_)) => return group.divergence = None,
            _ => return divergence.stalled_since = None,
        }
        divergence.is_resolved = true;
        group.is_leaving = true;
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
        let context = &self.context;
        if self.group(partition).is_none()
            || context.groups.view(partition).leader != Some((self.local_id.node, term))
        {
            return GroupResponse::NotLeader(None);
        }
        let missing_changes = context
            .partitions
            .read(partition, |view| vector.changes_beyond(&view.vector));
        if missing_changes == 0 {
            return GroupResponse::Salvage(SalvageProgress::Done);
        }
        let now = self.now();
        let has_quorum = {
            let state = self.lock();
            let suspected = state.liveness.suspected(now);
            let voters = &state.groups[usize::from(partition.0)].members.voters;
            voters.reached_by_majority(|voter| voter.node != from && !suspected.contains(&voter))
        };
        if !has_quorum || !context.groups.leads_group(partition) {
            return GroupResponse::Salvage(SalvageProgress::NoQuorum { missing_changes });
        }
        if let Ok(connection) = self.connection(from) {
            context.salvage.request(partition, vector, connection, now);
        }
        GroupResponse::Salvage(SalvageProgress::InProgress)
    }
}
