//! What a partition hears of its raft group (decision 0018): who leads, what was agreed on, and when this node's copy comes or goes.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::context::errors::RegionError;
use crate::model::entry::Entry;
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};
use crate::model::raft::{RaftIndex, RaftNodeId, Term};
use crate::partition::engine::{Command, InFlight, PartitionEngine, Waiting};
use crate::partition::recovery::Trouble;
use crate::partition::replication::{Leadership, RaftMember};
use crate::ports::error_chain;
use crate::ports::store::Family;
use crate::raft::{Agreed, NotApplied};
use crate::storage::partition::{
    BuiltEntry, EntryBuilder, EntryError, ReadError, StoredRows, is_filled, read_drop, read_value,
};
use crate::wire::group::decode_entry;
use crate::wire::keys::raft;
use crate::wire::messages::RewindReason;
use crate::wire::raft::{decode_applied, encode_applied};

const LEFT: &str = "this node is dropping its replica";
const LED_ANEW: &str = "the partition's leadership has changed";
const ANOTHER_LEADS: &str = "another node leads the partition";

/// A copy as the store has it.
#[derive(Default)]
pub(super) struct StoredCopy {
    /// The last entry of the group that is in the rows.
    pub(super) applied: Option<RaftIndex>,
    /// The rows are no older than the day on which this node became a member of the group.
    pub(super) is_whole: bool,
    /// The region has what the others had when it began.
    pub(super) is_filled: bool,
}

/// Looks at a copy. A node that has bootstrapped its region has had all of it from the beginning, when there was nothing.
pub(super) fn read_copy(context: &NodeContext, partition: PartitionId) -> Result<StoredCopy, ReadError> {
    let store = context.store.as_ref();
    let dropped = read_drop(store, partition)?;
    if dropped.is_some_and(|dropped| dropped.is_under_way) {
        return Ok(StoredCopy {
            applied: None,
            is_whole: false,
            is_filled: true,
        });
    }
    let applied = read_value(store, Family::Raft, &raft::applied(partition), decode_applied)?;
    let is_whole = match (&context.membership, &applied) {
        (None, _) => true,
        // A member by what is applied has what there was when it became one.
        (Some(membership), Some(applied)) => {
            let own = RaftNodeId::from(membership.own);
            applied.members.nodes.contains_key(&own)
        }
        (Some(membership), None) => !membership.initial_members.is_empty() && dropped.is_none(),
    };
    Ok(StoredCopy {
        applied: applied.and_then(|applied| applied.last).map(|id| id.index),
        is_whole,
        // What this node does not have it cannot know.
        is_filled: !is_whole || is_filled(store, partition)?,
    })
}

impl PartitionEngine {
    pub(super) fn member(&mut self) -> &mut RaftMember {
        self.replication
            .member()
            .expect("only Raft members receive Raft messages")
    }

    /// Why nothing more is written here, if so.
    pub(super) fn ended(&self) -> Option<String> {
        let has_left = self.replication.has_left();
        self.stopped_because()
            .or_else(|| has_left.then(|| LEFT.to_owned()))
    }

    /// From now on the rows may be read, or may not.
    pub(super) fn show_copy(&mut self, is_whole: bool, is_filled: bool) {
        (self.is_whole, self.is_filled) = (is_whole, is_filled);
        self.context.groups.set_held(self.partition, is_whole);
        self.context.groups.set_filled(self.partition, is_filled);
        self.context.show_holding(self.partition);
    }

    /// This node leads from now on, or does not any more. Returns what a leader begins with.
    pub(super) fn led(&mut self, leadership: Option<Leadership>) -> Command {
        // Commits that wait for others are the next leader's business, as is maintenance. Who has sent them must hear of it: nobody
        // will acknowledge them.
        self.inbox.clear();
        let all = self.lanes.keys().copied().collect();
        self.rewind(&all, RewindReason::NotLeader, LED_ANEW);
        self.maintenance.refuse(&LED_ANEW);
        self.show_missing(None);
        if let Some(leadership) = &leadership {
            self.context.hybrid_clock.observe(leadership.floor);
        }
        let command = self.member().lead(leadership);
        if mutation::is_on(Mutation::SkipBarrier) {
            self.member().barrier = None;
            self.serve();
        }
        command
    }

    /// This leader takes writes and answers reads from here on.
    fn serve(&mut self) {
        // Whoever has led before may have kept other pieces aside.
        self.maintenance.staged = 0;
        let Some(epoch) = self.member().serve() else {
            return;
        };
        self.note_differing(false);
        self.context.groups.update(self.partition, |group| {
            let leads = (epoch.leader.node, Term(epoch.term));
            // Unless it was deposed meanwhile.
            group.is_serving = group.leader == Some(leads);
        });
    }

    /// The next entry that the group has agreed on, as a write; nothing when there is none, or the store must recover first.
    pub(super) fn next_agreed(&mut self) -> Option<Command> {
        self.replication.member()?;
        if let Some(why) = self.ended() {
            self.member().fail(&why);
            return None;
        }
        if self.trouble.is_some() {
            return None;
        }
        while let Some(agreed) = self.member().next() {
            match self.apply(agreed) {
                Ok(None) => {}
                Ok(command) => return command,
                Err(why) => {
                    self.stop(format!("failed to apply a committed Raft entry: {why}"));
                    self.member().fail(&why);
                    return None;
                }
            }
        }
        self.tell_drained();
        None
    }

