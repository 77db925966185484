//! The single thread that appends to segments and updates their index. It serializes all puts,
//! removals and moves of a chunk.
//!
//! A chunk is durable in its segment before it is indexed, and is indexed before the put is
//! acknowledged.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use atoll_core::format::{ChunkLocation, ChunkSize, RecordHeader, SegmentHeader, SegmentNumber};
use atoll_core::model::limits;
use atoll_core::model::objects::Tier;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, Store, StoreError};
use atoll_runtime::env::{ChunkPins, IsUsed};
use bytes::Bytes;

use super::index::{Index, IndexBatch};
use super::put_clock::PutClock;
use super::queue::{ChunkWriteQueue, Put, WorkItem};
use super::reader::SegmentReader;
use super::segment::{self, OpenSegment};
use super::stalls::DiskOperations;
use super::{Located, recovery};
use crate::disks::{DataDisk, store_error};

/// Sets the threshold for sealing the newest segment before it is full. Compacting the segment must
/// free at least `1 / EARLY_SEAL_DIVISOR` of the size of a full segment.
const EARLY_SEAL_DIVISOR: u64 = 16;

/// Minimum garbage for which a nearly empty segment is sealed.
const NEARLY_EMPTY_BYTES_MIN: u64 = 1024 * 1024;

pub(super) struct SegmentWriter {
    pub(super) index: Arc<Index>,
    pub(super) reader: Arc<SegmentReader>,
    pub(super) pins: Arc<ChunkPins>,
    pub(super) queue: Arc<ChunkWriteQueue>,
    pub(super) operations: Arc<DiskOperations>,
    pub(super) clock: PutClock,
    /// The segment being appended to. `None` until the first append.
    pub(super) segment: Option<OpenSegment>,
    /// The highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// Segment size at which a new segment is started.
    pub(super) segment_bytes: u64,
    /// The store's generation when the index was last loaded. A different generation means that the
    /// store has been reopened since. `None` after a panic.
    pub(super) generation: Option<u64>,
    pub(super) has_started: bool,
    /// Chunks selected for the most recent removal. Some of them may already have been deleted.
    pub(super) removing: Vec<ChunkId>,
    /// The segments that were lost at the last scan.
    pub(super) lost: BTreeSet<SegmentNumber>,
    /// The segment directories and their modification times at the last scan.
    pub(super) scanned: Vec<(PathBuf, Option<SystemTime>)>,
}

impl Drop for SegmentWriter {
    /// Closes the queue and fails all queued work when the writer thread exits.
    fn drop(&mut self) {
        self.queue.abandon();
    }
}

impl SegmentWriter {
    /// Runs until the queue is closed. After a panic, reloads the index, scans the disks and starts a
    /// new segment.
    pub(super) fn run(&mut self) {
        if self.has_started {
            self.generation = None;
            self.segment = None;
            self.scanned.clear();
        }
        self.has_started = true;
        let operations = Arc::clone(&self.operations);
        while let Some(work) = self.queue.wait() {
            let _in_flight = operations.start();
            match work {
                WorkItem::Task(task) => task(self),
                WorkItem::Puts(puts) => self.put(puts),
            }
        }
    }

    fn store(&self) -> &dyn Store {
        self.index.store()
    }

    fn put(&mut self, puts: Vec<Put>) {
        let started = Instant::now();
        let count = puts.len();
        let new_bytes = puts
            .iter()
            .filter(|put| put.moved_from.is_none())
            .map(|put| put.bytes.len() as u64)
            .sum();
        let ready = self.recover();
        let space_check = ready.clone().and_then(|()| self.check_space(new_bytes));
        // Moves are accepted even on a full disk, because compaction frees space.
        let is_accepted = |put: &Put| space_check.is_ok() || (ready.is_ok() && put.moved_from.is_some());
        let (accepted, rejected): (Vec<_>, Vec<_>) = puts.into_iter().partition(is_accepted);
        let mut written = self.write(&accepted);
        // A failed append closes the segment, so the second attempt can use another disk.
        if written.is_err() && self.segment.is_none() {
            written = self.write(&accepted);
        }
        self.queue.on_batch_written(count, started.elapsed());
        // The receivers may have been dropped.
        for put in accepted {
            let _ = put.done.send(written.clone());
        }
        for put in rejected {
            let _ = put.done.send(space_check.clone());
        }
    }

