//! The receiving side of a snapshot transfer. Chunks are staged, and replace the partition's
//! contents only once the snapshot is complete and valid.
//!
//! All calls block on disk I/O. Run them one at a time through
//! [`BlockingWork`](crate::ports::blocking::BlockingWork).
//!
//! Chunks are written without an fsync. A crash preserves a prefix of them, from which
//! [`SnapshotReceiver::start`] resumes. After a store error, drop the receiver and create a new
//! one. No staged data is lost.

use std::sync::Arc;

use crate::model::ids::PartitionId;
use crate::ports::store::{Durability, Family, Store, StoreError, WriteSet};
use crate::storage::partition::rows::read_value;
use crate::storage::partition::snapshot_install::{finish_install, install};
use crate::storage::partition::snapshot_stream::{
    PartitionPlacement, SnapshotInconsistency, SnapshotValidator,
};
use crate::wire::codec::DecodeError;
use crate::wire::keys::staging::{self, ChunkKey, Staged};
use crate::wire::snapshot::{
    Chain, Chunk, ChunkContent, Record, RecordReader, SnapshotEnd, SnapshotId, StoredProgress, decode_chunk,
    decode_progress, encode_progress,
};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A received chunk is malformed, or staged data is corrupt.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("received a chunk of {found:?} for partition {partition}, expected {expected:?}")]
    WrongSnapshot {
        found: SnapshotId,
        partition: PartitionId,
        expected: SnapshotId,
    },
    /// An earlier chunk is missing, or the snapshot has already ended.
    #[error("received chunk {found}, expected chunk {expected}")]
    OutOfOrder { found: u32, expected: u32 },
    /// A chunk does not continue the hash chain, so data was altered in transit.
    #[error("chunk {number} does not match the hash chain of the preceding chunks")]
    ChainMismatch { number: u32 },
    #[error("the snapshot is incomplete: chunk {expected} is missing")]
    Incomplete { expected: u32 },
    /// All chunks arrived but do not form a valid snapshot of the partition. They were discarded.
    #[error("the snapshot is inconsistent")]
    Inconsistent(#[from] SnapshotInconsistency),
}

/// Tracks the chunks received for one snapshot.
#[derive(Debug)]
pub(super) struct ReceivedChunks {
    partition: PartitionId,
    snapshot: SnapshotId,
    /// The next expected chunk number.
    next: u32,
    /// The hash chain over the chunks received so far.
    chain: Chain,
    pub(super) end: Option<SnapshotEnd>,
}

impl ReceivedChunks {
    pub(super) fn new(partition: PartitionId, snapshot: SnapshotId) -> Self {
        Self {
            partition,
            snapshot,
            next: 0,
            chain: Chain::start(partition, snapshot),
            end: None,
        }
    }

    /// Returns `true` for the next expected chunk and `false` for a duplicate. Fails for any other
    /// chunk.
    pub(super) fn is_next(&self, chunk: &Chunk) -> Result<bool, SnapshotError> {
        if (chunk.snapshot, chunk.partition) != (self.snapshot, self.partition) {
            return Err(SnapshotError::WrongSnapshot {
                found: chunk.snapshot,
                partition: chunk.partition,
                expected: self.snapshot,
            });
        }
        let number = chunk.number;
        if number < self.next {
            return Ok(false);
        }
        if number > self.next || self.end.is_some() {
            return Err(SnapshotError::OutOfOrder {
                found: number,
                expected: self.next,
            });
        }
        if self.chain.after(number, &chunk.content) != chunk.chain {
            return Err(SnapshotError::ChainMismatch { number });
        }
        Ok(true)
    }

    pub(super) fn record(&mut self, chunk: &Chunk) {
        self.next = chunk.number + 1;
        self.chain = chunk.chain;
        if let ChunkContent::End(end) = &chunk.content {
            self.end = Some(*end);
        }
    }
}

pub struct SnapshotReceiver {
    store: Arc<dyn Store>,
    placement: PartitionPlacement,
    received: ReceivedChunks,
}

impl SnapshotReceiver {
    /// Starts receiving a snapshot, or resumes if some of its chunks are already staged. First
    /// completes any interrupted installation and discards staged chunks of other snapshots.
    pub fn start(
        store: Arc<dyn Store>,
        placement: PartitionPlacement,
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
            receiver.put_progress(&mut set, false);
            receiver.store.write(&[set], Durability::Deferred)?;
        }
        Ok(receiver)
    }

    fn put_progress(&self, set: &mut WriteSet, is_installing: bool) {
        let progress = StoredProgress {
            snapshot: self.received.snapshot,
            is_installing,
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
        self.received.end.is_none().then_some(self.received.next)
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
        let (store, partition) = (self.store.as_ref(), self.placement.partition);
        let mut set = WriteSet::new();
        if let Err(inconsistency) = self.validate(&end)? {
            remove_staged(&mut set, partition, Staged::Snapshot);
            store.write(&[set], Durability::Deferred)?;
            return Err(inconsistency.into());
        }
        self.put_progress(&mut set, true);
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

pub(super) fn read_progress(
    store: &dyn Store,
    partition: PartitionId,
) -> Result<Option<StoredProgress>, SnapshotError> {
    let key = staging::progress(partition);
    Ok(read_value(store, Family::Staging, &key, decode_progress)?)
}

/// Deletes a partition's staged snapshot or staged rows, including the progress marker.
pub(super) fn remove_staged(set: &mut WriteSet, partition: PartitionId, staged: Staged) {
    let range = staging::staged_range(partition, staged);
    set.delete_range(Family::Staging, &range.from, &range.to);
}

/// Iterates over the records in a partition's staged chunks.
pub(super) struct StagedRecords<'a> {
    store: &'a dyn Store,
    next: ChunkKey,
    reader: RecordReader,
}

impl<'a> StagedRecords<'a> {
    pub(super) fn new(store: &'a dyn Store, partition: PartitionId, staged: Staged) -> Self {
        Self {
            store,
            next: ChunkKey {
                partition,
                staged,
                number: 0,
            },
            reader: RecordReader::default(),
        }
    }

    pub(super) fn next_record(&mut self) -> Result<Option<Record>, SnapshotError> {
        loop {
            if let Some(record) = self.reader.next_record()? {
                return Ok(Some(record));
            }
            let expected = self.next.number;
            let bytes = self.store.get(Family::Staging, &self.next.encode())?;
            let chunk = decode_chunk(&bytes.ok_or(SnapshotError::Incomplete { expected })?)?;
            match chunk.content {
                ChunkContent::Records(piece) => self.reader.feed(&piece),
                ChunkContent::End(_) if self.reader.is_empty() => return Ok(None),
                ChunkContent::End(_) => {
                    let detail = "the snapshot ends in the middle of the record";
                    return Err(DecodeError::new("a snapshot record", detail).into());
                }
            }
            self.next.number += 1;
        }
    }
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
