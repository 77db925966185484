//! One partition's group as this node takes part in it: openraft without its timers, which are ours (decision 0018).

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

/// Openraft has a task in each group that wakes up about as often as it would send heartbeats, also where it sends none. It also bounds by
/// this how long a member may take to append; `network.rs` does that instead.
const HEARTBEAT_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;
/// How long a candidate waits for a vote, and a voter that has heard from a leader refuses others by openraft's own rule. Ours,
/// which count, are longer ([`crate::model::agreement::votes`]); but a leader that hands over waits so long.
pub const VOTE_TIMEOUT_MS: u64 = 400;
/// Entries in one message; its bytes are bounded apart.
const APPEND_ENTRIES_MAX: u64 = 256;

/// What a group stands on.
pub struct GroupParts {
    /// Which partition.
    pub partition: PartitionId,
    /// This node.
    pub own: MemberId,
    /// Who takes part, where the group has stored nothing yet: the same on all of them. Nobody, where this node is to hear of
    /// the group from its leader, as it is where it has given a copy up.
    pub initial_members: BTreeSet<MemberId>,
    /// Where its log is.
    pub store: Arc<dyn Store>,
    /// The one writer.
    pub committer: Arc<dyn Committer>,
    /// Where work runs that may wait for the disk.
    pub blocking: BlockingWork,
    /// Where the names of snapshots come from.
    pub entropy: Arc<dyn Entropy>,
    /// The way to the others.
    pub network: Arc<dyn GroupNetwork>,
    /// What is agreed on goes there.
    pub machine: Arc<dyn GroupMachine>,
    /// Who knows what this node has promised.
    pub policy: Arc<dyn VotePolicy>,
    /// Entries that stay in the log after they were applied, and as many again before it is cut.
    pub entries_kept: u64,
}

impl GroupParts {
    /// The way to the other members, and a note of what they were told.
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

/// Why a group does not start, or has ended. It may be started anew.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the Raft group of partition {partition} failed: {why}")]
pub struct GroupFailure {
    /// Which.
    pub partition: PartitionId,
    /// Why.
    pub why: String,
}

/// A member of a group. Cheap to clone.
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
    /// The last entry of copies that this node has given up: others may have counted on it.
    pub(super) had: Option<LogId>,
}

impl std::fmt::Debug for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Group({} of {})", self.own, self.partition)
    }
}

/// Not validated by openraft, which wants elections to take longer than heartbeats: it makes neither here.
fn config(entries_kept: u64) -> Config {
    Config {
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: HEARTBEAT_INTERVAL_MS,
        election_timeout_min: VOTE_TIMEOUT_MS,
        election_timeout_max: VOTE_TIMEOUT_MS + 1,
        max_payload_entries: APPEND_ENTRIES_MAX,
        // A snapshot is a mark: it lets the log be cut behind it.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(entries_kept),
        max_in_snapshot_log_to_keep: entries_kept,
        ..Config::default()
    }
}

impl Group {
    /// Starts this node's member from what is stored. Where nothing is, the initial members are written first.
    ///
    /// # Errors
    /// [`GroupFailure`].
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
        // Openraft would not notice.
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

    /// Which partition's.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Proposes. What becomes of it the log shows, and no answer: nobody waits for one. False when the group has ended.
    #[must_use]
    pub fn propose(&self, proposal: &Proposal) -> bool {
        let written = self.raft.client_write_ff(EncodedProposal(proposal.encode()));
        // It goes into a queue without bound; only a group that has ended is waited for, to hear why.
        matches!(written.now_or_never(), Some(Ok(_)))
    }

    /// Asks a majority whether this node still leads: the entry that must be applied for a read that began before.
    ///
    /// # Errors
    /// [`NoAnswer`] when it does not, or no majority has answered.
    pub async fn read_index(&self) -> Result<RaftIndex, NoAnswer> {
        let read = self.raft.get_read_log_id().await;
        let (read, _) = read.map_err(|error| NoAnswer(error.to_string()))?;
        Ok(RaftIndex(read.map_or(0, |id| id.index)))
    }

    /// The last entry of which this member has told others that it was agreed on: they may have applied it before this one has,
    /// and have shown it.
    #[must_use]
    pub fn told_committed(&self) -> RaftIndex {
        self.told.last()
    }

