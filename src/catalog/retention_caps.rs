//! The Object Lock limits that cluster admins have set for tenants (decision 0118).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::catalog::iam_values;
use crate::catalog::system_records::Catalog;
use crate::model::hlc::Hlc;
use crate::model::ids::{Namespace, Tenant};
use crate::model::record::RecordId;
use crate::model::request::WriteRequest;
use crate::model::rows::RegisterRow;
use crate::wire::codec::DecodeError;

pub(crate) const PREFIX: &str = "retention-cap/";

/// The longest retention that one generation of a tenant may set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetentionCap {
    generation: Hlc,
    days: u32,
}

/// Caches the cap records.
#[derive(Debug, Default)]
pub(crate) struct RetentionCaps(Mutex<BTreeMap<Tenant, RetentionCap>>);

impl RetentionCaps {
    /// Returns the cap that was set for one generation of a tenant.
    pub(super) fn days(&self, tenant: Tenant, generation: Hlc) -> Option<u32> {
        let cap = *self.0.lock().get(&tenant)?;
        (cap.generation == generation).then_some(cap.days)
    }

    /// Returns the tenants that have a cap in any generation.
    pub(crate) fn tenants(&self) -> Vec<Tenant> {
        self.0.lock().keys().copied().collect()
    }

    /// Returns the write that sets a cap.
    pub(crate) fn write(tenant: Tenant, generation: Hlc, days: u32) -> WriteRequest {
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