    /// Applies an entry; nothing is to be done where it is in the rows already.
    fn apply(&mut self, agreed: Agreed) -> Result<Option<Command>, String> {
        let committed = self.member().committed(&agreed.entry)?;
        if committed.is_applied {
            // No write follows that would show that nothing waits any more.
            self.show_state();
            if committed.is_barrier {
                self.serve();
            }
            return Ok(None);
        }
        if let Some(lost) = committed.lost {
            // Its writes may be sent to the next leader.
            let error = self.not_leader();
            self.refuse(lost.waiting, &error, RewindReason::NotLeader, ANOTHER_LEADS);
            self.take_back();
            if self.trouble.is_some() {
                self.member().agreed.push_front(agreed);
                return Ok(Some(Command::GoOn));
            }
        }
        let mut agreed = vec![agreed];
        let mut entry = match committed.own {
            Some(own) if !own.is_outdated => own,
            own => {
                let entry = committed.entry.as_deref().map(decode_entry).transpose();
                let entry = entry.map_err(|error| error_chain(&error))?;
                let built = self.repeat(entry, &mut agreed);
                let mut entry =
                    InFlight::new(built.map_err(|error| error_chain(&error))?, Waiting::default());
                if let Some(own) = own {
                    entry.built.results = own.built.results;
                    entry.waiting = own.waiting;
                }
                entry
            }
        };
        let applied = encode_applied(&agreed[agreed.len() - 1].applied);
        let key = raft::applied(self.partition);
        entry.built.writes.put(Family::Raft, &key, &applied);
        (entry.agreed, entry.is_barrier) = (agreed, committed.is_barrier);
        Ok(Some(self.write(entry)))
    }

    /// Does what another node has built; nothing for an entry that carries nothing, or takes no effect. Those that wait behind it are done
    /// with it as far as can be, and added to `agreed`: state, usage and the mark of what is applied are written once for all.
    fn repeat(&mut self, first: Option<Entry>, agreed: &mut Vec<Agreed>) -> Result<BuiltEntry, EntryError> {
        if let Some(first) = &first {
            // After what most regions have is taken over, the next entry tells.
            self.note_differing(first.adopted.is_empty() && self.digest.root().short() != first.digest);
        }
        let takes_more = first.as_ref().is_some_and(Entry::has_only_commits);
        let (store, partition) = (Arc::clone(&self.context.store), self.partition);
        let store = store.as_ref();
        let rows = StoredRows { store, partition };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        let mut entry = first.unwrap_or_default();
        loop {
            for commit in &entry.commits {
                self.context.hybrid_clock.observe(commit.commit.last_hlc());
            }
            let (at, index) = (entry.at, agreed[agreed.len() - 1].entry.id.index);
            builder.repeat(entry)?;
            let is_wanted = |next: &Entry| takes_more && builder.has_room_for(next);
            let Some((next, following)) = self.member().take_following(index, is_wanted) else {
                return Ok(self.finish(builder, at));
            };
            agreed.push(next);
            entry = following;
        }
    }

    /// Whether the rows are those that the leader had before its next entry.
    fn note_differing(&self, differs: bool) {
        let (region, partition) = (self.context.identity.region, self.partition);
        let partitions = &self.context.partitions;
        if differs != partitions.read(partition, |view| view.differs_from_leader) {
            partitions.update(partition, |view| view.differs_from_leader = differs);
            if differs {
                tracing::error!(%region, %partition, "this replica has diverged from the partition leader, because of disk \
                     corruption on either node or a bug in Atoll");
            }
        }
    }

    /// An entry is in the rows.
    pub(super) fn note_agreed(&mut self, agreed: &Agreed, is_barrier: bool) {
        let index = agreed.entry.id.index;
        self.member().applied = Some(index);
        self.context
            .partitions
            .update(self.partition, |view| view.raft_applied = index);
        // Who is in the group has changed, maybe.
        if agreed.applied.members_from == Some(agreed.entry.id) {
            // What cannot be read is not shown.
            let copy = read_copy(&self.context, self.partition).unwrap_or_default();
            self.show_copy(copy.is_whole, copy.is_filled);
        }
        if is_barrier {
            self.serve();
        }
    }

    /// The snapshot that is to be put into its place now; nothing else is done meanwhile.
    pub(super) fn next_snapshot(&mut self) -> Option<Command> {
        if self.trouble.is_some() || self.replication.has_left() {
            return None;
        }
        let snapshot = self.replication.member()?.take_snapshot()?;
        self.begin_changing();
        Some(Command::Install(Box::new(move || snapshot.receiver.finish())))
    }

    /// What this node has proposed may have been agreed on, and nobody here can tell.
    pub(super) fn forget_proposed(&mut self, reason: &str) {
        if let Some(open) = self.member().open.close() {
            let error = RegionError::Unavailable {
                reason: reason.to_owned(),
                outcome_unknown: true,
            };
            self.refuse(open.waiting, &error, RewindReason::NotLeader, ANOTHER_LEADS);
        }
    }

    /// This node gives its copy up: nothing more is to be written here. Tells when nothing is on its way to the disk.
    pub(super) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.forget_proposed("this node is no longer a member of the partition's Raft group");
        let member = self.member();
        (member.has_left, member.left) = (true, Some(done));
        if let Some((_, done)) = member.snapshot.take() {
            let _ = done.send(Err(NotApplied(LEFT.to_owned())));
        }
        member.fail(LEFT);
        self.tell_left();
    }

    pub(super) fn tell_left(&mut self) {
        let is_writing = self.in_flight.is_some() || matches!(self.trouble, Some(Trouble::Installing));
        if !is_writing
            && let Some(member) = self.replication.member()
            && let Some(done) = member.left.take()
        {
            let _ = done.send(());
        }
    }

    /// The copy is gone, or stays after all: what the store has counts from now on.
    pub(super) fn go_on(&mut self, done: oneshot::Sender<()>) {
        let member = self.member();
        (member.has_left, member.left) = (false, None);
        self.reload();
        let _ = done.send(());
    }
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
