//! The partition's single write path: batches queued work into an entry, replicates and writes the
//! entry, and responds. The shell executes the resulting [`Command`]s and owns the timers.
//!
//! Invariant 7: nothing else changes the state while an entry is being written. If the write fails,
//! the digest is reloaded from the store. The state is reloaded too, unless the store rejected the
//! write outright.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::model::digest::{Digest, RowHasher};
use crate::model::entry::ResyncStep;
use crate::model::errors::RegionError;
use crate::model::hlc::WallTime;
use crate::model::idempotency::{TransactionRejection, WriteResult};
use crate::model::ids::{PartitionId, RegionId, ReplicaId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition::PartitionState;
use crate::model::raft::Term;
use crate::model::replication::inbox::{Dequeued, Inbox};
use crate::model::tick::Tick;
use crate::model::usage::{Quota, allowance};
use crate::model::vector::Dot;
use crate::partition::maintenance::{Maintenance, MaintenanceQueue, notify_done};
use crate::partition::message::{DrainResult, MaintenanceReply, PendingWrite, Receipts};
use crate::partition::recovery::BlockReason;
use crate::partition::replication::{Readiness, Replication};
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, StoreError, WriteSet};
use crate::raft::{CommittedEntry, Group};
use crate::storage::partition::{
    BuiltEntry, EntryBuilder, EntryError, SnapshotError, StoredRows, outcome_bytes,
};
use crate::telemetry::tracer::WriteTrace;
use crate::wire::group::Proposal;
use crate::wire::messages::RewindReason;

/// In simulation, one in this many entries is built twice to check determinism. Maintenance entries
/// are rare and always checked.
const ENTRIES_PER_CHECK: u64 = 8;

/// An action that the partition engine returns for its I/O layer, `PartitionShell`, to execute.
pub(super) enum Command {
    /// Wait for the next message.
    Wait,
    /// Nothing needs to be written. Poll the engine again.
    Continue,
    Write(WriteSet, Durability),
    /// Propose an entry to the Raft group.
    Propose(Proposal, Group),
    /// Install a snapshot or another region's rows, and report the result.
    Install(Box<dyn FnOnce() -> Result<(), SnapshotError> + Send>),
}

/// The parties to notify of an entry's outcome.
#[derive(Default)]
pub(super) struct Waiters {
    /// Client writes, in the order of the entry's results.
    pub(super) writes: Vec<PendingWrite>,
    /// Regions that sent commits included in the entry.
    pub(super) sources: BTreeSet<RegionId>,
    /// Completion channel of a maintenance operation.
    pub(super) done: Option<MaintenanceReply>,
}

/// An entry that is being replicated or written.
pub(super) struct InFlight {
    pub(super) built: BuiltEntry,
    pub(super) waiters: Waiters,
    /// Committed Raft entries that this entry applies, in order.
    pub(super) committed: Vec<CommittedEntry>,
    /// Whether this is the barrier entry that starts this node's leadership.
    pub(super) is_barrier: bool,
    /// Whether the entry must be rebuilt because the digest has since been reloaded.
    pub(super) is_outdated: bool,
}

