//! The local member of a Raft group. Wraps openraft and replaces its timers with
//! Atoll's (decision 0018).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::group::{Appended, CommittedUpto, GroupRequest, GroupResponse, PartitionProposal};
use atoll_core::format::raft::{StoredEntry, StoredLogId, StoredVote};
use atoll_core::model::consensus::{GroupId, LeaderEpoch, MemberId, RaftIndex, RaftNodeId};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::Entropy;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Store};
use atoll_storage::partition::{read_checkpoint, read_drop};
use futures_util::FutureExt as _;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use openraft::storage::RaftLogStorage;
use openraft::{CommittedLeaderId, Config, Raft, SnapshotPolicy};
use tokio::sync::watch;

use super::commit_tracker::CommitTracker;
use super::log::GroupLog;
use super::machine::StateMachine;
use super::network::RaftPeers;
use super::ports::{AllowedVote, GroupMachine, GroupNetwork, GroupRpcError, VotePolicy};
use super::proposer::Proposer;
use super::read_rounds::ReadRounds;
use super::retention::RaftLogRetention;
use super::snapshot_sender::SnapshotSender;
use super::types::{EncodedProposal, GroupTypes, LogId, OpenraftVote, StorageError, epoch_of};
use crate::raft::stored::{IntoOpenraft, IntoStored};

/// Heartbeat interval passed to openraft. It is very long because openraft wakes one task per group
/// at about this interval, even with heartbeats disabled. Openraft also uses the value as its
/// append timeout, so `network.rs` enforces a separate timeout.
const HEARTBEAT_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// Time for which openraft rejects candidates after contact with a leader.
///
/// The timeouts in `atoll_core::model::consensus::votes` are longer and normally take precedence, but
/// a leadership transfer has to wait for this timeout.
pub(crate) const VOTE_TIMEOUT_MS: u64 = 400;
/// Maximum number of entries per append request. The byte size is limited separately.
const APPEND_ENTRIES_MAX: u64 = 256;
/// Number of entries of any size by which a healthy follower can trail under load.
const HEALTHY_LAG_ENTRIES: u64 = 4;
/// Maximum wait for openraft to shut down, which a stalled disk can delay indefinitely.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Dependencies and settings for starting a Raft group.
pub struct GroupParts {
    pub group: GroupId,
    /// This node's member ID.
    pub(crate) local_id: MemberId,
    /// Membership to use if the group has no stored state. Must be identical on all initial
    /// members. Empty if this node is to be added by the leader, for example after dropping its
    /// replica.
    pub initial_members: BTreeSet<MemberId>,
    /// Store that holds the Raft log.
    pub store: Arc<dyn Store>,
    /// The store's single writer.
    pub committer: Arc<dyn Committer>,
    /// Executor for blocking disk I/O.
    pub blocking: BlockingWork,
    /// Source of snapshot IDs.
    pub entropy: Arc<dyn Entropy>,
    /// Transport to the other members.
    pub network: Arc<dyn GroupNetwork>,
    /// State machine that applies committed entries.
    pub machine: Arc<dyn GroupMachine>,
    /// Policy that decides whether this node may vote, based on the leader leases it has granted.
    pub policy: Arc<dyn VotePolicy>,
    /// Number of entries retained before the checkpoint, per partition in the group. The log is
    /// purged when it reaches twice this length.
    pub(crate) retained_entries: u64,
}

