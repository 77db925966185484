//! Packs this node's settled replicas, and releases the replicas that packs have made unnecessary.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_core::model::objects::{
    ChunkId, DiskState, Pack, PackId, Reclaimable, ScanProgress, ShardState, Tier, TierUsage,
};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{ChunkUsage, Clock as _};
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use tokio::time::Instant;

use crate::erasure_coding::agenda::{Agenda, Pace, Step, Summary, Visit};
use crate::erasure_coding::catalog_share::is_buffer_full;
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::next_scan;
use crate::erasure_coding::region::{PackRegion, unavailable};
use crate::erasure_coding::scan_state::Scanner;
use crate::erasure_coding::writer::{PackQueue, PackWriter, Queued};

/// Size below which a batch waits for more chunks. A tiny pack wastes most of its disk blocks.
const BATCH_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Number of waiting replicas that a run examines.
const POLLED_CHUNKS: u32 = 4096;

/// A replica that is waiting for a pack in `tier`.
struct SettledChunk {
    age: Duration,
    tier: Tier,
    chunk: Queued,
}

#[derive(Default)]
struct ReplicaSummary {
    usage: TierUsage,
    reclaimable: Reclaimable,
    pending_bytes: u64,
    /// Whether a hot replica is not packed because the region's scheme is a mirror.
    has_mirrored: bool,
}

impl Summary for ReplicaSummary {
    fn add(&mut self, other: &Self) {
        self.usage += other.usage;
        self.reclaimable.merge(other.reclaimable);
        self.pending_bytes += other.pending_bytes;
        self.has_mirrored |= other.has_mirrored;
    }
}

type Visits = BTreeMap<ChunkId, Visit<ReplicaSummary>>;

/// The state of one run.
struct Scan {
    queue: PackQueue,
    /// Chunks for the queue.
    settled: Vec<SettledChunk>,
    /// Whether hot stripes would take as much space as replicas. Loaded on demand.
    is_mirror: Option<bool>,
    has_packed: bool,
    has_released: bool,
    /// The last failure to write a pack. The scan continues, so that replicas are still released.
    error: Option<RequestError>,
}

/// Returns the space in segment files that removed chunks still occupy.
fn fragmented_bytes(usage: &ChunkUsage) -> u64 {
    let live_bytes = usage.bytes + usage.chunks * limits::CHUNK_OVERHEAD_BYTES;
    usage.disk_bytes.saturating_sub(live_bytes)
}

fn new_agenda(region: &PackRegion) -> Agenda<ChunkId, ReplicaSummary> {
    Agenda::new(Pace {
        polling: f64::from(POLLED_CHUNKS),
        patrol_min: 0,
        period: region.options.scrub_interval,
    })
}

pub(crate) struct Packer {
    region: Arc<PackRegion>,
    writer: Arc<PackWriter>,
    agenda: Agenda<ChunkId, ReplicaSummary>,
    /// The led partitions and the state of the disks in the last run, on which the totals depend.
    view: (PartitionSet, Vec<DiskState>),
    has_mirrored: bool,
}

impl Packer {
    pub(crate) fn new(writer: Arc<PackWriter>) -> Self {
        Self {
            region: Arc::clone(&writer.region),
            agenda: new_agenda(&writer.region),
            writer,
            view: (PartitionSet::default(), Vec::new()),
            has_mirrored: false,
        }
    }

    async fn is_mirror(&self, scan: &mut Scan) -> bool {
        if scan.is_mirror.is_none() {
            let layout = Box::pin(RegionLayout::load(&self.region)).await;
            scan.is_mirror = Some(layout.scheme(Tier::Hot).is_some_and(|scheme| scheme.is_mirror()));
        }
        scan.is_mirror == Some(true)
    }

    /// Returns the chunks whose packs exist with full redundancy. A catalog that was rolled back
    /// lists packs that no longer exist.
    async fn in_complete_packs(&self, covered: BTreeMap<PackId, (Pack, Vec<ChunkId>)>) -> Vec<ChunkId> {
        let reader = &self.writer.reader;
        // In a large backlog, nearly every chunk of a page is in a different pack.
        let mut shards = Vec::new();
        for (pack, _) in covered.values() {
            shards.extend_from_slice(pack.shards());
        }
        let states = reader.probe(shards).await;
        let mut chunks = Vec::new();
        let mut is_cold_available = true;
        for (pack, ids) in covered.into_values() {
            let is_complete = if pack.stripe.is_some() {
                pack.shards()
                    .iter()
                    .all(|shard| states.get(&shard.id) == Some(&ShardState::Present))
            } else if is_cold_available {
                let exists = reader.is_in_cold_store(pack.id).await;
                is_cold_available = exists.is_ok();
                exists.unwrap_or(false)
            } else {
                false
            };
            if is_complete {
                chunks.extend(ids);
            }
        }
        chunks
    }

