//! Distributes puts over the disks, with one open segment per disk (decision 0151).
//!
//! The writer thread plans and indexes every batch. Only the file operations run on other threads,
//! at most one per disk. A disk receives its next batch when it is idle, so a slow disk receives
//! less data and does not delay the other disks.
//!
//! A plan stays valid until its batch is indexed, for two reasons: a chunk is in at most one batch
//! at a time, and the writer runs no task while a batch is in flight.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::io::{self, ErrorKind};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_core::format::{ChunkLocation, ChunkSize, RecordHeader, SegmentHeader, SegmentNumber};
use atoll_core::model::limits;
use atoll_core::model::objects::Tier;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, StoreError};
use bytes::Bytes;

use super::index::{Index, IndexBatch};
use super::put_clock::PutClock;
use super::queue::{ChunkWriteQueue, Put};
use super::reader::SegmentReader;
use super::segment::{self, OpenSegment};
use super::stalls::{DiskOperationGuard, DiskOperations};
use crate::disks::{DataDisk, store_error};

/// Time after which a batch is repeated on another disk. Shorter than the time after which the
/// whole chunk store counts as stalled.
pub(super) const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);

/// A blocking operation on a segment file.
type FileOperation = Box<dyn FnOnce() -> FileOutcome + Send>;

/// The result of creating a segment file or appending to it.
pub(super) struct FileOutcome {
    /// The segment, unless it is unusable.
    segment: Option<OpenSegment>,
    result: io::Result<()>,
}

impl From<io::Result<OpenSegment>> for FileOutcome {
    fn from(opened: io::Result<OpenSegment>) -> Self {
        let (segment, result) = match opened {
            Ok(segment) => (Some(segment), Ok(())),
            Err(error) => (None, Err(error)),
        };
        Self { segment, result }
    }
}

/// The effect of a batch's file operation.
enum Plan {
    /// Creates the segment. The puts are dispatched again afterward.
    Create,
    /// Appends records at the given offsets.
    Append(Vec<(u64, RecordHeader)>),
}

/// Puts that wait for one file operation.
pub(super) struct Batch {
    disk: Arc<DataDisk>,
    segment: SegmentNumber,
    plan: Plan,
    puts: Vec<Put>,
    ids: BTreeSet<ChunkId>,
    started_at: Instant,
    _operation: DiskOperationGuard,
}

/// Appends puts to the open segments, and indexes them once they are durable.
pub(super) struct Appender {
    pub(super) index: Arc<Index>,
    pub(super) reader: Arc<SegmentReader>,
    pub(super) queue: Arc<ChunkWriteQueue>,
    pub(super) operations: Arc<DiskOperations>,
    pub(super) clock: PutClock,
    /// Segment size at which a new segment is started.
    pub(super) segment_bytes: u64,
    /// The highest segment number in use. That segment is never deleted, so no number is reused.
    pub(super) newest: SegmentNumber,
    /// The open segments of the idle disks.
    pub(super) idle: Vec<OpenSegment>,
    /// Puts that wait for a disk. Their permits bound the length.
    pub(super) pending: VecDeque<Put>,
    pub(super) in_flight: Vec<Batch>,
    /// File operations that have timed out and are still running. Their results are ignored.
    pub(super) abandoned: Vec<(SegmentNumber, Arc<DataDisk>)>,
    /// Number of disk selections so far, which seeds the next selection.
    pub(super) selections: u64,
}

impl Appender {
    /// Returns whether the file of a segment may still grow.
    pub(super) fn is_open(&self, number: SegmentNumber) -> bool {
        self.idle.iter().any(|open| open.number == number) || self.busy_segments().any(|busy| busy == number)
    }

    /// Returns whether a segment may be truncated or deleted.
    pub(super) fn is_sealed(&self, number: SegmentNumber) -> bool {
        number != self.newest && !self.is_open(number)
    }

    fn busy_segments(&self) -> impl Iterator<Item = SegmentNumber> {
        let abandoned = self.abandoned.iter().map(|(number, _)| *number);
        self.in_flight.iter().map(|batch| batch.segment).chain(abandoned)
    }

