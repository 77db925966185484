//! Inspects RocksDB's write-ahead log (WAL) before recovery, to detect data that recovery would
//! silently drop.
//!
//! In the store's recovery mode, RocksDB silently discards an incomplete final record. This is
//! usually a torn write that was never acknowledged. It is still reported, because a disk that
//! ignores fsync produces the same result.
//!
//! If the length of a record near the end is corrupt, RocksDB treats the rest of the file as one
//! incomplete record and loses acknowledged writes. This module detects that case from the intact
//! records that follow, and the open fails. It never modifies the log.
//!
//! # Format
//! A log consists of 32 KiB blocks of physical records, each with a header and a payload (see
//! RocksDB's `db/log_format.h`). The little-endian header holds the masked CRC-32C of type and
//! payload (u32), the payload length (u16), the type (u8) and, for recyclable types, the log number
//! (u32). Fewer than 7 remaining bytes in a block are a trailer. A logical record is either one
//! `full` record, or a `first`, any number of `middle` and a `last` record.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use crc_fast::CrcAlgorithm;

const BLOCK_SIZE: usize = 32 * 1024;
const HEADER_SIZE: usize = 7;
const RECYCLABLE_HEADER_SIZE: usize = 11;
/// Position of the record type in a header.
const TYPE_OFFSET: usize = 6;

/// An incomplete final WAL record that was discarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TruncatedTail {
    /// The log file.
    pub file: PathBuf,
    /// Number of bytes discarded.
    pub bytes: u64,
}

/// The location of corruption in a WAL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalCorruption {
    pub file: PathBuf,
    pub offset: u64,
}

/// The state of the end of the newest WAL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WalTail {
    /// No incomplete record was found, or no log exists.
    Complete,
    /// The log ends in an incomplete record, which recovery discards.
    Truncated(TruncatedTail),
    /// An apparently incomplete record is followed by intact records, which recovery would also
    /// discard.
    Corrupt(WalCorruption),
}

/// Inspects the newest WAL file in the database directory.
pub fn inspect(database: &Path) -> io::Result<WalTail> {
    let Some(path) = logs(database)?.pop() else {
        return Ok(WalTail::Complete);
    };
    let mut log = Log::open(path)?;
    let Stop::Incomplete { at, dropped_bytes } = log.walk(0, Checksums::Skip)? else {
        // RocksDB itself reports any corruption that it does not tolerate.
        return Ok(WalTail::Complete);
    };
    Ok(if log.has_intact_records_after(at)? {
        WalTail::Corrupt(WalCorruption {
            file: log.path,
            offset: at,
        })
    } else {
        WalTail::Truncated(TruncatedTail {
            bytes: dropped_bytes,
            file: log.path,
        })
    })
}

/// Returns the first checksum or structure error in the WAL files, searching oldest first.
pub fn find_corruption(database: &Path) -> Option<WalCorruption> {
    // This only adds detail to an existing error, so I/O failures are ignored.
    let paths = logs(database).ok()?;
    paths.into_iter().find_map(|path| {
        let mut log = Log::open(path).ok()?;
        match log.walk(0, Checksums::Verify).ok()? {
            Stop::Corrupt { at } => Some(WalCorruption {
                file: log.path,
                offset: at,
            }),
            Stop::Clean | Stop::Incomplete { .. } => None,
        }
    })
}