    /// Checks that some disk has room for `bytes`, and closes the open segment if its disk has not.
    fn check_space(&mut self, bytes: u64) -> Result<(), StoreError> {
        let disks = &self.index.disks;
        if disks.is_data_directory() {
            return self.store().check_writable(bytes);
        }
        // Only the index entries are written to the data directory.
        self.store().check_writable(1)?;
        let has_room = |disk: &DataDisk| disk.is_writable() && disk.check_space(bytes).is_ok();
        if !self
            .segment
            .as_ref()
            .is_some_and(|segment| has_room(&segment.disk))
        {
            disks.select(Tier::Hot, bytes, 0)?;
            self.segment = None;
        }
        Ok(())
    }

    fn write(&mut self, puts: &[Put]) -> Result<(), StoreError> {
        if puts.is_empty() {
            return Ok(());
        }
        self.start_segment_if_full()?;
        let now = self.clock.now();
        let segment = self.segment.as_mut().expect("a segment was opened above");
        let mut changes = self.index.batch();
        let mut records = Vec::new();
        let mut end = segment.end();
        let cipher = self.index.cipher();
        for put in puts {
            let Some(header) = header_for(put, &changes, &self.reader, now)? else {
                continue;
            };
            changes.add(segment.number, end, &header)?;
            end += header.record_bytes(cipher.is_some());
            let bytes = header.size.map_or_else(Bytes::new, |_| put.bytes.clone());
            records.push((header, bytes));
        }
        if records.is_empty() {
            return Ok(());
        }
        if let Err(error) = segment.append(&records, cipher) {
            let is_deleted = error.kind() == ErrorKind::NotFound;
            let error = if is_deleted {
                store_error(&segment.disk.path, &error)
            } else {
                segment.disk.on_write_error(&error)
            };
            self.segment
                .take_if(|segment| is_deleted || !segment.disk.is_writable());
            return Err(error);
        }
        changes.write(Durability::Deferred)
    }

    /// Recovers the store if an index write has failed. The outcome of such a write is unknown
    /// until the store is reopened, so the segment usage is reloaded after a reopen. Also finishes
    /// any pending chunk removal.
    fn recover(&mut self) -> Result<(), StoreError> {
        let generation = Some(self.store().recover()?);
        if generation != self.generation {
            self.index.reload()?;
            self.generation = generation;
        }
        self.pins.end_removal(&std::mem::take(&mut self.removing));
        Ok(())
    }

    fn start_segment_if_full(&mut self) -> Result<(), StoreError> {
        // `<`: a segment that is exactly at the limit is full.
        let has_room =
            |segment: &OpenSegment| segment.end() < self.segment_bytes && segment.disk.is_writable();
        if self.segment.as_ref().is_some_and(has_room) {
            return Ok(());
        }
        self.start_segment()
    }

    /// Seals the newest segment if most of its space is unused. Returns `true` if the segment was
    /// sealed.
    ///
    /// The newest segment is never compacted. Without early sealing, an idle node would never
    /// reclaim the unused space in that segment.
    pub(super) fn seal_segment_if_mostly_unused(&mut self) -> Result<bool, StoreError> {
        self.recover()?;
        let used = self.index.segments().get(&self.newest).copied();
        let should_seal = used.is_some_and(|used| {
            let unused = used.end.saturating_sub(used.record_bytes());
            let threshold = self.segment_bytes / EARLY_SEAL_DIVISOR;
            // A segment whose chunks have all been packed is nearly free to compact.
            let is_nearly_empty = used.record_bytes() * EARLY_SEAL_DIVISOR < unused;
            (used.is_mostly_unused() && unused >= threshold)
                || (is_nearly_empty && unused >= threshold.min(NEARLY_EMPTY_BYTES_MIN))
        });
        if should_seal {
            self.start_segment()?;
        }
        Ok(should_seal)
    }

    /// Returns the segments whose files contain anything other than live chunks, after sealing the
    /// newest segment if it is one of them.
    pub(super) fn seal_segments_with_garbage(&mut self) -> Result<Vec<SegmentNumber>, StoreError> {
        self.recover()?;
        let mut segments = Vec::new();
        for (number, used) in self.index.segments() {
            // The file size includes the remains of a failed append, which the index omits.
            let Some(path) = self.index.path(number) else {
                continue;
            };
            let bytes = fs::metadata(&path)
                .map_err(|error| store_error(&path, &error))?
                .len();
            if bytes > SegmentHeader::BYTES as u64 + used.record_bytes() {
                segments.push(number);
            }
        }
        self.seal(segments)
    }

    /// Starts a new segment if `segments`, which is sorted, includes the newest segment.
    pub(super) fn seal(&mut self, segments: Vec<SegmentNumber>) -> Result<Vec<SegmentNumber>, StoreError> {
        self.recover()?;
        if segments.last() == Some(&self.newest) {
            self.start_segment()?;
        }
        Ok(segments)
    }

