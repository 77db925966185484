//! The disks that hold a node's object data (decision 0091).
//!
//! A node without configured disks uses its data directory. Otherwise the data directory counts as
//! a draining disk, so any object data in it moves to the configured disks.

pub(crate) mod marker;

#[cfg(test)]
pub(super) mod disks_test;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

pub use self::marker::{AdoptionMode, DATA_KEY_COPY, DATA_KEY_FILE, DiskError, DiskOwner, permit_adoption};
use atoll_core::config::DiskConfig;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::limits;
use atoll_core::model::objects::{DiskReport, DiskState, Tier, weighted_score};
use atoll_runtime::env::store::{DiskSpace, ReserveShare, StoreError};

use self::marker::{DiskRegistry, Marker};
use crate::volume;

/// Subdirectory for the segments of replicated chunks.
pub(super) const CHUNKS_DIRECTORY: &str = "chunks";
/// Subdirectories for unencrypted and encrypted shards.
pub(super) const SHARD_DIRECTORIES: [&str; 2] = ["shards", "shards-encrypted"];
/// Subdirectory of the data directory, and of every disk, for the copies of placements.
pub const PLACEMENTS_DIRECTORY: &str = "placements";

/// Time after which a disk that has not completed a check counts as failed.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of checks per test write. The other steps of a check may not reach the device, so they
/// cannot detect a hung or read-only disk.
const CHECKS_PER_WRITE: u64 = 8;

/// Converts a file system error into a store error.
pub(super) fn store_error(path: &Path, error: &io::Error) -> StoreError {
    let path = path.to_owned();
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::DiskFull {
            free_bytes: 0,
            reserve_bytes: 0,
            path,
        },
        _ => StoreError::Engine {
            path,
            detail: error.to_string(),
        },
    }
}

#[derive(Default)]
struct Status {
    class: Tier,
    is_draining: bool,
    /// Whether a draining disk had no object data at the last check.
    is_empty: bool,
    /// The reason why the last check could not determine whether a draining disk is empty.
    list_error: Option<String>,
    space: Option<DiskSpace>,
    /// The reason why the disk cannot be used at all.
    failure: Option<String>,
    /// The last write error, until a test write succeeds.
    write_error: Option<String>,
    /// Number of writes that have timed out and not returned. They keep `write_error` set.
    hung_writes: usize,
    /// The locked directory. Released after a failure, so that the volume can be unmounted.
    locked: Option<Arc<File>>,
}

/// A directory for object data, normally the root of a file system.
pub(super) struct DataDisk {
    pub(super) path: PathBuf,
    /// `None` for the data directory, whose failures the key-value store reports.
    marker: Option<Marker>,
    reserve_bytes: u64,
    status: Mutex<Status>,
    /// Number of checks so far. Locked during a check, so that a hung disk blocks only one thread.
    checks: Mutex<u64>,
}

