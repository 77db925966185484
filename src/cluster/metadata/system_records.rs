//! Loads the system records that every node caches in memory: namespace configurations and access
//! keys.
//!
//! System records are registers in partition 0, which is replicated to every node. Code that
//! changes them must reload them before sending a response.

use std::ops::ControlFlow;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::names::{Listing, NameKey};
use atoll_core::model::ids::Namespace;
use atoll_core::model::partitions::partitioning::SYSTEM_PARTITION;
use atoll_core::model::records::overlay::RowSource as _;
use atoll_core::model::records::record::{RecordId, RecordType};
use atoll_core::model::records::rows::{RegisterRow, Row};
use atoll_core::model::time::hlc::WallTime;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, StoredRows, scan};
use bytes::Bytes;

/// An in-memory cache of the records in one system namespace.
pub(super) trait Catalog {
    /// Returns the system namespace that this catalog caches.
    fn namespace(&self) -> Namespace;

    /// Updates the cache with a record's current value. On error, the previous value stays in
    /// effect.
    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError>;
}

/// Loads one record into a catalog.
///
/// An undecodable record is logged and skipped, so that it cannot prevent startup. Any node in any
/// region could write such a record, and so could an attacker with a stolen node key.
pub(super) fn read(catalog: &dyn Catalog, store: &dyn Store, record: &RecordId) -> Result<(), ReadError> {
    let partition = SYSTEM_PARTITION;
    if let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.clone().row())?
        && let Err(error) = catalog.apply_record(record, &row)
    {
        tracing::error!(key = %record.key, %error, "failed to decode system record; the previous value stays in effect");
    }
    Ok(())
}

/// Loads all of a catalog's records.
pub(super) fn read_all(catalog: &dyn Catalog, store: &dyn Store) -> Result<(), ReadError> {
    let records = record_ids(store, &catalog.namespace())?;
    records.iter().try_for_each(|record| read(catalog, store, record))
}

/// Lists the records of a system namespace. Reads only the keys of the listing index, because the
/// index of a restore image has no values.
pub fn record_ids(store: &dyn Store, namespace: &Namespace) -> Result<Vec<RecordId>, ReadError> {
    record_ids_with_prefix(store, namespace, "")
}

/// Like [`record_ids`], but only for the keys that start with `prefix`.
pub fn record_ids_with_prefix(
    store: &dyn Store,
    namespace: &Namespace,
    prefix: &str,
) -> Result<Vec<RecordId>, ReadError> {
    let range = NameKey::range(&Listing {
        namespace,
        record_type: RecordType::Register,
        is_hidden: false,
        prefix,
        after: None,
    });
    let mut records = Vec::new();
    scan(store, Family::Names, &range, |key, _| {
        records.push(NameKey::decode(key)?.0);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(records)
}

/// Returns the newest value of a system record, or `None` if the record does not exist.
pub fn newest_payload(store: &dyn Store, record: &RecordId) -> Result<Option<Bytes>, ReadError> {
    let partition = SYSTEM_PARTITION;
    let Some(Row::Register(row)) = (StoredRows { store, partition }).row(&record.clone().row())? else {
        return Ok(None);
    };
    let newest = row.visible(WallTime::default()).next();
    Ok(newest.map(|(_, content)| content.payload.clone()))
}
