//! Maps RocksDB errors to store errors. This is the only module that parses RocksDB's messages.
//!
//! RocksDB reports errors as text that starts with the error kind and sometimes names a file. The
//! mapped errors name the data directory and, if it can be identified, the corrupt file.

use std::path::Path;

use atoll_runtime::env::store::StoreError;
use rocksdb::ErrorKind;

use crate::wal_tail;

/// Converts a RocksDB read error into a store error. Also used for errors from other operations
/// that need no special handling.
pub(crate) fn from_read(dir: &Path, error: &rocksdb::Error) -> StoreError {
    let path = dir.to_owned();
    let detail = error.as_ref().to_owned();
    match error.kind() {
        ErrorKind::Corruption => StoreError::Corrupted { path, detail },
        ErrorKind::ShutdownInProgress => StoreError::Closed,
        _ => StoreError::Engine { path, detail },
    }
}

/// Converts a RocksDB write error into a store error. The write's outcome is reported as unknown
/// unless RocksDB rejected the batch before writing to the WAL.
pub(crate) fn from_write(dir: &Path, error: &rocksdb::Error) -> StoreError {
    match error.kind() {
        // Once a compaction or read has found corruption, RocksDB rejects all writes and reopening
        // does not help.
        ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotSupported => from_read(dir, error),
        _ => StoreError::OutcomeUnknown {
            path: dir.to_owned(),
            detail: error.as_ref().to_owned(),
        },
    }
}

/// Converts a RocksDB open error into a store error. `database` is the RocksDB directory inside the
/// data directory `dir`.
pub(crate) fn from_open(dir: &Path, database: &Path, free_bytes: u64, error: &rocksdb::Error) -> StoreError {
    let text = error.as_ref();
    if is_lock_held(text) {
        return StoreError::Engine {
            path: dir.to_owned(),
            detail: format!("it is locked; is another atoll process using it? ({text})"),
        };
    }
    if is_no_space(text) {
        return StoreError::DiskFull {
            free_bytes,
            reserve_bytes: 0,
            path: dir.to_owned(),
        };
    }
    let missing_file = text.contains("No such file or directory");
    if error.kind() == ErrorKind::Corruption || missing_file {
        return StoreError::Corrupted {
            path: dir.to_owned(),
            detail: with_file(database, text),
        };
    }
    from_read(dir, error)
}

/// Adds the corrupt WAL file and offset to a RocksDB error message that names no file. RocksDB
/// itself reports WAL corruption only as `checksum mismatch`.
fn with_file(database: &Path, text: &str) -> String {
    if [".sst", ".log", "MANIFEST-", "CURRENT", "OPTIONS-"]
        .iter()
        .any(|part| text.contains(part))
    {
        return text.to_owned();
    }
    match wal_tail::find_corruption(database) {
        Some(corruption) => {
            format!(
                "{text}, in the write-ahead log {} at byte {}",
                corruption.file.display(),
                corruption.offset
            )
        }
        None => text.to_owned(),
    }
}

/// Returns whether a write was rejected because of a stall. Such a write has no effect.
pub(crate) fn is_stall(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().ends_with("Write stall")
}

/// Returns whether a write failed because the write-ahead log or an earlier flush ran out of space.
/// Excludes a failed sync, which may also have lost earlier deferred writes.
pub(crate) fn is_out_of_space(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    let is_append =
        text.contains("While appending to file") || text.contains("While open a file for appending");
    is_append && is_no_space(text)
}

fn is_lock_held(text: &str) -> bool {
    // The first message means that another process holds the lock, the second that this process
    // does.
    text.contains("While lock file") || text.contains("lock hold by current process")
}

fn is_no_space(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.contains("no space left") || text.contains("disk quota exceeded") || text.contains("enospc")
}