impl DataDisk {
    fn new(path: PathBuf, marker: Option<Marker>, reserve_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            path,
            marker,
            reserve_bytes,
            status: Mutex::default(),
            checks: Mutex::default(),
        })
    }

    pub(super) fn is_readable(&self) -> bool {
        self.status.lock().failure.is_none()
    }

    pub(super) fn is_draining(&self) -> bool {
        self.status.lock().is_draining
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.status.lock().write_error.is_some()
    }

    pub(super) fn class(&self) -> Tier {
        self.status.lock().class
    }

    /// Returns whether new data may be placed on the disk, regardless of its free space.
    pub(super) fn is_writable(&self) -> bool {
        let status = self.status.lock();
        !status.is_draining && status.failure.is_none() && status.write_error.is_none()
    }

    /// Checks that a write of `bytes` would leave the disk reserve free.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        let space = self.measure().map_err(|error| store_error(&self.path, &error))?;
        let free_bytes = space.available_bytes.saturating_sub(bytes);
        if free_bytes >= self.reserve_bytes.max(1) {
            return Ok(());
        }
        Err(StoreError::DiskFull {
            free_bytes,
            reserve_bytes: self.reserve_bytes,
            path: self.path.clone(),
        })
    }

    /// Checks the marker. Must be called before a directory or file is created, because the volume
    /// may have been unmounted since the last check.
    pub(super) fn check_mounted(&self) -> io::Result<()> {
        let Some(Err(reason)) = self.marker.as_ref().map(|marker| marker.verify(&self.path)) else {
            return Ok(());
        };
        // The operator may replace the disk as soon as the failure is visible.
        self.status.lock().locked = None;
        self.set_failure(Some(reason.clone()));
        Err(io::Error::other(reason))
    }

    /// Excludes the disk from further writes until it passes a check, and converts the error.
    pub(super) fn on_write_error(&self, error: &io::Error) -> StoreError {
        let reason = format!("a write failed: {error}");
        if self.marker.is_some() {
            let previous = self.status.lock().write_error.replace(reason);
            if previous.is_none() {
                tracing::error!(disk = %self.path.display(), %error, "a write to the disk failed");
            }
        }
        store_error(&self.path, error)
    }

    /// Excludes the disk from further writes, at least until [`Self::on_hung_write_ended`].
    pub(super) fn on_write_hung(&self) {
        self.status.lock().hung_writes += 1;
        self.on_write_error(&ErrorKind::TimedOut.into());
    }

    pub(super) fn on_hung_write_ended(&self) {
        self.status.lock().hung_writes -= 1;
    }

    fn measure(&self) -> io::Result<DiskSpace> {
        let space = volume::measure(&self.path, self.reserve_bytes)?;
        self.status.lock().space = Some(space);
        Ok(space)
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.status.lock().space.map_or(0, |space| space.available_bytes)
    }

    fn set_failure(&self, failure: Option<String>) {
        let previous = std::mem::replace(&mut self.status.lock().failure, failure.clone());
        match (previous, failure) {
            (None, Some(reason)) => tracing::error!(disk = %self.path.display(), reason, "a disk has failed"),
            (Some(_), None) => tracing::info!(disk = %self.path.display(), "a failed disk is usable again"),
            _ => {}
        }
    }

    /// Returns whether `path` is the directory that this disk has locked.
    fn has_locked(&self, path: &Path) -> bool {
        let identify = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let locked = self.status.lock().locked.clone();
        let locked = locked
            .and_then(|directory| directory.metadata().ok())
            .map(identify);
        locked.is_some() && locked == fs::metadata(path).ok().map(identify)
    }

    /// Locks the directory, which changes when a volume is mounted.
    fn lock_directory(&self, expected: &Marker) -> Result<(), String> {
        if expected.is_of_running_node() && !self.has_locked(&self.path) {
            let directory = marker::lock(&self.path)?;
            self.status.lock().locked = directory.map(Arc::new);
        }
        Ok(())
    }

    /// Updates the status. Blocks on disk I/O.
    fn check(&self) {
        let Some(mut checks) = self.checks.try_lock() else {
            return;
        };
        *checks += 1;
        if let Some(marker) = &self.marker {
            let verified = self
                .lock_directory(marker)
                .and_then(|()| marker.verify_or_adopt(&self.path))
                .and_then(|()| marker.check_key(&self.path));
            self.set_failure(verified.err());
            if self.is_readable()
                && let Err(error) = marker.label(&self.path)
            {
                // The test write reports a failing disk, and the next check tries again.
                tracing::debug!(disk = %self.path.display(), %error, "failed to label the disk");
            }
            let has_failed = self.is_read_only();
            if self.is_readable() && (has_failed || checks.is_multiple_of(CHECKS_PER_WRITE)) {
                match Marker::test_write(&self.path) {
                    Ok(()) => {
                        let mut status = self.status.lock();
                        if status.hung_writes == 0 {
                            status.write_error = None;
                        }
                    }
                    Err(error) if has_failed || error.kind() == ErrorKind::StorageFull => {}
                    Err(error) => drop(self.on_write_error(&error)),
                }
            }
        }
        if !self.is_readable() || self.is_read_only() {
            self.status.lock().locked = None;
        }
        // A disk whose space cannot be measured keeps its last reading.
        let _ = self.measure();
        let has_data = self.is_draining().then(|| has_object_data(&self.path));
        let mut status = self.status.lock();
        status.is_empty = matches!(has_data, Some(Ok(false)));
        status.list_error = has_data.and_then(Result::err).map(|error| error.to_string());
    }

    fn report(&self) -> DiskReport {
        let status = self.status.lock();
        let space = status.space.filter(|_| status.failure.is_none());
        let available_bytes = space.map_or(0, |space| space.available_bytes);
        // Shards stop arriving first, which leaves some room for uploads.
        let is_full = available_bytes < 2 * self.reserve_bytes + limits::SHARD_BYTES_MAX as u64;
        let state = if status.failure.is_some() {
            DiskState::Failed
        } else if status.is_draining && status.is_empty {
            DiskState::Drained
        } else if status.is_draining {
            DiskState::Draining
        } else if is_full {
            DiskState::Full
        } else if status.write_error.is_some() {
            DiskState::ReadOnly
        } else {
            DiskState::Healthy
        };
        let errors = [&status.failure, &status.list_error, &status.write_error];
        DiskReport {
            path: self.path.display().to_string(),
            class: status.class,
            state,
            total_bytes: space.map_or(0, |space| space.total_bytes),
            available_bytes,
            error: errors.into_iter().flatten().next().cloned(),
        }
    }
}

