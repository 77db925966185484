//! Index of chunk locations and segment usage, kept in the key-value store.
//!
//! The index is updated after the segment files are written, without an fsync. Each update contains
//! chunk locations and the offset up to which their segment has been indexed. A crash loses
//! only the most recent updates, so the remaining index is consistent. Recovery replays the segment
//! from the stored offset (`recovery.rs`). Only the writer thread modifies the index.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::quarantine::deleted_segment;
use atoll_core::format::keys::{KeyRange, chunks as keys};
use atoll_core::format::{
    ChunkLocation, RecordHeader, SegmentNumber, SegmentUsage, decode_owner_bytes, encode_owner_bytes,
};
use atoll_core::model::limits;
use atoll_core::model::objects::ChunkOwner;
use atoll_core::model::objects::object::ChunkId;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use bytes::Bytes;
use parking_lot::Mutex;

use super::segment;
use crate::database::continue_if;
use crate::disks::{CHUNKS_DIRECTORY, DataDisk, Disks};

pub(super) struct Index {
    pub(super) disks: Disks,
    /// The disk of each segment whose file has been found.
    homes: Mutex<BTreeMap<SegmentNumber, Arc<DataDisk>>>,
    store: Arc<dyn Store>,
    /// Encrypts new segments.
    pub(super) cipher: Option<Arc<Cipher>>,
    /// In-memory copy of the stored segment usage.
    segments: Mutex<BTreeMap<SegmentNumber, SegmentUsage>>,
}

impl Index {
    pub(super) fn load(
        disks: Disks,
        store: Arc<dyn Store>,
        cipher: Option<Arc<Cipher>>,
    ) -> Result<Self, StoreError> {
        let index = Self {
            disks,
            homes: Mutex::default(),
            store,
            cipher,
            segments: Mutex::default(),
        };
        index.reload()?;
        Ok(index)
    }

    /// Reloads segment usage from the store, which is necessary after a write with an unknown
    /// outcome.
    pub(super) fn reload(&self) -> Result<(), StoreError> {
        let mut segments = BTreeMap::new();
        for (key, value) in self.read(&keys::segments(), usize::MAX)? {
            let number = self.decoded(keys::decode_segment(&key))?;
            segments.insert(number, self.decoded(SegmentUsage::decode(&value))?);
        }
        *self.segments.lock() = segments;
        Ok(())
    }

    pub(super) fn data_root(&self) -> PathBuf {
        self.disks.data_root()
    }

