//! Packs this node's settled replicas, and releases the replicas that packs have made unnecessary.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::objects::{ChunkId, Pack, PackId, Reclaimable, ShardState, Tier, TierUsage};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use tokio::time::Instant;

use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::next_scan;
use crate::erasure_coding::region::{PackRegion, unavailable};
use crate::erasure_coding::writer::{PackQueue, PackWriter, Queued};

/// Size below which a batch waits for more chunks. A tiny pack wastes most of its disk blocks.
const BATCH_BYTES_MIN: u64 = 4 * 1024 * 1024;

/// A replica that is waiting for a pack in `tier`.
struct SettledChunk {
    age: Duration,
    tier: Tier,
    chunk: Queued,
}

/// The state of one scan of the chunk store.
struct Scan {
    queue: PackQueue,
    /// Chunks for the queue.
    settled: Vec<SettledChunk>,
    usage: TierUsage,
    reclaimable: Reclaimable,
    pending_bytes: u64,
    has_worked: bool,
    /// The last failure to write a pack. The scan continues, so that replicas are still released.
    error: Option<RequestError>,
}

#[derive(Clone)]
pub(crate) struct Packer {
    pub(crate) region: Arc<PackRegion>,
    pub(crate) writer: Arc<PackWriter>,
}

impl Packer {
    /// Returns the chunks whose packs exist with full redundancy. A catalog that was rolled back
    /// lists packs that no longer exist.
    async fn in_complete_packs(&self, covered: BTreeMap<PackId, (Pack, Vec<ChunkId>)>) -> Vec<ChunkId> {
        let reader = &self.writer.reader;
        let mut chunks = Vec::new();
        let mut is_cold_available = true;
        for (pack, ids) in covered.into_values() {
            let is_complete = if pack.stripe.is_some() {
                let states = reader.probe(pack.shards().to_vec()).await;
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
    async fn scan_page(&self, ids: Vec<ChunkId>, scan: &mut Scan) -> Result<(), RequestError> {
        let writer = &self.writer;
        let region = &self.region;
        let settle_time = region.options.pack_after;
        let now = region.clock.now();
        let infos = region.chunks.stored().describe(&ids).await.map_err(unavailable)?;
        let demands = region.demands(ids.clone()).await?;
        let located = writer.reader.locate(&ids).await?;
        let mut garbage = Vec::new();
        let mut covered = BTreeMap::<PackId, (Pack, Vec<ChunkId>)>::new();
        for (((id, info), demand), location) in ids.into_iter().zip(infos).zip(demands).zip(located) {
            let Some(info) = info else { continue };
            let pack = location.map(|(pack, _)| pack);
            if !demand.is_referenced() {
                garbage.push((id, info.size.stored_len));
            }
            if let Some(pack) = pack.as_ref().filter(|pack| pack.is_active()) {
                // Garbage collection handles unreferenced replicas, whose rows may still arrive.
                let is_covered = demand.is_referenced() && demand.is_met_by(pack.tier);
                if is_covered && info.age >= settle_time {
                    let (_, chunks) = covered
                        .entry(pack.id)
                        .or_insert_with(|| (pack.clone(), Vec::new()));
                    chunks.push(id);
                }
                continue;
            }
            // Only leaders count rows, so one of the replicas packs the chunk.
            scan.usage
                .add_chunk(info.size.len, info.size.stored_len, demand.rows);
            if let Some(tier) = demand
                .target(now, region.objects.lifecycle_day)
                .filter(|_| demand.rows > 0)
            {
                let tier = writer.effective_tier(tier);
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
        self.count_garbage(&garbage, &mut scan.reclaimable).await?;
        let covered = Box::pin(self.in_complete_packs(covered)).await;
        if !covered.is_empty() {
            // Refresh the catalog: the pack may have been retired and surveyed before these rows
            // arrived.
            region.catch_up().await?;
            scan.has_worked |= region
                .chunks
                .release(&covered, settle_time)
                .await
                .map_err(unavailable)?
                > 0;
        }
        Ok(())
    }

    /// Counts the deleted replicas among `garbage`, which lists chunks and their stored sizes.
    async fn count_garbage(
        &self,
        garbage: &[(ChunkId, u32)],
        reclaimable: &mut Reclaimable,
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
        for ((_, bytes), release) in garbage.iter().zip(releases) {
            if let Some(release) = release {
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
        // A mirror would take as much space as the replicas.
        if RegionLayout::load(&writer.region)
            .await
            .scheme(Tier::Hot)
            .is_some_and(|scheme| scheme.is_mirror())
        {
            chunks.retain(|settled| settled.tier != Tier::Hot);
        }
        scan.pending_bytes += chunks
            .iter()
            .map(|settled| u64::from(settled.chunk.len))
            .sum::<u64>();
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
        match writer.flush(&mut scan.queue).await {
            Ok(has_written) => scan.has_worked |= has_written,
            Err(error) => scan.error = Some(error),
        }
    }

    async fn scan(&self, activity: &Activity) -> Result<bool, RequestError> {
        let region = &self.region;
        let stored = self.region.chunks.stored();
        let mut scan = Scan {
            queue: self.writer.new_queue().await,
            settled: Vec::new(),
            usage: TierUsage::default(),
            reclaimable: Reclaimable::default(),
            pending_bytes: 0,
            has_worked: false,
            error: None,
        };
        let mut after = None;
        let mut done = 0;
        let total = stored.usage().chunks;
        loop {
            let started = Instant::now();
            let page = stored.list(after).await.map_err(unavailable)?;
            done += page.ids.len() as u64;
            if !page.ids.is_empty() {
                self.scan_page(page.ids, &mut scan).await?;
                region.throttle(started).await;
            }
            activity.set_progress(done, Some(total.max(done)));
            after = page.next;
            if after.is_none() || scan.settled.len() >= limits::PACK_QUEUE_MAX {
                self.flush(&mut scan).await;
            }
            if after.is_none() {
                break;
            }
        }
        while scan.has_worked && stored.compact().await.map_err(unavailable)? > 0 {}
        let usage = stored.usage();
        scan.usage.physical = usage.disk_bytes;
        let live_bytes = usage.bytes + usage.chunks * limits::CHUNK_OVERHEAD_BYTES;
        scan.reclaimable.fragmented_bytes = usage.disk_bytes.saturating_sub(live_bytes);
        *region.stats.reclaimable_replicas.lock() = scan.reclaimable;
        let mut tally = region.stats.tally.lock();
        tally.replicated = scan.usage;
        tally.unpacked_bytes = scan.pending_bytes;
        scan.error.map_or(Ok(scan.has_worked), Err)
    }
}

impl Worker for Packer {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let started = Instant::now();
        let has_worked = Box::pin(self.scan(activity)).await.map_err(external)?;
        Ok(next_scan(self.region.options.pack_interval, started, has_worked))
    }
}