    fn is_busy(&self, disk: &Arc<DataDisk>) -> bool {
        self.in_flight.iter().any(|batch| Arc::ptr_eq(&batch.disk, disk))
    }

    /// Returns the disks that accept writes. Hot disks come first, in a pseudorandom order that is
    /// weighted by free space.
    fn usable_disks(&mut self) -> Vec<Arc<DataDisk>> {
        self.selections += 1;
        let mut disks = self.index.disks.ranked(self.selections);
        let is_hung = |disk: &Arc<DataDisk>| self.abandoned.iter().any(|(_, hung)| Arc::ptr_eq(hung, disk));
        disks.retain(|disk| disk.is_writable() && !is_hung(disk));
        disks.sort_by_cached_key(|disk| disk.class() != Tier::Hot);
        disks
    }

    /// Selects an idle disk with room for `bytes`. Returns `None` if the caller must wait for a busy
    /// disk. Uses a disk of another class only if no hot disk has room.
    fn select(&self, disks: &[Arc<DataDisk>], bytes: u64) -> Result<Option<Arc<DataDisk>>, StoreError> {
        let mut busy_class = None;
        let mut full = None;
        for disk in disks {
            if busy_class.is_some_and(|class| class != disk.class()) {
                break;
            }
            if self.is_busy(disk) {
                busy_class = Some(disk.class());
            } else if self.index.disks.is_data_directory() {
                // The store guards the reserve of the data directory.
                return Ok(Some(Arc::clone(disk)));
            } else if let Err(error) = disk.check_space(bytes) {
                full = Some(error);
            } else {
                return Ok(Some(Arc::clone(disk)));
            }
        }
        if busy_class.is_some() {
            return Ok(None);
        }
        Err(full.unwrap_or_else(|| self.index.disks.no_writable_disk()))
    }

    /// Starts or rejects one batch. Returns `false` if all pending puts must wait for a batch that
    /// is in flight.
    pub(super) fn dispatch(&mut self) -> bool {
        let disks = self.usable_disks();
        if !disks.is_empty() && disks.iter().all(|disk| self.is_busy(disk)) {
            return false;
        }
        let is_preferred = |disk: &&Arc<DataDisk>| disk.class() == disks[0].class();
        let mut puts = self.take_batch(disks.iter().filter(is_preferred).count());
        if puts.is_empty() {
            return false;
        }
        // With other disks, only the index entries are written to the data directory.
        let store_bytes = if self.index.disks.is_data_directory() {
            total_bytes(puts.iter().filter(|put| put.moved_from.is_none()))
        } else {
            1
        };
        if let Err(error) = self.index.store().check_writable(store_bytes) {
            puts = reject_uploads(puts, error);
        }
        let disk = match self.select(&disks, total_bytes(&puts)) {
            Ok(Some(disk)) => disk,
            Ok(None) => {
                self.requeue(puts);
                return false;
            }
            Err(error) => {
                let Some(disk) = emptiest(&disks) else {
                    complete(puts, &Err(error));
                    return true;
                };
                puts = reject_uploads(puts, error);
                disk
            }
        };
        if let Some((batch, operation)) = self.prepare(disk, puts) {
            if disks.len() == 1 && self.in_flight.is_empty() {
                self.run_inline(batch, operation);
            } else {
                self.spawn(batch, operation);
            }
        }
        true
    }

