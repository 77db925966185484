//! Opens the database in a data directory. Runs safety checks before RocksDB modifies any file, and
//! reports the findings.
//!
//! Invariant 13: a database is never created over existing data. RocksDB would treat a directory
//! that has lost its `CURRENT` file as new.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Family, StoreError};
use bytes::Bytes;
use rocksdb::{ColumnFamily, DB};

use super::codec::Codec;
use super::encryption::is_encrypted;
use super::errors;
use super::options::{Resources, RocksConfig};
use crate::disk_reserve::DiskReserve;
use crate::identity::{self, IDENTITY_KEY, IdentityError};
use crate::wal_tail::{self, TruncatedTail, WalTail};

/// A read-only open replays the write-ahead log in memory instead of failing.
const FAIL_IF_WAL_EXISTS: bool = false;

pub(crate) fn database_dir(dir: &Path) -> PathBuf {
    dir.join("db")
}

/// Creates the data directory and the database directory, and fsyncs their parents. RocksDB syncs
/// the contents of its own directory, but not the parent directories.
fn create_dirs(dir: &Path, database: &Path) -> Result<(), StoreError> {
    if database.is_dir() {
        return Ok(());
    }
    let map_error = |error: std::io::Error| StoreError::Engine {
        path: dir.to_owned(),
        detail: format!("cannot create {}: {error}", database.display()),
    };
    fs::create_dir_all(database).map_err(map_error)?;
    for parent in [Some(dir), dir.parent()].into_iter().flatten() {
        let parent = if parent.as_os_str().is_empty() {
            Path::new(".")
        } else {
            parent
        };
        fs::File::open(parent)
            .and_then(|handle| handle.sync_all())
            .map_err(map_error)?;
    }
    Ok(())
}

/// Fails if a database directory has data files but no `CURRENT` file. RocksDB would treat the
/// directory as a new database and delete the SST files as obsolete.
fn reject_orphaned_data(dir: &Path, database: &Path) -> Result<(), StoreError> {
    let entries = fs::read_dir(database).map_err(|error| StoreError::Engine {
        path: dir.to_owned(),
        detail: format!("cannot list {}: {error}", database.display()),
    })?;
    let holds_data = |path: &Path| has_extension(path, "sst") || has_extension(path, "log");
    match entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .find(|path| holds_data(path))
    {
        Some(orphan) => Err(StoreError::Corrupted {
            path: dir.to_owned(),
            detail: format!(
                "{} is missing although {} exists",
                database.join("CURRENT").display(),
                orphan.display()
            ),
        }),
        None => Ok(()),
    }
}

/// Reports whether opening the store created a new database or found a torn write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenReport {
    /// The torn write that was discarded from the end of the WAL, if any. It is reported again on
    /// every open until [`crate::RocksStore::clear_torn_tail`] is called.
    pub truncated_tail: Option<TruncatedTail>,
    /// Whether the store is new.
    pub created: bool,
}

/// Opens the database in the data directory, creating it if necessary. Reports a torn WAL tail to
/// `on_torn_tail` before recovery discards it.
pub(crate) fn open(
    dir: &Path,
    resources: &Resources,
    reserve: &DiskReserve,
    on_torn_tail: impl FnOnce(&TruncatedTail) -> Result<(), StoreError>,
) -> Result<(DB, OpenReport), StoreError> {
    let database = database_dir(dir);
    create_dirs(dir, &database)?;
    let created = !database.join("CURRENT").exists();
    if created {
        reject_orphaned_data(dir, &database)?;
    }
    let truncated_tail = inspect_log(dir, &database)?;
    // Report the torn tail first, because RocksDB's recovery leaves no trace of it.
    truncated_tail.as_ref().map(on_torn_tail).transpose()?;
    let map_error = |error: rocksdb::Error| {
        // The free space is only informational, so a failure to read it is ignored.
        errors::from_open(dir, &database, reserve.free_bytes().unwrap_or(0), &error)
    };
    let options = resources.database();
    let existing = if created {
        Vec::new()
    } else {
        DB::list_cf(&options, &database).map_err(map_error)?
    };
    let engine =
        DB::open_cf_descriptors(&options, &database, resources.families(&existing)).map_err(map_error)?;
    if let Some(tail) = &truncated_tail {
        tracing::warn!(
            file = %tail.file.display(),
            bytes = tail.bytes,
            "discarded an incomplete record at the end of the write-ahead log; after a crash, \
             this is an in-flight write that was never acknowledged; otherwise, the disk has lost \
             data that it had reported as durable"
        );
    }
    let report = OpenReport {
        truncated_tail,
        created,
    };
    Ok((engine, report))
}

