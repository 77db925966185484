//! Checks storage usage against the quotas of namespaces and tenants.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{Namespace, PartitionCount, Tenant};
use atoll_core::model::limits;
use atoll_core::model::namespaces::Generations;
use atoll_core::model::namespaces::usage::{
    ChunkBudget, Growth, NamespaceUsage, Quota, QuotaExceeded, Usage,
};
use atoll_core::model::objects::ChunkOwner;
use atoll_core::model::partitions::PartitionScope;
use atoll_runtime::wait::Subscription;
use parking_lot::RwLock;

use crate::metadata::namespace_usage::UsageTable;
use crate::metadata::namespaces::NamespaceCatalog;

/// The usage tables of a node's engines, by placement.
type EngineTables = BTreeMap<Option<PlacementName>, EngineTable>;

#[derive(Clone)]
struct EngineTable {
    usage: Weak<UsageTable>,
    namespaces: Weak<NamespaceCatalog>,
}

/// Storage usage per namespace, and the quotas that limit it.
pub struct Quotas {
    namespaces: Arc<NamespaceCatalog>,
    /// The usage in this engine.
    pub usage: Arc<UsageTable>,
    engines: Arc<RwLock<EngineTables>>,
}

impl Quotas {
    /// Creates the quotas of the global engine.
    pub fn new(namespaces: Arc<NamespaceCatalog>, partitions: PartitionCount) -> Self {
        Self::register(Arc::default(), None, namespaces, partitions)
    }

    /// Creates the quotas of a placement's engine, whose usage counts toward the same tenants.
    #[must_use]
    pub fn for_placement(
        &self,
        name: PlacementName,
        namespaces: Arc<NamespaceCatalog>,
        partitions: PartitionCount,
    ) -> Self {
        Self::register(Arc::clone(&self.engines), Some(name), namespaces, partitions)
    }

    fn register(
        engines: Arc<RwLock<EngineTables>>,
        name: Option<PlacementName>,
        namespaces: Arc<NamespaceCatalog>,
        partitions: PartitionCount,
    ) -> Self {
        let usage = Arc::new(UsageTable::new(partitions));
        engines.write().retain(|_, table| table.usage.strong_count() > 0);
        engines.write().insert(
            name,
            EngineTable {
                usage: Arc::downgrade(&usage),
                namespaces: Arc::downgrade(&namespaces),
            },
        );
        Self {
            namespaces,
            usage,
            engines,
        }
    }

    /// Returns the usage in this region of a tenant, or of a namespace's current generation.
    pub fn in_region(&self, holder: &Namespace) -> Usage {
        self.stored_in_region(&self.namespaces.stored_name(holder))
    }

    /// Returns the usage in this region under a stored name. A tenant's usage is the sum over the
    /// region's engines.
    pub fn stored_in_region(&self, stored: &Namespace) -> Usage {
        if !stored.is_whole_tenant() {
            return self.usage.in_region(stored);
        }
        let mut total = Usage::default();
        for engine in self.engines.read().values() {
            let Some((table, namespaces)) = engine.usage.upgrade().zip(engine.namespaces.upgrade()) else {
                continue;
            };
            table.advance_tenant(stored, namespaces.generations(|all| all.current(stored)));
            total += table.in_region(stored);
        }
        total
    }

    /// Returns the local usage in `scope` by client-visible name, without dropped namespaces. If `only`
    /// is set, the result includes only that namespace.
    pub fn current_usage(
        &self,
        scope: PartitionScope,
        count: PartitionCount,
        only: Option<&Namespace>,
    ) -> NamespaceUsage {
        let stored = match (scope, only) {
            (PartitionScope::All, None) => self.usage.local_totals(),
            _ => self.usage.sum_over(scope.partitions(count), only),
        };
        let mut found = NamespaceUsage::new();
        for (name, mut usage) in stored {
            if name.is_whole_tenant() {
                let generation = self.namespaces.generations(|all| all.current(&name));
                usage = self
                    .usage
                    .without_predecessors(scope.partitions(count), &name, generation, usage);
            }
            if !self.namespaces.is_dropped(&name) {
                found.insert(name.without_generation(), usage);
            }
        }
        found
    }

