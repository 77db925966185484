//! The Raft operations behind [recovery](crate::model::consensus::recovery) from a rollback:
//! reporting a replica's state, raising its vote, and detecting that its log has diverged.

use openraft::raft::VoteRequest;
use openraft::{CommittedLeaderId, RaftState};

use super::group::Group;
use super::machine::stored_applied;
use super::ports::GroupRpcError;
use super::types::{LogId, Vote};
use crate::model::consensus::Epoch;
use crate::model::consensus::recovery::{LogPosition, ReplicaReport, are_on_different_branches};
use crate::model::mutation::{self, Mutation};
use crate::model::raft::{RaftNodeId, Term};
use crate::model::vector::VersionVector;
use crate::ports::store::Family;
use crate::storage::partition::{highest_log_id, read_value};
use crate::wire::keys::meta;
use crate::wire::raft::{StoredLogId, StoredVote};
use crate::wire::values::decode_partition_state;

fn position(id: LogId) -> LogPosition {
    StoredLogId::from(id).rank()
}

fn rank(vote: &Vote) -> (Term, RaftNodeId) {
    (Term(vote.leader_id.term), vote.leader_id.node_id)
}

impl Group {
    /// Returns this replica's Raft state for the recovery protocol. The report accounts for every
    /// vote and entry that the replica has acknowledged. Returns `None` if the group has stopped.
    pub async fn report(&self) -> Option<ReplicaReport> {
        // Read this flag before the vote. Otherwise the report could mark the replica as recovered
        // but contain its vote from before the recovery.
        let is_recovered = self.policy.is_recovered(self.partition);
        // Read from the store, because openraft's metrics can lag behind its acknowledgments.
        let stored = highest_log_id(self.store.as_ref(), self.partition).ok()?;
        let required_log = self.policy.required_log(self.partition);
        let required_log = required_log.max(stored.map(|id| id.rank()));
        let last_log = self.raft.data_metrics().borrow().last_log.map(position);
        let report = move |state: &RaftState<_, _, _>| {
            let voters = state.membership_state.effective().membership().get_joint_config();
            let voters = voters.iter().filter(|set| !set.is_empty());
            ReplicaReport {
                vote: rank(state.vote_ref()),
                last_log,
                required_log,
                voters: voters
                    .map(|set| set.iter().filter_map(RaftNodeId::member).collect())
                    .collect(),
                last_incarnation: required_log.unwrap_or_default().0.incarnation(),
                is_recovered,
            }
        };
        self.raft.with_raft_state(report).await.ok()
    }

    /// Durably raises this node's vote to at least `(term, candidate)`. `candidate` may be this
    /// node only if that pair is already the current vote.
    ///
    /// Returns false if the group has stopped, or if openraft rejects the vote because a leader was
    /// active within [`VOTE_TIMEOUT_MS`](super::VOTE_TIMEOUT_MS). The call can then be retried.
    pub async fn raise_vote(&self, (term, candidate): (Term, RaftNodeId)) -> bool {
        if rank(&self.raft.server_metrics().borrow().vote) >= (term, candidate) {
            return true;
        }
        // No log is longer than this one, so openraft compares only the votes.
        let last = LogId::new(CommittedLeaderId::new(u64::MAX, candidate), u64::MAX);
        let request = VoteRequest::new(Vote::new(term.0, candidate), Some(last));
        let response = self.raft.vote(request).await;
        let is_raised = response.is_ok_and(|response| rank(&response.vote) >= (term, candidate));
        if is_raised && candidate.member().is_none() {
            // Leaders of earlier terms must lose their leases, although the vote names no member.
            let (term, leader) = (term.0.saturating_sub(1), self.local_id);
            self.policy.observe_epoch(self.partition, Epoch { term, leader });
        }
        is_raised
    }

    /// Checks whether a candidate's log, which ends at `last`, covers the entries that this node
    /// has dropped or may have lost. Returns `None` if it does. Otherwise returns the position that
    /// the log must reach to get this node's vote.
    pub(super) fn longer_log_than(&self, last: Option<LogId>) -> Option<StoredLogId> {
        if last < self.dropped_last_log {
            return self.dropped_last_log.map(Into::into);
        }
        let required = self.policy.required_log(self.partition)?;
        if last.map(position) >= Some(required) {
            return None;
        }
        self.policy.on_vote_blocked(self.partition);
        let (term, leader, index) = required;
        Some(StoredLogId { term, leader, index })
    }

    /// Checks that this node may accept a message from `leader`, whose log contains `ids`.
    /// `snapshot` is the version vector of the snapshot that the message installs, if any.
    ///
    /// # Errors
    /// Fails while the node is recovering, and if the leader's log conflicts with an entry that
    /// this node has committed. Openraft assumes that committed entries match and would not notice.
    pub(super) async fn check_leader(
        &self,
        leader: StoredVote,
        ids: impl Iterator<Item = StoredLogId>,
        snapshot: Option<&VersionVector>,
    ) -> Result<(), GroupRpcError> {
        if !self.policy.is_recovered(self.partition) {
            return Err(GroupRpcError("the node is recovering after a restart".to_owned()));
        }
        // Committed entries can be lost only between incarnations.
        let applied = self.raft.data_metrics().borrow().last_applied;
        let incarnation = applied.map(|id| position(id).0.incarnation());
        if incarnation == Some(leader.term.incarnation()) || mutation::is_on(Mutation::IgnoreDivergence) {
            return Ok(());
        }
        let state = self
            .raft
            .with_raft_state(|state| (*state.vote_ref(), state.committed));
        let (vote, committed) = state.await.map_err(|error| GroupRpcError(error.to_string()))?;
        if (leader.term, leader.leader) < rank(&vote) {
            return Ok(()); // Openraft rejects a deposed leader.
        }
        let unreadable = |error: &dyn std::error::Error| GroupRpcError(error.to_string());
        let (store, key) = (self.store.as_ref(), meta::partition_state(self.partition));
        let state = read_value(store, Family::Meta, &key, decode_partition_state);
        let vector = state
            .map_err(|error| unreadable(&error))?
            .map(|state| state.vector);
        // The store is ahead of openraft if the sender of a snapshot failed during the
        // installation.
        let stored = stored_applied(store, self.partition).map_err(|error| unreadable(&error))?;
        let Some(committed) = committed.map(position).max(stored.last.map(|id| id.rank())) else {
            return Ok(());
        };
        // If the snapshot is ahead of this replica, the two have no log ID in common to compare.
        // Compare version vectors instead: a snapshot with the same history contains all of the
        // replica's changes.
        let drops_changes = snapshot
            .zip(vector)
            .is_some_and(|(snapshot, local)| !snapshot.covers_all(&local));
        let conflicts =
            |id: LogPosition| are_on_different_branches(committed, id) || (drops_changes && id > committed);
        if ids.map(|id| id.rank()).any(conflicts) {
            self.policy.on_diverged(self.partition, leader);
            return Err(GroupRpcError(
                "the replica has diverged and is being replaced".to_owned(),
            ));
        }
        Ok(())
    }
}
