//! Removes deleted and overwritten data from RocksDB's files (decision 0071).
//!
//! Such data remains in write-ahead logs until all memtables are flushed, and in SST files until
//! they are compacted. The manifest also lists the first and last key of every former SST file, and
//! a key can contain a set member or a field name.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use atoll_core::format::keys::KeyRange;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, WriteSet};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile};

use super::codec::Codec;
use super::deletions::compact_within;
use super::open::handle;
use super::{RocksStore, errors};

/// Size of a key that is deleted only to make the manifest grow. Each flush lists it twice.
const PADDING_BYTES: usize = 256 * 1024;
/// Maximum number of padding flushes. RocksDB starts a new manifest when the current one reaches
/// six times its initial size, so this covers about 100,000 SST files.
const PADDING_FLUSHES_MAX: usize = 256;
/// Maximum wait for RocksDB to delete obsolete files, which open iterators can delay.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Implements [`Store::shred`] for a database without older snapshots.
pub(crate) struct Shredder<'a> {
    pub(crate) store: &'a RocksStore,
    pub(crate) db: &'a DB,
    pub(crate) codec: &'a Codec,
}

impl Shredder<'_> {
    pub(crate) fn run(&self, rows: &KeyRange) -> Result<(), StoreError> {
        let errors = self.background_errors()?;
        let logs = self.files(|name| name.ends_with(".log"))?;
        // The write guarantees that the flushes start a new write-ahead log.
        self.pad(1)?;
        for family in Family::ALL {
            self.flush(family)?;
        }
        for family in Family::ALL {
            self.compact(family, (family == Family::Rows).then_some(rows))?;
        }
        let manifests = self.replace_manifest()?;
        if self.background_errors()? != errors {
            return Err(self.error("a compaction failed; see db/LOG in the data directory for the cause"));
        }
        let tables = self.files(|name| name.ends_with(".sst"))?;
        self.wait_until_deleted(logs.into_iter().chain(manifests).chain(tables).collect())
    }

    /// Deletes a key of `bytes` bytes that never exists.
    fn pad(&self, bytes: usize) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.delete(Family::Staging, &vec![u8::MAX; bytes]);
        let sets = [set];
        self.store.reserve.admit(&sets, || self.store.is_compacting())?;
        // A retry would have to reopen the database, which the shredder holds open.
        self.store.attempt_write(&sets, Durability::Synced)
    }

    fn flush(&self, family: Family) -> Result<(), StoreError> {
        let flushed = self.db.flush_cf(handle(self.db, family));
        flushed.map_err(|error| errors::from_read(&self.codec.dir, &error))
    }

    /// Rewrites the SST files of a family that have keys in `range`, or all of them.
    fn compact(&self, family: Family, range: Option<&KeyRange>) -> Result<(), StoreError> {
        let stored = |key| self.codec.encode_key(family, key);
        let range = range.map(|range| (stored(&range.from), stored(&range.to)));
        let compare =
            |key: &Option<Vec<u8>>, bound: &[u8]| Some(self.codec.compare(family, key.as_ref()?, bound));
        let is_input = |file: &LiveFile| {
            let is_within = |(from, to): &(Cow<'_, [u8]>, Cow<'_, [u8]>)| {
                compare(&file.start_key, from).is_some_and(Ordering::is_ge)
                    && compare(&file.end_key, to).is_some_and(Ordering::is_lt)
            };
            file.column_family_name == family.name() && range.as_ref().is_none_or(is_within)
        };
        let inputs = self.live_files(is_input)?;
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // By default, a file that is already in the last level is not rewritten.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let range = range.as_ref().map(|(from, to)| (&from[..], &to[..]));
        let free_bytes = self
            .store
            .disk_space()
            .map_or(u64::MAX, |space| space.available_bytes);
        compact_within(self.db, family, range, &options, free_bytes).map_err(|error| self.error(error))?;
        // A manual compaction returns no status, and is canceled silently at shutdown.
        if self.live_files(|_| true)?.is_disjoint(&inputs) {
            Ok(())
        } else {
            Err(self.error("a compaction was interrupted; check the free disk space"))
        }
    }

    /// Makes RocksDB start a new manifest, which it does only when the current one is too large.
    /// Returns the names of the replaced manifests.
    fn replace_manifest(&self) -> Result<BTreeSet<String>, StoreError> {
        let old = self.files(|name| name.starts_with("MANIFEST-"))?;
        for _ in 0..PADDING_FLUSHES_MAX {
            self.pad(PADDING_BYTES)?;
            self.flush(Family::Staging)?;
            self.compact(Family::Staging, None)?;
            let current = fs::read_to_string(self.db.path().join("CURRENT"));
            if !old.contains(current.map_err(|error| self.error(error))?.trim()) {
                return Ok(old);
            }
        }
        Err(self.error("the manifest has not been replaced yet; the next attempt continues"))
    }

    /// Waits until each file in `names` has been deleted or is a live SST file.
    fn wait_until_deleted(&self, mut names: BTreeSet<String>) -> Result<(), StoreError> {
        let deadline = Instant::now() + DELETION_TIMEOUT;
        loop {
            names = &self.files(|name| names.contains(name))? - &self.live_files(|_| true)?;
            match names.first() {
                None => return Ok(()),
                Some(name) if Instant::now() >= deadline => {
                    return Err(self.error(format!("the obsolete file db/{name} is still in use")));
                }
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Returns the names of the files in the database directory that match `filter`.
    fn files(&self, filter: impl Fn(&str) -> bool) -> Result<BTreeSet<String>, StoreError> {
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(self.db.path()).map_err(|error| self.error(error))? {
            let name = entry.map_err(|error| self.error(error))?.file_name();
            names.extend(name.into_string().ok().filter(|name| filter(name)));
        }
        Ok(names)
    }

    /// Returns the names of the SST files that are part of the database and match `filter`.
    fn live_files(&self, filter: impl Fn(&LiveFile) -> bool) -> Result<BTreeSet<String>, StoreError> {
        let files = self
            .db
            .live_files()
            .map_err(|error| errors::from_read(&self.codec.dir, &error))?;
        let name = |file: LiveFile| file.name.trim_start_matches('/').to_owned();
        Ok(files.into_iter().filter(filter).map(name).collect())
    }

    fn background_errors(&self) -> Result<Option<u64>, StoreError> {
        let errors = self.db.property_int_value("rocksdb.background-errors");
        errors.map_err(|error| errors::from_read(&self.codec.dir, &error))
    }

    fn error(&self, detail: impl std::fmt::Display) -> StoreError {
        StoreError::Engine {
            path: self.codec.dir.to_path_buf(),
            detail: detail.to_string(),
        }
    }
}
