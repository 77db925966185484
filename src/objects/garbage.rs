//! Periodic scans of this node's chunks: garbage collection of unreferenced chunks, and scrubbing
//! for corruption.

use std::time::Duration;

use tokio::time::sleep;

use crate::model::hlc::WallTime;
use crate::model::object::ChunkId;
use crate::objects::Objects;
use crate::ports::chunks::ChunkError;
use crate::ports::clock::Clock as _;

/// Number of garbage collection passes per grace period. An unreferenced chunk is removed within
/// two passes after its grace period ends. A pass takes a few microseconds per chunk.
pub(crate) const GC_PASSES_PER_GRACE_PERIOD: u32 = 8;
/// Maximum delay before the first pass, so that a node that restarts frequently still collects
/// garbage.
const FIRST_PASS_DELAY_MAX: Duration = Duration::from_secs(300);
/// Bytes that the scrubber reads between pauses.
const SCRUB_BATCH_BYTES: u64 = 8 * 1024 * 1024;
/// Ratio of pause time to read time. Limits scrubbing to 1/16 of the disk's time, or about a
/// terabyte every few hours.
const SCRUB_PAUSE_FACTOR: u32 = 15;

impl Objects {
    /// Runs garbage collection passes forever.
    pub(super) async fn collect_garbage(&self) {
        let context = self.context();
        // Use monotonic time from here on, so that setting the clock does not age chunks.
        let (now, started_at) = (context.clock.now(), context.clock.tick());
        let interval = self.grace / GC_PASSES_PER_GRACE_PERIOD;
        let mut pause = interval.min(FIRST_PASS_DELAY_MAX);
        loop {
            sleep(std::mem::replace(&mut pause, interval)).await;
            // Skip the pass while a group has no quorum. A pending proposal may still commit and
            // reference chunks that appear unreferenced.
            if !context.groups.unreachable_nodes().without_quorum.is_empty() {
                continue;
            }
            let region = context.identity.region;
            let now = now.plus(context.clock.tick().duration_since(started_at));
            match self.collect_once(now).await {
                Ok(0) => {}
                Ok(removed) => {
                    tracing::info!(%region, removed, "removed unreferenced chunks");
                }
                Err(error) => {
                    tracing::warn!(%region, %error, "failed to remove unreferenced chunks; retrying");
                }
            }
        }
    }

    /// Runs one garbage collection pass and returns the number of chunks removed.
    pub(crate) async fn collect_once(&self, now: WallTime) -> Result<u64, ChunkError> {
        let context = self.context();
        let (mut removed, mut after) = (0, None);
        loop {
            let started_at = context.clock.tick();
            let (mut garbage, next) = context.chunks.garbage_after(after, self.grace, now).await?;
            if !garbage.is_empty() {
                let ids: Vec<ChunkId> = garbage.iter().map(|garbage| garbage.id).collect();
                let needed_by_peers = self.region.missing_on_other_nodes(&ids).await;
                garbage.retain(|garbage| !needed_by_peers.contains(&garbage.id));
                removed += context.chunks.remove(garbage, self.grace).await?;
            }
            after = next;
            if after.is_none() {
                break;
            }
            // Limit the duty cycle to 50%.
            sleep(context.clock.tick().duration_since(started_at)).await;
        }
        while context.chunks.stored().compact().await? > 0 {}
        Ok(removed)
    }

    /// Verifies all chunks once per `interval`, or less often if throttled. Corrupt chunks are
    /// fetched again from other nodes. Runs forever.
    pub(super) async fn scrub(&self, interval: Duration) {
        let context = self.context();
        let chunks = context.chunks.stored();
        let mut after = None;
        loop {
            let started_at = context.clock.tick();
            match chunks.verify_some(after, SCRUB_BATCH_BYTES).await {
                Ok(page) => {
                    after = page.next;
                    let corrupt = page.ids.len();
                    if corrupt > 0 {
                        tracing::error!(region = %context.identity.region, corrupt, "found chunks corrupted by the disk or another process; fetching \
                             them from other nodes");
                        context.chunks.backlog().corrupt += corrupt as u64;
                        context.chunks.new_references.push(page.ids);
                    }
                }
                Err(error) => {
                    tracing::warn!(region = %context.identity.region, %error, "failed to scrub chunks; retrying later");
                }
            }
            let batches = chunks.usage().bytes / SCRUB_BATCH_BYTES + 1;
            let pause = interval / u32::try_from(batches).unwrap_or(u32::MAX);
            let elapsed = context.clock.tick().duration_since(started_at);
            sleep(pause.max(elapsed * SCRUB_PAUSE_FACTOR)).await;
        }
    }
}
