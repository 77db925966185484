//! The Raft operations behind recovery from a rollback:
//! reporting a replica's state, raising its vote, and detecting that its log has diverged.

use std::collections::BTreeSet;

use atoll_core::format::group::PartitionPosition;
use atoll_core::format::keys::raft;
use atoll_core::format::raft::{StoredLogId, StoredVote, decode_log_id};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{
    GroupId, LeaderEpoch, LogPosition, RaftIndex, RaftNodeId, ReplicaReport, Term, are_on_different_branches,
};
use atoll_core::model::ids::Incarnation;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{
    ReadError, SnapshotError, highest_log_id, read_applied, read_checkpoint, read_position, read_value,
};
use openraft::raft::VoteRequest;
use openraft::{CommittedLeaderId, RaftState};

use super::group::Group;
use super::ports::{GroupRpcError, rpc_error};
use super::status::members_of;
use super::types::{LogId, OpenraftVote};
use crate::raft::stored::IntoStored;

fn position(id: LogId) -> LogPosition {
    id.into_stored().rank()
}

fn rank(vote: &OpenraftVote) -> (Term, RaftNodeId) {
    (Term(vote.leader_id.term), vote.leader_id.node_id)
}

/// Reads the first possible log ID of a rebuild that this node has agreed to (decision 0133).
pub(crate) fn awaited_rebuild(store: &dyn Store, group: GroupId) -> Result<Option<StoredLogId>, ReadError> {
    read_value(
        store,
        Family::Raft,
        &raft::awaited_rebuild(group.first),
        decode_log_id,
    )
}

impl Group {
    /// Returns this replica's Raft state for the recovery protocol. The report accounts for every
    /// vote and entry that the replica has acknowledged. Returns `None` if the group has stopped.
    pub async fn report(&self) -> Option<ReplicaReport> {
        // Read this flag before the vote. Otherwise the report could mark the replica as recovered
        // but contain its vote from before the recovery.
        let is_recovered = self.policy.is_recovered(self.id);
        // Read from the store, because openraft's metrics can lag behind its acknowledgments.
        let mut stored = highest_log_id(self.store.as_ref(), self.id).ok()?;
        let last_incarnation = stored.map(|id| id.term).unwrap_or_default().incarnation();
        let applied = self.stored_positions().ok()?.pop_last();
        let is_ahead_of_log = self.is_ahead_of_log().ok()?;
        if is_ahead_of_log {
            // This node cannot lead, so requiring its log could block every election. A majority
            // without this node has committed a longer log, which the survey covers instead.
            stored = None;
        }
        let required_log = self.policy.required_log(self.id).max(stored.map(|id| id.rank()));
        let (required_term, ..) = required_log.unwrap_or_default();
        let dropped_log = self.dropped_last_log.map(position);
        let metrics = self.raft.data_metrics();
        let report = move |state: &RaftState<_, _, _>| {
            // Read the metrics on openraft's task. Until that task first runs, they show an empty
            // log, and quorum recovery would ignore this replica.
            let last_log = metrics.borrow().last_log.map(position);
            let membership = state.membership_state.effective().membership();
            let voters = membership.get_joint_config().iter().filter(|set| !set.is_empty());
            ReplicaReport {
                vote: rank(state.vote_ref()),
                last_log,
                required_log,
                voters: voters
                    .map(|set| set.iter().filter_map(RaftNodeId::member).collect())
                    .collect(),
                last_incarnation: required_term.incarnation().max(last_incarnation),
                is_recovered,
                committed: state.committed.map(position).max(applied),
                dropped_log,
                is_ahead_of_log,
                members: members_of(membership),
            }
        };
        self.raft.with_raft_state(report).await.ok()
    }

    /// Durably raises this node's vote to at least `(term, candidate)`. `candidate` may be this
    /// node only if that pair is already the current vote.
    ///
    /// Returns false if the group has stopped, or if openraft rejects the vote because a leader was
    /// active within [`VOTE_TIMEOUT_MS`](super::VOTE_TIMEOUT_MS). The call can then be retried.
    pub(crate) async fn raise_vote(&self, (term, candidate): (Term, RaftNodeId)) -> bool {
        if rank(&self.raft.server_metrics().borrow().vote) >= (term, candidate) {
            return true;
        }
        // No log is longer than this one, so openraft compares only the votes.
        let last = LogId::new(CommittedLeaderId::new(u64::MAX, candidate), u64::MAX);
        let request = VoteRequest::new(OpenraftVote::new(term.0, candidate), Some(last));
        let response = self.raft.vote(request).await;
        let is_raised = response.is_ok_and(|response| rank(&response.vote) >= (term, candidate));
        if is_raised && candidate.member().is_none() {
            // Leaders of earlier terms must lose their leases, although the vote names no member.
            let term = term.0.saturating_sub(1);
            let leader = self.local_id;
            self.policy.observe_epoch(self.id, LeaderEpoch { term, leader });
        }
        is_raised
    }

