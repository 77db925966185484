//! The names of dropped tenants, which are retired until a cluster admin reuses them (decision 0118).

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::Tenant;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::time::Hlc;
use serde::{Deserialize, Serialize};

use crate::tables::{OnDelete, SystemTable, TableCache};

pub const TENANT_NAMES: SystemTable<Tenant, TenantName> = SystemTable::new("tenant-name/", Tenant::to_string);

/// The stored state of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantName {
    /// A lower bound of the tenant's generation. A restored cluster has no other record of the drop.
    pub generation: Hlc,
    pub is_retired: bool,
}

/// A drop wins over a concurrent reuse. The earliest reuse keeps the keys of all others valid.
fn resolve(row: &RegisterRow) -> Result<Option<(TenantName, Hlc)>, DecodeError> {
    let states = TENANT_NAMES.siblings(row)?;
    Ok(states
        .into_iter()
        .min_by_key(|(name, written)| (!name.is_retired, *written)))
}

/// Caches the state of each name, with the timestamp at which it was written.
#[derive(Debug)]
pub struct TenantNames(pub(super) TableCache<Tenant, (TenantName, Hlc)>);

impl Default for TenantNames {
    fn default() -> Self {
        Self(TableCache::new(&TENANT_NAMES, resolve, OnDelete::Keep))
    }
}

impl TenantNames {
    pub(super) fn get(&self, tenant: Tenant) -> Option<(TenantName, Hlc)> {
        self.0.get(&tenant)
    }

    pub fn tenants(&self) -> Vec<Tenant> {
        self.0.all().into_keys().collect()
    }
}
