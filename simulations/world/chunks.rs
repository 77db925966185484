//! An in-memory chunk store with simulated write latency. A crash during a put either loses the
//! whole chunk or stores it without an acknowledgment.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{Chunk, ChunkOwner};
use atoll_runtime::env::{ChunkError, ChunkInfo, ChunkPage, ChunkPin, ChunkStore, ChunkUsage, Clock, IsUsed};
use atoll_storage::MemoryChunks;
use bytes::Bytes;

use super::disk::SimDisk;

/// The chunk store of one process.
pub struct SimChunks {
    memory: MemoryChunks,
    disk: Arc<SimDisk>,
}

impl SimChunks {
    /// Opens the chunk store on a disk.
    pub fn open(disk: &Arc<SimDisk>, clock: Arc<dyn Clock>) -> Self {
        disk.index_adopted_chunks();
        Self {
            memory: MemoryChunks::open(disk.chunks(), clock),
            disk: Arc::clone(disk),
        }
    }
}

#[async_trait]
impl ChunkStore for SimChunks {
    async fn put(&self, chunk: Chunk) -> Result<ChunkId, ChunkError> {
        self.disk
            .condition()
            .admit_chunk()
            .await
            .map_err(ChunkError::Store)?;
        self.disk.sync_file().await;
        let id = self.memory.put(chunk.clone()).await?;
        self.disk.remnants.lock().on_chunk_written(&chunk);
        self.disk
            .recorder
            .on_chunk_stored(self.disk.site.region, chunk.bytes());
        Ok(id)
    }

    async fn get(&self, id: ChunkId) -> Result<Option<Bytes>, ChunkError> {
        self.memory.get(id).await
    }

    async fn has(&self, ids: &[ChunkId]) -> Result<Vec<bool>, ChunkError> {
        self.memory.has(ids).await
    }

    fn pin(&self, id: ChunkId) -> ChunkPin {
        self.memory.pin(id)
    }

    fn is_pinned(&self, id: &ChunkId) -> bool {
        self.memory.is_pinned(id)
    }

    fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError> {
        self.memory.owner_bytes(owner)
    }

    async fn list(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        self.memory.list(after).await
    }

    async fn remove(&self, ids: &[ChunkId], idle: Duration, is_used: IsUsed) -> Result<u64, ChunkError> {
        let removed = self.memory.remove(ids, idle, is_used).await?;
        if removed > 0 {
            self.disk.recorder.reached("unreferenced chunks removed");
            if idle.is_zero() {
                self.disk.recorder.reached("chunks swept because of a quota");
            }
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<u64, ChunkError> {
        self.memory.compact().await
    }

    async fn shred(&self) -> Result<(), ChunkError> {
        self.disk.remnants.lock().shred_segments(&self.disk.chunks());
        self.memory.shred().await
    }

    async fn describe(&self, ids: &[ChunkId]) -> Result<Vec<Option<ChunkInfo>>, ChunkError> {
        self.memory.describe(ids).await
    }

    async fn verify_some(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError> {
        self.memory.verify_some(after, bytes_max).await
    }

    fn corruptions_detected(&self) -> u64 {
        self.memory.corruptions_detected()
    }

    fn take_corrupt(&self) -> Vec<ChunkId> {
        self.memory.take_corrupt()
    }

    fn usage(&self) -> ChunkUsage {
        self.memory.usage()
    }
}