impl InFlight {
    pub(super) fn new(built: BuiltEntry, waiters: Waiters) -> Self {
        Self {
            built,
            waiters,
            committed: Vec::new(),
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
    pub(super) blocked: Option<BlockReason>,
    pub(super) inbox: Inbox,
    /// For each peer region, the sink that sends acknowledgments and resend requests back over its
    /// replication lane.
    pub(super) lanes: BTreeMap<RegionId, Arc<dyn Receipts>>,
    /// For each peer, the latest change that originated in this region but is missing locally,
    /// although the peer reports having it.
    pub(super) reported_lost: BTreeMap<RegionId, Dot>,
    pub(super) pending: VecDeque<PendingWrite>,
    /// Whether remote commits left no room for any pending client write in the previous entry. If
    /// so, client writes take priority in the next entry.
    pub(super) is_write_due: bool,
    pub(super) maintenance: MaintenanceQueue,
    pub(super) in_flight: Option<InFlight>,
    /// Callers to notify when the in-progress merge of another region's rows finishes.
    pub(super) joining: Option<Waiters>,
    /// Whether this node has a complete replica, which is readable once the initial resync is done.
    pub(super) is_complete: bool,
    /// Whether the region has completed its initial resync of this partition.
    pub(super) is_synced: bool,
    /// Running count of the writes removed from the `pending` queue. Used to determine when a drain
    /// has finished.
    pub(super) dequeued_writes: u64,
    /// Pending drain requests, each with a target for `dequeued_writes`. A drain finishes once that
    /// many writes have been dequeued and completed.
    pub(super) drain_waiters: Vec<(u64, oneshot::Sender<DrainResult>)>,
}

fn send_results(writes: Vec<PendingWrite>, results: Vec<Result<WriteResult, TransactionRejection>>) {
    for (write, result) in writes.into_iter().zip(results) {
        let result = result.map_err(|rejection| match &rejection {
            TransactionRejection::Reused(_) => RegionError::Conflict(rejection.to_string()),
            TransactionRejection::Full(_) | TransactionRejection::OverAllowance(_) => {
                RegionError::unavailable(rejection.to_string())
            }
            TransactionRejection::QuotaExceeded(_) => RegionError::QuotaExceeded(rejection.to_string()),
        });
        // The caller may have stopped waiting.
        let _ = write.reply.send(result);
    }
}

impl PartitionEngine {
    /// Returns whether the partition is healthy and has no queued work other than client writes.
    /// Ignores entries already in flight.
    pub(super) fn has_only_client_work(&self) -> bool {
        self.blocked.is_none()
            && self.inbox.is_empty()
            && self.maintenance.is_empty()
            && !self.replication.has_work()
    }

    /// Returns the replica ID for local writes. A Raft leader takes the incarnation from its term.
    pub(super) fn replica(&self) -> ReplicaId {
        let replica = self.context.local_replica.replica();
        let epoch = self.replication.epoch();
        ReplicaId {
            incarnation: epoch.map_or(replica.incarnation, |epoch| Term(epoch.term).incarnation()),
            ..replica
        }
    }

    /// Returns the next command, or `Wait` while an entry is being written.
    pub(super) fn next(&mut self, now: WallTime) -> Command {
        if self.in_flight.is_some() {
            return Command::Wait;
        }
        let next = self.next_repair(now);
        let next = next.or_else(|| self.next_snapshot());
        let next = next.or_else(|| self.next_committed());
        next.unwrap_or_else(|| self.next_entry(now))
    }

    /// Builds the next entry from queued maintenance, or else from remote commits and client
    /// writes.
    fn next_entry(&mut self, now: WallTime) -> Command {
        if let Some(BlockReason::Stopped(reason) | BlockReason::Store { reason, .. }) = &self.blocked {
            let error = RegionError::unavailable(reason.clone());
            return self.reject_all(&error);
        }
        match self.replication.readiness() {
            Readiness::NotLeader => {
                let error = self.not_leader();
                return self.reject_all(&error);
            }
            Readiness::Ready if self.blocked.is_none() => {}
            Readiness::Ready | Readiness::Busy => return Command::Wait,
        }
        let maintenance = self
            .maintenance
            .next(self.context.database.store.as_ref(), &self.state);
        let is_resyncing = matches!(maintenance, Some((Maintenance::Resync(_), _)));
        if !self.is_synced && !is_resyncing {
            let error = RegionError::unavailable(
                "this region has not finished resyncing the partition from other regions",
            );
            return self.reject_all(&error);
        }
        let is_maintenance = maintenance.is_some();
        let mut waiters = Waiters::default();
        let is_due = is_maintenance || self.state.applied_index.0.is_multiple_of(ENTRIES_PER_CHECK);
        let digest = (is_due && mutation::is_simulating()).then(|| self.digest.clone());
        let built = match maintenance {
            Some((maintenance, done)) => {
                waiters.done = done;
                self.build(now, |_, builder| maintenance.add_to(builder, now))
            }
            None if self.inbox.is_empty() && self.pending.is_empty() => return self.go_idle(),
            None => self.build(now, |engine, builder| {
                let is_write_due = std::mem::take(&mut engine.is_write_due) && !engine.pending.is_empty();
                let bytes = match is_write_due {
                    true => 0,
                    false => engine.take_commits(builder, &mut waiters)?,
                };
                engine.take_writes(builder, &mut waiters, bytes, now)
            }),
        };
        let built = built.and_then(|built| self.check_determinism(built, digest));
        match built {
            Ok(_) if !is_maintenance && waiters.sources.is_empty() && waiters.writes.is_empty() => {
                self.go_idle()
            }
            Ok(built) => self.replicate(built, waiters),
            Err(error) => self.reject_entry(waiters, &error),
        }
    }

    /// Publishes the number of buffered remote commits and responds to finished drain requests,
    /// then returns `Command::Wait`.
    fn go_idle(&mut self) -> Command {
        self.publish_buffered_count();
        // Writes may have been dequeued and discarded without producing an entry.
        self.notify_drained();
        Command::Wait
    }

    /// Builds an entry on top of the applied state.
    pub(super) fn build(
        &mut self,
        now: WallTime,
        populate: impl FnOnce(&mut Self, &mut EntryBuilder<'_>) -> Result<(), EntryError>,
    ) -> Result<BuiltEntry, EntryError> {
        let (store, partition) = (Arc::clone(&self.context.database.store), self.partition);
        let store = store.as_ref();
        let rows = StoredRows { store, partition };
        let mut builder = EntryBuilder::new(self.state.clone(), &rows);
        populate(self, &mut builder)?;
        Ok(self.finish(builder, now))
    }

    pub(super) fn finish(&mut self, builder: EntryBuilder<'_>, now: WallTime) -> BuiltEntry {
        let usage = self.context.quotas.usage.partition(self.partition);
        let built = builder.finish(&mut self.digest, &self.hasher, now, &usage);
        drop(usage);
        self.context.counters.conflicts.record(&built.resolved);
        built
    }

    /// Checks invariant 18: replaying an entry on the same rows produces the same writes as
    /// building it. `digest` is the partition digest from before the entry. It is provided only in
    /// simulation, and the check is skipped without it.
    fn check_determinism(&self, built: BuiltEntry, digest: Option<Digest>) -> Result<BuiltEntry, EntryError> {
        if let Some(mut digest) = digest {
            let (store, partition) = (self.context.database.store.as_ref(), self.partition);
            let rows = StoredRows { store, partition };
            let mut builder = EntryBuilder::new(self.state.clone(), &rows);
            builder.apply_entry(built.entry.clone())?;
            let usage = self.context.quotas.usage.partition(partition);
            let repeated = builder.finish(&mut digest, &self.hasher, built.entry.at, &usage);
            assert!(
                repeated.writes == built.writes && repeated.state == built.state && digest == self.digest,
                "invariant 18:\nbuilt: {built:?}\nrepeated: {repeated:?}"
            );
        }
        Ok(built)
    }

    /// Adds the remote commits that are ready to apply to the entry, and returns their size in
    /// bytes. Stops when a maximum-size commit might no longer fit, because the entry must be
    /// replicated in a single message ([`CALL_BODY_BYTES_MAX`](limits::CALL_BODY_BYTES_MAX)).
    fn take_commits(
        &mut self,
        builder: &mut EntryBuilder<'_>,
        waiters: &mut Waiters,
    ) -> Result<usize, EntryError> {
        let (mut changes, mut bytes) = (0, 0);
        while changes < limits::COMMIT_CHANGES_MAX
            && bytes < limits::COMMIT_BYTES_MAX / 2
            && !builder.is_read_budget_spent()
        {
            match self.inbox.take_next(&builder.state().vector) {
                None => break,
                Some(Dequeued::Rejected(rejection, source)) => {
                    let sources = BTreeSet::from([source]);
                    self.rewind(&sources, RewindReason::Poison, &rejection.to_string());
                }
                Some(Dequeued::Next(next, source)) => {
                    changes += next.commit.changes.len();
                    bytes += next.bytes.len();
                    waiters.sources.insert(source);
                    // Drift was checked when the commit was offered. Do not recheck, because the
                    // clock may have been set back since.
                    self.context.hybrid_clock.observe(next.commit.last_hlc());
                    builder.add_commit(next)?;
                }
            }
        }
        Ok(bytes)
    }

    /// Adds pending client writes to an entry that already has `commit_bytes` of remote commits.
    fn take_writes(
        &mut self,
        builder: &mut EntryBuilder<'_>,
        waiters: &mut Waiters,
        commit_bytes: usize,
        now: WallTime,
    ) -> Result<(), EntryError> {
        let (mut changes, mut bytes) = (0, commit_bytes);
        let (dequeued_before, tick) = (self.dequeued_writes, self.context.clock.tick());
        while self.context.local_replica.is_confirmed()
            && let Some(next) = self.pending.front()
        {
            changes += next.transaction.changes_max();
            bytes += next.transaction.size_bytes();
            // The API limits request sizes, so the first write always fits in an entry without
            // remote commits.
            let is_over = changes > limits::COMMIT_CHANGES_MAX
                || bytes > limits::COMMIT_BYTES_MAX
                || builder.is_read_budget_spent();
            let is_first = waiters.writes.is_empty();
            if is_over && (!is_first || commit_bytes > 0) {
                self.is_write_due = is_first;
                break;
            }
            let next = self
                .pending
                .pop_front()
                .expect("the queue was just checked to be non-empty");
            self.dequeued_writes += 1;
            if next.reply.is_closed() {
                continue; // The client disconnected, so the write can be skipped.
            }
            match self.check_write(&next, tick) {
                Ok(()) => waiters.writes.push(next),
                Err(error) => drop(next.reply.send(Err(error))),
            }
        }
        if waiters.writes.is_empty() {
            return Ok(());
        }
        self.enforce_quotas(builder, &waiters.writes);
        self.limit_outcomes(builder, &waiters.writes)?;
        self.context.partitions.mark_timestamps_pending(self.partition);
        let transactions = waiters.writes.iter().map(|write| &write.transaction);
        let changes_max: usize = transactions
            .clone()
            .map(|transaction| transaction.changes_max())
            .sum();
        let hlc = self.context.hybrid_clock.reserve(now, changes_max.max(1) as u64);
        builder.add_writes(self.replica(), hlc, now, transactions)?;
        for (write, read) in waiters.writes.iter().zip(builder.read_bytes()) {
            // Charge only the bytes read beyond the request's own size. Admission control already
            // accounts for that size.
            let excess = read.saturating_sub(write.transaction.size_bytes());
            write.admission.charge_read_bytes(excess, tick);
        }
        self.requeue_writes(waiters, builder.read_bytes().len(), dequeued_before);
        Ok(())
    }

    /// Rechecks the conditions that may have changed while a write was queued: the leadership
    /// epoch, the bucket settings and the client's limit on bytes read.
    fn check_write(&self, write: &PendingWrite, now: Tick) -> Result<(), RegionError> {
        if write
            .required_epoch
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
    fn requeue_writes(&mut self, waiters: &mut Waiters, executed: usize, dequeued_before: u64) {
        if executed == waiters.writes.len() {
            return;
        }
        for write in waiters.writes.drain(executed..).rev() {
            self.pending.push_front(write);
        }
        // Writes that `take_writes` discarded must not count, or a drain could finish before a
        // requeued write. Drain targets may include discarded writes, so cap the targets.
        self.dequeued_writes = dequeued_before + executed as u64;
        let queue_end = self.dequeued_writes + self.pending.len() as u64;
        for (target, _) in &mut self.drain_waiters {
            *target = queue_end.min(*target);
        }
    }

    /// Prevents client writes from growing namespaces that have reached a quota. Remote commits are
    /// exempt, because all regions must converge.
    fn enforce_quotas(&self, builder: &mut EntryBuilder<'_>, writes: &[PendingWrite]) {
        for write in writes.iter().filter_map(|write| write.transaction.writes.first()) {
            let exceeded = self.context.quotas.exhausted(&write.namespace);
            if !exceeded.is_empty() {
                builder.reject_growth(write.namespace.clone(), exceeded);
            }
            // The entry size limit bounds how much ordinary records can add to usage. It does not
            // bound object data stored in chunks, so track those quotas within the entry.
            if write.operation.record_type().has_chunks() {
                for (holder, bytes) in self.context.namespaces.byte_quotas(&write.namespace) {
                    let usage = self.context.quotas.usage.in_region(&holder);
                    let quota = Quota {
                        records: None,
                        bytes: Some(bytes),
                    };
                    builder.track_quota(holder, usage, quota);
                }
            }
        }
    }

    /// Rejects new idempotency keys for a namespace if its idempotency records on this node have
    /// used up the space that the byte quota allows for them.
    fn limit_outcomes(
        &self,
        builder: &mut EntryBuilder<'_>,
        writes: &[PendingWrite],
    ) -> Result<(), EntryError> {
        let keyed = writes
            .iter()
            .filter_map(|write| write.transaction.idempotency.as_ref());
        let namespaces: BTreeSet<_> = keyed.map(|keyed| &keyed.scope.namespace).collect();
        let (store, partitions) = (
            self.context.database.store.as_ref(),
            self.context.identity.partitions,
        );
        for namespace in namespaces {
            for (holder, quota_bytes) in self.context.namespaces.byte_quotas(namespace) {
                let bytes_max = allowance(quota_bytes);
                // A partition may always use an equal share of the allowance. Below that share, the
                // totals of the other partitions need not be read.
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

    /// Replicates an entry within the region. The entry is written once it is committed.
    fn replicate(&mut self, mut built: BuiltEntry, mut waiters: Waiters) -> Command {
        for trace in waiters
            .writes
            .iter_mut()
            .filter_map(|write| write.admission.trace.as_mut())
        {
            trace.start(self.context.clock.now());
        }
        if mutation::is_on(Mutation::RespondBeforeSync) {
            send_results(
                std::mem::take(&mut waiters.writes),
                std::mem::take(&mut built.results),
            );
        }
        match self.replication.replicate(InFlight::new(built, waiters)) {
            ControlFlow::Continue(entry) => self.write(entry),
            ControlFlow::Break(propose) => propose,
        }
    }

    /// Writes a committed entry.
    pub(super) fn write(&mut self, mut entry: InFlight) -> Command {
        if entry.built.entry.resync_step == Some(ResyncStep::Join) {
            return self.join(entry);
        }
        let writes = std::mem::take(&mut entry.built.writes);
        if writes.is_empty() {
            self.complete(entry);
            self.notify_drained();
            return Command::Continue;
        }
        let durability = self.replication.durability(&entry.built.entry);
        self.in_flight = Some(entry);
        Command::Write(writes, durability)
    }

    /// Handles the result of writing the in-flight entry.
    pub(super) fn on_written(&mut self, result: Result<(), StoreError>) {
        let Some(entry) = self.in_flight.take() else {
            return;
        };
        match result {
            Ok(()) => self.complete(entry),
            Err(error) => self.fail(entry, &error),
        }
        self.notify_drained();
        self.notify_left();
    }

    fn complete(&mut self, entry: InFlight) {
        let InFlight {
            built,
            waiters,
            committed,
            is_barrier,
            ..
        } = entry;
        self.state = built.state;
        // Refresh before publishing state or responding, so that a namespace change or key
        // revocation is in effect as soon as it is observable.
        self.context.catalog_loader.refresh(&built.system_records);
        self.context.quotas.usage.update(self.partition, built.usage);
        if let Some(last) = committed.last() {
            self.on_applied(last, is_barrier);
        }
        if let Some(step) = &built.entry.resync_step {
            self.on_resync_step(step);
        }
        self.context.chunks.new_references.push(built.chunks);
        notify_done(waiters.done, Ok(()));
        // Record traces before publishing state. Otherwise, the commit could be shipped without
        // them.
        for trace in waiters
            .writes
            .iter()
            .filter_map(|write| write.admission.trace.as_ref())
        {
            self.trace_committed(trace);
        }
        self.publish_state();
        send_results(waiters.writes, built.results);
        for receipts in waiters.sources.iter().filter_map(|source| self.lanes.get(source)) {
            receipts.applied(self.partition, self.state.vector.clone());
        }
        self.context.partitions.notify_subscribers(self.partition);
    }

    /// Reports to the tracer that a traced write is durable, and associates the trace with the
    /// latest local commit.
    fn trace_committed(&self, write: &WriteTrace) {
        let replica = self.replica();
        let seq = self.state.vector.get(&replica);
        // A no-op write to an empty partition has no commit.
        let last = (seq > 0).then_some(Dot { replica, seq });
        self.context.tracer.committed(self.partition, last, write);
    }
}

#[cfg(test)]
#[path = "engine_test.rs"]
pub(super) mod tests;
