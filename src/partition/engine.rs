//! What a partition decides, on its one path: it takes what waits, builds an entry of it, has it replicated and written, and answers.
//! Its shell carries out the [`Command`]s, and has the timers.
//!
//! Invariant 7: while an entry is on its way to the disk, nothing else changes the state; when that fails, the digest is read from the
//! store again, and the state as well unless the store has refused the write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::context::errors::RegionError;
use crate::context::tracer::WriteTrace;
use crate::model::digest::{Digest, RowHasher};
use crate::model::entry::RowsStep;
use crate::model::hlc::WallTime;
use crate::model::idempotency::{NotDecided, WriteResult};
use crate::model::ids::{PartitionId, RegionId, ReplicaId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition::PartitionState;
use crate::model::raft::Term;
use crate::model::replication::inbox::{Inbox, Taken};
use crate::model::tick::Tick;
use crate::model::usage::{Quota, allowance};
use crate::model::vector::Dot;
use crate::partition::maintenance::{Maintenance, MaintenanceQueue, tell};
use crate::partition::message::{Drained, PendingWrite, Receipts, WhenTaken};
use crate::partition::recovery::Trouble;
use crate::partition::replication::{Readiness, Replication};
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, StoreError, WriteSet};
use crate::raft::{Agreed, Group};
use crate::storage::partition::{
    BuiltEntry, EntryBuilder, EntryError, SnapshotError, StoredRows, outcome_bytes,
};
use crate::wire::group::Proposal;
use crate::wire::messages::RewindReason;

/// In simulation one of so many entries is built twice, and each of maintenance: those are few.
const ENTRIES_PER_CHECK: u64 = 8;

/// What the shell is to do.
pub(super) enum Command {
    /// Nothing, until something happens.
    Wait,
    /// Ask for the next: nothing had to be written.
    GoOn,
    Write(WriteSet, Durability),
    /// Propose this to the other nodes of the region.
    Propose(Proposal, Group),
    /// Put a snapshot, or rows of another region, into their place, and tell.
    Install(Box<dyn FnOnce() -> Result<(), SnapshotError> + Send>),
}

/// Who waits for an entry.
#[derive(Default)]
pub(super) struct Waiting {
    /// In the order of the entry's results.
    pub(super) writes: Vec<PendingWrite>,
    /// Regions whose commits are in it.
    pub(super) sources: BTreeSet<RegionId>,
    /// Of maintenance.
    pub(super) done: Option<WhenTaken>,
}

/// An entry on its way to the disk.
pub(super) struct InFlight {
    pub(super) built: BuiltEntry,
    pub(super) waiting: Waiting,
    /// The entries of the group that it applies, in order.
    pub(super) agreed: Vec<Agreed>,
    /// This node's leadership begins with it.
    pub(super) is_barrier: bool,
    /// The digest was read from the store since it was built: it has to be built again.
    pub(super) is_outdated: bool,
}

impl InFlight {
    pub(super) fn new(built: BuiltEntry, waiting: Waiting) -> Self {
        Self {
            built,
            waiting,
            agreed: Vec::new(),
            is_barrier: false,
            is_outdated: false,
        }
    }
}

pub(super) struct PartitionEngine {
    pub(super) context: Arc<NodeContext>,
    pub(super) partition: PartitionId,
    pub(super) state: PartitionState,
    pub(super) digest: Digest,
    pub(super) hasher: RowHasher,
    pub(super) replication: Replication,
    pub(super) trouble: Option<Trouble>,
    pub(super) inbox: Inbox,
    /// Where each region hears what became of the commits on its lane.
    pub(super) lanes: BTreeMap<RegionId, Arc<dyn Receipts>>,
    /// The last change of this region that others say they have, where it is not here.
    pub(super) said_lost: BTreeMap<RegionId, Dot>,
    pub(super) pending: VecDeque<PendingWrite>,
    /// The first of them found no room behind commits of other regions: it comes before them in the next entry.
    pub(super) is_write_due: bool,
    pub(super) maintenance: MaintenanceQueue,
    pub(super) in_flight: Option<InFlight>,
    /// Who waits for the rows of another region that are being joined.
    pub(super) joining: Option<Waiting>,
    /// The rows are a copy that may be read, once it is filled.
    pub(super) is_whole: bool,
    /// The region has what the others had when it began.
    pub(super) is_filled: bool,
    /// Position of the front of `pending` in the sequence of all writes.
    pub(super) begun: u64,
    /// Who waits until so many writes were begun, and none of them is without outcome.
    pub(super) drained: Vec<(u64, oneshot::Sender<Drained>)>,
}

