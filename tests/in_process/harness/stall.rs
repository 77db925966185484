//! Blocks selected store operations, to hold one activity of a node at a known point.

use std::sync::Arc;

use atoll_core::format::keys::KeyRange;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError, StoreView, Update, Visit, WriteSet};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::{DEADLINE, until};

/// The kind of operation that a [`Stall`] blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Get,
    /// A put that bypasses the committer, as in a snapshot transfer or a resync merge.
    Put,
}

struct Rule {
    target: (Access, Family),
    prefix: Vec<u8>,
    has_blocked: bool,
}

/// Blocks the callers that access a key prefix. Requires a multi-threaded runtime.
#[derive(Default)]
pub(crate) struct Stall {
    rule: Mutex<Option<Rule>>,
    released: Condvar,
}

impl Stall {
    /// Blocks matching operations until the returned guard is dropped.
    pub(crate) fn block(self: &Arc<Self>, access: Access, family: Family, prefix: &[u8]) -> StallGuard {
        *self.rule.lock() = Some(Rule {
            target: (access, family),
            prefix: prefix.to_vec(),
            has_blocked: false,
        });
        StallGuard(Arc::clone(self))
    }

    pub(crate) fn wrap(self: &Arc<Self>, inner: Arc<dyn Store>) -> Arc<dyn Store> {
        let stall = Arc::clone(self);
        Arc::new(StallingStore { stall, inner })
    }

    fn wait_if_blocked(&self, access: Access, family: Family, key: &[u8]) {
        let mut current = self.rule.lock();
        if let Some(rule) = current.as_mut()
            && rule.target == (access, family)
            && key.starts_with(&rule.prefix)
        {
            rule.has_blocked = true;
            // The timeout prevents a deadlock if the caller is the task that owns the guard.
            let wait = tokio::task::block_in_place(|| self.released.wait_for(&mut current, 3 * DEADLINE));
            assert!(!wait.timed_out(), "the stall was never released");
        }
    }
}

/// Releases the blocked operations when dropped.
pub(crate) struct StallGuard(Arc<Stall>);

impl StallGuard {
    pub(crate) async fn wait_until_blocked(&self) {
        until(async || self.0.rule.lock().as_ref().is_some_and(|rule| rule.has_blocked)).await;
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        *self.0.rule.lock() = None;
        self.0.released.notify_all();
    }
}

struct StallingStore {
    stall: Arc<Stall>,
    inner: Arc<dyn Store>,
}

impl Store for StallingStore {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.stall.wait_if_blocked(Access::Get, family, key);
        self.inner.get(family, key)
    }

    fn write(&self, sets: &[WriteSet], durability: Durability) -> Result<(), StoreError> {
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            if let Update::Put { key, .. } = update {
                self.stall.wait_if_blocked(Access::Put, family, key);
            }
        }
        self.inner.write(sets, durability)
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
