//! Opens a segment directory. After a crash, replays the tail of the newest segment into the index
//! and discards any torn write.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::index::Index;
use super::segment::{self, OpenSegment};
use crate::model::limits;
use crate::ports::store::{Durability, Store, StoreError};
use crate::storage::cipher::Cipher;
use crate::wire::chunks::{RecordHeader, SegmentHeader, SegmentNumber};

/// A segment directory whose index is up to date.
pub(super) struct Opened {
    pub(super) index: Index,
    /// Highest segment number in use.
    pub(super) newest: SegmentNumber,
    /// The newest segment, if it can be appended to.
    pub(super) segment: Option<OpenSegment>,
}

pub(super) fn open(
    dir: &Path,
    store: Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
) -> Result<Opened, StoreError> {
    let index = Index::load(dir, store, cipher)?;
    let failed = |error: io::Error| segment::store_error(dir, &error);
    let (known, files) = (index.segments(), segment::numbers(dir).map_err(failed)?);
    for missing in known.keys().filter(|number| !files.contains(*number)) {
        let file = segment::path(dir, *missing);
        tracing::error!(file = %file.display(), "a chunk segment file is missing");
    }
    let last = known.keys().next_back().copied();
    let mut open = None;
    for number in &files {
        // Unindexed records can only be in the last indexed segment or a later segment.
        let is_complete = last.is_some_and(|last| *number < last);
        if !is_complete {
            open = replay_segment(&index, dir, *number)?;
        } else if !known.contains_key(number) {
            // The segment was removed from the index, but a crash prevented deleting the file.
            fs::remove_file(segment::path(dir, *number)).map_err(failed)?;
        }
    }
    Ok(Opened {
        index,
        newest: files.last().copied().max(last).unwrap_or_default(),
        segment: open,
    })
}

/// Adds a segment's unindexed records to the index and opens the segment for appending.
fn replay_segment(
    index: &Index,
    dir: &Path,
    number: SegmentNumber,
) -> Result<Option<OpenSegment>, StoreError> {
    let failed = |error: io::Error| segment::store_error(dir, &error);
    let path = segment::path(dir, number);
    let file = File::open(&path).map_err(failed)?;
    if !segment::has_header(&file, number).map_err(failed)? {
        // Usually caused by a crash while creating the segment. A new segment is used instead.
        tracing::warn!(file = %path.display(), "a chunk segment file has no valid header; it will not be appended to");
        return Ok(None);
    }
    let known = index.segments().get(&number).copied().unwrap_or_default();
    let (mut end, cipher) = (
        known.end.max(SegmentHeader::BYTES as u64),
        index.cipher_of(number),
    );
    loop {
        let (start, mut changes) = (end, index.batch());
        for _ in 0..limits::CHUNK_BATCH_MAX {
            let Some(record) = read_valid_record(&file, end, cipher).map_err(failed)? else {
                break;
            };
            changes.add(number, end, &record)?;
            end += record.record_bytes(cipher.is_some());
        }
        if end == start {
            break;
        }
        changes.write(Durability::Deferred)?;
    }
    let bytes = file.metadata().map_err(failed)?.len().saturating_sub(end);
    if bytes > 0 {
        tracing::warn!(
            file = %path.display(), bytes,
            "truncating chunks that were partially written before a crash; they were never acknowledged"
        );
    }
    // The first write after encryption was enabled starts a new segment.
    if cipher.is_some() != index.cipher.is_some() {
        return Ok(None);
    }
    OpenSegment::open(dir, number, end).map(Some).map_err(failed)
}

/// Returns the header of the record at `offset` if the record is complete and valid.
fn read_valid_record(file: &File, offset: u64, cipher: Option<&Cipher>) -> io::Result<Option<RecordHeader>> {
    let Some(header) = segment::read_header(file, offset, cipher)? else {
        return Ok(None);
    };
    let is_valid = header.len.is_none() || segment::read_bytes(file, offset, &header, cipher)?.is_some();
    Ok(is_valid.then_some(header))
}