    /// Returns the usage of the dropped generations that still have rows on this node.
    pub fn dropped(&self) -> NamespaceUsage {
        if self.namespaces.generations(Generations::is_empty) {
            return NamespaceUsage::new();
        }
        let mut usage = self.usage.local_totals();
        usage.retain(|stored, _| self.namespaces.is_dropped(stored));
        usage
    }

    /// Returns whether any engine of this node still has data from before a tenant's latest drop.
    pub fn has_dropped_data(&self, tenant: Tenant) -> bool {
        let engines: Vec<_> = self.engines.read().values().cloned().collect();
        engines.iter().any(|engine| {
            let Some((table, namespaces)) = engine.usage.upgrade().zip(engine.namespaces.upgrade()) else {
                return false;
            };
            table.local_totals().iter().any(|(stored, usage)| {
                stored.tenant() == Some(tenant)
                    && !stored.is_whole_tenant()
                    && usage.has_data()
                    && namespaces.is_dropped(stored)
            })
        })
    }

    /// Subscribes to the removal of the data that [`Self::has_dropped_data`] reports.
    pub fn subscribe_to_reclamation(&self) -> Subscription {
        let engines = self.engines.read();
        let tables = engines.values().filter_map(|engine| engine.usage.upgrade());
        tables.map(|table| table.emptied.subscribe()).collect()
    }

    /// Returns the exhausted quotas that keep a namespace from growing in this region.
    ///
    /// Checks the namespace quota, the tenant quota and the tenant's namespace count against this
    /// node's usage data.
    pub fn exhausted(&self, namespace: &Namespace) -> Vec<QuotaExceeded> {
        let tenant = namespace.whole_tenant();
        let holders = std::iter::once(namespace).chain(&tenant);
        let exhausted = holders.filter_map(|holder| {
            let quota = self.namespaces.read(holder, |config| config.quota);
            // Fast path: most namespaces have no quota.
            if quota == Quota::default() {
                return None;
            }
            QuotaExceeded::new(holder, self.in_region(holder), quota)
        });
        let exceeds_limit = |tenant: &Namespace| {
            let generation = self.namespaces.generations(|all| all.current(tenant));
            self.usage.advance_tenant(tenant, generation);
            self.usage.exceeds_namespace_limit(namespace, tenant)
        };
        let over_limit = tenant.as_ref().filter(|tenant| exceeds_limit(tenant));
        exhausted
            .chain(over_limit.map(|_| QuotaExceeded::Namespaces))
            .collect()
    }

    /// Returns whether the byte quotas leave room for the largest search index that the existing
    /// objects of `bucket` can have.
    pub fn has_room_for_index(&self, bucket: &Namespace) -> bool {
        // An object's document is no larger than its postings.
        let object_bytes = 2 * limits::SEARCH_POSTINGS_BYTES_MAX as u64;
        let index = Growth {
            footprint: i128::from(self.in_region(bucket).records.saturating_mul(object_bytes)),
            ..Growth::default()
        };
        self.namespaces
            .byte_quotas(bucket)
            .into_iter()
            .all(|(holder, bytes)| {
                let quota = Quota {
                    records: None,
                    bytes: Some(bytes),
                };
                let exceeded = QuotaExceeded::new(&holder, self.in_region(&holder).after(index), quota);
                exceeded.is_none_or(|exceeded| !exceeded.forbids(index))
            })
    }

    /// Returns the disk space limits for an owner's chunks on this node, or `None` if the owner has
    /// no byte quota.
    pub fn chunk_budget(&self, owner: ChunkOwner) -> Option<ChunkBudget> {
        let (holder, quota_bytes) = self.namespaces.quota_of_owner(owner)?;
        Some(ChunkBudget::new(self.in_region(&holder), quota_bytes))
    }
}
