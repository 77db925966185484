//! In-memory state that follows the stored system records.
//!
//! The system partition applies each change to the catalogs before the write is acknowledged.

use std::collections::BTreeMap;
use std::str::FromStr;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::ReadError;
use parking_lot::RwLock;

use crate::tables::record::read_row;
use crate::tables::{SystemTable, record_ids};

/// Watches the system records with one key prefix, and derives in-memory state from them.
pub(crate) trait Catalog {
    /// Returns the system namespace of the watched records.
    fn namespace(&self) -> Namespace;

    /// Returns the key prefix of the watched records.
    fn prefix(&self) -> &'static str {
        ""
    }

    /// Applies a record's current value. On error, the previous value stays in effect.
    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError>;
}

/// Loads a record into a catalog, if the catalog watches that record.
///
/// An undecodable record is logged and skipped, so that it cannot prevent startup. Any node in any
/// region could write such a record, and so could an attacker with a stolen node key.
pub(crate) fn load_record(
    catalog: &dyn Catalog,
    store: &dyn Store,
    record: &RecordId,
) -> Result<(), ReadError> {
    if record.key.as_str().starts_with(catalog.prefix())
        && record.namespace == catalog.namespace()
        && let Some(row) = read_row(store, record)?
        && let Err(error) = catalog.apply_record(record, &row)
    {
        tracing::error!(key = %record.key, %error, "failed to decode system record; the previous value stays in effect");
    }
    Ok(())
}

/// Loads all records that a catalog watches.
pub(crate) fn load_catalog(catalog: &dyn Catalog, store: &dyn Store) -> Result<(), ReadError> {
    for record in record_ids(store, &catalog.namespace(), catalog.prefix())? {
        load_record(catalog, store, &record)?;
    }
    Ok(())
}

/// The effect of a deleted record on its cache entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDelete {
    Remove,
    /// For restrictions whose records Atoll never deletes.
    Keep,
}

/// An in-memory copy of a [`SystemTable`], with entries of type `E`.
#[derive(Debug)]
pub(crate) struct TableCache<K, E> {
    prefix: &'static str,
    resolve: fn(&RegisterRow) -> Result<Option<E>, DecodeError>,
    on_delete: OnDelete,
    entries: RwLock<BTreeMap<K, E>>,
}

impl<K: Ord + Clone, E: Clone> TableCache<K, E> {
    /// Creates an empty cache. `resolve` computes an entry from the concurrent values of a record,
    /// usually with [`SystemTable::newest`].
    pub(crate) fn new<V>(
        table: &SystemTable<K, V>,
        resolve: fn(&RegisterRow) -> Result<Option<E>, DecodeError>,
        on_delete: OnDelete,
    ) -> Self {
        Self {
            prefix: table.prefix(),
            resolve,
            on_delete,
            entries: RwLock::default(),
        }
    }

    pub(crate) fn get(&self, key: &K) -> Option<E> {
        self.entries.read().get(key).cloned()
    }

    pub(crate) fn all(&self) -> BTreeMap<K, E> {
        self.entries.read().clone()
    }
}

impl<K: Ord + FromStr, E> Catalog for TableCache<K, E> {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn prefix(&self) -> &'static str {
        self.prefix
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        let suffix = record.key.as_str().strip_prefix(self.prefix);
        let Some(key) = suffix.and_then(|text| text.parse::<K>().ok()) else {
            return Ok(());
        };
        if let Some(entry) = (self.resolve)(row)? {
            self.entries.write().insert(key, entry);
        } else if self.on_delete == OnDelete::Remove {
            self.entries.write().remove(&key);
        }
        Ok(())
    }
}
