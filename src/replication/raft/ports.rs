//! Dependencies of a Raft group: the network, the state machine and the vote policy.

use std::time::Duration;

use atoll_core::format::group::{CommittedUpto, GroupRequest, GroupResponse};
use atoll_core::format::raft::{StoredApplied, StoredVote};
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::consensus::{GroupId, LeaderEpoch, LogPosition, MemberId, RaftIndex};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::error_chain;
use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::committed::CommittedEntry;

/// Timeout for sending entries or a snapshot chunk, set to the maximum allowed for a peer call.
///
/// Retrying sooner would not help. A connection loses data only when it closes, which fails the
/// request immediately. A slow request is therefore still in transit, and each retry would queue
/// behind it and take even longer.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_millis(limits::CALL_TIMEOUT_MS_MAX);

/// Error from a request to a Raft group member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GroupRpcError(pub String);

pub(super) fn rpc_error(error: impl std::error::Error) -> GroupRpcError {
    GroupRpcError(error.to_string())
}

/// Transport to the other members of a group.
pub trait GroupNetwork: Send + Sync + 'static {
    /// Sends a request to `member`. A node whose disk was wiped is a different member and must not
    /// respond in its place.
    ///
    /// # Errors
    /// Returns [`GroupRpcError`] on failure. The request may still have been received.
    fn send_rpc(
        &self,
        member: MemberId,
        group: GroupId,
        request: GroupRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<GroupResponse, GroupRpcError>>;

    /// Queues a commit index notification for entries that `member` already has. Notifications are
    /// batched across groups and coalesced within a group. The result is reported to
    /// [`Group::on_commit_notice_accepted`](super::Group::on_commit_notice_accepted) or
    /// [`Group::mark_member_behind`](super::Group::mark_member_behind).
    fn notify_commit(&self, member: MemberId, committed: CommittedUpto);
}

/// Failure to apply entries. The group stops and must be restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RaftApplyError(pub String);

impl RaftApplyError {
    pub(crate) fn caused_by(error: impl std::error::Error) -> Self {
        Self(error_chain(&error))
    }
}

/// State machine that applies committed entries.
pub trait GroupMachine: Send + Sync + 'static {
    /// Dispatches entries to their partitions in order, without waiting for the rows to be written.
    ///
    /// # Errors
    /// Returns [`RaftApplyError`] on failure. Some entries may have been dispatched.
    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), RaftApplyError>;

    /// Returns the index of the last entry that was dispatched to `partition`.
    fn last_dispatched(&self, partition: PartitionId) -> Option<RaftIndex>;

    /// Stores the checkpoint if it has advanced, and returns the stored checkpoint. Never waits for
    /// a partition.
    ///
    /// # Errors
    /// Returns [`RaftApplyError`] if the store fails or the group has stopped.
    fn checkpoint(&self) -> BoxFuture<'_, Result<StoredApplied, RaftApplyError>>;

    /// Stores a snapshot chunk for later installation. An empty `chunk` only queries the progress.
    /// Returns the number of the next expected chunk, or `None` if the snapshot is complete.
    ///
    /// # Errors
    /// Returns [`RaftApplyError`] if the chunk was not stored.
    fn stage(
        &self,
        partition: PartitionId,
        id: SnapshotId,
        chunk: Bytes,
    ) -> BoxFuture<'_, Result<Option<u32>, RaftApplyError>>;

    /// Durably replaces the partition with a staged snapshot that covers the entries through
    /// `upto`. Ignores a delayed snapshot if the partition has already reached that index.
    ///
    /// # Errors
    /// Returns [`RaftApplyError`] if the snapshot is incomplete or the store fails.
    fn install(
        &self,
        partition: PartitionId,
        id: SnapshotId,
        upto: Option<RaftIndex>,
    ) -> BoxFuture<'_, Result<(), RaftApplyError>>;

    /// Durably raises the checkpoint to `applied`, unless the checkpoint is already higher. Every
    /// partition must contain all of its entries through `applied`.
    ///
    /// # Errors
    /// Returns [`RaftApplyError`] if the store fails or the group has stopped.
    fn finish_snapshot<'a>(&'a self, applied: &'a StoredApplied)
    -> BoxFuture<'a, Result<(), RaftApplyError>>;
}

