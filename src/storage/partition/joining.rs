//! Rows of another region come into a partition: piece by piece they are kept aside, and when all are there, they are joined with
//! those of the partition. In a region of several nodes each of them does the same, by the log of the partition's group.
//!
//! Joining takes several writes, which a crash may fall between.
//! The partition's vector moves with the last step, and in one write with it: a vector that is ahead of the rows would make the
//! next region that joins them remove data. Until then the steps may be done again from the first, since a row that is joined
//! already stays the same. Nobody may read the partition meanwhile.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;

use crate::model::digest::RowHasher;
use crate::model::entry::RowsStep;
use crate::model::hlc::WallTime;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition::PartitionState;
use crate::model::repair::{EncodedRows, RowsByHash};
use crate::model::rows::JoinedVectors;
use crate::model::vector::VersionVector;
use crate::model::workspace::ApplyError;
use crate::ports::store::{Durability, Family, Store, WriteSet};
use crate::storage::partition::entry::{EntryBuilder, EntryError};
use crate::storage::partition::load::{read_digest, read_state, read_usage, set_filled};
use crate::storage::partition::rows::{Pages, ReadError, StoredRows, read_value};
use crate::storage::partition::snapshot_receiver::{
    ChunksTaken, SnapshotError, StagedRecords, remove_staged,
};
use crate::storage::partition::snapshot_stream::{Contradiction, Inspection, Place};
use crate::wire::codec::DecodeError;
use crate::wire::keys::row::RowKey;
use crate::wire::keys::staging::{self, ChunkKey, Staged};
use crate::wire::keys::{meta, raft};
use crate::wire::snapshot::{
    ChunkContent, Record, RecordReader, Section, SnapshotId, StoredJoin, decode_chunk, decode_join,
    encode_join,
};
use crate::wire::values;

impl From<ReadError> for SnapshotError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Store(error) => error.into(),
            ReadError::Decode(error) => error.into(),
        }
    }
}

impl From<EntryError> for SnapshotError {
    fn from(error: EntryError) -> Self {
        match error {
            EntryError::Apply(ApplyError::Source(error)) => error.into(),
            error => DecodeError::new("a row from another region", error.to_string()).into(),
        }
    }
}

/// Looks at the chunks that another region sends, before any of them is kept.
#[derive(Debug)]
pub struct ComingRows {
    taken: ChunksTaken,
    reader: RecordReader,
    inspection: Inspection,
    /// Rows that are compared: the own ones, until the source says what it has instead. None where all rows come.
    compared: Option<RowsByHash>,
}

impl ComingRows {
    pub fn new(place: Place, snapshot: SnapshotId, compared: Option<RowsByHash>) -> Self {
        Self {
            taken: ChunksTaken::new(place.partition, snapshot),
            reader: RecordReader::default(),
            inspection: Inspection::new(place),
            compared,
        }
    }

    /// The next chunk has come. Whether it was the last one: then all of them are the rows of the partition as of one moment.
    /// After an error what has come is of no use.
    pub fn take(&mut self, bytes: &[u8]) -> Result<bool, SnapshotError> {
        let chunk = decode_chunk(bytes)?;
        if !self.taken.is_due(&chunk)? {
            let (found, expected) = (chunk.number, chunk.number + 1);
            return Err(SnapshotError::OutOfOrder { found, expected });
        }
        self.taken.note(&chunk);
        match &chunk.content {
            ChunkContent::Records(piece) => {
                self.reader.feed(piece);
                while let Some(record) = self.reader.next_record()? {
                    self.look_at(record)?;
                }
            }
            ChunkContent::End(end) => {
                let compared = self.compared.iter().flat_map(RowsByHash::values);
                for (key, value) in compared.cloned() {
                    let section = Section::Row;
                    self.inspection.look_at(&Record { section, key, value })?;
                }
                self.inspection.end(end)?;
            }
        }
        Ok(self.is_whole())
    }

