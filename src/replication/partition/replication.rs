//! Makes entries durable within a region. A single-node region writes entries directly. A
//! multi-node region first commits them through the partition's Raft group (decision 0018). The
//! rest of the partition code is independent of the mode.
//!
//! At most one proposal is pending at a time, and no other entry is built until it resolves.
//! Entries proposed by other nodes are still applied in the meantime. This is safe: if such an
//! entry changes the state that the pending proposal was built on, that proposal never takes
//! effect.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::group::{PartitionProposal, decode_entry, encode_entry};
use atoll_core::model::consensus::{
    LeaderEpoch, MemberId, OpenProposal, ProposalId, ProposalResolution, RaftIndex,
};
use atoll_core::model::partitions::{Entry, ResyncStep};
use atoll_runtime::env::Entropy;
use atoll_runtime::env::store::Durability;
use bytes::Bytes;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::partition::apply_queue::ApplyQueue;
use crate::partition::entry::{InFlight, PartitionCommand};
use crate::partition::message::{AppliedSender, Leadership, ReceivedSnapshot};
use crate::raft::{CommittedEntry, RaftApplyError};

/// Replication mode of a partition within its region.
pub(super) enum Replication {
    /// This node has the only replica.
    Solo,
    /// This node is a member of a Raft group.
    Raft(Box<RaftMember>),
}

/// Whether a new entry can be built.
pub(super) enum Readiness {
    Ready,
    /// Earlier work must finish first, or this node is still taking over as leader.
    Busy,
    /// This node is not the leader.
    NotLeader,
}

/// This node's state as a member of a partition's Raft group.
pub(super) struct RaftMember {
    local_id: MemberId,
    /// Distinguishes this process's proposal numbers from those of other processes.
    boot_id: u64,
    leadership: Option<Leadership>,
    /// Proposal number of the barrier entry that starts the current leadership.
    pub(super) barrier: Option<u64>,
    /// Whether the barrier entry, and therefore every earlier entry, has been applied.
    is_serving: bool,
    /// Number of the most recent proposal.
    proposals: u64,
    pub(super) pending_proposal: OpenProposal<InFlight>,
    /// Committed entries that have not been applied yet.
    pub(super) apply_queue: Arc<ApplyQueue>,
    /// Whether the engine is running on a sender's thread, which other partitions may depend on.
    pub(super) is_inline: bool,
    /// Index of the last applied entry.
    pub(super) applied: Option<RaftIndex>,
    /// Snapshot to install once no write is in flight.
    pub(super) snapshot: Option<(ReceivedSnapshot, AppliedSender)>,
    /// Completion channel and staging lock of the snapshot being installed.
    installing: Option<(AppliedSender, Arc<OwnedMutexGuard<()>>)>,
    /// Set when the replica is being removed. Prevents further writes.
    pub(super) has_left: bool,
    /// Notified during replica removal once no write is in flight.
    pub(super) left_tx: Option<oneshot::Sender<()>>,
}

/// The effect of a committed entry on this node.
pub(super) struct CommitEffect {
    /// Whether the entry has already been applied. This happens if the partition is ahead of the
    /// group's checkpoint, or if a store write with an unknown outcome succeeded.
    pub(super) is_applied: bool,
    /// Whether the entry starts this node's leadership.
    pub(super) is_barrier: bool,
    /// The locally built entry, if this node proposed it.
    pub(super) local: Option<InFlight>,
    /// A local proposal that is not in the log and never will be.
    pub(super) lost: Option<InFlight>,
    /// The encoded entry for followers to replay. `None` if it has no effect.
    pub(super) entry: Option<Bytes>,
}

impl Replication {
    pub(super) fn for_member(
        local_id: MemberId,
        boot_id: u64,
        entropy: &dyn Entropy,
        apply_queue: &Arc<ApplyQueue>,
    ) -> Self {
        Self::Raft(Box::new(RaftMember {
            local_id,
            boot_id,
            leadership: None,
            barrier: None,
            is_serving: false,
            // Start at a random number, because the log may contain proposals from a previous actor
            // in this process.
            proposals: entropy.next_u64() / 2,
            pending_proposal: OpenProposal::default(),
            apply_queue: Arc::clone(apply_queue),
            is_inline: false,
            applied: None,
            snapshot: None,
            installing: None,
            has_left: false,
            left_tx: None,
        }))
    }

