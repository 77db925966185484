//! Imports another region's rows into a partition. The rows are staged chunk by chunk and then
//! joined (merged) with the local rows. In a multi-node region, every node performs the same steps,
//! driven by the partition's entries in the Raft log.
//!
//! A join takes several writes, so a crash can interrupt it. An interrupted join can be restarted,
//! because joining a row is idempotent. The partition must not be read during a join.
//!
//! The partition's version vector advances atomically with the last write. If the vector were ahead
//! of the rows, another region that imports those rows would treat the missing data as deleted.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::idempotency::decode_record;
use atoll_core::format::keys::idempotency::OutcomeKey;
use atoll_core::format::keys::staging::{self, ChunkKey, Staged};
use atoll_core::format::keys::{RowKey, raft};
use atoll_core::format::snapshot::{
    ChunkContent, PendingRowMerge, Section, SnapshotId, SnapshotRecord, SnapshotRecordReader, decode_chunk,
    decode_join, encode_join,
};
use atoll_core::format::values;
use atoll_core::inject_bug;
use atoll_core::model::causality::{Lineage, VersionVector};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::partitions::RowHasher;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::repair::{EncodedRows, RowsByHash};
use atoll_core::model::records::ApplyError;
use atoll_core::model::records::rows::JoinedVectors;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};
use bytes::Bytes;

use crate::partition::InitialSync;
use crate::partition::entry::{EntryBuilder, EntryError};
use crate::partition::metadata::{
    put_releases, put_state, read_digest, read_releases, read_state, read_usage, set_synced,
};
use crate::partition::outcomes::Outcomes;
use crate::partition::rows::{RangePager, ReadError, StoredRows, read_value};
use crate::partition::search_index::SearchIndex;
use crate::partition::snapshot_stream::{PartitionSlot, SnapshotInconsistency, SnapshotValidator};
use crate::partition::staged::{ReceivedChunks, SnapshotError, StagedRecords, remove_staged};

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

/// Validates the snapshot chunks from another region before they are staged.
#[derive(Debug)]
pub struct IncomingRows {
    received: ReceivedChunks,
    reader: SnapshotRecordReader,
    validator: SnapshotValidator,
    /// The source region's rows, reconstructed for a comparison. Starts as a copy of the local rows
    /// and is patched with the differences that the source sends. `None` for a full transfer.
    compared: Option<RowsByHash>,
}

impl IncomingRows {
    pub fn new(placement: PartitionSlot, snapshot: SnapshotId, compared: Option<RowsByHash>) -> Self {
        Self {
            received: ReceivedChunks::new(placement.partition, snapshot),
            reader: SnapshotRecordReader::default(),
            validator: SnapshotValidator::new(placement),
            compared,
        }
    }

    /// Validates the next chunk and returns whether it was the last. Together, the chunks form a
    /// point-in-time snapshot of the partition's rows. After an error, all received chunks must be
    /// discarded.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<bool, SnapshotError> {
        let chunk = decode_chunk(bytes)?;
        if !self.received.is_next(&chunk)? {
            let found = chunk.number;
            let expected = chunk.number + 1;
            return Err(SnapshotError::OutOfOrder { found, expected });
        }
        self.received.record(&chunk);
        match &chunk.content {
            ChunkContent::Records(piece) => {
                self.reader.feed(piece);
                while let Some(record) = self.reader.next_record()? {
                    self.validate(record)?;
                }
            }
            ChunkContent::End(end) => {
                let compared = self.compared.iter().flat_map(RowsByHash::values);
                for (key, value) in compared.cloned() {
                    let section = Section::Row;
                    self.validator.validate(&SnapshotRecord { section, key, value })?;
                }
                self.validator.finish(end)?;
            }
        }
        Ok(self.is_complete())
    }

    fn validate(&mut self, record: SnapshotRecord) -> Result<(), SnapshotInconsistency> {
        let compared = self.compared.as_mut();
        let Some(rows) = compared.filter(|_| record.section == Section::Row) else {
            return self.validator.validate(&record);
        };
        let SnapshotRecord { key, value, .. } = record;
        match <[u8; 8]>::try_from(&key[..]) {
            // The key is the hash of a local row that the source does not have.
            Ok(hash) if value.is_empty() => drop(rows.remove(&u64::from_be_bytes(hash))),
            _ => {
                let hash = RowHasher::default().row(&key, &value).short();
                rows.insert(hash, (key, value));
            }
        }
        Ok(())
    }

    /// Returns whether the last chunk has arrived.
    pub fn is_complete(&self) -> bool {
        self.received.end.is_some()
    }

    /// Returns the latest time in the source region's partition state, considering both HLC
    /// timestamps and incarnation start times. Returns the Unix epoch until the first chunk has
    /// arrived.
    pub fn latest_time(&self) -> WallTime {
        let state = &self.validator.state;
        let last = state
            .timestamps
            .values()
            .fold(state.last_hlc, |last, timestamp| last.max(*timestamp));
        last.wall().max(state.vector.latest_incarnation_start())
    }

    /// Returns the version vector of the incoming rows. The vector is empty until the first chunk
    /// has arrived.
    pub fn vector(&self) -> &VersionVector {
        &self.validator.state.vector
    }

    /// Returns the number of records in the snapshot, including rows and digest leaves. Returns 0
    /// until the last chunk has arrived.
    pub fn records(&self) -> u64 {
        self.received.end.map_or(0, |end| end.records)
    }

    /// Returns the source region's version vector and its copy of the rows being compared. Valid
    /// only after the last chunk has arrived.
    pub fn into_compared(self) -> (VersionVector, EncodedRows) {
        let rows = self.compared.unwrap_or_default();
        (self.validator.state.vector, rows.into_values().collect())
    }
}

