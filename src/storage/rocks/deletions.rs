//! Compacts the store after mass deletions.
//!
//! RocksDB records a deletion as a marker, which scans must skip and which frees no space until a
//! compaction meets the deleted key. Compactions are triggered by new writes, so a store that falls
//! idle after a mass deletion would stay large and slow.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use atoll_runtime::env::store::{Family, Update, WriteSet};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::open::handle;
use super::out_of_space::has_background_errors;

/// Number of deletions in a family that is worth a flush. Skipping this many markers doubles the
/// time of a small listing.
const DELETIONS_MIN: u64 = 1024;
/// Size of deleted rows that is worth a flush, regardless of their number.
const FREED_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Size of deleted rows that is worth a compaction on a full disk: about one value of maximum size.
const FULL_DISK_FREED_BYTES_MIN: u64 = 1024 * 1024;
/// RocksDB's default limit on the input of one compaction, which is 25 files.
const DEFAULT_STEP_BYTES: u64 = 25 * 64 * 1024 * 1024;
/// A family is compacted once its keys or bytes are at most this many times the deleted keys or
/// bytes, which bounds the write amplification of these compactions.
const SIZE_PER_DELETION_MAX: u64 = 4;
/// Number of calls after a mass deletion in which the logs are compacted. The logs still hold the
/// deleted data until they are truncated, which takes up to a minute.
const LOG_ROUNDS: u64 = 3;
/// Families that hold logs, which shrink through range deletions.
const LOG_FAMILIES: [Family; 3] = [Family::Log, Family::LogSeqs, Family::Raft];

/// Deleted keys or bytes that compactions have yet to process.
#[derive(Debug, Default)]
struct Backlog {
    unflushed: AtomicU64,
    /// Flushed by [`Deletions::compact`], but not compacted.
    flushed: AtomicU64,
}

impl Backlog {
    fn unflushed(&self) -> u64 {
        self.unflushed.load(Ordering::Relaxed)
    }

    /// Counts everything as flushed, and returns whether it is a large share of `size`.
    fn on_flushed(&self, size: u64) -> bool {
        let new = self.unflushed.swap(0, Ordering::Relaxed);
        let total = self.flushed.fetch_add(new, Ordering::Relaxed) + new;
        total > 0 && total.saturating_mul(SIZE_PER_DELETION_MAX) >= size
    }
}

/// Tracks deletions and decides which families to compact.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    keys: [Backlog; Family::ALL.len()],
    /// Tracked only for [`Family::Rows`].
    bytes: [Backlog; Family::ALL.len()],
    /// Whether each family has had a range deletion since its last compaction.
    is_truncated: [AtomicBool; Family::ALL.len()],
    /// Remaining calls in which the logs are compacted.
    log_rounds: AtomicU64,
    /// Whether [`Family::Chunks`] had many new deletions in the previous call.
    were_queues_busy: AtomicBool,
}

