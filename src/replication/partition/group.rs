//! Handles a partition's Raft events (decision 0018): leadership changes, committed entries, and
//! the installation or removal of the local replica.

use std::sync::Arc;

use atoll_core::format::RewindReason;
use atoll_core::format::group::decode_entry;
use atoll_core::format::keys::raft;
use atoll_core::format::raft::decode_applied;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::consensus::{RaftIndex, RaftNodeId, Term};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::Entry;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::Family;
use atoll_storage::partition::{
    BuiltEntry, EntryBuilder, EntryError, ReadError, StoredRows, is_synced, read_drop, read_value,
};
use tokio::sync::oneshot;

use crate::partition::engine::{BlockReason, PartitionEngine};
use crate::partition::entry::{InFlight, PartitionCommand, Waiters};
use crate::partition::message::Leadership;
use crate::partition::replication::RaftMember;
use crate::partition::services::EngineServices;
use crate::raft::CommittedEntry;

const DROPPING_REPLICA: &str = "this node is dropping its replica";
const LEADERSHIP_CHANGED: &str = "the partition's leadership has changed";
const NOT_LEADER: &str = "another node leads the partition";

/// Persisted status of the local replica.
#[derive(Default)]
pub(super) struct StoredReplica {
    /// Index of the last Raft entry applied to the rows.
    pub(super) applied: Option<RaftIndex>,
    /// Whether this replica has applied all Raft entries up to the point at which this node joined
    /// the Raft group.
    pub(super) is_complete: bool,
    /// Whether the region has completed its initial resync of this partition.
    pub(super) is_synced: bool,
}

/// Reads the status of the local replica. A node that bootstrapped its region starts with a
/// complete replica, because the partition was empty then.
pub(super) fn read_replica(
    services: &EngineServices,
    partition: PartitionId,
) -> Result<StoredReplica, ReadError> {
    let store = services.store();
    let dropped = read_drop(store, partition)?;
    if dropped.is_some_and(|dropped| dropped.is_in_progress) {
        return Ok(StoredReplica {
            applied: None,
            is_complete: false,
            is_synced: true,
        });
    }
    let applied = read_value(store, Family::Raft, &raft::applied(partition), decode_applied)?;
    let is_complete = match (&services.membership, &applied) {
        (None, _) => true,
        // A node that appears in the applied membership has applied everything up to its joining.
        (Some(membership), Some(applied)) => {
            let local = RaftNodeId::from(membership.local);
            applied.members.nodes.contains_key(&local)
        }
        (Some(membership), None) => !membership.initial_members.is_empty() && dropped.is_none(),
    };
    Ok(StoredReplica {
        applied: applied.and_then(|applied| applied.last).map(|id| id.index),
        is_complete,
        // An incomplete replica has no reliable resync marker.
        is_synced: !is_complete || is_synced(store, partition)?,
    })
}

impl PartitionEngine {
    pub(super) fn member(&mut self) -> &mut RaftMember {
        self.replication
            .member()
            .expect("only Raft members receive Raft messages")
    }

    /// Returns the reason that this replica no longer accepts writes, if any.
    pub(super) fn closed_reason(&self) -> Option<String> {
        let has_left = self.replication.has_left();
        self.stop_reason()
            .or_else(|| has_left.then(|| DROPPING_REPLICA.to_owned()))
    }

    /// Publishes the flags that determine whether the replica is readable.
    pub(super) fn publish_replica_status(&self) {
        if self.is_complete {
            self.services.groups.mark_complete(self.partition);
        } else {
            self.services.groups.mark_incomplete(self.partition);
        }
        self.services.groups.set_resynced(self.partition, self.is_synced);
        self.services
            .partitions
            .publish_residency(self.partition, &self.services.groups);
    }

    /// Handles gaining or losing leadership. Returns the first command that a new leader must
    /// execute.
    pub(super) fn on_leadership_change(&mut self, leadership: Option<Leadership>) -> PartitionCommand {
        // Buffered commits and queued maintenance are left to the next leader. Notify their
        // senders, which would otherwise never get an acknowledgment.
        self.inbox.clear();
        let all = self.lanes.keys().copied().collect();
        self.rewind(&all, RewindReason::NotLeader, LEADERSHIP_CHANGED);
        self.maintenance.reject(&LEADERSHIP_CHANGED);
        self.publish_missing(None);
        self.withdraw_proposal();
        if let Some(leadership) = &leadership {
            self.services.hybrid_clock.observe(leadership.floor);
        }
        let command = self.member().set_leadership(leadership);
        inject_bug!(SkipBarrier, {
            self.member().barrier = None;
            self.serve();
        });
        command
    }

