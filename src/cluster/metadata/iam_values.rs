//! Typed values in `_iam` registers, which hold the state of erasures, consumers, backup jobs and
//! dead letters. Reads use the local replica of the system partition.

use std::ops::ControlFlow;

use atoll_core::format::codec::{self, DecodeError};
use atoll_core::format::keys::names::{Listing, NameKey};
use atoll_core::format::keys::row::KeyRange;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::partitions::partitioning::SYSTEM_PARTITION;
use atoll_core::model::records::change::Content;
use atoll_core::model::records::overlay::RowSource as _;
use atoll_core::model::records::record::{RecordId, RecordType};
use atoll_core::model::records::rows::{RegisterRow, Row};
use atoll_core::model::request::{Operation, Precondition, WriteRequest};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, StoredRows, scan};
use serde::Serialize;
use serde::de::DeserializeOwned;

const FORMAT: u8 = 1;

pub fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode_versioned(FORMAT, value)
}

pub(super) fn decode_payload<T: DeserializeOwned>(payload: &[u8]) -> Result<T, DecodeError> {
    codec::decode_versioned("a system record", FORMAT, payload)
}

/// Returns the write that stores `value` under `key`.
pub fn put(key: &str, value: &impl Serialize) -> WriteRequest {
    let content = Content {
        content_type: "application/octet-stream".to_owned(),
        payload: encode(value).into(),
        expires_at: None,
    };
    write(
        key,
        Operation::PutRegister {
            content,
            context: None,
        },
    )
}

/// Returns the write that deletes `key`.
pub fn delete(key: &str) -> WriteRequest {
    write(key, Operation::DeleteRegister { context: None })
}

fn write(key: &str, operation: Operation) -> WriteRequest {
    let key = Key::new(key).expect("system keys consist of short names");
    WriteRequest::new(Namespace::iam(), key, Precondition::None, operation)
}

pub fn get<T: DeserializeOwned>(store: &dyn Store, key: &str) -> Result<Option<T>, ReadError> {
    match row(store, key)? {
        Some(row) => Ok(decode(&row)?),
        None => Ok(None),
    }
}

pub fn row(store: &dyn Store, key: &str) -> Result<Option<RegisterRow>, ReadError> {
    let Ok(key) = Key::new(key) else { return Ok(None) };
    let id = RecordId::new(Namespace::iam(), RecordType::Register, key).row();
    let Some(Row::Register(row)) = (StoredRows {
        store,
        partition: SYSTEM_PARTITION,
    })
    .row(&id)?
    else {
        return Ok(None);
    };
    Ok(Some(row))
}

/// Decodes the value in a row. Of several concurrent values, returns the newest.
pub fn decode<T: DeserializeOwned>(row: &RegisterRow) -> Result<Option<T>, DecodeError> {
    let newest = row
        .versions()
        .iter()
        .rev()
        .find_map(|version| version.content.as_ref());
    let decoded = newest.map(|content| decode_payload(&content.payload));
    decoded.transpose()
}

/// Reads up to `limit` values that match `filter` and whose keys start with `prefix` and follow
/// `after`, in key order.
pub fn page<T: DeserializeOwned>(
    store: &dyn Store,
    (prefix, after): (&str, Option<&str>),
    limit: usize,
    filter: impl Fn(&T) -> bool,
) -> Result<Vec<T>, ReadError> {
    let mut values = Vec::new();
    scan(store, Family::Names, &range(prefix, after), |key, _| {
        values.extend(get(store, NameKey::decode(key)?.0.key.as_str())?.filter(&filter));
        Ok(if values.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(values)
}

/// Reads all values whose keys start with `prefix`, in key order.
pub fn all<T: DeserializeOwned>(store: &dyn Store, prefix: &str) -> Result<Vec<T>, ReadError> {
    page(store, (prefix, None), usize::MAX, |_| true)
}

/// Counts the keys that start with `prefix`.
pub fn count(store: &dyn Store, prefix: &str) -> Result<usize, ReadError> {
    let mut count = 0;
    scan(store, Family::Names, &range(prefix, None), |_, _| {
        count += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(count)
}

fn range(prefix: &str, after: Option<&str>) -> KeyRange {
    NameKey::range(&Listing {
        namespace: &Namespace::iam(),
        record_type: RecordType::Register,
        is_hidden: false,
        prefix,
        after,
    })
}
