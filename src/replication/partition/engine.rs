//! The partition's single write path: batches queued work into an entry, replicates and writes the
//! entry, and responds. The shell executes the resulting [`PartitionCommand`]s and owns the timers.
//!
//! Invariant 7: nothing else changes the state while an entry is being written. If the write fails,
//! the digest is reloaded from the store. The state is reloaded too, unless the store rejected the
//! write outright.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::{RewindReason, agreement};
use atoll_core::inject_bug;
use atoll_core::model::causality::Dot;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::Epoch;
use atoll_core::model::consensus::Term;
use atoll_core::model::ids::{PartitionId, RegionId, ReplicaId};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, ResyncStep, RowHasher};
use atoll_core::model::records::idempotency::{TransactionRejection, WriteResult};
use atoll_core::model::replication::{Dequeued, Inbox};
use atoll_core::model::time::{Tick, WallTime};
use atoll_core::model::{RequestError, limits, mutation};
use atoll_runtime::env::store::{ReserveShare, StoreError};
use atoll_runtime::env::{Clock as _, error_chain};
use atoll_runtime::telemetry::WriteTrace;
use atoll_storage::partition::{BuiltEntry, EntryBuilder, EntryError, StoredRows};
use tokio::sync::oneshot;

use crate::partition::entry::{InFlight, PartitionCommand, Waiters};
use crate::partition::maintenance::{Maintenance, MaintenanceQueue, notify_done};
use crate::partition::message::{DrainResult, PendingWrite, Receipts};
use crate::partition::replication::{Readiness, Replication};
use crate::partition::services::EngineServices;
use crate::partition::space::{self, Space};

/// In simulation, one in this many entries is built twice to check determinism. Maintenance entries
/// are rare and always checked.
const ENTRIES_PER_CHECK: u64 = 8;

/// The part of a partition's in-memory state that must be reloaded after the store recovers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartitionReload {
    /// The store rejected the write outright, so only the digest is out of date.
    Digest,
    /// The stored state is unknown.
    Everything,
}

/// Reason that a partition does not accept writes.
pub(super) enum BlockReason {
    /// Stopped until the next retry.
    Stopped(String),
    /// Waiting for the store to recover.
    Store { reason: String, reload: PartitionReload },
    /// Installing a snapshot or another region's rows. The state is reloaded afterward.
    Installing,
}

pub(super) struct PartitionEngine {
    pub(super) services: Arc<EngineServices>,
    pub(super) partition: PartitionId,
    pub(super) state: PartitionState,
    pub(super) digest: DigestTree,
    pub(super) hasher: RowHasher,
    pub(super) replication: Replication,
    pub(super) blocked: Option<BlockReason>,
    pub(super) inbox: Inbox,
    /// Epochs of the engine's and the cluster's region lists against which the inbox was last checked.
    pub(super) fenced_epochs: Option<(Epoch, Epoch)>,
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
    pub(super) merge_waiters: Option<Waiters>,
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
            TransactionRejection::Reused(_) => RequestError::Conflict(rejection.to_string()),
            TransactionRejection::Full(_) | TransactionRejection::OverAllowance(_) => {
                RequestError::unavailable(rejection.to_string())
            }
            TransactionRejection::QuotaExceeded(_) => RequestError::QuotaExceeded(rejection.to_string()),
        });
        // The caller may have stopped waiting.
        let _ = write.reply.send(result);
    }
}

impl PartitionEngine {
    /// Returns whether the partition is healthy and has no queued work other than client writes.
    /// Ignores entries that are in flight or in the apply queue.
    pub(super) fn has_only_client_work(&self) -> bool {
        self.blocked.is_none()
            && self.inbox.is_empty()
            && self.maintenance.is_empty()
            && !self.replication.has_snapshot()
    }

    /// Returns the replica ID for local writes. A Raft leader takes the incarnation from its term.
    pub(super) fn replica(&self) -> ReplicaId {
        let replica = self.services.local_replica.replica();
        let epoch = self.replication.epoch();
        ReplicaId {
            incarnation: epoch.map_or(replica.incarnation, |epoch| Term(epoch.term).incarnation()),
            ..replica
        }
    }

    /// Returns the next command, or `Wait` while an entry is being written.
    pub(super) fn next(&mut self, now: WallTime) -> PartitionCommand {
        if self.in_flight.is_some() {
            return PartitionCommand::Wait;
        }
        self.discard_fenced_commits();
        self.next_repair(now)
            .or_else(|| self.next_snapshot())
            .or_else(|| self.next_committed())
            .unwrap_or_else(|| self.next_entry(now))
    }