    /// Rejects the pending proposal as retryable if the group has not submitted it to the log. The
    /// rollback is left to [`Self::next_committed`], because a write may be in flight.
    fn withdraw_proposal(&mut self) {
        let leadership = self.replication.leadership();
        let withdrawn = leadership.and_then(|leadership| leadership.group.withdraw(self.partition));
        if withdrawn.is_some_and(|proposal| proposal.entry.is_some())
            && let Some(open) = self.member().pending_proposal.state_mut()
        {
            open.is_withdrawn = true;
            let waiters = std::mem::take(&mut open.waiters);
            self.reject(waiters, &self.not_leader(), RewindReason::NotLeader, NOT_LEADER);
        }
    }

    /// Starts serving reads and writes as the leader.
    fn serve(&mut self) {
        // The previous leader may have staged different resync batches.
        self.maintenance.staged = 0;
        let Some(epoch) = self.member().start_serving() else {
            return;
        };
        self.set_diverged(false);
        self.services.groups.update(self.partition, |group| {
            let leads = (epoch.leader.node, Term(epoch.term));
            // This node may have been deposed in the meantime.
            group.is_serving = group.leader == Some(leads);
        });
    }

    /// Returns the command that applies the next committed Raft entry. Returns `None` if no entry
    /// is queued or the store must recover first.
    pub(super) fn next_committed(&mut self) -> Option<PartitionCommand> {
        let member = self.replication.member()?;
        if self.blocked.is_some() || member.has_left {
            return None;
        }
        if member
            .pending_proposal
            .state_mut()
            .is_some_and(|open| open.is_withdrawn)
        {
            member.pending_proposal.close();
            self.roll_back();
            return Some(PartitionCommand::Continue);
        }
        while let Some(to_apply) = self.member().apply_queue.front() {
            if self.member().is_inline && !self.member().is_prebuilt(&to_apply) {
                return Some(PartitionCommand::Yield);
            }
            match self.apply(to_apply) {
                Ok(None) => {}
                Ok(command) => return command,
                Err(reason) => {
                    self.stop(format!("failed to apply a committed Raft entry: {reason}"));
                    return None;
                }
            }
        }
        let member = self.replication.member()?;
        if !member.apply_queue.is_empty() {
            if !member.is_inline {
                member.apply_queue.refill(self.services.store());
            }
            return Some(PartitionCommand::Yield);
        }
        self.notify_drained();
        None
    }

    /// Applies a committed Raft entry. Returns `None` if the entry is already applied.
    fn apply(&mut self, to_apply: Arc<CommittedEntry>) -> Result<Option<PartitionCommand>, String> {
        let committed = self.member().classify_committed(&to_apply);
        if committed.is_applied {
            self.member().apply_queue.on_written(to_apply.applied.index);
            if committed.is_barrier {
                self.serve();
            }
            return Ok(None);
        }
        if let Some(lost) = committed.lost {
            // The proposal was not committed, so its writes can be retried on the next leader.
            let error = self.not_leader();
            self.reject(lost.waiters, &error, RewindReason::NotLeader, NOT_LEADER);
            self.roll_back();
            if self.blocked.is_some() {
                return Ok(Some(PartitionCommand::Continue));
            }
        }
        let mut to_apply = vec![to_apply];
        let mut entry = match committed.local {
            Some(local) if !local.is_outdated => local,
            local => {
                let entry = committed
                    .entry
                    .as_deref()
                    .map(decode_entry)
                    .transpose()
                    .map_err(|error| error_chain(&error))?;
                let built = self.replay(entry, &mut to_apply);
                let mut entry =
                    InFlight::new(built.map_err(|error| error_chain(&error))?, Waiters::default());
                if let Some(local) = local {
                    entry.built.results = local.built.results;
                    entry.waiters = local.waiters;
                }
                entry
            }
        };
        let applied = &to_apply[to_apply.len() - 1].applied.bytes;
        let key = raft::applied(self.partition);
        entry.built.writes.put(Family::Raft, &key, applied);
        entry.committed = to_apply;
        entry.is_barrier = committed.is_barrier;
        Ok(Some(self.write(entry)))
    }

