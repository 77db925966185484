//! Finds the segment files on the disks. After a crash, replays the tail of a segment into the
//! index and discards any torn write. A segment that the index does not list is replayed in full,
//! because it comes from an adopted disk, or the index was rolled back (decision 0096).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use atoll_core::format::{RecordHeader, SegmentHeader, SegmentNumber};
use atoll_core::model::limits;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Durability, Store, StoreError};
use bytes::Bytes;

use super::index::Index;
use super::segment::{self, OpenSegment};
use crate::chunk_references::manifest_references;
use crate::disks::{DataDisk, Disks, store_error};

/// Upper bound on the size of a record, and thus on the distance between two record headers.
const RECORD_BYTES_MAX: u64 = limits::CHUNK_BYTES_MAX as u64 + 1024;

/// A chunk store whose index is up to date.
pub(super) struct Opened {
    pub(super) index: Index,
    /// Highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// The newest segment of each disk, if it can be appended to.
    pub(super) segments: Vec<OpenSegment>,
    /// See [`Scanned::failure`].
    pub(super) scan_failure: Option<StoreError>,
}

pub(super) fn open(
    disks: Disks,
    store: Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
) -> Result<Opened, StoreError> {
    let index = Index::load(disks, store, cipher)?;
    let Scanned { newest, failure } = scan(&index)?;
    let missing = index.lost_segments();
    if let Some(first) = missing.first() {
        tracing::error!(
            count = missing.len(),
            first = first.0,
            "chunk segment files are missing"
        );
    }
    let mut tails = BTreeMap::new();
    for (number, used) in index.segments() {
        if let Some(disk) = index.disk_of(number) {
            tails.insert(index.directory(&disk), (disk, number, used.end));
        }
    }
    // The first write after encryption was enabled starts a new segment.
    tails.retain(|_, (_, number, _)| index.cipher_of(*number).is_some() == index.cipher.is_some());
    // The segment of a read-only disk stays closed.
    let segments = tails
        .into_iter()
        .filter_map(|(directory, (disk, number, end))| OpenSegment::open(disk, &directory, number, end).ok())
        .collect();
    Ok(Opened {
        index,
        newest,
        segments,
        scan_failure: failure,
    })
}

/// The result of [`scan`].
pub(super) struct Scanned {
    /// Highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// The last error in reading a directory or a file. The affected segments count as lost.
    pub(super) failure: Option<StoreError>,
}

struct SegmentFile {
    disk: Arc<DataDisk>,
    bytes: u64,
}

/// The segment files on the readable disks.
#[derive(Default)]
struct Listing {
    files: BTreeMap<SegmentNumber, Vec<SegmentFile>>,
    failure: Option<StoreError>,
}

/// Records the disk of each segment, and indexes the unindexed records of newly found segments.
/// Must not run concurrently with a write.
pub(super) fn scan(index: &Index) -> Result<Scanned, StoreError> {
    let known = index.segments();
    let Listing {
        mut files,
        mut failure,
    } = list_files(index);
    let mut newest = files
        .keys()
        .chain(known.keys())
        .copied()
        .max()
        .unwrap_or_default();
    let mut homes = BTreeMap::new();
    while let Some((number, mut copies)) = files.pop_first() {
        let used = known.get(&number);
        let home = index.disk_of(number);
        copies.sort_by_key(|file| {
            let is_home = home.as_ref().is_some_and(|home| Arc::ptr_eq(home, &file.disk));
            let matches_index = used.is_some_and(|used| used.end == file.bytes && used.chunks > 0);
            (is_home, matches_index, file.bytes)
        });
        let Some(SegmentFile { disk, bytes }) = copies.pop() else {
            continue;
        };
        for other in copies {
            let directory = index.directory(&other.disk);
            if other.bytes <= SegmentHeader::BYTES as u64 {
                // A failed attempt to create the segment has left a file without records.
                let _ = fs::remove_file(segment::path(&directory, number));
            } else if let Err(error) = renumber(&directory, number, SegmentNumber(newest.0 + 1)) {
                other.disk.on_write_error(&error);
            } else {
                newest.0 += 1;
                files.insert(newest, vec![other]);
            }
        }
        let path = segment::path(&index.directory(&disk), number);
        let is_empty = bytes <= SegmentHeader::BYTES as u64 && number < newest;
        if used.is_none() && (is_empty || index.is_deleted(number, bytes)?) {
            match fs::remove_file(&path) {
                Ok(()) => index.on_file_deleted(number, bytes)?,
                Err(error) => drop(disk.on_write_error(&error)),
            }
            continue;
        }
        // Any segment that was open during a power failure can have unindexed records.
        if home.is_none() && used.is_none_or(|used| used.end < bytes) {
            match replay_segment(index, &path, number) {
                Err(StoreError::Engine { path: file, detail }) if file == path => {
                    tracing::error!(file = %file.display(), detail, "skipping an unreadable chunk segment; check the disk");
                    failure = Some(StoreError::Engine { path: file, detail });
                    continue;
                }
                replayed => replayed?,
            }
        }
        homes.insert(number, disk);
    }
    index.set_disks(homes);
    Ok(Scanned { newest, failure })
}