    /// Releases or queues the replicas in one page.
    async fn scan_page(&self, ids: Vec<ChunkId>, scan: &mut Scan) -> Result<Visits, RequestError> {
        let writer = &self.writer;
        let region = &self.region;
        let settle_time = region.options.pack_after;
        let now = region.clock.now();
        let infos = region.chunks.stored().describe(&ids).await.map_err(unavailable)?;
        let stored = ids
            .into_iter()
            .zip(infos)
            .filter_map(|(id, info)| Some((id, info?)));
        let (ids, infos): (Vec<_>, Vec<_>) = stored.unzip();
        let mut visits = Visits::new();
        if ids.is_empty() {
            return Ok(visits);
        }
        let demands = region.demands(ids.clone()).await?;
        let located = writer.reader.locate(&ids).await?;
        let mut garbage = Vec::new();
        let mut covered = BTreeMap::<PackId, (Pack, Vec<ChunkId>)>::new();
        for (((id, info), demand), location) in ids.into_iter().zip(infos).zip(demands).zip(located) {
            let visit = visits.entry(id).or_default();
            visit.is_waiting = !demand.is_referenced() || demand.is_restored;
            let until_settled = settle_time.saturating_sub(info.age);
            let pack = location.map(|(pack, _)| pack);
            if !demand.is_referenced() {
                garbage.push((id, info.size.stored_len));
            }
            if let Some(pack) = pack.as_ref().filter(|pack| pack.is_active()) {
                // Garbage collection handles unreferenced replicas, whose rows may still arrive.
                let is_covered = demand.is_referenced() && demand.is_met_by(pack.tier);
                visit.delay = is_covered.then_some(until_settled);
                if is_covered && info.age >= settle_time {
                    let (_, chunks) = covered
                        .entry(pack.id)
                        .or_insert_with(|| (pack.clone(), Vec::new()));
                    chunks.push(id);
                }
                continue;
            }
            visit
                .summary
                .usage
                .add_chunk(info.size.len, info.size.stored_len, demand.rows);
            let day = region.objects.lifecycle_day;
            let Some(target) = demand.target(now, day) else {
                continue;
            };
            let tier = writer.effective_tier(target);
            if tier == Tier::Hot && self.is_mirror(scan).await {
                visit.summary.has_mirrored = true;
                visit.delay = demand.next_demotion(now, day);
                continue;
            }
            // Followers also keep a timer, because they may become leaders.
            visit.repeat_after(until_settled);
            // Only leaders count rows, so one of the replicas packs the chunk.
            if demand.rows > 0 {
                visit.summary.pending_bytes = info.size.len.into();
                let chunk = Queued {
                    id,
                    source: pack.map(|pack| pack.id),
                    len: info.size.len,
                };
                scan.settled.push(SettledChunk {
                    age: info.age,
                    tier,
                    chunk,
                });
            }
        }
        self.count_garbage(&garbage, &mut visits).await?;
        let covered = Box::pin(self.in_complete_packs(covered)).await;
        if !covered.is_empty() {
            // Refresh the catalog: the pack may have been retired and surveyed before these rows
            // arrived.
            region.catch_up().await?;
            scan.has_released |= region
                .chunks
                .release(&covered, settle_time)
                .await
                .map_err(unavailable)?
                > 0;
        }
        Ok(visits)
    }

    /// Counts the deleted replicas among `garbage`, which lists chunks and their stored sizes.
    async fn count_garbage(
        &self,
        garbage: &[(ChunkId, u32)],
        visits: &mut Visits,
    ) -> Result<(), RequestError> {
        if garbage.is_empty() {
            return Ok(());
        }
        let region = &self.region;
        let now = region.clock.latest_time();
        let grace = region.objects.garbage_grace;
        let retention = if region.is_low_on_space() && region.reaches_all_members() {
            Duration::ZERO
        } else {
            grace + grace / limits::GC_PASSES_PER_GRACE_PERIOD + region.clock.uncertainty()
        };
        let retention = retention.max(region.consumers.backup_delay(now));
        let ids = garbage.iter().map(|(id, _)| *id).collect();
        let releases = region.chunks.releases(ids, now).await.map_err(unavailable)?;
        for ((id, bytes), release) in garbage.iter().zip(releases) {
            if let Some(release) = release {
                let reclaimable = &mut visits.entry(*id).or_default().summary.reclaimable;
                reclaimable.schedule(u64::from(*bytes), retention.saturating_sub(release.age()));
            }
        }
        Ok(())
    }

    /// Writes the chunks that the scan has collected.
    async fn flush(&self, scan: &mut Scan) {
        let writer = &self.writer;
        let settle_time = self.region.options.pack_after;
        let mut chunks = std::mem::take(&mut scan.settled);
        if chunks.is_empty() {
            return;
        }
        chunks.retain(|settled| settled.age >= settle_time);
        // Chunks that were written together tend to be deleted together.
        chunks.sort_by_key(|settled| Reverse(settled.age));
        let mut overdue = BTreeSet::new();
        for SettledChunk { age, tier, chunk } in chunks {
            overdue.extend((age >= 2 * settle_time).then_some(chunk.id));
            writer.push(&mut scan.queue, tier, chunk);
        }
        let size = |batch: &[Queued]| batch.iter().map(|chunk| u64::from(chunk.len)).sum::<u64>();
        scan.queue
            .retain(|batch| overdue.contains(&batch[0].id) || size(batch) >= BATCH_BYTES_MIN);
        match self.write(&mut scan.queue).await {
            Ok(has_written) => scan.has_packed |= has_written,
            Err(error) => scan.error = Some(error),
        }
    }

