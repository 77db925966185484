//! The generations of namespaces, which separate current data from dropped data (decision 0069).

use std::sync::atomic::Ordering;

use atoll_core::format::{agreement, namespace};
use atoll_core::inject_bug;
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::Generations;
use atoll_core::model::records::RecordId;
use atoll_core::model::time::Hlc;

use crate::metadata::namespaces::NamespaceCatalog;

impl NamespaceCatalog {
    /// Calls `read` with the generations of all namespaces, under the read lock.
    pub fn generations<T>(&self, read: impl FnOnce(&Generations) -> T) -> T {
        read(&self.generations.read())
    }

    /// Returns the name under which the current settings of a namespace or tenant are stored.
    pub fn settings_name(&self, namespace: &Namespace) -> Namespace {
        namespace.with_generation(self.generations.read().current(namespace))
    }

    /// Returns the name under which a namespace's current rows and usage are stored. The usage of
    /// a whole tenant has no generation: it includes dropped data until that data is reclaimed.
    pub fn stored_name(&self, namespace: &Namespace) -> Namespace {
        inject_bug!(ReadDroppedGeneration, return namespace.clone());
        if namespace.is_whole_tenant() {
            namespace.clone()
        } else {
            self.settings_name(namespace)
        }
    }

    /// Returns whether the rows stored under the name `stored` belong to a dropped generation.
    pub fn is_dropped(&self, stored: &Namespace) -> bool {
        !stored.is_whole_tenant() && stored.generation() < self.generations.read().current(stored)
    }

    /// Returns whether a system record is a setting of a dropped generation, or a vote on its home
    /// region.
    pub fn is_dropped_setting(&self, record: &RecordId) -> bool {
        if let Some(stored) = agreement::namespace_of(record) {
            return self.is_dropped(&stored);
        }
        let setting = namespace::namespace_of(record).zip(namespace::generation_of(record));
        setting
            .is_some_and(|(namespace, generation)| generation < self.generations.read().current(&namespace))
    }

    /// Records that rows stored under the name `stored` were written or loaded. A write to a new
    /// generation can arrive before the drop does, because the drop is in another partition.
    pub fn on_rows_changed(&self, stored: &Namespace) {
        let current = self.generations.read().current(stored);
        if stored.generation() > current {
            self.inferred.write().insert(stored.clone());
            self.on_dropped(stored, stored.generation());
        } else if stored.generation() < current && !stored.is_whole_tenant() {
            self.has_dropped_rows.store(true, Ordering::Release);
        }
    }

    /// Returns the stored names of the generations that no system record proves yet.
    pub fn inferred_generations(&self) -> Vec<Namespace> {
        self.inferred.read().iter().cloned().collect()
    }

    /// Records that a namespace or tenant was dropped at `generation`, and discards the settings of
    /// earlier generations. Does nothing if that drop or a later one is already known.
    pub(super) fn on_dropped(&self, namespace: &Namespace, generation: Hlc) {
        if generation <= self.generations.read().current(namespace) {
            return;
        }
        let namespace = namespace.without_generation();
        let mut configured = self.configured.write();
        let mut generations = self.generations.write();
        let names = configured
            .range::<Namespace, _>(&namespace..)
            .map(|(name, _)| name)
            .take_while(|name| namespace.covers(name));
        let dropped: Vec<Namespace> = names
            .filter(|name| generations.current(name) < generation)
            .cloned()
            .collect();
        for name in dropped {
            let entry = configured.remove(&name);
            if entry.is_some_and(|entry| entry.configuration.bucket.is_some()) {
                self.index_bucket(&name, None);
            }
        }
        if let Some(tenant) = namespace
            .as_tenant()
            .filter(|_| generations.current(&namespace) < generation)
        {
            self.bindings.remove_tenant(tenant);
        }
        generations.advance(&namespace, generation);
        self.changed.notify();
        self.has_dropped_settings.store(true, Ordering::Release);
        self.has_dropped_rows.store(true, Ordering::Release);
    }
}