impl GroupParts {
    /// Opens the group's log for a start from `checkpoint`, and reports its vote to the policy.
    async fn open_log(&self, checkpoint: Option<LogId>, was_dropped: bool) -> Result<GroupLog, StorageError> {
        let store = Arc::clone(&self.store);
        let committer = Arc::clone(&self.committer);
        let mut log = GroupLog::new(self.group, store, committer, self.blocking)
            .with_policy(self.local_id, Arc::clone(&self.policy));
        if checkpoint.is_none() && !self.initial_members.is_empty() && !was_dropped {
            log.initialize(&self.initial_members).await?;
        }
        log.resume_from(checkpoint).await?;
        let vote = log.read_vote().await?;
        let leader_vote =
            vote.filter(|vote| vote.committed && vote.leader_id.node_id == self.local_id.into());
        // After a restart, openraft would resume as the leader. If the disk was rolled back, it
        // would then reuse log IDs.
        if let Some(vote) = leader_vote.filter(|_| !self.policy.is_recovered(self.group)) {
            let candidacy = OpenraftVote::new(vote.leader_id.term, vote.leader_id.node_id);
            log.save_vote(&candidacy).await?;
        }
        self.policy
            .on_group_start(self.group, vote.as_ref().and_then(epoch_of));
        Ok(log)
    }

    /// Creates the openraft network adapter, which records the commit indexes it sends in
    /// `commit_tracker`.
    pub(super) fn peers(&self, commit_tracker: &Arc<CommitTracker>, log: &GroupLog) -> RaftPeers {
        RaftPeers {
            group: self.group,
            network: Arc::clone(&self.network),
            policy: Arc::clone(&self.policy),
            commit_tracker: Arc::clone(commit_tracker),
            candidacy: log.candidacy(),
            snapshot_sender: SnapshotSender {
                group: self.group,
                store: Arc::clone(&self.store),
                blocking: self.blocking,
                entropy: Arc::clone(&self.entropy),
                network: Arc::clone(&self.network),
                commit_tracker: Arc::clone(commit_tracker),
                retention: Arc::new(RaftLogRetention::new(
                    self.group,
                    self.retained_entries,
                    log.sizes.clone(),
                )),
            },
        }
    }
}

/// Reason that a group failed to start or has stopped. The group can be restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Raft group {group} failed: {reason}")]
pub struct GroupFailure {
    pub group: GroupId,
    pub reason: String,
}

/// Handle to the local member of a Raft group. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    pub(super) id: GroupId,
    pub(super) local_id: MemberId,
    pub(super) raft: Raft<GroupTypes>,
    pub(super) policy: Arc<dyn VotePolicy>,
    pub(super) store: Arc<dyn Store>,
    pub(super) blocking: BlockingWork,
    pub(super) machine: Arc<dyn GroupMachine>,
    proposer: Arc<Proposer>,
    read_rounds: Arc<ReadRounds>,
    dispatched: watch::Receiver<RaftIndex>,
    commit_tracker: Arc<CommitTracker>,
    pub(super) retention: Arc<RaftLogRetention>,
    /// Held while handling a snapshot request or purging the log.
    pub(super) snapshot_lock: Arc<tokio::sync::Mutex<()>>,
    /// Highest log ID held by any earlier replica of this group that this node has dropped. The
    /// node's acknowledgments of entries up to this ID may have counted toward a quorum.
    pub(super) dropped_last_log: Option<LogId>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Group({} of {})", self.local_id, self.id)
    }
}

