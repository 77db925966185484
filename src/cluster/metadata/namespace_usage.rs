//! Tracks storage usage per namespace, both for each local replica and for the whole region. A
//! replica's usage reflects its last applied log entry.
//!
//! Locks are held briefly and never across an await.

use std::collections::BTreeMap;

use atoll_core::model::ids::{Namespace, PartitionCount, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::namespaces::usage::{NamespaceUsage, Usage};
use atoll_core::model::time::Hlc;
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::{Mutex, MutexGuard, RwLock};

/// Number of namespaces of one tenant.
#[derive(Clone, Copy, Default)]
struct NamespaceCounts {
    /// Namespaces with any rows, including tombstones.
    with_rows: usize,
    with_data: usize,
    /// The tenant's latest drop. Older namespaces belong to a predecessor and are not counted.
    generation: Hlc,
    /// Overhead of those older namespaces, in bytes.
    inherited: u128,
}

impl NamespaceCounts {
    fn record(&mut self, stored: &Namespace, before: Usage, after: Usage) {
        if stored.generation() < self.generation {
            let others = self.inherited.saturating_sub(before.overhead_bytes());
            self.inherited = others.saturating_add(after.overhead_bytes());
            return;
        }
        self.with_rows += usize::from(after != Usage::default());
        self.with_rows -= usize::from(before != Usage::default());
        self.with_data += usize::from(after.has_data());
        self.with_data -= usize::from(before.has_data());
    }

    fn scan(rows: &NamespaceUsage, tenant: &Namespace, generation: Hlc) -> Self {
        let mut counts = Self {
            generation,
            ..Self::default()
        };
        let following = rows.range::<Namespace, _>(tenant..);
        for (stored, usage) in following.take_while(|(stored, _)| tenant.covers(stored)) {
            if !stored.is_whole_tenant() {
                counts.record(stored, Usage::default(), *usage);
            }
        }
        counts
    }

    fn without_inherited(self, mut total: Usage) -> Usage {
        total.footprint -= self.inherited.min(total.overhead_bytes());
        total
    }
}

/// Storage usage summed over partitions. Also keeps a count of each tenant's namespaces, so that
/// writes can check the namespace limit without a scan.
#[derive(Default)]
struct Totals {
    usage: NamespaceUsage,
    tenants: BTreeMap<Namespace, NamespaceCounts>,
}

impl Totals {
    fn new(all: NamespaceUsage) -> Self {
        let mut totals = Self::default();
        for (namespace, usage) in all {
            totals.set(namespace, usage);
        }
        totals
    }

    fn get(&self, namespace: &Namespace) -> Usage {
        self.usage.get(namespace).copied().unwrap_or_default()
    }

    fn set(&mut self, namespace: Namespace, usage: Usage) {
        let before = self.get(&namespace);
        if !namespace.is_whole_tenant()
            && let Some(tenant) = namespace.whole_tenant()
        {
            self.tenants
                .entry(tenant)
                .or_default()
                .record(&namespace, before, usage);
        }
        put(&mut self.usage, namespace, usage);
    }
}

#[derive(Default)]
struct RegionUsage {
    /// Totals over the partitions on this node.
    local: Totals,
    /// Region-wide totals gathered from other nodes. `None` if this node holds all partitions.
    gathered: Option<Totals>,
}

pub struct UsageTable {
    partitions: Vec<Mutex<NamespaceUsage>>,
    region: RwLock<RegionUsage>,
    /// Mean size of an object's search index entries, by stored bucket name. Locked last.
    index_rates: RwLock<BTreeMap<Namespace, u64>>,
    /// Notified when a partition no longer has data of a namespace.
    pub(super) emptied: ChangeNotifier,
}

impl UsageTable {
    pub fn new(count: PartitionCount) -> Self {
        Self {
            partitions: count.ids().map(|_| Mutex::default()).collect(),
            region: RwLock::default(),
            index_rates: RwLock::default(),
            emptied: ChangeNotifier::default(),
        }
    }

    /// Locks and returns a partition's storage usage as of its last applied log entry.
    pub fn partition(&self, partition: PartitionId) -> MutexGuard<'_, NamespaceUsage> {
        self.partitions[usize::from(partition.0)].lock()
    }

    /// Returns the total footprint of all namespaces in a partition, in bytes.
    pub fn footprint(&self, partition: PartitionId) -> u64 {
        let by_namespace = self.partition(partition);
        let namespaces = by_namespace.iter().filter(|(name, _)| !name.is_whole_tenant());
        let total = namespaces.fold(0, |total, (_, usage)| usage.footprint.saturating_add(total));
        u64::try_from(total).unwrap_or(u64::MAX)
    }

    /// Updates a partition's usage after an entry is written. `changed` holds the new absolute
    /// usage of each affected namespace.
    pub fn update(&self, partition: PartitionId, changed: NamespaceUsage) {
        if changed.is_empty() {
            return;
        }
        let mut by_namespace = self.partition(partition);
        let mut region = self.region.write();
        for (namespace, after) in changed {
            let before = by_namespace.get(&namespace).copied().unwrap_or_default();
            let sum = region.local.get(&namespace);
            let sum = sum.after(after.growth_since(before));
            region.local.set(namespace.clone(), sum);
            put(&mut by_namespace, namespace, after);
            if !after.has_data() {
                self.emptied.notify();
            }
        }
    }

    /// Replaces a partition's usage with values loaded from the store.
    pub fn replace(&self, partition: PartitionId, loaded: NamespaceUsage) {
        let previous = self.partition(partition).keys().cloned().collect::<Vec<_>>();
        let mut all: NamespaceUsage = previous
            .into_iter()
            .map(|namespace| (namespace, Usage::default()))
            .collect();
        all.extend(loaded);
        self.update(partition, all);
    }

    /// Returns the usage over all local partitions. Unlike [`Self::sum_over`], this reads
    /// precomputed totals.
    pub(crate) fn local_totals(&self) -> NamespaceUsage {
        let region = self.region.read();
        let rows = &region.local.usage;
        rows.keys()
            .map(|name| (name.clone(), self.with_indexes(rows, name)))
            .collect()
    }

    /// Sums the storage usage of the given local partitions. If `only` is set, the result includes
    /// only that namespace.
    pub(crate) fn sum_over(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        only: Option<&Namespace>,
    ) -> NamespaceUsage {
        let mut sums = NamespaceUsage::new();
        for partition in partitions {
            let by_namespace = self.partition(partition);
            let found = match only {
                Some(only) => by_namespace.range::<Namespace, _>(only..=only),
                None => by_namespace.range::<Namespace, _>(..),
            };
            for (namespace, _) in found {
                *sums.entry(namespace.clone()).or_default() += self.with_indexes(&by_namespace, namespace);
            }
        }
        sums
    }

    /// Returns a namespace's usage in the region. If this node does not hold all partitions, the
    /// value is as old as the last poll: one second, or more in a large region.
    pub fn in_region(&self, namespace: &Namespace) -> Usage {
        let region = self.region.read();
        match &region.gathered {
            // Each node has included the indexes in its report, and excluded predecessors.
            Some(gathered) => gathered.get(namespace),
            None => {
                let counts = region.local.tenants.get(namespace).copied().unwrap_or_default();
                counts.without_inherited(self.with_indexes(&region.local.usage, namespace))
            }
        }
    }

    /// Stops charging a tenant for the overhead and the number of the namespaces that are older than
    /// its `generation`. Scans the tenant only once per generation.
    pub(crate) fn advance_tenant(&self, tenant: &Namespace, generation: Hlc) {
        let is_known = |region: &RegionUsage| {
            generation
                <= region
                    .local
                    .tenants
                    .get(tenant)
                    .map_or(Hlc::ZERO, |counts| counts.generation)
        };
        if is_known(&self.region.read()) {
            return;
        }
        let mut region = self.region.write();
        if !is_known(&region) {
            let counts = NamespaceCounts::scan(&region.local.usage, tenant, generation);
            region.local.tenants.insert(tenant.clone(), counts);
        }
    }

    /// Subtracts the overhead of a tenant's predecessors from its `total` over `partitions`.
    pub(crate) fn without_predecessors(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        tenant: &Namespace,
        generation: Hlc,
        total: Usage,
    ) -> Usage {
        if generation == Hlc::ZERO {
            return total;
        }
        partitions.fold(total, |rest, partition| {
            NamespaceCounts::scan(&self.partition(partition), tenant, generation).without_inherited(rest)
        })
    }

    /// Sets the overhead that each object of a bucket is charged for the bucket's search index.
    pub fn set_index_rates(&self, rates: BTreeMap<Namespace, u64>) {
        *self.index_rates.write() = rates;
    }

    /// Returns the usage of a namespace or tenant in `rows`, plus the size of its search indexes.
    fn with_indexes(&self, rows: &NamespaceUsage, holder: &Namespace) -> Usage {
        let mut usage = rows.get(holder).copied().unwrap_or_default();
        let rates = self.index_rates.read();
        for (bucket, rate) in rates.range::<Namespace, _>(holder..) {
            let is_charged = bucket == holder || (holder.is_whole_tenant() && holder.covers(bucket));
            if !is_charged {
                break;
            }
            let objects = rows.get(bucket).map_or(0, |found| found.records);
            usage.footprint = usage
                .footprint
                .saturating_add(u128::from(objects) * u128::from(*rate));
        }
        usage
    }

    /// Returns whether a write to `namespace` would exceed the tenant's limit on the number of
    /// namespaces. This can happen only if the namespace is currently empty.
    pub(crate) fn exceeds_namespace_limit(&self, namespace: &Namespace, tenant: &Namespace) -> bool {
        let region = self.region.read();
        let sums = region.gathered.as_ref().unwrap_or(&region.local);
        let usage = sums.get(namespace);
        let counts = sums.tenants.get(tenant).copied().unwrap_or_default();
        (!usage.has_data() && counts.with_data >= limits::TENANT_NAMESPACES_MAX)
            || (usage == Usage::default() && counts.with_rows >= limits::TENANT_USAGE_ENTRIES_MAX)
    }

    /// Sets the region-wide usage gathered from other nodes. Pass `None` if this node holds all
    /// partitions.
    pub fn set_gathered(&self, gathered: Option<NamespaceUsage>) {
        let gathered = gathered.map(Totals::new);
        self.region.write().gathered = gathered;
    }
}

