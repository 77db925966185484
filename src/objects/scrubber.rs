//! Periodic verification of this node's chunks. Corrupt chunks are fetched again from other nodes.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::supervision::{
    Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker,
};
use atoll_storage::NodeChunks;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure::chunk_failure;

/// Bytes that the scrubber reads between pauses.
const BATCH_BYTES: u64 = 8 * 1024 * 1024;
/// Limits scrubbing to 1/16 of the disk's time, or about a terabyte every few hours.
const THROTTLE: Throttle = Throttle::new(15);
/// Delay after a failed batch. Long enough that a brief store failure does not affect health.
const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60));

/// Position within one pass over all chunks.
#[derive(Clone, Copy, Default)]
struct Cursor {
    after: Option<ChunkId>,
    verified_batches: u64,
}

/// Verifies one batch of chunks per run.
pub(crate) struct ChunkScrubber {
    region: RegionId,
    chunks: Arc<NodeChunks>,
    interval: Duration,
    /// Survives a panic, because a pass can take days.
    cursor: Arc<Mutex<Cursor>>,
}

impl ChunkScrubber {
    /// Starts verifying all chunks once per `interval`, or less often if throttled.
    pub(crate) fn start(
        region: RegionId,
        chunks: Arc<NodeChunks>,
        interval: Duration,
        supervisor: &Supervisor,
    ) {
        let schedule = Schedule::every(interval).first_after(Duration::ZERO).retry(RETRY);
        let cursor = Arc::new(Mutex::new(Cursor::default()));
        supervisor.spawn_worker(Spec::new("scrubber"), schedule, move || Self {
            region,
            chunks: Arc::clone(&chunks),
            interval,
            cursor: Arc::clone(&cursor),
        });
    }
}

impl Worker for ChunkScrubber {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let started_at = Instant::now();
        let stored = self.chunks.stored();
        let cursor = *self.cursor.lock();
        let page = stored.verify_some(cursor.after, BATCH_BYTES).await;
        let page = page.map_err(chunk_failure)?;
        let corrupt = page.ids.len();
        if corrupt > 0 {
            tracing::error!(region = %self.region, corrupt, "found chunks corrupted by the disk or another process; fetching \
                 them from other nodes");
            self.chunks.backlog().corrupt += corrupt as u64;
            self.chunks.new_references.push(page.ids);
        }
        let done = cursor.verified_batches + 1;
        *self.cursor.lock() = Cursor {
            after: page.next,
            verified_batches: page.next.map_or(0, |_| done),
        };
        let batches = stored.usage().bytes / BATCH_BYTES + 1;
        activity.set_progress(done, Some(batches.max(done)));
        let pause = self.interval / u32::try_from(batches).unwrap_or(u32::MAX);
        Ok(Next::Throttled(pause.max(THROTTLE.delay(started_at))))
    }
}
