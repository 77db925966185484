//! Store port: ordered column families with atomic, optionally durable writes.
//!
//! Implemented by RocksDB and, for simulation, by an in-memory store that loses unsynced writes on
//! a crash. Both pass the suite in `storage/conformance.rs`.

use std::ops::ControlFlow;
use std::path::PathBuf;

use atoll_core::model::RequestError;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::env::error_chain;
pub use crate::env::write_set::{ReserveShare, Update, WriteSet};
use atoll_core::format::keys::KeyRange;

/// A column family. The names are persisted: never rename one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// Identity, format version, partition states, digests, cursors.
    Meta,
    /// The partition logs, by partition and index.
    Log,
    /// Maps a replica's sequence numbers to log positions.
    LogSeqs,
    /// The rows, by partition; see `core/format/keys`.
    Rows,
    /// Ordered listing index, by namespace.
    Names,
    /// Conflict log.
    ConflictLog,
    /// Outcomes of writes with an idempotency key, by partition.
    Idempotency,
    /// Raft logs, votes and checkpoints by group, and applied positions by partition.
    Raft,
    /// Chunks of snapshots that are not installed yet, by partition.
    Staging,
    /// Locations of object chunks. See `storage/chunks`.
    Chunks,
    /// Chunk references held by this node's rows and manifests.
    References,
    /// Indexes of buckets and sorted sets. See `search.rs` and `scores.rs` in `core/format/keys`.
    Search,
    /// The pack catalog, which belongs to the system partition. See `core/format/keys/packs.rs`.
    Packs,
}

impl Family {
    pub const ALL: [Self; 13] = [
        Self::Meta,
        Self::Log,
        Self::LogSeqs,
        Self::Rows,
        Self::Names,
        Self::ConflictLog,
        Self::Idempotency,
        Self::Raft,
        Self::Staging,
        Self::Chunks,
        Self::References,
        Self::Search,
        Self::Packs,
    ];

    /// The persisted name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Log => "log",
            Self::LogSeqs => "log_seqs",
            Self::Rows => "rows",
            Self::Names => "names",
            Self::ConflictLog => "losers",
            Self::Idempotency => "idempotency",
            Self::Raft => "raft",
            Self::Staging => "staging",
            Self::Chunks => "chunks",
            Self::References => "references",
            Self::Search => "search",
            Self::Packs => "packs",
        }
    }
}

/// Durability requirement of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write is fsynced before `write` returns and survives power loss.
    Synced,
    /// The write becomes durable with the next synced write. Until then it survives a process
    /// crash, but may be lost if the machine or an fsync fails. Only a suffix of writes can be
    /// lost: if a deferred write survives, so do all earlier writes.
    Deferred,
}

impl Durability {
    /// Returns `Synced` if either side requires an fsync.
    #[must_use]
    pub fn stricter(self, other: Self) -> Self {
        match (self, other) {
            (Self::Deferred, Self::Deferred) => Self::Deferred,
            (Self::Synced, _) | (_, Self::Synced) => Self::Synced,
        }
    }
}

/// Advice for a corrupt data directory. Restoring a backup would revert the intact replicas too.
pub const CORRUPTION_ADVICE: &str = "keep these files and replace the node, which copies the data \
    from the other nodes or regions; only a cluster without another copy needs its backup (see \
    \"Unreadable disks\" in docs/operations/resync.md)";

/// Error from a store operation.
///
/// Implements `Clone` because a failed batch is reported to every write set in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The disk is full or has reached its free space reserve. Nothing was written.
    #[error(
        "disk full: {free_bytes} bytes are usable and {reserve_bytes} are reserved; if the volume of \
         {path} is short of inodes, expand it or remove unrelated files, and otherwise delete data \
         or free space; writes will resume automatically"
    )]
    DiskFull {
        /// Usable space on the volume, as in [`DiskSpace::available_bytes`].
        free_bytes: u64,
        /// Configured free space reserve.
        reserve_bytes: u64,
        /// Data directory.
        path: PathBuf,
    },
    /// Stored data is corrupt. Identifies the file if the engine reports it.
    #[error("corrupted data in {path}: {detail}; {CORRUPTION_ADVICE}")]
    Corrupted {
        /// Data directory.
        path: PathBuf,
        /// Engine error message, including the file name.
        detail: String,
    },
    /// The data is encrypted, and the data key is missing or wrong. The data is intact.
    #[error("the data in {path} is encrypted, but {detail}")]
    WrongKey {
        /// Data directory.
        path: PathBuf,
        detail: &'static str,
    },
    /// A write failed partway. Its outcome is unknown until the store is reopened, which increments
    /// [`Store::generation`]. Call [`Store::recover`] until it succeeds, then reload any state that
    /// depends on the write.
    #[error("a write to {path} failed and its outcome is unknown: {detail}")]
    OutcomeUnknown {
        /// Data directory.
        path: PathBuf,
        /// Engine error message.
        detail: String,
    },
    /// The store has not been reopened since an earlier write failed. Nothing was written.
    #[error(
        "the store in {path} must be reopened after a failed write ({detail}); nothing was written, try again in a second"
    )]
    Recovering {
        /// Data directory.
        path: PathBuf,
        /// Reason that the store cannot be reopened yet.
        detail: &'static str,
    },
    /// Any other failure of the engine or the file system.
    #[error("the store in {path} failed: {detail}")]
    Engine {
        /// Data directory.
        path: PathBuf,
        /// Engine error message.
        detail: String,
    },
    /// The committer's queue is full. Nothing was written.
    #[error(
        "the write queue is full: {waiting_sets} write sets totaling {waiting_bytes} bytes are \
         queued; try again later"
    )]
    Overloaded {
        /// Number of queued write sets.
        waiting_sets: usize,
        /// Total size of the queued write sets.
        waiting_bytes: usize,
    },
    /// The limit on open views has been reached.
    #[error("the limit of {open} open store views has been reached; try again after a view is closed")]
    TooManyViews {
        /// Number of open views.
        open: usize,
    },
    /// The view was open for too long, or the store was reopened.
    #[error(
        "the store view has expired because it was open for too long or the store was reopened; \
         open a new view"
    )]
    ViewExpired,
    /// The data is stored on other nodes, and cannot be read now.
    #[error("{0}")]
    Remote(String),
    /// The store was closed during the call.
    #[error("the store is closed")]
    Closed,
}

