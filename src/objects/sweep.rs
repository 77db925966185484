//! Sweeps: early garbage collection for a namespace or tenant whose chunks exceed its chunk budget,
//! for an erasure, or on a node that is low on disk space.
//!
//! A sweep removes unreferenced chunks without waiting for the grace period. To stay safe, it first
//! checks with the other nodes that the chunks are not in use (decision 0049). It keeps the chunks
//! that a backup may still have to archive (decision 0135).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::tables::iam::ARCHIVE_REQUEST;
use atoll_coordinator::IamRecords;
use atoll_coordinator::request::Writer;
use atoll_core::inject_bug;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::limits;
use atoll_core::model::objects::{ChunkId, ChunkOwner, Remainder};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{ChunkError, ClusterClock};
use atoll_runtime::supervision::{
    Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external,
};
use atoll_storage::{Garbage, NodeChunks};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{Mutex, RwLock};
use tokio::time::{Instant, sleep};

use crate::chunks::{ChunkReplicator, LocalChunks};
use crate::erasure_coding::PackRegion;
use crate::failed_uploads::FailedUploads;

const UNREFERENCED_MIN: Duration = Duration::from_millis(limits::UNREFERENCED_MS_MIN);
/// Interval between checks for low disk space.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the scans of a node that stays low on space to a fifth of the time.
const SPACE_THROTTLE: Throttle = Throttle::new(4);
/// Minimum pause before each garbage collection sweep over the chunks of a namespace or tenant.
const PAUSE: Duration = Duration::from_millis(250);
/// Time without a round of archiving after which sweeps slow down and report the backup.
const BACKUP_STALL: Duration = Duration::from_secs(10);
/// Key of the health condition for a stalled backup.
const STALL_CONDITION: &str = "chunk-budget";
/// Minimum pause between sweeps that wait for a stalled backup.
const STALLED_PAUSE: Duration = Duration::from_secs(5);
/// Segment files are compacted once their dead space has grown by this many bytes.
const COMPACTION_BYTES: u64 = 8 * 1024 * 1024;

/// Time for which an unknown chunk still counts against its owner's budget. A failed upload is
/// released sooner, and a new upload waits longer for space.
const CHARGED_FOR: Duration = Duration::from_secs(5);

/// Maximum number of unreferenced chunks that an erasure tracks in memory.
const TRACKED_CHUNKS_MAX: usize = 65_536;

/// Maximum time for which a stalled backup delays the removal of chunks by an erasure.
const BACKUP_WAIT_MAX: Duration = Duration::from_secs(24 * 3600);

/// Returns the age below which an erasure keeps released chunks. An erasure also removes the garbage
/// of other keys, which a backup may still have to archive.
pub(crate) fn erasure_delay(region: &PackRegion) -> Duration {
    inject_bug!(ErasureIgnoresBackups, return Duration::ZERO);
    let now = region.clock.latest_time();
    if region.consumers.extend_for_backups(Duration::ZERO, now) < BACKUP_WAIT_MAX {
        region.consumers.backup_delay(now)
    } else {
        Duration::ZERO
    }
}

/// Returns a notice instead of a warning, because one tenant must not degrade a node.
fn backup_stalled() -> Condition {
    Condition {
        subject: Subject::Backups,
        severity: Severity::Notice,
        summary: "uploads under a quota can be rejected until a backup archives their overwritten data"
            .to_owned(),
        remedy: "Repair or reconnect the backup that `atoll consumer list` shows as behind, or \
                 raise the quota."
            .to_owned(),
    }
}

/// The reason for a sweep.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Budget,
    Erasure,
    LowSpace,
}

/// Keeps the chunks of each namespace or tenant within its chunk budget.
pub struct Sweeper {
    pub clock: Arc<ClusterClock>,
    pub chunks: Arc<NodeChunks>,
    pub local_chunks: Arc<LocalChunks>,
    pub replicator: Arc<ChunkReplicator>,
    pub quotas: Arc<Quotas>,
    pub writer: Arc<Writer>,
    pub(crate) iam: Arc<IamRecords>,
    pub region: Arc<PackRegion>,
    pub(crate) failed_uploads: Arc<FailedUploads>,
    /// Shared only by budget sweeps, because two sweeps must not share a candidate.
    pub running: RwLock<()>,
}

impl Sweeper {
    pub fn start(self: Arc<Self>, supervisor: &Supervisor) {
        supervisor.spawn_task(Spec::new("sweeps"), Arc::clone(&self), Self::run);
        let create = move || SpaceWorker {
            sweeper: Arc::clone(&self),
        };
        supervisor.spawn_worker(Spec::new("space"), Schedule::every(SPACE_INTERVAL), create);
    }

