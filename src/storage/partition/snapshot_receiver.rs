//! The receiving side of a snapshot transfer. Chunks are staged, and replace the partition's
//! contents only once the snapshot is complete and valid.
//!
//! All calls block on disk I/O. Run them one at a time through
//! [`BlockingWork`](atoll_runtime::env::blocking::BlockingWork).
//!
//! Chunks are written without an fsync. A crash preserves a prefix of them, from which
//! [`SnapshotReceiver::start`] resumes. After a store error, drop the receiver and create a new
//! one. No staged data is lost.

use std::sync::Arc;

use atoll_core::format::keys::staging::{self, ChunkKey, Staged};
use atoll_core::format::snapshot::{SnapshotEnd, SnapshotId, StoredProgress, decode_chunk, encode_progress};
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};

use crate::partition::snapshot_install::{finish_install, install};
use crate::partition::snapshot_stream::{PartitionSlot, SnapshotInconsistency, SnapshotValidator};
use crate::partition::staged::{ReceivedChunks, SnapshotError, StagedRecords, read_progress, remove_staged};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferPhase {
    Receiving,
    Installing,
}

pub struct SnapshotReceiver {
    store: Arc<dyn Store>,
    placement: PartitionSlot,
    received: ReceivedChunks,
}

impl SnapshotReceiver {
    /// Starts receiving a snapshot, or resumes if some of its chunks are already staged. First
    /// completes any interrupted installation and discards staged chunks of other snapshots.
    pub fn start(
        store: Arc<dyn Store>,
        placement: PartitionSlot,
        snapshot: SnapshotId,
    ) -> Result<Self, SnapshotError> {
        let partition = placement.partition;
        finish_install(store.as_ref(), partition)?;
        let mut receiver = Self {
            store,
            placement,
            received: ReceivedChunks::new(partition, snapshot),
        };
        let progress = read_progress(receiver.store.as_ref(), partition)?;
        if progress.is_some_and(|progress| progress.snapshot == snapshot) {
            receiver.resume()?;
        } else {
            let mut set = WriteSet::new();
            remove_staged(&mut set, partition, Staged::Snapshot);
            receiver.put_progress(&mut set, TransferPhase::Receiving);
            receiver.store.write(&[set], Durability::Deferred)?;
        }
        Ok(receiver)
    }

    fn put_progress(&self, set: &mut WriteSet, phase: TransferPhase) {
        let progress = StoredProgress {
            snapshot: self.received.snapshot,
            is_installing: phase == TransferPhase::Installing,
        };
        let key = staging::progress(self.placement.partition);
        set.put(Family::Staging, &key, &encode_progress(&progress));
    }

    fn resume(&mut self) -> Result<(), SnapshotError> {
        let range = ChunkKey::range(self.placement.partition, Staged::Snapshot);
        if let Some((_, bytes)) = self.store.last(Family::Staging, &range.from, &range.to)? {
            self.received.record(&decode_chunk(&bytes)?);
        }
        Ok(())
    }

    /// Returns the next expected chunk number, or `None` once all chunks have arrived and
    /// [`Self::finish`] can be called.
    pub fn next_expected(&self) -> Option<u32> {
        self.received.next_expected()
    }

    /// Stages a chunk and returns the next expected chunk number. Duplicate and rejected chunks
    /// have no effect.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<Option<u32>, SnapshotError> {
        let chunk = decode_chunk(bytes)?;
        if self.received.is_next(&chunk)? {
            let key = ChunkKey {
                partition: self.placement.partition,
                staged: Staged::Snapshot,
                number: chunk.number,
            };
            let mut set = WriteSet::new();
            set.put(Family::Staging, &key.encode(), bytes);
            self.store.write(&[set], Durability::Deferred)?;
            self.received.record(&chunk);
        }
        Ok(self.next_expected())
    }

    /// Validates the staged snapshot and replaces the partition's contents with it. The result is
    /// durable on return.
    ///
    /// The caller must have exclusive access to the partition, with no write sets that are not yet
    /// durable. Afterward it must reload all in-memory data: the state, the digest, the Raft vote
    /// and the namespace configurations.
    ///
    /// A store error may leave the installation incomplete. The partition must then not be read
    /// until the next [`SnapshotReceiver::start`], [`finish_install`] or [`load`](super::load())
    /// has completed it.
    pub fn finish(self) -> Result<(), SnapshotError> {
        let Some(end) = self.received.end else {
            let expected = self.received.next;
            return Err(SnapshotError::Incomplete { expected });
        };
        let store = self.store.as_ref();
        let partition = self.placement.partition;
        let mut set = WriteSet::new();
        if let Err(inconsistency) = self.validate(&end)? {
            remove_staged(&mut set, partition, Staged::Snapshot);
            store.write(&[set], Durability::Deferred)?;
            return Err(inconsistency.into());
        }
        self.put_progress(&mut set, TransferPhase::Installing);
        // No fsync is needed: a crash preserves a prefix of the writes, so no installation step
        // survives without this marker.
        store.write(&[set], Durability::Deferred)?;
        install(store, partition)
    }

    /// Validates the staged records. Only the chunk order and the hash chain were checked on
    /// arrival.
    fn validate(&self, end: &SnapshotEnd) -> Result<Result<(), SnapshotInconsistency>, SnapshotError> {
        let mut validator = SnapshotValidator::new(self.placement);
        let mut staged = StagedRecords::new(self.store.as_ref(), self.placement.partition, Staged::Snapshot);
        loop {
            let result = match staged.next_record() {
                Ok(Some(record)) => validator.validate(&record),
                Ok(None) => return Ok(validator.finish(end)),
                Err(SnapshotError::Decode(error)) => Err(error.into()),
                Err(error) => return Err(error),
            };
            if result.is_err() {
                return Ok(result);
            }
        }
    }
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
