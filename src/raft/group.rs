//! The local member of a partition's Raft group. Wraps openraft and replaces its timers with
//! Atoll's (decision 0018).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use openraft::storage::RaftLogStorage;
use openraft::{CommittedLeaderId, Config, Raft, RaftMetrics, Snapshot, SnapshotPolicy};

use super::log::GroupLog;
use super::machine::{StateMachine, meta_of, stored_applied};
use super::network::{CommittedTold, RaftPeers};
use super::ports::{AllowedVote, GroupMachine, GroupNetwork, NoAnswer, NotApplied, VotePolicy};
use super::sending::Sending;
use super::sizes::EntrySizes;
use super::types::{EncodedProposal, GroupTypes, LogId, Vote, epoch_of};
use crate::model::agreement::{MemberId, NodeRole};
use crate::model::hlc::Hlc;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::raft::{RaftIndex, RaftNodeId};
use crate::ports::blocking::BlockingWork;
use crate::ports::entropy::Entropy;
use crate::ports::store::{Committer, Store};
use crate::storage::partition::read_drop;
use crate::wire::group::{Appended, CommittedUpto, GroupAnswer, GroupRequest, Proposal};
use crate::wire::raft::{StoredApplied, StoredEntry, StoredLogId, StoredVote};
use crate::wire::snapshot::SnapshotId;

/// Very long, because openraft wakes a task per group at about this interval even with heartbeats
/// disabled. Openraft also uses it as the append timeout, which `network.rs` enforces instead.
const HEARTBEAT_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// Time that a candidate waits for a vote. Openraft also rejects candidates for this long after
/// contact with a leader.
///
/// The timeouts in [`crate::model::agreement::votes`] are longer and normally take precedence, but
/// a leadership transfer has to wait for this timeout.
pub const VOTE_TIMEOUT_MS: u64 = 400;
/// Maximum number of entries per append request. The byte size is limited separately.
const APPEND_ENTRIES_MAX: u64 = 256;

/// Dependencies and settings for starting a Raft group.
pub struct GroupParts {
    pub partition: PartitionId,
    /// This node's member ID.
    pub own: MemberId,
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
    /// Restricts voting based on the leases that this node has granted.
    pub policy: Arc<dyn VotePolicy>,
    /// Number of applied entries retained in the log. The log is truncated when it reaches twice
    /// this number.
    pub entries_kept: u64,
}

impl GroupParts {
    /// Creates the openraft network adapter, which records the commit indexes it sends in `told`.
    pub(super) fn peers(&self, told: &Arc<CommittedTold>, log: &GroupLog) -> RaftPeers {
        RaftPeers {
            partition: self.partition,
            network: Arc::clone(&self.network),
            policy: Arc::clone(&self.policy),
            told: Arc::clone(told),
            candidacy: log.candidacy(),
            sending: Sending {
                partition: self.partition,
                store: Arc::clone(&self.store),
                blocking: self.blocking,
                entropy: Arc::clone(&self.entropy),
                network: Arc::clone(&self.network),
                told: Arc::clone(told),
            },
        }
    }
}

/// Reason that a group failed to start or has stopped. The group can be restarted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the Raft group of partition {partition} failed: {why}")]
pub struct GroupFailure {
    pub partition: PartitionId,
    pub why: String,
}

/// Handle to the local member of a Raft group. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    pub(super) partition: PartitionId,
    pub(super) own: MemberId,
    pub(super) raft: Raft<GroupTypes>,
    pub(super) policy: Arc<dyn VotePolicy>,
    pub(super) store: Arc<dyn Store>,
    machine: Arc<dyn GroupMachine>,
    told: Arc<CommittedTold>,
    sizes: EntrySizes,
    /// Last log ID of the replicas that this node has dropped. Entries up to it may have counted
    /// toward a quorum.
    pub(super) had: Option<LogId>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Group({} of {})", self.own, self.partition)
    }
}

