//! The single thread that updates the index of the segments. It serializes all puts, removals and
//! moves of a chunk.
//!
//! A chunk is durable in its segment before it is indexed, and is indexed before the put is
//! acknowledged.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use atoll_core::format::{ChunkLocation, RecordHeader, SegmentHeader, SegmentNumber};
use atoll_core::model::objects::Tier;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::store::{Durability, Store, StoreError};
use atoll_runtime::env::{ChunkPins, IsUsed};

use super::appender::{Appender, FileOutcome, complete};
use super::index::Index;
use super::put_clock::PutClock;
use super::queue::{ChunkWriteQueue, WorkItem};
use super::reader::SegmentReader;
use super::segment;
use super::{Located, recovery};
use crate::disks::store_error;

/// Sets the threshold for sealing the newest segment before it is full. Compacting the segment must
/// free at least `1 / EARLY_SEAL_DIVISOR` of the size of a full segment.
const EARLY_SEAL_DIVISOR: u64 = 16;

/// Minimum garbage for which a nearly empty segment is sealed.
const NEARLY_EMPTY_BYTES_MIN: u64 = 1024 * 1024;

/// Interval between checks for batches that have timed out, while any batch is in flight.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of periodic checks between two attempts to complete a scan.
const CHECKS_PER_REPEATED_SCAN_MAX: u64 = 32;

