//! Checks storage usage against the quotas of namespaces and tenants.

use std::sync::Arc;

use crate::catalog::namespace_usage::UsageTable;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::model::chunk::ChunkOwner;
use crate::model::generations::Generations;
use crate::model::ids::{Namespace, PartitionCount};
use crate::model::usage::{ChunkBudget, NamespaceUsage, Quota, QuotaExceeded, Usage};

/// Storage usage per namespace, and the quotas that limit it.
pub struct Quotas {
    namespaces: Arc<NamespaceCatalog>,
    pub usage: UsageTable,
}

impl Quotas {
    pub fn new(namespaces: Arc<NamespaceCatalog>, partitions: PartitionCount) -> Self {
        Self {
            namespaces,
            usage: UsageTable::new(partitions),
        }
    }

    /// Returns the usage in this region of a tenant, or of a namespace's current generation.
    pub fn in_region(&self, holder: &Namespace) -> Usage {
        self.usage.in_region(&self.namespaces.stored_name(holder))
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
        let exceeds_limit = |tenant: &Namespace| self.usage.exceeds_namespace_limit(namespace, tenant);
        let over_limit = tenant.as_ref().filter(|tenant| exceeds_limit(tenant));
        exhausted
            .chain(over_limit.map(|_| QuotaExceeded::Namespaces))
            .collect()
    }

    /// Returns the disk space limits for an owner's chunks on this node, or `None` if the owner has
    /// no byte quota.
    pub fn chunk_budget(&self, owner: ChunkOwner) -> Option<ChunkBudget> {
        let (holder, quota_bytes) = self.namespaces.quota_of_owner(owner)?;
        Some(ChunkBudget::new(self.in_region(&holder), quota_bytes))
    }
}