    fn look_at(&mut self, record: Record) -> Result<(), Contradiction> {
        let compared = self.compared.as_mut();
        let Some(rows) = compared.filter(|_| record.section == Section::Row) else {
            return self.inspection.look_at(&record);
        };
        let Record { key, value, .. } = record;
        match <[u8; 8]>::try_from(&key[..]) {
            // The hash of an own row that the source does not have.
            Ok(hash) if value.is_empty() => drop(rows.remove(&u64::from_be_bytes(hash))),
            _ => {
                let hash = RowHasher::default().row(&key, &value).short();
                rows.insert(hash, (key, value));
            }
        }
        Ok(())
    }

    /// Whether the last chunk has come.
    pub fn is_whole(&self) -> bool {
        self.taken.end.is_some()
    }

    /// The latest moment that the source names, be it a stamp or the beginning of an incarnation; 1970 before the first chunk.
    pub fn latest_moment(&self) -> WallTime {
        let state = &self.inspection.state;
        let last = state
            .stamps
            .values()
            .fold(state.last_hlc, |last, stamp| last.max(*stamp));
        last.wall().max(state.vector.latest_beginning())
    }

    /// Which changes are in the rows; none before the first chunk.
    pub fn vector(&self) -> &VersionVector {
        &self.inspection.state.vector
    }

    /// How many rows have come, and as many keys about them as there are leaves of the digest; 0 before the last chunk.
    pub fn records(&self) -> u64 {
        self.taken.end.map_or(0, |end| end.records)
    }

    /// The rows that were compared as the source has them, behind the last chunk, and which changes are in them.
    pub fn into_compared(self) -> (VersionVector, EncodedRows) {
        let rows = self.compared.unwrap_or_default();
        (self.inspection.state.vector, rows.into_values().collect())
    }
}

/// A row by its key, as it is stored here and at the source.
type Pair = (Bytes, Option<Bytes>, Option<Bytes>);

/// What a step writes; nothing where it is the last one, which [`join_rows`] does.
pub(super) fn put_step(writes: &mut WriteSet, partition: PartitionId, step: &RowsStep) {
    match step {
        RowsStep::Stage { number, chunk } => {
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
        RowsStep::BeginEmpty => {
            remove_staged(writes, partition, Staged::Rows);
            set_filled(writes, partition, true);
        }
        RowsStep::Forget => remove_staged(writes, partition, Staged::Rows),
        RowsStep::Join => {}
    }
}

/// Joins what is staged with the rows of the partition. When this returns it is durable.
///
/// Nobody may read or write the partition meanwhile; afterwards all that is kept in memory of it must be read again. After an error it
/// ends with the next [`load`](super::load()) of the partition, before which nobody may read it.
pub fn join_rows(store: &dyn Store, partition: PartitionId, join: &StoredJoin) -> Result<(), SnapshotError> {
    let mut set = WriteSet::new();
    set.put(Family::Staging, &staging::joining(partition), &encode_join(join));
    // Without an fsync: what a crash leaves is a prefix, in which no row is joined without this mark.
    store.write(&[set], Durability::Deferred)?;
    join_staged(store, partition, join)
}

/// Whether there is room to join what is staged: with what is there already it is written once, and once more when tables are merged.
pub fn check_room(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    let staged = ChunkKey::range(partition, Staged::Rows);
    let last = store.last(Family::Staging, &staged.from, &staged.to)?;
    let last = last.map(|(key, _)| ChunkKey::decode(&key)).transpose()?;
    // All chunks but the last are full.
    let bytes = last.map_or(0, |last| {
        u64::from(last.number) * limits::SNAPSHOT_CHUNK_BYTES as u64
    });
    Ok(store.check_writable(2 * bytes)?)
}

/// Does the steps again that a crash has interrupted.
pub(super) fn finish_join(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    let mark = staging::joining(partition);
    let Some(join) = read_value(store, Family::Staging, &mark, decode_join)? else {
        return Ok(());
    };
    tracing::info!(%partition, "resuming an interrupted join of rows from another region");
    join_staged(store, partition, &join)
}

fn join_staged(store: &dyn Store, partition: PartitionId, join: &StoredJoin) -> Result<(), SnapshotError> {
    let (hasher, rows) = (RowHasher::default(), StoredRows { store, partition });
    let mut state = read_state(store, partition)?;
    let mut digest = read_digest(store, partition)?;
    let mut usage = read_usage(store, partition)?;
    let mut pairs = Pairs::begin(store, partition)?;
    let source = pairs.source.clone();
    if mutation::is_on(Mutation::VectorBeforeRows) {
        state.join(&source);
    }
    let target = state.vector.clone();
    let vectors = JoinedVectors {
        target: &target,
        source: &source.vector,
    };
    loop {
        let (mut builder, mut bytes, mut is_end) = (EntryBuilder::new(state, &rows), 0, false);
        // `<`: so many bytes at once are meant.
        while !is_end && bytes < limits::SNAPSHOT_CHUNK_BYTES {
            let Some((key, stored, theirs)) = pairs.next()? else {
                is_end = true;
                continue;
            };
            if stored == theirs {
                continue;
            }
            let id = RowKey::decode(&key)?.row;
            let record_type = id.record.record_type;
            let decode =
                |row: Option<Bytes>| row.map(|row| values::decode_row(record_type, &row)).transpose();
            let length = |row: &Option<Bytes>| row.as_ref().map_or(0, Bytes::len);
            bytes += key.len() + length(&stored) + length(&theirs);
            builder.join(id, decode(stored)?, decode(theirs)?, &vectors)?;
        }
        let mut joined = builder.finish(&mut digest, &hasher, join.at, &usage);
        if is_end {
            joined.state.join(&source);
            finish(&mut joined.writes, &joined.state, join);
            return Ok(store.write(&[joined.writes], Durability::Synced)?);
        }
        store.write(&[joined.writes], Durability::Deferred)?;
        state = joined.state;
        usage.extend(joined.usage);
    }
}

/// From here on the partition has what the source had, and is not empty for want of it.
fn finish(set: &mut WriteSet, state: &PartitionState, join: &StoredJoin) {
    let partition = state.partition;
    let bytes = values::encode_partition_state(state);
    set.put(Family::Meta, &meta::partition_state(partition), &bytes);
    set_filled(set, partition, true);
    remove_staged(set, partition, Staged::Rows);
    if let Some(applied) = &join.applied {
        set.put(Family::Raft, &raft::applied(partition), applied);
    }
}

/// The rows of both sides, in the order of their keys.
struct Pairs<'a> {
    store: &'a dyn Store,
    source: PartitionState,
    staged: StagedRecords<'a>,
    next_staged: Option<(Bytes, Bytes)>,
    /// The rows of the partition come in portions: those behind the last one are changed only when they were read.
    pages: Pages,
    page: VecDeque<(Bytes, Bytes)>,
}

