//! The RocksDB store. Each data directory has one database, in `db/`. Other components own the rest
//! of the directory.
//!
//! Invariants (numbered as in docs/internals/invariants.md):
//! - 10: an acknowledged [`Durability::Synced`] write survives any crash, or else the next open
//!   fails.
//! - 12: a write rejected with [`StoreError::DiskFull`] has no effect.
//! - 14: after a write with an unknown outcome, no writes are accepted until the database is
//!   reopened, which replays the WAL and increments [`Store::generation`]. RocksDB's built-in
//!   resume is not used, because it can keep a write in memory that the WAL has lost.
//!
//! Keys and values are opaque to this module, and `codec.rs` encrypts them. Only views have
//! dedicated threads (`view.rs`).

pub(crate) mod codec;
mod deletions;
pub(crate) mod encryption;
mod errors;
pub(crate) mod open;
pub(crate) mod options;
mod out_of_space;
mod shred;
mod stalls;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;
mod view;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use atoll_core::format::keys::KeyRange;
use atoll_core::model::limits;
use atoll_core::model::request::Order;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{
    DiskSpace, Durability, Family, ReserveShare, Store, StoreError, StoreView, Update, Visit, WriteSet,
};
use bytes::Bytes;
use rocksdb::{CompactOptions, DB, ReadOptions, WriteBatch};

use super::disk_reserve::DiskReserve;
use super::torn_tail;
use crate::rocks::codec::Codec;
use crate::rocks::deletions::Deletions;
use crate::rocks::open::{OpenReport, handle};
use crate::rocks::options::{Resources, RocksConfig};
use crate::rocks::out_of_space::has_background_errors;
use crate::rocks::shred::Shredder;
use crate::rocks::view::Views;

/// Canceling background work only signals the running compactions.
const WAIT_FOR_CANCELLATION: bool = false;

/// The last flush of the write-ahead log makes deferred writes durable.
const SYNC_WAL_ON_CLOSE: bool = true;

/// Duration after which a reverse scan has probably skipped thousands of deletion markers.
const SLOW_REVERSE_SCAN: Duration = Duration::from_millis(2);

/// Number of level-0 files in a family at which writes are slowed down. This is the RocksDB
/// default.
const SLOWDOWN_FILES: u32 = 20;
/// Families that receive range deletions from log truncation and snapshot installation.
const TRIMMED_FAMILIES: [Family; 4] = [Family::Log, Family::LogSeqs, Family::Raft, Family::Staging];

/// RocksDB statistics for metrics and status output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Total size of the memtables.
    pub memtable_bytes: u64,
    /// Current block cache usage.
    pub block_cache_bytes: u64,
    /// Estimated amount of data that compactions still have to rewrite.
    pub pending_compaction_bytes: u64,
    /// Total size of the SST files.
    pub table_files_bytes: u64,
    /// Whether writes are stalled waiting for flushes or compactions.
    pub is_write_stopped: bool,
    /// Number of write slowdowns caused by flushes or compactions since the last open.
    pub write_delays: u64,
    /// Number of write stops since the last open.
    pub write_stops: u64,
    /// Flushes and compactions that failed since the last open.
    pub background_errors: u64,
    /// Free space on the volume.
    pub free_bytes: u64,
}

/// The RocksDB store of one data directory.
pub struct RocksStore {
    dir: PathBuf,
    resources: Resources,
    reserve: DiskReserve,
    /// The open database, or `None` during a reopen or after a failed reopen. Readers hold the lock
    /// just long enough to clone the `Arc`. A reopen holds the lock exclusively.
    engine: RwLock<Option<Arc<DB>>>,
    /// Set when a write fails partway. The database must be reopened before the next write.
    needs_reopen: AtomicBool,
    /// Time until which failed writes are retried, because RocksDB has run out of space.
    retry_deadline: Mutex<Option<Instant>>,
    /// Whether there are range deletions whose space has not been reclaimed.
    has_trimmed: AtomicBool,
    pacer: stalls::WritePacer,
    deletions: Deletions,
    /// Time of the last reopen attempt. The lock is held during an attempt.
    reopening: Mutex<Option<Instant>>,
    generation: AtomicU64,
    views: Views,
}

impl RocksStore {
    /// Opens the unencrypted store in the data directory `dir`, creating it if necessary.
    ///
    /// # Errors
    /// Returns [`StoreError::Corrupted`] with the name of the corrupt file, [`StoreError::Engine`]
    /// if another process has locked the directory, or [`StoreError::DiskFull`].
    pub fn open(dir: &Path, config: RocksConfig) -> Result<(Self, OpenReport), StoreError> {
        Self::open_with(dir, config, None)
    }

