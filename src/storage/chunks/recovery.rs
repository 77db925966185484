//! Opening a folder of segments. After a crash the end of the newest one is read, for what the index lacks; what was being written is cut off.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::index::Index;
use super::segment::{self, OpenSegment};
use crate::model::limits;
use crate::ports::store::{Durability, Store, StoreError};
use crate::wire::chunks::{RecordHeader, SegmentHeader, SegmentNumber};

/// A folder whose index has all that is in it.
pub(super) struct Opened {
    pub(super) index: Index,
    /// The highest number that is taken.
    pub(super) newest: SegmentNumber,
    /// That segment, if one can go on with it.
    pub(super) segment: Option<OpenSegment>,
}

pub(super) fn open(folder: &Path, store: Arc<dyn Store>) -> Result<Opened, StoreError> {
    let index = Index::load(folder, store)?;
    let failed = |error: io::Error| segment::store_error(folder, &error);
    let (known, files) = (index.segments(), segment::numbers(folder).map_err(failed)?);
    for missing in known.keys().filter(|number| !files.contains(*number)) {
        let file = segment::path(folder, *missing);
        tracing::error!(file = %file.display(), "a chunk segment file is missing");
    }
    let last = known.keys().next_back().copied();
    let mut open = None;
    for number in &files {
        // `<`: what the index lacks is in the last segment that it knows, and in later ones.
        let is_complete = last.is_some_and(|last| *number < last);
        if !is_complete {
            open = complete(&index, folder, *number)?;
        } else if !known.contains_key(number) {
            // The index has forgotten it, and the crash came before the file went.
            fs::remove_file(segment::path(folder, *number)).map_err(failed)?;
        }
    }
    Ok(Opened {
        index,
        newest: files.last().copied().max(last).unwrap_or_default(),
        segment: open,
    })
}

/// Brings the index up to the end of a segment, and opens that to go on there.
fn complete(index: &Index, folder: &Path, number: SegmentNumber) -> Result<Option<OpenSegment>, StoreError> {
    let failed = |error: io::Error| segment::store_error(folder, &error);
    let path = segment::path(folder, number);
    let file = File::open(&path).map_err(failed)?;
    if !segment::has_header(&file, number).map_err(failed)? {
        // Mostly one that was being made. Another one takes its place.
        tracing::warn!(file = %path.display(), "a chunk segment file has no valid header; it will not be appended to");
        return Ok(None);
    }
    let known = index.segments().get(&number).copied().unwrap_or_default();
    let mut end = known.end.max(SegmentHeader::BYTES as u64);
    loop {
        let (begun, mut changes) = (end, index.change());
        for _ in 0..limits::CHUNK_BATCH_MAX {
            let Some(record) = whole_record(&file, end).map_err(failed)? else {
                break;
            };
            changes.add(number, end, &record)?;
            end += record.record_bytes();
        }
        if end == begun {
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
    OpenSegment::open(folder, number, end).map(Some).map_err(failed)
}

/// The header of the record at `offset`, if all of the record is there and right.
fn whole_record(file: &File, offset: u64) -> io::Result<Option<RecordHeader>> {
    let Some(header) = segment::read_header(file, offset)? else {
        return Ok(None);
    };
    let is_whole = header.len.is_none() || segment::read_bytes(file, offset, &header)?.is_some();
    Ok(is_whole.then_some(header))
}