    /// Takes one disk's share of the pending puts. Skips the chunks that are in flight.
    fn take_batch(&mut self, disks: usize) -> Vec<Put> {
        let in_flight = total_bytes(self.in_flight.iter().flat_map(|batch| &batch.puts));
        let pending = total_bytes(self.pending.iter().take(limits::CHUNK_BATCH_MAX));
        let mut room = (in_flight + pending).div_ceil(disks.max(1) as u64).clamp(
            limits::CHUNK_BYTES_MAX as u64,
            limits::CHUNK_BATCH_BYTES_MAX as u64,
        );
        let mut puts = Vec::new();
        let mut skipped = Vec::new();
        while let Some(put) = self.pending.pop_front() {
            let bytes = put.bytes.len() as u64;
            if bytes > room || puts.len() == limits::CHUNK_BATCH_MAX {
                skipped.push(put);
                break;
            }
            if self.in_flight.iter().any(|batch| batch.ids.contains(&put.id)) {
                skipped.push(put);
            } else {
                room -= bytes;
                puts.push(put);
            }
        }
        self.requeue(skipped);
        puts
    }

    fn requeue(&mut self, puts: Vec<Put>) {
        for put in puts.into_iter().rev() {
            self.pending.push_front(put);
        }
    }

    /// Plans the next file operation for `puts`. Completes the puts if they need none.
    fn prepare(&mut self, disk: Arc<DataDisk>, puts: Vec<Put>) -> Option<(Batch, FileOperation)> {
        if puts.is_empty() {
            return None;
        }
        // `<`: a segment that is exactly at the limit is full.
        self.idle
            .retain(|open| open.end() < self.segment_bytes && open.disk.is_writable());
        let position = self.idle.iter().position(|open| Arc::ptr_eq(&open.disk, &disk));
        let (segment, plan, operation) = match position {
            None => {
                let number = self.next_number(&disk);
                let directory = self.index.directory(&disk);
                let disk = Arc::clone(&disk);
                let create: FileOperation =
                    Box::new(move || OpenSegment::create(disk, &directory, number).into());
                (number, Plan::Create, create)
            }
            Some(position) => {
                let mut records = Vec::new();
                let planned = match self.plan_records(&self.idle[position], &puts, &mut records) {
                    Ok(planned) if !planned.is_empty() => planned,
                    result => {
                        complete(puts, &result.map(drop));
                        return None;
                    }
                };
                let mut open = self.idle.swap_remove(position);
                let number = open.number;
                let cipher = self.index.cipher.clone();
                let append: FileOperation = Box::new(move || FileOutcome {
                    result: open.append(&records, cipher.as_deref()),
                    segment: Some(open),
                });
                (number, Plan::Append(planned), append)
            }
        };
        let batch = Batch {
            disk,
            segment,
            plan,
            ids: puts.iter().map(|put| put.id).collect(),
            puts,
            started_at: Instant::now(),
            _operation: self.operations.start(),
        };
        Some((batch, operation))
    }

    /// Adds the records for `puts` to `records`, and returns their offsets and headers.
    fn plan_records(
        &self,
        segment: &OpenSegment,
        puts: &[Put],
        records: &mut Vec<(RecordHeader, Bytes)>,
    ) -> Result<Vec<(u64, RecordHeader)>, StoreError> {
        let now = self.clock.now();
        // Detects duplicates within the batch. Never written, because other batches may finish first.
        let mut changes = self.index.batch();
        let mut planned = Vec::new();
        let mut end = segment.end();
        for put in puts {
            let Some(header) = header_for(put, &changes, &self.reader, now)? else {
                continue;
            };
            changes.add(segment.number, end, &header)?;
            planned.push((end, header));
            end += header.record_bytes(self.index.cipher().is_some());
            records.push((header, header.size.map_or_else(Bytes::new, |_| put.bytes.clone())));
        }
        Ok(planned)
    }

    /// Runs a batch on the writer thread, which saves a node with one disk two context switches.
    fn run_inline(&mut self, batch: Batch, operation: FileOperation) {
        let outcome = operation();
        if matches!(batch.plan, Plan::Append(_)) {
            self.queue
                .on_batch_written(batch.puts.len(), batch.started_at.elapsed());
        }
        self.finish(batch, outcome, Ok(()));
    }

