//! Releases the chunks of failed uploads, which would otherwise be quarantined (decision 0096).
//!
//! Only the node that received an upload can determine that no row was written. That node notifies
//! the holders of the chunks. If it stops first, the chunks stay in quarantine.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::ChunkPin;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::erasure_coding::PackRegion;

/// Maximum number of chunks that wait for unreachable holders, which take 3 MiB of memory.
const RETRIED_CHUNKS_MAX: usize = 65_536;
/// Number of uploads whose holders are notified concurrently.
const CONCURRENCY: usize = 64;
/// Maximum time that a notification takes to arrive.
const DELIVERY_TIME_MAX: Duration = Duration::from_millis(limits::CHUNK_TIMEOUT_MS);

struct FailedUpload {
    chunks: Vec<ChunkId>,
    /// The holders that have not been notified.
    holders: Vec<NodeId>,
    started: Instant,
    /// Keeps the chunks charged to their owner while the write may still commit.
    pins: Vec<ChunkPin>,
}

impl FailedUpload {
    async fn notify_holders(&mut self, region: &PackRegion, in_doubt: &BTreeSet<ChunkId>) {
        if self.chunks.iter().any(|id| in_doubt.contains(id)) {
            self.pins = self
                .chunks
                .iter()
                .map(|id| region.chunks.stored().pin(*id))
                .collect();
            return;
        }
        self.pins.clear();
        for node in std::mem::take(&mut self.holders) {
            let age = self.started.elapsed() + DELIVERY_TIME_MAX;
            if !region.release_upload(node, &self.chunks, age).await {
                self.holders.push(node);
            }
        }
    }
}

/// The uploads on this node that have stored chunks but no row.
#[derive(Default)]
pub(crate) struct FailedUploads {
    /// The chunk references of each complete upload whose row has not been written yet.
    unwritten: Mutex<BTreeSet<Vec<ChunkId>>>,
    queue: Mutex<Vec<FailedUpload>>,
}

impl FailedUploads {
    /// Starts tracking an upload to `holders`.
    pub(super) fn track(self: &Arc<Self>, holders: Vec<NodeId>) -> UploadGuard {
        UploadGuard {
            uploads: Arc::clone(self),
            chunks: Vec::new(),
            holders,
            started: Instant::now(),
            references: None,
        }
    }

    /// Records that a row with these chunk references was committed.
    pub(super) fn on_written(&self, references: &[ChunkId]) {
        self.unwritten.lock().remove(references);
    }

    /// Notifies the holders of the failed uploads. `in_doubt` returns the chunks of the writes that
    /// may still commit, and is called exactly once.
    pub(super) async fn release(&self, region: &PackRegion, in_doubt: impl FnOnce() -> BTreeSet<ChunkId>) {
        let mut uploads = std::mem::take(&mut *self.queue.lock());
        let in_doubt = in_doubt();
        for batch in uploads.chunks_mut(CONCURRENCY) {
            let mut notifications = Vec::new();
            for upload in batch {
                notifications.push(upload.notify_holders(region, &in_doubt));
            }
            join_all(notifications).await;
        }
        uploads.retain(|upload| !upload.holders.is_empty());
        let mut remaining: usize = uploads.iter().map(|upload| upload.chunks.len()).sum();
        uploads.retain(|upload| {
            let has_room = remaining <= RETRIED_CHUNKS_MAX;
            remaining -= upload.chunks.len();
            has_room || !upload.pins.is_empty()
        });
        self.queue.lock().extend(uploads);
    }
}

/// Reports an upload as failed when dropped, unless its row was written.
pub(super) struct UploadGuard {
    uploads: Arc<FailedUploads>,
    /// The chunks that the upload has sent to the holders.
    pub(super) chunks: Vec<ChunkId>,
    holders: Vec<NodeId>,
    started: Instant,
    references: Option<Vec<ChunkId>>,
}

impl UploadGuard {
    /// Records the chunk references that the upload's row will have.
    pub(super) fn on_complete(&mut self, references: Vec<ChunkId>) {
        self.uploads.unwritten.lock().insert(references.clone());
        self.references = Some(references);
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        if let Some(references) = &self.references {
            let mut unwritten = self.uploads.unwritten.lock();
            if !unwritten.remove(references) {
                return;
            }
        }
        if !self.chunks.is_empty() {
            self.uploads.queue.lock().push(FailedUpload {
                chunks: std::mem::take(&mut self.chunks),
                holders: std::mem::take(&mut self.holders),
                started: self.started,
                pins: Vec::new(),
            });
        }
    }
}
