//! A marker file that records a torn write at the end of the WAL until the node has handled the
//! possible data loss.
//!
//! RocksDB discards the torn write the first time the database is opened. Without the marker, the
//! evidence would be lost if `atoll verify` opened the database first, or if the node crashed again
//! right after startup.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use atoll_runtime::env::store::StoreError;

use crate::wal_tail::TruncatedTail;

fn path(dir: &Path) -> PathBuf {
    dir.join("torn-tail")
}

fn marker_error(dir: &Path, error: &std::io::Error) -> StoreError {
    let detail = format!(
        "the marker file {} cannot be read or written: {error}",
        path(dir).display()
    );
    StoreError::Engine {
        path: dir.to_owned(),
        detail,
    }
}

/// Writes the marker durably.
pub(super) fn mark(dir: &Path, tail: &TruncatedTail) -> Result<(), StoreError> {
    let write = || -> std::io::Result<()> {
        let mut file = File::create(path(dir))?;
        write!(file, "{}\n{}\n", tail.bytes, tail.file.display())?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().map_err(|error| marker_error(dir, &error))
}

/// Returns the torn tail recorded by an earlier open, if any.
pub fn read_marker(dir: &Path) -> Result<Option<TruncatedTail>, StoreError> {
    let text = match fs::read_to_string(path(dir)) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(marker_error(dir, &error)),
    };
    // Even a partially written marker proves that there was a torn tail.
    let (bytes, file) = text.split_once('\n').unwrap_or(("0", ""));
    Ok(Some(TruncatedTail {
        file: PathBuf::from(file.trim_end()),
        bytes: bytes.parse().unwrap_or(0),
    }))
}

/// Removes the marker durably.
pub(super) fn clear(dir: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path(dir)) {
        Ok(()) => File::open(dir)
            .and_then(|handle| handle.sync_all())
            .map_err(|error| marker_error(dir, &error)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(marker_error(dir, &error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_persists_until_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let tail = TruncatedTail {
            file: PathBuf::from("/data/db/000012.log"),
            bytes: 17,
        };
        assert_eq!(read_marker(dir.path()).unwrap(), None);
        mark(dir.path(), &tail).unwrap();
        assert_eq!(read_marker(dir.path()).unwrap(), Some(tail.clone()));
        assert_eq!(read_marker(dir.path()).unwrap(), Some(tail));
        clear(dir.path()).unwrap();
        clear(dir.path()).unwrap();
        assert_eq!(read_marker(dir.path()).unwrap(), None);
    }
}