/// A row key, the local row and the source region's row with the same key.
type RowPair = (Bytes, Option<Bytes>, Option<Bytes>);

/// Joins the staged rows into the partition. The result is durable on return.
///
/// The caller must have exclusive access to the partition and must reload its in-memory state
/// afterward. After an error, the partition must not be read until the next [`load`](super::load())
/// has completed the join.
pub fn join_rows(
    store: &dyn Store,
    partition: PartitionId,
    join: &PendingRowMerge,
) -> Result<(), SnapshotError> {
    let mut set = WriteSet::new();
    set.put(
        Family::Staging,
        &staging::join_marker(partition),
        &encode_join(join),
    );
    // No fsync is needed: a crash preserves a prefix of the writes, so no joined row survives
    // without this marker.
    store.write(&[set], Durability::Deferred)?;
    join_staged(store, partition, join)
}

/// Checks that there is enough disk space to join the staged rows. The join needs twice their size:
/// once for the write and once for compaction.
pub fn check_join_space(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    let staged = ChunkKey::range(partition, Staged::Rows);
    let last = store.last(Family::Staging, &staged.from, &staged.to)?;
    let last = last.map(|(key, _)| ChunkKey::decode(&key)).transpose()?;
    // All chunks but the last are full.
    let bytes = last.map_or(0, |last| {
        u64::from(last.number) * limits::SNAPSHOT_CHUNK_BYTES as u64
    });
    Ok(store.check_writable(2 * bytes)?)
}

/// Restarts a join that was interrupted by a crash.
pub(super) fn finish_join(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    let marker_key = staging::join_marker(partition);
    let Some(join) = read_value(store, Family::Staging, &marker_key, decode_join)? else {
        return Ok(());
    };
    tracing::info!(%partition, "resuming an interrupted join of rows from another region");
    join_staged(store, partition, &join)
}

