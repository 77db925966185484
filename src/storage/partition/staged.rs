//! Snapshot chunks that are staged on disk until they are installed or joined with the local rows.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::staging::{self, ChunkKey, Staged};
use atoll_core::format::snapshot::{
    Chain, ChunkContent, SnapshotChunk, SnapshotEnd, SnapshotId, SnapshotRecord, SnapshotRecordReader,
    StoredProgress, decode_chunk, decode_progress,
};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::ResyncStep;
use atoll_runtime::env::store::{Family, Store, StoreError, WriteSet};

use crate::partition::InitialSync;
use crate::partition::metadata::set_synced;
use crate::partition::rows::read_value;
use crate::partition::snapshot_stream::SnapshotInconsistency;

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
    pub(super) snapshot: SnapshotId,
    /// The next expected chunk number.
    pub(super) next: u32,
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
    pub(super) fn is_next(&self, chunk: &SnapshotChunk) -> Result<bool, SnapshotError> {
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

    /// Returns the number of the next chunk, or `None` after the last chunk.
    pub(super) fn next_expected(&self) -> Option<u32> {
        self.end.is_none().then_some(self.next)
    }

    pub(super) fn record(&mut self, chunk: &SnapshotChunk) {
        self.next = chunk.number + 1;
        self.chain = chunk.chain;
        if let ChunkContent::End(end) = &chunk.content {
            self.end = Some(*end);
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
    reader: SnapshotRecordReader,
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
            reader: SnapshotRecordReader::default(),
        }
    }

    pub(super) fn next_record(&mut self) -> Result<Option<SnapshotRecord>, SnapshotError> {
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

/// Adds the writes for one resync step to `writes`. The final `Join` step adds no writes, because
/// [`join_rows`](super::join_rows) performs the join.
pub(super) fn put_step(writes: &mut WriteSet, partition: PartitionId, step: &ResyncStep) {
    match step {
        ResyncStep::Stage { number, chunk } => {
            if *number == 0 {
                remove_staged(writes, partition, Staged::Rows);
            }
            let key = ChunkKey {
                partition,
                staged: Staged::Rows,
                number: *number,
            };
            writes.put(Family::Staging, &key.encode(), chunk);
        }
        ResyncStep::StartEmpty => {
            remove_staged(writes, partition, Staged::Rows);
            set_synced(writes, partition, InitialSync::Complete);
        }
        ResyncStep::Discard => remove_staged(writes, partition, Staged::Rows),
        ResyncStep::Join | ResyncStep::RedactLog(_) => {}
    }
}
