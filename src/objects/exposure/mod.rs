//! Measures the data that exists in only one region (decision 0111).
//!
//! A row with chunks is written together with an [`Unconfirmed`] marker. Each pass totals the
//! markers, and deletes those whose chunks are both on this node and in another region. Every
//! replica maintains its markers, but only a partition's leader reports them.

mod losses;
mod pass;
mod prober;
mod records;
mod scans;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{RowKey, Unconfirmed};
use atoll_core::model::cluster::{ExposureReport, FeatureLevel, TransferRate, WaitingTime};
use atoll_core::model::ids::{Incarnation, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::Database;
use tokio::time::Instant;

use crate::chunks::{ChunkReplicator, LocalChunks};
pub(super) use losses::find_losses;
use pass::{ExposureQueue, Pass};
use prober::{ProbeBudget, Prober};
use records::RecordMeter;
use scans::{RowCursors, read_markers, read_versions};

/// Minimum interval between passes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive passes that an idle node skips. A repair adds markers without changing
/// the [`Inputs`].
const IDLE_PASSES_MAX: u32 = 30;
/// Ratio of the pause after a pass to its local work. Limits a large backlog to 5% of one core.
const PAUSE_FACTOR: u32 = 19;
/// Maximum pause for each chunk of a pass, so that a stall of the process causes no long pause.
const PAUSE_PER_CHUNK_MAX: Duration = Duration::from_micros(200);

/// The state whose changes end an idle period.
#[derive(PartialEq, Eq)]
struct Inputs {
    is_enabled: bool,
    changes: u64,
    /// For each partition, the replica's generation and whether this node is the leader.
    roles: Vec<(Option<u64>, bool)>,
    /// For each link, whether it is up, and the peer's last report.
    links: Vec<(bool, Option<Incarnation>, Arc<LeadershipClaim>)>,
}

/// Publishes this node's [`ExposureReport`].
pub(crate) struct ExposureMeter {
    local_chunks: Arc<LocalChunks>,
    replicator: Arc<ChunkReplicator>,
    prober: Prober,
    records: RecordMeter,
    /// The rows that remain to be compared with the other regions.
    unverified: RowCursors,
    waiting: BTreeMap<(PartitionId, ExposureQueue), WaitingTime>,
    /// The partitions that the previous pass covered.
    covered: Vec<PartitionId>,
    /// The inputs of the previous pass, if that pass found no work.
    idle_at: Option<Inputs>,
    skipped_passes: u32,
    outgoing_rate: TransferRate,
    incoming_rate: TransferRate,
}

impl Worker for ExposureMeter {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let inputs = self.inputs();
        let is_valid = self.local_chunks.chunks.exposure().invalidated.is_empty();
        if is_valid && self.idle_at.as_ref() == Some(&inputs) && self.skipped_passes < IDLE_PASSES_MAX {
            self.skipped_passes += 1;
            self.update_rates(&mut ExposureReport::default());
            return Ok(Next::After(INTERVAL));
        }
        self.skipped_passes = 0;
        self.idle_at = None;
        let result = Box::pin(self.measure(inputs)).await;
        if result.is_err() {
            self.local_chunks.chunks.exposure().measured.clear();
        }
        // A failed measurement does not affect requests, so it must not degrade the node's health.
        result.map(Next::After).map_err(external)
    }
}

impl ExposureMeter {
    pub(crate) fn start(replicator: Arc<ChunkReplicator>, supervisor: &Supervisor) {
        let schedule = Schedule::every(INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("exposure"), schedule, move || Self {
            local_chunks: Arc::clone(&replicator.local_chunks),
            replicator: Arc::clone(&replicator),
            prober: Prober::new(Arc::clone(&replicator)),
            records: RecordMeter::default(),
            unverified: RowCursors::new(),
            waiting: BTreeMap::new(),
            covered: Vec::new(),
            idle_at: None,
            skipped_passes: 0,
            outgoing_rate: TransferRate::default(),
            incoming_rate: TransferRate::default(),
        });
    }

    fn inputs(&self) -> Inputs {
        let local = &self.local_chunks;
        let role = |id: PartitionId| (local.groups.replica_generation(id), local.groups.leads_group(id));
        let links = local.peers.links();
        Inputs {
            is_enabled: !local.peers.is_empty() && local.peers.levels.active() >= FeatureLevel::V3,
            changes: local.partitions.applied_changes(),
            roles: local.partitions.ids().map(role).collect(),
            links: links
                .map(|link| (link.is_up(), link.incarnation(), link.leads()))
                .collect(),
        }
    }