    /// Runs a batch on a temporary thread, which costs little compared with an fsync.
    fn spawn(&mut self, batch: Batch, operation: FileOperation) {
        let number = batch.segment;
        let queue = Arc::clone(&self.queue);
        let thread = std::thread::Builder::new().name("chunk-append".to_owned());
        let spawned = thread.spawn(move || {
            let outcome = catch_unwind(AssertUnwindSafe(operation))
                .unwrap_or_else(|_| FileOutcome::from(Err(io::Error::other("the append panicked"))));
            queue.push_outcome(number, outcome);
        });
        match spawned {
            Ok(_) => self.in_flight.push(batch),
            Err(error) => complete(batch.puts, &Err(store_error(&batch.disk.path, &error))),
        }
    }

    /// Removes the batch whose file operation has ended. Returns `None` if it was abandoned.
    pub(super) fn take_in_flight(&mut self, number: SegmentNumber) -> Option<Batch> {
        for (_, disk) in self
            .abandoned
            .extract_if(.., |(abandoned, _)| *abandoned == number)
        {
            disk.on_hung_write_ended();
        }
        let position = self.in_flight.iter().position(|batch| batch.segment == number)?;
        Some(self.in_flight.remove(position))
    }

    /// Indexes and acknowledges a batch, or retries it on another disk. `ready` is the result of
    /// recovering the store.
    pub(super) fn finish(&mut self, batch: Batch, outcome: FileOutcome, ready: Result<(), StoreError>) {
        let Batch { disk, plan, puts, .. } = batch;
        let segment = match (outcome.result, outcome.segment) {
            (Ok(()), Some(segment)) if disk.is_readable() => segment,
            (Ok(()), _) => {
                let error = io::Error::other("the disk failed during the write");
                return self.retry(puts, store_error(&disk.path, &error));
            }
            // The file has been deleted, which is not the fault of the disk.
            (Err(error), Some(_)) if error.kind() == ErrorKind::NotFound => {
                return self.retry(puts, store_error(&disk.path, &error));
            }
            (Err(error), segment) => {
                let error = disk.on_write_error(&error);
                let Some(segment) = segment.filter(|_| disk.is_writable()) else {
                    return self.retry(puts, error);
                };
                self.idle.push(segment);
                return complete(puts, &Err(error));
            }
        };
        match plan {
            Plan::Create => match ready.and_then(|()| self.register(segment)) {
                Ok(()) => self.requeue(puts),
                failed => complete(puts, &failed),
            },
            Plan::Append(records) => {
                let indexed = ready.and_then(|()| self.index_records(segment.number, &records));
                self.idle.push(segment);
                complete(puts, &indexed);
            }
        }
    }

    fn index_records(
        &self,
        number: SegmentNumber,
        records: &[(u64, RecordHeader)],
    ) -> Result<(), StoreError> {
        let mut changes = self.index.batch();
        let mut durability = Durability::Deferred;
        for (offset, header) in records {
            if header.size.is_none() {
                if changes.location(&header.id)?.is_none() {
                    let error = io::Error::other("the chunk index was reopened during the write");
                    return Err(store_error(&self.index.data_root(), &error));
                }
                // Recovery replays segments by number, so it could reach this timestamp before the
                // record that holds the chunk.
                if number != self.newest {
                    durability = Durability::Synced;
                }
            }
            changes.add(number, *offset, header)?;
        }
        changes.write(durability)
    }

    /// Dispatches the puts of a failed batch again, up to once per disk.
    fn retry(&mut self, mut puts: Vec<Put>, error: StoreError) {
        let retries_max = self.index.disks.count();
        for put in &mut puts {
            put.retries += 1;
        }
        let (retried, failed): (Vec<_>, Vec<_>) =
            puts.into_iter().partition(|put| put.retries <= retries_max);
        self.requeue(retried);
        complete(failed, &Err(error));
    }

