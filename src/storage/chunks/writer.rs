//! The single thread that appends to segments and updates their index. It serializes all puts,
//! removals and moves of a chunk.
//!
//! A chunk is durable in its segment before it is indexed, and is indexed before the put is
//! acknowledged.

use std::fs;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::index::IndexBatch;
use super::put_clock::PutClock;
use super::queue::{Put, Queue, WorkItem};
use super::reader::Reader;
use super::segment::{self, OpenSegment};
use crate::model::hlc::WallTime;
use crate::model::object::ChunkId;
use crate::ports::chunks::{ChunkPins, IsUsed};
use crate::ports::store::{Durability, Store, StoreError};
use crate::wire::chunks::{ChunkLocation, RecordHeader, SegmentHeader, SegmentNumber};

/// Sets the threshold for sealing the newest segment before it is full. Compacting the segment must
/// free at least `1 / EARLY_SEAL_DIVISOR` of the size of a full segment.
const EARLY_SEAL_DIVISOR: u64 = 16;

pub(super) struct Writer {
    pub(super) reader: Arc<Reader>,
    pub(super) pins: Arc<ChunkPins>,
    pub(super) queue: Arc<Queue>,
    pub(super) clock: PutClock,
    /// The segment being appended to. `None` until the first append.
    pub(super) segment: Option<OpenSegment>,
    /// The highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// Segment size at which a new segment is started.
    pub(super) segment_bytes: u64,
    /// The store's generation when the index was last loaded. A different generation means that the
    /// store has been reopened since.
    pub(super) generation: u64,
    /// Chunks selected for the most recent removal. Some of them may already have been deleted.
    pub(super) removing: Vec<ChunkId>,
}

impl Drop for Writer {
    /// Closes the queue and fails all queued work when the writer thread exits, including after a
    /// panic.
    fn drop(&mut self) {
        self.queue.abandon();
    }
}

impl Writer {
    pub(super) fn run(mut self) {
        while let Some(work) = self.queue.wait() {
            match work {
                WorkItem::Task(task) => task(&mut self),
                WorkItem::Puts(puts) => self.put(puts),
            }
        }
    }

    fn store(&self) -> &dyn Store {
        self.reader.index.store()
    }

    fn store_error(&self, error: &io::Error) -> StoreError {
        segment::store_error(self.reader.dir(), error)
    }

    fn put(&mut self, puts: Vec<Put>) {
        let (started, count) = (Instant::now(), puts.len());
        let new_bytes = puts.iter().filter(|put| put.moved_from.is_none());
        let new_bytes = new_bytes.map(|put| put.bytes.len() as u64).sum();
        let ready = self.recover();
        let space_check = ready
            .clone()
            .and_then(|()| self.store().check_writable(new_bytes));
        // Moves are accepted even on a full disk, because compaction frees space.
        let is_accepted = |put: &Put| space_check.is_ok() || (ready.is_ok() && put.moved_from.is_some());
        let (accepted, rejected): (Vec<_>, Vec<_>) = puts.into_iter().partition(is_accepted);
        let written = self.write(&accepted);
        self.queue.on_batch_written(count, started.elapsed());
        // The receivers may have been dropped.
        for put in accepted {
            let _ = put.done.send(written.clone());
        }
        for put in rejected {
            let _ = put.done.send(space_check.clone());
        }
    }

    fn write(&mut self, puts: &[Put]) -> Result<(), StoreError> {
        if puts.is_empty() {
            return Ok(());
        }
        self.start_segment_if_full()?;
        let now = self.clock.now();
        let segment = self.segment.as_mut().expect("a segment was opened above");
        let (mut changes, mut records) = (self.reader.index.batch(), Vec::new());
        let (mut end, cipher) = (segment.end(), self.reader.index.cipher.as_deref());
        for put in puts {
            let Some(header) = header_for(put, &changes, &self.reader, now)? else {
                continue;
            };
            changes.add(segment.number, end, &header)?;
            end += header.record_bytes(cipher.is_some());
            let bytes = header.len.map_or_else(Bytes::new, |_| put.bytes.clone());
            records.push((header, bytes));
        }
        if records.is_empty() {
            return Ok(());
        }
        let appended = segment.append(&records, cipher);
        appended.map_err(|error| self.store_error(&error))?;
        changes.write(Durability::Deferred)
    }