    /// Runs one pass, and returns the delay before the next.
    async fn measure(&mut self, inputs: Inputs) -> Result<Duration, Failure> {
        let started_at = Instant::now();
        let mut pass = Pass::new(Arc::clone(&self.replicator));
        self.prober.start_pass();
        self.records.load(&self.replicator).await?;
        let mut has_changed = false;
        if inputs.is_enabled {
            pass.cover_local_replicas();
            for partition in self.records.update_witnesses(&self.replicator) {
                self.unverified.remove(&partition);
                self.prober.discard_confirmations();
            }
            has_changed |= self.save_witnesses();
            let announced_at = Instant::now();
            has_changed |= losses::announce(&self.replicator, &mut self.records.witnesses).await;
            pass.waited += announced_at.elapsed();
            self.verify_rows(&mut pass).await?;
            self.records.measure(&self.replicator, &mut pass).await?;
        } else {
            self.records.witnesses.clear();
            self.unverified.clear();
            self.prober.discard_confirmations();
        }
        has_changed |= self.save_witnesses();
        let mut next = Some(Unconfirmed::range_after(None));
        while let Some(range) = next {
            let database = &self.replicator.database;
            let mut markers = database.run(move |store| read_markers(store, &range)).await??;
            let is_full = markers.len() == limits::CHUNK_PAGE_MAX;
            next = is_full.then(|| Unconfirmed::range_after(markers.last()));
            if inputs.is_enabled {
                markers.retain(|marker| pass.covers(marker.partition));
                let pending = pass
                    .find_pending(&markers, &mut self.prober, ProbeBudget::Limited)
                    .await?;
                // A replica that was reinstalled in the meantime has new markers with the same keys.
                markers.retain(|marker| {
                    pass.covers(marker.partition) && !pending.contains(&(marker.partition, marker.dot))
                });
            }
            // A later pass repeats a failed deletion.
            write_lazily(database, markers.iter().map(|marker| (marker.key(), None)));
        }
        let report = self.publish(&pass, inputs.changes);
        let is_busy = has_changed || pass.is_resyncing || pass.chunks > 0 || !self.unverified.is_empty();
        if !is_busy && pass.queues.is_empty() && report == ExposureReport::default() {
            self.idle_at = Some(inputs);
        }
        let work = started_at.elapsed().saturating_sub(pass.waited);
        let pause = (work * PAUSE_FACTOR).min(PAUSE_PER_CHUNK_MAX * pass.chunks);
        Ok(pause.max(INTERVAL))
    }

    /// Applies the reported losses of chunks to the witnesses, and stores them. Returns whether they
    /// have changed or a verification is due.
    fn save_witnesses(&mut self) -> bool {
        let mut state = self.local_chunks.chunks.exposure();
        let lost = std::mem::take(&mut state.lost);
        let invalidated = std::mem::take(&mut state.invalidated);
        for partition in &invalidated {
            state.witnesses.remove(partition);
            let Some(witnesses) = self.records.witnesses.get_mut(partition) else {
                continue;
            };
            witnesses.verified_at = None;
            if lost.contains(partition) {
                witnesses.uninformed = self
                    .replicator
                    .peers
                    .links()
                    .map(|link| link.peer().node)
                    .collect();
            }
            if self.unverified.contains_key(partition) {
                // All losses during a verification share the next one.
                state.invalidated.insert(*partition);
            } else {
                state.received.clear();
                self.prober.discard_confirmations();
            }
        }
        drop(state);
        self.records.save(&self.replicator.database) || !invalidated.is_empty()
    }