impl Deletions {
    pub(crate) fn record(&self, sets: &[WriteSet]) {
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            let index = family as usize;
            match update {
                Update::Put { .. } => {}
                Update::Delete { .. } => {
                    self.keys[index].unflushed.fetch_add(1, Ordering::Relaxed);
                }
                Update::DeleteRange { .. } => self.is_truncated[index].store(true, Ordering::Relaxed),
            }
        }
        let freed = sets.iter().map(WriteSet::freed_row_bytes).sum();
        self.bytes[Family::Rows as usize]
            .unflushed
            .fetch_add(freed, Ordering::Relaxed);
    }

    fn is_worth_a_flush(&self, family: Family) -> bool {
        self.keys[family as usize].unflushed() >= DELETIONS_MIN
            || self.bytes[family as usize].unflushed() >= FREED_BYTES_MIN
    }

    /// Flushes the families that have many new deletions, and compacts those in which deletions
    /// make up a large share. Does nothing otherwise. `free_bytes` is the free disk space.
    pub(crate) fn compact(&self, db: &DB, free_bytes: u64) -> Result<(), rocksdb::Error> {
        // Once a mass deletion has ended, flush every family. This covers the last few deletions,
        // and lets RocksDB delete the write-ahead log.
        let has_ended = !self.is_worth_a_flush(Family::Rows) && self.log_rounds.load(Ordering::Relaxed) > 0;
        if has_ended {
            self.log_rounds.fetch_sub(1, Ordering::Relaxed);
        }
        // Uploads constantly delete entries of the chunk queues, and regular compactions remove
        // those markers. The whole family is rewritten only once the deletions have stopped.
        let are_queues_busy = self.is_worth_a_flush(Family::Chunks);
        let were_queues_busy = self.were_queues_busy.swap(are_queues_busy, Ordering::Relaxed);
        let mut due = Vec::new();
        for family in Family::ALL {
            let has_queues = family == Family::Chunks;
            let needs_flush = has_ended || self.is_worth_a_flush(family) || (has_queues && were_queues_busy);
            if !needs_flush {
                continue;
            }
            db.flush_cf(handle(db, family))?;
            let keys = property(db, family, "rocksdb.estimate-num-keys")?;
            let bytes = property(db, family, "rocksdb.live-sst-files-size")?;
            let has_many_keys = self.keys[family as usize].on_flushed(keys);
            let has_many_bytes = self.bytes[family as usize].on_flushed(bytes);
            let is_truncated_log =
                LOG_FAMILIES.contains(&family) && self.is_truncated[family as usize].load(Ordering::Relaxed);
            let is_due = has_many_keys || has_many_bytes || (has_ended && is_truncated_log);
            let is_postponed = has_queues && are_queues_busy;
            if is_due && !is_postponed && self.has_room(db, family, free_bytes) {
                due.push(family);
            }
        }
        if !has_ended && due.contains(&Family::Rows) {
            self.log_rounds.store(LOG_ROUNDS, Ordering::Relaxed);
        }
        for family in due {
            self.keys[family as usize].flushed.store(0, Ordering::Relaxed);
            self.is_truncated[family as usize].store(false, Ordering::Relaxed);
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            // A file can reach the last level with its markers, by a move without a rewrite.
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            self.compact_family(db, family, &options, free_bytes)?;
        }
        Ok(())
    }

    /// Frees the write-ahead log and the space of deleted rows, however small their share is.
    pub(crate) fn compact_full_disk(&self, db: &DB, free_bytes: u64) -> Result<(), rocksdb::Error> {
        for family in Family::ALL {
            db.flush_cf(handle(db, family))?;
        }
        if self.can_free_rows(db, free_bytes) {
            let freed = &self.bytes[Family::Rows as usize];
            let newly_freed = freed.unflushed.swap(0, Ordering::Relaxed);
            freed.flushed.fetch_add(newly_freed, Ordering::Relaxed);
            self.log_rounds.store(LOG_ROUNDS, Ordering::Relaxed);
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            self.compact_family(db, Family::Rows, &options, free_bytes)?;
        }
        Ok(())
    }

    /// Compacts a flushed family, and resets the estimate of its deleted bytes if that succeeds.
    fn compact_family(
        &self,
        db: &DB,
        family: Family,
        options: &CompactOptions,
        free_bytes: u64,
    ) -> Result<(), rocksdb::Error> {
        compact_within(db, family, None, options, free_bytes)?;
        // A manual compaction returns no error if it runs out of space or is skipped. Halving the
        // estimate limits the retries, in case the estimate was too high.
        let flushed = &self.bytes[family as usize].flushed;
        let estimate = flushed.swap(0, Ordering::Relaxed);
        if has_background_errors(db) {
            flushed.store(estimate / 2, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Returns whether enough rows were deleted for a compaction on a full disk.
    pub(crate) fn can_free_rows(&self, db: &DB, free_bytes: u64) -> bool {
        self.freed_bytes(Family::Rows) >= FULL_DISK_FREED_BYTES_MIN
            && self.has_room(db, Family::Rows, free_bytes)
    }

    /// Returns whether deleted rows make up a large share of their family.
    pub(crate) fn has_many_deleted_rows(&self, db: &DB) -> bool {
        let freed_bytes = self.freed_bytes(Family::Rows);
        property(db, Family::Rows, "rocksdb.live-sst-files-size")
            .is_ok_and(|size| freed_bytes.saturating_mul(SIZE_PER_DELETION_MAX) >= size)
    }

    fn freed_bytes(&self, family: Family) -> u64 {
        let freed = &self.bytes[family as usize];
        freed.unflushed() + freed.flushed.load(Ordering::Relaxed)
    }

    /// Estimates whether there is room to merge level 0 into the next level, which is the only step
    /// of a compaction that cannot be divided.
    fn has_room(&self, db: &DB, family: Family, free_bytes: u64) -> bool {
        let mut files = db.live_files().unwrap_or_default();
        files.retain(|file| file.column_family_name == family.name());
        let next_level = files
            .iter()
            .map(|file| file.level)
            .filter(|level| *level > 0)
            .min();
        let inputs = files.iter().filter(|file| file.level <= next_level.unwrap_or(0));
        let input_bytes: u64 = inputs.map(|file| file.size as u64).sum();
        input_bytes.saturating_sub(self.freed_bytes(family)) <= free_bytes / 4 * 3
    }
}

/// Compacts a range of stored keys, or a whole family. A compaction deletes its input only after
/// writing its output, so a large family is compacted in steps of a quarter of `free_bytes`.
pub(crate) fn compact_within(
    db: &DB,
    family: Family,
    range: Option<(&[u8], &[u8])>,
    options: &CompactOptions,
    free_bytes: u64,
) -> Result<(), rocksdb::Error> {
    let set_step = |bytes: u64| {
        db.set_options_cf(
            handle(db, family),
            &[("max_compaction_bytes", &bytes.to_string())],
        )
    };
    let step_bytes = free_bytes / 4;
    let is_tight = step_bytes < property(db, family, "rocksdb.live-sst-files-size")?.min(DEFAULT_STEP_BYTES);
    if is_tight {
        set_step(step_bytes)?;
    }
    let (from, to) = range.unzip();
    db.compact_range_cf_opt(handle(db, family), from, to, options);
    if is_tight {
        set_step(DEFAULT_STEP_BYTES)?;
    }
    Ok(())
}

fn property(db: &DB, family: Family, name: &str) -> Result<u64, rocksdb::Error> {
    Ok(db.property_int_value_cf(handle(db, family), name)?.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use atoll_runtime::env::store::{Durability, Store as _};

    use super::*;
    use crate::{RocksConfig, RocksStore};

    fn open(dir: &tempfile::TempDir) -> RocksStore {
        let config = RocksConfig {
            disk_reserve_bytes: 0,
            ..RocksConfig::default()
        };
        RocksStore::open(dir.path(), config).unwrap().0
    }

    /// Applies `update` to `count` incompressible keys.
    fn write(store: &RocksStore, count: u64, update: impl Fn(&mut WriteSet, &[u8])) {
        let mut set = WriteSet::new();
        for number in 0..count {
            update(&mut set, blake3::hash(&number.to_be_bytes()).as_bytes());
        }
        store.write(&[set], Durability::Deferred).unwrap();
    }

    fn flushed_bytes(store: &RocksStore, family: Family) -> u64 {
        let db = store.database().unwrap();
        db.flush_cf(handle(&db, family)).unwrap();
        property(&db, family, "rocksdb.live-sst-files-size").unwrap()
    }

    #[test]
    fn mass_deletion_frees_the_rows_and_then_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        for family in [Family::Rows, Family::Log] {
            write(&store, DELETIONS_MIN + 10, |set, key| set.put(family, key, key));
            assert!(flushed_bytes(&store, family) > 30_000);
        }
        write(&store, DELETIONS_MIN, |set, key| set.delete(Family::Rows, key));
        store.reclaim().unwrap();
        assert!(flushed_bytes(&store, Family::Rows) < 5000);
        assert!(flushed_bytes(&store, Family::Log) > 30_000);

        let mut truncation = WriteSet::new();
        truncation.delete_range(Family::Log, &[], &[u8::MAX; 33]);
        store.write(&[truncation], Durability::Deferred).unwrap();
        store.reclaim().unwrap();
        assert_eq!(flushed_bytes(&store, Family::Log), 0);
    }

    #[test]
    fn chunk_family_is_compacted_once_its_deletions_stop() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        write(&store, DELETIONS_MIN, |set, key| set.delete(Family::Chunks, key));
        store.reclaim().unwrap();
        assert!(flushed_bytes(&store, Family::Chunks) > 30_000);
        store.reclaim().unwrap();
        assert_eq!(flushed_bytes(&store, Family::Chunks), 0);
    }

    #[test]
    fn few_deletions_are_compacted_only_if_they_free_much_space() {
        for (freed_bytes, is_compacted) in [(0, false), (FREED_BYTES_MIN, true)] {
            let dir = tempfile::tempdir().unwrap();
            let store = open(&dir);
            write(&store, 1, |set, key| set.put(Family::Rows, key, key));
            flushed_bytes(&store, Family::Rows);
            write(&store, 1, |set, key| {
                set.delete(Family::Rows, key);
                set.add_freed_row_bytes(freed_bytes);
            });
            store.reclaim().unwrap();
            let bytes = property(
                &store.database().unwrap(),
                Family::Rows,
                "rocksdb.live-sst-files-size",
            );
            assert_eq!(bytes.unwrap() == 0, is_compacted);
        }
    }
}