    /// Sweeps the owners of local chunks and compacts the segments. Returns whether space was freed.
    async fn free_space(&self, activity: &Activity) -> Result<bool, Failure> {
        let mut owners = Vec::new();
        let mut after = None;
        while let Some(first) = self.chunks.stored().list(after).await?.ids.first() {
            owners.push(first.owner());
            after = Some(ChunkId::upper_bound(first.owner()));
        }
        let mut result = Ok(());
        for (done, owner) in (1..).zip(&owners) {
            let _exclusive = self.running.write().await;
            result = result.and(self.sweep(*owner, Cause::LowSpace).await);
            activity.set_progress(done, Some(owners.len() as u64));
        }
        let stored = self.chunks.stored();
        let has_freed = stored.compact_tightly().await? > 0;
        while has_freed && stored.compact().await? > 0 {}
        result.map(|()| has_freed)
    }

    /// Handles requests for garbage collection sweeps forever. Chunk owners are swept concurrently,
    /// so that an owner with many chunks does not delay the other owners.
    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        // Starts the time after which a manifest counts as lost. Later scans report a failure.
        let _ = self.chunks.missing_manifests().await;
        let dead_bytes = Mutex::new(0);
        let mut active = BTreeSet::new();
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(owner) = running.next() => {
                    active.remove(&owner);
                }
                requests = self.chunks.sweeps.requests() => {
                    for (owner, is_forced) in requests {
                        if active.insert(owner) {
                            running.push(self.enforce_budget(owner, is_forced, &dead_bytes, &activity));
                        }
                    }
                }
            }
        }
    }

    /// Repeatedly removes the unreferenced chunks of `owner` until its total chunk size no longer
    /// exceeds `ChunkBudget::collect_above`. Returns `owner` to identify the finished sweep.
    async fn enforce_budget(
        &self,
        owner: ChunkOwner,
        is_forced: bool,
        dead_bytes: &Mutex<u64>,
        activity: &Activity,
    ) -> ChunkOwner {
        let is_over = || {
            let stored = self.chunks.charged_bytes(owner).unwrap_or(0);
            self.quotas
                .chunk_budget(owner)
                .is_some_and(|budget| stored > budget.collect_above)
        };
        let mut pause = PAUSE;
        let mut last_round = None;
        let mut advanced_at = Instant::now();
        loop {
            sleep(pause).await;
            let started = Instant::now();
            let round = async {
                if is_forced || is_over() {
                    let _shared = self.running.read().await;
                    self.sweep(owner, Cause::Budget).await?;
                }
                self.compact_if_due(dead_bytes).await?;
                if is_forced || is_over() {
                    Box::pin(self.request_archiving()).await?;
                }
                Ok::<_, Failure>(())
            };
            match round.await {
                Ok(()) => activity.record_success(),
                // Sweeps run on demand, so no later success may clear a local error. Regular
                // garbage collection reports a failing store instead.
                Err(error) => activity.record_error(&external(error)),
            }
            let is_done = !is_over();
            let awaited = if is_done { None } else { self.unarchived_since() };
            pause = PAUSE.max(Throttle::HALF.delay_after(pause, started));
            if awaited != last_round {
                last_round = awaited;
                advanced_at = Instant::now();
                self.region.conditions.set(STALL_CONDITION, None);
            } else if awaited.is_some() && advanced_at.elapsed() >= BACKUP_STALL {
                pause = pause.max(STALLED_PAUSE);
                self.region
                    .conditions
                    .set(STALL_CONDITION, Some(backup_stalled()));
            }
            if is_done {
                return owner;
            }
        }
    }

    /// Returns the time of the oldest backup's last round, if this node has unarchived data.
    fn unarchived_since(&self) -> Option<WallTime> {
        let consumers = &self.region.consumers;
        let delay = consumers.backup_delay(self.clock.latest_time());
        consumers.oldest_backup_round().filter(|_| !delay.is_zero())
    }

    /// Requests an early round of archiving, unless no round has followed the previous request.
    async fn request_archiving(&self) -> Result<(), Failure> {
        if self.region.levels.active() < FeatureLevel::V3 {
            return Ok(());
        }
        let requested = self.region.consumers.archive_request()?;
        if let Some(round) = self.unarchived_since().filter(|round| Some(*round) != requested) {
            self.iam.write(ARCHIVE_REQUEST.put(&(), &round)).await?;
        }
        Ok(())
    }

    /// Returns the owners that have chunks on this node or in the region's packs.
    pub async fn owners(&self) -> Result<BTreeSet<ChunkOwner>, ChunkError> {
        let mut owners = BTreeSet::new();
        let mut after = None;
        while let Some(first) = self.chunks.list_with_packs(after).await?.ids.first() {
            owners.insert(first.owner());
            after = Some(ChunkId::upper_bound(first.owner()));
        }
        Ok(owners)
    }

    /// Copies the release records that only other nodes have, for example because the partition of a
    /// chunk has moved there.
    pub async fn import_releases(&self, owners: &BTreeSet<ChunkOwner>) -> Result<(), Failure> {
        for &owner in owners {
            let mut after = Some(ChunkId::lower_bound(owner));
            while after.is_some_and(|after| after.owner() == owner) {
                let mut page = self.chunks.stored().list(after).await?;
                page.ids.retain(|id| id.owner() == owner);
                self.find_unreferenced(page.ids).await?;
                after = page.next;
            }
        }
        Ok(())
    }

    /// Returns the chunks among `ids` that no node references, and imports their release records.
    async fn find_unreferenced(&self, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, Failure> {
        let ids = self.replicator.unreferenced_in_region(ids).await?;
        if !ids.is_empty() {
            let evidence = self.region.evidence(&ids).await?;
            let mut released = Vec::new();
            for (id, evidence) in ids.iter().zip(evidence) {
                released.extend(evidence.is_released.then_some(*id));
            }
            self.chunks.release_unknown(released, Duration::MAX).await?;
        }
        Ok(ids)
    }

    /// Runs one sweep for an erasure. Nothing remains once every chunk of `owners` that was
    /// unreferenced at the first call has been removed or is referenced again.
    ///
    /// `remaining` tracks those chunks between calls and must start as `None`. Later uploads are
    /// not tracked, so they cannot delay the erasure.
    pub async fn remove_unreferenced(
        &self,
        owners: &BTreeSet<ChunkOwner>,
        remaining: &mut Option<BTreeSet<ChunkId>>,
    ) -> Result<Remainder, Failure> {
        let mut found = BTreeSet::new();
        let mut total = Remainder::Nothing;
        for &owner in owners {
            let mut remainder = Remainder::Nothing;
            let mut after = Some(ChunkId::lower_bound(owner));
            while after.is_some_and(|after| after.owner() == owner) {
                let mut page = self.chunks.stored().list(after).await?;
                let is_tracked = |id: &ChunkId| remaining.as_ref().is_none_or(|ids| ids.contains(id));
                page.ids.retain(|id| id.owner() == owner && is_tracked(id));
                let unreferenced = self.find_unreferenced(page.ids).await?;
                remainder = remainder.max(self.classify(&unreferenced).await?);
                if found.len() < TRACKED_CHUNKS_MAX {
                    found.extend(unreferenced);
                }
                after = page.next;
            }
            if remainder == Remainder::Removable {
                let _exclusive = self.running.write().await;
                self.sweep(owner, Cause::Erasure).await?;
            }
            total = total.max(remainder);
        }
        // A truncated set would miss chunks, so the next call collects the set again.
        *remaining = (found.len() < TRACKED_CHUNKS_MAX).then_some(found);
        Ok(total)
    }

    /// Determines whether an erasure can remove any of the unreferenced chunks `ids`.
    async fn classify(&self, ids: &[ChunkId]) -> Result<Remainder, Failure> {
        if ids.is_empty() {
            return Ok(Remainder::Nothing);
        }
        let now = self.clock.latest_time();
        let mut held = self.chunks.garbage_in(ids.to_vec(), Duration::ZERO, now).await?;
        self.retain_quarantined(&mut held).await?;
        Ok(if held.len() < ids.len() {
            Remainder::Removable
        } else if held.iter().any(|chunk| chunk.may_be_listed) {
            Remainder::PossiblyListed
        } else {
            Remainder::Quarantined
        })
    }

    /// Keeps the quarantined chunks that do not belong to a current or recently failed upload.
    async fn retain_quarantined(&self, garbage: &mut Vec<Garbage>) -> Result<(), Failure> {
        let now = self.clock.latest_time();
        garbage
            .retain(|chunk| self.chunks.is_quarantined(chunk) && chunk.unused_since.plus(CHARGED_FOR) <= now);
        if !garbage.is_empty() {
            let ids: Vec<ChunkId> = garbage.iter().map(|chunk| chunk.id).collect();
            let in_use = self.replicator.in_use_in_region(&ids).await?;
            garbage.retain(|chunk| !in_use.contains(&chunk.id));
        }
        Ok(())
    }

    /// Returns the size of the chunks in `held` that do not count against their owner's budget.
    async fn uncharged_bytes(&self, mut held: Vec<Garbage>) -> Result<u64, Failure> {
        self.retain_quarantined(&mut held).await?;
        let ids: Vec<ChunkId> = held.iter().map(|chunk| chunk.id).collect();
        // The next sweep removes the chunks that another node has released, or repeats the query.
        let _ = self.find_unreferenced(ids.clone()).await;
        let infos = self.chunks.stored().describe(&ids).await?;
        let sizes = infos.into_iter().flatten().map(|info| u64::from(info.size.len));
        Ok(sizes.map(|size| size + limits::CHUNK_OVERHEAD_BYTES).sum())
    }

    /// Removes the chunks of `owner` that are unreferenced and not in use.
    async fn sweep(&self, owner: ChunkOwner, cause: Cause) -> Result<(), Failure> {
        let chunks = &self.chunks;
        let mut uncharged_bytes = 0;
        let mut after = Some(ChunkId::lower_bound(owner));
        while after.is_some_and(|after| after.owner() == owner) {
            let now = self.clock.latest_time();
            let mut delay = match cause {
                Cause::Budget | Cause::LowSpace => self.region.consumers.backup_delay(now),
                Cause::Erasure => erasure_delay(&self.region),
            };
            if cause == Cause::Budget {
                inject_bug!(BudgetIgnoresBackups, delay = Duration::ZERO);
            }
            let grace = UNREFERENCED_MIN.max(delay);
            let (garbage, next) = chunks.garbage_of_owner(after, owner, grace, now).await?;
            let (held, garbage): (Vec<Garbage>, Vec<Garbage>) = garbage
                .into_iter()
                .partition(|chunk| chunks.is_quarantined(chunk));
            if !held.is_empty() {
                uncharged_bytes += self.uncharged_bytes(held).await?;
            }
            if !garbage.is_empty() {
                self.remove_if_unused(garbage, cause).await?;
            }
            after = next;
        }
        chunks.sweeps.set_quarantined_bytes(owner, uncharged_bytes);
        Ok(())
    }

    /// Removes the chunks that no write or read in the region needs.
    async fn remove_if_unused(&self, mut garbage: Vec<Garbage>, cause: Cause) -> Result<(), Failure> {
        // From now on, if an upload sends one of these chunks again, the chunk is protected from
        // removal as soon as it arrives.
        let candidates = self
            .chunks
            .sweeps
            .watch(garbage.iter().map(|chunk| chunk.id).collect());
        let reached_all = self.region.reaches_all_members();
        // An earlier upload either still pins the chunk, or has already submitted its write.
        let in_use = self.replicator.in_use_in_region(candidates.ids()).await?;
        garbage.retain(|chunk| !in_use.contains(&chunk.id));
        if garbage.is_empty() {
            return Ok(());
        }
        if cause == Cause::Erasure {
            // An earlier upload may have written its row in another region.
            self.local_chunks.wait_for_remote_writes().await?;
        }
        // After this barrier, the rows of those submitted writes are on this node, and `remove`
        // skips the chunks that they reference.
        self.writer.settle_writes().await?;
        // Only under a quota or an erasure does an upload verify its chunks. Otherwise, an upload on
        // an unreachable node relies on the grace period since it stored them.
        let is_verified =
            cause == Cause::Budget || (cause == Cause::Erasure && self.chunks.sweeps.is_erasing());
        let idle = if is_verified || (reached_all && self.region.reaches_all_members()) {
            Duration::ZERO
        } else {
            self.region.objects.garbage_grace
        };
        let removed = self.chunks.remove(garbage, idle).await?;
        self.chunks.sweeps.removed.add(removed);
        Ok(())
    }

    /// Compacts segment files if their dead space exceeds `baseline` by at least
    /// `COMPACTION_BYTES`. The baseline is reset whenever compaction finds nothing to reclaim. Dead
    /// space can grow even if no chunk is removed, because storing a duplicate chunk still appends
    /// a record.
    async fn compact_if_due(&self, baseline: &Mutex<u64>) -> Result<(), ChunkError> {
        let store = self.chunks.stored();
        let mut baseline = baseline.lock().await;
        let usage = store.usage();
        let dead_bytes = usage.disk_bytes.saturating_sub(usage.bytes);
        *baseline = dead_bytes.min(*baseline);
        if dead_bytes >= *baseline + COMPACTION_BYTES && store.compact().await? == 0 {
            *baseline = dead_bytes;
        }
        Ok(())
    }
}

/// Releases failed uploads, and frees the space of released chunks while this node is low on space.
struct SpaceWorker {
    sweeper: Arc<Sweeper>,
}

impl Worker for SpaceWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let sweeper = &self.sweeper;
        // This also stops protecting the chunks of writes that have settled.
        let in_doubt = || sweeper.local_chunks.refresh_unsettled_chunks();
        sweeper.failed_uploads.release(&sweeper.region, in_doubt).await;
        let started = Instant::now();
        if !sweeper.region.is_low_on_space() {
            return Ok(Next::Scheduled);
        }
        let has_freed = Box::pin(sweeper.free_space(activity)).await.map_err(external)?;
        if has_freed {
            return Ok(Next::Scheduled);
        }
        Ok(Next::Throttled(SPACE_INTERVAL.max(SPACE_THROTTLE.delay(started))))
    }
}