    /// Compares the next rows of the unverified partitions with the other regions, and restores the
    /// markers of the versions that are not replicated.
    async fn verify_rows(&mut self, pass: &mut Pass) -> Result<(), Failure> {
        self.unverified.retain(|partition, _| pass.covers(*partition));
        for (partition, witnesses) in &self.records.witnesses {
            if witnesses.verified_at.is_none() && pass.covers(*partition) {
                self.unverified
                    .entry(*partition)
                    .or_insert_with(|| RowKey::partition_range(*partition));
            }
        }
        if self.unverified.is_empty() {
            return Ok(());
        }
        let database = &self.replicator.database;
        let cursors = self.unverified.clone();
        let (mut versions, remaining) = database.run(move |store| read_versions(store, cursors)).await??;
        let pending = pass
            .find_pending(&versions, &mut self.prober, ProbeBudget::Unlimited)
            .await?;
        // The scan of the markers counts these versions.
        pass.queues.clear();
        versions.retain(|version| pending.contains(&(version.partition, version.dot)));
        let marker = |version: &Unconfirmed| {
            (
                version.key(),
                Some(Unconfirmed::value_of(version.dot, &version.data)),
            )
        };
        let sets = write_sets(versions.iter().map(marker));
        for set in sets {
            database.submit(set, Durability::Deferred).await??;
        }
        let now = self.local_chunks.clock.now();
        for (partition, witnesses) in &mut self.records.witnesses {
            if self.unverified.contains_key(partition) && !remaining.contains_key(partition) {
                witnesses.verified_at = Some(now);
            }
        }
        self.unverified = remaining;
        Ok(())
    }

    fn publish(&mut self, pass: &Pass, changes: u64) -> ExposureReport {
        let local = Arc::clone(&self.local_chunks);
        let mut report = ExposureReport::default();
        self.waiting.retain(|key, _| pass.queues.contains_key(key));
        for (&(partition, queue), contents) in &pass.queues {
            // Older data became exposed when a region was added or lost, not when it was written.
            let verified_at = self.records.verified_at(partition);
            let since = verified_at.map(|at| at.max(contents.oldest.wall()));
            let timestamp_age_ms = since.map_or(0, |since| local.clock.now().millis_since(since));
            let waiting = self.waiting.entry((partition, queue)).or_default();
            if !self.covered.contains(&partition) {
                waiting.unobserved_through = contents.last;
            }
            let age_ms = waiting.update(
                local.clock.tick(),
                contents.first..=contents.last,
                timestamp_age_ms,
            );
            match queue {
                _ if !pass.led.contains(&partition) => {}
                ExposureQueue::Records(_) | ExposureQueue::Outgoing(_) => {
                    report.outgoing.include(contents.bytes, age_ms);
                }
                ExposureQueue::Incoming(origin) => {
                    report.incoming.include(contents.bytes, age_ms);
                    report.raise_lag(origin.region, age_ms);
                }
            }
        }
        self.update_rates(&mut report);
        self.covered = local.partitions.ids().filter(|id| pass.covers(*id)).collect();
        let mut state = local.chunks.exposure();
        state.measured = &pass.led - &state.invalidated;
        state
            .measured
            .retain(|partition| self.records.verified_at(*partition).is_some());
        state.witnesses.clone_from(&self.records.witnesses);
        state.report.clone_from(&report);
        state.measured_changes = Some(changes);
        report
    }

    fn update_rates(&mut self, report: &mut ExposureReport) {
        let local = &self.local_chunks;
        let now = local.clock.tick();
        let confirmed_bytes = self.prober.confirmed_bytes + self.records.confirmed_bytes;
        let received_bytes = local.chunks.exposure().received_bytes;
        self.outgoing_rate
            .update(now, confirmed_bytes, &mut report.outgoing);
        self.incoming_rate
            .update(now, received_bytes, &mut report.incoming);
    }
}

/// A key of the chunk index with its new value, or with `None` to delete it.
type Change = (Vec<u8>, Option<Vec<u8>>);

/// Groups changes into write sets that are small enough to be accepted on a full disk.
fn write_sets(changes: impl Iterator<Item = Change>) -> Vec<WriteSet> {
    let mut sets = Vec::new();
    let mut set = WriteSet::new();
    for (key, value) in changes {
        match value {
            Some(value) => set.put(Family::Chunks, &key, &value),
            None => set.delete(Family::Chunks, &key),
        }
        if set.size_bytes() >= limits::TRIM_BYTES_MAX / 2 {
            sets.push(set);
            set = WriteSet::new();
        }
    }
    sets.extend((!set.is_empty()).then_some(set));
    sets
}

/// Submits changes without waiting for the outcome.
fn write_lazily(database: &Database, changes: impl Iterator<Item = Change>) {
    for set in write_sets(changes) {
        drop(database.submit(set, Durability::Deferred));
    }
}