    /// Returns the Raft member state, or `None` in single-node mode.
    pub(super) fn member(&mut self) -> Option<&mut RaftMember> {
        match self {
            Self::Solo => None,
            Self::Raft(member) => Some(member),
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        match self {
            Self::Solo => Readiness::Ready,
            Self::Raft(member) if member.leadership.is_none() => Readiness::NotLeader,
            Self::Raft(member) if !member.is_serving || member.is_behind() => Readiness::Busy,
            Self::Raft(_) => Readiness::Ready,
        }
    }

    /// Returns whether this node leads the partition and is ready to serve requests. In single-node
    /// mode, it is enough that the partition's data is complete.
    pub(super) fn is_serving_leader(&self, is_complete: bool) -> bool {
        match self {
            Self::Solo => is_complete,
            Self::Raft(member) => member.is_serving,
        }
    }

    /// Returns the epoch in which this node leads the Raft group, if it does.
    pub(super) fn epoch(&self) -> Option<LeaderEpoch> {
        self.leadership().map(|leadership| leadership.epoch)
    }

    pub(super) fn leadership(&self) -> Option<&Leadership> {
        match self {
            Self::Solo => None,
            Self::Raft(member) => member.leadership.as_ref(),
        }
    }

    /// Returns the index of the last applied Raft entry, if any.
    pub(super) fn applied(&self) -> Option<RaftIndex> {
        match self {
            Self::Solo => None,
            Self::Raft(member) => member.applied,
        }
    }

    /// Returns whether a local proposal is awaiting its outcome.
    pub(super) fn has_pending_proposal(&self) -> bool {
        matches!(self, Self::Raft(member) if member.pending_proposal.is_open())
    }

    /// Returns whether a snapshot is waiting to be installed.
    pub(super) fn has_snapshot(&self) -> bool {
        matches!(self, Self::Raft(member) if member.snapshot.is_some())
    }

    /// Returns whether there may be committed entries that are not applied yet.
    pub(super) fn is_behind(&self) -> bool {
        matches!(self, Self::Raft(member) if member.is_behind())
    }

    /// Returns whether the partition is replicated through Raft. If so, other nodes may have
    /// committed entries that this node never received. In single-node mode, the local rows are
    /// authoritative.
    pub(super) fn is_replicated(&self) -> bool {
        matches!(self, Self::Raft(_))
    }

    pub(super) fn has_left(&self) -> bool {
        matches!(self, Self::Raft(member) if member.has_left)
    }

    /// Replicates an entry within the region. Returns `Continue` if the entry can be written now,
    /// or `Break` with the proposal to submit first.
    ///
    /// Entries that change nothing are also proposed, so that a deposed leader cannot respond from
    /// stale state.
    pub(super) fn replicate(&mut self, entry: InFlight) -> ControlFlow<PartitionCommand, InFlight> {
        match self {
            Self::Solo => ControlFlow::Continue(entry),
            Self::Raft(member) => {
                let encoded = encode_entry(&entry.built.entry);
                let (epoch, command) = member.propose(Some(encoded.into()));
                let number = ProposalId(member.proposals);
                member.pending_proposal.on_proposed(number, epoch, entry);
                ControlFlow::Break(command)
            }
        }
    }

    /// Returns the durability required to write `entry`.
    ///
    /// The rows of a committed Raft entry need no fsync, because the entry is durable in a majority
    /// of the logs and is replayed after a crash. A Raft log truncation is written after the rows
    /// to the same write-ahead log, so it survives a crash only if the rows do. Rows staged by a
    /// resync need no fsync either, because they are fetched again after a crash.
    pub(super) fn durability(&self, entry: &Entry) -> Durability {
        match self {
            Self::Solo if !matches!(entry.resync_step, Some(ResyncStep::Stage { .. })) => Durability::Synced,
            _ => Durability::Deferred,
        }
    }

    /// Records that the state and digest were reloaded from the store, which contains exactly the
    /// committed entries up to `applied`.
    pub(super) fn on_state_reloaded(&mut self, applied: Option<RaftIndex>) {
        if let Some(member) = self.member() {
            member.applied = applied;
            member.apply_queue.on_loaded(applied);
        }
        self.on_digest_reloaded();
    }

    /// Records that the digest was reloaded and no longer includes the pending proposal.
    pub(super) fn on_digest_reloaded(&mut self) {
        if let Some(member) = self.member()
            && let Some(open) = member.pending_proposal.state_mut()
        {
            open.is_outdated = true;
        }
    }
}

impl RaftMember {
    fn is_behind(&self) -> bool {
        self.pending_proposal.is_open() || self.applied < self.apply_queue.last()
    }

    fn propose(&mut self, entry: Option<Bytes>) -> (LeaderEpoch, PartitionCommand) {
        let epoch = self.leadership.as_ref().expect("only leaders propose").epoch;
        self.proposals += 1;
        let number = self.proposals;
        (
            epoch,
            PartitionCommand::Propose(PartitionProposal { number, entry }),
        )
    }

