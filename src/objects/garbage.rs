//! Periodic garbage collection of this node's unreferenced chunks (decision 0039). A pass examines
//! only the garbage queue. A rare scrub adds any chunks that the queue is missing (decision 0149).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::ConsumerCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{Amount, UnknownKind};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{ChunkError, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec, Supervisor, Throttle};
use atoll_storage::{Garbage, NodeChunks};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::chunks::ChunkReplicator;
use crate::failure::chunk_failure;

/// Maximum delay before the first pass, so that a node that restarts frequently still collects
/// garbage.
const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(300);
/// Interval at which a delayed pass checks whether the region has regained its quorums.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between scrubs of the whole chunk index.
const SCRUB_INTERVAL: Duration = Duration::from_secs(28 * 24 * 3600);

/// Removes chunks that have been unreferenced for the grace period.
pub struct GarbageCollector {
    pub identity: NodeIdentity,
    /// Retention time of unreferenced chunks.
    pub grace: Duration,
    pub clock: Arc<ClusterClock>,
    pub chunks: Arc<NodeChunks>,
    pub replicator: Arc<ChunkReplicator>,
    pub groups: Arc<GroupTable>,
    pub consumers: Arc<ConsumerCatalog>,
    pub(crate) scrubbed_at: Mutex<Option<Instant>>,
}

impl GarbageCollector {
    pub fn start(self, supervisor: &Supervisor) {
        let interval = self.grace / limits::GC_PASSES_PER_GRACE_PERIOD;
        let schedule = Schedule::every(interval).first_after(interval.min(FIRST_PASS_DELAY_MAX));
        supervisor.spawn_periodic(Spec::new("gc"), schedule, Arc::new(self), Self::run);
    }

    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        let scrubbed_at = *self.scrubbed_at.lock();
        let is_scrub = scrubbed_at.is_none_or(|at| at.elapsed() >= SCRUB_INTERVAL);
        if is_scrub {
            self.queue_all(&activity).await.map_err(chunk_failure)?;
        }
        // Delay the pass while a group has no quorum. A pending proposal may still commit and
        // reference chunks that appear unreferenced.
        while !self.groups.unreachable_nodes().without_quorum.is_empty() {
            sleep(QUORUM_POLL_INTERVAL).await;
        }
        let collecting = self.collect_once(self.clock.latest_time());
        let removed = collecting.await.map_err(chunk_failure)?;
        if removed > 0 {
            tracing::info!(region = %self.identity.region, removed, "removed unreferenced chunks");
        }
        if is_scrub {
            // An erasure needs the markers, and purges them itself.
            if !self.chunks.sweeps.is_erasing() {
                self.chunks.purge_markers().await.map_err(chunk_failure)?;
            }
            // The pull worker starts its first scan itself.
            if scrubbed_at.is_some() {
                self.chunks.new_references.request_rescan();
            }
            *self.scrubbed_at.lock() = Some(Instant::now());
        }
        Ok(())
    }

    /// Removes the unknown chunks from `garbage`, and returns their amount. A chunk that another node
    /// references is not unknown: its partition has moved there.
    async fn exclude_quarantined(&self, garbage: &mut Vec<Garbage>) -> Result<Amount, ChunkError> {
        let mut amount = Amount::default();
        let held: Vec<ChunkId> = garbage
            .iter()
            .filter(|chunk| self.chunks.is_quarantined(chunk))
            .map(|chunk| chunk.id)
            .collect();
        if held.is_empty() {
            return Ok(amount);
        }
        let unknown = self
            .replicator
            .unreferenced_in_region(held.clone())
            .await
            .unwrap_or(held);
        for info in self
            .chunks
            .stored()
            .describe(&unknown)
            .await?
            .into_iter()
            .flatten()
        {
            amount.record(info.size.stored_len.into());
        }
        let unknown: BTreeSet<ChunkId> = unknown.into_iter().collect();
        garbage.retain(|chunk| !unknown.contains(&chunk.id));
        Ok(amount)
    }

    /// Scans the chunk index, and queues all unreferenced chunks.
    async fn queue_all(&self, activity: &Activity) -> Result<(), ChunkError> {
        let total = self.chunks.stored().usage().chunks;
        let mut scanned = 0;
        let mut after = None;
        loop {
            activity.set_progress(scanned, Some(total));
            let started_at = Instant::now();
            after = self.chunks.queue_unreferenced(after).await?;
            if after.is_none() {
                break;
            }
            scanned = total.min(scanned + limits::CHUNK_PAGE_MAX as u64);
            Throttle::HALF.pause(started_at).await;
        }
        activity.set_progress(total, Some(total));
        self.chunks.queues.on_garbage_scrubbed();
        Ok(())
    }

    /// Runs one garbage collection pass and returns the number of chunks removed.
    pub async fn collect_once(&self, now: WallTime) -> Result<u64, ChunkError> {
        let pass_started = Instant::now();
        let uncertainty = self.clock.uncertainty();
        let mut removed = 0;
        let mut after = None;
        let mut quarantined = Amount::default();
        loop {
            let started_at = Instant::now();
            let now = now.plus(pass_started.elapsed());
            let grace = self.grace.max(self.consumers.backup_delay(now)) + uncertainty;
            let (mut garbage, next) = self.chunks.unreferenced_after(after, grace, now).await?;
            quarantined += self.exclude_quarantined(&mut garbage).await?;
            if !garbage.is_empty() {
                let ids: Vec<ChunkId> = garbage.iter().map(|garbage| garbage.id).collect();
                let needed_by_peers = self.replicator.missing_on_other_nodes(&ids).await;
                garbage.retain(|garbage| !needed_by_peers.contains(&garbage.id));
                removed += self.chunks.remove(garbage, self.grace).await?;
            }
            after = next;
            if after.is_none() {
                break;
            }
            Throttle::HALF.pause(started_at).await;
        }
        self.chunks
            .quarantine
            .set_amount(UnknownKind::Chunks, quarantined);
        while self.chunks.stored().compact().await? > 0 {}
        Ok(removed)
    }
}
