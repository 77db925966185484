//! Periodic garbage collection of this node's unreferenced chunks (decision 0039).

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
use tokio::time::{Instant, sleep};

use crate::chunks::ChunkReplicator;
use crate::failure::chunk_failure;

/// Maximum delay before the first pass, so that a node that restarts frequently still collects
/// garbage.
const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(300);
/// Interval at which a delayed pass checks whether the region has regained its quorums.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(500);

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
}

impl GarbageCollector {
    pub fn start(self, supervisor: &Supervisor) {
        let interval = self.grace / limits::GC_PASSES_PER_GRACE_PERIOD;
        let schedule = Schedule::every(interval).first_after(interval.min(FIRST_PASS_DELAY_MAX));
        supervisor.spawn_periodic(Spec::new("gc"), schedule, Arc::new(self), Self::run);
    }

    async fn run(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        // Delay the pass while a group has no quorum. A pending proposal may still commit and
        // reference chunks that appear unreferenced.
        while !self.groups.unreachable_nodes().without_quorum.is_empty() {
            sleep(QUORUM_POLL_INTERVAL).await;
        }
        let on_progress = |done, total| activity.set_progress(done, Some(total));
        let collecting = self.collect_once(self.clock.latest_time(), on_progress);
        let removed = collecting.await.map_err(chunk_failure)?;
        if removed > 0 {
            tracing::info!(region = %self.identity.region, removed, "removed unreferenced chunks");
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

    /// Runs one garbage collection pass and returns the number of chunks removed. `on_progress`
    /// receives the approximate numbers of scanned and total chunks.
    pub async fn collect_once(
        &self,
        now: WallTime,
        on_progress: impl Fn(u64, u64),
    ) -> Result<u64, ChunkError> {
        let pass_started = Instant::now();
        let uncertainty = self.clock.uncertainty();
        let total = self.chunks.stored().usage().chunks;
        let mut scanned = 0;
        let mut removed = 0;
        let mut after = None;
        let mut quarantined = Amount::default();
        loop {
            on_progress(scanned, total);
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
            scanned = total.min(scanned + limits::CHUNK_PAGE_MAX as u64);
            Throttle::HALF.pause(started_at).await;
        }
        self.chunks
            .quarantine
            .set_amount(UnknownKind::Chunks, quarantined);
        // An erasure needs the markers, and purges them itself.
        if !self.chunks.sweeps.is_erasing() {
            self.chunks.purge_markers().await?;
        }
        on_progress(total, total);
        while self.chunks.stored().compact().await? > 0 {}
        Ok(removed)
    }
}
