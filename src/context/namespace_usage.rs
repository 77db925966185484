//! How much namespaces take: in the partitions of which this node has a copy, as of their last entries, and in the whole region.
//!
//! Locks are held for a look only, never over an await.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::model::ids::{Namespace, PartitionCount, PartitionId};
use crate::model::limits;
use crate::model::usage::{NamespaceUsage, Usage};

/// Number of namespaces of one tenant.
#[derive(Clone, Copy, Default)]
struct NamespaceCounts {
    /// Namespaces with any rows, including tombstones.
    with_rows: usize,
    with_data: usize,
}

/// Usage summed over partitions, with running namespace counts so that a write needs no scan.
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
        let count = |usage: Usage| [usage != Usage::default(), usage.has_data()].map(usize::from);
        let (before, after) = (count(self.get(&namespace)), count(usage));
        if before != after
            && !namespace.is_whole_tenant()
            && let Some(tenant) = namespace.whole_tenant()
        {
            let counts = self.tenants.entry(tenant).or_default();
            counts.with_rows = counts.with_rows + after[0] - before[0];
            counts.with_data = counts.with_data + after[1] - before[1];
        }
        put(&mut self.usage, namespace, usage);
    }
}

#[derive(Default)]
struct RegionUsage {
    /// Of all partitions that are here.
    here: Totals,
    /// Of all that the region has, as other nodes have said; none where all of them are here.
    gathered: Option<Totals>,
}

pub struct UsageTable {
    partitions: Vec<Mutex<NamespaceUsage>>,
    region: RwLock<RegionUsage>,
}

impl UsageTable {
    pub fn new(count: PartitionCount) -> Self {
        Self {
            partitions: count.ids().map(|_| Mutex::default()).collect(),
            region: RwLock::default(),
        }
    }

    /// What is in a partition, as of its last entry.
    pub fn partition(&self, partition: PartitionId) -> MutexGuard<'_, NamespaceUsage> {
        self.partitions[usize::from(partition.0)].lock()
    }

    /// Returns the total footprint of all namespaces in a partition, in bytes.
    pub fn footprint(&self, partition: PartitionId) -> u64 {
        let known = self.partition(partition);
        let namespaces = known.iter().filter(|(name, _)| !name.is_whole_tenant());
        let total = namespaces.fold(0, |total, (_, usage)| usage.footprint.saturating_add(total));
        u64::try_from(total).unwrap_or(u64::MAX)
    }

    /// An entry of a partition is written: so much is there now of namespaces that take another amount than before.
    pub fn update(&self, partition: PartitionId, changed: NamespaceUsage) {
        if changed.is_empty() {
            return;
        }
        let mut known = self.partition(partition);
        let mut region = self.region.write();
        for (namespace, after) in changed {
            let before = known.get(&namespace).copied().unwrap_or_default();
            let sum = region.here.get(&namespace);
            let sum = sum.after(after.growth_since(before));
            region.here.set(namespace.clone(), sum);
            put(&mut known, namespace, after);
        }
    }

    /// All of a partition was read from the store.
    pub fn replace(&self, partition: PartitionId, loaded: NamespaceUsage) {
        let known = self.partition(partition).keys().cloned().collect::<Vec<_>>();
        let mut all: NamespaceUsage = known.into_iter().map(|gone| (gone, Usage::default())).collect();
        all.extend(loaded);
        self.update(partition, all);
    }

    /// What namespaces take in all partitions that are here. It is known, where [`Self::within`] has to add up.
    pub fn here(&self) -> NamespaceUsage {
        self.region.read().here.usage.clone()
    }

    /// What namespaces take in some partitions that are here; only this one, if one is named.
    pub fn within(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        only: Option<&Namespace>,
    ) -> NamespaceUsage {
        let mut sums = NamespaceUsage::new();
        for partition in partitions {
            let known = self.partition(partition);
            let found = match only {
                Some(only) => known.range::<Namespace, _>(only..=only),
                None => known.range::<Namespace, _>(..),
            };
            for (namespace, usage) in found {
                *sums.entry(namespace.clone()).or_default() += *usage;
            }
        }
        sums
    }

    /// What a namespace takes in the region, as far as this node knows: up to a second ago, where it does not have all partitions.
    pub fn in_region(&self, namespace: &Namespace) -> Usage {
        let region = self.region.read();
        let sums = region.gathered.as_ref().unwrap_or(&region.here);
        sums.get(namespace)
    }

    /// Whether a namespace has nothing, and its tenant data in as many others as it may.
    pub fn is_one_too_many(&self, namespace: &Namespace, tenant: &Namespace) -> bool {
        let region = self.region.read();
        let sums = region.gathered.as_ref().unwrap_or(&region.here);
        let usage = sums.get(namespace);
        let counts = sums.tenants.get(tenant).copied().unwrap_or_default();
        (!usage.has_data() && counts.with_data >= limits::TENANT_NAMESPACES_MAX)
            || (usage == Usage::default() && counts.with_rows >= limits::TENANT_USAGE_ENTRIES_MAX)
    }

    /// Other nodes have said what the region has; none where all of it is here.
    pub fn set_gathered(&self, gathered: Option<NamespaceUsage>) {
        let gathered = gathered.map(Totals::new);
        self.region.write().gathered = gathered;
    }
}