impl From<StoreError> for RequestError {
    fn from(error: StoreError) -> Self {
        Self::Unreadable(error_chain(&error))
    }
}

/// Callback invoked with each key and value of a scan. Returns `Break` to stop the scan.
pub type Visit<'a> = &'a mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a);

/// One page of a range read from a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// Keys in byte order, with their values.
    pub entries: Vec<(Bytes, Bytes)>,
    /// Whether this page ends the range. If not, the next page starts after the last key.
    pub is_last: bool,
}

/// A point-in-time view of a store, for reads that span multiple scans. All methods may block on
/// disk I/O.
///
/// An open view keeps deleted data on disk. Stores may therefore expire views
/// ([`StoreError::ViewExpired`]) and limit their number ([`StoreError::TooManyViews`]).
pub trait StoreView: Send {
    /// Returns the value of each key, in the order of `keys`.
    ///
    /// # Errors
    /// Returns [`StoreError::ViewExpired`] or any error of [`Store::get`].
    fn get_all(&self, family: Family, keys: Vec<Vec<u8>>) -> Result<Vec<Option<Bytes>>, StoreError>;

    /// Returns the first entries in `from <= key < to` whose keys and values fit in `bytes_max`.
    /// Returns at least one entry unless the range is empty.
    ///
    /// # Errors
    /// Same as [`StoreView::get_all`].
    fn page(&self, family: Family, from: &[u8], to: &[u8], bytes_max: usize) -> Result<Page, StoreError>;
}

/// Builds a size-limited [`Page`].
#[derive(Debug)]
pub struct PageBuilder {
    page: Page,
    bytes: usize,
    bytes_max: usize,
}

impl PageBuilder {
    pub fn new(bytes_max: usize) -> Self {
        let page = Page {
            entries: Vec::new(),
            is_last: true,
        };
        Self {
            page,
            bytes: 0,
            bytes_max,
        }
    }

    /// Adds an entry, or returns `Break` if it does not fit.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> ControlFlow<()> {
        self.bytes += key.len() + value.len();
        // The limit is inclusive.
        if self.bytes > self.bytes_max && !self.page.entries.is_empty() {
            self.page.is_last = false;
            return ControlFlow::Break(());
        }
        let entry = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        self.page.entries.push(entry);
        ControlFlow::Continue(())
    }

    pub fn finish(self) -> Page {
        self.page
    }
}

/// The capacity of the volume that holds a node's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// Bytes available to unprivileged users, including the node's disk reserve. Lower if the
    /// volume has nearly run out of inodes.
    pub available_bytes: u64,
}

