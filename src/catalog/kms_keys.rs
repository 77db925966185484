//! Reads KMS keys from a replica of the system partition.

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::system_records::{newest_payload, record_ids, record_ids_with_prefix};
use crate::model::access::SealedSecret;
use crate::model::ids::{KmsKeyName, Namespace, Tenant};
use crate::model::sse::KmsKeyId;
use crate::ports::store::Store;
use crate::storage::partition::ReadError;
use crate::wire::kms::{self, KmsRecord};
use crate::wire::namespace;

/// One secret of a KMS key, with its state.
#[derive(Debug, Clone)]
pub(crate) struct StoredKey {
    pub(crate) name: KmsKeyName,
    pub(crate) id: KmsKeyId,
    /// `None` if the key was destroyed.
    pub(crate) secret: Option<SealedSecret>,
    pub(crate) is_disabled: bool,
}

/// Lists the keys whose records start with `prefix`, by name and then by age. The prefix must
/// select a single tenant.
pub(crate) fn list(store: &dyn Store, prefix: &str) -> Result<Vec<StoredKey>, ReadError> {
    let (mut secrets, mut disabled) = (BTreeMap::new(), BTreeSet::new());
    for record in record_ids_with_prefix(store, &Namespace::system(), prefix)? {
        let (Some((name, kind)), Some(payload)) = (kms::parse(&record), newest_payload(store, &record)?)
        else {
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
pub(crate) fn tenants(store: &dyn Store) -> Result<BTreeSet<Option<Tenant>>, ReadError> {
    let records = record_ids(store, &Namespace::system())?;
    let records = records.iter().filter(|record| kms::parse(record).is_some());
    Ok(records
        .map(|record| namespace::namespace_of(record)?.tenant())
        .collect())
}