    /// Handles gaining or losing leadership. For a new leader, returns the command that proposes
    /// the barrier entry.
    pub(super) fn set_leadership(&mut self, leadership: Option<Leadership>) -> PartitionCommand {
        self.is_serving = false;
        self.barrier = None;
        self.leadership = leadership;
        if self.leadership.is_none() {
            return PartitionCommand::Wait;
        }
        let (_, command) = self.propose(None);
        self.barrier = Some(self.proposals);
        command
    }

    /// Starts serving reads and writes. Returns the epoch, or `None` if this node is no longer the
    /// leader.
    pub(super) fn start_serving(&mut self) -> Option<LeaderEpoch> {
        self.is_serving = self.leadership.is_some();
        self.leadership.as_ref().map(|leadership| leadership.epoch)
    }

    /// Returns the number of this partition's proposal in `entry`, if this process proposed it.
    fn local_number(&self, entry: &CommittedEntry) -> Option<u64> {
        let (batch, proposal) = self.apply_queue.proposal_in(entry)?;
        (batch.boot_id == self.boot_id && batch.epoch.leader == self.local_id).then_some(proposal.number)
    }

    /// Returns whether `entry` commits the pending proposal, and its rows need no rebuilding.
    pub(super) fn is_prebuilt(&mut self, entry: &CommittedEntry) -> bool {
        self.is_serving
            && self.local_number(entry) == Some(self.proposals)
            && self
                .pending_proposal
                .state_mut()
                .is_some_and(|open| !open.is_outdated)
    }

    /// Returns the queued entry after `previous` if it passes `is_wanted` and can be applied in the
    /// same batch. An entry can be batched only if it affects neither a local proposal nor local
    /// leadership. All other entries, including undecodable ones, are left for
    /// [`Self::classify_committed`].
    pub(super) fn next_batchable(
        &self,
        previous: RaftIndex,
        is_wanted: impl FnOnce(&Entry) -> bool,
    ) -> Option<(Arc<CommittedEntry>, Entry)> {
        if self.pending_proposal.is_open() {
            return None;
        }
        let next = self.apply_queue.after(previous)?;
        let (_, proposal) = self.apply_queue.proposal_in(&next)?;
        let entry = decode_entry(proposal.entry.as_ref()?).ok().filter(is_wanted)?;
        Some((next, entry))
    }

    /// Rejects the snapshot that is waiting to be installed, if any.
    pub(super) fn reject_snapshot(&mut self, reason: &str) {
        if let Some((_, done)) = self.snapshot.take() {
            let _ = done.send(Err(RaftApplyError(reason.to_owned())));
        }
    }

    /// Takes the pending snapshot, if it still needs to be installed.
    pub(super) fn take_snapshot(&mut self) -> Option<ReceivedSnapshot> {
        let (snapshot, done) = self.snapshot.take()?;
        // Entries received in the meantime, possibly from another leader, already cover the
        // snapshot. Applied entries must not be rolled back.
        if snapshot.last_index <= self.applied {
            let _ = done.send(Ok(()));
            return None;
        }
        self.installing = Some((done, Arc::clone(&snapshot.staging)));
        Some(snapshot)
    }

    /// Reports the result of installing a snapshot.
    pub(super) fn finish_install(&mut self, result: Result<(), String>) {
        if let Some((done, _)) = self.installing.take() {
            let _ = done.send(result.map_err(RaftApplyError));
        }
    }

    /// Determines the effect of a committed entry on this node.
    pub(super) fn classify_committed(&mut self, entry: &CommittedEntry) -> CommitEffect {
        let index = entry.applied.index;
        let number = self.local_number(entry);
        let proposal = self.apply_queue.proposal_in(entry);
        let mut committed = CommitEffect {
            is_applied: self.applied.is_some_and(|applied| index <= applied),
            is_barrier: number.is_some() && number == self.barrier,
            local: None,
            lost: None,
            entry: proposal.and_then(|(_, proposal)| proposal.entry.clone()),
        };
        if committed.is_applied {
            return committed;
        }
        let resolved = entry
            .epoch
            .and_then(|epoch| self.pending_proposal.on_applied(epoch, number.map(ProposalId)));
        match resolved {
            Some((local, ProposalResolution::Applied)) => committed.local = Some(local),
            Some((lost, ProposalResolution::NeverApplied)) => committed.lost = Some(lost),
            // An earlier proposal from this process either precedes the barrier in the log or is
            // lost.
            None if committed.is_barrier => committed.lost = self.pending_proposal.close(),
            None => {}
        }
        committed
    }
}