    /// Returns the cipher for new segments.
    pub(super) fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_deref()
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.store.as_ref()
    }

    /// Returns the directory for the segments on a disk.
    pub(super) fn directory(&self, disk: &DataDisk) -> PathBuf {
        self.disks.root(disk).join(CHUNKS_DIRECTORY)
    }

    /// Returns the disk of a segment, or `None` if the file is missing or the disk has failed.
    pub(super) fn disk_of(&self, number: SegmentNumber) -> Option<Arc<DataDisk>> {
        self.homes
            .lock()
            .get(&number)
            .filter(|disk| disk.is_readable())
            .cloned()
    }

    pub(super) fn path(&self, number: SegmentNumber) -> Option<PathBuf> {
        Some(segment::path(&self.directory(&*self.disk_of(number)?), number))
    }

    pub(super) fn set_disks(&self, homes: BTreeMap<SegmentNumber, Arc<DataDisk>>) {
        *self.homes.lock() = homes;
    }

    pub(super) fn set_disk(&self, number: SegmentNumber, disk: Arc<DataDisk>) {
        self.homes.lock().insert(number, disk);
    }

    /// Returns the indexed segments that cannot be read.
    pub(super) fn lost_segments(&self) -> BTreeSet<SegmentNumber> {
        let numbers = self.segments().into_keys();
        numbers.filter(|number| self.disk_of(*number).is_none()).collect()
    }

    /// Returns the segments on draining disks.
    pub(super) fn draining_segments(&self) -> Vec<SegmentNumber> {
        let is_draining =
            |number: &SegmentNumber| self.disk_of(*number).is_some_and(|disk| disk.is_draining());
        self.segments().into_keys().filter(is_draining).collect()
    }

    /// Returns the files on draining disks, including the segments that could not be indexed. Omits
    /// read-only disks, whose files cannot be deleted.
    pub(super) fn draining_files(&self) -> Vec<(SegmentNumber, PathBuf)> {
        let mut homes = self.homes.lock().clone();
        homes.retain(|_, disk| disk.is_draining() && !disk.is_read_only());
        homes
            .into_keys()
            .filter_map(|number| Some((number, self.path(number)?)))
            .collect()
    }

    /// Returns the usage of every indexed segment.
    pub(super) fn segments(&self) -> BTreeMap<SegmentNumber, SegmentUsage> {
        self.segments.lock().clone()
    }

    pub(super) fn segment(&self, number: SegmentNumber) -> Option<SegmentUsage> {
        self.segments.lock().get(&number).copied()
    }

    /// Returns the usage of one segment, which is zero if the segment is not indexed.
    pub(super) fn usage_of(&self, number: SegmentNumber) -> SegmentUsage {
        self.segment(number).unwrap_or_default()
    }

    /// Returns the cipher of a segment, or `None` if the segment is not encrypted. A segment that is
    /// not in the index counts as new.
    pub(super) fn cipher_of(&self, number: SegmentNumber) -> Option<&Cipher> {
        let is_encrypted = |_: &&Cipher| {
            self.segments
                .lock()
                .get(&number)
                .is_none_or(|used| used.is_encrypted)
        };
        self.cipher.as_deref().filter(is_encrypted)
    }

    /// Returns the segments that were written before encryption was enabled, and their file sizes.
    pub(super) fn awaiting_encryption(&self) -> Vec<(SegmentNumber, u64)> {
        let mut segments = self.segments();
        segments.retain(|_, used| self.cipher.is_some() && !used.is_encrypted);
        segments
            .iter()
            .map(|(number, used)| (*number, used.end))
            .collect()
    }

    /// Returns the segments to compact, which are those with less than half of their space in use.
    /// Segments with the fewest live bytes come first. Segments with corrupt chunks come last,
    /// because those chunks cannot be moved. The newest segment is excluded because it is still
    /// growing.
    pub(super) fn mostly_unused(&self, corrupt: &BTreeSet<SegmentNumber>) -> Vec<SegmentNumber> {
        let mut segments = self.segments();
        segments.pop_last();
        segments.retain(|_, used| used.is_mostly_unused());
        let mut unused: Vec<_> = segments.into_iter().collect();
        unused.sort_by_key(|(number, used)| (corrupt.contains(number), used.bytes));
        unused.truncate(limits::CHUNK_COMPACTION_SEGMENTS_MAX);
        let mut moves = 0;
        unused.retain(|(_, used)| {
            moves += used.chunks;
            // Always allow the first segment, regardless of its chunk count.
            moves == used.chunks || moves <= limits::CHUNK_COMPACTION_MOVES_MAX
        });
        unused.into_iter().map(|(number, _)| number).collect()
    }

    pub(super) fn location(&self, id: &ChunkId) -> Result<Option<ChunkLocation>, StoreError> {
        let value = self.store.get(Family::Chunks, &keys::chunk(id))?;
        value
            .map(|value| self.decoded(ChunkLocation::decode(&value)))
            .transpose()
    }

    /// Returns the total size of an owner's chunks.
    pub(super) fn owner_bytes(&self, owner: ChunkOwner) -> Result<u64, StoreError> {
        let value = self.store.get(Family::Chunks, &keys::owner(owner))?;
        value.map_or(Ok(0), |value| self.decoded(decode_owner_bytes(&value)))
    }

    /// Returns up to [`limits::CHUNK_PAGE_MAX`] chunks following `after`.
    pub(super) fn page(&self, after: Option<&ChunkId>) -> Result<Vec<(ChunkId, ChunkLocation)>, StoreError> {
        let entries = self.read(&keys::chunks_after(after), limits::CHUNK_PAGE_MAX)?;
        let decode = |(key, value): (Bytes, Bytes)| -> Result<(ChunkId, ChunkLocation), StoreError> {
            let id = self.decoded(keys::decode_chunk(&key))?;
            Ok((id, self.decoded(ChunkLocation::decode(&value))?))
        };
        entries.into_iter().map(decode).collect()
    }

    pub(super) fn batch(&self) -> IndexBatch<'_> {
        IndexBatch {
            index: self,
            locations: BTreeMap::new(),
            segments: BTreeMap::new(),
            owners: BTreeMap::new(),
        }
    }

    /// Returns whether the segment file of this size has a deletion record.
    pub(super) fn is_deleted(&self, number: SegmentNumber, bytes: u64) -> Result<bool, StoreError> {
        Ok(self
            .store
            .get(Family::Chunks, &deleted_segment(number, bytes))?
            .is_some())
    }

    /// Removes the deletion record of a segment whose file is gone.
    pub(super) fn on_file_deleted(&self, number: SegmentNumber, bytes: u64) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.delete(Family::Chunks, &deleted_segment(number, bytes));
        self.store.write(&[set], Durability::Deferred)
    }

    /// Replaces an empty segment, whose file has the size `bytes`, with a deletion record. Makes all
    /// index updates durable, because the caller deletes the file next.
    pub(super) fn remove_segment(&self, number: SegmentNumber, bytes: u64) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.delete(Family::Chunks, &keys::segment(number));
        set.put(Family::Chunks, &deleted_segment(number, bytes), &[]);
        self.store.write(&[set], Durability::Synced)?;
        self.segments.lock().remove(&number);
        self.homes.lock().remove(&number);
        Ok(())
    }

    fn read(&self, range: &KeyRange, count: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut entries = Vec::new();
        let mut visit = |key: &[u8], value: &[u8]| {
            entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            continue_if(entries.len() < count)
        };
        self.store
            .scan(Family::Chunks, &range.from, &range.to, &mut visit)?;
        Ok(entries)
    }

    fn decoded<T>(&self, decoded: Result<T, DecodeError>) -> Result<T, StoreError> {
        decoded.map_err(|error| StoreError::Corrupted {
            path: self.disks.data_root(),
            detail: error.to_string(),
        })
    }
}

