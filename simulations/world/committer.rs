//! Group commit on a simulated disk.

use std::sync::Arc;

use atoll_runtime::env::store::{Committer, Completion, Durability, WriteSet};
use atoll_storage::CommitQueue;
use tokio::sync::Notify;

use super::disk::SimDisk;

/// The committer of one process. Uses the production group commit queue with simulated disk
/// latency.
pub struct SimCommitter {
    queue: CommitQueue,
    arrived: Notify,
    disk: Arc<SimDisk>,
}

impl SimCommitter {
    /// Creates a committer. The caller must spawn [`run`](Self::run).
    pub fn new(disk: Arc<SimDisk>) -> Self {
        Self {
            queue: CommitQueue::default(),
            arrived: Notify::new(),
            disk,
        }
    }

    /// Writes queued batches. Never returns.
    pub async fn run(self: Arc<Self>) {
        let disk = self.disk.as_ref();
        loop {
            let Some(mut batch) = self.queue.take() else {
                self.arrived.notified().await;
                continue;
            };
            disk.simulate_write_latency(batch.sets(), batch.durability())
                .await;
            let result = batch.write(disk);
            if disk.is_powered_off() {
                return std::future::pending().await;
            }
            // Leave a window for a crash between the write and its acknowledgment.
            if disk.rng.percent(10) {
                tokio::time::sleep(disk.rng.up_to(disk.speed.sync)).await;
            }
            batch.complete(disk, &result);
        }
    }
}

impl Committer for SimCommitter {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        self.queue.submit(set, durability, done);
        self.arrived.notify_one();
    }

    fn batch_in_flight(&self) -> Option<u64> {
        self.queue.batch_in_flight()
    }
}