/// What takes nothing is left out.
fn put(known: &mut NamespaceUsage, namespace: Namespace, usage: Usage) {
    if usage == Usage::default() {
        known.remove(&namespace);
    } else {
        known.insert(namespace, usage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: PartitionId = PartitionId(0);
    const Q: PartitionId = PartitionId(1);

    fn usage(of: &[(&str, u128)]) -> NamespaceUsage {
        let usage = |bytes| Usage {
            records: 1,
            bytes,
            footprint: bytes,
        };
        of.iter()
            .map(|(name, bytes)| (name.parse().unwrap(), usage(*bytes)))
            .collect()
    }

    #[test]
    fn sums_follow_what_partitions_write_and_read_again() {
        let table = UsageTable::new(PartitionCount::new(2).unwrap());
        table.update(P, usage(&[("shop", 5), ("bank", 7)]));
        table.update(Q, usage(&[("shop", 1)]));
        table.update(P, usage(&[("shop", 6)]));
        let in_region = |name: &str| table.in_region(&name.parse().unwrap()).bytes;
        assert_eq!((in_region("shop"), in_region("bank")), (7, 7));
        assert_eq!(table.in_region(&"shop".parse().unwrap()).records, 2);
        // Some of what was there had not been written.
        table.replace(P, usage(&[("shop", 2)]));
        assert_eq!((in_region("shop"), in_region("bank")), (3, 0));
        let all = || [P, Q].into_iter();
        assert_eq!(table.within(all(), None).len(), 1);
        assert_eq!(table.within(all(), None), table.here());
        assert_eq!(table.within([Q].into_iter(), None), usage(&[("shop", 1)]));
        assert!(table.within(all(), Some(&"bank".parse().unwrap())).is_empty());
        table.set_gathered(Some(usage(&[("shop", 100)])));
        assert_eq!(in_region("shop"), 100);
        table.set_gathered(None);
        assert_eq!(in_region("shop"), 3);
        table.replace(P, NamespaceUsage::new());
        table.replace(Q, NamespaceUsage::new());
        assert!(table.region.read().here.usage.is_empty() && table.within(all(), None).is_empty());
    }

    #[test]
    fn namespace_limit_is_checked_without_scanning_the_tenant() {
        let table = UsageTable::new(PartitionCount::new(2).unwrap());
        let name = |number: usize| format!("acme/n{number}").parse::<Namespace>().unwrap();
        let (tenant, limit) = (name(0).whole_tenant().unwrap(), limits::TENANT_USAGE_ENTRIES_MAX);
        let tombstone = Usage {
            footprint: 65,
            ..Usage::default()
        };
        let names = (0..limit).map(name).chain([tenant.clone()]);
        table.update(P, names.map(|name| (name, tombstone)).collect());
        // With a scan per check, this loop takes minutes.
        for number in 0..limit {
            assert!(!table.is_one_too_many(&name(number), &tenant));
        }
        assert!(table.is_one_too_many(&name(limit), &tenant));
        let full = table.here();
        table.update(P, [(name(0), Usage::default())].into());
        assert!(!table.is_one_too_many(&name(limit), &tenant));
        table.set_gathered(Some(full));
        assert!(table.is_one_too_many(&name(limit), &tenant));
    }
}