    /// Replays an entry built by the leader. `first` is `None` for a Raft entry that is empty or
    /// has no effect.
    ///
    /// Where possible, subsequent committed entries are replayed in the same batch and appended to
    /// `to_apply`. The partition state, usage and applied index are then written only once for the
    /// batch.
    fn replay(
        &mut self,
        first: Option<Entry>,
        to_apply: &mut Vec<Arc<CommittedEntry>>,
    ) -> Result<BuiltEntry, EntryError> {
        if let Some(first) = &first {
            // An entry that adopts the majority's rows may fix a mismatch, so defer the comparison
            // to the next entry.
            self.set_diverged(first.repairs.is_empty() && self.digest.root().short() != first.digest);
        }
        let can_batch = first.as_ref().is_some_and(Entry::has_only_commits);
        let store = Arc::clone(&self.services.database.store);
        let rows = StoredRows {
            store: store.as_ref(),
            partition: self.partition,
        };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        let mut entry = first.unwrap_or_default();
        loop {
            for commit in &entry.commits {
                self.services.hybrid_clock.observe(commit.commit.last_hlc());
            }
            let at = entry.at;
            let index = to_apply[to_apply.len() - 1].applied.index;
            builder.apply_entry(entry)?;
            let is_wanted = |next: &Entry| can_batch && builder.can_batch_with(next);
            let Some((next, following)) = self.member().next_batchable(index, is_wanted) else {
                return self.finish(builder, at);
            };
            to_apply.push(next);
            entry = following;
        }
    }

    /// Records whether this replica has diverged from the leader, meaning that their digests differ
    /// at the same log position.
    fn set_diverged(&self, differs: bool) {
        let region = self.services.region();
        let partition = self.partition;
        let partitions = &self.services.partitions;
        if differs != partitions.read(partition, |view| view.differs_from_leader) {
            partitions.update(partition, |view| view.differs_from_leader = differs);
            if differs {
                tracing::error!(%region, %partition, "this replica has diverged from the partition leader, because of disk \
                     corruption on either node or a bug in Atoll");
            }
        }
    }

    /// Updates the apply queue, the replica status and the leadership after a Raft entry has been
    /// applied. The state must be published first, so that an empty queue implies a current view.
    pub(super) fn on_applied(&mut self, committed: &CommittedEntry, is_barrier: bool) {
        self.member().apply_queue.on_written(committed.applied.index);
        if committed.is_membership {
            // On a read error, treat the replica as unavailable.
            let replica = read_replica(&self.services, self.partition).unwrap_or_default();
            self.is_complete = replica.is_complete;
            self.is_synced = replica.is_synced;
            self.publish_replica_status();
        }
        if is_barrier {
            self.serve();
        }
    }

    /// Fails the outstanding proposal with an unknown outcome, because this node can no longer
    /// determine whether it was committed.
    pub(super) fn abandon_proposal(&mut self, reason: &str) {
        if let Some(open) = self.member().pending_proposal.close() {
            let error = RequestError::Unavailable {
                reason: reason.to_owned(),
                outcome_unknown: true,
            };
            self.reject(open.waiters, &error, RewindReason::NotLeader, NOT_LEADER);
        }
    }

    /// Stops all writes so that the replica can be dropped. Signals `done` once no write is in
    /// flight.
    pub(super) fn leave(&mut self, done: oneshot::Sender<()>) {
        self.abandon_proposal("this node is no longer a member of the partition's Raft group");
        let member = self.member();
        member.has_left = true;
        member.left_tx = Some(done);
        member.reject_snapshot(DROPPING_REPLICA);
        member.apply_queue.reset();
        self.notify_left();
    }

    pub(super) fn notify_left(&mut self) {
        let is_writing = self.in_flight.is_some() || matches!(self.blocked, Some(BlockReason::Installing));
        if !is_writing
            && let Some(member) = self.replication.member()
            && let Some(done) = member.left_tx.take()
        {
            let _ = done.send(());
        }
    }

    /// Resumes from the stored state after a replica drop has completed or been canceled.
    pub(super) fn resume(&mut self, done: oneshot::Sender<()>) {
        let member = self.member();
        member.has_left = false;
        member.left_tx = None;
        member.apply_queue.reset();
        self.reload();
        let _ = done.send(());
    }
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
