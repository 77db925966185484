//! Translates openraft RPCs into Atoll messages.

use std::future::Future;
use std::iter::{repeat, repeat_n};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::group::{Appended, CommittedUpto, GroupRequest, GroupResponse};
use atoll_core::model::consensus::{GroupId, MemberId, NodeRole, RaftNodeId};
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot};

use super::commit_tracker::CommitTracker;
use super::log::VotePeriod;
use super::machine::applied_of;
use super::ports::{GroupNetwork, GroupRpcError, TRANSFER_TIMEOUT, VotePolicy};
use super::snapshot_sender::SnapshotSender;
use super::types::{GroupTypes, LogId, OpenraftVote, epoch_of};
use crate::raft::stored::{IntoOpenraft, IntoStored};

type RpcError = RPCError<RaftNodeId, NodeRole, RaftError<RaftNodeId>>;

/// Timeout for a vote and for an append request without entries. Far longer than a lease, because
/// reads depend on such appends precisely when round trips are too slow to renew the lease.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before the first [`QUICK_RETRIES`] retries of a failed append. After a split, a follower
/// rejects appends until it has split too, and the group cannot commit in the meantime.
const QUICK_RETRY_DELAY: Duration = Duration::from_millis(25);
/// Number of quick retries. Followers normally split within 200 ms of their leader.
const QUICK_RETRIES: usize = 20;
/// Delay before later retries of an append, and before every retry of a snapshot.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Creates openraft network clients for the other members of a group.
pub(super) struct RaftPeers {
    pub(super) group: GroupId,
    pub(super) network: Arc<dyn GroupNetwork>,
    pub(super) policy: Arc<dyn VotePolicy>,
    pub(super) commit_tracker: Arc<CommitTracker>,
    pub(super) snapshot_sender: SnapshotSender,
    pub(super) candidacy: VotePeriod,
}

/// Openraft network client for one member.
pub(super) struct RaftPeer {
    target: RaftNodeId,
    group: GroupId,
    network: Arc<dyn GroupNetwork>,
    policy: Arc<dyn VotePolicy>,
    commit_tracker: Arc<CommitTracker>,
    snapshot_sender: SnapshotSender,
    candidacy: VotePeriod,
    /// Last log ID that the member has acknowledged to this client.
    matching: Option<LogId>,
}

impl RaftNetworkFactory<GroupTypes> for RaftPeers {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: RaftNodeId, _: &NodeRole) -> RaftPeer {
        RaftPeer {
            target,
            group: self.group,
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
            .send_rpc(self.member()?, self.group, request, timeout);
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
                group: self.group,
                vote: rpc.vote.into_stored(),
                upto: upto.into_stored(),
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
        let committed = rpc.leader_commit.filter(|_| !is_notified);
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
        let timeout = if rpc.entries.is_empty() {
            RESPONSE_TIMEOUT
        } else {
            TRANSFER_TIMEOUT
        };
        let request = GroupRequest::Append {
            group: self.group,
            vote: rpc.vote.into_stored(),
            previous: rpc.prev_log_id.map(IntoStored::into_stored),
            entries: rpc.entries.into_iter().map(IntoStored::into_stored).collect(),
            committed: committed.map(IntoStored::into_stored),
        };
        let committed = committed.map(|id| id.index);
        // Record before sending, in case the request is canceled.
        self.commit_tracker.record_sent(member, committed);
        let response = self.call(request, timeout).await?;
        self.commit_tracker.record_accepted(member, committed);
        match response {
            GroupResponse::Appended(appended) => Ok(match appended {
                Appended::All => {
                    self.matching = self.matching.max(last);
                    AppendEntriesResponse::Success
                }
                Appended::Upto(id) => {
                    AppendEntriesResponse::PartialSuccess(id.map(IntoOpenraft::into_openraft))
                }
                Appended::Conflict => {
                    if self.matching.is_some() && previous <= self.matching {
                        self.matching = None;
                        tracing::warn!(
                            group = %self.group, node = %member.node,
                            "a follower has lost Raft entries that it had acknowledged; replicating them again"
                        );
                    }
                    AppendEntriesResponse::Conflict
                }
                Appended::HigherVote(vote) => AppendEntriesResponse::HigherVote(vote.into_openraft()),
            }),
            _ => Err(self.unexpected().into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftNodeId>,
        _: RPCOption,
    ) -> Result<VoteResponse<RaftNodeId>, RpcError> {
        let request = GroupRequest::Vote {
            group: self.group,
            vote: rpc.vote.into_stored(),
            last: rpc.last_log_id.map(IntoStored::into_stored),
        };
        match self.call(request, RESPONSE_TIMEOUT).await? {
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
                    self.policy.on_voter_floor(self.group, candidate, floor);
                }
                let last = last.map(IntoOpenraft::into_openraft);
                if !is_granted && last > rpc.last_log_id {
                    self.policy.on_rejected_for_stale_log(self.group);
                }
                Ok(VoteResponse::new(vote.into_openraft(), last, is_granted))
            }
            _ => Err(self.unexpected().into()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(repeat_n(QUICK_RETRY_DELAY, QUICK_RETRIES).chain(repeat(RETRY_DELAY)))
    }

    /// Sends the current state of the group's partitions, which is at least as recent as the
    /// snapshot that openraft requested.
    async fn full_snapshot(
        &mut self,
        vote: OpenraftVote,
        snapshot: Snapshot<GroupTypes>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<RaftNodeId>, StreamingError<GroupTypes, Fatal<RaftNodeId>>> {
        let member = self.member()?;
        let node = member.node;
        let group = self.group;
        let checkpoint = applied_of(&snapshot.meta);
        let send = async {
            match self
                .snapshot_sender
                .send(member, vote.into_stored(), checkpoint)
                .await
            {
                Ok(vote) => {
                    tracing::info!(%group, %node, "sent a snapshot to a lagging node");
                    Ok(SnapshotResponse::new(vote.into_openraft()))
                }
                Err(error) => {
                    tracing::warn!(%group, %node, %error, "failed to send a snapshot; retrying");
                    // Openraft resets its backoff whenever it starts a snapshot.
                    tokio::time::sleep(RETRY_DELAY).await;
                    Err(Unreachable::new(&error).into())
                }
            }
        };
        tokio::select! {
            biased;
            sent = send => sent,
            closed = cancel => Err(closed.into()),
        }
    }
}