fn answer(writes: Vec<PendingWrite>, results: Vec<Result<WriteResult, NotDecided>>) {
    for (write, result) in writes.into_iter().zip(results) {
        let result = result.map_err(|refusal| match &refusal {
            NotDecided::Reused(_) => RegionError::Conflict(refusal.to_string()),
            NotDecided::Full(_) | NotDecided::OverAllowance(_) => {
                RegionError::unavailable(refusal.to_string())
            }
            NotDecided::UsedUp(_) => RegionError::QuotaUsedUp(refusal.to_string()),
        });
        // An error means that nobody waits any more.
        let _ = write.reply.send(result);
    }
}

impl PartitionEngine {
    /// Writes of clients are all there is to do, if anything, beside what is on its way to the disk or to other nodes.
    pub(super) fn is_calm(&self) -> bool {
        self.trouble.is_none()
            && self.inbox.is_empty()
            && self.maintenance.is_empty()
            && !self.replication.has_work()
    }

    /// Returns the replica ID for local writes. A Raft leader takes the incarnation from its term.
    pub(super) fn replica(&self) -> ReplicaId {
        let replica = self.context.name.replica();
        let epoch = self.replication.epoch();
        ReplicaId {
            incarnation: epoch.map_or(replica.incarnation, |epoch| Term(epoch.term).incarnation()),
            ..replica
        }
    }

    /// What comes next, if nothing is on its way to the disk.
    pub(super) fn next(&mut self, now: WallTime) -> Command {
        if self.in_flight.is_some() {
            return Command::Wait;
        }
        let next = self.next_repair(now);
        let next = next.or_else(|| self.next_snapshot());
        let next = next.or_else(|| self.next_agreed());
        next.unwrap_or_else(|| self.next_entry(now))
    }

    /// The next entry, of all that waits: maintenance, or else commits of other regions and writes of clients.
    fn next_entry(&mut self, now: WallTime) -> Command {
        if let Some(Trouble::Stopped(why) | Trouble::Store { why, .. }) = &self.trouble {
            let error = RegionError::unavailable(why.clone());
            return self.refuse_all(&error);
        }
        match self.replication.readiness() {
            Readiness::NotLeader => {
                let error = self.not_leader();
                return self.refuse_all(&error);
            }
            Readiness::Ready if self.trouble.is_none() => {}
            Readiness::Ready | Readiness::Busy => return Command::Wait,
        }
        let maintenance = self.maintenance.next(self.context.store.as_ref(), &self.state);
        let is_filling = matches!(maintenance, Some((Maintenance::TakeRows(_), _)));
        if !self.is_filled && !is_filling {
            let error = RegionError::unavailable(
                "this region has not finished resyncing the partition from other regions",
            );
            return self.refuse_all(&error);
        }
        let is_maintenance = maintenance.is_some();
        let mut waiting = Waiting::default();
        let is_due = is_maintenance || self.state.applied_index.0.is_multiple_of(ENTRIES_PER_CHECK);
        let digest = (cfg!(feature = "simulation") && is_due).then(|| self.digest.clone());
        let built = match maintenance {
            Some((maintenance, done)) => {
                waiting.done = done;
                self.build(now, |_, builder| maintenance.add_to(builder, now))
            }
            None if self.inbox.is_empty() && self.pending.is_empty() => return self.rest(),
            None => self.build(now, |engine, builder| {
                let is_write_due = std::mem::take(&mut engine.is_write_due) && !engine.pending.is_empty();
                let bytes = match is_write_due {
                    true => 0,
                    false => engine.take_commits(builder, &mut waiting)?,
                };
                engine.take_writes(builder, &mut waiting, bytes, now)
            }),
        };
        let built = built.and_then(|built| self.checked(built, digest));
        match built {
            Ok(_) if !is_maintenance && waiting.sources.is_empty() && waiting.writes.is_empty() => {
                self.rest()
            }
            Ok(built) => self.replicate(built, waiting),
            Err(error) => self.refuse_entry(waiting, &error),
        }
    }