/// Builds the openraft configuration without validating it. Validation would require the election
/// timeout to exceed the heartbeat interval, which is irrelevant here because both timers are
/// disabled.
fn config() -> Config {
    Config {
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: HEARTBEAT_INTERVAL_MS,
        election_timeout_min: VOTE_TIMEOUT_MS,
        election_timeout_max: VOTE_TIMEOUT_MS + 1,
        max_payload_entries: APPEND_ENTRIES_MAX,
        // Only `Group::compact_log` creates snapshot markers and purges the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

impl Group {
    /// Starts the local member from stored state. If there is no stored state, writes the initial
    /// membership first.
    ///
    /// # Errors
    /// Returns [`GroupFailure`] if the stored state is inaccessible or inconsistent.
    pub async fn start(parts: GroupParts) -> Result<Self, GroupFailure> {
        let group = parts.group;
        let failed = |reason: &dyn std::error::Error| GroupFailure {
            group,
            reason: reason.to_string(),
        };
        let applied = read_checkpoint(parts.store.as_ref(), group).map_err(|error| failed(&error))?;
        let dropped = read_drop(parts.store.as_ref(), group.first).map_err(|error| failed(&error))?;
        let log = parts
            .open_log(applied.last.map(IntoOpenraft::into_openraft), dropped.is_some())
            .await
            .map_err(|error| failed(&error))?;
        let commit_tracker = Arc::new(CommitTracker::default());
        let store = Arc::clone(&parts.store);
        let peers = parts.peers(&commit_tracker, &log);
        let retention = Arc::clone(&peers.snapshot_sender.retention);
        let proposer = Proposer::new(group.partition_count());
        let machine = Arc::clone(&parts.machine);
        let machine = StateMachine::new(group, Arc::clone(&store), machine, &proposer, applied);
        let dispatched = machine.dispatched.subscribe();
        let config = Arc::new(config());
        let raft = Raft::new(RaftNodeId::from(parts.local_id), config, peers, log, machine)
            .await
            .map_err(|error| failed(&error))?;
        let writer = raft.clone();
        // Openraft's queue is unbounded, so the future normally completes immediately. It is
        // pending only if the group has stopped and openraft is waiting to report the cause.
        proposer.connect(Box::new(move |batch| {
            writer
                .client_write_ff(EncodedProposal(batch))
                .now_or_never()?
                .ok()
        }));
        Ok(Self {
            id: group,
            local_id: parts.local_id,
            raft,
            policy: parts.policy,
            store,
            machine: parts.machine,
            proposer,
            read_rounds: Arc::default(),
            dispatched,
            commit_tracker,
            blocking: parts.blocking,
            retention,
            snapshot_lock: Arc::default(),
            dropped_last_log: dropped
                .and_then(|dropped| dropped.last)
                .map(IntoOpenraft::into_openraft),
        })
    }

    #[must_use]
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// Adds a partition's proposal to the next batch. The outcome is observed through the log.
    pub fn propose(
        &self,
        epoch: LeaderEpoch,
        boot_id: u64,
        partition: PartitionId,
        proposal: PartitionProposal,
    ) {
        self.proposer.propose(epoch, boot_id, partition, proposal);
    }

    /// Removes and returns the partition's proposal if it has not been submitted to the log. Works
    /// even after the group has stopped.
    #[must_use]
    pub(crate) fn withdraw(&self, partition: PartitionId) -> Option<PartitionProposal> {
        self.proposer.withdraw(partition)
    }

    /// Returns the index of the last entry that was dispatched to the partitions.
    #[must_use]
    pub(crate) fn dispatched_index(&self) -> RaftIndex {
        *self.dispatched.borrow()
    }

    /// Waits until the entries through `index` have been dispatched, and returns the index of the
    /// last dispatched entry that concerns `partition`.
    ///
    /// # Errors
    /// Returns [`GroupRpcError`] if the group stops first.
    pub(crate) async fn wait_dispatched(
        &self,
        partition: PartitionId,
        index: RaftIndex,
    ) -> Result<RaftIndex, GroupRpcError> {
        let mut dispatched = self.dispatched.clone();
        if dispatched.wait_for(|last| *last >= index).await.is_err() {
            return Err(GroupRpcError("the Raft group has stopped".to_owned()));
        }
        Ok(self.machine.last_dispatched(partition).unwrap_or_default())
    }

    /// Confirms leadership with a quorum. Returns the index that must be applied before serving a
    /// read that started before this call.
    ///
    /// # Errors
    /// Returns [`GroupRpcError`] if this node is not the leader or no quorum responds.
    pub(crate) async fn read_index(&self) -> Result<RaftIndex, GroupRpcError> {
        let raft = self.raft.clone();
        let round = self.read_rounds.join(async move {
            let read = raft.get_read_log_id().await;
            let (read, _) = read.map_err(|error| GroupRpcError(error.to_string()))?;
            Ok(RaftIndex(read.map_or(0, |id| id.index)))
        });
        round.await
    }

    /// Returns the highest commit index sent to other members. They may have applied that entry and
    /// exposed it to clients before this member has.
    #[must_use]
    pub(crate) fn announced_commit_index(&self) -> RaftIndex {
        self.commit_tracker.last()
    }

    /// Returns whether this node leads the group under a heavy write load.
    #[must_use]
    pub(crate) fn is_busy(&self) -> bool {
        self.proposer.is_busy()
    }

    /// Returns whether the leader has replicated all but the last few entries to `member`.
    #[must_use]
    pub(crate) fn is_caught_up(&self, member: MemberId) -> bool {
        let last = self.raft.data_metrics().borrow().last_log;
        let last = last.map_or(0, |id| id.index);
        // Allow a lag of one append request, which is limited by count and by size.
        let by_size = self
            .retention
            .sizes
            .last_over(limits::RAFT_READ_BYTES_MAX as u64)
            .unwrap_or(0)
            .min(last.saturating_sub(HEALTHY_LAG_ENTRIES));
        let by_count = last.saturating_sub(APPEND_ENTRIES_MAX);
        self.has_replicated(member, RaftIndex(by_size.max(by_count)))
    }

    /// Returns whether the leader has confirmation that `member` has all entries through `index`.
    #[must_use]
    pub(crate) fn has_replicated(&self, member: MemberId, index: RaftIndex) -> bool {
        let metrics = self.raft.data_metrics().borrow().clone();
        let replication = metrics.replication.unwrap_or_default();
        let last = replication.get(&RaftNodeId::from(member)).copied().flatten();
        last.is_some_and(|last| last.index >= index.0)
    }

    /// Returns whether the leader has replicated the latest membership entry to `member`. A new
    /// voter cannot campaign before it has the entry that promotes it.
    #[must_use]
    pub(crate) fn has_replicated_membership(&self, member: MemberId) -> bool {
        let entry = *self.raft.server_metrics().borrow().membership_config.log_id();
        self.has_replicated(member, RaftIndex(entry.map_or(0, |id| id.index)))
    }

    /// Returns whether the leader has replicated its entire log to `member`.
    #[must_use]
    pub(crate) fn has_replicated_all(&self, member: MemberId) -> bool {
        let last = self.raft.data_metrics().borrow().last_log;
        self.has_replicated(member, RaftIndex(last.map_or(0, |id| id.index)))
    }

    /// Returns the members that may have missed the latest commit index. Openraft only resends it
    /// with the next entry, which may never come.
    #[must_use]
    pub(crate) fn members_missing_commit(&self) -> BTreeSet<MemberId> {
        self.commit_tracker.unacknowledged()
    }

    /// Records that `member` accepted a commit index sent with [`GroupNetwork::notify_commit`].
    pub(crate) fn on_commit_notice_accepted(&self, member: MemberId, upto: RaftIndex) {
        self.commit_tracker.record_accepted(member, Some(upto.0));
    }

    /// Records that `member` may be missing committed entries, so that the leader probes its log.
    pub(crate) fn mark_member_behind(&self, member: MemberId) {
        self.commit_tracker.record_rejected(member);
    }

    /// Handles a commit index notification from the leader and returns whether it was accepted. It
    /// is accepted only if this member has the entry at that index and has seen no newer leader.
    pub(crate) async fn handle_commit_notice(&self, committed: CommittedUpto) -> bool {
        let upto = Some(committed.upto);
        let request = GroupRequest::Append {
            group: self.id,
            vote: committed.vote,
            previous: upto,
            entries: Vec::new(),
            committed: upto,
        };
        matches!(
            self.handle_request(request).await,
            Ok(GroupResponse::Appended(Appended::All))
        )
    }

    /// Returns the last applied index if the log contains unapplied entries, or `None` otherwise.
    ///
    /// Entries can remain unapplied after a restart, because the commit index is not persisted. The
    /// member resumes from its checkpoint and receives no new commit index until the leader
    /// appends another entry.
    #[must_use]
    pub(crate) fn applied_if_behind_log(&self) -> Option<RaftIndex> {
        let metrics = self.raft.data_metrics().borrow().clone();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let last = metrics.last_log.map_or(0, |id| id.index);
        (last > applied).then_some(RaftIndex(applied))
    }

    /// Resends the commit index to all members if this node is the leader.
    pub(crate) async fn resend_commit_index(&self) {
        // Fails only if the group has stopped.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Starts an election. [`VotePolicy::may_vote`] must have allowed it. On failure no vote is
    /// stored, so the caller must notify [`VotePolicy::on_vote_finished`].
    ///
    /// # Errors
    /// Returns [`GroupFailure`] if the group has stopped or the log may be missing acknowledged
    /// entries. Also fails if this member is already the leader, because openraft does not allow a
    /// leader to campaign.
    pub async fn campaign(&self) -> Result<(), GroupFailure> {
        let failed = |reason: String| GroupFailure {
            group: self.id,
            reason,
        };
        let last = self.raft.data_metrics().borrow().last_log;
        if self.longer_log_than(last).is_some() {
            return Err(failed(
                "its log is missing entries that it may have acknowledged".to_owned(),
            ));
        }
        if self
            .is_ahead_of_log()
            .map_err(|error| failed(error.to_string()))?
        {
            return Err(failed("it has not caught up after a snapshot".to_owned()));
        }
        let triggered = self.raft.trigger().elect().await;
        triggered.map_err(|error| failed(error.to_string()))?;
        // This query is queued behind the election trigger.
        let vote = self
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await
            .map_err(|error| failed(error.to_string()))?;
        match epoch_of(&vote) {
            Some(epoch) if epoch.leader == self.local_id && !vote.committed => Ok(()),
            _ => Err(failed(format!(
                "this node did not become a candidate: its vote is {vote}"
            ))),
        }
    }

    /// Steps down by casting an unsolicited vote for `next` in the next term. Any eligible member,
    /// including this node, can then be elected. Returns whether the vote was granted.
    ///
    /// A leader that no longer holds any leases uses this to force a new election. It cannot start
    /// the election directly, because openraft does not allow a leader to campaign.
    pub(crate) async fn step_down(&self, next: MemberId) -> bool {
        let term = self.status().term;
        let vote = OpenraftVote::new(term + 1, RaftNodeId::from(next));
        // Use a synthetic log ID above every local entry, so that the log comparison always passes.
        let last = LogId::new(
            CommittedLeaderId::new(term, RaftNodeId::from(self.local_id)),
            u64::MAX,
        );
        let voted = self.vote(VoteRequest::new(vote, Some(last))).await;
        matches!(voted, Ok(GroupResponse::Voted { is_granted: true, .. }))
    }

    /// Handles a Raft RPC from another member.
    ///
    /// # Errors
    /// Returns [`GroupRpcError`] if the request fails or is not a Raft RPC.
    pub(crate) async fn handle_request(&self, request: GroupRequest) -> Result<GroupResponse, GroupRpcError> {
        match request {
            GroupRequest::Append {
                vote,
                previous,
                entries,
                committed,
                ..
            } => self.append(vote, previous, entries, committed).await,
            GroupRequest::Vote { vote, last, .. } => {
                let rpc = VoteRequest::new(vote.into_openraft(), last.map(IntoOpenraft::into_openraft));
                let group = self.clone();
                // Run to completion even if the caller cancels, because the outcome of an allowed
                // vote must be recorded.
                let voted = tokio::spawn(async move { group.vote(rpc).await });
                voted
                    .await
                    .unwrap_or_else(|_| Err(GroupRpcError("the node is shutting down".to_owned())))
            }
            GroupRequest::BeginSnapshot { .. }
            | GroupRequest::Snapshot { .. }
            | GroupRequest::Install { .. }
            | GroupRequest::FinishSnapshot { .. } => self.receive_snapshot(request).await,
            GroupRequest::ReadIndex
            | GroupRequest::ReadIndexes(_)
            | GroupRequest::Execute(_)
            | GroupRequest::DrainHome
            | GroupRequest::ResendCommitted
            | GroupRequest::Health
            | GroupRequest::LocalThrough
            | GroupRequest::Yield { .. }
            | GroupRequest::ChangeNode { .. }
            | GroupRequest::Members
            | GroupRequest::Groups(_)
            | GroupRequest::Pauses(_)
            | GroupRequest::Survey(_)
            | GroupRequest::Recover(_)
            | GroupRequest::Salvage { .. }
            | GroupRequest::Contents(_)
            | GroupRequest::Committed(_) => Err(GroupRpcError("the request is not a Raft RPC".to_owned())),
        }
    }

    /// Handles an AppendEntries request. `vote` identifies the sending leader and its term.
    pub(super) async fn append(
        &self,
        vote: StoredVote,
        previous: Option<StoredLogId>,
        entries: Vec<StoredEntry>,
        committed: Option<StoredLogId>,
    ) -> Result<GroupResponse, GroupRpcError> {
        let ids = previous.into_iter().chain(entries.iter().map(|entry| entry.id));
        self.check_leader(vote, ids, &[]).await?;
        let vote = vote.into_openraft();
        if let Some(epoch) = epoch_of(&vote) {
            self.policy.observe_epoch(self.id, epoch);
        }
        let response = self.raft.append_entries(AppendEntriesRequest {
            vote,
            prev_log_id: previous.map(IntoOpenraft::into_openraft),
            entries: entries.into_iter().map(IntoOpenraft::into_openraft).collect(),
            leader_commit: committed.map(IntoOpenraft::into_openraft),
        });
        let appended = match response.await.map_err(|error| GroupRpcError(error.to_string()))? {
            AppendEntriesResponse::Success => Appended::All,
            AppendEntriesResponse::PartialSuccess(id) => Appended::Upto(id.map(IntoStored::into_stored)),
            AppendEntriesResponse::Conflict => Appended::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Appended::HigherVote(vote.into_stored()),
        };
        Ok(GroupResponse::Appended(appended))
    }

    async fn vote(&self, rpc: VoteRequest<RaftNodeId>) -> Result<GroupResponse, GroupRpcError> {
        let candidate = epoch_of(&rpc.vote)
            .ok_or_else(|| GroupRpcError("the vote request has no candidate".to_owned()))?;
        let longer_log = self.longer_log_than(rpc.last_log_id);
        if longer_log.is_some() || !self.policy.may_vote(self.id, candidate) {
            // Include the local vote so that the candidate does not retry with a lower term.
            return Ok(GroupResponse::Voted {
                vote: self.raft.server_metrics().borrow().vote.into_stored(),
                is_granted: false,
                last: longer_log,
                voter: self.local_id,
                floor: Hlc::ZERO,
            });
        }
        let mut allowed = AllowedVote {
            policy: self.policy.as_ref(),
            group: self.id,
            is_granted: false,
        };
        let response = self.raft.vote(rpc).await;
        allowed.is_granted = response.as_ref().is_ok_and(|response| response.vote_granted);
        drop(allowed);
        let response = response.map_err(|error| GroupRpcError(error.to_string()))?;
        Ok(GroupResponse::Voted {
            vote: response.vote.into_stored(),
            is_granted: response.vote_granted,
            last: response.last_log_id.map(IntoStored::into_stored),
            voter: self.local_id,
            // Read the floor after processing the request, since the vote counts as granted from
            // that point.
            floor: self.policy.floor(),
        })
    }

    /// Shuts down the local member. Returns whether it stopped within five seconds.
    pub async fn stop(&self) -> bool {
        // An openraft error means that the member had already stopped.
        let stopped = tokio::time::timeout(STOP_TIMEOUT, self.raft.shutdown()).await;
        stopped.is_ok()
    }
}
