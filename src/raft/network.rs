//! Translates openraft RPCs into Atoll messages.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot};

use super::log::Candidacy;
use super::ports::{GroupNetwork, GroupRpcError, VotePolicy};
use super::snapshot_sender::SnapshotSender;
use super::types::{GroupTypes, LogId, Vote, epoch_of};
use crate::model::consensus::{MemberId, NodeRole};
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::raft::{RaftIndex, RaftNodeId};
use crate::wire::group::{Appended, CommittedUpto, GroupRequest, GroupResponse};
use crate::wire::raft::StoredEntry;

type RpcError = RPCError<RaftNodeId, NodeRole, RaftError<RaftNodeId>>;

/// Timeout for sending entries or a snapshot chunk, set to the maximum allowed for a peer call.
///
/// Retrying sooner would not help. A connection loses data only when it closes, which fails the
/// request immediately. A slow request is therefore still in transit, and each retry would queue
/// behind it and take even longer.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_millis(limits::CALL_TIMEOUT_MS_MAX);
/// Timeout for an append request without entries. A leader without a lease sends such a request for
/// every read, so the timeout is short to keep them from accumulating.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(600);

/// The highest commit index sent to one member, and the highest that the member has acknowledged.
/// Both are stored as counts of committed entries (the index plus one).
#[derive(Debug, Default)]
struct CommitProgress {
    sent: u64,
    acknowledged: u64,
    /// Whether the last commit index notification to the member failed or was rejected. If so,
    /// openraft must send a regular append request to discover the cause.
    has_rejected: bool,
}

/// Tracks the commit indexes sent to other members and their acknowledgments.
#[derive(Debug, Default)]
pub(super) struct CommitTracker {
    last: AtomicU64,
    members: Mutex<BTreeMap<MemberId, CommitProgress>>,
}

/// Converts a commit index into a count of committed entries.
fn committed_count(committed: Option<u64>) -> u64 {
    committed.map_or(0, |index| index.saturating_add(1))
}

impl CommitTracker {
    /// Updates the highest commit index announced to any member. Call this before sending the
    /// index.
    pub(super) fn advance(&self, last: Option<u64>) {
        self.last.fetch_max(last.unwrap_or_default(), Ordering::AcqRel);
    }

    pub(super) fn last(&self) -> RaftIndex {
        RaftIndex(self.last.load(Ordering::Acquire))
    }

    fn update<T>(&self, member: MemberId, change: impl FnOnce(&mut CommitProgress) -> T) -> T {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        change(members.entry(member).or_default())
    }

    /// Records a commit index about to be sent to `member` and returns whether it advanced. Tracked
    /// here because openraft does not retry appends without entries.
    fn record_sent(&self, member: MemberId, committed: Option<u64>) -> bool {
        self.update(member, |progress| {
            let before = progress.sent;
            progress.sent = before.max(committed_count(committed));
            progress.sent > before
        })
    }

    /// Records whether `member` accepted a commit index. A delayed response only acknowledges the
    /// index in its own request.
    pub(super) fn record_response(&self, member: MemberId, committed: Option<u64>, is_accepted: bool) {
        self.update(member, |progress| {
            progress.has_rejected = !is_accepted;
            if is_accepted {
                progress.acknowledged = progress.acknowledged.max(committed_count(committed));
            }
        });
    }

    fn has_rejected(&self, member: MemberId) -> bool {
        self.update(member, |progress| progress.has_rejected)
    }

    /// Returns the members that have not acknowledged the last commit index sent to them.
    pub(super) fn unacknowledged(&self) -> BTreeSet<MemberId> {
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let pending = members
            .iter()
            .filter(|(_, progress)| progress.acknowledged < progress.sent || progress.has_rejected);
        pending.map(|(member, _)| *member).collect()
    }
}

/// Creates openraft network clients for the other members of a group.
pub(super) struct RaftPeers {
    pub(super) partition: PartitionId,
    pub(super) network: Arc<dyn GroupNetwork>,
    pub(super) policy: Arc<dyn VotePolicy>,
    pub(super) commit_tracker: Arc<CommitTracker>,
    pub(super) snapshot_sender: SnapshotSender,
    pub(super) candidacy: Candidacy,
}