    /// Starts a pending repair or search index step, which is local to this node and needs no
    /// consensus. The work is deferred while an entry is in flight, because that entry was built on
    /// the previous rows and index.
    pub(super) fn next_repair(&mut self, now: WallTime) -> Option<PartitionCommand> {
        let closed_reason = self.closed_reason();
        if closed_reason.is_none() && (self.blocked.is_some() || !self.is_idle()) {
            return None;
        }
        let (mut repair, done) = self.maintenance.next_local()?;
        let store = self.services.store();
        let checked =
            closed_reason.map_or_else(|| self.maintenance.check(&mut repair, store, &self.state), Err);
        let built = checked.and_then(|()| {
            let built = self.build(now, |engine, builder| repair.add_to(engine, builder, now));
            built.map_err(|error| error_chain(&error))
        });
        match built {
            Ok(built) => {
                let waiting = Waiters {
                    done,
                    ..Waiters::default()
                };
                Some(self.write(InFlight::new(built, waiting)))
            }
            Err(reason) => {
                notify_done(done, Err(reason));
                None
            }
        }
    }

    /// Builds the next entry from queued maintenance, or else from remote commits and client
    /// writes.
    fn next_entry(&mut self, now: WallTime) -> PartitionCommand {
        if let Some(BlockReason::Stopped(reason) | BlockReason::Store { reason, .. }) = &self.blocked {
            let error = RequestError::unavailable(reason.clone());
            return self.reject_all(&error);
        }
        match self.replication.readiness() {
            Readiness::NotLeader => {
                let error = self.not_leader();
                return self.reject_all(&error);
            }
            Readiness::Ready if self.blocked.is_none() => {}
            Readiness::Ready | Readiness::Busy => return PartitionCommand::Wait,
        }
        let maintenance = self.maintenance.next(self.services.store(), &self.state);
        let is_resyncing = matches!(maintenance, Some((Maintenance::Resync(_), _)));
        if !self.is_synced && !is_resyncing {
            let error = RequestError::unavailable(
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
                if matches!(maintenance, Maintenance::Resync(ResyncStep::Stage { .. }))
                    && let Some(reason) =
                        Space::measure(&self.services, self.partition).rejection(|| ReserveShare::None)
                {
                    notify_done(done, Err(reason.to_owned()));
                    return PartitionCommand::Continue;
                }
                waiters.done = done;
                self.build(now, |engine, builder| maintenance.add_to(engine, builder, now))
            }
            None if self.inbox.is_empty() && self.pending.is_empty() => return self.go_idle(),
            None => self.build(now, |engine, builder| {
                builder.record_loss(engine.services.local_replica.declared_loss());
                let is_write_due = engine.is_write_due && !engine.pending.is_empty();
                engine.is_write_due = false;
                let space = Space::measure(&engine.services, engine.partition);
                let bytes = if is_write_due {
                    0
                } else {
                    engine.take_commits(builder, &mut waiters, &space, now)?
                };
                engine.take_writes(builder, &mut waiters, &space, bytes, now)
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
    /// then returns `PartitionCommand::Wait`.
    fn go_idle(&mut self) -> PartitionCommand {
        self.publish_buffered_count();
        // Writes may have been dequeued and discarded without producing an entry.
        self.notify_drained();
        PartitionCommand::Wait
    }

    /// Builds an entry on top of the applied state.
    pub(super) fn build(
        &mut self,
        now: WallTime,
        populate: impl FnOnce(&mut Self, &mut EntryBuilder<'_>) -> Result<(), EntryError>,
    ) -> Result<BuiltEntry, EntryError> {
        let store = Arc::clone(&self.services.database.store);
        let rows = StoredRows {
            store: store.as_ref(),
            partition: self.partition,
        };
        let level = self.services.peers.levels.active();
        let mut builder = EntryBuilder::new(self.state.clone(), &rows).at_level(level);
        populate(self, &mut builder)?;
        // The retention of losing versions starts at this time.
        let latest = now.max(self.services.clock.latest_time());
        self.finish(builder, latest)
    }

    pub(super) fn finish(
        &mut self,
        builder: EntryBuilder<'_>,
        now: WallTime,
    ) -> Result<BuiltEntry, EntryError> {
        let usage = self.services.quotas().usage.partition(self.partition);
        let built = builder.finish(&mut self.digest, &self.hasher, now, &usage)?;
        drop(usage);
        self.services.counters.conflicts.record(&built.resolved);
        Ok(built)
    }

    /// Checks invariant 18: replaying an entry on the same rows produces the same writes as
    /// building it. `digest` is the partition digest from before the entry. It is provided only in
    /// simulation, and the check is skipped without it.
    fn check_determinism(
        &self,
        built: BuiltEntry,
        digest: Option<DigestTree>,
    ) -> Result<BuiltEntry, EntryError> {
        // This assertion would detect the bug before the checkers do.
        inject_bug!(PurgeOneReplica, return Ok(built));
        if let Some(mut digest) = digest {
            let store = self.services.store();
            let partition = self.partition;
            let rows = StoredRows { store, partition };
            let mut builder = EntryBuilder::new(self.state.clone(), &rows);
            builder.apply_entry(built.entry.clone())?;
            let usage = self.services.quotas().usage.partition(partition);
            let repeated = builder.finish(&mut digest, &self.hasher, built.entry.at, &usage)?;
            assert!(
                repeated.writes == built.writes && repeated.state == built.state && digest == self.digest,
                "invariant 18: a replay must produce the same writes\nbuilt: {built:?}\nrepeated: {repeated:?}"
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
        space: &Space,
        now: WallTime,
    ) -> Result<usize, EntryError> {
        let mut changes = 0;
        let mut bytes = 0;
        while changes < limits::COMMIT_CHANGES_MAX
            && bytes < limits::COMMIT_BYTES_MAX / 2
            && !builder.is_read_budget_spent()
        {
            match self.inbox.take_next(&builder.state().vector) {
                None => {
                    if !self.unblock_commit() {
                        break;
                    }
                }
                Some(Dequeued::Rejected(rejection, source)) => {
                    let sources = BTreeSet::from([source]);
                    self.rewind(&sources, RewindReason::Poison, &rejection.to_string());
                }
                Some(Dequeued::Next(next, source)) => {
                    if let Some(reason) = space.rejection(|| space::commit_share(&next.commit)) {
                        self.rewind(&BTreeSet::from([source]), RewindReason::Storage, reason);
                        continue;
                    }
                    changes += next.commit.changes.len();
                    bytes += next.bytes.len();
                    waiters.sources.insert(source);
                    // Drift was checked when the commit was offered. Do not recheck, because the
                    // clock may have been set back since.
                    self.services.hybrid_clock.observe(next.commit.last_hlc());
                    if next.commit.origin.region == self.services.region() {
                        builder.record_loss(Some(next.commit.origin.incarnation));
                    }
                    bytes += self.sweep_before(builder, &next.commit, now)?;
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
        space: &Space,
        commit_bytes: usize,
        now: WallTime,
    ) -> Result<(), EntryError> {
        let mut changes = 0;
        let mut bytes = commit_bytes;
        let dequeued_before = self.dequeued_writes;
        let tick = self.services.clock.tick();
        while self.services.local_replica.is_confirmed()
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
            match self.check_write(&next, &builder.state().vector, space, tick) {
                Ok(()) => waiters.writes.push(next),
                Err(error) => drop(next.reply.send(Err(error))),
            }
        }
        if waiters.writes.is_empty() {
            return Ok(());
        }
        let catalogs = &self.services.catalogs;
        let store = self.services.store();
        catalogs.enforce_quotas(builder, &waiters.writes);
        catalogs.limit_outcomes(store, self.partition, builder, &waiters.writes)?;
        self.services.partitions.mark_timestamps_pending(self.partition);
        let transactions = waiters.writes.iter().map(|write| &write.transaction);
        let changes_max: usize = transactions
            .clone()
            .map(|transaction| transaction.timestamps_max())
            .sum();
        // Lifecycle rules count from the timestamp, so a slow clock must not backdate it.
        let latest = now.max(self.services.clock.latest_time());
        let hlc = self
            .services
            .hybrid_clock
            .reserve(latest, changes_max.max(1) as u64);
        builder.set_region_count(self.services.peers.voters().len() + 1);
        builder.add_writes(self.replica(), hlc, latest, transactions)?;
        for (write, read) in waiters.writes.iter().zip(builder.read_bytes()) {
            // Charge only the bytes read beyond the request's own size. Admission control already
            // accounts for that size.
            let excess = read.saturating_sub(write.transaction.size_bytes());
            write.admission.charge_read_bytes(excess, tick);
        }
        self.requeue_writes(waiters, builder.read_bytes().len(), dequeued_before);
        Ok(())
    }

    /// Rechecks the conditions that may have changed while a write was queued: the region's
    /// membership, the leadership epoch, the binding, the bucket settings, erasures, the disk space
    /// and the client's limit on bytes read.
    fn check_write(
        &self,
        write: &PendingWrite,
        applied: &VersionVector,
        space: &Space,
        now: Tick,
    ) -> Result<(), RequestError> {
        let region = self.services.region();
        let list = self.services.peers.list();
        let writes = &write.transaction.writes;
        // A sealed region is still a voter, and its own removal may need its vote.
        let is_vote = || {
            writes
                .iter()
                .all(|write| agreement::is_vote(&write.namespace, &write.key))
        };
        if list.is_sealed(&region) && (list.is_fenced(&region) || !is_vote()) {
            // `NotHome` makes the coordinator route the request again.
            return Err(RequestError::NotHome(format!(
                "region {region} is leaving the cluster and accepts no writes: use another region"
            )));
        }
        if write
            .required_epoch
            .is_some_and(|epoch| self.replication.epoch() != Some(epoch))
        {
            return Err(self.not_leader());
        }
        let catalogs = &self.services.catalogs;
        catalogs.check_transaction(&write.transaction)?;
        catalogs.check_erasures(
            self.services.store(),
            (self.partition, applied),
            &write.transaction,
        )?;
        if let Some(reason) = space.rejection(|| space::transaction_share(&write.transaction)) {
            return Err(RequestError::unavailable(reason));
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

    /// Replicates an entry within the region. The entry is written once it is committed.
    fn replicate(&mut self, mut built: BuiltEntry, mut waiters: Waiters) -> PartitionCommand {
        for trace in waiters
            .writes
            .iter_mut()
            .filter_map(|write| write.admission.trace.as_mut())
        {
            trace.start(self.services.clock.now());
        }
        inject_bug!(RespondBeforeSync, {
            send_results(
                std::mem::take(&mut waiters.writes),
                std::mem::take(&mut built.results),
            );
        });
        match self.replication.replicate(InFlight::new(built, waiters)) {
            ControlFlow::Continue(entry) => self.write(entry),
            ControlFlow::Break(propose) => propose,
        }
    }

    /// Writes a committed entry.
    pub(super) fn write(&mut self, mut entry: InFlight) -> PartitionCommand {
        if entry.built.entry.resync_step == Some(ResyncStep::Join) {
            return self.merge_staged_rows(entry);
        }
        let mut writes = std::mem::take(&mut entry.built.writes);
        if writes.is_empty() {
            self.complete(entry);
            self.notify_drained();
            return PartitionCommand::Continue;
        }
        if space::is_admitted(&entry) {
            writes.mark_admitted();
        }
        if entry.built.entry.adds_data() {
            writes.mark_adding_data();
        }
        let durability = self.replication.durability(&entry.built.entry);
        self.in_flight = Some(entry);
        PartitionCommand::Write(writes, durability)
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
        let catalogs = &self.services.catalogs;
        catalogs.on_written(self.partition, &built.system_records, built.usage);
        if let Some(last) = committed.last() {
            self.member().applied = Some(last.applied.index);
        }
        self.services.chunks.new_references.push(built.chunks);
        if let Some(change) = &built.entry.pack_change {
            self.services.chunks.changes.on_pack_change(change);
        }
        // Record traces before publishing state. Otherwise, the commit could be shipped without
        // them.
        for trace in waiters
            .writes
            .iter()
            .filter_map(|write| write.admission.trace.as_ref())
        {
            self.trace_committed(trace);
        }
        self.services
            .partitions
            .watchers
            .on_written(self.partition, &built.entry);
        self.publish_state();
        if let Some(last) = committed.last() {
            self.on_applied(last, is_barrier);
        }
        if let Some(step) = &built.entry.resync_step {
            self.on_resync_step(step);
        }
        notify_done(waiters.done, Ok(()));
        send_results(waiters.writes, built.results);
        for receipts in waiters.sources.iter().filter_map(|source| self.lanes.get(source)) {
            receipts.applied(self.partition, self.state.vector.clone());
        }
        self.services.partitions.notify_subscribers(self.partition);
    }

    /// Reports to the tracer that a traced write is durable, and associates the trace with the
    /// latest local commit.
    fn trace_committed(&self, write: &WriteTrace) {
        let replica = self.replica();
        let seq = self.state.vector.get(&replica);
        // A no-op write to an empty partition has no commit.
        let last = (seq > 0).then_some(Dot { replica, seq });
        self.services.tracer.committed(self.partition, last, write);
    }
}

#[cfg(test)]
#[path = "engine_test.rs"]
pub(super) mod tests;