fn list_files(index: &Index) -> Listing {
    let mut listing = Listing::default();
    for disk in index.disks.readable() {
        let directory = index.directory(&disk);
        let mut failure = None;
        let numbers = segment::numbers(&directory).unwrap_or_else(|error| {
            failure = Some(error);
            [].into()
        });
        for number in numbers {
            // The number is in use even if the file's size is unknown.
            let copies = listing.files.entry(number).or_default();
            match fs::metadata(segment::path(&directory, number)) {
                Ok(file) => copies.push(SegmentFile {
                    disk: Arc::clone(&disk),
                    bytes: file.len(),
                }),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            tracing::error!(directory = %directory.display(), %error, "cannot list all chunk segments; check the disk");
            listing.failure = Some(store_error(&directory, &error));
        }
    }
    listing
}

/// Gives a segment an unused number, because another disk has a segment with the same number.
fn renumber(directory: &Path, from: SegmentNumber, to: SegmentNumber) -> io::Result<()> {
    let file = File::options().write(true).open(segment::path(directory, from))?;
    file.write_all_at(&SegmentHeader(to).encode(), 0)?;
    file.sync_all()?;
    fs::rename(segment::path(directory, from), segment::path(directory, to))?;
    File::open(directory)?.sync_all()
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
    let known = index.segment(number);
    let size = file.metadata().map_err(failed)?.len();
    // The append may have ended before its fsync. A read-only disk rejects the call.
    let _ = file.sync_data();
    let mut end = known.unwrap_or_default().end.max(SegmentHeader::BYTES as u64);
    let mut cipher = index.cipher_of(number);
    if known.is_none() && size > end {
        if segment::read_header(&file, end, None).map_err(failed)?.is_some() {
            cipher = None;
        } else if next_record(&file, end, size, cipher, RECORD_BYTES_MAX)
            .map_err(failed)?
            .is_none()
        {
            tracing::error!(file = %path.display(), "keeping an unknown chunk segment that is corrupt, or encrypted with another key");
            return Ok(());
        }
        tracing::warn!(file = %path.display(), "adopting a chunk segment that was missing from the index");
    }
    loop {
        let start = end;
        let mut changes = index.batch();
        changes.segment(number).end = end;
        changes.segment(number).is_encrypted = cipher.is_some();
        for _ in 0..limits::CHUNK_BATCH_MAX {
            let Some((offset, mut record, bytes)) =
                next_record(&file, end, size, cipher, size).map_err(failed)?
            else {
                break;
            };
            // A stored manifest must have its references (invariant 24). They were
            // lost or rolled back together with the index.
            if let Some((_, references)) = manifest_references(record.id, &bytes) {
                index.store().write(&[references], Durability::Deferred)?;
            }
            // A segment on another disk can have a later record of the same chunk.
            if let Some(indexed) = changes.location(&record.id)? {
                record.put_at = record.put_at.max(indexed.put_at);
            }
            changes.add(number, offset, &record)?;
            end = offset + record.record_bytes(cipher.is_some());
        }
        changes.write(Durability::Deferred)?;
        if end == start {
            break;
        }
    }
    if size > end {
        tracing::warn!(
            file = %path.display(), bytes = size - end,
            "truncating chunks that were partially written before a crash; they were never acknowledged"
        );
    }
    Ok(())
}

/// Returns the first intact record at or after `offset` in a file of `size` bytes. Skips the zeros
/// of erased records and up to `gap_max` corrupt bytes, because acknowledged records may follow.
fn next_record(
    file: &File,
    mut offset: u64,
    size: u64,
    cipher: Option<&Cipher>,
    gap_max: u64,
) -> io::Result<Option<(u64, RecordHeader, Bytes)>> {
    let mut search_end = offset + gap_max;
    while offset < size.min(search_end) {
        // The search passes through chunk data, in which a client can imitate a header.
        let is_plausible = |header: &RecordHeader| {
            header
                .size
                .is_none_or(|size| size.len.max(size.stored_len) as usize <= limits::CHUNK_BYTES_MAX)
        };
        let Some(header) = segment::read_header(file, offset, cipher)?.filter(is_plausible) else {
            let skipped = skippable_zeros(file, offset)?;
            search_end += skipped;
            offset += skipped + 1;
            continue;
        };
        if header.size.is_none() {
            return Ok(Some((offset, header, Bytes::new())));
        }
        if let Some(bytes) = segment::read_bytes(file, offset, &header, cipher)? {
            return Ok(Some((offset, header, bytes)));
        }
        offset += header.record_bytes(cipher.is_some());
        search_end = offset + gap_max;
    }
    Ok(None)
}

/// Returns the number of bytes after `offset` at which a header would consist only of zeros.
fn skippable_zeros(file: &File, offset: u64) -> io::Result<u64> {
    let mut block = [0; 1024];
    let len = file.read_at(&mut block, offset)?;
    let zeros = block[..len].iter().take_while(|byte| **byte == 0).count();
    Ok(zeros.saturating_sub(RecordHeader::BYTES) as u64)
}