pub(super) struct SegmentWriter {
    pub(super) index: Arc<Index>,
    pub(super) reader: Arc<SegmentReader>,
    pub(super) pins: Arc<ChunkPins>,
    pub(super) queue: Arc<ChunkWriteQueue>,
    pub(super) clock: PutClock,
    pub(super) appender: Appender,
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
    /// The newest segment at the last scan. A directory can be created and deleted between two scans.
    pub(super) scanned_newest: SegmentNumber,
    /// The error that left the last scan incomplete. It can be transient, so the scan is repeated.
    pub(super) scan_failure: Option<StoreError>,
    /// Number of calls of [`Self::rescan`] without a change on the disks since `scan_failure` was set.
    pub(super) checks_since_failure: u64,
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
            self.appender.idle.clear();
            self.scanned.clear();
        }
        self.has_started = true;
        loop {
            self.dispatch();
            let timeout = (!self.appender.in_flight.is_empty()).then_some(TIMEOUT_CHECK_INTERVAL);
            match self.queue.wait(timeout) {
                Some(WorkItem::Task(task)) => {
                    while !self.appender.in_flight.is_empty() {
                        self.wait_for_outcome();
                    }
                    let _in_flight = self.appender.operations.start();
                    task(self);
                }
                Some(WorkItem::Puts(puts)) => self.appender.pending.extend(puts),
                Some(WorkItem::Outcome(number, outcome)) => self.on_outcome(number, outcome),
                Some(WorkItem::Timeout) => {}
                // An abandoned append must end before another writer can open its segment.
                None if self.appender.in_flight.is_empty() && self.appender.abandoned.is_empty() => return,
                None => self.wait_for_outcome(),
            }
        }
    }

    fn store(&self) -> &dyn Store {
        self.index.store()
    }

    /// Starts batches until no put is pending or no suitable disk is idle.
    fn dispatch(&mut self) {
        self.appender.abandon_overdue(Instant::now());
        while !self.appender.pending.is_empty() {
            let _in_flight = self.appender.operations.start();
            if let Err(error) = self.recover() {
                complete(self.appender.pending.drain(..), &Err(error));
            } else if !self.appender.dispatch() {
                return;
            }
        }
    }

    fn wait_for_outcome(&mut self) {
        match self.queue.wait_for_outcome(TIMEOUT_CHECK_INTERVAL) {
            Some((number, outcome)) => self.on_outcome(number, outcome),
            None => self.appender.abandon_overdue(Instant::now()),
        }
    }

    fn on_outcome(&mut self, number: SegmentNumber, outcome: FileOutcome) {
        if let Some(batch) = self.appender.take_in_flight(number) {
            let ready = self.recover();
            self.appender.finish(batch, outcome, ready);
        }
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

    /// Seals the newest segment if most of its space is unused. Returns `true` if the segment was
    /// sealed.
    ///
    /// The newest segment is never compacted. Without early sealing, an idle node would never
    /// reclaim the unused space in that segment.
    pub(super) fn seal_segment_if_mostly_unused(&mut self) -> Result<bool, StoreError> {
        self.recover()?;
        let used = self.index.segment(self.appender.newest);
        let should_seal = used.is_some_and(|used| {
            let unused = used.end.saturating_sub(used.record_bytes());
            let threshold = self.appender.segment_bytes / EARLY_SEAL_DIVISOR;
            // A segment whose chunks have all been packed is nearly free to compact.
            let is_nearly_empty = used.record_bytes() * EARLY_SEAL_DIVISOR < unused;
            (used.is_mostly_unused() && unused >= threshold)
                || (is_nearly_empty && unused >= threshold.min(NEARLY_EMPTY_BYTES_MIN))
        });
        if should_seal {
            self.appender.seal(vec![self.appender.newest])?;
        }
        Ok(should_seal)
    }

    /// Returns the segments whose files contain anything other than live chunks, after sealing
    /// them.
    pub(super) fn seal_segments_with_garbage(&mut self) -> Result<Vec<SegmentNumber>, StoreError> {
        self.recover()?;
        // A segment that the scan has skipped can contain removed chunks.
        self.check_scan()?;
        // An abandoned append could still write a removed chunk.
        if let Some((_, disk)) = self
            .appender
            .abandoned
            .iter()
            .find(|(_, disk)| disk.is_readable())
        {
            return Err(store_error(&disk.path, &ErrorKind::TimedOut.into()));
        }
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

    /// Stops appending to `segments`, and returns the segments that are now sealed.
    pub(super) fn seal(&mut self, segments: Vec<SegmentNumber>) -> Result<Vec<SegmentNumber>, StoreError> {
        self.recover()?;
        self.appender.seal(segments)
    }

    /// Locates the segments again if a directory or the set of disks has changed. Returns whether
    /// any segment has been lost since the last scan.
    pub(super) fn rescan(&mut self) -> Result<bool, StoreError> {
        // An open file would keep a failed volume from being unmounted.
        self.appender.idle.retain(|open| open.disk.is_writable());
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
        let is_unchanged = directories == self.scanned && self.appender.newest == self.scanned_newest;
        if is_unchanged && !self.should_repeat_scan() {
            return Ok(false);
        }
        self.recover()?;
        let scanned = recovery::scan(&index)?;
        self.appender.newest = self.appender.newest.max(scanned.newest);
        self.scanned = directories;
        self.scan_failure = scanned.failure;
        self.scanned_newest = self.appender.newest;
        let lost = index.lost_segments();
        self.appender.idle.retain(|open| !lost.contains(&open.number));
        let has_lost = !lost.is_subset(&self.lost);
        self.lost = lost;
        Ok(has_lost)
    }

    /// Returns whether to repeat an incomplete scan. Backs off, because a bad sector can stall the
    /// writes to all disks for seconds.
    fn should_repeat_scan(&mut self) -> bool {
        if self.scan_failure.is_none() {
            self.checks_since_failure = 0;
            return false;
        }
        self.checks_since_failure += 1;
        let checks = self.checks_since_failure;
        checks.is_power_of_two() || checks.is_multiple_of(CHECKS_PER_REPEATED_SCAN_MAX)
    }

    /// Fails if the last scan was incomplete.
    pub(super) fn check_scan(&self) -> Result<(), StoreError> {
        self.scan_failure.clone().map_or(Ok(()), Err)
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
        let is_longer = index.segment(segment).is_some_and(|used| used.end > offset);
        let Some(path) = index
            .path(segment)
            .filter(|_| is_longer && self.appender.is_sealed(segment))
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
        let Some((path, used)) = index.path(number).zip(index.segment(number)) else {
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
        let is_open = self.appender.is_open(number);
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
        let used = self.index.segment(number);
        if !self.appender.is_sealed(number) || used.is_none_or(|used| used.chunks > 0) {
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