    /// Empties `queue`, and returns whether a pack was written. Later runs find unwritten chunks again.
    async fn write(&self, queue: &mut PackQueue) -> Result<bool, RequestError> {
        if queue.len() > 0 && is_buffer_full(&self.region).await? {
            queue.retain(|_| false);
            return Err(RequestError::unavailable(
                "packing is paused until the buffered rows of the pack catalog have moved to their \
                 slots: if any nodes are down, start or replace them",
            ));
        }
        self.writer.flush(queue).await
    }

    /// Adds the changes since the last run to the agenda.
    async fn plan(&mut self, scan: &mut Scan) -> Result<(), RequestError> {
        if self.has_mirrored && !self.is_mirror(scan).await {
            self.agenda.recount_if(|summary| summary.has_mirrored);
        }
        let region = &self.region;
        let changed = region.chunks.changes.replicas.take();
        let led = region.led_partitions();
        let disks: Vec<DiskState> = region.shards.disks().iter().map(|disk| disk.state).collect();
        let view = (led, disks);
        let is_outdated = changed.is_uncertain || view != self.view;
        self.view = view;
        // Sorting a full queue takes long enough to delay heartbeats. If the work is lost, the new
        // agenda visits all replicas.
        let mut agenda = std::mem::replace(&mut self.agenda, new_agenda(region));
        let planning = region.database.blocking.run(move || {
            for id in changed.keys {
                agenda.push(id);
            }
            if changed.has_overflowed {
                agenda.recount_all();
            } else if is_outdated {
                agenda.refresh_all();
            }
            agenda.start_run();
            agenda
        });
        self.agenda = planning.await?;
        Ok(())
    }

    async fn scan(&mut self, activity: &Activity) -> Result<bool, RequestError> {
        let region = Arc::clone(&self.region);
        let stored = region.chunks.stored();
        let mut scan = Scan {
            queue: self.writer.new_queue().await,
            settled: Vec::new(),
            is_mirror: None,
            has_packed: false,
            has_released: false,
            error: None,
        };
        Box::pin(self.plan(&mut scan)).await?;
        let mut done = 0;
        while let Some(step) = self.agenda.next_step(limits::CHUNK_PAGE_MAX) {
            let started = Instant::now();
            let (ids, next) = match &step {
                Step::Keys(ids) => (ids.clone(), None),
                Step::Page(after) => {
                    let mut page = stored.list(*after).await.map_err(unavailable)?;
                    page.ids.retain(|id| self.agenda.is_selected(*id));
                    (page.ids, page.next)
                }
            };
            let visits = Box::pin(self.scan_page(ids, &mut scan)).await?;
            let count = visits.len() as u64;
            self.agenda.record(&step, next, visits);
            region
                .stats
                .hints
                .packer_visits
                .fetch_add(count, Ordering::Relaxed);
            done += count;
            activity.set_progress(done, None);
            region.throttle(started).await;
            if scan.settled.len() >= limits::PACK_QUEUE_MAX {
                self.flush(&mut scan).await;
            }
        }
        self.flush(&mut scan).await;
        let mut total = self.agenda.finish_run();
        self.has_mirrored = total.has_mirrored;
        // The next run releases the replicas that this run has packed, so moving them would be wasted.
        let should_compact = if scan.has_packed {
            fragmented_bytes(&stored.usage()) >= limits::CHUNK_SEGMENT_BYTES
        } else {
            scan.has_released
        };
        while should_compact && stored.compact().await.map_err(unavailable)? > 0 {}
        let usage = stored.usage();
        total.usage.physical = usage.disk_bytes;
        total.reclaimable.fragmented_bytes = fragmented_bytes(&usage);
        *region.stats.reclaimable_replicas.lock() = total.reclaimable;
        let mut tally = region.stats.tally.lock();
        tally.replicated = total.usage;
        tally.unpacked_bytes = total.pending_bytes;
        drop(tally);
        let scans = &region.stats.scans;
        scans.finish(Scanner::Packer, scans.epoch(), ScanProgress::Complete);
        scan.error.map_or(Ok(scan.has_packed || scan.has_released), Err)
    }
}

impl Worker for Packer {
    async fn notified(&mut self) {
        self.region.stats.scans.requested(Scanner::Packer).await;
    }

    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let started = Instant::now();
        let has_worked = Box::pin(self.scan(activity)).await.map_err(external)?;
        Ok(next_scan(self.region.options.pack_interval, started, has_worked))
    }
}