    /// Repeats a batch that has timed out, if another disk is idle or has been making progress. A
    /// put times out only once, so that a stall of all disks is reported promptly.
    pub(super) fn abandon_overdue(&mut self, now: Instant) {
        let is_overdue = |batch: &Batch| now >= batch.started_at + ABANDON_TIMEOUT;
        let is_first_timeout =
            |batch: &Batch| is_overdue(batch) && batch.puts.iter().all(|put| !put.has_timed_out);
        let Some(position) = self.in_flight.iter().position(is_first_timeout) else {
            return;
        };
        let mut alternatives = self.usable_disks();
        for batch in self.in_flight.iter().filter(|batch| is_overdue(batch)) {
            alternatives.retain(|disk| !Arc::ptr_eq(disk, &batch.disk));
        }
        if alternatives.is_empty() {
            return;
        }
        let mut batch = self.in_flight.remove(position);
        batch.disk.on_write_hung();
        for put in &mut batch.puts {
            put.has_timed_out = true;
        }
        self.abandoned.push((batch.segment, batch.disk));
        self.requeue(batch.puts);
    }

    fn next_number(&self, disk: &DataDisk) -> SegmentNumber {
        let highest = self.busy_segments().fold(self.newest, Ord::max);
        let mut number = SegmentNumber(highest.0 + 1);
        // A disk that has just returned can have segments that no scan has found yet.
        while fs::metadata(segment::path(&self.index.directory(disk), number))
            .is_ok_and(|file| file.len() > SegmentHeader::BYTES as u64)
        {
            number.0 += 1;
        }
        number
    }

    /// Adds a new segment to the index, and makes it the open segment of its disk.
    fn register(&mut self, segment: OpenSegment) -> Result<(), StoreError> {
        self.index.set_disk(segment.number, Arc::clone(&segment.disk));
        let mut changes = self.index.batch();
        changes.segment(segment.number).end = segment.end();
        // Synced, so that crash recovery has to scan at most one segment per disk.
        changes.write(Durability::Synced)?;
        self.newest = self.newest.max(segment.number);
        self.idle.retain(|open| !Arc::ptr_eq(&open.disk, &segment.disk));
        self.idle.push(segment);
        Ok(())
    }

    /// Stops appending to `segments`, and returns the segments that are now sealed. No batch may be
    /// in flight.
    pub(super) fn seal(
        &mut self,
        mut segments: Vec<SegmentNumber>,
    ) -> Result<Vec<SegmentNumber>, StoreError> {
        if segments.contains(&self.newest) {
            let disks = self.usable_disks();
            let selected = self.select(&disks, limits::CHUNK_BATCH_BYTES_MAX as u64);
            let disk = selected.ok().flatten().or_else(|| emptiest(&disks));
            let disk = disk.ok_or_else(|| self.index.disks.no_writable_disk())?;
            let number = self.next_number(&disk);
            let created = OpenSegment::create(Arc::clone(&disk), &self.index.directory(&disk), number);
            self.register(created.map_err(|error| disk.on_write_error(&error))?)?;
        }
        self.idle.retain(|open| !segments.contains(&open.number));
        segments.retain(|number| self.is_sealed(*number));
        Ok(segments)
    }
}

/// Returns the disk with the most free space, for writes that may use the reserve.
fn emptiest(disks: &[Arc<DataDisk>]) -> Option<Arc<DataDisk>> {
    disks.iter().max_by_key(|disk| disk.available_bytes()).cloned()
}

fn total_bytes<'a>(puts: impl IntoIterator<Item = &'a Put>) -> u64 {
    puts.into_iter().map(|put| put.bytes.len() as u64).sum()
}

/// Sends `result` to the callers of `puts`.
pub(super) fn complete(puts: impl IntoIterator<Item = Put>, result: &Result<(), StoreError>) {
    for put in puts {
        // The caller may have stopped waiting.
        let _ = put.done.send(result.clone());
    }
}

/// Fails the new chunks among `puts` and returns the moves. Moves are accepted even on a full disk,
/// because compaction frees space.
fn reject_uploads(puts: Vec<Put>, error: StoreError) -> Vec<Put> {
    let (moves, uploads): (Vec<_>, Vec<_>) = puts.into_iter().partition(|put| put.moved_from.is_some());
    complete(uploads, &Err(error));
    moves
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