impl<'a> Pairs<'a> {
    fn begin(store: &'a dyn Store, partition: PartitionId) -> Result<Self, SnapshotError> {
        let mut pairs = Self {
            store,
            source: PartitionState::new(partition),
            staged: StagedRecords::new(store, partition, Staged::Rows),
            next_staged: None,
            pages: Pages::of(RowKey::partition_range(partition)),
            page: VecDeque::new(),
        };
        // What says of the source what is in its rows comes before them.
        pairs.read_staged()?;
        Ok(pairs)
    }

    fn read_staged(&mut self) -> Result<(), SnapshotError> {
        self.next_staged = None;
        while let Some(record) = self.staged.next_record()? {
            match record.section {
                Section::State => self.source = values::decode_partition_state(&record.value)?,
                Section::Row => {
                    self.next_staged = Some((record.key, record.value));
                    break;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Pair>, SnapshotError> {
        if self.page.is_empty() {
            let page = self.pages.next_stored(self.store, Family::Rows)?;
            self.page.extend(page.into_iter().flatten());
        }
        let order = match (self.page.front(), &self.next_staged) {
            (None, None) => return Ok(None),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((stored, _)), Some((staged, _))) => stored.cmp(staged),
        };
        let stored = if order.is_le() {
            self.page.pop_front()
        } else {
            None
        };
        let staged = if order.is_ge() {
            let staged = self.next_staged.take();
            self.read_staged()?;
            staged
        } else {
            None
        };
        let key = stored.as_ref().or(staged.as_ref()).map(|(key, _)| key.clone());
        let key = key.expect("at least one side has a row");
        Ok(Some((
            key,
            stored.map(|(_, row)| row),
            staged.map(|(_, row)| row),
        )))
    }
}

#[cfg(test)]
#[path = "joining_test.rs"]
mod tests;
