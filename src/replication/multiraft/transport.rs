//! Carries Raft RPCs and batched commit index notifications between the members of the groups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::ScrubState;
use atoll_cluster::rpc::{CallError, HandlerError};
use atoll_core::format::group::{Appended, CommittedUpto, GroupRequest, GroupResponse};
use atoll_core::model::consensus::{GroupId, MemberId, REGION_GROUP, RaftIndex};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::limits;
use atoll_runtime::supervision::{Activity, Failure};
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

use crate::multiraft::client::NodeClient;
use crate::multiraft::commit_index::{BATCH_INTERVAL, BUSY_INTERVALS_MAX, CommitIndexQueue};
use crate::multiraft::consensus::Consensus;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::running::RunningGroups;
use crate::raft::{GroupNetwork, GroupRpcError};

/// Timeout for a batched commit index notification. After a timeout, openraft contacts the follower
/// separately for each group.
const COMMIT_NOTICE_TIMEOUT: Duration = Duration::from_millis(600);

/// Threshold for detecting slow followers. A follower counts as slow if it was sent an entry at
/// least this long ago and still has not acknowledged it, although a follower with delayed
/// replication has.
const HEAD_START: Duration = Duration::from_millis(10);

/// The network of all Raft groups on this node.
pub(super) struct RaftTransport {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) commit_indexes: Arc<CommitIndexQueue>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) scrub: Arc<ScrubState>,
}

impl GroupNetwork for RaftTransport {
    fn send_rpc(
        &self,
        member: MemberId,
        group: GroupId,
        request: GroupRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<GroupResponse, GroupRpcError>> {
        Box::pin(async move {
            let failed = |error: CallError| GroupRpcError(error.reason);
            self.client.check_member(member).map_err(failed)?;
            let last = match &request {
                GroupRequest::Append { entries, .. } => entries.last().map(|entry| entry.id.index),
                _ => None,
            };
            let response = match last {
                Some(last) => self.send_entries(member, group, &request, last, timeout).await,
                None => {
                    self.client
                        .call_group(member.node, group.first, &request, timeout)
                        .await
                }
            };
            if response.is_err()
                && let GroupRequest::Install { position, .. } = &request
            {
                // If the local rows are corrupt, every snapshot is rejected until a scrub finds them.
                self.scrub.progress().suspect.insert(position.partition);
            }
            let response = response.map_err(failed)?;
            if matches!(response, GroupResponse::Installed) {
                self.partitions.counts().snapshots_sent.increment();
            }
            Ok(response)
        })
    }

    fn notify_commit(&self, member: MemberId, committed: CommittedUpto) {
        self.commit_indexes.add(member, committed);
    }
}

impl RaftTransport {
    /// Replicates the entries through `last` to a follower. If the follower is not needed for a
    /// quorum, the entries are [delayed](CommitIndexQueue::hold) for batching, unless a request on
    /// the follower is waiting for them.
    async fn send_entries(
        &self,
        member: MemberId,
        group: GroupId,
        entries: &GroupRequest,
        last: RaftIndex,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        let body = entries.encode();
        // A large batch means that the follower is lagging, and a delay would also tie up its
        // buffer for longer.
        let is_urgent = body.len() >= limits::CALL_SLOT_BYTES;
        // The members that form a quorum without this follower, if it can be delayed.
        let quorum = self
            .quorum_followers(group)
            .filter(|quorum| !is_urgent && !quorum.contains(&member));
        let started = Instant::now();
        if quorum.is_some() {
            self.delay_append(member, group).await;
        }
        let response = self
            .client
            .call_encoded(member.node, group.first, body, timeout)
            .await?;
        // The quorum members were sent the entries at least this long ago.
        if let Some(quorum) = quorum
            && started.elapsed() >= HEAD_START
            && matches!(response, GroupResponse::Appended(Appended::All))
        {
            self.mark_overtaken(group, last, quorum);
        }
        Ok(response)
    }

    /// Waits for one batching interval, or for several while the group is busy. A lagging follower
    /// is not delayed further, because it must remain eligible for a leadership transfer.
    async fn delay_append(&self, member: MemberId, group: GroupId) {
        for _ in 0..BUSY_INTERVALS_MAX {
            let has_expired = self.commit_indexes.hold(member.node, group).await;
            let raft = self.running.get(group).filter(|_| has_expired);
            if !raft.is_some_and(|raft| raft.is_busy() && raft.is_caught_up(member)) {
                return;
            }
        }
    }

    /// Returns the fastest followers that form a quorum together with this node, or `None` if a
    /// quorum needs every follower.
    fn quorum_followers(&self, group: GroupId) -> Option<Vec<MemberId>> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let order = state.liveness.fastest_first(now, state.plan.order(group));
        let voters = &state.group(group)?.members.voters;
        voters.quorum_followers(self.consensus.local_id, order)
    }

