//! Wakes log consumers when a namespace changes, so that an idle change feed reads no log entries
//! of other namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::partitions::{Entry, PartitionSet};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

#[derive(Default)]
struct Changes {
    partitions: Mutex<PartitionSet>,
    notify: Notify,
}

impl Changes {
    fn mark(&self, partition: PartitionId) {
        self.partitions.lock().insert(partition);
        self.notify.notify_one();
    }
}

/// The watches on a node, by stored namespace name. `None` stands for all namespaces.
#[derive(Default)]
pub struct LogWatchers(RwLock<BTreeMap<Option<Namespace>, Vec<Arc<Changes>>>>);

impl LogWatchers {
    /// Starts to watch one namespace, or all namespaces.
    pub fn watch(self: &Arc<Self>, namespace: Option<Namespace>) -> Watch {
        let changes = Arc::default();
        self.0
            .write()
            .entry(namespace.clone())
            .or_default()
            .push(Arc::clone(&changes));
        Watch {
            watchers: Arc::clone(self),
            namespace,
            changes,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Returns the number of watches on single namespaces.
    pub fn feeds(&self) -> usize {
        self.0
            .read()
            .iter()
            .filter(|(namespace, _)| namespace.is_some())
            .map(|(_, watches)| watches.len())
            .sum()
    }

    /// Notifies the watches that an entry affects. Must be called after the entry is written, and
    /// before the partition publishes its new version vector.
    pub fn on_written(&self, partition: PartitionId, entry: &Entry) {
        if !entry.repairs.is_empty() {
            return self.mark_all(partition);
        }
        let watches = self.0.read();
        if watches.is_empty() || entry.commits.is_empty() {
            return;
        }
        let mark = |namespace| {
            watches
                .get(&namespace)
                .into_iter()
                .flatten()
                .for_each(|changes| changes.mark(partition));
        };
        mark(None);
        for encoded in &entry.commits {
            for run in encoded
                .commit
                .changes
                .chunk_by(|one, next| one.record.namespace == next.record.namespace)
            {
                mark(Some(run[0].record.namespace.clone()));
            }
        }
    }

    /// Notifies all watches that any namespace in a partition may have changed.
    pub fn mark_all(&self, partition: PartitionId) {
        for changes in self.0.read().values().flatten() {
            changes.mark(partition);
        }
    }
}

/// The partitions with changes that one consumer has not read. Dropping the watch unregisters it.
pub struct Watch {
    watchers: Arc<LogWatchers>,
    namespace: Option<Namespace>,
    changes: Arc<Changes>,
}

impl Watch {
    pub fn mark(&self, partition: PartitionId) {
        self.changes.mark(partition);
    }

    pub fn is_marked(&self, partition: PartitionId) -> bool {
        self.changes.partitions.lock().contains(partition)
    }

    /// Unmarks and returns the marked partition that follows `previous` in round-robin order.
    pub fn take_after(&self, previous: PartitionId) -> Option<PartitionId> {
        let mut marked = self.changes.partitions.lock();
        let next = marked
            .iter()
            .find(|partition| *partition > previous)
            .or_else(|| marked.iter().next())?;
        marked.remove(next);
        Some(next)
    }

    /// Waits until a partition is marked.
    pub async fn changed(&self) {
        while self.changes.partitions.lock().is_empty() {
            self.changes.notify.notified().await;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut all = self.watchers.0.write();
        if let Some(watches) = all.get_mut(&self.namespace) {
            watches.retain(|other| !Arc::ptr_eq(other, &self.changes));
            if watches.is_empty() {
                all.remove(&self.namespace);
            }
        }
    }
}
