//! Reads pages of the conflict log in either direction.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use atoll_core::format::keys::{ConflictLogKey, KeyRange};
use atoll_core::format::values;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::RecordId;
use atoll_core::model::request::Order;
use atoll_core::model::results::{ConflictPage, ConflictView, RawConflictPage};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan};
use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::partition::listing::PartitionFilter;
use crate::partition::reading::page;

/// Length of the first time window of a backward read. Each further window is twice as long.
const FIRST_WINDOW_MICROS: u64 = 1_000;

/// Executes a [`Query::Conflicts`](atoll_core::model::request::Query::Conflicts) on this node.
pub fn read(
    store: &dyn Store,
    matches_namespace: impl Fn(&Namespace) -> bool,
    from: &[u8],
    is_newest_first: bool,
    limit: usize,
    filter: Option<PartitionFilter>,
) -> Result<RawConflictPage, RequestError> {
    let matches = |key: &[u8], value: &[u8]| -> Result<bool, ReadError> {
        let partition = ConflictLogKey::decode(key)?.partition;
        Ok(filter.is_none_or(|filter| filter.partitions.contains(partition))
            && matches_namespace(&values::decode_conflict_log_entry(value)?.record.namespace))
    };
    if is_newest_first {
        return read_backward(store, matches, from.to_vec(), limit);
    }
    let range = KeyRange {
        from: from.to_vec(),
        ..ConflictLogKey::full_range()
    };
    let (entries, is_truncated) = page(
        store,
        Family::ConflictLog,
        (&range, Order::Ascending),
        limit,
        |key, value| {
            let entry = || (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            Ok(matches(key, value)?.then(|| (entry(), key.len() + value.len())))
        },
    )?;
    Ok(RawConflictPage {
        entries,
        is_truncated,
    })
}

/// Reads the matching entries before the key `end`, newest first. The store scans only forward, so
/// this function scans time windows of doubling length, which visits each entry at most once.
fn read_backward(
    store: &dyn Store,
    matches: impl Fn(&[u8], &[u8]) -> Result<bool, ReadError>,
    mut end: Vec<u8>,
    limit: usize,
) -> Result<RawConflictPage, RequestError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut window_micros = FIRST_WINDOW_MICROS;
    while let Some((last, _)) = store.last(Family::ConflictLog, &[], &end)? {
        let last = ConflictLogKey::decode(&last)?;
        let lost_at = WallTime::from_micros(last.lost_at.as_micros().saturating_sub(window_micros));
        let window = KeyRange {
            from: ConflictLogKey { lost_at, ..last }.encode(),
            to: end,
        };
        let mut newest = VecDeque::new();
        scan(store, Family::ConflictLog, &window, |key, value| {
            if matches(key, value)? {
                newest.truncate(limit);
                newest.push_front(key.to_vec());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for key in newest {
            if entries.len() == limit || bytes >= limits::LISTING_BYTES_MAX {
                return Ok(RawConflictPage {
                    entries,
                    is_truncated: true,
                });
            }
            // The entry may have been deleted since the scan.
            if let Some(value) = store.get(Family::ConflictLog, &key)? {
                bytes += key.len() + value.len();
                entries.push((invert(&key), value));
            }
        }
        end = window.from;
        window_micros = window_micros.saturating_mul(2);
    }
    Ok(RawConflictPage {
        entries,
        is_truncated: false,
    })
}

/// Reverses the sort order of keys, which all have the same length.
fn invert(key: &[u8]) -> Bytes {
    key.iter().map(|byte| !byte).collect()
}

/// Decodes the entries into a page for clients. The cursor is the ID of the last entry.
pub fn decode_page(raw: RawConflictPage, is_newest_first: bool) -> Result<ConflictPage, RequestError> {
    let mut conflicts = Vec::with_capacity(raw.entries.len());
    for (key, value) in raw.entries {
        let key = if is_newest_first { invert(&key) } else { key };
        let entry = values::decode_conflict_log_entry(&value)?;
        conflicts.push(ConflictView {
            id: HEXLOWER.encode(&key),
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
            content_type: entry.content_type,
        });
    }
    let next = conflicts
        .last()
        .filter(|_| raw.is_truncated)
        .map(|last| last.id.clone());
    Ok(ConflictPage { conflicts, next })
}

/// Returns the storage key that an entry's ID encodes.
pub fn parse_id(id: &str) -> Option<Vec<u8>> {
    let key = HEXLOWER.decode(id.as_bytes()).ok()?;
    ConflictLogKey::decode(&key).is_ok().then_some(key)
}

/// Returns the smallest key after the key encoded in `cursor`.
pub fn start_after(cursor: &str) -> Result<Vec<u8>, RequestError> {
    let invalid = || {
        RequestError::Invalid(
            "after: invalid cursor for this listing; pass the `next` value from the previous page".to_owned(),
        )
    };
    let mut key = parse_id(cursor).ok_or_else(invalid)?;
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
            partition: atoll_core::model::ids::PartitionId(9),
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