/// An atomic batch of index updates.
pub(super) struct IndexBatch<'a> {
    index: &'a Index,
    locations: BTreeMap<ChunkId, Option<ChunkLocation>>,
    segments: BTreeMap<SegmentNumber, SegmentUsage>,
    /// Change in the total size of each owner's chunks, in bytes.
    owners: BTreeMap<ChunkOwner, i64>,
}

impl IndexBatch<'_> {
    /// Returns a chunk's location, including the updates in this batch.
    pub(super) fn location(&self, id: &ChunkId) -> Result<Option<ChunkLocation>, StoreError> {
        match self.locations.get(id) {
            Some(location) => Ok(*location),
            None => self.index.location(id),
        }
    }

    /// Adds a segment record to the index and marks the segment as indexed up to the end of that
    /// record.
    pub(super) fn add(
        &mut self,
        segment: SegmentNumber,
        offset: u64,
        record: &RecordHeader,
    ) -> Result<(), StoreError> {
        let usage = self.segment(segment);
        usage.end = offset + record.record_bytes(usage.is_encrypted);
        let before = self.location(&record.id)?;
        let put_at = record.put_at;
        let location = match record.size {
            Some(size) => Some(ChunkLocation {
                segment,
                offset,
                size,
                put_at,
            }),
            // A timestamp-only record does not resurrect a removed chunk.
            None => before.map(|before| ChunkLocation { put_at, ..before }),
        };
        self.move_chunk(record.id, before, location);
        Ok(())
    }

    /// Removes the chunk stored at `location`.
    pub(super) fn remove(&mut self, id: ChunkId, location: ChunkLocation) {
        self.move_chunk(id, Some(location), None);
    }

    fn move_chunk(&mut self, id: ChunkId, before: Option<ChunkLocation>, after: Option<ChunkLocation>) {
        if let Some(before) = before {
            let source = self.segment(before.segment);
            source.chunks = source.chunks.saturating_sub(1);
            source.bytes = source.bytes.saturating_sub(u64::from(before.size.stored_len));
        }
        if let Some(after) = after {
            let target = self.segment(after.segment);
            target.chunks += 1;
            target.bytes += u64::from(after.size.stored_len);
        }
        let charge = |location: ChunkLocation| {
            i64::from(location.size.len) + limits::CHUNK_OVERHEAD_BYTES.cast_signed()
        };
        *self.owners.entry(id.owner()).or_default() += after.map_or(0, charge) - before.map_or(0, charge);
        self.locations.insert(id, after);
    }

    /// Returns a segment's usage, including the updates in this batch.
    pub(super) fn segment(&mut self, number: SegmentNumber) -> &mut SegmentUsage {
        let index = self.index;
        let new = SegmentUsage {
            is_encrypted: index.cipher.is_some(),
            ..SegmentUsage::default()
        };
        self.segments
            .entry(number)
            .or_insert_with(|| index.segments.lock().get(&number).copied().unwrap_or(new))
    }

    pub(super) fn write(self, durability: Durability) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        for (id, location) in &self.locations {
            match location {
                Some(location) => set.put(Family::Chunks, &keys::chunk(id), &location.encode()),
                None => set.delete(Family::Chunks, &keys::chunk(id)),
            }
        }
        for (number, used) in &self.segments {
            set.put(Family::Chunks, &keys::segment(*number), &used.encode());
        }
        for (owner, change) in self.owners.iter().filter(|(_, change)| **change != 0) {
            let key = keys::owner(*owner);
            match self.index.owner_bytes(*owner)?.saturating_add_signed(*change) {
                0 => set.delete(Family::Chunks, &key),
                bytes => set.put(Family::Chunks, &key, &encode_owner_bytes(bytes)),
            }
        }
        if !set.is_empty() {
            self.index.store.write(&[set], durability)?;
        }
        self.index.segments.lock().extend(self.segments);
        Ok(())
    }
}
