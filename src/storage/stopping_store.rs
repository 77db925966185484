//! A test store that accepts a fixed number of writes and fails the rest, simulating a crash at
//! that point.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use atoll_runtime::env::store::{Durability, Family, Store, StoreError, StoreView, Visit, WriteSet};
use bytes::Bytes;

pub(crate) struct StoppingStore {
    inner: Arc<dyn Store>,
    remaining: AtomicUsize,
}

impl StoppingStore {
    pub(crate) fn after(writes: usize, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        let remaining = AtomicUsize::new(writes);
        Arc::new(Self { inner, remaining })
    }
}

impl Store for StoppingStore {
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
        let decrement = |remaining: usize| remaining.checked_sub(1);
        let result = self
            .remaining
            .try_update(Ordering::SeqCst, Ordering::SeqCst, decrement);
        result.map_err(|_| StoreError::Closed)?;
        self.inner.write(sets, durability)
    }
}