/// Opens the database without writing to disk, so that reads can continue while a read-write open
/// is failing.
pub(crate) fn open_read_only(dir: &Path, resources: &Resources) -> Result<DB, rocksdb::Error> {
    let database = database_dir(dir);
    let options = resources.database();
    let families = resources.families(&DB::list_cf(&options, &database)?);
    DB::open_cf_descriptors_read_only(&options, &database, families, FAIL_IF_WAL_EXISTS)
}

/// Checks the format of a data directory without modifying any file. Opening the database for
/// writing would replay its log and rewrite its manifest.
///
/// # Errors
/// [`IdentityError::Newer`], [`IdentityError::Older`] or [`IdentityError::Unreadable`]. A database
/// that cannot be read passes the check, because opening it reports the cause.
pub fn check_format(dir: &Path, cipher: Option<Arc<Cipher>>) -> Result<(), IdentityError> {
    let stored = peek(dir, cipher, Family::Meta, IDENTITY_KEY);
    stored.map_or(Ok(()), |bytes| identity::decode(dir, &bytes).map(drop))
}

/// Reads one value from a closed database without writing to disk. Returns `None` on any failure.
fn peek(dir: &Path, cipher: Option<Arc<Cipher>>, family: Family, key: &[u8]) -> Option<Bytes> {
    let database = database_dir(dir);
    if !database.join("CURRENT").exists() {
        return None;
    }
    let cipher = cipher.filter(|_| is_encrypted(dir));
    let resources = Resources::new(
        RocksConfig::default(),
        Codec {
            dir: dir.into(),
            cipher,
        },
    );
    // Other releases may have different families, and replaying the log for them would be slow.
    let mut families = resources.families(&[]);
    families.retain(|found| [family.name(), "default"].contains(&found.name()));
    let db =
        DB::open_cf_descriptors_read_only(&resources.database(), &database, families, FAIL_IF_WAL_EXISTS)
            .ok()?;
    let stored = db.get_cf(handle(&db, family), resources.codec.encode_key(family, key));
    resources.codec.decode_read(family, key, stored).ok()?
}

/// Estimates the bytes that a reopen may write: the WAL contents flushed to tables, plus new log
/// and manifest files.
pub(crate) fn reopening_bytes(dir: &Path) -> u64 {
    const NEW_FILES_BYTES: u64 = 4 * 1024 * 1024;
    let entries = fs::read_dir(database_dir(dir))
        .into_iter()
        .flatten()
        .filter_map(Result::ok);
    let logs = entries.filter(|entry| has_extension(&entry.path(), "log"));
    NEW_FILES_BYTES
        + logs
            .filter_map(|log| log.metadata().ok())
            .map(|metadata| metadata.len())
            .sum::<u64>()
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}

fn inspect_log(dir: &Path, database: &Path) -> Result<Option<TruncatedTail>, StoreError> {
    let tail = wal_tail::inspect(database).map_err(|error| StoreError::Engine {
        path: dir.to_owned(),
        detail: format!("cannot read the write-ahead log: {error}"),
    })?;
    match tail {
        WalTail::Complete => Ok(None),
        WalTail::Truncated(tail) => Ok(Some(tail)),
        WalTail::Corrupt(corruption) => Err(StoreError::Corrupted {
            path: dir.to_owned(),
            detail: format!(
                "the write-ahead log {} has a corrupt record at byte {}, followed by intact records",
                corruption.file.display(),
                corruption.offset
            ),
        }),
    }
}

pub(crate) fn handle(db: &DB, family: Family) -> &ColumnFamily {
    db.cf_handle(family.name())
        .expect("all families are opened or created with the database")
}
