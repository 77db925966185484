//! Keys of idempotency data. Each key starts with (partition, kind), so each partition is one
//! contiguous range. There are three kinds:
//!
//! - Records, keyed by namespace and idempotency key.
//! - A time index, used to find expired records. Implicit keys expire sooner and have their own.
//! - Tallies of the record count and total size.

use crate::format::codec::DecodeError;
use crate::format::keys::row::KeyRange;
use crate::format::keys::{KeyReader, push_namespace};
use crate::model::ids::{Namespace, PartitionId};
use crate::model::records::idempotency::{IdempotencyKey, IdempotencyScope};
use crate::model::time::WallTime;

const OUTCOME_TAG: u8 = 0x01;
const TIME_TAG: u8 = 0x02;
const TALLY_TAG: u8 = 0x03;
const IMPLICIT_TIME_TAG: u8 = 0x04;

/// The key of an idempotency record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutcomeKey {
    /// The partition that executed the request.
    pub partition: PartitionId,
    /// The request's namespace and idempotency key.
    pub scope: IdempotencyScope,
}

impl OutcomeKey {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = key_prefix(self.partition, OUTCOME_TAG);
        push_scope(&mut bytes, &self.scope);
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("an idempotency record key", bytes);
        Ok(Self {
            partition: read_partition(&mut reader, OUTCOME_TAG)?,
            scope: read_scope(reader)?,
        })
    }

    /// Returns the range of a partition's idempotency records.
    #[must_use]
    pub fn range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(key_prefix(partition, OUTCOME_TAG))
    }
}

/// The key of an idempotency record's entry in the time index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutcomeTimeKey {
    /// The partition that executed the request.
    pub partition: PartitionId,
    /// When the outcome was recorded.
    pub at: WallTime,
    /// The request's namespace and idempotency key.
    pub scope: IdempotencyScope,
}

impl OutcomeTimeKey {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let tag = if self.scope.key.is_implicit() {
            IMPLICIT_TIME_TAG
        } else {
            TIME_TAG
        };
        let mut bytes = key_prefix(self.partition, tag);
        bytes.extend_from_slice(&self.at.as_micros().to_be_bytes());
        push_scope(&mut bytes, &self.scope);
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("an idempotency time index key", bytes);
        let is_implicit = bytes.get(2) == Some(&IMPLICIT_TIME_TAG);
        let tag = if is_implicit { IMPLICIT_TIME_TAG } else { TIME_TAG };
        let key = Self {
            partition: read_partition(&mut reader, tag)?,
            at: WallTime::from_micros(reader.u64()?),
            scope: read_scope(reader)?,
        };
        if key.scope.key.is_implicit() != is_implicit {
            return Err(DecodeError::new(
                "an idempotency time index key",
                "it is in the wrong index",
            ));
        }
        Ok(key)
    }

    /// Like [`Self::range`], for the records of implicit keys.
    #[must_use]
    pub fn implicit_range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(key_prefix(partition, IMPLICIT_TIME_TAG))
    }

    /// Returns the range of a partition's time index, which sorts oldest first.
    #[must_use]
    pub fn range(partition: PartitionId) -> KeyRange {
        KeyRange::from_prefix(key_prefix(partition, TIME_TAG))
    }
}

/// Returns the range of all idempotency data of a partition.
#[must_use]
pub fn partition_range(partition: PartitionId) -> KeyRange {
    KeyRange::from_prefix(partition.0.to_be_bytes().to_vec())
}

/// Returns the key that stores the count and total size of a [holder](IdempotencyScope::holder)'s
/// idempotency records. If `holder` is `None`, returns the key for the whole partition's totals.
#[must_use]
pub fn tally(partition: PartitionId, holder: Option<&Namespace>) -> Vec<u8> {
    let mut bytes = key_prefix(partition, TALLY_TAG);
    if let Some(holder) = holder {
        push_namespace(&mut bytes, holder);
    }
    bytes
}

fn key_prefix(partition: PartitionId, tag: u8) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(64);
    bytes.extend_from_slice(&partition.0.to_be_bytes());
    bytes.push(tag);
    bytes
}

fn push_scope(bytes: &mut Vec<u8>, scope: &IdempotencyScope) {
    push_namespace(bytes, &scope.namespace);
    bytes.extend_from_slice(scope.key.as_str().as_bytes());
}

fn read_partition(reader: &mut KeyReader<'_>, tag: u8) -> Result<PartitionId, DecodeError> {
    let partition = PartitionId(reader.u16()?);
    reader.tag(tag)?;
    Ok(partition)
}

fn read_scope(mut reader: KeyReader<'_>) -> Result<IdempotencyScope, DecodeError> {
    let namespace = reader.namespace()?;
    let key =
        IdempotencyKey::new(reader.remaining_text()?).map_err(|error| reader.error(&error.to_string()))?;
    Ok(IdempotencyScope { namespace, key })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(key: &str) -> IdempotencyScope {
        IdempotencyScope {
            namespace: "shop".parse().unwrap(),
            key: IdempotencyKey::new(key).unwrap(),
        }
    }

    #[test]
    fn time_keys_are_ordered_and_kinds_do_not_overlap() {
        let key = |micros| {
            OutcomeTimeKey {
                partition: PartitionId(1),
                at: WallTime::from_micros(micros),
                scope: scope("k"),
            }
            .encode()
        };
        assert!(key(255) < key(256));
        assert_eq!(tally(PartitionId(258), None), [1, 2, 3]);
        let holder = scope("k").holder();
        assert_eq!(tally(PartitionId(258), Some(&holder)), b"\x01\x02\x03\x04shop");
        let range = OutcomeTimeKey::range(PartitionId(1));
        assert!(range.from <= key(0) && key(u64::MAX) < range.to);
        assert!(tally(PartitionId(1), None) >= range.to);
        assert!(OutcomeKey::range(PartitionId(1)).to <= range.from);
        let all = partition_range(PartitionId(1));
        assert!(
            all.from <= OutcomeKey::range(PartitionId(1)).from
                && tally(PartitionId(1), Some(&holder)) < all.to
        );
        assert!(
            tally(PartitionId(0), Some(&holder)) < all.from
                && all.to <= OutcomeKey::range(PartitionId(2)).from
        );
    }
}