/// Openraft network client for one member.
pub(super) struct RaftPeer {
    target: RaftNodeId,
    partition: PartitionId,
    network: Arc<dyn GroupNetwork>,
    policy: Arc<dyn VotePolicy>,
    commit_tracker: Arc<CommitTracker>,
    snapshot_sender: SnapshotSender,
    candidacy: Candidacy,
    /// Last log ID that the member has acknowledged to this client.
    matching: Option<LogId>,
}

impl RaftNetworkFactory<GroupTypes> for RaftPeers {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: RaftNodeId, _: &NodeRole) -> RaftPeer {
        RaftPeer {
            target,
            partition: self.partition,
            network: Arc::clone(&self.network),
            policy: Arc::clone(&self.policy),
            commit_tracker: Arc::clone(&self.commit_tracker),
            snapshot_sender: self.snapshot_sender.clone(),
            candidacy: self.candidacy.current(),
            matching: None,
        }
    }
}

impl RaftPeer {
    /// Sends a request. Maps every failure to `Unreachable`, so that openraft backs off before
    /// retrying.
    async fn call(&self, request: GroupRequest, timeout: Duration) -> Result<GroupResponse, Unreachable> {
        let response = self
            .network
            .send_rpc(self.member()?, self.partition, request, timeout);
        response.await.map_err(|error| Unreachable::new(&error))
    }

    fn member(&self) -> Result<MemberId, Unreachable> {
        let member = self.target.member();
        member.ok_or_else(|| {
            Unreachable::new(&GroupRpcError(
                "the placeholder node ID has no address".to_owned(),
            ))
        })
    }

    /// Tries to send the commit index in a separate notification instead of in the append request,
    /// and returns whether it did. Notifications are much cheaper because they are batched across
    /// groups. They also let the follower apply several entries at once.
    ///
    /// A notification is used only if the follower's response would give openraft no new
    /// information. The follower must have all preceding entries and must have accepted the
    /// previous notification.
    fn try_notify_commit(&self, member: MemberId, rpc: &AppendEntriesRequest<GroupTypes>) -> bool {
        let Some(upto) = rpc.leader_commit.min(self.matching) else {
            return false;
        };
        let has_entries = !rpc.entries.is_empty();
        // A commit index that covers entries in this request must travel with them.
        let carries_committed = has_entries && rpc.leader_commit > self.matching;
        if carries_committed || rpc.prev_log_id > self.matching || self.commit_tracker.has_rejected(member) {
            return false;
        }
        let has_advanced = self.commit_tracker.record_sent(member, Some(upto.index));
        // An empty append may be an explicitly requested resend.
        if has_advanced || !has_entries {
            let committed = CommittedUpto {
                partition: self.partition,
                vote: rpc.vote.into(),
                upto: upto.into(),
            };
            self.network.notify_commit(member, committed);
        }
        true
    }

    fn unexpected(&self) -> Unreachable {
        let text = format!("{} sent an unexpected response", self.target);
        Unreachable::new(&GroupRpcError(text))
    }
}