/// Builds the openraft configuration. Skips validation, which requires the election timeout to
/// exceed the heartbeat interval, because both timers are disabled.
fn config(entries_kept: u64) -> Config {
    Config {
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: HEARTBEAT_INTERVAL_MS,
        election_timeout_min: VOTE_TIMEOUT_MS,
        election_timeout_max: VOTE_TIMEOUT_MS + 1,
        max_payload_entries: APPEND_ENTRIES_MAX,
        // A snapshot is only a marker up to which the log can be truncated.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries_kept),
        max_in_snapshot_log_to_keep: entries_kept,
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
        let partition = parts.partition;
        let failed = |why: &dyn std::error::Error| GroupFailure {
            partition,
            why: why.to_string(),
        };
        let mut log = GroupLog::new(
            partition,
            Arc::clone(&parts.store),
            Arc::clone(&parts.committer),
            parts.blocking,
        )
        .with_policy(parts.own, Arc::clone(&parts.policy));
        let applied = stored_applied(parts.store.as_ref(), partition).map_err(|error| failed(&error))?;
        let dropped = read_drop(parts.store.as_ref(), partition).map_err(|error| failed(&error))?;
        if applied.last.is_none() && !parts.initial_members.is_empty() && dropped.is_none() {
            log.initialize(&parts.initial_members)
                .await
                .map_err(|error| failed(&error))?;
        }
        let state = log.get_log_state().await.map_err(|error| failed(&error))?;
        // Openraft does not detect this gap.
        if state.last_purged_log_id.map(|id| id.index) > applied.last.map(|id| id.index.0) {
            let why = "entries between the last applied entry and the start of the log are lost; \
                 remove the node and add it again";
            return Err(GroupFailure {
                partition,
                why: why.to_owned(),
            });
        }
        let vote = log.read_vote().await.map_err(|error| failed(&error))?;
        let has_led = vote.filter(|vote| vote.committed && vote.leader_id.node_id == parts.own.into());
        // Openraft would resume the leadership, and reuse log IDs if the disk was rolled back.
        if let Some(vote) = has_led.filter(|_| !parts.policy.is_recovered(partition)) {
            let candidacy = Vote::new(vote.leader_id.term, vote.leader_id.node_id);
            log.save_vote(&candidacy).await.map_err(|error| failed(&error))?;
        }
        parts.policy.begins(partition, vote.as_ref().and_then(epoch_of));
        let (told, store) = (Arc::new(CommittedTold::default()), Arc::clone(&parts.store));
        let (peers, sizes) = (parts.peers(&told, &log), log.sizes.clone());
        let machine = StateMachine::new(partition, Arc::clone(&store), Arc::clone(&parts.machine), applied);
        let raft = Raft::new(
            RaftNodeId::from(parts.own),
            Arc::new(config(parts.entries_kept)),
            peers,
            log,
            machine,
        )
        .await
        .map_err(|error| failed(&error))?;
        Ok(Self {
            partition,
            own: parts.own,
            raft,
            policy: parts.policy,
            store,
            machine: parts.machine,
            told,
            sizes,
            had: dropped.and_then(|dropped| dropped.last).map(LogId::from),
        })
    }

    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Submits a proposal without waiting for the outcome, which is observed through the log.
    /// Returns `false` if the group has stopped.
    #[must_use]
    pub fn propose(&self, proposal: &Proposal) -> bool {
        let written = self.raft.client_write_ff(EncodedProposal(proposal.encode()));
        // The queue is unbounded. The future is only pending if the group has stopped, while it
        // waits for the cause.
        matches!(written.now_or_never(), Some(Ok(_)))
    }

    /// Confirms leadership with a quorum. Returns the index that must be applied before serving a
    /// read that started before this call.
    ///
    /// # Errors
    /// Returns [`NoAnswer`] if this node is not the leader or no quorum responds.
    pub async fn read_index(&self) -> Result<RaftIndex, NoAnswer> {
        let read = self.raft.get_read_log_id().await;
        let (read, _) = read.map_err(|error| NoAnswer(error.to_string()))?;
        Ok(RaftIndex(read.map_or(0, |id| id.index)))
    }

    /// Returns the highest commit index sent to other members. They may have applied that entry and
    /// exposed it to clients before this member has.
    #[must_use]
    pub fn told_committed(&self) -> RaftIndex {
        self.told.last()
    }

    /// Returns whether the leader has replicated all but the last few entries to `member`.
    #[must_use]
    pub fn is_abreast(&self, member: MemberId) -> bool {
        let last = self.raft.data_metrics().borrow().last_log;
        let last = last.map_or(0, |id| id.index);
        // Allow a lag of one append request.
        self.has(member, RaftIndex(last.saturating_sub(APPEND_ENTRIES_MAX)))
    }

    /// Returns whether the leader has confirmation that `member` has all entries through `index`.
    #[must_use]
    pub fn has(&self, member: MemberId, index: RaftIndex) -> bool {
        let metrics = self.raft.data_metrics().borrow().clone();
        let replication = metrics.replication.unwrap_or_default();
        let last = replication.get(&RaftNodeId::from(member)).copied().flatten();
        last.is_some_and(|last| last.index >= index.0)
    }

    /// Returns the members that may have missed the latest commit index. Openraft only resends it
    /// with the next entry, which may never come.
    #[must_use]
    pub fn unheard(&self) -> BTreeSet<MemberId> {
        self.told.unheard()
    }

    /// Records whether `member` accepted a commit index sent with [`GroupNetwork::tell`].
    pub fn was_told(&self, member: MemberId, upto: RaftIndex, has_taken: bool) {
        self.told.answered(member, Some(upto.0), has_taken);
    }

    /// Handles a commit index notification from the leader. Returns whether it was accepted, which
    /// requires that this member has the entry and has seen no newer leader.
    pub async fn hear(&self, committed: CommittedUpto) -> bool {
        let upto = Some(committed.upto);
        let request = GroupRequest::Append {
            vote: committed.vote,
            previous: upto,
            entries: Vec::new(),
            committed: upto,
        };
        matches!(
            self.answer(request).await,
            Ok(GroupAnswer::Appended(Appended::All))
        )
    }

    /// Returns the last applied index if the log contains later entries.
    ///
    /// The commit index is not persisted. A restarted member resumes from its applied index and
    /// receives no update until the leader appends a new entry.
    #[must_use]
    pub fn applied_of_more(&self) -> Option<RaftIndex> {
        let metrics = self.raft.data_metrics().borrow().clone();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let last = metrics.last_log.map_or(0, |id| id.index);
        (last > applied).then_some(RaftIndex(applied))
    }

    /// Resends the commit index to all members if this node is the leader.
    pub async fn tell_again(&self) {
        // Fails only if the group has stopped.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Purges all applied entries, ignoring the retention setting. Used when the log holds a large
    /// volume of rows from another region. Members that are missing the purged entries receive a
    /// snapshot.
    pub async fn cut_log(&self) {
        self.cut_log_through(u64::MAX).await;
    }

    /// Returns the last index to purge if the log has outgrown the partition. A log is useful only
    /// while replaying it is cheaper than sending a snapshot.
    #[must_use]
    pub fn oversized_through(&self, partition_bytes: impl FnOnce() -> u64) -> Option<u64> {
        self.sizes.last_over(limits::RAFT_LOG_BYTES_MIN)?;
        let bytes_max = partition_bytes().clamp(limits::RAFT_LOG_BYTES_MIN, limits::RAFT_LOG_BYTES_MAX);
        self.sizes.last_over(bytes_max)?;
        // Truncating to half of the limit keeps truncations infrequent.
        let wanted = self.sizes.last_over(bytes_max / 2)?;
        let replication = self.raft.data_metrics().borrow().replication.clone();
        let matched = replication.unwrap_or_default().into_values();
        let slowest = matched.map(|last| last.map_or(0, |id| id.index)).min();
        let forced = self
            .sizes
            .last_over(bytes_max.max(limits::RAFT_LAGGING_BYTES_MAX));
        Some(wanted.min(slowest.unwrap_or(wanted)).max(forced.unwrap_or(0)))
    }

    /// Purges the log up to and including `index`, but no entry that is not applied yet.
    pub async fn cut_log_through(&self, index: u64) {
        let Some(applied) = self.raft.data_metrics().borrow().last_applied else {
            return;
        };
        // Errors mean that the group has stopped. The log can only be purged up to the snapshot
        // marker, so create that first.
        let _ = self.raft.trigger().snapshot().await;
        let marked = Duration::from_secs(5);
        let is_marked = |metrics: &RaftMetrics<RaftNodeId, NodeRole>| metrics.snapshot >= Some(applied);
        let _ = self
            .raft
            .wait(Some(marked))
            .metrics(is_marked, "snapshot before log truncation")
            .await;
        let _ = self.raft.trigger().purge_log(applied.index.min(index)).await;
    }

    /// Starts an election. [`VotePolicy::may_vote`] must have allowed it. On failure no vote is
    /// stored, so the caller must notify [`VotePolicy::voted`].
    ///
    /// # Errors
    /// Returns [`GroupFailure`] if the group has stopped, the log may be missing acknowledged
    /// entries, or this member is the leader, which openraft does not allow to campaign.
    pub async fn stand(&self) -> Result<(), GroupFailure> {
        let failed = |why: String| GroupFailure {
            partition: self.partition,
            why,
        };
        let last = self.raft.data_metrics().borrow().last_log;
        if self.longer_log_than(last).is_some() {
            return Err(failed(
                "its log is missing entries that it may have acknowledged".to_owned(),
            ));
        }
        let stood = self.raft.trigger().elect().await;
        stood.map_err(|error| failed(error.to_string()))?;
        // This query is queued behind the election trigger.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await;
        let vote = vote.map_err(|error| failed(error.to_string()))?;
        match epoch_of(&vote) {
            Some(epoch) if epoch.leader == self.own && !vote.committed => Ok(()),
            _ => Err(failed(format!(
                "this node did not become a candidate: its vote is {vote}"
            ))),
        }
    }

    /// Steps down by casting an unsolicited vote for `next` in the next term. Any eligible member,
    /// including this node, can then be elected. Returns whether the vote was granted.
    ///
    /// Used by a leader that no longer holds any leases, because openraft does not allow a leader
    /// to campaign.
    pub async fn step_down(&self, next: MemberId) -> bool {
        let term = self.status().term;
        let vote = Vote::new(term + 1, RaftNodeId::from(next));
        // Use a synthetic log ID above every local entry, so that the log comparison always passes.
        let last = LogId::new(CommittedLeaderId::new(term, RaftNodeId::from(self.own)), u64::MAX);
        let voted = self.vote(VoteRequest::new(vote, Some(last))).await;
        matches!(voted, Ok(GroupAnswer::Voted { is_granted: true, .. }))
    }

    /// Handles a Raft RPC from another member.
    ///
    /// # Errors
    /// Returns [`NoAnswer`] if the request fails or is not a Raft RPC.
    pub async fn answer(&self, request: GroupRequest) -> Result<GroupAnswer, NoAnswer> {
        match request {
            GroupRequest::Append {
                vote,
                previous,
                entries,
                committed,
            } => self.append(vote, previous, entries, committed).await,
            GroupRequest::Vote { vote, last } => {
                let rpc = VoteRequest::new(Vote::from(vote), last.map(LogId::from));
                let group = self.clone();
                // Run to completion even if the caller cancels, because the outcome of an allowed
                // vote must be recorded.
                let voted = tokio::spawn(async move { group.vote(rpc).await });
                voted
                    .await
                    .unwrap_or_else(|_| Err(NoAnswer("the node is shutting down".to_owned())))
            }
            GroupRequest::Snapshot { id, chunk } => {
                let due = self.machine.stage(id, chunk).await;
                due.map(GroupAnswer::SnapshotDue)
                    .map_err(|NotApplied(why)| NoAnswer(why))
            }
            GroupRequest::Install {
                id,
                vote,
                applied,
                vector,
            } => {
                self.check_leader(vote, applied.last.into_iter(), Some(&vector))
                    .await?;
                self.install(id, Vote::from(vote), &applied).await
            }
            GroupRequest::ReadIndex
            | GroupRequest::Execute(_)
            | GroupRequest::DrainHome
            | GroupRequest::TellAgain
            | GroupRequest::Health
            | GroupRequest::OwnThrough
            | GroupRequest::Yield { .. }
            | GroupRequest::ChangeNode { .. }
            | GroupRequest::Members
            | GroupRequest::Groups(_)
            | GroupRequest::Pauses(_)
            | GroupRequest::Survey(_)
            | GroupRequest::Salvage { .. }
            | GroupRequest::Committed(_) => Err(NoAnswer("the request is not a Raft RPC".to_owned())),
        }
    }

    /// Handles an AppendEntries request from the leader with `vote`.
    async fn append(
        &self,
        vote: StoredVote,
        previous: Option<StoredLogId>,
        entries: Vec<StoredEntry>,
        committed: Option<StoredLogId>,
    ) -> Result<GroupAnswer, NoAnswer> {
        let ids = previous.into_iter().chain(entries.iter().map(|entry| entry.id));
        self.check_leader(vote, ids, None).await?;
        let vote = Vote::from(vote);
        if let Some(epoch) = epoch_of(&vote) {
            self.policy.saw(self.partition, epoch);
        }
        let answer = self.raft.append_entries(AppendEntriesRequest {
            vote,
            prev_log_id: previous.map(LogId::from),
            entries: entries.into_iter().map(Into::into).collect(),
            leader_commit: committed.map(LogId::from),
        });
        let appended = match answer.await.map_err(|error| NoAnswer(error.to_string()))? {
            AppendEntriesResponse::Success => Appended::All,
            AppendEntriesResponse::PartialSuccess(id) => Appended::Upto(id.map(Into::into)),
            AppendEntriesResponse::Conflict => Appended::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Appended::HigherVote(vote.into()),
        };
        Ok(GroupAnswer::Appended(appended))
    }

    /// Replaces the local replica with a staged snapshot.
    async fn install(
        &self,
        id: SnapshotId,
        vote: Vote,
        applied: &StoredApplied,
    ) -> Result<GroupAnswer, NoAnswer> {
        let upto = applied.last.as_ref().map(|last| last.index);
        let installed = self.machine.install(id, upto).await;
        installed.map_err(|NotApplied(why)| NoAnswer(why))?;
        let snapshot = Snapshot {
            meta: meta_of(applied),
            snapshot: Box::default(),
        };
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let installed = installed.map_err(|error| NoAnswer(error.to_string()))?;
        Ok(GroupAnswer::Installed(installed.vote.into()))
    }

    async fn vote(&self, rpc: VoteRequest<RaftNodeId>) -> Result<GroupAnswer, NoAnswer> {
        let candidate =
            epoch_of(&rpc.vote).ok_or_else(|| NoAnswer("the vote request has no candidate".to_owned()))?;
        let longer_log = self.longer_log_than(rpc.last_log_id);
        if longer_log.is_some() || !self.policy.may_vote(self.partition, candidate) {
            // Include the local vote so that the candidate does not retry with a lower term.
            return Ok(GroupAnswer::Voted {
                vote: self.raft.server_metrics().borrow().vote.into(),
                is_granted: false,
                last: longer_log,
                voter: self.own,
                floor: Hlc::ZERO,
            });
        }
        let mut allowed = AllowedVote {
            policy: self.policy.as_ref(),
            partition: self.partition,
            is_granted: false,
        };
        let answer = self.raft.vote(rpc).await;
        allowed.is_granted = answer.as_ref().is_ok_and(|answer| answer.vote_granted);
        drop(allowed);
        let answer = answer.map_err(|error| NoAnswer(error.to_string()))?;
        Ok(GroupAnswer::Voted {
            vote: answer.vote.into(),
            is_granted: answer.vote_granted,
            last: answer.last_log_id.map(Into::into),
            voter: self.own,
            // Read the floor after processing the request, since the vote counts as granted from
            // that point.
            floor: self.policy.floor(),
        })
    }

    /// Shuts down the local member. Returns whether it stopped within five seconds.
    pub async fn stop(&self) -> bool {
        // An openraft error means that the member had already stopped.
        let ended = tokio::time::timeout(Duration::from_secs(5), self.raft.shutdown()).await;
        ended.is_ok()
    }
}