    /// Checks whether a candidate's log, which ends at `last`, covers the entries that this node
    /// has dropped or may have lost. Returns `None` if it does. Otherwise returns the position that
    /// the log must reach to get this node's vote.
    pub(super) fn longer_log_than(&self, last: Option<LogId>) -> Option<StoredLogId> {
        if last < self.dropped_last_log {
            return self.dropped_last_log.map(IntoStored::into_stored);
        }
        // A node that cannot read the requirement must not vote.
        let unknown = StoredLogId {
            term: Term::default(),
            leader: RaftNodeId::default(),
            index: RaftIndex::default(),
        };
        match awaited_rebuild(self.store.as_ref(), self.id) {
            Ok(Some(awaited)) if last.map(position) < Some(awaited.rank()) => return Some(awaited),
            Ok(_) => {}
            Err(_) => return Some(unknown),
        }
        let required = self.policy.required_log(self.id)?;
        if last.map(position) >= Some(required) {
            return None;
        }
        // Once the local log meets the requirement, Raft rejects this candidate too. Abandoning the
        // requirement would then start an incarnation without unblocking the election.
        let local = self.raft.data_metrics().borrow().last_log;
        if local.map(position) < Some(required) {
            self.policy.on_vote_blocked(self.id);
        }
        let (term, leader, index) = required;
        Some(StoredLogId { term, leader, index })
    }

    /// Checks that this node may accept a message from `leader`, whose log contains `ids`.
    /// `snapshot` holds the positions of the leader's partitions if the message is part of a
    /// snapshot.
    ///
    /// # Errors
    /// Fails while the node is recovering, and if the leader's log conflicts with an entry that
    /// this node has committed. Openraft assumes that committed entries match and would not notice.
    pub(super) async fn check_leader(
        &self,
        leader: StoredVote,
        ids: impl Iterator<Item = StoredLogId>,
        snapshot: &[PartitionPosition],
    ) -> Result<(), GroupRpcError> {
        if !self.policy.is_recovered(self.id) {
            return Err(GroupRpcError("the node is recovering after a restart".to_owned()));
        }
        // Committed entries can be lost only between incarnations. Before openraft applies an entry
        // of the leader's incarnation, that entry is checked against every partition below.
        let applied = self.raft.data_metrics().borrow().last_applied;
        let incarnation = applied.map(|id| id.into_stored().term.incarnation());
        inject_bug!(IgnoreDivergence, return Ok(()));
        if incarnation == Some(leader.term.incarnation()) {
            return Ok(());
        }
        // Read the store before the vote, so that a deposed leader is never compared with entries
        // from its successor.
        let mut local = self.stored_positions().map_err(rpc_error)?;
        let drops_changes = self.drops_changes(snapshot).map_err(rpc_error)?;
        let state = self
            .raft
            .with_raft_state(|state| (*state.vote_ref(), state.committed));
        let (vote, committed) = state.await.map_err(|error| GroupRpcError(error.to_string()))?;
        if (leader.term, leader.leader) < rank(&vote) {
            return Ok(()); // Openraft rejects a deposed leader.
        }
        local.extend(committed.map(position));
        let conflicts = |id: StoredLogId| {
            local
                .iter()
                .any(|local| are_on_different_branches(*local, id.rank()))
        };
        let mut ids = ids.chain(snapshot.iter().filter_map(|remote| remote.last));
        // After the merge, a snapshot no longer reveals the divergence. If the replica accepted it,
        // the leader would count entries that the pending drop then deletes.
        if drops_changes || ids.any(conflicts) || self.policy.awaits_replacement(self.id, leader) {
            self.policy.on_diverged(self.id, leader);
            return Err(GroupRpcError(
                "the replica has diverged and is being replaced".to_owned(),
            ));
        }
        Ok(())
    }

    /// Returns whether the replica has applied an entry of `incarnation` or of a later incarnation.
    pub(crate) fn has_applied_incarnation(&self, incarnation: Incarnation) -> bool {
        let is_recent = |(term, ..): LogPosition| term.incarnation() >= incarnation;
        let applied = self.raft.data_metrics().borrow().last_applied;
        applied.map(position).is_some_and(is_recent)
            || self
                .stored_positions()
                .is_ok_and(|stored| stored.into_iter().any(is_recent))
    }

    /// Returns the checkpoint and each partition's last applied entry. These entries are committed,
    /// but can be ahead of openraft's commit index after a restart or an interrupted snapshot.
    fn stored_positions(&self) -> Result<BTreeSet<LogPosition>, ReadError> {
        let store = self.store.as_ref();
        let mut ids = vec![read_checkpoint(store, self.id)?.last];
        for partition in self.id.partitions() {
            ids.push(read_applied(store, partition)?.last);
        }
        Ok(ids.iter().flatten().map(StoredLogId::rank).collect())
    }

    /// Returns whether an interrupted snapshot has left a partition ahead of the log. This node
    /// must then not lead, because the partition would skip the new entries. Raft prevents such an
    /// election too, unless the other voters were rolled back.
    pub(super) fn is_ahead_of_log(&self) -> Result<bool, SnapshotError> {
        // Read the log last, because an entry is appended before it is applied.
        let applied = self.stored_positions()?.pop_last();
        Ok(applied > highest_log_id(self.store.as_ref(), self.id)?.map(|id| id.rank()))
    }

    /// Returns whether installing `snapshot` would lose a local change.
    ///
    /// A partition snapshot that is ahead of this replica may have no log ID that reveals a
    /// divergence. With the same history, however, its version vector covers the local vector.
    fn drops_changes(&self, snapshot: &[PartitionPosition]) -> Result<bool, SnapshotError> {
        let store = self.store.as_ref();
        for remote in snapshot {
            let vector = read_position(store, remote.partition)?.vector;
            // Read after the vector, so that the position accounts for every change in the vector.
            let last = read_applied(store, remote.partition)?.last;
            let is_ahead = remote
                .last
                .zip(last)
                .is_some_and(|(remote, local)| remote.rank() > local.rank());
            if is_ahead && !remote.vector.covers_all(&vector) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
