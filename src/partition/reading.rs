//! Reads from the applied state: point reads, set members, map fields, listings and the conflict
//! log.

use std::ops::ControlFlow;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::model::errors::RegionError;
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, PartitionCount, PartitionId};
use crate::model::limits;
use crate::model::partition_set::PartitionSet;
use crate::model::placement::partition_of;
use crate::model::record::{RecordId, RecordType};
use crate::model::request::PageRequest;
use crate::model::results::{ConflictPage, ConflictView, FieldPage, ListedKey, ListingPage, MemberPage};
use crate::model::rows::{Row, Summary};
use crate::ports::error_chain;
use crate::ports::store::{Family, Store, StoreError};
use crate::storage::partition::{ReadError, scan};
use crate::wire::codec::DecodeError;
use crate::wire::keys::conflict_log::ConflictLogKey;
use crate::wire::keys::names::{Listing, NameKey};
use crate::wire::keys::row::{KeyRange, RowKey};
use crate::wire::values;

impl From<ReadError> for RegionError {
    fn from(error: ReadError) -> Self {
        Self::Unreadable(error_chain(&error))
    }
}

impl From<StoreError> for RegionError {
    fn from(error: StoreError) -> Self {
        Self::Unreadable(error_chain(&error))
    }
}

impl From<DecodeError> for RegionError {
    fn from(error: DecodeError) -> Self {
        ReadError::from(error).into()
    }
}

/// Scans `range` into a page and returns the items and whether more remain. `decode` converts each
/// entry to an item and its size in bytes, or returns `None` to skip it.
fn page<T>(
    store: &dyn Store,
    family: Family,
    range: &KeyRange,
    limit: usize,
    mut decode: impl FnMut(&[u8], &[u8]) -> Result<Option<(T, usize)>, ReadError>,
) -> Result<(Vec<T>, bool), RegionError> {
    let (mut found, mut bytes, mut is_truncated) = (Vec::new(), 0, false);
    scan(store, family, range, |key, value| {
        let Some((next, size)) = decode(key, value)? else {
            return Ok(ControlFlow::Continue(()));
        };
        // The last item may take the page over the byte limit.
        if found.len() == limit || bytes >= limits::LISTING_BYTES_MAX {
            is_truncated = true;
            return Ok(ControlFlow::Break(()));
        }
        bytes += size;
        found.push(next);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((found, is_truncated))
}

pub(crate) struct Reader<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) partition: PartitionId,
}

impl Reader<'_> {
    pub(crate) fn members(
        &self,
        record: &RecordId,
        request: &PageRequest,
    ) -> Result<MemberPage, RegionError> {
        let range = RowKey::parts_range(self.partition, record, request.after.as_deref());
        let (members, is_truncated) = page(self.store, Family::Rows, &range, request.limit, |key, _| {
            Ok(Some((RowKey::part_of(self.partition, record, key)?, 0)))
        })?;
        let next = members.last().filter(|_| is_truncated).cloned();
        Ok(MemberPage { members, next })
    }

    pub(crate) fn fields(&self, record: &RecordId, request: &PageRequest) -> Result<FieldPage, RegionError> {
        let range = RowKey::parts_range(self.partition, record, request.after.as_deref());
        let (fields, is_truncated) = page(self.store, Family::Rows, &range, request.limit, |key, value| {
            let Row::Field(row) = values::decode_row(RecordType::Map, value)? else {
                return Ok(None);
            };
            let Some(value) = row.visible().map(|visible| visible.value.clone()) else {
                return Ok(None);
            };
            let (field, size) = (RowKey::part_of(self.partition, record, key)?, value.len());
            Ok(Some(((field, value), size)))
        })?;
        let next = fields
            .last()
            .filter(|_| is_truncated)
            .map(|(field, _)| field.clone());
        Ok(FieldPage { fields, next })
    }
}

/// Restricts a scan to a subset of the partitions. Used for data that is not keyed by partition,
/// such as the listing index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PartitionFilter {
    pub(crate) partitions: PartitionSet,
    pub(crate) count: PartitionCount,
}

impl PartitionFilter {
    pub(crate) fn contains(&self, record: &RecordId) -> bool {
        let partition = partition_of(&record.namespace, &record.key, self.count);
        self.partitions.contains(partition)
    }
}

