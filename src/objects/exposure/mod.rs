//! Measures the data that exists in only one region (decision 0111).
//!
//! A row with chunks is written together with an [`Unconfirmed`] marker. Each pass totals the
//! markers, and deletes those whose chunks are both on this node and in another region. Every
//! replica maintains its markers, but only a partition's leader reports them.

mod prober;
mod records;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::coordinator::chunk_replicator::ChunkReplicator;
use crate::model::exposure::{ExposureReport, TransferRate};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::object::{ChunkId, ObjectBytes};
use crate::model::record::Version;
use crate::model::tick::Tick;
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, Family, Store, WriteSet};
use crate::storage::partition::{ReadError, scan};
use crate::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use crate::wire::keys::exposure::Unconfirmed;
use crate::wire::keys::row::KeyRange;
use crate::wire::manifest;
use prober::Prober;
use records::RecordMeter;

/// Minimum interval between passes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Ratio of the pause after a pass to its local work. Limits a large backlog to 5% of one core.
const PAUSE_FACTOR: u32 = 19;
/// Maximum pause for each chunk of a pass, so that a stall of the process causes no long pause.
const PAUSE_PER_CHUNK_MAX: Duration = Duration::from_micros(200);
/// Number of markers per write set. Sets this small are accepted even on a full disk.
const DELETES_PER_WRITE: usize = 128;

/// A chunk of an unconfirmed version.
struct Piece {
    partition: PartitionId,
    written: Version,
    id: ChunkId,
    /// The object bytes in the chunk, or behind it if the chunk is a manifest that has not arrived.
    bytes: u64,
}

/// The totals of a pass in progress.
struct Pass {
    started_at: WallTime,
    led: BTreeSet<PartitionId>,
    report: ExposureReport,
    /// The versions in the current page whose markers must remain.
    pending: BTreeSet<(PartitionId, Version)>,
    chunks: u32,
    /// Time spent waiting for other regions.
    waited: Duration,
}

impl Pass {
    /// Records that a write is not in two regions yet. Returns its age if this node reports it.
    fn hold(&mut self, partition: PartitionId, written: Version) -> Option<u64> {
        let through = self
            .report
            .replicated
            .get_mut(&partition)?
            .entry(written.region)
            .or_default();
        *through = (*through).min(Hlc(written.hlc.0.saturating_sub(1)));
        let age_ms = self.started_at.millis_since(written.hlc.wall());
        self.led.contains(&partition).then_some(age_ms)
    }
}

/// Publishes this node's [`ExposureReport`].
pub(crate) struct ExposureMeter {
    replicator: Arc<ChunkReplicator>,
    prober: Prober,
    records: RecordMeter,
    /// The number of applied changes at which a pass last found no markers.
    empty_at: Option<u64>,
    /// Start of the period in which object data has been missing without interruption.
    behind_since: Option<Tick>,
    outgoing_rate: TransferRate,
    incoming_rate: TransferRate,
}

impl Worker for ExposureMeter {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        // A failed measurement does not affect requests, so it must not degrade the node's health.
        self.measure().await.map(Next::After).map_err(external)
    }
}

impl ExposureMeter {
    pub(crate) fn start(replicator: Arc<ChunkReplicator>, supervisor: &Supervisor) {
        let schedule = Schedule::every(INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("exposure"), schedule, move || Self {
            replicator: Arc::clone(&replicator),
            prober: Prober::new(Arc::clone(&replicator)),
            records: RecordMeter::default(),
            empty_at: None,
            behind_since: None,
            outgoing_rate: TransferRate::default(),
            incoming_rate: TransferRate::default(),
        });
    }

    /// Runs one pass, and returns the delay before the next.
    async fn measure(&mut self) -> Result<Duration, Failure> {
        let started_at = Instant::now();
        let changes = self.replicator.local_chunks.partitions.applied_changes();
        let mut pass = self.start_pass();
        self.prober.start_pass();
        self.records.measure(&self.replicator, &mut pass).await?;
        let mut next = (self.empty_at != Some(changes)).then(|| Unconfirmed::range_after(None));
        while let Some(range) = next {
            let markers = self
                .replicator
                .database
                .run(move |store| read_markers(store, &range))
                .await??;
            self.measure_page(&markers, &mut pass).await?;
            next =
                (markers.len() == limits::CHUNK_PAGE_MAX).then(|| Unconfirmed::range_after(markers.last()));
        }
        self.empty_at = (pass.chunks == 0).then_some(changes);
        let work = started_at.elapsed().saturating_sub(pass.waited);
        let pause = (work * PAUSE_FACTOR).min(PAUSE_PER_CHUNK_MAX * pass.chunks);
        self.publish(pass, changes);
        Ok(pause.max(INTERVAL))
    }

    /// Starts from the assumption that every applied write is replicated.
    fn start_pass(&self) -> Pass {
        let local = &self.replicator.local_chunks;
        let mut report = ExposureReport::default();
        let mut led = BTreeSet::new();
        for partition in local
            .partitions
            .ids()
            .filter(|partition| local.groups.holds(*partition))
        {
            let timestamps = local.partitions.read(partition, |view| view.timestamps.clone());
            report.replicated.insert(partition, timestamps);
            if local.groups.leads_group(partition) {
                led.insert(partition);
            }
        }
        Pass {
            started_at: local.clock.now(),
            led,
            report,
            pending: BTreeSet::new(),
            chunks: 0,
            waited: Duration::ZERO,
        }
    }