    /// Whether another member has all entries but the last few, as far as this leader knows.
    #[must_use]
    pub fn is_abreast(&self, member: MemberId) -> bool {
        let last = self.raft.data_metrics().borrow().last_log;
        let last = last.map_or(0, |id| id.index);
        // So many are sent in one message.
        self.has(member, RaftIndex(last.saturating_sub(APPEND_ENTRIES_MAX)))
    }

    /// Whether another member has an entry and all before it, as far as this leader knows.
    #[must_use]
    pub fn has(&self, member: MemberId, index: RaftIndex) -> bool {
        let metrics = self.raft.data_metrics().borrow().clone();
        let replication = metrics.replication.unwrap_or_default();
        let last = replication.get(&RaftNodeId::from(member)).copied().flatten();
        // `>=`: the last one itself, too.
        last.is_some_and(|last| last.index >= index.0)
    }

    /// The members that may not have heard of the last that was agreed on: openraft does not repeat that, and tells it with the next
    /// entry, which may never come.
    #[must_use]
    pub fn unheard(&self) -> BTreeSet<MemberId> {
        self.told.unheard()
    }

    /// Whether a member has taken what it was told by [`GroupNetwork::tell`]: how far was agreed on.
    pub fn was_told(&self, member: MemberId, upto: RaftIndex, has_taken: bool) {
        self.told.answered(member, Some(upto.0), has_taken);
    }

    /// The leader tells this member how far was agreed on. Whether it has taken that: it has the entry, and nobody else leads later.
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

    /// How far this member has applied its entries, if it has more. How far they are agreed on is not stored: a member that
    /// starts again knows of what it has applied only, and is told of no more before the leader has something new.
    #[must_use]
    pub fn applied_of_more(&self) -> Option<RaftIndex> {
        let metrics = self.raft.data_metrics().borrow().clone();
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let last = metrics.last_log.map_or(0, |id| id.index);
        (last > applied).then_some(RaftIndex(applied))
    }

    /// Tells all members again how far entries are agreed on, where this one leads.
    pub async fn tell_again(&self) {
        // An error means that the group has ended.
        let _ = self.raft.trigger().heartbeat().await;
    }

    /// Lets the log go up to what is applied here, however little is left: it holds the rows of another region, which are many. Who lacks
    /// them is sent the whole partition.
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
        // Errors mean that the group has ended. Up to the mark that the first makes the second may cut.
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

    /// Stands for election. Must have been allowed by [`VotePolicy::may_vote`]; when this fails, [`VotePolicy::voted`] must hear of
    /// it, since no vote is stored.
    ///
    /// # Errors
    /// [`GroupFailure`] when the group has ended, or when this member leads: openraft lets no leader stand.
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
        // Asked behind it in the same queue.
        let vote = self.raft.with_raft_state(|state| *state.vote_ref()).await;
        let vote = vote.map_err(|error| failed(error.to_string()))?;
        match epoch_of(&vote) {
            Some(epoch) if epoch.leader == self.own && !vote.committed => Ok(()),
            _ => Err(failed(format!(
                "this node did not become a candidate: its vote is {vote}"
            ))),
        }
    }

    /// Gives the lead up, by a vote in the next term for another member, which has not asked for it: whoever can is elected then, be
    /// it this one again. For a leader that nobody is bound to any more, whom openraft does not let stand. Whether it did.
    pub async fn step_down(&self, next: MemberId) -> bool {
        let term = self.status().term;
        let vote = Vote::new(term + 1, RaftNodeId::from(next));
        // Not the other's log: greater than any of this one's, so that only the vote counts.
        let last = LogId::new(CommittedLeaderId::new(term, RaftNodeId::from(self.own)), u64::MAX);
        let voted = self.vote(VoteRequest::new(vote, Some(last))).await;
        matches!(voted, Ok(GroupAnswer::Voted { is_granted: true, .. }))
    }

    /// Answers a message of openraft's on another member.
    ///
    /// # Errors
    /// [`NoAnswer`].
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
                // To its end even if nobody waits for the answer: what comes of an allowed vote must be recorded.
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

    /// Puts a snapshot that is staged into the place of what this member has.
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
            // With what this node has voted for, so that the candidate does not go on below it.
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
            // Read after the vote was asked for: from then on it counts as given.
            floor: self.policy.floor(),
        })
    }

    /// Ends this node's part in the group. Whether it has ended; it is waited for no longer than some seconds.
    pub async fn stop(&self) -> bool {
        // An error of openraft's means that it has ended before.
        let ended = tokio::time::timeout(Duration::from_secs(5), self.raft.shutdown()).await;
        ended.is_ok()
    }
}