    /// Recovers the store if an index write has failed. The outcome of such a write is unknown
    /// until the store is reopened, so the segment usage is reloaded after a reopen. Also finishes
    /// any pending chunk removal.
    fn recover(&mut self) -> Result<(), StoreError> {
        let generation = self.store().recover()?;
        if generation != self.generation {
            self.reader.index.reload()?;
            self.generation = generation;
        }
        self.pins.end_removal(&std::mem::take(&mut self.removing));
        Ok(())
    }

    fn start_segment_if_full(&mut self) -> Result<(), StoreError> {
        // `<`: a segment that is exactly at the limit is full.
        let has_room = |segment: &OpenSegment| segment.end() < self.segment_bytes;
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
        let used = self.reader.index.segments().get(&self.newest).copied();
        let should_seal = used.is_some_and(|used| {
            let unused = used.end.saturating_sub(used.record_bytes());
            used.is_mostly_unused() && unused >= self.segment_bytes / EARLY_SEAL_DIVISOR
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
        for (number, used) in self.reader.index.segments() {
            // The file size includes the remains of a failed append, which the index omits.
            let metadata = fs::metadata(segment::path(self.reader.dir(), number));
            let bytes = metadata.map_err(|error| self.store_error(&error))?.len();
            if bytes > SegmentHeader::BYTES as u64 + used.record_bytes() {
                segments.push(number);
            }
        }
        if segments.last() == Some(&self.newest) {
            self.start_segment()?;
        }
        Ok(segments)
    }

    /// Returns the segments that are not encrypted yet, after sealing the newest segment if it
    /// is one of them.
    pub(super) fn seal_unencrypted_segments(&mut self) -> Result<Vec<SegmentNumber>, StoreError> {
        self.recover()?;
        let segments = self.reader.index.awaiting_encryption().into_iter();
        let segments: Vec<_> = segments.map(|(number, _)| number).collect();
        if segments.last() == Some(&self.newest) {
            self.start_segment()?;
        }
        Ok(segments)
    }

    fn start_segment(&mut self) -> Result<(), StoreError> {
        let number = SegmentNumber(self.newest.0 + 1);
        let segment = OpenSegment::create(self.reader.dir(), number);
        let segment = segment.map_err(|error| self.store_error(&error))?;
        let mut changes = self.reader.index.batch();
        changes.segment(number).end = segment.end();
        // Synced, so that crash recovery has to scan at most one segment.
        changes.write(Durability::Synced)?;
        self.newest = number;
        self.segment = Some(segment);
        Ok(())
    }

    /// Implements [`ChunkStore::remove`](crate::ports::chunks::ChunkStore::remove).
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
        let (mut changes, mut removed) = (self.reader.index.batch(), 0);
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

    /// Deletes a sealed segment if it has no live chunks. Returns the number of bytes freed.
    pub(super) fn remove_segment(&mut self, number: SegmentNumber) -> Result<u64, StoreError> {
        self.recover()?;
        let used = self.reader.index.segments().get(&number).copied();
        if number == self.newest || used.is_none_or(|used| used.chunks > 0) {
            return Ok(0);
        }
        self.reader.index.remove_segment(number)?;
        self.reader.on_segment_removed(number);
        let path = segment::path(self.reader.dir(), number);
        let bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.store_error(&error)),
            _ => Ok(bytes),
        }
    }
}

/// Returns the header of the record to append for `put`. If the chunk is already stored, the record
/// holds only the new put time instead of the chunk data. Returns `None` for a compaction move
/// whose chunk is no longer at the source location.
fn header_for(
    put: &Put,
    changes: &IndexBatch<'_>,
    reader: &Reader,
    now: WallTime,
) -> Result<Option<RecordHeader>, StoreError> {
    let len = u32::try_from(put.bytes.len()).expect("chunks are at most one megabyte");
    let location = changes.location(&put.id)?;
    let header = |put_at: WallTime, len: Option<u32>| {
        Some(RecordHeader {
            id: put.id,
            put_at,
            len,
        })
    };
    let start = |location: &ChunkLocation| (location.segment, location.offset);
    Ok(match (&put.moved_from, &location) {
        (None, Some(location)) if !reader.is_corrupt(location) => header(now, None),
        (None, _) => header(now, Some(len)),
        (Some(from), Some(location)) if start(from) == start(location) => header(location.put_at, Some(len)),
        (Some(_), _) => None,
    })
}
