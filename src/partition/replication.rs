//! How an entry becomes durable in its region: the only node writes it at once; several agree on it first, through the raft group of the
//! partition (decision 0018). Nothing else in this folder knows which of both it is.
//!
//! One proposal is open at a time. While it is, nothing else is built; entries that others have proposed are applied all the same, since
//! they come after what the open one rests on only when it never takes effect.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::model::agreement::{Epoch, MemberId, OpenProposal, ProposalId, Resolution, takes_effect};
use crate::model::entry::{Entry, RowsStep};
use crate::model::hlc::Hlc;
use crate::model::raft::RaftIndex;
use crate::partition::engine::{Command, InFlight};
use crate::partition::message::Arrived;
use crate::ports::error_chain;
use crate::ports::store::Durability;
use crate::raft::{Agreed, Group, NotApplied};
use crate::wire::group::{Proposal, decode_entry, encode_entry};
use crate::wire::raft::{StoredEntry, StoredPayload};

/// This node leads the partition's group.
#[derive(Debug, Clone)]
pub struct Leadership {
    pub epoch: Epoch,
    /// Stamps must be greater: earlier leaders may have promised so much.
    pub floor: Hlc,
    pub group: Group,
}

/// What becomes of entries that were agreed on.
pub type WhenApplied = oneshot::Sender<Result<(), NotApplied>>;

/// How the region of a partition comes to have an entry.
pub(super) enum Replication {
    /// This node has it to itself.
    Solo,
    /// It is one of several.
    Raft(Box<RaftMember>),
}

/// Whether an entry may be built.
pub(super) enum Readiness {
    Ready,
    /// Something comes first; so it is while this node is about to lead.
    Busy,
    /// Another node builds them.
    NotLeader,
}

/// A node in the raft group of a partition.
pub(super) struct RaftMember {
    own: MemberId,
    /// Of this process: others number their proposals, too.
    boot_id: u64,
    leadership: Option<Leadership>,
    /// The number of the entry with which this leadership begins.
    pub(super) barrier: Option<u64>,
    /// That entry was applied: everything before it was, too.
    is_serving: bool,
    /// The number of the last proposal.
    proposals: u64,
    pub(super) open: OpenProposal<InFlight>,
    /// What was agreed on and is not in the rows yet, and who waits for that.
    pub(super) agreed: VecDeque<Agreed>,
    when_applied: Option<WhenApplied>,
    /// The last entry that is in the rows.
    pub(super) applied: Option<RaftIndex>,
    /// A snapshot that waits until nothing else is on its way to the disk.
    pub(super) snapshot: Option<(Arrived, WhenApplied)>,
    /// Who waits for the one that is being put into its place.
    installing: Option<WhenApplied>,
    /// The copy is being given up: nothing is written any more.
    pub(super) has_left: bool,
    /// Who waits until nothing is on its way to the disk any more.
    pub(super) left: Option<oneshot::Sender<()>>,
}

/// What an entry that was agreed on is to this node.
pub(super) struct Committed {
    /// It is in the rows already: a write of unknown outcome may have turned out to be there.
    pub(super) is_applied: bool,
    /// This node's leadership begins with it.
    pub(super) is_barrier: bool,
    /// What this node has built and proposed, if it is that.
    pub(super) own: Option<InFlight>,
    /// What this node has proposed is not in the log, and never will be.
    pub(super) lost: Option<InFlight>,
    /// What others repeat; nothing where it takes no effect.
    pub(super) entry: Option<Bytes>,
}

impl Replication {
    pub(super) fn new(context: &NodeContext) -> Self {
        let membership = context.membership.as_ref();
        membership.map_or(Self::Solo, |membership| Self::of_member(membership.own, context))
    }

    pub(super) fn of_member(own: MemberId, context: &NodeContext) -> Self {
        Self::Raft(Box::new(RaftMember {
            own,
            boot_id: context.boot_id,
            leadership: None,
            barrier: None,
            is_serving: false,
            // From somewhere on: an actor before this one may have some in the log.
            proposals: context.entropy.next_u64() / 2,
            open: OpenProposal::default(),
            agreed: VecDeque::new(),
            when_applied: None,
            applied: None,
            snapshot: None,
            installing: None,
            has_left: false,
            left: None,
        }))
    }

    /// This node's part in the group; none where there is no group.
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