/// Tracks this node's votes and leases (`atoll_core::model::consensus::votes`) and closed timestamps
/// (`atoll_core::model::consensus::closed_timestamp`). Methods must not block.
pub trait VotePolicy: Send + Sync + 'static {
    /// Records the stored vote of a group that is starting.
    fn on_group_start(&self, group: GroupId, stored: Option<LeaderEpoch>);

    /// Records that a group has reached `epoch`.
    fn observe_epoch(&self, group: GroupId, epoch: LeaderEpoch);

    /// Returns whether this node may vote for `candidate`. If so, the caller must then call
    /// [`Self::on_vote_finished`].
    fn may_vote(&self, group: GroupId, candidate: LeaderEpoch) -> bool;

    /// Records the outcome of a vote that `may_vote` allowed.
    fn on_vote_finished(&self, group: GroupId, outcome: VoteOutcome);

    /// Records that a voter rejected this candidate because its log is behind.
    fn on_rejected_for_stale_log(&self, group: GroupId);

    /// Returns the closed timestamp floor to send with a vote.
    fn floor(&self) -> Hlc;

    /// Records the closed timestamp floor sent by a voter that voted for this node.
    fn on_voter_floor(&self, group: GroupId, candidate: LeaderEpoch, floor: Hlc);

    /// Called when this node wins an election. Returns the closed timestamp floor to store with the
    /// vote, if any. If a floor is returned, [`Self::on_floor_adopted`] is called with the result
    /// of the write.
    fn adopt_floor(&self, group: GroupId, epoch: LeaderEpoch) -> Option<Hlc>;

    /// Records the result of storing the closed timestamp floor returned by `adopt_floor`. If
    /// `is_durable` is false, the floor may or may not have been stored.
    fn on_floor_adopted(&self, floor: Hlc, is_durable: bool);

    /// Returns whether this node has finished recovery in the
    /// group. Before that, it must not lead, vote or accept entries.
    fn is_recovered(&self, group: GroupId) -> bool;

    /// Returns the position that a candidate's log must reach to get this node's vote. This is the
    /// end of the longest log reported during recovery.
    fn required_log(&self, group: GroupId) -> Option<LogPosition>;

    /// Records that this node could not campaign or grant a vote because the candidate's log ends
    /// before [`Self::required_log`]. Not called once the local log has reached that position.
    fn on_vote_blocked(&self, group: GroupId);

    /// Records that the log of `leader` conflicts with an entry that this node has committed.
    fn on_diverged(&self, group: GroupId, leader: StoredVote);

    /// Returns whether a reported divergence will cause the replica to be dropped, so that it must
    /// not accept entries from `leader`.
    fn awaits_replacement(&self, group: GroupId, leader: StoredVote) -> bool;
}

/// The outcome of a vote that the vote policy allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteOutcome {
    /// The vote was granted and durably stored.
    Granted,
    NotGranted,
}

/// Guard that reports the outcome of a vote to the vote policy when dropped. The policy allows no
/// further votes until it has the outcome, so the report must be made even if the request is
/// canceled, for example by a lost connection.
///
/// Openraft may still store the vote after a cancellation. The policy then
/// [observes](VotePolicy::observe_epoch) the vote before it is stored.
pub(super) struct AllowedVote<'a> {
    pub(super) policy: &'a dyn VotePolicy,
    pub(super) group: GroupId,
    pub(super) is_granted: bool,
}

impl Drop for AllowedVote<'_> {
    fn drop(&mut self) {
        let outcome = if self.is_granted {
            VoteOutcome::Granted
        } else {
            VoteOutcome::NotGranted
        };
        self.policy.on_vote_finished(self.group, outcome);
    }
}
