//! Reserves free space on the data directory's volume by rejecting writes before the disk is full.
//!
//! Invariant 12: a rejected write has not touched the disk, so the caller can safely retry. Without
//! the reserve, RocksDB would run out of space in the middle of a write, flush or compaction.
//!
//! Free-space readings are cached to avoid a `statvfs` call per write. Writers refresh them, so no
//! background thread is needed. Reads bypass the check.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use atoll_core::model::limits;
use atoll_runtime::env::store::{DiskSpace, ReserveShare, StoreError, WriteSet};

use crate::volume;

/// Time from the start of a shortage during which writes wait for a compaction to release space.
/// Shorter than the five seconds after which a disk counts as stalled.
pub(super) const COMPACTION_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between checks for the end of a compaction, for which RocksDB has no notification.
pub(super) const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
struct Reading {
    taken_at: Instant,
    free_bytes: u64,
    /// Bytes written by this store since the free space was measured. Used to estimate how much of
    /// `free_bytes` remains.
    written_bytes: u64,
}

impl Reading {
    fn estimate_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.written_bytes)
    }
}

/// The free-space check that precedes every write.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    dir: PathBuf,
    reserve_bytes: AtomicU64,
    reading: Mutex<Option<Reading>>,
    /// Size of the largest rejected write. Reset once a write of that size fits.
    rejected_bytes: AtomicU64,
    /// Part of the reserve that this store's writes have used, excluding the temporary output of
    /// flushes and compactions.
    charged_bytes: AtomicU64,
    /// Start of the current shortage, in which less than an eighth of the reserve is free.
    shortage_since: Mutex<Option<Instant>>,
}

impl DiskReserve {
    pub(super) fn new(dir: PathBuf, reserve_bytes: u64) -> Self {
        Self {
            dir,
            reserve_bytes: AtomicU64::new(reserve_bytes),
            reading: Mutex::new(None),
            charged_bytes: AtomicU64::new(0),
            rejected_bytes: AtomicU64::new(0),
            shortage_since: Mutex::new(None),
        }
    }

    pub(super) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes.load(Ordering::Relaxed)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn set_reserve_bytes(&self, reserve_bytes: u64) {
        self.reserve_bytes.store(reserve_bytes, Ordering::Relaxed);
    }

