//! Chunk port: content-addressed storage for object data on the local disk.
//!
//! Implemented with segment files, and in memory for simulation. Both implementations pass the
//! suite in `storage/chunks/conformance.rs`.
//!
//! A referenced chunk is never removed, provided that the reference is created in this order:
//!
//! 1. [`pin`](ChunkStore::pin) the chunk.
//! 2. [`put`](ChunkStore::put) it, or confirm with [`has`](ChunkStore::has) that it exists.
//! 3. Commit the reference.
//! 4. Drop the pin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::format::ChunkSize;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{Chunk, ChunkOwner};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::env::store::StoreError;

/// Error from a chunk store operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The chunk failed verification. Repair it by fetching it from another replica and putting it
    /// again.
    #[error("chunk {id} is corrupt: {detail}")]
    Corrupt { id: ChunkId, detail: String },
    /// A read or write failed. [`StoreError::DiskFull`] means that nothing was stored.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Callback that returns whether a chunk is referenced. It may read the key-value store. It must
/// not call the chunk store, which is blocked until the callback returns.
pub type IsUsed = Arc<dyn Fn(&ChunkId) -> Result<bool, StoreError> + Send + Sync>;

/// A page of chunk IDs in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkPage {
    pub ids: Vec<ChunkId>,
    /// Exclusive cursor for the next page. `None` on the last page.
    pub next: Option<ChunkId>,
}

/// The index entry of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkInfo {
    pub size: ChunkSize,
    /// Time since the last `put`.
    pub age: Duration,
}

/// The result of [`ChunkStore::reconcile_disks`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskChanges {
    /// Whether chunks have become unreadable since the last call.
    pub has_lost_chunks: bool,
    /// Whether chunks were moved off a draining disk. Another call may move more.
    pub is_moving: bool,
}

/// Space usage of a chunk store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkUsage {
    pub chunks: u64,
    /// Total size of the stored chunks after compression.
    pub bytes: u64,
    /// Disk space used, including removed chunks that have not been compacted yet.
    pub disk_bytes: u64,
}

