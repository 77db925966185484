//! The names of dropped tenants, which are retired until a cluster admin reuses them (decision 0118).

use std::collections::BTreeMap;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::{Key, Namespace, Tenant};
use atoll_core::model::records::record::{RecordId, RecordType};
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::time::hlc::Hlc;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::metadata::iam_values;
use crate::metadata::system_records::Catalog;

pub const PREFIX: &str = "tenant-name/";

/// The stored state of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantName {
    /// A lower bound of the tenant's generation. A restored cluster has no other record of the drop.
    pub generation: Hlc,
    pub is_retired: bool,
}

impl TenantName {
    pub fn record(tenant: Tenant) -> RecordId {
        let key = Key::new(&format!("{PREFIX}{tenant}")).expect("tenant names are short");
        RecordId::new(Namespace::iam(), RecordType::Register, key)
    }
}

/// Caches the state of each name, with the timestamp at which it was written.
#[derive(Debug, Default)]
pub struct TenantNames(RwLock<BTreeMap<Tenant, (TenantName, Hlc)>>);

impl TenantNames {
    pub(super) fn get(&self, tenant: Tenant) -> Option<(TenantName, Hlc)> {
        self.0.read().get(&tenant).copied()
    }

    pub fn tenants(&self) -> Vec<Tenant> {
        self.0.read().keys().copied().collect()
    }
}

impl Catalog for TenantNames {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        let suffix = record.key.as_str().strip_prefix(PREFIX);
        let Some(tenant) = suffix.and_then(|name| name.parse::<Tenant>().ok()) else {
            return Ok(());
        };
        let mut states: Vec<(TenantName, Hlc)> = Vec::new();
        for version in row.versions() {
            if let Some(content) = &version.content {
                states.push((iam_values::decode_payload(&content.payload)?, version.hlc));
            }
        }
        // A drop wins over a concurrent reuse. The earliest reuse keeps the keys of all others valid.
        if let Some(state) = states
            .into_iter()
            .min_by_key(|(name, written)| (!name.is_retired, *written))
        {
            self.0.write().insert(tenant, state);
        }
        Ok(())
    }
}