    /// Whether this node decides what becomes of the partition; the only one does when all of it is there.
    pub(super) fn is_in_charge(&self, is_whole: bool) -> bool {
        match self {
            Self::Solo => is_whole,
            Self::Raft(member) => member.is_serving,
        }
    }

    /// Returns the epoch in which this node leads the Raft group, if it does.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Solo => None,
            Self::Raft(member) => member.leadership.as_ref().map(|leadership| leadership.epoch),
        }
    }

    /// Whether something that this node has proposed has no outcome yet.
    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Raft(member) if member.open.is_open())
    }

    /// Whether entries or a snapshot wait to be put into the rows.
    pub(super) fn has_work(&self) -> bool {
        matches!(self, Self::Raft(member) if !member.agreed.is_empty() || member.snapshot.is_some())
    }

    /// Whether something was agreed on, or may have been, that is not in the rows; `is_writing` says that some of it is on its way.
    pub(super) fn is_behind(&self, is_writing: bool) -> bool {
        matches!(self, Self::Raft(member) if is_writing || member.is_behind())
    }

    /// Whether other nodes may have agreed on what never came here. Where there are none, the rows are all there is.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, Self::Raft(_))
    }

    pub(super) fn has_left(&self) -> bool {
        matches!(self, Self::Raft(member) if member.has_left)
    }

    /// Has the region agree on an entry: it goes on when it may be written, and breaks with what must be proposed first. Also what changes
    /// nothing is proposed: whoever was deposed without knowing must not answer from what it has.
    pub(super) fn replicate(&mut self, entry: InFlight) -> ControlFlow<Command, InFlight> {
        match self {
            Self::Solo => ControlFlow::Continue(entry),
            Self::Raft(member) => {
                let encoded = encode_entry(&entry.built.entry);
                let (epoch, command) = member.propose(Some(encoded.into()));
                let number = ProposalId(member.proposals);
                member.open.proposed(number, epoch, entry);
                ControlFlow::Break(command)
            }
        }
    }

    /// How an entry is written. What a group has agreed on is on the disks of a majority, in its log, and is applied again after a crash:
    /// the rows need not wait for the disk. Cuts of that log come behind them in the same write-ahead log, so that they are not there
    /// without them. What is only kept aside is asked for anew after a crash.
    pub(super) fn durability(&self, entry: &Entry) -> Durability {
        match self {
            Self::Solo if !matches!(entry.rows, Some(RowsStep::Stage { .. })) => Durability::Synced,
            _ => Durability::Deferred,
        }
    }

    /// State and digest were read from the store, where nothing is that has not been agreed on, and entries up to this one are.
    pub(super) fn note_read(&mut self, applied: Option<RaftIndex>) {
        if let Some(member) = self.member() {
            member.applied = applied;
        }
        self.note_digest_read();
    }

    /// The digest was: what is proposed is not in it any more.
    pub(super) fn note_digest_read(&mut self) {
        if let Some(member) = self.member()
            && let Some(open) = member.open.open()
        {
            open.is_outdated = true;
        }
    }
}

impl RaftMember {
    fn is_behind(&self) -> bool {
        self.open.is_open() || !self.agreed.is_empty()
    }

    fn propose(&mut self, entry: Option<Bytes>) -> (Epoch, Command) {
        let Leadership { epoch, group, .. } = self.leadership.clone().expect("only leaders propose");
        self.proposals += 1;
        let proposal = Proposal {
            epoch,
            boot_id: self.boot_id,
            number: self.proposals,
            entry,
        };
        (epoch, Command::Propose(proposal, group))
    }

    /// This node leads from now on, or does not any more. Gives the entry with which a leadership begins.
    pub(super) fn lead(&mut self, leadership: Option<Leadership>) -> Command {
        (self.is_serving, self.barrier) = (false, None);
        self.leadership = leadership;
        if self.leadership.is_none() {
            return Command::Wait;
        }
        let (_, command) = self.propose(None);
        self.barrier = Some(self.proposals);
        command
    }

    /// Takes writes and answers reads from here on. In which epoch, if this node still leads.
    pub(super) fn serve(&mut self) -> Option<Epoch> {
        self.is_serving = self.leadership.is_some();
        self.leadership.as_ref().map(|leadership| leadership.epoch)
    }

    pub(super) fn agree(&mut self, entries: Vec<Agreed>, done: WhenApplied) {
        self.agreed = entries.into();
        self.when_applied = Some(done);
    }