/// Sets a namespace's usage, removing the entry if the usage is zero.
fn put(by_namespace: &mut NamespaceUsage, namespace: Namespace, usage: Usage) {
    if usage == Usage::default() {
        by_namespace.remove(&namespace);
    } else {
        by_namespace.insert(namespace, usage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);
    const Q: PartitionId = PartitionId(1);

    fn usage(entries: &[(&str, u128)]) -> NamespaceUsage {
        let usage = |bytes| Usage {
            records: 1,
            bytes,
            footprint: bytes,
        };
        entries
            .iter()
            .map(|(name, bytes)| (name.parse().unwrap(), usage(*bytes)))
            .collect()
    }

    #[test]
    fn totals_track_updates_and_reloads() {
        let table = UsageTable::new(PartitionCount::new(2).unwrap());
        table.update(P, usage(&[("shop", 5), ("bank", 7)]));
        table.update(Q, usage(&[("shop", 1)]));
        table.update(P, usage(&[("shop", 6)]));
        let in_region = |name: &str| table.in_region(&name.parse().unwrap()).bytes;
        assert_eq!((in_region("shop"), in_region("bank")), (7, 7));
        assert_eq!(table.in_region(&"shop".parse().unwrap()).records, 2);
        // Reloading discards usage that was never persisted.
        table.replace(P, usage(&[("shop", 2)]));
        assert_eq!((in_region("shop"), in_region("bank")), (3, 0));
        let all = || [P, Q].into_iter();
        assert_eq!(table.sum_over(all(), None).len(), 1);
        assert_eq!(table.sum_over(all(), None), table.local_totals());
        assert_eq!(table.sum_over([Q].into_iter(), None), usage(&[("shop", 1)]));
        assert!(table.sum_over(all(), Some(&"bank".parse().unwrap())).is_empty());
        table.set_gathered(Some(usage(&[("shop", 100)])));
        assert_eq!(in_region("shop"), 100);
        table.set_gathered(None);
        assert_eq!(in_region("shop"), 3);
        table.replace(P, NamespaceUsage::new());
        table.replace(Q, NamespaceUsage::new());
        assert!(table.region.read().local.usage.is_empty() && table.sum_over(all(), None).is_empty());
    }

    #[test]
    fn tenant_is_charged_for_its_own_drops_but_not_for_predecessors() {
        let table = UsageTable::new(PartitionCount::new(2).unwrap());
        let shop: Namespace = "acme/shop".parse().unwrap();
        let tenant = shop.whole_tenant().unwrap();
        let tombstones = |footprint| Usage {
            footprint,
            ..Usage::default()
        };
        // The tenant was dropped at 5, and its successor dropped the namespace at 7.
        let rows = [
            (shop.clone(), tombstones(100)),
            (shop.with_generation(Hlc(5)), tombstones(20)),
            (shop.with_generation(Hlc(7)), tombstones(3)),
            (tenant.clone(), tombstones(123)),
        ];
        table.update(P, rows.into());
        table.advance_tenant(&tenant, Hlc(5));
        assert_eq!(table.in_region(&tenant), tombstones(23));
        assert_eq!(table.region.read().local.tenants[&tenant].with_rows, 2);
        let reported = table.without_predecessors([P, Q].into_iter(), &tenant, Hlc(5), tombstones(123));
        assert_eq!(reported, tombstones(23));
        table.update(
            P,
            [(shop, tombstones(0)), (tenant.clone(), tombstones(23))].into(),
        );
        assert_eq!(table.in_region(&tenant), tombstones(23));
    }

    #[test]
    fn namespace_limit_is_checked_without_scanning_the_tenant() {
        let table = UsageTable::new(PartitionCount::new(2).unwrap());
        let name = |number: usize| format!("acme/n{number}").parse::<Namespace>().unwrap();
        let tenant = name(0).whole_tenant().unwrap();
        let limit = limits::TENANT_USAGE_ENTRIES_MAX;
        let tombstone = Usage {
            footprint: 65,
            ..Usage::default()
        };
        let names = (0..limit).map(name).chain([tenant.clone()]);
        table.update(P, names.map(|name| (name, tombstone)).collect());
        // With a scan per check, this loop takes minutes.
        for number in 0..limit {
            assert!(!table.exceeds_namespace_limit(&name(number), &tenant));
        }
        assert!(table.exceeds_namespace_limit(&name(limit), &tenant));
        let full = table.local_totals();
        table.update(P, [(name(0), Usage::default())].into());
        assert!(!table.exceeds_namespace_limit(&name(limit), &tenant));
        table.set_gathered(Some(full));
        assert!(table.exceeds_namespace_limit(&name(limit), &tenant));
    }
}