/// An ordered key-value store with column families.
///
/// A read observes every write that returned before the read started. All methods may block on disk
/// I/O.
pub trait Store: Send + Sync + 'static {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// Returns [`StoreError::Corrupted`] or [`StoreError::Engine`] if the read fails.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Visits the keys in `from <= key < to` in byte order, in one consistent view, until `visit`
    /// breaks. `visit` may use the store.
    ///
    /// # Errors
    /// Same as [`Store::get`].
    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError>;

    /// Like [`Store::scan`], but visits the keys in descending order.
    ///
    /// # Errors
    /// Same as [`Store::get`].
    fn scan_reverse(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError>;

    /// Visits the keys in `keys` that exist, in that order and in one consistent view, until `visit`
    /// breaks.
    ///
    /// # Errors
    /// Same as [`Store::get`].
    fn get_each(&self, family: Family, keys: &[Vec<u8>], visit: Visit<'_>) -> Result<(), StoreError>;

    /// Returns the last key in `from <= key < to` and its value.
    ///
    /// # Errors
    /// Same as [`Store::get`].
    fn last(&self, family: Family, from: &[u8], to: &[u8]) -> Result<Option<(Bytes, Bytes)>, StoreError> {
        let mut last = None;
        self.scan_reverse(family, from, to, &mut |key, value| {
            last = Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Break(())
        })?;
        Ok(last)
    }

    /// Opens a view that contains every completed write and no write that starts later.
    ///
    /// # Errors
    /// Returns [`StoreError::TooManyViews`] or any error of [`Store::get`].
    fn view(&self) -> Result<Box<dyn StoreView>, StoreError>;

    /// Applies the sets in order as one atomic write. May reopen the store first, which changes
    /// the [generation](Store::generation) even if the write succeeds.
    ///
    /// # Errors
    /// After [`StoreError::DiskFull`], nothing was written. After [`StoreError::OutcomeUnknown`],
    /// the write may or may not have been applied.
    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError>;

    /// Checks whether a write of the given size would be accepted, as far as that can be determined
    /// without writing.
    ///
    /// # Errors
    /// Returns the error that the write would fail with.
    fn check_writable(&self, _bytes: u64) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns whether a small write may still use `share` of the disk reserve. The write may first
    /// have to wait a few seconds for a compaction to release the space.
    fn has_reserve(&self, _share: ReserveShare) -> bool {
        true
    }

    /// Measures the store's volume. Returns `None` if there is no volume or it cannot be measured.
    fn disk_space(&self) -> Option<DiskSpace> {
        None
    }

    /// Returns the number of times the store has been reopened after a failed write. A change means
    /// that writes with unknown outcomes have been resolved, so state derived from the store must
    /// be reloaded.
    fn generation(&self) -> u64 {
        0
    }

    /// Reopens the store after [`StoreError::OutcomeUnknown`], if necessary, and returns the
    /// generation. Cheap if the store is healthy. Later writes also trigger recovery.
    ///
    /// # Errors
    /// Fails if the store cannot be reopened yet. No data is lost, and the call can be retried.
    fn recover(&self) -> Result<u64, StoreError> {
        Ok(self.generation())
    }

    /// Reclaims the space of deleted data after a mass deletion or if the disk is full, which may
    /// take minutes. Otherwise does nothing.
    ///
    /// # Errors
    /// Fails if space cannot be reclaimed yet. The call can be retried.
    fn reclaim(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Rewrites the store's files so that none of them contains a key or value that was deleted or
    /// overwritten before the call. In [`Family::Rows`], this applies only to the keys in `rows`.
    /// Closes older views, and may take as long as rewriting the whole store.
    ///
    /// # Errors
    /// Fails if old data may remain. The call can be retried.
    fn shred(&self, _rows: &KeyRange) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Callback for the result of a submitted write. Called exactly once, on the committer's thread, or
/// on the submitter's thread if the write is rejected immediately. Must not block.
pub type Completion = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Group commit across partitions. All queued write sets share one fsync, which is skipped if no
/// set requires it.
pub trait Committer: Send + Sync + 'static {
    /// Queues `set` and calls `done` with the result. Never blocks: if the queue is full, `done`
    /// receives an error. Sets from one caller take effect in submission order, regardless of
    /// durability.
    ///
    /// With [`Durability::Synced`], success is reported after the fsync. With
    /// [`Durability::Deferred`], success means that the data is readable, and the next synced set
    /// makes it durable. Use deferred writes for rows that are replayed from a log after a crash.
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion);

    /// Returns the number of the batch being written, or `None` if the committer is idle or does
    /// not track batches. A number that stops changing indicates a hung disk.
    fn batch_in_flight(&self) -> Option<u64> {
        None
    }

    /// Calls `submit` once, and tries to write the deferred sets that it submits in one batch. The
    /// sets are not atomic together. `submit` must be brief, and must not wait for a write.
    fn coalesce(&self, submit: &dyn Fn()) {
        submit();
    }
}

/// Submits `set` and waits for the result.
pub async fn commit(
    committer: &dyn Committer,
    set: WriteSet,
    durability: Durability,
) -> Result<(), StoreError> {
    let (done, written) = tokio::sync::oneshot::channel();
    committer.submit(set, durability, Box::new(move |result| drop(done.send(result))));
    written.await.unwrap_or(Err(StoreError::Closed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stricter_is_synced_if_either_side_is() {
        use Durability::{Deferred, Synced};
        assert_eq!(Deferred.stricter(Deferred), Deferred);
        for (one, other) in [(Synced, Deferred), (Deferred, Synced), (Synced, Synced)] {
            assert_eq!(one.stricter(other), Synced);
        }
    }
}
