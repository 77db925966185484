//! Appends records to segment files and reads them back. Durable bytes are never overwritten, so
//! reads need no synchronization.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::io::{pread, retry_on_intr};

use crate::ports::store::StoreError;
use crate::wire::chunks::{RecordHeader, SegmentHeader, SegmentNumber};

const EXTENSION: &str = "segment";
/// Chunks up to this size are copied into a buffer and written together in one system call.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// Converts a file system error into a store error.
pub(super) fn store_error(dir: &Path, error: &io::Error) -> StoreError {
    let path = dir.to_owned();
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::DiskFull {
            free_bytes: 0,
            reserve_bytes: 0,
            path,
        },
        _ => StoreError::Engine {
            path,
            detail: error.to_string(),
        },
    }
}

/// Returns the path of a segment file.
pub(super) fn path(dir: &Path, number: SegmentNumber) -> PathBuf {
    dir.join(format!("{:010}.{EXTENSION}", number.0))
}

/// Lists the segments in a directory. Returns an empty set if the directory does not exist.
pub(super) fn numbers(dir: &Path) -> io::Result<BTreeSet<SegmentNumber>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        Err(error) => return Err(error),
    };
    let mut numbers = BTreeSet::new();
    for entry in entries {
        let path = entry?.path();
        let stem = path.file_stem().and_then(|stem| stem.to_str());
        let number = stem.and_then(|stem| stem.parse().ok());
        if path.extension().is_some_and(|found| found == EXTENSION) {
            numbers.extend(number.map(SegmentNumber));
        }
    }
    Ok(numbers)
}

/// The segment that new chunks are appended to.
pub(super) struct OpenSegment {
    pub(super) number: SegmentNumber,
    file: File,
    /// End offset of the durable data.
    end: u64,
    /// Whether an incomplete append may have left data after `end`.
    is_torn: bool,
}

impl OpenSegment {
    /// Creates a segment, and the directory if necessary. `number` must not be in use.
    pub(super) fn create(dir: &Path, number: SegmentNumber) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        // Overwrite any file left by a failed attempt.
        let file = File::create(path(dir, number))?;
        file.write_all_at(&SegmentHeader(number).encode(), 0)?;
        file.sync_all()?;
        for dir in [Some(dir), dir.parent()].into_iter().flatten() {
            File::open(dir)?.sync_all()?;
        }
        Ok(Self {
            number,
            file,
            end: SegmentHeader::BYTES as u64,
            is_torn: false,
        })
    }

    /// Opens a segment for appending at `end`. The next append truncates any data after that
    /// offset.
    pub(super) fn open(dir: &Path, number: SegmentNumber, end: u64) -> io::Result<Self> {
        Ok(Self {
            number,
            file: File::options().write(true).open(path(dir, number))?,
            end,
            is_torn: true,
        })
    }

    /// Returns the offset of the next record.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Appends records and fsyncs the file. On error, none of the records count as written.
    pub(super) fn append(&mut self, records: &[(RecordHeader, Bytes)]) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end)?;
        }
        self.is_torn = true;
        let (mut at, mut copied) = (self.end, Vec::new());
        for (header, bytes) in records {
            copied.extend_from_slice(&header.encode());
            if bytes.len() <= COPIED_BYTES_MAX {
                copied.extend_from_slice(bytes);
                continue;
            }
            for part in [&copied[..], &bytes[..]] {
                self.file.write_all_at(part, at)?;
                at += part.len() as u64;
            }
            copied.clear();
        }
        self.file.write_all_at(&copied, at)?;
        self.file.sync_data()?;
        self.end = at + copied.len() as u64;
        self.is_torn = false;
        Ok(())
    }
}

/// Returns whether the file has a supported segment header with the given number.
pub(super) fn has_header(file: &File, number: SegmentNumber) -> io::Result<bool> {
    let mut bytes = [0; SegmentHeader::BYTES];
    let is_complete = try_read_exact(file, &mut bytes, 0)?;
    Ok(is_complete && SegmentHeader::decode(bytes) == Ok(SegmentHeader(number)))
}

/// Reads the record header at `offset`. Returns `None` if it is missing or corrupt.
pub(super) fn read_header(file: &File, offset: u64) -> io::Result<Option<RecordHeader>> {
    let mut bytes = [0; RecordHeader::BYTES];
    let is_complete = try_read_exact(file, &mut bytes, offset)?;
    Ok(is_complete.then(|| RecordHeader::decode(&bytes).ok()).flatten())
}

/// Reads the chunk data of the record at `offset`. Returns `None` if it is truncated or corrupt.
pub(super) fn read_bytes(file: &File, offset: u64, header: &RecordHeader) -> io::Result<Option<Bytes>> {
    let (len, start) = (
        header.len.unwrap_or(0) as usize,
        offset + RecordHeader::BYTES as u64,
    );
    // Avoid zeroing the buffer, which accounted for a tenth of the cost of a download.
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = start + bytes.len() as u64;
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), at))? == 0 {
            return Ok(None);
        }
    }
    // The `Vec` may have more capacity than requested.
    bytes.truncate(len);
    Ok(header.id.matches(&bytes).then(|| Bytes::from(bytes)))
}

/// Fills `bytes` from `offset`. Returns `false` if the file ends first.
fn try_read_exact(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
    match file.read_exact_at(bytes, offset) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}
