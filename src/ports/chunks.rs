//! The chunk port: the bytes of objects on the disk of this node, named by their hash.
//!
//! Implemented by segment files and, for simulation, in memory. Both pass the suite in `storage/chunks/conformance.rs`.
//!
//! A chunk that something refers to is never removed, if whoever makes the reference keeps to this order: [`pin`](ChunkStore::pin) the
//! chunk; [`put`](ChunkStore::put) it, or see by [`has`](ChunkStore::has) that it is there; commit the reference; drop the pin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::model::chunk::{Chunk, ChunkOwner};
use crate::model::object::ChunkId;
use crate::ports::store::StoreError;

/// Why the chunk store did not do it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// What is on the disk is not what was put. The right bytes are to be got elsewhere, and put again.
    #[error("chunk {id} is corrupt: {detail}")]
    Damaged { id: ChunkId, detail: String },
    /// As any write or read; [`StoreError::DiskFull`] when nothing was put for want of space.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Tells whether something refers to a chunk. It may read the store, but not use the chunk store, which waits for the answer.
pub type IsUsed = Arc<dyn Fn(&ChunkId) -> Result<bool, StoreError> + Send + Sync>;

/// Some of the chunks, in the order of their ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkPage {
    pub ids: Vec<ChunkId>,
    /// Where to go on: behind this one. None at the end.
    pub next: Option<ChunkId>,
}

/// What a chunk store has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkUsage {
    pub chunks: u64,
    /// Their bytes.
    pub bytes: u64,
    /// What they take on the disk, with what was removed and is still there.
    pub disk_bytes: u64,
}

/// Chunks on the disk of this node. A future that is dropped may have done its work all the same.
#[async_trait]
pub trait ChunkStore: Send + Sync + 'static {
    /// Stores a chunk of up to [`CHUNK_BYTES_MAX`](crate::model::limits::CHUNK_BYTES_MAX) bytes: it is durable when this returns. One that is
    /// there is not written again, but counts as put now; one that is known to be damaged is written anew.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    async fn put(&self, chunk: Chunk) -> Result<ChunkId, ChunkError>;

    /// The bytes of a chunk, verified.
    ///
    /// # Errors
    /// [`ChunkError::Damaged`], from then on the chunk counts as missing for [`Self::has`]; [`ChunkError::Store`].
    async fn get(&self, id: ChunkId) -> Result<Option<Bytes>, ChunkError>;

    /// Which of the chunks are there, in the order of the ids. It reads none of them.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    async fn has(&self, ids: &[ChunkId]) -> Result<Vec<bool>, ChunkError>;

    /// Keeps a chunk from being removed as long as the pin lives. It need not be there yet.
    fn pin(&self, id: ChunkId) -> ChunkPin;

    /// Returns whether at least one pin on the chunk exists.
    fn is_pinned(&self, id: &ChunkId) -> bool;

    /// Returns the total size of an owner's chunks, referenced or not. Each chunk counts as its
    /// length plus [`CHUNK_OVERHEAD_BYTES`](crate::model::limits::CHUNK_OVERHEAD_BYTES). Costs one
    /// point read.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, ChunkError>;

    /// The next chunks behind `after`, in the order of their ids.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    async fn list(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError>;

    /// Removes those of the chunks that are not pinned, were not put for so long, and that nothing refers to; `is_used` is asked when the
    /// rest is certain, and nobody can put or pin the chunk in between. Tells how many it has removed. Works on a full disk.
    ///
    /// # Errors
    /// [`ChunkError::Store`]: some may be removed.
    async fn remove(&self, ids: &[ChunkId], idle: Duration, is_used: IsUsed) -> Result<u64, ChunkError>;

    /// Gives space of removed chunks back to the disk, and tells how many bytes; some may be left for the next time if it is not 0.
    /// Works on a full disk.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    async fn compact(&self) -> Result<u64, ChunkError>;

    /// Reads chunks behind `after`, until it has read `bytes_max` bytes, and tells which are damaged. Then they count as missing for
    /// [`Self::has`], and [`Self::put`] repairs them.
    ///
    /// # Errors
    /// [`ChunkError::Store`].
    async fn verify_some(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError>;

    /// What it has; costs microseconds.
    fn usage(&self) -> ChunkUsage;
}

/// Keeps a chunk from being removed.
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
    /// How many pins each has.
    pinned: BTreeMap<ChunkId, usize>,
    /// Those that are being removed. Whoever pins one of them now finds that it is gone.
    leaving: BTreeSet<ChunkId>,
}

/// The pins of a chunk store, for its implementations.
#[derive(Debug, Default)]
pub struct ChunkPins(Mutex<PinTable>);

impl ChunkPins {
    /// See [`ChunkStore::pin`].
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

    /// Begins to remove those that are not pinned, and gives them back. [`Self::end_removal`] must follow.
    pub fn begin_removal(&self, ids: &[ChunkId]) -> Vec<ChunkId> {
        let mut table = self.0.lock();
        let free = ids.iter().filter(|id| !table.pinned.contains_key(*id));
        let free: Vec<ChunkId> = free.copied().collect();
        table.leaving.extend(&free);
        free
    }

    /// They are gone, or stay.
    pub fn end_removal(&self, ids: &[ChunkId]) {
        let mut table = self.0.lock();
        for id in ids {
            table.leaving.remove(id);
        }
    }

    /// Whether a chunk is being removed. To be asked before one looks for it: a removal that begins later sees the pin.
    #[must_use]
    pub fn is_leaving(&self, id: &ChunkId) -> bool {
        self.0.lock().leaving.contains(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_can_be_removed_when_its_last_pin_is_gone() {
        let pins = Arc::new(ChunkPins::default());
        let [a, b] = [b"a", b"b"].map(|bytes| ChunkId::of(bytes));
        let (first, second) = (pins.pin(a), pins.pin(a));
        drop(first);
        assert_eq!(pins.begin_removal(&[a, b]), [b]);
        assert!(pins.is_leaving(&b) && !pins.is_leaving(&a));
        pins.end_removal(&[b]);
        drop(second);
        assert_eq!(pins.begin_removal(&[a, b]), [a, b]);
    }
}
