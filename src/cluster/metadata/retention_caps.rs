//! The Object Lock limits that cluster admins have set for tenants (decision 0118).

use std::collections::BTreeMap;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::records::record::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::hlc::Hlc;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::metadata::iam_values;
use crate::metadata::system_records::Catalog;

pub const PREFIX: &str = "retention-cap/";

/// The longest retention that one generation of a tenant may set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionCap {
    generation: Hlc,
    days: u32,
}

/// Caches the cap records.
#[derive(Debug, Default)]
pub struct RetentionCaps(Mutex<BTreeMap<Tenant, RetentionCap>>);

impl RetentionCaps {
    /// Returns the cap that was set for one generation of a tenant.
    pub(super) fn days(&self, tenant: Tenant, generation: Hlc) -> Option<u32> {
        let cap = *self.0.lock().get(&tenant)?;
        (cap.generation == generation).then_some(cap.days)
    }

    /// Returns the tenants that have a cap in any generation.
    pub fn tenants(&self) -> Vec<Tenant> {
        self.0.lock().keys().copied().collect()
    }

    /// Returns the write that sets a cap.
    pub fn write(tenant: Tenant, generation: Hlc, days: u32) -> WriteRequest {
        iam_values::put(&format!("{PREFIX}{tenant}"), &RetentionCap { generation, days })
    }
}

impl Catalog for RetentionCaps {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if let Some(name) = record.key.as_str().strip_prefix(PREFIX)
            && let Ok(tenant) = name.parse::<Tenant>()
            && let Some(cap) = iam_values::decode::<RetentionCap>(row)?
        {
            self.0.lock().insert(tenant, cap);
        }
        Ok(())
    }
}