    /// Nothing can be done now.
    fn rest(&mut self) -> Command {
        self.show_held();
        // Of writes that were taken and not begun.
        self.tell_drained();
        Command::Wait
    }

    /// Builds an entry over the applied state.
    pub(super) fn build(
        &mut self,
        now: WallTime,
        fill: impl FnOnce(&mut Self, &mut EntryBuilder<'_>) -> Result<(), EntryError>,
    ) -> Result<BuiltEntry, EntryError> {
        let (store, partition) = (Arc::clone(&self.context.store), self.partition);
        let store = store.as_ref();
        let rows = StoredRows { store, partition };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        fill(self, &mut builder)?;
        Ok(self.finish(builder, now))
    }

    pub(super) fn finish(&mut self, builder: EntryBuilder<'_>, now: WallTime) -> BuiltEntry {
        let usage = self.context.usage.partition(self.partition);
        let built = builder.finish(&mut self.digest, &self.hasher, now, &usage);
        drop(usage);
        self.context.conflicts.note(&built.resolved);
        built
    }

    /// Invariant 18: whoever repeats an entry over the same rows writes what the one has that built it. In simulation some are built
    /// twice, here from the digest before them.
    fn checked(&self, built: BuiltEntry, digest: Option<Digest>) -> Result<BuiltEntry, EntryError> {
        if let Some(mut digest) = digest {
            let (store, partition) = (self.context.store.as_ref(), self.partition);
            let rows = StoredRows { store, partition };
            let mut builder = EntryBuilder::new(self.state.clone(), &rows);
            builder.repeat(built.entry.clone())?;
            let usage = self.context.usage.partition(partition);
            let repeated = builder.finish(&mut digest, &self.hasher, built.entry.at, &usage);
            assert!(
                repeated.writes == built.writes && repeated.state == built.state && digest == self.digest,
                "invariant 18:\nbuilt: {built:?}\nrepeated: {repeated:?}"
            );
        }
        Ok(built)
    }

    /// Gives their bytes. One that is as large as may be fits behind what is taken before it: the entry has to go to the other nodes of
    /// the region in one message ([`CALL_BODY_BYTES_MAX`](limits::CALL_BODY_BYTES_MAX)).
    fn take_commits(
        &mut self,
        builder: &mut EntryBuilder<'_>,
        waiting: &mut Waiting,
    ) -> Result<usize, EntryError> {
        let (mut changes, mut bytes) = (0, 0);
        while changes < limits::COMMIT_CHANGES_MAX
            && bytes < limits::COMMIT_BYTES_MAX / 2
            && !builder.is_read_budget_spent()
        {
            match self.inbox.take_next(&builder.state().vector) {
                None => break,
                Some(Taken::Refused(refusal, source)) => {
                    let sources = BTreeSet::from([source]);
                    self.rewind(&sources, RewindReason::Poison, &refusal.to_string());
                }
                Some(Taken::Next(next, source)) => {
                    changes += next.commit.changes.len();
                    bytes += next.bytes.len();
                    waiting.sources.insert(source);
                    // Checked against the drift when it was offered; time may have been set back since.
                    self.context.hybrid_clock.observe(next.commit.last_hlc());
                    builder.add_commit(next)?;
                }
            }
        }
        Ok(bytes)
    }

    /// Behind commits of so many bytes.
    fn take_writes(
        &mut self,
        builder: &mut EntryBuilder<'_>,
        waiting: &mut Waiting,
        commit_bytes: usize,
        now: WallTime,
    ) -> Result<(), EntryError> {
        let (mut changes, mut bytes) = (0, commit_bytes);
        let (begun_before, tick) = (self.begun, self.context.clock.tick());
        while self.context.name.is_confirmed()
            && let Some(next) = self.pending.front()
        {
            changes += next.transaction.changes_max();
            bytes += next.transaction.size_bytes();
            // The first one fits where no commits are: the API has bounded it.
            let is_over = changes > limits::COMMIT_CHANGES_MAX
                || bytes > limits::COMMIT_BYTES_MAX
                || builder.is_read_budget_spent();
            let is_first = waiting.writes.is_empty();
            if is_over && (!is_first || commit_bytes > 0) {
                self.is_write_due = is_first;
                break;
            }
            let next = self
                .pending
                .pop_front()
                .expect("the queue was just checked to be non-empty");
            self.begun += 1;
            if next.reply.is_closed() {
                continue; // The client is gone before its write was begun: nothing was promised.
            }
            match self.check_write(&next, tick) {
                Ok(()) => waiting.writes.push(next),
                Err(error) => drop(next.reply.send(Err(error))),
            }
        }
        if waiting.writes.is_empty() {
            return Ok(());
        }
        self.refuse_growth(builder, &waiting.writes);
        self.limit_outcomes(builder, &waiting.writes)?;
        self.context.partitions.begin_stamping(self.partition);
        let transactions = waiting.writes.iter().map(|write| &write.transaction);
        let changes_max: usize = transactions
            .clone()
            .map(|transaction| transaction.changes_max())
            .sum();
        let hlc = self.context.hybrid_clock.stamp(now, changes_max.max(1) as u64);
        builder.add_writes(self.replica(), hlc, now, transactions)?;
        for (write, read) in waiting.writes.iter().zip(builder.read_bytes()) {
            // The request pools already limit reads that are no larger than the request.
            let excess = read.saturating_sub(write.transaction.size_bytes());
            write.admission.charge_read_bytes(excess, tick);
        }
        self.requeue_writes(waiting, builder.read_bytes().len(), begun_before);
        Ok(())
    }

    /// Checks the conditions that may have changed while a write was queued.
    fn check_write(&self, write: &PendingWrite, now: Tick) -> Result<(), RegionError> {
        if write
            .only_in
            .is_some_and(|epoch| self.replication.epoch() != Some(epoch))
        {
            return Err(self.not_leader());
        }
        if self.context.namespaces.is_superseded(&write.transaction) {
            return Err(RegionError::BucketChanged);
        }
        write.admission.check_read_credit(now)
    }

    /// Moves all but the first `executed` writes of an entry back to the front of the queue.
    fn requeue_writes(&mut self, waiting: &mut Waiting, executed: usize, begun_before: u64) {
        if executed == waiting.writes.len() {
            return;
        }
        for write in waiting.writes.drain(executed..).rev() {
            self.pending.push_front(write);
        }
        // Writes that `take_writes` discarded must not count, or a drain could finish before a
        // requeued write. Drain targets may include discarded writes, so cap the targets.
        self.begun = begun_before + executed as u64;
        let queue_end = self.begun + self.pending.len() as u64;
        for (target, _) in &mut self.drained {
            *target = queue_end.min(*target);
        }
    }

    /// What clients write must not add to namespaces that have used up their quotas. Commits of other regions may: all have to come to the
    /// same.
    fn refuse_growth(&self, builder: &mut EntryBuilder<'_>, writes: &[PendingWrite]) {
        for write in writes.iter().filter_map(|write| write.transaction.writes.first()) {
            let used_up = self.context.used_up(&write.namespace);
            if !used_up.is_empty() {
                builder.refuse_growth(write.namespace.clone(), used_up);
            }
            // The size of an entry bounds the growth from records, but not from chunk references.
            if write.operation.record_type().has_chunks() {
                for (holder, bytes) in self.context.namespaces.byte_quotas(&write.namespace) {
                    let usage = self.context.usage.in_region(&holder);
                    let quota = Quota {
                        records: None,
                        bytes: Some(bytes),
                    };
                    builder.track_quota(holder, usage, quota);
                }
            }
        }
    }

    /// Rejects new idempotency keys of namespaces whose records on this node fill their allowance.
    fn limit_outcomes(
        &self,
        builder: &mut EntryBuilder<'_>,
        writes: &[PendingWrite],
    ) -> Result<(), EntryError> {
        let keyed = writes
            .iter()
            .filter_map(|write| write.transaction.idempotency.as_ref());
        let namespaces: BTreeSet<_> = keyed.map(|keyed| &keyed.scope.namespace).collect();
        let (store, partitions) = (self.context.store.as_ref(), self.context.identity.partitions);
        for namespace in namespaces {
            for (holder, quota_bytes) in self.context.namespaces.byte_quotas(namespace) {
                let bytes_max = allowance(quota_bytes);
                // A partition may always use its even share, which saves reading the other tallies.
                if outcome_bytes(store, self.partition, &holder)? < bytes_max / u64::from(partitions.get()) {
                    continue;
                }
                let tallies = partitions
                    .ids()
                    .map(|partition| outcome_bytes(store, partition, &holder));
                if tallies.sum::<Result<u64, _>>()? >= bytes_max {
                    builder.reject_outcomes(namespace.clone(), bytes_max);
                }
            }
        }
        Ok(())
    }

    /// Has the region agree on an entry, and writes it then.
    fn replicate(&mut self, mut built: BuiltEntry, mut waiting: Waiting) -> Command {
        for trace in waiting
            .writes
            .iter_mut()
            .filter_map(|write| write.admission.trace.as_mut())
        {
            trace.begin(self.context.clock.now());
        }
        if mutation::is_on(Mutation::AnswerBeforeSync) {
            answer(
                std::mem::take(&mut waiting.writes),
                std::mem::take(&mut built.results),
            );
        }
        match self.replication.replicate(InFlight::new(built, waiting)) {
            ControlFlow::Continue(entry) => self.write(entry),
            ControlFlow::Break(propose) => propose,
        }
    }

    /// Writes an entry that the region has agreed on.
    pub(super) fn write(&mut self, mut entry: InFlight) -> Command {
        if entry.built.entry.rows == Some(RowsStep::Join) {
            return self.join(entry);
        }
        let writes = std::mem::take(&mut entry.built.writes);
        if writes.is_empty() {
            self.complete(entry);
            self.tell_drained();
            return Command::GoOn;
        }
        let durability = self.replication.durability(&entry.built.entry);
        self.in_flight = Some(entry);
        Command::Write(writes, durability)
    }

    /// The entry in flight is on disk, or not.
    pub(super) fn written(&mut self, result: Result<(), StoreError>) {
        let Some(entry) = self.in_flight.take() else {
            return;
        };
        match result {
            Ok(()) => self.complete(entry),
            Err(error) => self.fail(entry, &error),
        }
        self.tell_drained();
        self.tell_left();
    }

    fn complete(&mut self, entry: InFlight) {
        let InFlight {
            built,
            waiting,
            agreed,
            is_barrier,
            ..
        } = entry;
        self.state = built.state;
        // Before the table and the answers: whoever hears that a namespace is configured or a key revoked, or has waited until
        // that is here, may rely on it at once.
        self.context.refresh(&built.system_records);
        self.context.usage.update(self.partition, built.usage);
        if let Some(last) = agreed.last() {
            self.note_agreed(last, is_barrier);
        }
        if let Some(step) = &built.entry.rows {
            self.note_step(step);
        }
        self.context.new_references.note(built.chunks);
        tell(waiting.done, Ok(()));
        // Before the table, by which the commit may be shipped at once, and without its traces.
        for trace in waiting
            .writes
            .iter()
            .filter_map(|write| write.admission.trace.as_ref())
        {
            self.tell_committed(trace);
        }
        self.show_state();
        answer(waiting.writes, built.results);
        for receipts in waiting.sources.iter().filter_map(|source| self.lanes.get(source)) {
            receipts.applied(self.partition, self.state.vector.clone());
        }
        self.context.partitions.announce(self.partition);
    }

    /// A write that is followed is durable, with the last own commit.
    fn tell_committed(&self, write: &WriteTrace) {
        let replica = self.replica();
        let seq = self.state.vector.get(&replica);
        // What has changed nothing in an empty partition is in no commit.
        let last = (seq > 0).then_some(Dot { replica, seq });
        self.context.tracer.committed(self.partition, last, write);
    }
}

#[cfg(test)]
#[path = "engine_test.rs"]
pub(super) mod tests;