    /// The next of them; when there is none, the group is told so.
    pub(super) fn next(&mut self) -> Option<Agreed> {
        let next = self.agreed.pop_front();
        if next.is_none()
            && let Some(done) = self.when_applied.take()
        {
            let _ = done.send(Ok(()));
        }
        next
    }

    /// Takes the next of them, if it is wanted and may be applied together with the one before: it is the entry of another node, and tells
    /// nothing about a proposal or a leadership of this one. Any other is left for [`Self::committed`], also one that cannot be read.
    pub(super) fn take_following(
        &mut self,
        before: RaftIndex,
        is_wanted: impl FnOnce(&Entry) -> bool,
    ) -> Option<(Agreed, Entry)> {
        let next = &self.agreed.front()?.entry;
        if self.open.is_open() || next.id.index.0 != before.0 + 1 {
            return None;
        }
        let bytes = proposal_of(next, epoch_of(next)).ok()??.entry?;
        let entry = decode_entry(&bytes).ok().filter(is_wanted)?;
        Some((self.agreed.pop_front()?, entry))
    }

    /// What was agreed on cannot be applied: the group ends.
    pub(super) fn fail(&mut self, why: &str) {
        self.agreed.clear();
        if let Some(done) = self.when_applied.take() {
            let _ = done.send(Err(NotApplied(why.to_owned())));
        }
    }

    /// Takes the snapshot that is to be put into its place now, if there is one.
    pub(super) fn take_snapshot(&mut self) -> Option<Arrived> {
        let (snapshot, done) = self.snapshot.take()?;
        // `<=`: entries that have come meanwhile, from another leader maybe, have brought as much. What openraft has heard to be
        // applied must not go.
        if snapshot.upto <= self.applied {
            let _ = done.send(Ok(()));
            return None;
        }
        self.installing = Some(done);
        Some(snapshot)
    }

    /// The snapshot is in its place, or could not be put there.
    pub(super) fn installed(&mut self, result: Result<(), String>) {
        if let Some(done) = self.installing.take() {
            let _ = done.send(result.map_err(NotApplied));
        }
    }

    /// Looks at an entry that was agreed on. An error says why it cannot be applied.
    pub(super) fn committed(&mut self, entry: &StoredEntry) -> Result<Committed, String> {
        let index = entry.id.index;
        let logged_in = epoch_of(entry);
        let proposal = proposal_of(entry, logged_in)?;
        let is_own =
            |proposal: &&Proposal| proposal.boot_id == self.boot_id && proposal.epoch.leader == self.own;
        let number = proposal.as_ref().filter(is_own).map(|proposal| proposal.number);
        let mut committed = Committed {
            is_applied: self.applied.is_some_and(|applied| index <= applied),
            is_barrier: number.is_some() && number == self.barrier,
            own: None,
            lost: None,
            entry: proposal.and_then(|proposal| proposal.entry),
        };
        if committed.is_applied {
            return Ok(committed);
        }
        let due = self.applied.map_or(0, |applied| applied.0 + 1);
        if index.0 != due {
            return Err(format!("entry {due} is missing, found entry {index} instead"));
        }
        let resolved = logged_in.and_then(|epoch| self.open.applied(epoch, number.map(ProposalId)));
        match resolved {
            Some((own, Resolution::Made)) => committed.own = Some(own),
            Some((lost, Resolution::NeverMade)) => committed.lost = Some(lost),
            // Whatever this process has proposed before in this leadership is in the log before its beginning, or nowhere.
            None if committed.is_barrier => committed.lost = self.open.close(),
            None => {}
        }
        Ok(committed)
    }
}

fn epoch_of(entry: &StoredEntry) -> Option<Epoch> {
    let leader = entry.id.leader.member()?;
    let term = entry.id.term.0;
    Some(Epoch { term, leader })
}

/// The proposal that an entry carries, if it takes effect.
fn proposal_of(entry: &StoredEntry, logged_in: Option<Epoch>) -> Result<Option<Proposal>, String> {
    let StoredPayload::Proposal(bytes) = &entry.payload else {
        return Ok(None);
    };
    let proposal = Proposal::decode(bytes).map_err(|error| error_chain(&error))?;
    let has_effect = logged_in.is_some_and(|epoch| takes_effect(proposal.epoch, epoch));
    Ok(has_effect.then_some(proposal))
}