    /// Locates the segments again if a directory or the set of disks has changed. Returns whether
    /// any segment has been lost since the last scan.
    pub(super) fn rescan(&mut self) -> Result<bool, StoreError> {
        let index = Arc::clone(&self.index);
        let directories: Vec<_> = index
            .disks
            .readable()
            .into_iter()
            .map(|disk| {
                let directory = index.directory(&disk);
                let modified = fs::metadata(&directory).and_then(|found| found.modified());
                (directory, modified.ok())
            })
            .collect();
        if directories == self.scanned {
            return Ok(false);
        }
        self.recover()?;
        self.newest = self.newest.max(recovery::scan(&index)?);
        self.scanned = directories;
        let lost = index.lost_segments();
        self.segment
            .take_if(|segment| segment.number != self.newest || lost.contains(&segment.number));
        let has_lost = !lost.is_subset(&self.lost);
        self.lost = lost;
        Ok(has_lost)
    }

    fn start_segment(&mut self) -> Result<(), StoreError> {
        let index = &self.index;
        let mut number = SegmentNumber(self.newest.0 + 1);
        let selected = index
            .disks
            .select(Tier::Hot, limits::CHUNK_BATCH_BYTES_MAX as u64, number.0.into());
        let disk = selected.or_else(|_| index.disks.emptiest())?;
        // A disk that has just returned can have segments that no scan has found yet.
        while fs::metadata(segment::path(&index.directory(&disk), number))
            .is_ok_and(|file| file.len() > SegmentHeader::BYTES as u64)
        {
            number.0 += 1;
        }
        let segment = OpenSegment::create(Arc::clone(&disk), &index.directory(&disk), number)
            .map_err(|error| disk.on_write_error(&error))?;
        index.set_disk(number, disk);
        let mut changes = self.index.batch();
        changes.segment(number).end = segment.end();
        // Synced, so that crash recovery has to scan at most one segment.
        changes.write(Durability::Synced)?;
        self.newest = number;
        self.segment = Some(segment);
        Ok(())
    }

    /// Implements [`ChunkStore::remove`](atoll_runtime::env::ChunkStore::remove).
    pub(super) fn remove(
        &mut self,
        ids: &[ChunkId],
        idle: Duration,
        is_used: &IsUsed,
    ) -> Result<u64, StoreError> {
        self.recover()?;
        self.removing = self.pins.begin_removal(ids);
        let removed = self.remove_candidates(idle, is_used);
        self.recover()?;
        removed
    }

    fn remove_candidates(&self, idle: Duration, is_used: &IsUsed) -> Result<u64, StoreError> {
        let mut changes = self.index.batch();
        let mut removed = 0;
        for id in &self.removing {
            let Some(location) = changes.location(id)? else {
                continue;
            };
            if self.clock.is_idle(location.put_at, idle) && !is_used(id)? {
                changes.remove(*id, location);
                removed += 1;
            }
        }
        changes.write(Durability::Deferred)?;
        Ok(removed)
    }

    /// Makes all index updates durable, so that no crash revives an entry for a record that is
    /// about to be destroyed.
    fn sync_index(&self, number: SegmentNumber) -> Result<(), StoreError> {
        let mut changes = self.index.batch();
        changes.segment(number);
        changes.write(Durability::Synced)
    }

    /// Truncates a sealed segment before `tail`, its last chunks in the store's `generation`.
    /// Returns `false` and keeps the file if any of them has not been moved.
    pub(super) fn truncate_segment(&mut self, tail: &[Located], generation: u64) -> Result<bool, StoreError> {
        self.recover()?;
        let index = &self.index;
        let Some(&(_, ChunkLocation { segment, offset, .. })) = tail.first() else {
            return Ok(false);
        };
        // A concurrent compaction may have truncated or deleted the file.
        let is_longer = index
            .segments()
            .get(&segment)
            .is_some_and(|used| used.end > offset);
        let Some(path) = index
            .path(segment)
            .filter(|_| is_longer && segment != self.newest)
        else {
            return Ok(false);
        };
        for (id, _) in tail {
            if index
                .location(id)?
                .is_some_and(|location| location.segment == segment)
            {
                return Ok(false);
            }
        }
        self.sync_index(segment)?;
        // Reopening the store may have undone moves and removals.
        if self.store().generation() != generation {
            return Ok(false);
        }
        let truncate = || {
            let file = fs::File::options().write(true).open(&path)?;
            file.set_len(offset)?;
            file.sync_all()
        };
        truncate().map_err(|error| store_error(&path, &error))?;
        let mut changes = index.batch();
        changes.segment(segment).end = offset;
        changes.write(Durability::Deferred)?;
        Ok(true)
    }

