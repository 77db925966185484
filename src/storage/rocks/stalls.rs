//! Waits out write stalls outside RocksDB.
//!
//! A writer that waits inside RocksDB stays at the head of the write queue. If a flush then runs out
//! of space, the writer waits for RocksDB's automatic recovery (`DBImpl::DelayWrite`), while the
//! recovery waits to enter the write queue (`DBImpl::ResumeImpl`). Freeing space does not end this
//! deadlock. The store therefore writes with `no_slowdown`, and repeats the rejected writes.

use std::time::{Duration, Instant};

use rocksdb::DB;

/// Interval between checks for the end of a stall, for which RocksDB has no notification.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// RocksDB charges its rate limit for the rejected attempt as well as for the next attempt. A writer
/// that waited for only one charge would never succeed during a slowdown.
const CHARGES_PER_WRITE: u128 = 2;
const MILLIS_PER_SECOND: u128 = 1000;

/// Blocks until a rejected write of `bytes` should be repeated.
pub(super) fn pause(db: &DB, bytes: usize) {
    let started_at = Instant::now();
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        // Without a rate limit, the next attempt shows whether writes are still stopped.
        let Ok(Some(bytes_per_second @ 1..)) = db.property_int_value("rocksdb.actual-delayed-write-rate")
        else {
            return;
        };
        let allowed_bytes =
            started_at.elapsed().as_millis() * u128::from(bytes_per_second) / MILLIS_PER_SECOND;
        if allowed_bytes >= CHARGES_PER_WRITE * bytes as u128 {
            return;
        }
    }
}
