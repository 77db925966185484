//! Reads KMS keys from a replica of the system partition.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::format::kms::{self, KmsRecord};
use atoll_core::format::namespace;
use atoll_core::model::ids::{KmsKeyName, Namespace, Tenant};
use atoll_core::model::objects::sse::KmsKeyId;
use atoll_core::model::security::SealedSecret;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::ReadError;

use crate::tables::{RecordCodec, SystemRecord, record_ids};

/// One secret of a KMS key, with its state.
#[derive(Debug, Clone)]
pub struct StoredKey {
    pub name: KmsKeyName,
    pub id: KmsKeyId,
    /// `None` if the key was destroyed.
    pub secret: Option<SealedSecret>,
    pub is_disabled: bool,
}

/// Lists the keys whose records start with `prefix`, by name and then by age. The prefix must
/// select a single tenant.
pub fn list(store: &dyn Store, prefix: &str) -> Result<Vec<StoredKey>, ReadError> {
    let mut secrets = BTreeMap::new();
    let mut disabled = BTreeSet::new();
    for record in record_ids(store, &Namespace::system(), prefix)? {
        let Some((name, kind)) = kms::parse(&record) else {
            continue;
        };
        let Some(payload) = SystemRecord::new(record, RecordCodec::RAW).get(store)? else {
            continue;
        };
        // The marker of a destroyed secret sorts after the secret, and therefore replaces it.
        match kind {
            KmsRecord::Secret(id) => _ = secrets.insert((name, id), Some(kms::decode_secret(&payload)?)),
            KmsRecord::Destroyed(id) => _ = secrets.insert((name, id), None),
            KmsRecord::Disabled => _ = disabled.insert(name),
        }
    }
    let keys = secrets.into_iter().map(|((name, id), secret)| StoredKey {
        name,
        id,
        secret,
        is_disabled: disabled.contains(&name),
    });
    Ok(keys.collect())
}

/// Returns the tenants that have KMS keys. `None` stands for the buckets without a tenant.
pub fn tenants(store: &dyn Store) -> Result<BTreeSet<Option<Tenant>>, ReadError> {
    let records = record_ids(store, &Namespace::system(), "")?;
    let records = records.iter().filter(|record| kms::parse(record).is_some());
    Ok(records
        .map(|record| namespace::namespace_of(record)?.tenant())
        .collect())
}
