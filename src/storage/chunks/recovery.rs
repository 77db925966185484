//! Finds the segment files on the disks. After a crash, replays the tail of a segment into the
//! index and discards any torn write.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::index::Index;
use super::segment::{self, OpenSegment};
use crate::model::limits;
use crate::ports::store::{Durability, Store, StoreError};
use crate::storage::cipher::Cipher;
use crate::storage::disks::{Disk, Disks, store_error};
use crate::wire::chunks::{RecordHeader, SegmentHeader, SegmentNumber};

/// A chunk store whose index is up to date.
pub(super) struct Opened {
    pub(super) index: Index,
    /// Highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// The newest segment, if it can be appended to.
    pub(super) segment: Option<OpenSegment>,
}

pub(super) fn open(
    disks: Disks,
    store: Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
) -> Result<Opened, StoreError> {
    let index = Index::load(disks, store, cipher)?;
    let newest = scan(&index)?;
    let missing = index.lost_segments();
    if let Some(first) = missing.first() {
        tracing::error!(
            count = missing.len(),
            first = first.0,
            "chunk segment files are missing"
        );
    }
    // The first write after encryption was enabled starts a new segment.
    let is_appendable = index.cipher_of(newest).is_some() == index.cipher.is_some();
    let tail = index.disk_of(newest).zip(index.segments().get(&newest).copied());
    let segment = tail.filter(|_| is_appendable).and_then(|(disk, used)| {
        let directory = index.directory(&disk);
        // If the disk is read-only, the next write starts a segment on another disk.
        OpenSegment::open(disk, &directory, newest, used.end).ok()
    });
    Ok(Opened {
        index,
        newest,
        segment,
    })
}

/// Records the disk of each segment, and indexes the unindexed records of newly found segments.
/// Returns the highest segment number in use. Must not run concurrently with a write.
pub(super) fn scan(index: &Index) -> Result<SegmentNumber, StoreError> {
    let size = |disk: &Disk, number| {
        fs::metadata(segment::path(&index.directory(disk), number)).map_or(0, |file| file.len())
    };
    let mut files: BTreeMap<SegmentNumber, Arc<Disk>> = BTreeMap::new();
    for disk in index.disks.readable() {
        let directory = index.directory(&disk);
        let numbers = segment::numbers(&directory).unwrap_or_else(|error| {
            tracing::error!(directory = %directory.display(), %error, "cannot list the chunk segments");
            [].into()
        });
        for number in numbers {
            let mut found = [files.remove(&number), Some(Arc::clone(&disk))];
            if found[0].is_some() {
                // A failed attempt to create the segment has left a file without records.
                found.sort_by_key(|disk| disk.as_ref().map(|disk| size(disk, number)));
            }
            let [smaller, larger] = found;
            if let Some(disk) = smaller.filter(|disk| size(disk, number) <= SegmentHeader::BYTES as u64) {
                let _ = fs::remove_file(segment::path(&index.directory(&disk), number));
            }
            files.extend(larger.map(|disk| (number, disk)));
        }
    }
    let known = index.segments();
    let last = known.keys().next_back().copied();
    let newest = files.keys().next_back().copied().max(last).unwrap_or_default();
    let mut homes = BTreeMap::new();
    for (number, disk) in files {
        let (path, used) = (segment::path(&index.directory(&disk), number), known.get(&number));
        if used.is_none() && last.is_some_and(|last| number < last) {
            // The segment was removed from the index, but its file could not be deleted then.
            if let Err(error) = fs::remove_file(&path) {
                disk.on_write_error(&error);
            }
            continue;
        }
        // An older segment has unindexed records if its disk was missing after a power failure.
        if index.disk_of(number).is_none() && used.is_none_or(|used| used.end < size(&disk, number)) {
            replay_segment(index, &path, number)?;
        }
        homes.insert(number, disk);
    }
    index.set_disks(homes);
    Ok(newest)
}

/// Adds a segment's unindexed records to the index.
fn replay_segment(index: &Index, path: &Path, number: SegmentNumber) -> Result<(), StoreError> {
    let failed = |error: io::Error| store_error(path, &error);
    let file = File::open(path).map_err(failed)?;
    if !segment::has_header(&file, number).map_err(failed)? {
        // Usually caused by a crash while creating the segment. A new segment is used instead.
        tracing::warn!(file = %path.display(), "a chunk segment file has no valid header; it will not be appended to");
        return Ok(());
    }
    let known = index.segments().get(&number).copied().unwrap_or_default();
    let (mut end, cipher) = (
        known.end.max(SegmentHeader::BYTES as u64),
        index.cipher_of(number),
    );
    loop {
        let (start, mut changes) = (end, index.batch());
        changes.segment(number).end = end;
        for _ in 0..limits::CHUNK_BATCH_MAX {
            let Some(record) = read_valid_record(&file, end, cipher).map_err(failed)? else {
                break;
            };
            changes.add(number, end, &record)?;
            end += record.record_bytes(cipher.is_some());
        }
        changes.write(Durability::Deferred)?;
        if end == start {
            break;
        }
    }
    let bytes = file.metadata().map_err(failed)?.len().saturating_sub(end);
    if bytes > 0 {
        tracing::warn!(
            file = %path.display(), bytes,
            "truncating chunks that were partially written before a crash; they were never acknowledged"
        );
    }
    Ok(())
}

/// Returns the header of the record at `offset` if the record is complete and valid.
fn read_valid_record(file: &File, offset: u64, cipher: Option<&Cipher>) -> io::Result<Option<RecordHeader>> {
    let Some(header) = segment::read_header(file, offset, cipher)? else {
        return Ok(None);
    };
    let is_valid = header.size.is_none() || segment::read_bytes(file, offset, &header, cipher)?.is_some();
    Ok(is_valid.then_some(header))
}