    /// Returns the bytes available to unprivileged users on the volume, bypassing the cache.
    pub(super) fn free_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.disk_space()?.available_bytes)
    }

    pub(super) fn disk_space(&self) -> Result<DiskSpace, StoreError> {
        volume::measure(&self.dir, self.reserve_bytes()).map_err(|error| StoreError::Engine {
            path: self.dir.clone(),
            detail: format!("cannot read the free space of its volume: {error}"),
        })
    }

    /// Admits a write, or rejects it with [`StoreError::DiskFull`].
    ///
    /// A compaction deletes its input only after writing its output, which can fill the volume.
    /// Deletes and admitted writes then block while `is_compacting` returns `true`.
    /// All writes of one shortage share the [`COMPACTION_TIMEOUT`].
    pub(super) fn admit(
        &self,
        sets: &[WriteSet],
        is_compacting: impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        let bytes: u64 = sets.iter().map(|set| set.size_bytes() as u64).sum();
        let shares = sets.iter().map(WriteSet::reserve_share);
        let share = shares.min().unwrap_or(ReserveShare::None);
        let admitted = self.admit_bytes(bytes, share);
        if admitted.is_ok() || !self.has_unused_share(bytes, share) {
            return admitted;
        }
        loop {
            // In this order, a compaction that ends between the two checks is not missed.
            let may_wait = self.is_shortage_within(COMPACTION_TIMEOUT) && is_compacting();
            self.invalidate_reading();
            let admitted = self.admit_bytes(bytes, share);
            if admitted.is_ok() || !may_wait {
                return admitted;
            }
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
    }

    /// Returns whether [`Self::admit`] would admit a small write, or wait for a compaction.
    pub(super) fn may_admit(&self, share: ReserveShare, is_compacting: impl Fn() -> bool) -> bool {
        if self.admit_bytes(0, share).is_ok() {
            return true;
        }
        if !self.has_unused_share(0, share) {
            return false;
        }
        // Leaves time for the write, because a failed Raft append costs more than a rejection.
        if self.is_shortage_within(COMPACTION_TIMEOUT / 2) && is_compacting() {
            return true;
        }
        // The cached reading may be from a compaction that has just ended.
        self.invalidate_reading();
        self.admit_bytes(0, share).is_ok()
    }

    /// Returns whether there is a shortage that started less than `duration` ago.
    fn is_shortage_within(&self, duration: Duration) -> bool {
        self.shortage_since()
            .is_some_and(|since| since.elapsed() < duration)
    }

    fn shortage_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.shortage_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether `share` is for deletes or admitted writes, and this store's writes have left
    /// room for `bytes` in it.
    fn has_unused_share(&self, bytes: u64, share: ReserveShare) -> bool {
        let reserve_bytes = self.reserve_bytes();
        let charged = self.charged_bytes.load(Ordering::Relaxed) + bytes;
        share > ReserveShare::Remote && reserve_bytes.saturating_sub(charged) >= share.floor(reserve_bytes)
    }

    /// Returns whether a write of `bytes` is within its share of the reserve.
    ///
    /// A running compaction or another process can take most of the reserve. The writes that free
    /// space are therefore charged only for this store's writes, as long as an eighth of the
    /// reserve is free.
    fn fits(&self, free_bytes: u64, bytes: u64, share: ReserveShare) -> bool {
        let reserve_bytes = self.reserve_bytes();
        let remaining = free_bytes.saturating_sub(bytes);
        remaining >= share.floor(reserve_bytes)
            || (remaining >= reserve_bytes / 8 && self.has_unused_share(bytes, share))
    }

    fn admit_bytes(&self, bytes: u64, share: ReserveShare) -> Result<(), StoreError> {
        let is_below_reserve = |reading: &Reading| !self.fits(reading.estimate_bytes(), bytes, share);
        let mut slot = self.reading.lock().unwrap_or_else(PoisonError::into_inner);
        let mut reading = match *slot {
            // A compaction can use up the rest of the reserve long before a reading expires.
            Some(reading) if is_fresh(&reading) && reading.free_bytes >= self.reserve_bytes() => reading,
            _ => self.read()?,
        };
        // Never reject based on the estimate alone, because it counts preallocated WAL space twice.
        if is_below_reserve(&reading) && reading.written_bytes > 0 {
            reading = self.read()?;
        }
        let rejected = is_below_reserve(&reading);
        if reading.estimate_bytes().saturating_sub(bytes) >= self.reserve_bytes() / 8 {
            *self.shortage_since() = None;
        } else {
            self.shortage_since().get_or_insert_with(Instant::now);
        }
        if !rejected {
            reading.written_bytes += bytes;
            self.charged_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        let used_bytes = self.reserve_bytes().saturating_sub(reading.estimate_bytes());
        self.charged_bytes.fetch_min(used_bytes, Ordering::Relaxed);
        *slot = Some(reading);
        if rejected {
            self.rejected_bytes.fetch_max(bytes, Ordering::Relaxed);
            return Err(StoreError::DiskFull {
                free_bytes: reading.estimate_bytes(),
                reserve_bytes: self.reserve_bytes(),
                path: self.dir.clone(),
            });
        }
        Ok(())
    }

    /// Checks that a write of size `bytes` would leave the disk reserve free.
    ///
    /// A size of 0 checks whether the disk is full. Rejections keep the free space just above the
    /// reserve, so the disk counts as full until the rejected writes would fit.
    pub(super) fn check(&self, bytes: u64) -> Result<(), StoreError> {
        if bytes == 0 {
            let rejected_bytes = self.rejected_bytes.load(Ordering::Relaxed);
            if rejected_bytes > 0 {
                self.check(rejected_bytes)?;
                self.rejected_bytes.store(0, Ordering::Relaxed);
            }
            return self.admit_bytes(0, ReserveShare::None);
        }
        let free_bytes = self.free_bytes()?;
        // `<`: the same boundary as in `admit`.
        if free_bytes.saturating_sub(bytes) < self.reserve_bytes() {
            return Err(StoreError::DiskFull {
                // The space that would remain after the write.
                free_bytes: free_bytes.saturating_sub(bytes),
                reserve_bytes: self.reserve_bytes(),
                path: self.dir.clone(),
            });
        }
        Ok(())
    }

    /// Checks that there is enough disk space to reopen the store after a failure. `bytes` is the
    /// amount that reopening may write.
    ///
    /// The disk reserve exists for such cases, so only part of the reserve must be free. Log trims
    /// use the same threshold.
    pub(super) fn admit_recovery(&self, bytes: u64) -> Result<(), StoreError> {
        let free_bytes = self.free_bytes()?;
        let needed_bytes = bytes.max(ReserveShare::Trim.floor(self.reserve_bytes()));
        if free_bytes < needed_bytes {
            return Err(StoreError::DiskFull {
                free_bytes,
                reserve_bytes: needed_bytes,
                path: self.dir.clone(),
            });
        }
        // The reopened database may restart a compaction before the next write measures the space.
        *self.shortage_since() = None;
        Ok(())
    }

    /// Discards the cached free-space reading so that the next write measures the free space again.
    pub(super) fn invalidate_reading(&self) {
        *self.reading.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn read(&self) -> Result<Reading, StoreError> {
        Ok(Reading {
            taken_at: Instant::now(),
            free_bytes: self.free_bytes()?,
            written_bytes: 0,
        })
    }
}

fn is_fresh(reading: &Reading) -> bool {
    reading.taken_at.elapsed() < Duration::from_millis(limits::DISK_CHECK_INTERVAL_MS)
        && reading.written_bytes < limits::DISK_CHECK_BYTES
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use atoll_runtime::env::store::Family;

    use super::*;

    fn set_with_size(bytes: usize) -> WriteSet {
        let mut set = WriteSet::new();
        set.put(Family::Rows, b"", &vec![0; bytes]);
        set
    }

    #[test]
    fn write_into_reserve_is_rejected_until_space_is_available() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), u64::MAX);
        let error = reserve.admit(&[set_with_size(10)], || false).unwrap_err();
        assert!(
            matches!(
                error,
                StoreError::DiskFull {
                    reserve_bytes: u64::MAX,
                    ..
                }
            ),
            "{error}"
        );
        reserve.set_reserve_bytes(0);
        reserve.admit(&[set_with_size(10)], || false).unwrap();
    }

    #[test]
    fn disk_is_full_until_a_rejected_write_fits() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), u64::MAX);
        reserve.admit(&[set_with_size(10)], || false).unwrap_err();
        assert!(reserve.rejected_bytes.load(Ordering::Relaxed) >= 10);

        // Other processes change the free space, so simulate a write that exceeds any volume.
        reserve.rejected_bytes.store(u64::MAX, Ordering::Relaxed);
        reserve.set_reserve_bytes(1);
        reserve.admit(&[set_with_size(10)], || false).unwrap();
        assert_matches!(reserve.check(0), Err(StoreError::DiskFull { .. }));

        reserve.set_reserve_bytes(0);
        reserve.check(0).unwrap();
        reserve.set_reserve_bytes(1);
        reserve.check(0).unwrap();
    }

    #[test]
    fn deletes_wait_for_a_compaction_at_the_start_of_a_shortage() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), u64::MAX);
        let mut trim = WriteSet::new();
        trim.delete_range(Family::Log, b"a", b"b");
        let trim = [trim];
        assert!(reserve.may_admit(ReserveShare::Deletion, || true));
        assert!(!reserve.may_admit(ReserveShare::Deletion, || false));
        assert!(!reserve.may_admit(ReserveShare::Remote, || true));
        reserve
            .admit(&[set_with_size(10)], || unreachable!())
            .unwrap_err();
        reserve.admit(&trim, || false).unwrap_err();

        let checks = AtomicU64::new(0);
        let is_compacting = || {
            let has_ended = checks.fetch_add(1, Ordering::Relaxed) == 2;
            if has_ended {
                reserve.set_reserve_bytes(0);
            }
            !has_ended
        };
        reserve.admit(&trim, is_compacting).unwrap();
        assert_eq!(*reserve.shortage_since(), None);

        reserve.set_reserve_bytes(u64::MAX);
        *reserve.shortage_since() = Instant::now().checked_sub(COMPACTION_TIMEOUT);
        assert!(!reserve.may_admit(ReserveShare::Deletion, || true));
        reserve.admit(&trim, || unreachable!()).unwrap_err();
    }

    #[test]
    fn deletes_are_charged_only_for_writes() {
        let reserve = DiskReserve::new(PathBuf::new(), 800);
        for (free, charged, share, fits) in [
            (200, 0, ReserveShare::Remote, false),
            (200, 0, ReserveShare::Deletion, true),
            (99, 0, ReserveShare::Deletion, false),
            (200, 401, ReserveShare::AdmittedData, false),
            (200, 401, ReserveShare::Deletion, true),
            (200, 451, ReserveShare::Deletion, false),
            (200, 451, ReserveShare::Admitted, true),
            (700, 900, ReserveShare::Deletion, true),
        ] {
            reserve.charged_bytes.store(charged, Ordering::Relaxed);
            assert_eq!(reserve.fits(free, 0, share), fits, "{free} {charged} {share:?}");
        }
    }

    #[test]
    fn space_that_has_returned_is_no_longer_charged() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), 0);
        let free_bytes = reserve.free_bytes().unwrap();
        reserve.set_reserve_bytes(free_bytes + free_bytes / 4);
        reserve.charged_bytes.store(free_bytes, Ordering::Relaxed);
        reserve.admit_bytes(0, ReserveShare::AdmittedData).unwrap();
        assert!(reserve.has_unused_share(0, ReserveShare::Deletion));
    }

    #[test]
    fn a_trim_may_use_most_of_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), 0);
        let free_bytes = reserve.free_bytes().unwrap();
        reserve.set_reserve_bytes(free_bytes + free_bytes / 2);
        let mut trim = WriteSet::new();
        trim.delete_range(Family::Log, b"a", b"b");
        reserve.admit(std::slice::from_ref(&trim), || false).unwrap();
        assert!(reserve.admit(&[set_with_size(1)], || false).is_err());
        assert!(reserve.admit(&[trim, set_with_size(1)], || false).is_err());
    }

    #[test]
    fn urgent_write_may_use_part_of_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = DiskReserve::new(dir.path().to_owned(), 0);
        let free_bytes = reserve.free_bytes().unwrap();
        let mut urgent = set_with_size(1);
        urgent.mark_urgent();
        reserve.set_reserve_bytes(free_bytes + free_bytes / 8);
        reserve.admit(std::slice::from_ref(&urgent), || false).unwrap();
        assert!(reserve.admit(&[set_with_size(1)], || false).is_err());
        reserve.set_reserve_bytes(free_bytes * 16);
        assert!(reserve.admit(&[urgent], || false).is_err());
    }
}
