//! Segment files: what is appended to one, and reading a record back. Bytes that are durable are never written again: whoever has found a
//! record there may read it without asking anybody.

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
/// Smaller chunks are copied, to be written with others by one system call.
const COPIED_BYTES_MAX: usize = 64 * 1024;

/// What an error of the file system is to whoever uses the store.
pub(super) fn store_error(folder: &Path, error: &io::Error) -> StoreError {
    let path = folder.to_owned();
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

/// Where a segment is.
pub(super) fn path(folder: &Path, number: SegmentNumber) -> PathBuf {
    folder.join(format!("{:010}.{EXTENSION}", number.0))
}

/// The segments in a folder, which need not exist.
pub(super) fn numbers(folder: &Path) -> io::Result<BTreeSet<SegmentNumber>> {
    let entries = match fs::read_dir(folder) {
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

/// The segment that new chunks go to.
pub(super) struct OpenSegment {
    pub(super) number: SegmentNumber,
    file: File,
    /// Behind what is durable.
    end: u64,
    /// Something may be behind that, of an append that did not come to its end.
    is_torn: bool,
}

impl OpenSegment {
    /// Makes a new segment, and the folder if it is the first one. Nothing may know of this number yet.
    pub(super) fn create(folder: &Path, number: SegmentNumber) -> io::Result<Self> {
        fs::create_dir_all(folder)?;
        // An attempt that failed may have left it.
        let file = File::create(path(folder, number))?;
        file.write_all_at(&SegmentHeader(number).encode(), 0)?;
        file.sync_all()?;
        for folder in [Some(folder), folder.parent()].into_iter().flatten() {
            File::open(folder)?.sync_all()?;
        }
        Ok(Self {
            number,
            file,
            end: SegmentHeader::BYTES as u64,
            is_torn: false,
        })
    }

    /// Opens a segment to go on behind `end`. What is there is cut off with the next append.
    pub(super) fn open(folder: &Path, number: SegmentNumber, end: u64) -> io::Result<Self> {
        Ok(Self {
            number,
            file: File::options().write(true).open(path(folder, number))?,
            end,
            is_torn: true,
        })
    }

    /// Where the next record begins.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Writes records with their bytes, one behind the other, and makes them durable. After an error none of them is there.
    pub(super) fn append(&mut self, records: &[(RecordHeader, Bytes)]) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end)?;
        }
        self.is_torn = true;
        let (mut at, mut copied) = (self.end, Vec::new());
        for (header, bytes) in records {
            copied.extend_from_slice(&header.encode());
            // `<=`: as its name says.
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

/// Whether a file is a segment of this number, in a format that is known here.
pub(super) fn has_header(file: &File, number: SegmentNumber) -> io::Result<bool> {
    let mut bytes = [0; SegmentHeader::BYTES];
    let is_whole = read_whole(file, &mut bytes, 0)?;
    Ok(is_whole && SegmentHeader::decode(bytes) == Ok(SegmentHeader(number)))
}

/// The header of the record that begins at `offset`. None if there is none, or it is damaged.
pub(super) fn read_header(file: &File, offset: u64) -> io::Result<Option<RecordHeader>> {
    let mut bytes = [0; RecordHeader::BYTES];
    let is_whole = read_whole(file, &mut bytes, offset)?;
    Ok(is_whole.then(|| RecordHeader::decode(&bytes).ok()).flatten())
}

/// The bytes of the chunk whose record begins at `offset`. None if they are damaged.
pub(super) fn read_bytes(file: &File, offset: u64, header: &RecordHeader) -> io::Result<Option<Bytes>> {
    let (len, start) = (
        header.len.unwrap_or(0) as usize,
        offset + RecordHeader::BYTES as u64,
    );
    // Not filled with zeros first: that was a tenth of the work of a download.
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = start + bytes.len() as u64;
        if retry_on_intr(|| pread(file, spare_capacity(&mut bytes), at))? == 0 {
            return Ok(None);
        }
    }
    // A vector may have more room than was asked for.
    bytes.truncate(len);
    Ok(header.id.matches(&bytes).then(|| Bytes::from(bytes)))
}

/// Reads as many bytes as there is room for. Whether there are so many.
fn read_whole(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<bool> {
    match file.read_exact_at(bytes, offset) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}