/// Returns the WAL files sorted by number.
fn logs(database: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(database) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut numbered = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .and_then(|stem| stem.parse::<u64>().ok());
        if let Some(number) = number
            && path.extension().is_some_and(|extension| extension == "log")
        {
            numbered.push((number, path));
        }
    }
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Checksums {
    Verify,
    Skip,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The file ends after a complete record, possibly followed by zeros.
    Clean,
    /// The file ends in the middle of a record, or contains a run of zeros followed by more data.
    /// RocksDB's recovery reports no error in either case.
    Incomplete { at: u64, dropped_bytes: u64 },
    /// A record is invalid, which makes recovery fail.
    Corrupt { at: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Full,
    First,
    Middle,
    Last,
    /// A record that carries WAL metadata: the compression type, the timestamp size or information
    /// about the previous WAL file. Also covers record types that newer RocksDB versions mark as
    /// safe to ignore.
    Metadata,
}

struct Record {
    part: Part,
    size: usize,
}

enum Parsed {
    Record(Record),
    Zeros,
    TooLong,
    Invalid,
}

struct Log {
    path: PathBuf,
    file: File,
    size: u64,
}

impl Log {
    fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::open(&path)?;
        let size = file.metadata()?.len();
        Ok(Self { path, file, size })
    }

    /// Parses records starting at `from`, up to the end of the file or the first invalid record.
    fn walk(&mut self, from: u64, checksums: Checksums) -> io::Result<Stop> {
        // Start offset of the logical record in progress.
        let mut unfinished: Option<u64> = None;
        let mut offset = from;
        while offset < self.size {
            let block = self.block_from(offset)?;
            let block_end = offset + block.len() as u64;
            let block_is_full = block_end.is_multiple_of(BLOCK_SIZE as u64);
            let mut rest = block.as_slice();
            while rest.len() >= HEADER_SIZE {
                let at = block_end - rest.len() as u64;
                match parse(rest, checksums) {
                    Parsed::Record(record) => {
                        let continues = matches!(record.part, Part::Middle | Part::Last);
                        if unfinished.is_some() != continues {
                            return Ok(Stop::Corrupt { at });
                        }
                        unfinished = match record.part {
                            Part::First => Some(at),
                            Part::Middle => unfinished,
                            Part::Full | Part::Last | Part::Metadata => None,
                        };
                        rest = &rest[record.size..];
                    }
                    Parsed::Zeros => return self.stop_at_zeros(at, unfinished),
                    Parsed::TooLong if !block_is_full => return Ok(self.incomplete_at(at, unfinished)),
                    Parsed::TooLong | Parsed::Invalid => return Ok(Stop::Corrupt { at }),
                }
            }
            offset = block_end;
            // The remainder is shorter than a header: a trailer in a full block, or a torn header
            // in the last block.
            if !block_is_full && rest.iter().any(|byte| *byte != 0) {
                return Ok(self.incomplete_at(block_end - rest.len() as u64, unfinished));
            }
        }
        Ok(match unfinished {
            Some(_) => self.incomplete_at(self.size, unfinished),
            None => Stop::Clean,
        })
    }

    /// Builds a `Stop::Incomplete` for a log whose readable data ends at offset `at`. `unfinished`
    /// is the start offset of a partially written logical record, if any.
    fn incomplete_at(&self, at: u64, unfinished: Option<u64>) -> Stop {
        let dropped_bytes = self.size - unfinished.unwrap_or(at);
        Stop::Incomplete { at, dropped_bytes }
    }

    /// Classifies a run of zero bytes that starts at offset `at`. Zeros that extend to the end of
    /// the file are preallocated space. Zeros followed by more data are a hole in the log.
    fn stop_at_zeros(&mut self, at: u64, unfinished: Option<u64>) -> io::Result<Stop> {
        if !self.is_zero_from(at)? {
            return Ok(self.incomplete_at(at, unfinished));
        }
        Ok(match unfinished {
            Some(start) => Stop::Incomplete {
                at,
                dropped_bytes: at - start,
            },
            None => Stop::Clean,
        })
    }

    /// Returns whether a run of intact records starts after offset `at` and reaches the end of the
    /// file. Bytes in a torn write may resemble a record by chance, but such a false match is
    /// unlikely to end exactly at the end of the file.
    fn has_intact_records_after(&mut self, at: u64) -> io::Result<bool> {
        let mut offset = at + 1;
        while offset < self.size {
            let block = self.block_from(offset)?;
            for skip in 0..block.len() {
                let starts_record = block
                    .get(skip + TYPE_OFFSET)
                    .is_some_and(|kind| matches!(kind, 1 | 2 | 5 | 6))
                    && matches!(parse(&block[skip..], Checksums::Verify), Parsed::Record(_));
                if starts_record && self.walk(offset + skip as u64, Checksums::Verify)? == Stop::Clean {
                    return Ok(true);
                }
            }
            offset += block.len() as u64;
        }
        Ok(false)
    }

    /// Reads from `offset` to the end of its block or of the file.
    fn block_from(&mut self, offset: u64) -> io::Result<Vec<u8>> {
        let within =
            usize::try_from(offset % BLOCK_SIZE as u64).expect("an offset within a block fits in usize");
        self.file.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::with_capacity(BLOCK_SIZE - within);
        Read::by_ref(&mut self.file)
            .take((BLOCK_SIZE - within) as u64)
            .read_to_end(&mut bytes)?;
        if bytes.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the log shrank while it was being read",
            ));
        }
        Ok(bytes)
    }

    fn is_zero_from(&mut self, mut offset: u64) -> io::Result<bool> {
        while offset < self.size {
            let block = self.block_from(offset)?;
            if block.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            offset += block.len() as u64;
        }
        Ok(true)
    }
}

/// Parses the physical record at the start of `bytes`. The slice must end at the end of the current
/// WAL block.
fn parse(bytes: &[u8], checksums: Checksums) -> Parsed {
    let [c0, c1, c2, c3, l0, l1, kind, ..] = *bytes else {
        return Parsed::TooLong;
    };
    let stored = u32::from_le_bytes([c0, c1, c2, c3]);
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    if kind == 0 && length == 0 {
        return Parsed::Zeros;
    }
    let header = if matches!(kind, 5..=8 | 11 | 131) {
        RECYCLABLE_HEADER_SIZE
    } else {
        HEADER_SIZE
    };
    let size = header + length;
    if size > bytes.len() {
        return Parsed::TooLong;
    }
    let part = match kind {
        1 | 5 => Part::Full,
        2 | 6 => Part::First,
        3 | 7 => Part::Middle,
        4 | 8 => Part::Last,
        9..=11 | 128.. => Part::Metadata,
        _ => return Parsed::Invalid,
    };
    // The checksum covers the type, the log number if any, and the payload.
    if checksums == Checksums::Verify && stored != masked_checksum(&bytes[TYPE_OFFSET..size]) {
        return Parsed::Invalid;
    }
    Parsed::Record(Record { part, size })
}

/// Returns the masked CRC-32C that RocksDB stores. Masking rotates the checksum and adds a
/// constant, because a plain CRC is weak over data that itself contains CRCs.
pub fn masked_checksum(bytes: &[u8]) -> u32 {
    let checksum = crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32;
    checksum.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
#[path = "wal_tail_test.rs"]
mod tests;