/// Returns whether any engine has a segment or a shard below `root`. Fails if a directory that could
/// hold such data cannot be listed.
fn has_object_data(root: &Path) -> io::Result<bool> {
    let mut engines = vec![root.to_owned()];
    engines.extend(list_directory(&root.join(PLACEMENTS_DIRECTORY), usize::MAX)?);
    for engine in engines {
        let mut directories = vec![engine.join(CHUNKS_DIRECTORY)];
        for name in SHARD_DIRECTORIES {
            directories.extend(list_directory(&engine.join(name), usize::MAX)?);
        }
        for directory in directories {
            if !list_directory(&directory, 1)?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns up to `limit` entries of a directory, or none if `path` is not a directory.
pub(super) fn list_directory(path: &Path, limit: usize) -> io::Result<Vec<PathBuf>> {
    let listed =
        fs::read_dir(path).and_then(|entries| entries.take(limit).map(|entry| Ok(entry?.path())).collect());
    listed.or_else(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Ok(Vec::new()),
        kind => Err(io::Error::new(
            kind,
            format!("cannot list {}: {error}", path.display()),
        )),
    })
}

/// The disks of a node, as one engine uses them. Clones share all state.
#[derive(Clone)]
pub struct Disks {
    /// The data directory comes first.
    disks: Arc<RwLock<Vec<Arc<DataDisk>>>>,
    /// The engine's directory, relative to each disk.
    engine: PathBuf,
    owner: Option<DiskOwner>,
}

impl Disks {
    /// Returns a set that consists of the data directory.
    #[must_use]
    pub fn new(data: &Path, reserve_bytes: u64) -> Self {
        let disk = DataDisk::new(data.to_owned(), None, reserve_bytes);
        disk.check();
        Self {
            disks: Arc::new(RwLock::new(vec![disk])),
            engine: PathBuf::new(),
            owner: None,
        }
    }

    /// Labels the disks that are configured afterward, and permits the adoption of former disks.
    #[must_use]
    pub fn owned_by(self, owner: DiskOwner) -> Self {
        Self {
            owner: Some(owner),
            ..self
        }
    }

    /// Returns the disks that a stopped node was last configured with.
    ///
    /// # Errors
    /// Fails if the list of disks in the data directory is unreadable.
    pub fn of_stopped_node(data: &Path) -> Result<Self, DiskError> {
        let disks = Self::new(data, 0);
        for (path, marker) in DiskRegistry::load(data)?.markers() {
            let disk = DataDisk::new(path, Some(marker), 0);
            // A failure is recorded in the disk's status.
            let _ = disk.check_mounted();
            disks.disks.write().push(disk);
        }
        Ok(disks)
    }

    /// Returns the same disks for the engine of a placement.
    #[must_use]
    pub fn for_placement(&self, copy: CopyId) -> Self {
        Self {
            disks: Arc::clone(&self.disks),
            engine: Path::new(PLACEMENTS_DIRECTORY).join(copy.to_string()),
            owner: self.owner.clone(),
        }
    }

    /// Replaces the configured disks, and initializes new disks. Blocks on disk I/O. A known disk
    /// that has failed is not an error.
    ///
    /// # Errors
    /// Fails without changing the set if a new disk is unusable, a directory is listed twice, or a
    /// removed disk still has data.
    pub fn configure(&self, configured: &[DiskConfig]) -> Result<(), DiskError> {
        let previous = self.all();
        let data = &previous[0];
        // The update would take over the markers of another process.
        for path in configured.iter().map(|disk| data.path.join(&disk.path)) {
            if !previous.iter().any(|disk| disk.has_locked(&path)) {
                marker::lock(&path).map_err(|reason| DiskError::Unusable { path, reason })?;
            }
        }
        let markers = DiskRegistry::load(&data.path)?.update(configured, self.owner.clone())?;
        let mut disks = vec![Arc::clone(data)];
        for (config, (path, marker)) in configured.iter().zip(markers) {
            let known = previous[1..].iter().find(|disk| disk.path == path);
            let disk = known.map_or_else(
                || DataDisk::new(path, Some(marker), data.reserve_bytes),
                Arc::clone,
            );
            let mut status = disk.status.lock();
            status.class = config.class;
            status.is_draining = config.is_draining;
            drop(status);
            disks.push(disk);
        }
        data.status.lock().is_draining = !configured.is_empty();
        for removed in previous
            .iter()
            .filter(|old| !disks.iter().any(|disk| Arc::ptr_eq(disk, old)))
        {
            let mut status = removed.status.lock();
            status.failure = Some("the disk was removed from the configuration".to_owned());
            status.locked = None;
            if !status.is_empty {
                tracing::warn!(disk = %removed.path.display(), "a disk was removed before it was drained; its data is rebuilt from other nodes");
            }
        }
        disks.iter().for_each(|disk| disk.check());
        *self.disks.write() = disks;
        Ok(())
    }

    /// Checks the marker and the free space of every disk.
    pub async fn check(&self) {
        let checks = self.all().into_iter().map(|disk| async move {
            let checked = Arc::clone(&disk);
            if timeout(CHECK_TIMEOUT, spawn_blocking(move || checked.check()))
                .await
                .is_err()
            {
                disk.set_failure(Some("the disk does not respond: check the kernel log".to_owned()));
            }
        });
        join_all(checks).await;
    }

    /// Returns the status of each disk. Omits the data directory once other disks have replaced it.
    #[must_use]
    pub fn reports(&self) -> Vec<DiskReport> {
        let mut reports: Vec<_> = self.disks.read().iter().map(|disk| disk.report()).collect();
        if reports[0].state == DiskState::Drained {
            reports.remove(0);
        }
        reports
    }

    /// Returns the directories in which the readable disks store the copies of placements.
    #[must_use]
    pub fn placement_directories(&self) -> Vec<PathBuf> {
        let disks = self.readable().into_iter();
        disks.map(|disk| disk.path.join(PLACEMENTS_DIRECTORY)).collect()
    }

    /// Deletes the engine's directory on every readable disk. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a readable disk still has the directory.
    pub fn delete_engine(&self) -> io::Result<()> {
        assert!(
            self.engine.starts_with(PLACEMENTS_DIRECTORY),
            "only placements are deleted"
        );
        for disk in self.readable() {
            match fs::remove_dir_all(self.root(&disk)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes the deletion of the engine's directory durable on every disk. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if a disk is unreadable, still has the directory, or cannot be synced.
    pub fn confirm_deletion(&self) -> io::Result<()> {
        for disk in self.all() {
            let root = self.root(&disk);
            if !disk.is_readable() || disk.check_mounted().is_err() || root.try_exists()? {
                let reason = format!("{} may still exist: see `atoll storage status`", root.display());
                return Err(io::Error::other(reason));
            }
            let parent = disk.path.join(PLACEMENTS_DIRECTORY);
            if parent.try_exists()? {
                File::open(parent)?.sync_all()?;
            }
        }
        Ok(())
    }

    fn all(&self) -> Vec<Arc<DataDisk>> {
        self.disks.read().clone()
    }

    pub(super) fn readable(&self) -> Vec<Arc<DataDisk>> {
        let mut disks = self.all();
        disks.retain(|disk| disk.is_readable());
        disks
    }

    /// Returns the number of disks in any state, including the data directory.
    pub(super) fn count(&self) -> usize {
        self.disks.read().len()
    }

    /// Returns whether the data directory is the only disk.
    pub(super) fn is_data_directory(&self) -> bool {
        self.disks.read().len() == 1
    }

    /// Returns the engine's directory on a disk.
    pub(super) fn root(&self, disk: &DataDisk) -> PathBuf {
        disk.path.join(&self.engine)
    }

    /// Returns the engine's directory in the data directory.
    pub(super) fn data_root(&self) -> PathBuf {
        self.root(&self.disks.read()[0])
    }

    /// Returns the readable disks in a pseudorandom order that depends on `key` and is weighted by
    /// free space. Free space changes slowly, so a file is usually on one of the first disks.
    pub(super) fn ranked(&self, key: u64) -> Vec<Arc<DataDisk>> {
        let score = |disk: &DataDisk| {
            weighted_score(
                key,
                disk.path.as_os_str().as_encoded_bytes(),
                disk.available_bytes(),
            )
        };
        let mut scored: Vec<_> = self
            .readable()
            .into_iter()
            .map(|disk| (score(&disk), disk))
            .collect();
        scored.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        scored.into_iter().map(|(_, disk)| disk).collect()
    }

    /// Selects a disk with room for `bytes`. Prefers the disks of `tier`, but uses any other disk
    /// rather than fail.
    pub(super) fn select(&self, tier: Tier, bytes: u64, key: u64) -> Result<Arc<DataDisk>, StoreError> {
        let mut disks = self.ranked(key);
        let mut full = None;
        disks.sort_by_key(|disk| disk.class() != tier);
        for disk in disks.into_iter().filter(|disk| disk.is_writable()) {
            match disk.check_space(bytes) {
                Ok(()) => return Ok(disk),
                Err(error) => full = Some(error),
            }
        }
        Err(full.unwrap_or_else(|| self.no_writable_disk()))
    }

    /// Returns the writable disk with the most free space, for writes that may use the reserve.
    fn emptiest(&self) -> Result<Arc<DataDisk>, StoreError> {
        let writable = self.all().into_iter().filter(|disk| disk.is_writable());
        let emptiest = writable.max_by_key(|disk| disk.available_bytes());
        emptiest.ok_or_else(|| self.no_writable_disk())
    }

    /// Like [`Self::select`], but may use part of the reserve.
    pub(super) fn select_with_reserve(
        &self,
        tier: Tier,
        bytes: u64,
        key: u64,
    ) -> Result<Arc<DataDisk>, StoreError> {
        self.select(tier, bytes, key).or_else(|error| {
            let disk = self.emptiest()?;
            let floor = ReserveShare::AdmittedData.floor(disk.reserve_bytes);
            if disk.available_bytes().saturating_sub(bytes) > floor {
                Ok(disk)
            } else {
                Err(error)
            }
        })
    }

    pub(super) fn no_writable_disk(&self) -> StoreError {
        StoreError::Engine {
            path: self.data_root(),
            detail: "every disk for object data has failed or is draining; see `atoll storage status`"
                .to_owned(),
        }
    }
}
