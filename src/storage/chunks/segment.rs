//! Appends records to segment files and reads them back. Durable bytes are never overwritten, so
//! reads need no synchronization.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_core::format::{RecordHeader, SEALED_OVERHEAD_BYTES, SegmentHeader, SegmentNumber};
use atoll_core::inject_bug;
use atoll_crypto::Cipher;
use bytes::Bytes;

use crate::compression::decompress;
use crate::disks::DataDisk;
use crate::read_at::ReadAt;

const EXTENSION: &str = "segment";
/// Associated data of an encrypted record header. The data of a record is bound to the chunk ID.
const HEADER_CONTEXT: &[u8] = b"chunk header";
/// Small chunks are copied into a buffer of this size and written together in one system call.
const COPIED_BYTES_MAX: usize = 64 * 1024;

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

/// Durably copies a segment file to the directory `dir` of `disk`. Never overwrites a file.
pub(super) fn copy(from: &Path, disk: &DataDisk, dir: &Path, number: SegmentNumber) -> io::Result<()> {
    disk.check_mounted()?;
    fs::create_dir_all(dir)?;
    let mut source = File::open(from)?;
    let mut target = File::create_new(path(dir, number))?;
    if let Err(error) = io::copy(&mut source, &mut target).and_then(|_| target.sync_all()) {
        fs::remove_file(path(dir, number))?;
        return Err(error);
    }
    for dir in dir.ancestors().take_while(|dir| dir.starts_with(&disk.path)) {
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

/// The segment that new chunks are appended to.
pub(super) struct OpenSegment {
    pub(super) number: SegmentNumber,
    pub(super) disk: Arc<DataDisk>,
    file: File,
    /// End offset of the durable data.
    end: u64,
    /// Whether an incomplete append may have left data after `end`.
    is_torn: bool,
}

impl OpenSegment {
    /// Creates a segment, and the directory if necessary. `number` must not be in use.
    pub(super) fn create(disk: Arc<DataDisk>, dir: &Path, number: SegmentNumber) -> io::Result<Self> {
        disk.check_mounted()?;
        fs::create_dir_all(dir)?;
        // A failed attempt may have left a file, but only a file without records may be reused.
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path(dir, number))?;
        if file.metadata()?.len() > SegmentHeader::BYTES as u64 {
            return Err(ErrorKind::AlreadyExists.into());
        }
        file.write_all_at(&SegmentHeader(number).encode(), 0)?;
        file.sync_all()?;
        for dir in dir.ancestors().take_while(|dir| dir.starts_with(&disk.path)) {
            File::open(dir)?.sync_all()?;
        }
        Ok(Self {
            number,
            disk,
            file,
            end: SegmentHeader::BYTES as u64,
            is_torn: false,
        })
    }

    /// Opens a segment for appending at `end`. The next append truncates any data after that
    /// offset.
    pub(super) fn open(disk: Arc<DataDisk>, dir: &Path, number: SegmentNumber, end: u64) -> io::Result<Self> {
        Ok(Self {
            number,
            disk,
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
    pub(super) fn append(
        &mut self,
        records: &[(RecordHeader, Bytes)],
        cipher: Option<&Cipher>,
    ) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.end)?;
        }
        self.is_torn = true;
        let mut at = self.end;
        let mut copied = Vec::new();
        for (header, bytes) in records {
            let bytes = encode_record(header, bytes, cipher, &mut copied);
            if copied.len() + bytes.len() <= COPIED_BYTES_MAX {
                copied.extend_from_slice(bytes);
                continue;
            }
            for part in [&copied[..], bytes] {
                self.file.write_all_at(part, at)?;
                at += part.len() as u64;
            }
            copied.clear();
        }
        self.file.write_all_at(&copied, at)?;
        self.file.sync_data()?;
        // Writes to a deleted file succeed, but no reader could open it.
        if self.file.metadata()?.nlink() == 0 {
            return Err(io::Error::new(
                ErrorKind::NotFound,
                "the segment file has been deleted",
            ));
        }
        self.end = at + copied.len() as u64;
        self.is_torn = false;
        Ok(())
    }
}

/// Appends the start of a record to `output`, and returns the rest. Only encryption copies the data.
pub(super) fn encode_record<'a>(
    header: &RecordHeader,
    data: &'a [u8],
    cipher: Option<&Cipher>,
    output: &mut Vec<u8>,
) -> &'a [u8] {
    let Some(cipher) = cipher else {
        output.extend_from_slice(&header.encode());
        return data;
    };
    cipher.seal(HEADER_CONTEXT, &header.encode(), output);
    if header.size.is_some() {
        cipher.seal(&header.id.to_bytes(), data, output);
    }
    inject_bug!(AppendChunkPlaintext, return data);
    &[]
}

/// Returns whether the file has a supported segment header with the given number.
pub(super) fn has_header(file: &File, number: SegmentNumber) -> io::Result<bool> {
    let mut bytes = [0; SegmentHeader::BYTES];
    match file.read_exact_at(&mut bytes, 0) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| SegmentHeader::decode(bytes) == Ok(SegmentHeader(number))),
    }
}

/// Reads the record header at `offset`. Returns `None` if it is missing or corrupt. `cipher` must be
/// set if and only if the segment is encrypted.
pub(super) fn read_header(
    file: &impl ReadAt,
    offset: u64,
    cipher: Option<&Cipher>,
) -> io::Result<Option<RecordHeader>> {
    let bytes = read_decrypted(file, offset, RecordHeader::BYTES, cipher, HEADER_CONTEXT)?;
    Ok(bytes.and_then(|bytes| RecordHeader::decode(bytes.first_chunk()?).ok()))
}

/// Reads the chunk data of the record at `offset`. Returns `None` if it is truncated or corrupt.
pub(super) fn read_bytes(
    file: &impl ReadAt,
    offset: u64,
    header: &RecordHeader,
    cipher: Option<&Cipher>,
) -> io::Result<Option<Bytes>> {
    let start = offset
        + RecordHeader {
            size: None,
            ..*header
        }
        .record_bytes(cipher.is_some());
    let size = header.size.unwrap_or_default();
    let stored = read_decrypted(
        file,
        start,
        size.stored_len as usize,
        cipher,
        &header.id.to_bytes(),
    )?;
    let bytes = stored.and_then(|stored| decompress(stored.into(), size.len as usize));
    // Decryption has authenticated the data under its ID, so hashing it would add nothing.
    Ok(bytes.filter(|bytes| cipher.is_some() || header.id.matches(bytes)))
}

/// Reads `len` bytes of plaintext. Returns `None` if the file ends first or authentication fails.
fn read_decrypted(
    file: &impl ReadAt,
    start: u64,
    len: usize,
    cipher: Option<&Cipher>,
    context: &[u8],
) -> io::Result<Option<Vec<u8>>> {
    let len = len + cipher.map_or(0, |_| SEALED_OVERHEAD_BYTES);
    let Some(bytes) = file.bytes_at(start, len)? else {
        return Ok(None);
    };
    Ok(match cipher {
        Some(cipher) => cipher.open(context, bytes),
        None => Some(bytes),
    })
}
