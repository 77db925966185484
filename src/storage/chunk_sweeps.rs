//! Shared state of chunk sweeps. A sweep garbage-collects the unreferenced chunks of one tenant or
//! namespace without waiting for the usual grace period (decision 0049). `objects/sweep.rs` runs
//! the sweeps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::objects::{ChunkId, ChunkOwner};
use atoll_core::model::time::Tick;
use atoll_runtime::env::{ChunkPin, ChunkStore};
use atoll_runtime::telemetry::Counter;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A chunk of a write whose outcome is unknown. The write may still commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InDoubt {
    pub chunk: ChunkId,
    pub partition: PartitionId,
    /// A region that may execute the write.
    pub region: RegionId,
}

/// The sweep state of one node.
#[derive(Debug, Default)]
pub struct ChunkSweeps {
    /// Chunk owners whose disk usage must be checked. The value is `true` if an upload is waiting
    /// for free space.
    requested: Mutex<BTreeMap<ChunkOwner, bool>>,
    changed: Notify,
    /// Chunks that a running sweep may remove. A chunk that is used during the sweep gets a pin,
    /// which prevents its removal.
    candidates: Mutex<BTreeMap<ChunkId, Option<ChunkPin>>>,
    /// Chunks of writes whose outcome is unknown, each with the deadline by which its write must
    /// start.
    in_doubt: Mutex<BTreeMap<InDoubt, Tick>>,
    /// Number of chunks that sweeps have removed.
    pub removed: Counter,
    is_erasing: AtomicBool,
    /// The owners of each erasure that is removing chunks on this node.
    erased: Mutex<Vec<Weak<BTreeSet<ChunkOwner>>>>,
    /// The size of each owner's quarantined chunks, as of the latest sweep.
    quarantined: Mutex<BTreeMap<ChunkOwner, u64>>,
}

impl ChunkSweeps {
    /// Returns whether an erasure may sweep chunks, even those of owners without a quota.
    pub fn is_erasing(&self) -> bool {
        self.is_erasing.load(Ordering::Relaxed)
    }

    pub fn set_erasing(&self, is_erasing: bool) {
        self.is_erasing.store(is_erasing, Ordering::Relaxed);
    }

    /// Records that an erasure removes the deleted chunks of `owners`, until `owners` is dropped.
    pub fn add_erased(&self, owners: &Arc<BTreeSet<ChunkOwner>>) {
        let mut erased = self.erased.lock();
        erased.retain(|owners| owners.strong_count() > 0);
        erased.push(Arc::downgrade(owners));
    }

    pub fn is_erased(&self, owner: ChunkOwner) -> bool {
        self.erased
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .any(|owners| owners.contains(&owner))
    }

    pub(crate) fn quarantined_bytes(&self, owner: ChunkOwner) -> u64 {
        self.quarantined.lock().get(&owner).copied().unwrap_or(0)
    }

    pub fn set_quarantined_bytes(&self, owner: ChunkOwner, bytes: u64) {
        self.quarantined.lock().insert(owner, bytes);
    }

    /// Requests a check of a chunk owner's disk usage. A sweep runs if the usage exceeds the sweep
    /// threshold.
    pub fn request_check(&self, owner: ChunkOwner) {
        self.requested.lock().entry(owner).or_default();
        self.changed.notify_one();
    }

    /// Requests a sweep regardless of the threshold, because an upload is waiting for free space.
    pub fn request_sweep(&self, owner: ChunkOwner) {
        self.requested.lock().insert(owner, true);
        self.changed.notify_one();
    }

    /// Waits until a sweep is requested, then removes and returns all pending requests. Cancel
    /// safe.
    pub async fn requests(&self) -> BTreeMap<ChunkOwner, bool> {
        loop {
            let requested = std::mem::take(&mut *self.requested.lock());
            if !requested.is_empty() {
                return requested;
            }
            self.changed.notified().await;
        }
    }

    /// Registers chunks as candidates for removal until the returned guard is dropped.
    pub fn watch(&self, ids: Vec<ChunkId>) -> Candidates<'_> {
        self.candidates.lock().extend(ids.iter().map(|id| (*id, None)));
        Candidates { sweeps: self, ids }
    }

    /// Keeps the running sweeps from removing the given chunks. Must be called before this node
    /// confirms to an uploader that the chunks are stored.
    pub fn protect(&self, store: &dyn ChunkStore, ids: &[ChunkId]) {
        let mut candidates = self.candidates.lock();
        for id in ids {
            if let Some(pin) = candidates.get_mut(id) {
                pin.get_or_insert_with(|| store.pin(*id));
            }
        }
    }

    /// Records the chunks of a write whose outcome is unknown. `deadline` is the latest time at
    /// which the write can still start.
    pub fn add_in_doubt(&self, chunks: impl IntoIterator<Item = InDoubt>, deadline: Tick) {
        self.in_doubt
            .lock()
            .extend(chunks.into_iter().map(|chunk| (chunk, deadline)));
    }

    /// Returns the chunks of writes whose outcome is still unknown. Entries for which `is_settled`
    /// returns `true` are removed first.
    pub fn in_doubt(&self, is_settled: impl Fn(&InDoubt, Tick) -> bool) -> BTreeSet<ChunkId> {
        let mut in_doubt = self.in_doubt.lock();
        in_doubt.retain(|entry, deadline| !is_settled(entry, *deadline));
        in_doubt.keys().map(|entry| entry.chunk).collect()
    }
}

/// The chunks that one sweep may remove.
#[derive(Debug)]
pub struct Candidates<'a> {
    sweeps: &'a ChunkSweeps,
    ids: Vec<ChunkId>,
}

impl Candidates<'_> {
    pub fn ids(&self) -> &[ChunkId] {
        &self.ids
    }
}

impl Drop for Candidates<'_> {
    fn drop(&mut self) {
        let mut candidates = self.sweeps.candidates.lock();
        for id in &self.ids {
            candidates.remove(id);
        }
    }
}
