//! Reads from the applied state: point reads, set members, map fields, listings and the conflict
//! log.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::context::errors::RegionError;
use crate::context::views::{ConflictPage, ConflictView, FieldPage, ListedKey, ListingPage, MemberPage};
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, PartitionCount, PartitionId};
use crate::model::limits;
use crate::model::partition_set::PartitionSet;
use crate::model::placement::partition_of;
use crate::model::record::{RecordId, RecordType};
use crate::model::request::PageRequest;
use crate::model::rows::Row;
use crate::model::workspace::Summary;
use crate::ports::error_chain;
use crate::ports::store::{Family, Store, StoreError};
use crate::storage::partition::{ReadError, scan};
use crate::wire::codec::DecodeError;
use crate::wire::hex;
use crate::wire::keys::ledger::LedgerKey;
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

/// Scans `range` into a page and returns the items and whether more remain. `make` converts each
/// entry to an item and its size in bytes, or returns `None` to skip it.
fn page<T>(
    store: &dyn Store,
    family: Family,
    range: &KeyRange,
    limit: usize,
    mut make: impl FnMut(&[u8], &[u8]) -> Result<Option<(T, usize)>, ReadError>,
) -> Result<(Vec<T>, bool), RegionError> {
    let (mut found, mut bytes, mut is_cut) = (Vec::new(), 0, false);
    scan(store, family, range, |key, value| {
        let Some((next, size)) = make(key, value)? else {
            return Ok(ControlFlow::Continue(()));
        };
        // The last item may take the page over the byte limit.
        if found.len() == limit || bytes >= limits::LISTING_BYTES_MAX {
            is_cut = true;
            return Ok(ControlFlow::Break(()));
        }
        bytes += size;
        found.push(next);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((found, is_cut))
}

pub(crate) struct Reader<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) partition: PartitionId,
}

impl Reader<'_> {
    pub(crate) fn members(&self, record: &RecordId, wanted: &PageRequest) -> Result<MemberPage, RegionError> {
        let range = RowKey::parts_range(self.partition, record, wanted.after.as_deref());
        let (members, is_cut) = page(self.store, Family::Rows, &range, wanted.limit, |key, _| {
            Ok(Some((RowKey::part_of(self.partition, record, key)?, 0)))
        })?;
        let next = members.last().filter(|_| is_cut).cloned();
        Ok(MemberPage { members, next })
    }

    pub(crate) fn fields(&self, record: &RecordId, wanted: &PageRequest) -> Result<FieldPage, RegionError> {
        let range = RowKey::parts_range(self.partition, record, wanted.after.as_deref());
        let (fields, is_cut) = page(self.store, Family::Rows, &range, wanted.limit, |key, value| {
            let Row::Field(row) = values::decode_row(RecordType::Map, value)? else {
                return Ok(None);
            };
            let Some(value) = row.shown().map(|shown| shown.value.clone()) else {
                return Ok(None);
            };
            let (field, size) = (RowKey::part_of(self.partition, record, key)?, value.len());
            Ok(Some(((field, value), size)))
        })?;
        let next = fields.last().filter(|_| is_cut).map(|(field, _)| field.clone());
        Ok(FieldPage { fields, next })
    }
}

/// Restricts a scan of data that is not stored by partition to a subset of the partitions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Within {
    pub(crate) part: PartitionSet,
    pub(crate) count: PartitionCount,
}

impl Within {
    pub(crate) fn has(&self, record: &RecordId) -> bool {
        let partition = partition_of(&record.namespace, &record.key, self.count);
        self.part.contains(partition)
    }
}

/// Lists the keys of unexpired records of one type.
pub(crate) fn list(
    store: &dyn Store,
    listing: &Listing<'_>,
    limit: usize,
    now: WallTime,
    within: Option<Within>,
) -> Result<ListingPage, RegionError> {
    let range = NameKey::range(listing);
    let (keys, is_cut) = page(store, Family::Names, &range, limit, |key, value| {
        let NameKey(record) = NameKey::decode(key)?;
        if within.is_some_and(|within| !within.has(&record)) {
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
                let Some(shown) = versions.find(|version| !version.is_expired(now)) else {
                    return Ok(None);
                };
                listed.size = shown.size_bytes;
                (listed.content_type, listed.version) = (Some(shown.content_type), Some(shown.version));
            }
            Summary::Parts { count } => listed.size = count,
            Summary::Object(current) => {
                (listed.size, listed.version) = (current.size, Some(current.version));
            }
        }
        Ok(Some((listed, 0)))
    })?;
    let next = keys.last().filter(|_| is_cut).map(|last| last.key.clone());
    Ok(ListingPage { keys, next })
}

/// Encoded conflict log entries in key order, which is chronological.
#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) entries: Vec<(Bytes, Bytes)>,
    /// Whether more entries follow.
    pub(crate) is_cut: bool,
}

/// Reads the conflict log entries of the matching namespaces, oldest first, starting at key `from`.
pub(crate) fn ledger(
    store: &dyn Store,
    is_wanted: impl Fn(&Namespace) -> bool,
    from: &[u8],
    limit: usize,
    within: Option<Within>,
) -> Result<Ledger, RegionError> {
    let range = KeyRange {
        from: from.to_vec(),
        ..LedgerKey::whole_range()
    };
    let (entries, is_cut) = page(store, Family::Losers, &range, limit, |key, value| {
        let partition = LedgerKey::decode(key)?.partition;
        if within.is_some_and(|within| !within.part.contains(partition)) {
            return Ok(None);
        }
        let entry = values::decode_ledger_entry(value)?;
        if !is_wanted(&entry.record.namespace) {
            return Ok(None);
        }
        let entry = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Ok(Some((entry, key.len() + value.len())))
    })?;
    Ok(Ledger { entries, is_cut })
}

impl Ledger {
    /// Decodes the entries into a page for clients. The cursor is the hex-encoded key of the last
    /// entry.
    pub(crate) fn into_page(self) -> Result<ConflictPage, RegionError> {
        let last = self.entries.last().map(|(key, _)| key.clone());
        let mut conflicts = Vec::with_capacity(self.entries.len());
        for (key, value) in self.entries {
            let entry = values::decode_ledger_entry(&value)?;
            conflicts.push(ConflictView {
                record: entry.record,
                field: entry.field,
                winner: entry.winner,
                loser: entry.loser,
                lost_at: LedgerKey::decode(&key)?.lost_at,
                reason: entry.reason,
                value: entry.value,
            });
        }
        let next = last.filter(|_| self.is_cut).map(|key| hex::encode(&key));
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
    let mut key = hex::decode(cursor).ok_or_else(invalid)?;
    LedgerKey::decode(&key).map_err(|_| invalid())?;
    key.push(0);
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_goes_on_right_after_the_key_that_it_names() {
        let key = LedgerKey {
            lost_at: WallTime::from_micros(258),
            partition: crate::model::ids::PartitionId(9),
            number: 10,
        };
        let cursor = "00000000000001020009000000000000000a";
        assert_eq!(start_after(cursor).unwrap(), [key.encode(), vec![0]].concat());
    }

    #[test]
    fn a_text_that_no_listing_has_given_out_is_no_cursor() {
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