    /// Like [`Self::open`], but with encryption if `cipher` is set. An existing unencrypted store is
    /// encrypted first, which takes as long as copying it.
    ///
    /// # Errors
    /// Also returns [`StoreError::WrongKey`].
    pub fn open_with(
        dir: &Path,
        config: RocksConfig,
        cipher: Option<Arc<Cipher>>,
    ) -> Result<(Self, OpenReport), StoreError> {
        encryption::prepare(dir, config, cipher.as_ref())?;
        Self::open_prepared(dir, config, cipher)
    }

    pub(super) fn open_prepared(
        dir: &Path,
        config: RocksConfig,
        cipher: Option<Arc<Cipher>>,
    ) -> Result<(Self, OpenReport), StoreError> {
        let resources = Resources::new(
            config,
            Codec {
                dir: dir.into(),
                cipher,
            },
        );
        let reserve = DiskReserve::new(dir.to_owned(), config.disk_reserve_bytes);
        let (engine, mut report) = open::open(dir, &resources, &reserve, |tail| torn_tail::mark(dir, tail))?;
        if report.truncated_tail.is_none() {
            report.truncated_tail = torn_tail::read_marker(dir)?;
        }
        let store = Self {
            dir: dir.to_owned(),
            resources,
            reserve,
            engine: RwLock::new(Some(Arc::new(engine))),
            needs_reopen: AtomicBool::new(false),
            retry_deadline: Mutex::new(None),
            has_trimmed: AtomicBool::new(true), // A previous run may have trimmed.
            pacer: stalls::WritePacer::default(),
            deletions: Deletions::default(),
            reopening: Mutex::new(None),
            generation: AtomicU64::new(1),
            views: Views::default(),
        };
        Ok((store, report))
    }

    /// Removes the marker file that records a torn write at the end of the WAL. The caller must
    /// first handle the possible data loss and persist the result.
    ///
    /// # Errors
    /// Fails if the data directory is not writable.
    pub fn clear_torn_tail(&self) -> Result<(), StoreError> {
        torn_tail::clear(&self.dir)
    }