impl RaftNetwork<GroupTypes> for RaftPeer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<GroupTypes>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftNodeId>, RpcError> {
        // The log returns no entries to a former leader, so openraft would send empty appends
        // forever. A member that missed the newer term would accept them and withhold its vote for
        // as long as they arrive.
        if self.candidacy.is_over() {
            return Err(
                Unreachable::new(&GroupRpcError("this node is no longer the leader".to_owned())).into(),
            );
        }
        self.commit_tracker.advance(rpc.leader_commit.map(|id| id.index));
        let member = self.member()?;
        let is_notified = self.try_notify_commit(member, &rpc);
        if is_notified && rpc.entries.is_empty() {
            return Ok(AppendEntriesResponse::Success);
        }
        let (committed, previous) = (rpc.leader_commit.filter(|_| !is_notified), rpc.prev_log_id);
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        let timeout = match rpc.entries.is_empty() {
            true => HEARTBEAT_TIMEOUT,
            false => TRANSFER_TIMEOUT,
        };
        let request = GroupRequest::Append {
            vote: rpc.vote.into(),
            previous: rpc.prev_log_id.map(Into::into),
            entries: rpc.entries.into_iter().map(StoredEntry::from).collect(),
            committed: committed.map(Into::into),
        };
        let committed = committed.map(|id| id.index);
        // Record before sending, in case the request is canceled.
        self.commit_tracker.record_sent(member, committed);
        let response = self.call(request, timeout).await?;
        self.commit_tracker.record_response(member, committed, true);
        match response {
            GroupResponse::Appended(appended) => Ok(match appended {
                Appended::All => {
                    self.matching = self.matching.max(last);
                    AppendEntriesResponse::Success
                }
                Appended::Upto(id) => AppendEntriesResponse::PartialSuccess(id.map(LogId::from)),
                Appended::Conflict => {
                    if self
                        .matching
                        .take_if(|matching| previous <= Some(*matching))
                        .is_some()
                    {
                        tracing::warn!(
                            partition = %self.partition, node = %member.node,
                            "a follower has lost Raft entries that it had acknowledged; replicating them again"
                        );
                    }
                    AppendEntriesResponse::Conflict
                }
                Appended::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote.into()),
            }),
            _ => Err(self.unexpected().into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftNodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftNodeId>, RpcError> {
        let request = GroupRequest::Vote {
            vote: rpc.vote.into(),
            last: rpc.last_log_id.map(Into::into),
        };
        match self.call(request, option.hard_ttl()).await? {
            GroupResponse::Voted {
                vote,
                is_granted,
                last,
                floor,
                ..
            } => {
                // Record the floor before the vote is counted, so that the winner has the floors of
                // all its voters.
                if is_granted && let Some(candidate) = epoch_of(&rpc.vote) {
                    self.policy.on_voter_floor(self.partition, candidate, floor);
                }
                let last = last.map(LogId::from);
                if !is_granted && last > rpc.last_log_id {
                    self.policy.on_rejected_for_stale_log(self.partition);
                }
                Ok(VoteResponse::new(Vote::from(vote), last, is_granted))
            }
            _ => Err(self.unexpected().into()),
        }
    }

    /// Sends the partition's current state, which is at least as recent as the snapshot that
    /// openraft requested.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: Snapshot<GroupTypes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<RaftNodeId>, StreamingError<GroupTypes, Fatal<RaftNodeId>>> {
        let member = self.member()?;
        let (node, partition) = (member.node, self.partition);
        tokio::select! {
            biased;
            sent = self.snapshot_sender.send(member, vote.into()) => match sent {
                Ok(vote) => {
                    tracing::info!(%partition, %node, "sent a partition snapshot to a lagging node");
                    Ok(SnapshotResponse::new(vote.into()))
                }
                Err(error) => {
                    tracing::warn!(%partition, %node, %error, "failed to send a partition snapshot; retrying");
                    Err(Unreachable::new(&error).into())
                }
            },
            closed = cancel => Err(closed.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples_test::member;

    #[test]
    fn member_is_unacknowledged_until_it_confirms_latest_index() {
        let tracker = CommitTracker::default();
        let (a, b) = (member("a"), member("b"));
        tracker.record_sent(a, Some(0));
        tracker.record_sent(b, Some(0));
        assert_eq!(tracker.unacknowledged(), [a, b].into());
        tracker.record_response(a, Some(0), true);
        assert_eq!(tracker.unacknowledged(), [b].into());
        tracker.record_sent(a, Some(4));
        // A delayed acknowledgment of an older index.
        tracker.record_response(a, Some(2), true);
        assert_eq!(tracker.unacknowledged(), [a, b].into());
        tracker.record_response(a, Some(4), true);
        tracker.record_response(b, Some(4), true);
        assert!(tracker.unacknowledged().is_empty());
        // An absent commit index needs no acknowledgment.
        tracker.record_sent(a, None);
        assert!(tracker.unacknowledged().is_empty());
    }

    #[test]
    fn rejection_is_cleared_by_next_acknowledgment() {
        let tracker = CommitTracker::default();
        let a = member("a");
        tracker.record_sent(a, Some(4));
        tracker.record_response(a, Some(4), true);
        assert!(!tracker.has_rejected(a));
        tracker.record_sent(a, Some(5));
        tracker.record_response(a, Some(5), false);
        assert!(tracker.has_rejected(a));
        assert_eq!(tracker.unacknowledged(), [a].into());
        tracker.record_response(a, Some(5), true);
        assert!(!tracker.has_rejected(a) && tracker.unacknowledged().is_empty());
    }
}
