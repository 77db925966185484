//! Compacts the store after mass deletions.
//!
//! RocksDB records a deletion as a marker, which scans must skip and which frees no space until a
//! compaction meets the deleted key. Compactions are triggered by new writes, so a store that falls
//! idle after a mass deletion would stay large and slow.

use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB};

use super::rocks_open::handle;
use crate::ports::store::{Family, Update, WriteSet};

/// Number of deletions in a family that is worth a flush. Skipping this many markers takes about a
/// millisecond.
const DELETIONS_MIN: u64 = 4096;
/// A family is compacted once it has at most this many keys per deletion, which bounds the write
/// amplification of these compactions.
const KEYS_PER_DELETION_MAX: u64 = 4;
/// Number of calls after a mass deletion in which the logs are compacted. The logs still hold the
/// deleted data until they are truncated, which takes up to a minute.
const LOG_ROUNDS: u64 = 3;
/// Families that hold logs, which shrink through range deletions.
const LOG_FAMILIES: [Family; 3] = [Family::Log, Family::LogSeqs, Family::Raft];

/// Counts the deletions that compactions have yet to process.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// Deletions in each family since its last flush by [`Self::compact`].
    unflushed: [AtomicU64; Family::ALL.len()],
    /// Deletions in each family that have been flushed but not compacted.
    uncompacted: [AtomicU64; Family::ALL.len()],
    /// Remaining calls in which the logs are compacted.
    log_rounds: AtomicU64,
}

impl Deletions {
    pub(super) fn record(&self, sets: &[WriteSet]) {
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            if matches!(update, Update::Delete { .. }) {
                self.unflushed[family as usize].fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Flushes the families that have many new deletions, and compacts those in which deletions
    /// make up a large share. Does nothing otherwise. `free_bytes` is the free disk space.
    pub(super) fn compact(&self, db: &DB, free_bytes: u64) -> Result<(), rocksdb::Error> {
        let mut due = Vec::new();
        let mut is_deleting = false;
        for family in Family::ALL {
            let unflushed = &self.unflushed[family as usize];
            if unflushed.load(Ordering::Relaxed) < DELETIONS_MIN {
                continue;
            }
            is_deleting |= family == Family::Rows;
            let new = unflushed.swap(0, Ordering::Relaxed);
            let deletions = self.uncompacted[family as usize].fetch_add(new, Ordering::Relaxed) + new;
            db.flush_cf(handle(db, family))?;
            if deletions * KEYS_PER_DELETION_MAX >= property(db, family, "rocksdb.estimate-num-keys")? {
                due.push(family);
            }
        }
        if due.contains(&Family::Rows) {
            self.log_rounds.store(LOG_ROUNDS, Ordering::Relaxed);
        }
        // Under a sustained load, the logs are compacted by their own writes.
        if !is_deleting && self.log_rounds.load(Ordering::Relaxed) > 0 {
            self.log_rounds.fetch_sub(1, Ordering::Relaxed);
            // A write-ahead log file is deleted only after every family in it has been flushed.
            for family in Family::ALL {
                db.flush_cf(handle(db, family))?;
            }
            due.extend(LOG_FAMILIES);
        }
        for family in due {
            // The output of a compaction can be as large as its input.
            if property(db, family, "rocksdb.live-sst-files-size")? < free_bytes {
                self.uncompacted[family as usize].store(0, Ordering::Relaxed);
                let mut options = CompactOptions::default();
                options.set_exclusive_manual_compaction(false);
                // A file can reach the last level with its markers, by a move without a rewrite.
                options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
                db.compact_range_cf_opt(handle(db, family), None::<&[u8]>, None::<&[u8]>, &options);
            }
        }
        Ok(())
    }
}

fn property(db: &DB, family: Family, name: &str) -> Result<u64, rocksdb::Error> {
    Ok(db.property_int_value_cf(handle(db, family), name)?.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ports::store::{Durability, Store as _};
    use crate::storage::{RocksConfig, RocksStore};

    #[test]
    fn mass_deletion_frees_the_rows_and_then_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let config = RocksConfig {
            disk_reserve_bytes: 0,
            ..RocksConfig::default()
        };
        let (store, _) = RocksStore::open(dir.path(), config).unwrap();
        let write = |update: &dyn Fn(&mut WriteSet, &[u8])| {
            let mut set = WriteSet::new();
            for number in 0..DELETIONS_MIN {
                update(&mut set, blake3::hash(&number.to_be_bytes()).as_bytes());
            }
            store.write(&[set], Durability::Deferred).unwrap();
        };
        let size =
            |family| property(&store.database().unwrap(), family, "rocksdb.live-sst-files-size").unwrap();
        for family in [Family::Rows, Family::Log] {
            write(&|set, key| set.put(family, key, key));
            let db = store.database().unwrap();
            db.flush_cf(handle(&db, family)).unwrap();
        }
        store.reclaim().unwrap();
        assert!(size(Family::Rows) > 100_000);

        write(&|set, key| set.delete(Family::Rows, key));
        store.reclaim().unwrap();
        assert_eq!(size(Family::Rows), 0);
        assert!(size(Family::Log) > 100_000);

        let mut truncation = WriteSet::new();
        truncation.delete_range(Family::Log, &[], &[u8::MAX; 33]);
        store.write(&[truncation], Durability::Deferred).unwrap();
        store.reclaim().unwrap();
        assert_eq!(size(Family::Log), 0);
    }
}