    /// Overwrites all records of a sealed segment with zeros, except for its live chunks. `live`
    /// lists those chunks in disk order.
    pub(super) fn wipe_segment(&mut self, number: SegmentNumber, live: &[Located]) -> Result<(), StoreError> {
        self.recover()?;
        let index = &self.index;
        let Some((path, used)) = index.path(number).zip(index.segments().get(&number).copied()) else {
            return Ok(());
        };
        self.sync_index(number)?;
        let mut kept = Vec::new();
        for &(
            id,
            ChunkLocation {
                offset, size, put_at, ..
            },
        ) in live
        {
            if index
                .location(&id)?
                .is_some_and(|location| location.segment == number)
            {
                let header = RecordHeader {
                    id,
                    put_at,
                    size: Some(size),
                };
                kept.push((offset, offset + header.record_bytes(used.is_encrypted)));
            }
        }
        if kept.len() as u64 != used.chunks || Some(self.store().generation()) != self.generation {
            let detail = "the segment changed while it was being rewritten".to_owned();
            return Err(StoreError::Engine { path, detail });
        }
        let wipe = || {
            let mut file = fs::File::options().write(true).open(&path)?;
            let len = file.metadata()?.len();
            let mut gap = SegmentHeader::BYTES as u64;
            for (start, end) in kept.into_iter().chain([(len, len)]) {
                file.seek(SeekFrom::Start(gap))?;
                io::copy(
                    &mut io::repeat(0).take(start.min(len).saturating_sub(gap)),
                    &mut file,
                )?;
                gap = end;
            }
            file.sync_all()
        };
        wipe().map_err(|error| store_error(&path, &error))
    }

    /// Moves a sealed segment off a draining disk unchanged. After a crash, recovery adopts the
    /// second copy under a new number.
    pub(super) fn evacuate_segment(&self, number: SegmentNumber) -> Result<bool, StoreError> {
        let index = &self.index;
        let is_open = self.segment.as_ref().is_some_and(|open| open.number == number);
        let Some(source) = index
            .disk_of(number)
            .filter(|disk| disk.is_draining() && !is_open)
        else {
            return Ok(false);
        };
        let from = segment::path(&index.directory(&source), number);
        let metadata = fs::metadata(&from).map_err(|error| store_error(&from, &error))?;
        let target = index.disks.select(Tier::Hot, metadata.len(), number.0.into())?;
        segment::copy(&from, &target, &index.directory(&target), number)
            .map_err(|error| store_error(&target.path, &error))?;
        index.set_disk(number, target);
        fs::remove_file(&from).map_err(|error| source.on_write_error(&error))?;
        Ok(true)
    }

    /// Deletes a sealed segment if it has no live chunks. Returns the number of bytes freed.
    pub(super) fn remove_segment(&mut self, number: SegmentNumber) -> Result<u64, StoreError> {
        self.recover()?;
        let used = self.index.segments().get(&number).copied();
        if number == self.newest || used.is_none_or(|used| used.chunks > 0) {
            return Ok(0);
        }
        let path = self.index.path(number);
        let metadata = path.as_ref().and_then(|path| fs::metadata(path).ok());
        let bytes = metadata.map_or(used.unwrap_or_default().end, |metadata| metadata.len());
        self.index.remove_segment(number, bytes)?;
        self.reader.on_segment_removed(number);
        let Some(path) = path else { return Ok(0) };
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(store_error(&path, &error)),
            _ => self.index.on_file_deleted(number, bytes).map(|()| bytes),
        }
    }
}

/// Returns the header of the record to append for `put`. If the chunk is already stored, the record
/// holds only the new put time instead of the chunk data. Returns `None` for a compaction move
/// whose chunk is no longer at the source location.
fn header_for(
    put: &Put,
    changes: &IndexBatch<'_>,
    reader: &SegmentReader,
    now: WallTime,
) -> Result<Option<RecordHeader>, StoreError> {
    let size = ChunkSize {
        len: put.len,
        stored_len: u32::try_from(put.bytes.len()).expect("chunks are at most one megabyte"),
    };
    let location = changes.location(&put.id)?;
    let header = |put_at: WallTime, size: Option<ChunkSize>| {
        Some(RecordHeader {
            id: put.id,
            put_at,
            size,
        })
    };
    let start = |location: &ChunkLocation| (location.segment, location.offset);
    Ok(match (&put.moved_from, &location) {
        (None, Some(location)) if !reader.is_corrupt(location) => header(now, None),
        (None, _) => header(now, Some(size)),
        (Some(from), Some(location)) if start(from) == start(location) => header(location.put_at, Some(size)),
        (Some(_), _) => None,
    })
}
