//! Write fencing for a store and its committer. Prevents stopped components of a node from writing
//! concurrently with their replacements.

use std::sync::Arc;

use atoll_core::format::keys::KeyRange;
use atoll_runtime::env::store::{
    Committer, Completion, DiskSpace, Durability, Family, ReserveShare, Store, StoreError, StoreView, Visit,
    WriteSet, commit,
};
use bytes::Bytes;
use parking_lot::RwLock;

/// A committer that forwards write sets until it is closed.
pub struct CommitGate {
    inner: Arc<dyn Committer>,
    /// Whether the fence is closed. The read lock is held while a write set is forwarded, so that
    /// no write can slip in after closing.
    is_closed: RwLock<bool>,
}

impl CommitGate {
    /// Wraps a committer in an open fence.
    pub fn new(inner: Arc<dyn Committer>) -> Arc<Self> {
        Arc::new(Self {
            inner,
            is_closed: RwLock::new(false),
        })
    }

    /// Wraps a store in this fence. After the fence closes, writes fail but reads still succeed.
    pub fn store(self: &Arc<Self>, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        let fence = Arc::clone(self);
        Arc::new(GatedStore { fence, inner })
    }

    /// Rejects all further writes and waits until every earlier write has completed or failed.
    pub async fn close(&self) -> Result<(), StoreError> {
        *self.is_closed.write() = true;
        let mut barrier = WriteSet::new();
        // Adding a disk or a node requires a reload, which must therefore work on a full disk.
        barrier.mark_urgent();
        commit(self.inner.as_ref(), barrier, Durability::Synced).await
    }
}

impl Committer for CommitGate {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        let is_closed = self.is_closed.read();
        if *is_closed {
            drop(is_closed);
            done(Err(StoreError::Closed));
        } else {
            self.inner.submit(set, durability, done);
        }
    }

    fn coalesce(&self, submit: &dyn Fn()) {
        self.inner.coalesce(submit);
    }

    fn batch_in_flight(&self) -> Option<u64> {
        self.inner.batch_in_flight()
    }
}

/// The store returned by [`CommitGate::store`].
struct GatedStore {
    fence: Arc<CommitGate>,
    inner: Arc<dyn Store>,
}

impl Store for GatedStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.inner.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: &[u8], visit: Visit<'_>) -> Result<(), StoreError> {
        self.inner.scan(family, from, to, visit)
    }

    fn scan_reverse(
        &self,
        family: Family,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        self.inner.scan_reverse(family, from, to, visit)
    }

    fn get_each(&self, family: Family, keys: &[Vec<u8>], visit: Visit<'_>) -> Result<(), StoreError> {
        self.inner.get_each(family, keys, visit)
    }

    fn view(&self) -> Result<Box<dyn StoreView>, StoreError> {
        self.inner.view()
    }

    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        // Hold the lock during the write, so that closing waits for it.
        let is_closed = self.fence.is_closed.read();
        if *is_closed {
            return Err(StoreError::Closed);
        }
        self.inner.write(sets, durability)
    }

    fn has_reserve(&self, share: ReserveShare) -> bool {
        self.inner.has_reserve(share)
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        self.inner.disk_space()
    }

    fn check_writable(&self, bytes: u64) -> Result<(), StoreError> {
        self.inner.check_writable(bytes)
    }

    fn generation(&self) -> u64 {
        self.inner.generation()
    }

    fn recover(&self) -> Result<u64, StoreError> {
        self.inner.recover()
    }

    fn reclaim(&self) -> Result<(), StoreError> {
        self.inner.reclaim()
    }

    fn shred(&self, rows: &KeyRange) -> Result<(), StoreError> {
        self.inner.shred(rows)
    }
}

#[cfg(test)]
mod tests {
    use atoll_storage::{CommitterThread, MemoryStore, NoopCommitObserver};

    use super::*;

    #[tokio::test]
    async fn close_succeeds_on_a_full_disk() {
        let store = Arc::new(MemoryStore::new());
        store.mark_full();
        let committer = Arc::new(CommitterThread::start(store, Arc::new(NoopCommitObserver)).unwrap());
        CommitGate::new(committer).close().await.unwrap();
    }

    #[tokio::test]
    async fn close_flushes_earlier_writes_and_rejects_later_writes() {
        let store = Arc::new(MemoryStore::new());
        let shared = Arc::<MemoryStore>::clone(&store);
        let committer = Arc::new(CommitterThread::start(shared, Arc::new(NoopCommitObserver)).unwrap());
        let fence = CommitGate::new(committer);
        let fenced_store = fence.store(Arc::<MemoryStore>::clone(&store));
        let put = |key: &[u8]| {
            let mut set = WriteSet::new();
            set.put(Family::Meta, key, b"v");
            let (done, written) = tokio::sync::oneshot::channel();
            fence.submit(
                set,
                Durability::Deferred,
                Box::new(move |result| drop(done.send(result))),
            );
            written
        };
        let before = put(b"before");
        fence.close().await.unwrap();
        assert!(store.get(Family::Meta, b"before").unwrap().is_some());
        before.await.unwrap().unwrap();
        assert_eq!(put(b"after").await.unwrap(), Err(StoreError::Closed));
        assert!(store.get(Family::Meta, b"after").unwrap().is_none());
        let rejected = fenced_store.write(&[WriteSet::new()], Durability::Deferred);
        assert_eq!(rejected, Err(StoreError::Closed));
        assert!(fenced_store.get(Family::Meta, b"before").unwrap().is_some());
    }
}