    /// Changes how much of the volume is kept free, in bytes.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_disk_reserve_bytes(&self, bytes: u64) {
        self.reserve.set_reserve_bytes(bytes);
        self.reserve.invalidate_reading();
    }

    /// Cancels background work at shutdown, which unblocks callers waiting for a compaction in
    /// [`Store::reclaim`]. No writes may follow.
    pub fn cancel_compactions(&self) {
        if let Some(db) = &*self.engine.read().unwrap_or_else(PoisonError::into_inner) {
            db.cancel_all_background_work(WAIT_FOR_CANCELLATION);
        }
    }

    /// Returns RocksDB statistics. Costs a few microseconds and one system call.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the volume's free space cannot be read.
    pub fn engine_stats(&self) -> Result<EngineStats, StoreError> {
        let db = self.engine()?;
        let read_error = |error: rocksdb::Error| errors::from_read(&self.dir, &error);
        let sum = |property: &str| -> Result<u64, StoreError> {
            Family::ALL.iter().try_fold(0, |sum, family| {
                let value = db.property_int_value_cf(handle(&db, *family), property);
                Ok(sum + value.map_err(read_error)?.unwrap_or(0))
            })
        };
        let database_wide = |property: &str| -> Result<u64, StoreError> {
            Ok(db.property_int_value(property).map_err(read_error)?.unwrap_or(0))
        };
        let mut write_delays = 0;
        let mut write_stops = 0;
        for family in Family::ALL {
            let stalls = db
                .property_value_cf(handle(&db, family), "rocksdb.cf-write-stall-stats")
                .map_err(read_error)?
                .unwrap_or_default();
            write_delays += parse_count(&stalls, "total-delays");
            write_stops += parse_count(&stalls, "total-stops");
        }
        Ok(EngineStats {
            memtable_bytes: sum("rocksdb.size-all-mem-tables")?,
            block_cache_bytes: self.resources.cache_bytes(),
            pending_compaction_bytes: sum("rocksdb.estimate-pending-compaction-bytes")?,
            table_files_bytes: sum("rocksdb.total-sst-files-size")?,
            is_write_stopped: database_wide("rocksdb.is-write-stopped")? != 0,
            write_delays,
            write_stops,
            background_errors: database_wide("rocksdb.background-errors")?,
            free_bytes: self.reserve.free_bytes()?,
        })
    }

    fn engine(&self) -> Result<Arc<DB>, StoreError> {
        let current = || self.engine.read().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(db) = current() {
            return Ok(db);
        }
        // An earlier reopen failed. Reads retry it too, because another write may never arrive.
        self.recover()?;
        current().ok_or(StoreError::Closed)
    }

    #[cfg(test)]
    pub(super) fn database(&self) -> Result<Arc<DB>, StoreError> {
        self.engine()
    }

    fn reopen(&self) -> Result<(), StoreError> {
        let mut slot = self.engine.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(db) = slot.take() {
            self.views.close_all();
            if Arc::strong_count(&db) > 1 {
                // The other holder may be `reclaim`, which could wait minutes for a compaction.
                // Cancel the compaction and redo it later.
                db.cancel_all_background_work(WAIT_FOR_CANCELLATION);
                self.has_trimmed.store(true, Ordering::Release);
            }
            match wait_until_unshared(db) {
                Ok(db) => drop(db),
                Err(db) => {
                    *slot = Some(db);
                    return Err(self.recovering_error("scans are in progress"));
                }
            }
        }
        match open::open(&self.dir, &self.resources, &self.reserve, |_| Ok(())) {
            Ok((engine, _)) => {
                *slot = Some(Arc::new(engine));
                Ok(())
            }
            Err(error) => {
                // Fall back to read-only mode. `needs_reopen` stays set, which blocks writes. If
                // this also fails, the next read retries the reopen.
                *slot = open::open_read_only(&self.dir, &self.resources)
                    .ok()
                    .map(Arc::new);
                Err(error)
            }
        }
    }

    /// Reopens the database if necessary, and attempts an admitted write once.
    fn attempt_write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        let written = loop {
            self.recover()?;
            let db = self.engine()?;
            if let Some(written) = self.pacer.try_write(&db, durability, || self.batch(&db, sets)) {
                break written;
            }
        };
        written.map_err(|error| {
            if errors::is_out_of_space(&error) {
                self.on_out_of_space();
            } else {
                *self.retry_deadline() = None;
            }
            let error = errors::from_write(&self.dir, &error);
            if matches!(error, StoreError::OutcomeUnknown { .. }) {
                self.needs_reopen.store(true, Ordering::Release);
                self.reserve.invalidate_reading();
            }
            error
        })
    }

    fn is_full(&self) -> bool {
        matches!(self.reserve.check(0), Err(StoreError::DiskFull { .. }))
    }

    fn compact_deletions(&self) -> Result<(), StoreError> {
        let free_bytes = self.reserve.free_bytes()?;
        // A flush needs a writable database, and may use the same part of the reserve as a trim.
        if self.needs_reopen.load(Ordering::Acquire)
            || free_bytes < ReserveShare::Trim.floor(self.reserve.reserve_bytes())
        {
            return Ok(());
        }
        // Deletes fill the write-ahead log, which must not exhaust their share of the reserve.
        let has_large_log = || open::reopening_bytes(&self.dir) >= self.reserve.reserve_bytes() / 8;
        let can_free_rows = || {
            self.engine()
                .is_ok_and(|db| self.deletions.can_free_rows(&db, free_bytes))
        };
        // A compaction that runs out of space deletes its output, so the disk may not be full
        // afterward. RocksDB still skips large compactions until the database is reopened. That is
        // useful unless much of their input would be discarded.
        let is_blocking_mass_deletion = || {
            self.engine()
                .is_ok_and(|db| has_background_errors(&db) && self.deletions.has_many_deleted_rows(&db))
        };
        let is_urgent = if self.is_full() {
            can_free_rows() || has_large_log()
        } else {
            is_blocking_mass_deletion() && can_free_rows()
        };
        if is_urgent {
            self.clear_out_of_space_state()?;
        }
        let db = self.engine()?;
        // Automatic compactions are due in this state, and a later call continues after them.
        if is_near_stall(&db) {
            return Ok(());
        }
        let compacted = if is_urgent {
            self.deletions.compact_full_disk(&db, free_bytes)
        } else {
            self.deletions.compact(&db, free_bytes)
        };
        self.reserve.invalidate_reading();
        compacted.map_err(|error| errors::from_read(&self.dir, &error))
    }

    fn recovering_error(&self, detail: &'static str) -> StoreError {
        StoreError::Recovering {
            path: self.dir.clone(),
            detail,
        }
    }

    fn batch(&self, db: &DB, sets: &[WriteSet]) -> WriteBatch {
        // Preallocate, including RocksDB's framing overhead, to avoid repeated copies as the batch
        // grows.
        let bytes: usize = sets.iter().map(WriteSet::size_bytes).sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes + bytes / 8 + 64);
        // Looking up a handle compares family names, so do it once per batch.
        let mut handles = [None; Family::ALL.len()];
        let codec = &self.resources.codec;
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            let column = *handles[family as usize].get_or_insert_with(|| handle(db, family));
            let stored = |key| codec.encode_key(family, key);
            match update {
                Update::Put { key, value } => {
                    batch.put_cf(column, stored(key), codec.encode_value(family, key, value));
                }
                Update::Delete { key } => batch.delete_cf(column, stored(key)),
                // RocksDB would write an inverted range to its WAL and then fail on it at every
                // startup.
                Update::DeleteRange { from, to } if from >= to => {}
                Update::DeleteRange { from, to } => batch.delete_range_cf(column, stored(from), stored(to)),
            }
        }
        batch
    }
}