/// Stores chunks on the local disk. An operation may still take effect if its future is dropped.
#[async_trait]
pub trait ChunkStore: Send + Sync + 'static {
    /// Durably stores a chunk of up to [`CHUNK_BYTES_MAX`](atoll_core::model::limits::CHUNK_BYTES_MAX)
    /// bytes. If the chunk already exists, only the timestamp of its last `put` is updated. A chunk
    /// that is known to be corrupt is rewritten.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if the write fails.
    async fn put(&self, chunk: Chunk) -> Result<ChunkId, ChunkError>;

    /// Reads and verifies a chunk.
    ///
    /// # Errors
    /// Returns [`ChunkError::Corrupt`] if verification fails, after which [`Self::has`] reports the
    /// chunk as missing. Returns [`ChunkError::Store`] if the read fails.
    async fn get(&self, id: ChunkId) -> Result<Option<Bytes>, ChunkError>;

    /// Reads and verifies chunks, in the order of `ids`. Returns `None` for a chunk that is missing or
    /// unreadable. The caller must bound the total size.
    async fn get_many(&self, ids: &[ChunkId]) -> Vec<Option<Bytes>> {
        let mut chunks = Vec::with_capacity(ids.len());
        for id in ids {
            chunks.push(self.get(*id).await.ok().flatten());
        }
        chunks
    }

    /// Returns whether each chunk exists, in the order of `ids`. Does not read chunk data.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a lookup fails.
    async fn has(&self, ids: &[ChunkId]) -> Result<Vec<bool>, ChunkError>;

    /// Returns the index entry of each chunk, in the order of `ids`. Corrupt chunks have one too.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a lookup fails.
    async fn describe(&self, ids: &[ChunkId]) -> Result<Vec<Option<ChunkInfo>>, ChunkError>;

    /// Adapts to disks that have failed, returned or started to drain. Must be called regularly.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a read or write fails.
    async fn reconcile_disks(&self) -> Result<DiskChanges, ChunkError> {
        Ok(DiskChanges::default())
    }

    /// Prevents removal of a chunk until the pin is dropped. The chunk does not have to exist yet.
    fn pin(&self, id: ChunkId) -> ChunkPin;

    /// Returns whether at least one pin on the chunk exists.
    fn is_pinned(&self, id: &ChunkId) -> bool;

    /// Returns the total size of an owner's chunks, referenced or not. Each chunk counts as its
    /// length plus [`CHUNK_OVERHEAD_BYTES`](atoll_core::model::limits::CHUNK_OVERHEAD_BYTES). Costs one
    /// point read.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError>;

    /// Returns the page of chunk IDs following `after`, in ascending order.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if the scan fails.
    async fn list(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError>;

    /// Removes each given chunk that is unpinned and unreferenced, provided that its last `put` was
    /// at least `idle` ago. Returns the number of chunks removed. Works on a full disk.
    ///
    /// `is_used` is checked last, and no put or pin can intervene between that check and the
    /// removal.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] on failure. Some chunks may already have been removed.
    async fn remove(&self, ids: &[ChunkId], idle: Duration, is_used: IsUsed) -> Result<u64, ChunkError>;

    /// Reclaims the space of removed chunks and returns the number of bytes freed. If the result is
    /// nonzero, another call may free more. Works on a full disk.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a read or write fails.
    async fn compact(&self) -> Result<u64, ChunkError>;

    /// Like [`Self::compact`], but also rewrites files that consist mostly of live chunks.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if a read or write fails.
    async fn compact_tightly(&self) -> Result<u64, ChunkError> {
        self.compact().await
    }

    /// Rewrites every file that contains a chunk that was removed before the call.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if such a file remains. The call can be retried.
    async fn shred(&self) -> Result<(), ChunkError>;

    /// Verifies the chunks following `after` until `bytes_max` bytes have been read, and returns
    /// the IDs of corrupt chunks. [`Self::has`] then reports those chunks as missing, and
    /// [`Self::put`] repairs them.
    ///
    /// # Errors
    /// Returns [`ChunkError::Store`] if the store fails.
    async fn verify_some(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError>;

    /// Returns the current space usage. Takes only microseconds.
    fn usage(&self) -> ChunkUsage;

    /// Counts the times that a chunk that was presumed intact has been found corrupt. Does not block.
    fn corruptions_detected(&self) -> u64;

    /// Returns the chunks that any read has found corrupt since the previous call. Does not block.
    fn take_corrupt(&self) -> Vec<ChunkId>;

    /// Returns whether a disk operation has been in flight for so long that clients time out.
    fn is_stalled(&self) -> bool {
        self.time_until_stall() == Some(Duration::ZERO)
    }

    /// Returns the minimum time until [`Self::is_stalled`] holds, or `None` if it never will.
    fn time_until_stall(&self) -> Option<Duration> {
        None
    }
}

/// Guard that prevents a chunk from being removed.
#[must_use = "the chunk is unpinned when this guard is dropped"]
#[derive(Debug)]
pub struct ChunkPin {
    pins: Arc<ChunkPins>,
    id: ChunkId,
}

impl Drop for ChunkPin {
    fn drop(&mut self) {
        let mut table = self.pins.0.lock();
        if let Some(count) = table.pinned.get_mut(&self.id) {
            *count -= 1;
            if *count == 0 {
                table.pinned.remove(&self.id);
            }
        }
    }
}

#[derive(Debug, Default)]
struct PinTable {
    /// Pin count per chunk.
    pinned: BTreeMap<ChunkId, usize>,
    /// Chunks whose removal has started. They are reported as missing, even if a caller pins them
    /// afterward.
    removing: BTreeSet<ChunkId>,
}

/// Pin tracking shared by the chunk store implementations.
#[derive(Debug, Default)]
pub struct ChunkPins(Mutex<PinTable>);

impl ChunkPins {
    /// Implements [`ChunkStore::pin`].
    pub fn pin(self: &Arc<Self>, id: ChunkId) -> ChunkPin {
        *self.0.lock().pinned.entry(id).or_default() += 1;
        ChunkPin {
            pins: Arc::clone(self),
            id,
        }
    }

    /// Returns whether at least one pin on the chunk exists.
    #[must_use]
    pub fn is_pinned(&self, id: &ChunkId) -> bool {
        self.0.lock().pinned.contains_key(id)
    }

    /// Marks the unpinned chunks in `ids` as being removed and returns them. The caller must then
    /// call [`Self::end_removal`].
    pub fn begin_removal(&self, ids: &[ChunkId]) -> Vec<ChunkId> {
        let mut table = self.0.lock();
        let unpinned: Vec<ChunkId> = ids
            .iter()
            .filter(|id| !table.pinned.contains_key(*id))
            .copied()
            .collect();
        table.removing.extend(&unpinned);
        unpinned
    }

    /// Clears the removal marks, whether or not the chunks were removed.
    pub fn end_removal(&self, ids: &[ChunkId]) {
        let mut table = self.0.lock();
        for id in ids {
            table.removing.remove(id);
        }
    }

    /// Returns whether a chunk is being removed. Call this after pinning the chunk and before
    /// checking that it exists. A removal that starts later will observe the pin and skip the
    /// chunk.
    #[must_use]
    pub fn is_being_removed(&self, id: &ChunkId) -> bool {
        self.0.lock().removing.contains(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_is_removable_after_last_pin_drops() {
        let pins = Arc::new(ChunkPins::default());
        let [a, b] = [b"a", b"b"].map(|bytes| ChunkId::in_default_scope(bytes));
        let first = pins.pin(a);
        let second = pins.pin(a);
        drop(first);
        assert_eq!(pins.begin_removal(&[a, b]), [b]);
        assert!(pins.is_being_removed(&b) && !pins.is_being_removed(&a));
        pins.end_removal(&[b]);
        drop(second);
        assert_eq!(pins.begin_removal(&[a, b]), [a, b]);
    }
}