    /// Marks each member in `needed` as slow if it has not acknowledged `entry` yet. Called when a
    /// follower whose append was deliberately delayed has acknowledged the entry. Slow members are
    /// avoided when the next quorum is selected.
    fn mark_overtaken(&self, group: GroupId, entry: RaftIndex, mut needed: Vec<MemberId>) {
        let Some(raft) = self.running.get(group) else {
            return;
        };
        needed.retain(|member| !raft.has_replicated(*member, entry));
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        for member in needed {
            state.liveness.on_overtaken(now, member);
        }
    }

    /// Runs one sender for each member that has queued commit indexes. Never returns. If a batch is
    /// lost in a restart, the stalled follower requests the commit index again.
    pub(super) async fn send_commit_notices(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let mut senders = FuturesUnordered::new();
        let mut active = BTreeSet::new();
        loop {
            for member in self.commit_indexes.members() {
                if active.insert(member) {
                    senders.push(self.run_sender(member));
                }
            }
            tokio::select! {
                biased;
                Some(member) = senders.next() => {
                    active.remove(&member);
                }
                () = self.commit_indexes.member_added() => {}
            }
        }
    }

    /// Sends batches to `member` until its queue is empty, and then returns `member`.
    async fn run_sender(&self, member: MemberId) -> MemberId {
        loop {
            // Let other groups add their notifications to the batch.
            tokio::task::yield_now().await;
            let Some(commits) = self.commit_indexes.take(member) else {
                return member;
            };
            let upto: Vec<_> = commits
                .iter()
                .map(|committed| (committed.group, committed.upto.index))
                .collect();
            let request = GroupRequest::Committed(commits);
            let call = self
                .client
                .call_member(member, REGION_GROUP, &request, COMMIT_NOTICE_TIMEOUT);
            let rejected = match call.await {
                Ok(GroupResponse::CommittedRejected(rejected)) => Some(rejected),
                // Openraft resends the commit index once the member is reachable.
                Ok(_) | Err(_) => None,
            };
            for &(group, upto) in &upto {
                if let Some(raft) = self.running.get(group) {
                    let is_accepted = rejected
                        .as_ref()
                        .is_some_and(|rejected| !rejected.contains(&group));
                    if is_accepted {
                        raft.on_commit_notice_accepted(member, upto);
                    } else {
                        raft.mark_member_behind(member);
                    }
                }
            }
            let is_busy = |group| self.running.get(group).is_some_and(|raft| raft.is_busy());
            for _ in 0..BUSY_INTERVALS_MAX {
                // The pause ends early if a request is waiting.
                let awaited = timeout(BATCH_INTERVAL, self.commit_indexes.awaited(member)).await;
                if awaited.is_ok() || !upto.iter().any(|(group, _)| is_busy(*group)) {
                    break;
                }
            }
        }
    }

    /// Handles a batch of commit indexes for the groups that `from` leads.
    pub(super) async fn handle_commit_notices(
        &self,
        from: NodeId,
        commits: Vec<CommittedUpto>,
    ) -> GroupResponse {
        let handlers = commits.into_iter().map(|committed| async move {
            let group = committed.group;
            let is_from_leader = committed.vote.leader.node() == Some(from);
            let is_accepted = match self.running.get(group).filter(|_| is_from_leader) {
                Some(raft) => raft.handle_commit_notice(committed).await,
                None => false,
            };
            (!is_accepted).then_some(group)
        });
        let rejected = join_all(handlers).await;
        GroupResponse::CommittedRejected(rejected.into_iter().flatten().collect())
    }

    /// Handles a follower's request to resend the commit index.
    pub(super) async fn handle_resend(&self, partition: PartitionId) -> GroupResponse {
        if let Some(raft) = self.running.of(partition) {
            raft.resend_commit_index().await;
        }
        GroupResponse::CommittedResent
    }

    /// Passes a Raft RPC to the local member of a group.
    pub(super) async fn handle_rpc(
        &self,
        group: GroupId,
        request: GroupRequest,
    ) -> Result<GroupResponse, HandlerError> {
        let Some(raft) = self.running.get(group) else {
            let reason = format!("Raft group {group} is not running on this node");
            return Err(HandlerError(reason));
        };
        let response = raft.handle_request(request).await;
        let response = response.map_err(|GroupRpcError(reason)| HandlerError(reason))?;
        if matches!(response, GroupResponse::Installed) {
            self.partitions.counts().snapshots_received.increment();
        }
        Ok(response)
    }
}