impl Store for RocksStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let db = self.engine()?;
        let codec = &self.resources.codec;
        let read = db.get_pinned_cf(handle(&db, family), codec.encode_key(family, key));
        codec.decode_read(family, key, read)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError> {
        if from >= to {
            return Ok(());
        }
        let db = self.engine()?;
        let codec = &self.resources.codec;
        let mut options = ReadOptions::default();
        options.set_prefix_same_as_start(self.resources.can_filter_scan(family, from, to));
        options.set_iterate_upper_bound(codec.encode_key(family, to));
        let mut iterator = db.raw_iterator_cf_opt(handle(&db, family), options);
        iterator.seek(codec.encode_key(family, from));
        codec.visit_entries(family, iterator, Order::Ascending, visit)
    }

    fn scan_reverse(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        if from >= to {
            return Ok(());
        }
        let db = self.engine()?;
        let codec = &self.resources.codec;
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(codec.encode_key(family, from));
        options.set_iterate_upper_bound(codec.encode_key(family, to));
        let mut iterator = db.raw_iterator_cf_opt(handle(&db, family), options);
        let started = Instant::now();
        iterator.seek_to_last();
        let mut lowest = from.to_vec();
        codec.visit_entries(family, iterator, Order::Descending, &mut |key, value| {
            let flow = visit(key, value);
            if flow.is_break() {
                lowest = key.to_vec();
            }
            flow
        })?;
        drop(db);
        // Only forward scans make RocksDB flush a memtable with long runs of deletion markers.
        if family == Family::Search && started.elapsed() > SLOW_REVERSE_SCAN {
            self.scan(family, &lowest, to, &mut |_, _| ControlFlow::Continue(()))?;
        }
        Ok(())
    }

    fn get_each(&self, family: Family, keys: &[Vec<u8>], visit: Visit<'_>) -> Result<(), StoreError> {
        let db = self.engine()?;
        let codec = &self.resources.codec;
        let column = handle(&db, family);
        let snapshot = db.snapshot();
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        for key in keys {
            let read = db.get_pinned_cf_opt(column, codec.encode_key(family, key), &options);
            if let Some(value) = codec.decode_read(family, key, read)?
                && visit(key, &value).is_break()
            {
                break;
            }
        }
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.views.open(&self.resources.codec, self.engine()?)
    }

    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        let started = Instant::now();
        self.reserve.admit(sets, || self.is_compacting())?;
        if let Err(failure) = self.attempt_write(sets, durability) {
            self.retry_write(sets, durability, started, failure)?;
        }
        self.deletions.record(sets);
        if sets.iter().any(WriteSet::removes_range) {
            self.has_trimmed.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn has_reserve(&self, share: ReserveShare) -> bool {
        self.reserve.may_admit(share, || self.is_compacting())
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        self.reserve.disk_space().ok()
    }

    fn check_writable(&self, bytes: u64) -> Result<(), StoreError> {
        // A full disk takes precedence, because partition leaders must keep rejecting new data.
        self.reserve.check(bytes)?;
        if self.needs_reopen.load(Ordering::Acquire) {
            return Err(self.recovering_error("a write failed"));
        }
        Ok(())
    }

    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    fn recover(&self) -> Result<u64, StoreError> {
        if !self.needs_reopen.load(Ordering::Acquire) {
            return Ok(self.generation());
        }
        let mut last_attempt = self.reopening.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.needs_reopen.load(Ordering::Acquire) {
            return Ok(self.generation()); // Another thread recovered first.
        }
        self.reserve.admit_recovery(open::reopening_bytes(&self.dir))?;
        let interval = Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS);
        if last_attempt.is_some_and(|at| at.elapsed() < interval) {
            return Err(self.recovering_error("the last reopen attempt was too recent"));
        }
        *last_attempt = Some(Instant::now());
        self.reopen()?;
        let generation = self.generation.fetch_add(1, Ordering::AcqRel) + 1;
        self.needs_reopen.store(false, Ordering::Release);
        tracing::info!(dir = %self.dir.display(), generation, "store reopened after a failed write");
        Ok(generation)
    }

    fn shred(&self, rows: &KeyRange) -> Result<(), StoreError> {
        self.recover()?;
        // A compaction keeps every version that a snapshot can read.
        self.views.close_older();
        let db = self.engine()?;
        let shredder = Shredder {
            store: self,
            db: &db,
            codec: &self.resources.codec,
        };
        let result = shredder.run(rows);
        self.reserve.invalidate_reading();
        result
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        if !self.is_full() || !self.has_trimmed.load(Ordering::Acquire) {
            return self.compact_deletions();
        }
        // The last reopen may have failed, and a full disk rejects the writes that would retry it.
        self.recover()?;
        self.clear_out_of_space_state()?;
        let db = self.engine()?;
        self.has_trimmed.store(false, Ordering::Release);
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        for family in TRIMMED_FAMILIES {
            db.compact_range_cf_opt(handle(&db, family), None::<&[u8]>, None::<&[u8]>, &options);
        }
        self.reserve.invalidate_reading();
        // Manual compaction returns no status, so check the background error count, which was zero
        // before.
        let has_failed = has_background_errors(&db);
        drop(db);
        if !has_failed {
            return self.compact_deletions();
        }
        self.has_trimmed.store(true, Ordering::Release);
        // Compacting the deleted rows may make room for the compaction that failed.
        self.compact_deletions()?;
        Err(StoreError::Engine {
            path: self.dir.clone(),
            detail: "a compaction failed; see db/LOG in the data directory for the cause".to_owned(),
        })
    }
}

