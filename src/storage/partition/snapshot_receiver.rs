//! The receiving side of a snapshot: chunks are staged until all have come and are in order, and only then take the place of
//! what the partition has.
//!
//! All calls block on the disk: make them through [`BlockingWork`](crate::ports::blocking::BlockingWork), one at a time. Chunks
//! are written without an fsync: what a crash leaves of them is a prefix, from which [`SnapshotReceiver::begin`] goes on. After an
//! error of the store drop the receiver and begin again; nothing that was staged is lost by that.

use std::sync::Arc;

use crate::model::ids::PartitionId;
use crate::ports::store::{Durability, Family, Store, StoreError, WriteSet};
use crate::storage::partition::rows::read_value;
use crate::storage::partition::snapshot_install::{finish_install, install};
use crate::storage::partition::snapshot_stream::{Contradiction, Inspection, Place};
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
    /// Bytes are not a chunk, or what is staged is not what was written.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("received a chunk of {found:?} for partition {partition}, expected {expected:?}")]
    Another {
        found: SnapshotId,
        partition: PartitionId,
        expected: SnapshotId,
    },
    /// A chunk is missing before this one, or it comes after the last.
    #[error("received chunk {found}, expected chunk {expected}")]
    OutOfOrder { found: u32, expected: u32 },
    /// A chunk does not follow those before it: something was changed on the way.
    #[error("chunk {number} does not match the hash chain of the preceding chunks")]
    Broken { number: u32 },
    #[error("the snapshot is incomplete: chunk {expected} is missing")]
    Incomplete { expected: u32 },
    /// All chunks have come, and they are not a snapshot of the partition. They were thrown away.
    #[error("the snapshot is inconsistent")]
    Contradiction(#[from] Contradiction),
}

/// The chunks of one snapshot that have come.
#[derive(Debug)]
pub(super) struct ChunksTaken {
    partition: PartitionId,
    snapshot: SnapshotId,
    /// The number of the chunk that is due.
    next: u32,
    /// Up to that before it.
    chain: Chain,
    pub(super) end: Option<SnapshotEnd>,
}

impl ChunksTaken {
    pub(super) fn new(partition: PartitionId, snapshot: SnapshotId) -> Self {
        Self {
            partition,
            snapshot,
            next: 0,
            chain: Chain::start(partition, snapshot),
            end: None,
        }
    }

    /// Whether a chunk is the one that is due; false when it has come before.
    pub(super) fn is_due(&self, chunk: &Chunk) -> Result<bool, SnapshotError> {
        if (chunk.snapshot, chunk.partition) != (self.snapshot, self.partition) {
            return Err(SnapshotError::Another {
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
            return Err(SnapshotError::Broken { number });
        }
        Ok(true)
    }

    pub(super) fn note(&mut self, chunk: &Chunk) {
        self.next = chunk.number + 1;
        self.chain = chunk.chain;
        if let ChunkContent::End(end) = &chunk.content {
            self.end = Some(*end);
        }
    }
}

pub struct SnapshotReceiver {
    store: Arc<dyn Store>,
    place: Place,
    taken: ChunksTaken,
}

impl SnapshotReceiver {
    /// Begins, or goes on where it was if chunks of this snapshot are staged. Those of another one are thrown away; an
    /// installation that a crash has interrupted is finished first.
    pub fn begin(store: Arc<dyn Store>, place: Place, snapshot: SnapshotId) -> Result<Self, SnapshotError> {
        let partition = place.partition;
        finish_install(store.as_ref(), partition)?;
        let mut receiver = Self {
            store,
            place,
            taken: ChunksTaken::new(partition, snapshot),
        };
        let progress = read_progress(receiver.store.as_ref(), partition)?;
        if progress.is_some_and(|progress| progress.snapshot == snapshot) {
            receiver.go_on()?;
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
            snapshot: self.taken.snapshot,
            is_installing,
        };
        let key = staging::progress(self.place.partition);
        set.put(Family::Staging, &key, &encode_progress(&progress));
    }

    fn go_on(&mut self) -> Result<(), SnapshotError> {
        let range = ChunkKey::range(self.place.partition, Staged::Snapshot);
        if let Some((_, bytes)) = self.store.last(Family::Staging, &range.from, &range.to)? {
            self.taken.note(&decode_chunk(&bytes)?);
        }
        Ok(())
    }

    /// The number of the chunk that is due; none when all have come, and [`Self::finish`] can be called.
    pub fn due(&self) -> Option<u32> {
        self.taken.end.is_none().then_some(self.taken.next)
    }

    /// Stages a chunk, and says which one is due then. One that is there already changes nothing, nor does one that is refused.
    pub fn take(&mut self, bytes: &[u8]) -> Result<Option<u32>, SnapshotError> {
        let chunk = decode_chunk(bytes)?;
        if self.taken.is_due(&chunk)? {
            let key = ChunkKey {
                partition: self.place.partition,
                staged: Staged::Snapshot,
                number: chunk.number,
            };
            let mut set = WriteSet::new();
            set.put(Family::Staging, &key.encode(), bytes);
            self.store.write(&[set], Durability::Deferred)?;
            self.taken.note(&chunk);
        }
        Ok(self.due())
    }

    /// Looks at all that has come, and puts it into the place of what the partition has. When this returns it is durable.
    ///
    /// Nobody may read or write the partition meanwhile, or hold a write set of it that is not durable; afterwards all that
    /// is kept in memory of it must be read again: state, digest, vote of its group, configurations of namespaces.
    ///
    /// After an error of the store the installation may have begun: it ends with the next [`SnapshotReceiver::begin`],
    /// [`finish_install`] or [`load`](super::load()) of the partition, before which nobody may read it.
    pub fn finish(self) -> Result<(), SnapshotError> {
        let Some(end) = self.taken.end else {
            let expected = self.taken.next;
            return Err(SnapshotError::Incomplete { expected });
        };
        let (store, partition) = (self.store.as_ref(), self.place.partition);
        let mut set = WriteSet::new();
        if let Err(contradiction) = self.inspect(&end)? {
            remove_staged(&mut set, partition, Staged::Snapshot);
            store.write(&[set], Durability::Deferred)?;
            return Err(contradiction.into());
        }
        self.put_progress(&mut set, true);
        // Without an fsync: what a crash leaves is a prefix, in which nothing is removed or put without this mark.
        store.write(&[set], Durability::Deferred)?;
        install(store, partition)
    }

    /// What is wrong with the staged records, if anything is: they were in order when they came, but not yet looked at.
    fn inspect(&self, end: &SnapshotEnd) -> Result<Result<(), Contradiction>, SnapshotError> {
        let mut inspection = Inspection::new(self.place);
        let mut staged = StagedRecords::new(self.store.as_ref(), self.place.partition, Staged::Snapshot);
        loop {
            let looked_at = match staged.next_record() {
                Ok(Some(record)) => inspection.look_at(&record),
                Ok(None) => return Ok(inspection.end(end)),
                Err(SnapshotError::Decode(error)) => Err(error.into()),
                Err(error) => return Err(error),
            };
            if looked_at.is_err() {
                return Ok(looked_at);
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

/// All that is staged of a partition's snapshot or rows goes, how far it is as well.
pub(super) fn remove_staged(set: &mut WriteSet, partition: PartitionId, staged: Staged) {
    let range = staging::staged_range(partition, staged);
    set.delete_range(Family::Staging, &range.from, &range.to);
}

/// The records in the staged chunks of a partition, one after the other.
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
