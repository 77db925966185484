//! Waits out write stalls outside RocksDB.
//!
//! A writer that waits inside RocksDB stays at the head of the write queue. If a flush then runs out
//! of space, the writer waits for RocksDB's automatic recovery (`DBImpl::DelayWrite`), while the
//! recovery waits to enter the write queue (`DBImpl::ResumeImpl`). Freeing space does not end this
//! deadlock. The store therefore writes with `no_slowdown`, and repeats the rejected writes.
//!
//! During a slowdown, RocksDB charges each attempt for the size of the previous attempt, even if that
//! attempt was rejected. Repeating a batch would thus halve the permitted rate. Instead, empty batches
//! are repeated until one is accepted, which leaves almost nothing to charge to the real batch.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_runtime::env::store::Durability;
use rocksdb::{DB, WriteBatch, WriteOptions};

use super::errors;

/// Interval between checks for the end of a stall, for which RocksDB has no notification.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// The rate limit in bytes per second, or 0 outside a slowdown.
const RATE_PROPERTY: &str = "rocksdb.actual-delayed-write-rate";

/// Paces the writes to one database.
#[derive(Debug, Default)]
pub(super) struct WritePacer {
    is_stalling: AtomicBool,
}

impl WritePacer {
    /// Attempts a write. Returns `None` after a pause if a stall has prevented the write.
    pub(super) fn try_write(
        &self,
        db: &DB,
        durability: Durability,
        batch: impl FnOnce() -> WriteBatch,
    ) -> Option<Result<(), rocksdb::Error>> {
        match self.probe(db).and_then(|()| write(db, batch(), durability)) {
            Err(error) if errors::is_stall(&error) => {
                self.is_stalling.store(true, Ordering::Relaxed);
                std::thread::sleep(CHECK_INTERVAL);
                None
            }
            written => Some(written),
        }
    }

    /// Fails if a known stall does not permit another write yet.
    fn probe(&self, db: &DB) -> Result<(), rocksdb::Error> {
        if self.is_stalling.load(Ordering::Relaxed) {
            write(db, WriteBatch::default(), Durability::Deferred)?;
            let is_limited = matches!(db.property_int_value(RATE_PROPERTY), Ok(Some(1..)));
            self.is_stalling.store(is_limited, Ordering::Relaxed);
        }
        Ok(())
    }
}

fn write(db: &DB, batch: WriteBatch, durability: Durability) -> Result<(), rocksdb::Error> {
    let mut options = WriteOptions::default();
    options.set_sync(durability == Durability::Synced);
    options.set_no_slowdown(true);
    db.write_opt(batch, &options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowdown_charges_each_batch_once() {
        const WRITES: u8 = 10;
        let dir = tempfile::tempdir().unwrap();
        let db = DB::open_default(dir.path()).unwrap();
        // One file starts a slowdown, but not the compaction that would end it.
        db.set_options(&[("level0_slowdown_writes_trigger", "1")])
            .unwrap();
        db.put(b"first", b"").unwrap();
        db.flush().unwrap();
        assert!(db.property_int_value(RATE_PROPERTY).unwrap() > Some(0));

        let pacer = WritePacer::default();
        let mut attempts = 0;
        for key in 0..WRITES {
            let mut batch = || {
                attempts += 1;
                assert!(attempts <= WRITES + 2, "batches are rejected repeatedly");
                let mut batch = WriteBatch::default();
                batch.put([key], vec![0_u8; 500_000]);
                batch
            };
            while pacer.try_write(&db, Durability::Deferred, &mut batch).is_none() {}
        }
        drop(db);
        let db = DB::open_default(dir.path()).unwrap();
        assert!((0..WRITES).all(|key| db.get([key]).unwrap().is_some()));
    }
}