/// Lists the keys of unexpired records of one type.
pub(crate) fn list(
    store: &dyn Store,
    listing: &Listing<'_>,
    limit: usize,
    now: WallTime,
    filter: Option<PartitionFilter>,
) -> Result<ListingPage, RegionError> {
    let range = NameKey::range(listing);
    let (keys, is_truncated) = page(store, Family::Names, &range, limit, |key, value| {
        let NameKey(record) = NameKey::decode(key)?;
        if filter.is_some_and(|filter| !filter.contains(&record)) {
            return Ok(None);
        }
        let mut listed = ListedKey {
            key: record.key.as_str().to_owned(),
            size: 0,
            content_type: None,
            version: None,
        };
        match values::decode_summary(value)? {
            Summary::Register(versions) => {
                let mut versions = versions.into_iter();
                let Some(visible) = versions.find(|version| !version.is_expired(now)) else {
                    return Ok(None);
                };
                listed.size = visible.size_bytes;
                (listed.content_type, listed.version) = (Some(visible.content_type), Some(visible.version));
            }
            Summary::Parts { count } => listed.size = count,
            Summary::Object(current) => {
                (listed.size, listed.version) = (current.size, Some(current.version));
            }
        }
        Ok(Some((listed, 0)))
    })?;
    let next = keys.last().filter(|_| is_truncated).map(|last| last.key.clone());
    Ok(ListingPage { keys, next })
}

/// Encoded conflict log entries in key order, which is chronological.
#[derive(Debug)]
pub(crate) struct RawConflictPage {
    pub(crate) entries: Vec<(Bytes, Bytes)>,
    /// Whether more entries follow.
    pub(crate) is_truncated: bool,
}

/// Reads the conflict log entries of the matching namespaces, oldest first, starting at key `from`.
pub(crate) fn conflict_log(
    store: &dyn Store,
    matches_namespace: impl Fn(&Namespace) -> bool,
    from: &[u8],
    limit: usize,
    filter: Option<PartitionFilter>,
) -> Result<RawConflictPage, RegionError> {
    let range = KeyRange {
        from: from.to_vec(),
        ..ConflictLogKey::full_range()
    };
    let (entries, is_truncated) = page(store, Family::ConflictLog, &range, limit, |key, value| {
        let partition = ConflictLogKey::decode(key)?.partition;
        if filter.is_some_and(|filter| !filter.partitions.contains(partition)) {
            return Ok(None);
        }
        let entry = values::decode_conflict_log_entry(value)?;
        if !matches_namespace(&entry.record.namespace) {
            return Ok(None);
        }
        let entry = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(Some((entry, key.len() + value.len())))
    })?;
    Ok(RawConflictPage {
        entries,
        is_truncated,
    })
}

impl RawConflictPage {
    /// Decodes the entries into a page for clients. The cursor is the hex-encoded key of the last
    /// entry.
    pub(crate) fn into_page(self) -> Result<ConflictPage, RegionError> {
        let last = self.entries.last().map(|(key, _)| key.clone());
        let mut conflicts = Vec::with_capacity(self.entries.len());
        for (key, value) in self.entries {
            let entry = values::decode_conflict_log_entry(&value)?;
            conflicts.push(ConflictView {
                record: RecordId {
                    namespace: entry.record.namespace.without_generation(),
                    ..entry.record
                },
                field: entry.field,
                winner: entry.winner,
                losing_version: entry.losing_version,
                lost_at: ConflictLogKey::decode(&key)?.lost_at,
                reason: entry.reason,
                value: entry.value,
            });
        }
        let next = last
            .filter(|_| self.is_truncated)
            .map(|key| HEXLOWER.encode(&key));
        Ok(ConflictPage { conflicts, next })
    }
}

/// Returns the smallest key after the key encoded in `cursor`.
pub(crate) fn start_after(cursor: &str) -> Result<Vec<u8>, RegionError> {
    let invalid = || {
        RegionError::Invalid(
            "after: invalid cursor for this listing; pass the `next` value from the previous page".to_owned(),
        )
    };
    let mut key = HEXLOWER.decode(cursor.as_bytes()).map_err(|_| invalid())?;
    ConflictLogKey::decode(&key).map_err(|_| invalid())?;
    key.push(0);
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_resumes_after_its_key() {
        let key = ConflictLogKey {
            lost_at: WallTime::from_micros(258),
            partition: crate::model::ids::PartitionId(9),
            number: 10,
        };
        let cursor = "00000000000001020009000000000000000a";
        assert_eq!(start_after(cursor).unwrap(), [key.encode(), vec![0]].concat());
    }

    #[test]
    fn malformed_cursor_is_rejected() {
        for bad in [
            "",
            "00",
            // One digit short, a sign, uppercase, a two-byte character, and one byte too long.
            "0000000000000102000900000000000000a",
            "0000000000000102000900000000000000+a",
            "00000000000001020009000000000000000A",
            "0000000000000102000900000000000000é",
            "00000000000001020009000000000000000a00",
        ] {
            assert!(start_after(bad).is_err(), "{bad}");
        }
    }
}