fn join_staged(
    store: &dyn Store,
    partition: PartitionId,
    join: &PendingRowMerge,
) -> Result<(), SnapshotError> {
    let hasher = RowHasher::default();
    let rows = StoredRows { store, partition };
    let mut state = read_state(store, partition)?;
    state.releases = read_releases(store, partition)?;
    state.search_indexes = SearchIndex(&rows).read_states()?;
    let mut digest = read_digest(store, partition)?;
    let mut usage = read_usage(store, partition)?;
    join_outcomes(&rows)?;
    let mut pairs = RowPairs::open(store, partition)?;
    let source = pairs.source.clone();
    inject_bug!(VectorBeforeRows, state.join(&source));
    let target = state.vector.clone();
    let recovered = source
        .vector
        .iter()
        .filter(|dot| dot.replica.region == join.region && !target.covers(dot));
    state.lost_incarnation = recovered
        .map(|dot| dot.replica.incarnation)
        .max()
        .max(state.lost_incarnation);
    let vectors = JoinedVectors {
        target: &target,
        source: &source.vector,
    };
    loop {
        let mut builder = EntryBuilder::new(state, &rows);
        let mut bytes = 0;
        let mut is_end = false;
        // `<`: the batch ends as soon as it reaches the limit.
        while !is_end && bytes < limits::SNAPSHOT_CHUNK_BYTES {
            let Some((key, stored, remote)) = pairs.next()? else {
                is_end = true;
                continue;
            };
            if stored == remote {
                continue;
            }
            let id = RowKey::decode(&key)?.row;
            let record_type = id.record.record_type;
            let decode =
                |row: Option<Bytes>| row.map(|row| values::decode_row(record_type, &row)).transpose();
            let length = |row: &Option<Bytes>| row.as_ref().map_or(0, Bytes::len);
            bytes += key.len() + length(&stored) + length(&remote);
            builder.join(id, decode(stored)?, decode(remote)?, &vectors)?;
        }
        let mut joined = builder.finish(&mut digest, &hasher, join.at, &usage)?;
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

/// Merges the staged idempotency records, which precede the rows in the stream.
fn join_outcomes(rows: &StoredRows<'_>) -> Result<(), SnapshotError> {
    let mut staged = StagedRecords::new(rows.store, rows.partition, Staged::Rows);
    let mut is_end = false;
    while !is_end {
        let mut outcomes = Outcomes::new(rows);
        let mut bytes = 0;
        while bytes < limits::SNAPSHOT_CHUNK_BYTES {
            let Some(record) = staged
                .next_record()?
                .filter(|record| record.section != Section::Row)
            else {
                is_end = true;
                break;
            };
            // The section also has time index keys and tallies, which the merge rebuilds.
            if record.section == Section::Outcome
                && let Ok(key) = OutcomeKey::decode(&record.key)
                && let Ok(outcome) = decode_record(&record.value)
            {
                bytes += record.key.len() + record.value.len();
                outcomes.merge(&[(key.scope, outcome)])?;
            }
        }
        let mut writes = WriteSet::new();
        outcomes.write_into(&mut writes);
        if !writes.is_empty() {
            rows.store.write(&[writes], Durability::Deferred)?;
        }
    }
    Ok(())
}

/// Adds the final writes of a join, which store the merged state, mark the partition as synced and
/// delete the staged rows.
fn finish(set: &mut WriteSet, state: &PartitionState, join: &PendingRowMerge) {
    let partition = state.partition;
    put_state(set, state, &Lineage::default());
    put_releases(set, state, &Arc::default());
    set_synced(set, partition, InitialSync::Complete);
    remove_staged(set, partition, Staged::Rows);
    if let Some(applied) = &join.applied {
        set.put(Family::Raft, &raft::applied(partition), applied);
    }
}

/// Iterates over the local and staged rows together, in key order.
struct RowPairs<'a> {
    store: &'a dyn Store,
    source: PartitionState,
    staged: StagedRecords<'a>,
    next_staged: Option<(Bytes, Bytes)>,
    /// Cursor over the local rows, which reads the live store instead of a snapshot. This is safe
    /// because the join only changes rows that the cursor has already passed.
    pages: RangePager,
    page: VecDeque<(Bytes, Bytes)>,
}

impl<'a> RowPairs<'a> {
    fn open(store: &'a dyn Store, partition: PartitionId) -> Result<Self, SnapshotError> {
        let mut pairs = Self {
            store,
            source: PartitionState::new(partition),
            staged: StagedRecords::new(store, partition, Staged::Rows),
            next_staged: None,
            pages: RangePager::new(RowKey::partition_range(partition)),
            page: VecDeque::new(),
        };
        // The source's state precedes its rows in the stream, so this call also loads the state.
        pairs.read_staged()?;
        Ok(pairs)
    }

    fn read_staged(&mut self) -> Result<(), SnapshotError> {
        self.next_staged = None;
        while let Some(record) = self.staged.next_record()? {
            match record.section {
                Section::State => self.source = values::decode_partition_state(&record.value)?,
                Section::Lineage => self
                    .source
                    .restore_lineage(values::decode_lineage(&record.value)?),
                Section::Releases => self.source.releases = Arc::new(values::decode_releases(&record.value)?),
                Section::Row => {
                    self.next_staged = Some((record.key, record.value));
                    break;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn next(&mut self) -> Result<Option<RowPair>, SnapshotError> {
        if self.page.is_empty() {
            let page = self.pages.next_from_store(self.store, Family::Rows)?;
            self.page.extend(page.into_iter().flatten());
        }
        let order = match (self.page.front(), &self.next_staged) {
            (None, None) => return Ok(None),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((stored, _)), Some((staged, _))) => stored.cmp(staged),
        };
        let stored = self.page.pop_front_if(|_| order.is_le());
        let staged = self.next_staged.take_if(|_| order.is_ge());
        if staged.is_some() {
            self.read_staged()?;
        }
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
