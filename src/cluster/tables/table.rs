//! Maps typed keys to the `_iam` records with one key prefix, and scans those records.

use std::ops::ControlFlow;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::{KeyRange, Listing, NameKey};
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::tables::{RecordCodec, SystemRecord};

/// The declaration of one kind of `_iam` record, with keys of type `K` and values of type `V`.
///
/// Reads use the local replica and block on disk I/O. Scans return records in the order of their
/// formatted keys.
pub struct SystemTable<K, V> {
    prefix: &'static str,
    format_key: fn(&K) -> String,
    codec: RecordCodec<V>,
}

impl<K, V: Serialize + DeserializeOwned> SystemTable<K, V> {
    /// Declares a table with the default codec. `format_key` returns the text after `prefix`.
    pub const fn new(prefix: &'static str, format_key: fn(&K) -> String) -> Self {
        Self::with_codec(prefix, format_key, RecordCodec::VERSIONED)
    }
}

impl<V: Serialize + DeserializeOwned> SystemTable<(), V> {
    /// Declares a table that has a single record.
    pub const fn singleton(key: &'static str) -> Self {
        Self::new(key, |()| String::new())
    }
}

impl<K, V> SystemTable<K, V> {
    /// Declares a table whose values have their own encoding.
    pub const fn with_codec(
        prefix: &'static str,
        format_key: fn(&K) -> String,
        codec: RecordCodec<V>,
    ) -> Self {
        Self {
            prefix,
            format_key,
            codec,
        }
    }

    pub const fn prefix(&self) -> &'static str {
        self.prefix
    }

    /// Returns whether an `_iam` record has this table's prefix.
    pub fn contains(&self, record: &RecordId) -> bool {
        record.key.as_str().starts_with(self.prefix)
    }

    /// Returns the record for `key`.
    ///
    /// # Panics
    /// Panics if the formatted key is not a valid record key.
    pub fn record(&self, key: &K) -> SystemRecord<V> {
        self.try_record(key).expect("system keys consist of short names")
    }

    fn try_record(&self, key: &K) -> Option<SystemRecord<V>> {
        let key = Key::new(&self.full_key(key)).ok()?;
        Some(self.record_at(RecordId::new(Namespace::iam(), RecordType::Register, key)))
    }

    fn full_key(&self, key: &K) -> String {
        format!("{}{}", self.prefix, (self.format_key)(key))
    }

    /// Returns the record for an ID that belongs to this table.
    pub fn record_at(&self, id: RecordId) -> SystemRecord<V> {
        SystemRecord::new(id, self.codec)
    }

    /// Reads a value like [`SystemRecord::get`]. An invalid key has no value, so `key` may come
    /// from a client.
    pub fn get(&self, store: &dyn Store, key: &K) -> Result<Option<V>, ReadError> {
        match self.try_record(key) {
            Some(record) => record.get(store),
            None => Ok(None),
        }
    }

    /// Returns a write that stores `value` unconditionally.
    pub fn put(&self, key: &K, value: &V) -> WriteRequest {
        self.record(key).put(value)
    }

    /// Returns a write that deletes a record unconditionally.
    pub fn delete(&self, key: &K) -> WriteRequest {
        self.record(key).delete()
    }

    /// Decodes the newest value in a row.
    pub fn newest(&self, row: &RegisterRow) -> Result<Option<V>, DecodeError> {
        self.codec.newest(row)
    }

    /// Decodes all concurrent values in a row with their timestamps, oldest first.
    pub fn siblings(&self, row: &RegisterRow) -> Result<Vec<(V, Hlc)>, DecodeError> {
        let mut siblings = Vec::new();
        for version in row.versions() {
            if let Some(content) = &version.content {
                siblings.push((self.codec.decode(&content.payload)?, version.hlc));
            }
        }
        Ok(siblings)
    }

    /// Reads all values.
    pub fn all(&self, store: &dyn Store) -> Result<Vec<V>, ReadError> {
        self.page(store, "", None, usize::MAX, &|_| true)
    }

    /// Reads up to `limit` values that match `filter`, and whose keys start with `within` and
    /// follow `after`. `within` excludes the table's prefix.
    pub fn page(
        &self,
        store: &dyn Store,
        within: &str,
        after: Option<&K>,
        limit: usize,
        filter: &dyn Fn(&V) -> bool,
    ) -> Result<Vec<V>, ReadError> {
        let after = after.map(|key| self.full_key(key));
        let mut values = Vec::new();
        scan_ids(store, &self.range(within, after.as_deref()), &mut |id| {
            values.extend(self.record_at(id).get(store)?.filter(filter));
            if values.len() < limit {
                Ok(ControlFlow::Continue(()))
            } else {
                Ok(ControlFlow::Break(()))
            }
        })?;
        Ok(values)
    }

    /// Lists the records whose keys start with `within`, without reading their values.
    pub fn records(&self, store: &dyn Store, within: &str) -> Result<Vec<SystemRecord<V>>, ReadError> {
        let ids = record_ids(store, &Namespace::iam(), &format!("{}{within}", self.prefix))?;
        Ok(ids.into_iter().map(|id| self.record_at(id)).collect())
    }

    /// Counts the records whose keys start with `within`.
    pub fn count(&self, store: &dyn Store, within: &str) -> Result<usize, ReadError> {
        let mut count = 0;
        scan(store, Family::Names, &self.range(within, None), |_, _| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(count)
    }

    fn range(&self, within: &str, after: Option<&str>) -> KeyRange {
        index_range(&Namespace::iam(), &format!("{}{within}", self.prefix), after)
    }
}

/// Lists the records of a system namespace whose keys start with `prefix`.
pub fn record_ids(
    store: &dyn Store,
    namespace: &Namespace,
    prefix: &str,
) -> Result<Vec<RecordId>, ReadError> {
    let mut ids = Vec::new();
    scan_ids(store, &index_range(namespace, prefix, None), &mut |id| {
        ids.push(id);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(ids)
}

/// Reads only the keys of the listing index, because the index of a restore image has no values.
fn scan_ids(
    store: &dyn Store,
    range: &KeyRange,
    visit: &mut dyn FnMut(RecordId) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    scan(store, Family::Names, range, |key, _| {
        visit(NameKey::decode(key)?.0)
    })
}

fn index_range(namespace: &Namespace, prefix: &str, after: Option<&str>) -> KeyRange {
    NameKey::range(&Listing {
        namespace,
        record_type: RecordType::Register,
        is_hidden: false,
        prefix,
        after,
    })
}