impl Drop for RocksStore {
    /// Syncs the WAL to make deferred writes durable. If a write has failed, skips the sync and
    /// leaves recovery to the next open.
    fn drop(&mut self) {
        let slot = self.engine.get_mut().unwrap_or_else(PoisonError::into_inner);
        let Some(db) = slot.take() else { return };
        self.views.close_all();
        if !self.needs_reopen.load(Ordering::Acquire)
            && let Err(error) = db.flush_wal(SYNC_WAL_ON_CLOSE)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "failed to sync the write-ahead log at shutdown; deferred writes may be lost");
        }
        // Release the database lock before returning, so that the directory can be reopened.
        drop(wait_until_unshared(db));
    }
}

/// Returns whether a flush may wait for compactions, which never finish on a full disk.
fn is_near_stall(db: &DB) -> bool {
    let is_set = |property: &str| matches!(db.property_int_value(property), Ok(Some(1..)));
    // A flush also waits if its file would cause a stall, and a manual compaction flushes again.
    let has_many_files = |family: Family| {
        let files = db.property_value_cf(handle(db, family), "rocksdb.num-files-at-level0");
        let files = files
            .ok()
            .flatten()
            .and_then(|files| files.trim().parse::<u32>().ok());
        files.is_some_and(|files| files + 2 >= SLOWDOWN_FILES)
    };
    is_set("rocksdb.is-write-stopped")
        || is_set("rocksdb.actual-delayed-write-rate")
        || Family::ALL.into_iter().any(has_many_files)
}

/// Extracts a count from RocksDB statistics of the form `name: count, …`.
fn parse_count(statistics: &str, name: &str) -> u64 {
    let mut entries = statistics.split([',', '\n']);
    let found = entries.find_map(|entry| entry.trim().strip_prefix(name)?.strip_prefix(": "));
    found.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}

/// Waits until no reader holds `db` and unwraps it. Returns the `Arc` as the error on timeout.
fn wait_until_unshared(mut db: Arc<DB>) -> Result<DB, Arc<DB>> {
    let deadline = Instant::now() + Duration::from_millis(limits::STORE_REOPEN_WAIT_MS);
    loop {
        db = match Arc::try_unwrap(db) {
            Ok(db) => return Ok(db),
            Err(shared) if Instant::now() >= deadline => return Err(shared),
            Err(shared) => shared,
        };
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[cfg(test)]
#[path = "rocks_test.rs"]
mod tests;

#[cfg(test)]
#[path = "rocks_full_disk_test.rs"]
mod full_disk_tests;