    /// Adds `markers` to the totals, and deletes the settled markers.
    async fn measure_page(&mut self, markers: &[Unconfirmed], pass: &mut Pass) -> Result<(), Failure> {
        if !self.replicator.peers.is_empty() {
            self.measure_versions(markers, pass).await?;
        }
        let pending = std::mem::take(&mut pass.pending);
        for markers in markers.chunks(DELETES_PER_WRITE) {
            let mut set = WriteSet::new();
            for marker in markers {
                if !pending.contains(&(marker.partition, marker.written)) {
                    set.delete(
                        Family::Chunks,
                        &Unconfirmed::key(marker.partition, marker.written),
                    );
                }
            }
            if !set.is_empty() {
                // A later pass repeats a failed deletion.
                drop(self.replicator.database.submit(set, Durability::Deferred));
            }
        }
        Ok(())
    }

    async fn measure_versions(&mut self, markers: &[Unconfirmed], pass: &mut Pass) -> Result<(), Failure> {
        let local = Arc::clone(&self.replicator.local_chunks);
        // A marker outlives its row if version 1.0.0 deletes the row, or if the row is corrupt.
        let first_chunks: Vec<ChunkId> = markers.iter().filter_map(first_chunk).collect();
        let referenced = BTreeSet::from_iter(local.chunks.referenced(first_chunks).await?);
        let mut pieces = Vec::new();
        for marker in markers {
            if first_chunk(marker).is_none_or(|id| !referenced.contains(&id)) {
                continue;
            }
            let piece = |id: ChunkId, bytes: u64| Piece {
                partition: marker.partition,
                written: marker.written,
                id,
                bytes,
            };
            match &marker.data {
                ObjectBytes::Inline(_) => {}
                ObjectBytes::Chunks(chunks) => {
                    pieces.extend(chunks.iter().map(|chunk| piece(chunk.id, chunk.len.into())));
                }
                ObjectBytes::Manifests(manifests) => {
                    for reference in manifests {
                        let encoded = local.read_local_chunk(reference.id).await;
                        let listed = encoded
                            .and_then(|bytes| manifest::decode(&bytes))
                            .unwrap_or_default();
                        pieces.push(piece(
                            reference.id,
                            if listed.is_empty() { reference.len } else { 0 },
                        ));
                        pieces.extend(listed.iter().map(|chunk| piece(chunk.id, chunk.len.into())));
                        // One object can have millions of chunks.
                        if pieces.len() >= limits::MANIFEST_CHUNKS_MAX {
                            self.measure_pieces(&pieces, pass).await?;
                            pieces.clear();
                        }
                    }
                }
            }
        }
        self.measure_pieces(&pieces, pass).await
    }

    async fn measure_pieces(&mut self, pieces: &[Piece], pass: &mut Pass) -> Result<(), Failure> {
        for pieces in pieces.chunks(limits::CHUNK_PAGE_MAX) {
            let ids: Vec<ChunkId> = pieces.iter().map(|piece| piece.id).collect();
            let missing = self.replicator.local_chunks.chunks.missing(ids).await?;
            let missing: BTreeSet<ChunkId> = missing.into_values().flatten().collect();
            let present: Vec<&Piece> = pieces
                .iter()
                .filter(|piece| !missing.contains(&piece.id))
                .collect();
            let probed_at = Instant::now();
            let exposed = self.prober.find_exposed(present, &pass.led).await;
            pass.waited += probed_at.elapsed();
            for piece in pieces {
                pass.chunks = pass.chunks.saturating_add(1);
                let is_missing = missing.contains(&piece.id);
                if !is_missing && !exposed.contains(&piece.id) {
                    continue;
                }
                pass.pending.insert((piece.partition, piece.written));
                let Some(age_ms) = pass.hold(piece.partition, piece.written) else {
                    continue;
                };
                if is_missing {
                    // A resync delivers old objects, which have not been missing since their creation.
                    let now = self.replicator.local_chunks.clock.tick();
                    let age_ms = age_ms.min(now.millis_since(*self.behind_since.get_or_insert(now)));
                    pass.report.incoming.include(piece.bytes, age_ms);
                    pass.report.raise_lag(piece.written.region, age_ms);
                } else {
                    pass.report.outgoing.include(piece.bytes, age_ms);
                }
            }
        }
        Ok(())
    }

    fn publish(&mut self, pass: Pass, changes: u64) {
        let Pass { mut report, led, .. } = pass;
        if report.incoming.bytes == 0 {
            self.behind_since = None;
        }
        let local = &self.replicator.local_chunks;
        let now = local.clock.tick();
        let mut state = local.chunks.exposure();
        let confirmed_bytes = self.prober.confirmed_bytes + self.records.confirmed_bytes;
        self.outgoing_rate
            .update(now, confirmed_bytes, &mut report.outgoing);
        self.incoming_rate
            .update(now, state.received_bytes, &mut report.incoming);
        state.advance(&report.replicated);
        report.replicated.retain(|partition, _| led.contains(partition));
        state.report = report;
        state.measured_changes = Some(changes);
    }
}

fn first_chunk(marker: &Unconfirmed) -> Option<ChunkId> {
    marker.data.chunks().first().copied()
}

/// Reads the first page of the markers in `range`.
fn read_markers(store: &dyn Store, range: &KeyRange) -> Result<Vec<Unconfirmed>, ReadError> {
    let mut markers = Vec::new();
    scan(store, Family::Chunks, range, |key, value| {
        markers.push(Unconfirmed::decode(key, value)?);
        if markers.len() == limits::CHUNK_PAGE_MAX {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(markers)
}
