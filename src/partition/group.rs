//! Handles a partition's Raft events (decision 0018): leadership changes, committed entries, and
//! the installation or removal of the local replica.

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

/// Persisted status of the local replica.
#[derive(Default)]
pub(super) struct StoredCopy {
    /// Index of the last Raft entry applied to the rows.
    pub(super) applied: Option<RaftIndex>,
    /// Whether the rows are up to date at least to the point at which this node joined the Raft
    /// group.
    pub(super) is_whole: bool,
    /// Whether the region has completed its initial resync of this partition.
    pub(super) is_filled: bool,
}

/// Reads the status of the local replica. A node that bootstrapped its region starts with a
/// complete replica, because the partition was empty then.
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
        // A node that appears in the applied membership has applied everything up to its joining.
        (Some(membership), Some(applied)) => {
            let own = RaftNodeId::from(membership.own);
            applied.members.nodes.contains_key(&own)
        }
        (Some(membership), None) => !membership.initial_members.is_empty() && dropped.is_none(),
    };
    Ok(StoredCopy {
        applied: applied.and_then(|applied| applied.last).map(|id| id.index),
        is_whole,
        // An incomplete replica has no reliable resync marker.
        is_filled: !is_whole || is_filled(store, partition)?,
    })
}

impl PartitionEngine {
    pub(super) fn member(&mut self) -> &mut RaftMember {
        self.replication
            .member()
            .expect("only Raft members receive Raft messages")
    }

    /// Returns the reason that this replica no longer accepts writes, if any.
    pub(super) fn ended(&self) -> Option<String> {
        let has_left = self.replication.has_left();
        self.stopped_because()
            .or_else(|| has_left.then(|| LEFT.to_owned()))
    }

    /// Publishes the flags that determine whether the replica is readable.
    pub(super) fn show_copy(&mut self, is_whole: bool, is_filled: bool) {
        (self.is_whole, self.is_filled) = (is_whole, is_filled);
        self.context.groups.set_held(self.partition, is_whole);
        self.context.groups.set_filled(self.partition, is_filled);
        self.context.show_holding(self.partition);
    }

    /// Handles gaining or losing leadership. Returns the first command that a new leader must
    /// execute.
    pub(super) fn led(&mut self, leadership: Option<Leadership>) -> Command {
        // Buffered commits and queued maintenance are left to the next leader. Notify their
        // senders, which would otherwise never get an acknowledgment.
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

    /// Starts serving reads and writes as the leader.
    fn serve(&mut self) {
        // The previous leader may have staged different resync batches.
        self.maintenance.staged = 0;
        let Some(epoch) = self.member().serve() else {
            return;
        };
        self.note_differing(false);
        self.context.groups.update(self.partition, |group| {
            let leads = (epoch.leader.node, Term(epoch.term));
            // This node may have been deposed in the meantime.
            group.is_serving = group.leader == Some(leads);
        });
    }

    /// Returns the command that applies the next committed Raft entry. Returns `None` if no entry
    /// is queued or the store must recover first.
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

    /// Applies a committed Raft entry. Returns `None` if the entry is already applied.
    fn apply(&mut self, agreed: Agreed) -> Result<Option<Command>, String> {
        let committed = self.member().committed(&agreed.entry)?;
        if committed.is_applied {
            // No write follows, so publish now that the entry is no longer pending.
            self.show_state();
            if committed.is_barrier {
                self.serve();
            }
            return Ok(None);
        }
        if let Some(lost) = committed.lost {
            // The proposal was not committed, so its writes can be retried on the next leader.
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

    /// Replays an entry built by the leader. `first` is `None` for a Raft entry that is empty or
    /// has no effect.
    ///
    /// Subsequent committed entries are batched with it where possible and appended to `agreed`, so
    /// that the state, usage and applied index are written once.
    fn repeat(&mut self, first: Option<Entry>, agreed: &mut Vec<Agreed>) -> Result<BuiltEntry, EntryError> {
        if let Some(first) = &first {
            // An entry that adopts the majority's rows may fix a mismatch, so defer the comparison
            // to the next entry.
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

    /// Records whether the local digest differs from the leader's digest before the same entry.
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

    /// Records that a committed Raft entry has been applied.
    pub(super) fn note_agreed(&mut self, agreed: &Agreed, is_barrier: bool) {
        let index = agreed.entry.id.index;
        self.member().applied = Some(index);
        self.context
            .partitions
            .update(self.partition, |view| view.raft_applied = index);
        // The entry may have changed the membership.
        if agreed.applied.members_from == Some(agreed.entry.id) {
            // On a read error, treat the replica as unavailable.
            let copy = read_copy(&self.context, self.partition).unwrap_or_default();
            self.show_copy(copy.is_whole, copy.is_filled);
        }
        if is_barrier {
            self.serve();
        }
    }

    /// Returns the command to install a pending snapshot, if any. All other work is blocked during
    /// the install.
    pub(super) fn next_snapshot(&mut self) -> Option<Command> {
        if self.trouble.is_some() || self.replication.has_left() {
            return None;
        }
        let snapshot = self.replication.member()?.take_snapshot()?;
        self.begin_changing();
        Some(Command::Install(Box::new(move || snapshot.receiver.finish())))
    }

    /// Fails the outstanding proposal with an unknown outcome, because this node can no longer
    /// determine whether it was committed.
    pub(super) fn forget_proposed(&mut self, reason: &str) {
        if let Some(open) = self.member().open.close() {
            let error = RegionError::Unavailable {
                reason: reason.to_owned(),
                outcome_unknown: true,
            };
            self.refuse(open.waiting, &error, RewindReason::NotLeader, ANOTHER_LEADS);
        }
    }

    /// Stops all writes so that the replica can be dropped. Signals `done` once no write is in
    /// flight.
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

    /// Resumes from the stored state after a replica drop has completed or been canceled.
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
