//! The Object Lock limits that cluster admins have set for tenants (decision 0118).

use atoll_core::model::ids::Tenant;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::Hlc;
use serde::{Deserialize, Serialize};

use crate::tables::{OnDelete, SystemTable, TableCache};

pub const RETENTION_CAPS: SystemTable<Tenant, RetentionCap> =
    SystemTable::new("retention-cap/", Tenant::to_string);

/// The longest retention that one generation of a tenant may set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionCap {
    generation: Hlc,
    days: u32,
}

/// Caches the cap records.
#[derive(Debug)]
pub struct RetentionCaps(pub(super) TableCache<Tenant, RetentionCap>);

impl Default for RetentionCaps {
    fn default() -> Self {
        Self(TableCache::new(
            &RETENTION_CAPS,
            |row| RETENTION_CAPS.newest(row),
            OnDelete::Keep,
        ))
    }
}

impl RetentionCaps {
    /// Returns the cap that was set for one generation of a tenant.
    pub(super) fn days(&self, tenant: Tenant, generation: Hlc) -> Option<u32> {
        let cap = self.0.get(&tenant)?;
        (cap.generation == generation).then_some(cap.days)
    }

    /// Returns the tenants that have a cap in any generation.
    pub fn tenants(&self) -> Vec<Tenant> {
        self.0.all().into_keys().collect()
    }

    /// Returns the write that sets a cap.
    pub fn write(tenant: Tenant, generation: Hlc, days: u32) -> WriteRequest {
        RETENTION_CAPS.put(&tenant, &RetentionCap { generation, days })
    }
}
