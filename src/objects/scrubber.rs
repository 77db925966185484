//! Periodic verification of this node's chunks. Corrupt chunks are fetched again from other nodes.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_cluster::state::PeerRegions;
use atoll_core::format::keys::scrub::ChunkScrub;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::supervision::{
    Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker,
};
use atoll_storage::partition::read_value;
use atoll_storage::{Database, NodeChunks};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure::chunk_failure;

/// Bytes that the scrubber reads between pauses.
const BATCH_BYTES: u64 = 8 * 1024 * 1024;
/// Limits scrubbing to 1/16 of the disk's time, or about a terabyte every few hours.
const THROTTLE: Throttle = Throttle::new(15);
/// Delay after a failed batch. Long enough that a brief store failure does not affect health.
const RETRY: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60));
/// Maximum pause between batches. A pause that suits a small store is too long once it has grown.
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
/// Maximum number of times that a pass measures the store, which visits every segment.
const SIZE_UPDATES_PER_PASS: u64 = 1000;

/// Verifies one batch of chunks per run.
#[derive(Clone)]
pub(crate) struct ChunkScrubber {
    region: RegionId,
    chunks: Arc<NodeChunks>,
    database: Database,
    peers: Arc<PeerRegions>,
    interval: Duration,
    /// Survives a panic, because a pass takes weeks.
    cursor: Arc<Mutex<ChunkScrub>>,
    /// Approximate number of batches in a pass.
    batches: u64,
}

impl ChunkScrubber {
    /// Starts verifying all chunks once per `interval`, or less often if throttled.
    pub(crate) fn start(node: &EngineState, interval: Duration, supervisor: &Supervisor) {
        let schedule = Schedule::every(interval).first_after(Duration::ZERO).retry(RETRY);
        let store = node.database.store.as_ref();
        let stored = read_value(store, Family::Meta, &ChunkScrub::key(), ChunkScrub::decode);
        let scrubber = Self {
            region: node.identity.region,
            chunks: Arc::clone(&node.chunks),
            database: node.database.clone(),
            peers: Arc::clone(&node.peers),
            interval,
            batches: 0,
            cursor: Arc::new(Mutex::new(stored.ok().flatten().unwrap_or_default())),
        };
        supervisor.spawn_worker(Spec::new("scrubber"), schedule, move || scrubber.clone());
    }

    /// Moves the cursor and stores it. If the write is lost, some chunks are read twice.
    fn advance(&self, cursor: ChunkScrub) {
        let previous = std::mem::replace(&mut *self.cursor.lock(), cursor);
        if previous != cursor && self.peers.levels.active() >= FeatureLevel::V3 {
            let mut set = WriteSet::new();
            set.put(Family::Meta, &ChunkScrub::key(), &cursor.encode());
            drop(self.database.submit(set, Durability::Deferred));
        }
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
        self.advance(ChunkScrub {
            after: page.next,
            verified_batches: page.next.map_or(0, |_| done),
        });
        if done.is_multiple_of(self.batches / SIZE_UPDATES_PER_PASS + 1) {
            self.batches = stored.usage().bytes / BATCH_BYTES + 1;
        }
        let batches = self.batches;
        activity.set_progress(done, Some(batches.max(done)));
        let pause = self.interval / u32::try_from(batches).unwrap_or(u32::MAX);
        let pause = pause.min(PAUSE_MAX).saturating_sub(started_at.elapsed());
        Ok(Next::Throttled(pause.max(THROTTLE.delay(started_at))))
    }
}
