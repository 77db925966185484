//! Recovers after RocksDB has run out of space (decision 0100).
//!
//! The disk reserve cannot prevent this, because the size of a compaction's output is unknown in
//! advance, and RocksDB cannot stop a compaction at a threshold of free space.

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Instant;

use atoll_runtime::env::store::{Durability, Family, Store as _, StoreError, WriteSet};
use rocksdb::DB;

use super::open::{self, handle};
use super::{RocksStore, errors, is_near_stall};
use crate::disk_reserve::{COMPACTION_POLL_INTERVAL, COMPACTION_TIMEOUT};

/// Returns whether a flush or a compaction has failed since the database was opened.
pub(super) fn has_background_errors(db: &DB) -> bool {
    matches!(db.property_int_value("rocksdb.background-errors"), Ok(Some(1..)))
}

impl RocksStore {
    /// Returns whether a compaction, a flush or a reopen is running. Each of them needs space for
    /// its output before it deletes its input.
    pub(super) fn is_compacting(&self) -> bool {
        let Ok(engine) = self.engine.try_read() else {
            return true;
        };
        let Some(db) = engine.as_ref() else {
            return false;
        };
        let is_running = |property: &str| matches!(db.property_int_value(property), Ok(Some(1..)));
        is_running("rocksdb.num-running-compactions") || is_running("rocksdb.num-running-flushes")
    }

    /// Schedules the reopen that clears RocksDB's out-of-space state, and lets writes wait for it.
    pub(super) fn on_out_of_space(&self) {
        *self.retry_deadline() = Some(Instant::now() + COMPACTION_TIMEOUT);
        self.needs_reopen.store(true, Ordering::Release);
    }

    pub(super) fn retry_deadline(&self) -> MutexGuard<'_, Option<Instant>> {
        self.retry_deadline.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Retries a write that ended with `failure`, if RocksDB has just run out of space. Starts no
    /// attempt later than [`COMPACTION_TIMEOUT`] after `started`.
    ///
    /// A compaction that fills the volume also fails the concurrent writes and flushes, and then
    /// deletes its output. Write sets are idempotent, so an attempt that reached the write-ahead
    /// log does no harm.
    pub(super) fn retry_write(
        &self,
        sets: &[WriteSet],
        durability: Durability,
        started: Instant,
        mut failure: StoreError,
    ) -> Result<(), StoreError> {
        let may_retry = || {
            self.retry_deadline()
                .is_some_and(|deadline| Instant::now() < deadline)
        };
        while may_retry() && started.elapsed() < COMPACTION_TIMEOUT {
            // In this order, a compaction that ends during the attempt is not missed.
            let was_compacting = self.is_compacting();
            let Err(error) = self.attempt_write(sets, durability) else {
                return Ok(());
            };
            let is_transient = match error {
                StoreError::DiskFull { .. } => was_compacting,
                StoreError::Recovering { .. } | StoreError::OutcomeUnknown { .. } => true,
                _ => false,
            };
            // Invariant 12: a later rejection must not hide an attempt that may have been applied.
            if !matches!(failure, StoreError::OutcomeUnknown { .. }) {
                failure = error;
            }
            if !is_transient {
                break;
            }
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
        Err(failure)
    }

    /// Reopens the database to clear RocksDB's out-of-space state. In that state, RocksDB skips any
    /// compaction whose inputs exceed the free space, even if the output would be small.
    pub(super) fn clear_out_of_space_state(&self) -> Result<(), StoreError> {
        let db = self.engine()?;
        let read_error = |error: rocksdb::Error| errors::from_read(&self.dir, &error);
        if !has_background_errors(&db) {
            return Ok(());
        }
        if !is_near_stall(&db) {
            // Flush first, because unflushed WAL data would need its space a second time during the
            // reopen.
            for family in Family::ALL {
                db.flush_cf(handle(&db, family)).map_err(read_error)?;
            }
        }
        drop(db);
        self.reserve.admit_recovery(open::reopening_bytes(&self.dir))?;
        self.on_out_of_space();
        self.recover().map(drop)
    }
}
