//! Keys of the purge index in the `meta` family: (tag, partition, trigger, row key). Expiring
//! values sort by time and tombstones by dot, so the rows that are due form a few contiguous
//! ranges.

use crate::format::codec::DecodeError;
use crate::format::keys::meta::{DROP_TAG, EXPIRATION_TAG, FOLD_TAG, TOMBSTONE_TAG};
use crate::format::keys::row::{KeyRange, RowKey};
use crate::format::keys::{KeyReader, end_of_prefix};
use crate::model::causality::Dot;
use crate::model::ids::{PartitionId, RegionId};
use crate::model::records::rows::PurgeTrigger;
use crate::model::time::WallTime;

/// Size of the tag and the partition ID that start each key.
const PREFIX_BYTES: usize = 1 + size_of::<u16>();

const SUBJECT: &str = "a purge index entry";

fn prefix(tag: u8, partition: PartitionId) -> Vec<u8> {
    let [high, low] = partition.0.to_be_bytes();
    vec![tag, high, low]
}

fn region_prefix(tag: u8, partition: PartitionId, region: RegionId) -> Vec<u8> {
    let mut bytes = prefix(tag, partition);
    let region = region.as_str().as_bytes();
    bytes.push(u8::try_from(region.len()).expect("region names have at most 24 bytes"));
    bytes.extend_from_slice(region);
    bytes
}

/// Encodes the key of the entry for `trigger` and an encoded row key.
#[must_use]
pub fn encode(partition: PartitionId, trigger: PurgeTrigger, row_key: &[u8]) -> Vec<u8> {
    let mut bytes;
    match trigger {
        PurgeTrigger::Expiration(at) => {
            bytes = prefix(EXPIRATION_TAG, partition);
            bytes.extend_from_slice(&at.as_micros().to_be_bytes());
        }
        PurgeTrigger::Drop => bytes = prefix(DROP_TAG, partition),
        PurgeTrigger::Fold(region) => bytes = region_prefix(FOLD_TAG, partition, region),
        PurgeTrigger::Stability(Dot { replica, seq }) => {
            bytes = region_prefix(TOMBSTONE_TAG, partition, replica.region);
            bytes.extend_from_slice(&replica.incarnation.0.to_be_bytes());
            bytes.extend_from_slice(&seq.to_be_bytes());
        }
    }
    bytes.extend_from_slice(row_key);
    bytes
}

/// Extracts the row key from the key of an entry.
///
/// # Errors
/// [`DecodeError`] if the key is malformed.
pub fn decode_row_key(bytes: &[u8]) -> Result<RowKey, DecodeError> {
    let malformed = || DecodeError::new(SUBJECT, "its tag is unknown or it is too short");
    RowKey::decode(row_key(bytes).ok_or_else(malformed)?)
}

/// Returns the encoded row key at the end of the key of an entry, or `None` for any other key.
pub(super) fn row_key(bytes: &[u8]) -> Option<&[u8]> {
    let region_bytes = || Some(1 + usize::from(*bytes.get(PREFIX_BYTES)?));
    let trigger_bytes = match *bytes.first()? {
        DROP_TAG => 0,
        EXPIRATION_TAG => size_of::<u64>(),
        FOLD_TAG => region_bytes()?,
        TOMBSTONE_TAG => region_bytes()? + size_of::<u32>() + size_of::<u64>(),
        _ => return None,
    };
    bytes.get(PREFIX_BYTES + trigger_bytes..)
}

/// Encodes the value of an entry, which is the approximate stored size of the row.
#[must_use]
pub fn encode_size(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes()
}

/// Decodes the output of [`encode_size`].
///
/// # Errors
/// [`DecodeError`] if the value is malformed.
pub fn decode_size(bytes: &[u8]) -> Result<usize, DecodeError> {
    let mut reader = KeyReader::new(SUBJECT, bytes);
    let size = u32::from_be_bytes(reader.array()?);
    reader.end()?;
    Ok(size as usize)
}

/// Returns the ranges that hold all entries of a partition.
#[must_use]
pub fn partition_ranges(partition: PartitionId) -> [KeyRange; 4] {
    [EXPIRATION_TAG, TOMBSTONE_TAG, DROP_TAG, FOLD_TAG]
        .map(|tag| KeyRange::from_prefix(prefix(tag, partition)))
}

/// Returns the range of the entries up to and including `last`: the expirations through its time,
/// the tombstones of its replica through its sequence number, or all entries with the same trigger.
#[must_use]
pub fn range_through(partition: PartitionId, last: PurgeTrigger) -> KeyRange {
    let first = match last {
        PurgeTrigger::Expiration(_) => PurgeTrigger::Expiration(WallTime::default()),
        PurgeTrigger::Stability(dot) => PurgeTrigger::Stability(Dot { seq: 0, ..dot }),
        PurgeTrigger::Drop | PurgeTrigger::Fold(_) => last,
    };
    KeyRange {
        from: encode(partition, first, &[]),
        to: end_of_prefix(&encode(partition, last, &[])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Key;
    use crate::model::records::{RecordId, RecordType};
    use crate::model::samples::dot;

    #[test]
    fn ranges_contain_exactly_the_due_entries() {
        let partition = PartitionId(255);
        let row = RecordId::new(
            "shop".parse().unwrap(),
            RecordType::Register,
            Key::new("k").unwrap(),
        )
        .row();
        let at = |micros| PurgeTrigger::Expiration(WallTime::from_micros(micros));
        let stable = |region, seq| PurgeTrigger::Stability(dot(region, seq));
        for (trigger, last, is_due) in [
            (at(255), at(255), true),
            (at(256), at(255), false),
            (PurgeTrigger::Drop, PurgeTrigger::Drop, true),
            (PurgeTrigger::Drop, at(u64::MAX), false),
            (stable("a", 255), stable("a", 255), true),
            (stable("a", 256), stable("a", 255), false),
            (stable("a", 1), stable("b", 255), false),
            (stable("a", 1), at(u64::MAX), false),
        ] {
            let key = encode(partition, trigger, &RowKey::encode(partition, &row));
            let contains = |range: &KeyRange| range.from <= key && key < range.to;
            assert_eq!(contains(&range_through(partition, last)), is_due, "{trigger:?}");
            assert!(partition_ranges(partition).iter().any(contains));
            assert_eq!(decode_row_key(&key).unwrap().row, row);
        }
    }
}
