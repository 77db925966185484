//! Keys of the per-partition Raft groups: (partition, kind, …), so each group is one contiguous
//! range. The kinds are the vote, the last purged log ID, the applied state, entries by index, and
//! the dropped-replica marker.

use crate::model::ids::PartitionId;
use crate::model::raft::RaftIndex;
use crate::wire::codec::DecodeError;
use crate::wire::keys::KeyReader;
use crate::wire::keys::row::KeyRange;

const VOTE_TAG: u8 = 0x01;
/// Key tag for the last purged log ID.
const PURGED_TAG: u8 = 0x02;
/// Key tag for the last applied log ID and the membership.
const APPLIED_TAG: u8 = 0x03;
const ENTRY_TAG: u8 = 0x04;
/// Key tag for the marker left by a dropped replica.
const DROPPED_TAG: u8 = 0x05;

/// Returns the key of a group's vote.
#[must_use]
pub fn vote(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, VOTE_TAG)
}

/// Returns the key of the last purged log ID.
#[must_use]
pub fn purged(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, PURGED_TAG)
}

/// Returns the key of the last applied log ID and the membership at that entry. The value is
/// written atomically with the rows.
#[must_use]
pub fn applied(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, APPLIED_TAG)
}

/// Returns the key of the marker left by a dropped replica. The marker is retained even if the node
/// hosts the partition again.
#[must_use]
pub fn dropped(partition: PartitionId) -> [u8; 3] {
    key_prefix(partition, DROPPED_TAG)
}

/// Returns the range of all keys of a group.
#[cfg(test)]
#[must_use]
pub fn group_range(partition: PartitionId) -> KeyRange {
    KeyRange::from_prefix(partition.0.to_be_bytes().to_vec())
}

/// The key of a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftEntryKey {
    pub partition: PartitionId,
    pub index: RaftIndex,
}

impl RaftEntryKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(11);
        bytes.extend_from_slice(&key_prefix(self.partition, ENTRY_TAG));
        bytes.extend_from_slice(&self.index.0.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a Raft entry key", bytes);
        let partition = PartitionId(reader.u16()?);
        reader.tag(ENTRY_TAG)?;
        let index = RaftIndex(reader.u64()?);
        reader.end()?;
        Ok(Self { partition, index })
    }

    /// Returns the range of a group's entries in `first..end`. Use [`RaftIndex::END`] for an
    /// open-ended range.
    #[must_use]
    pub fn range(partition: PartitionId, first: RaftIndex, end: RaftIndex) -> KeyRange {
        let key = |index| Self { partition, index }.encode();
        KeyRange {
            from: key(first),
            to: key(end),
        }
    }
}

fn key_prefix(partition: PartitionId, tag: u8) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [high, low, tag]
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: PartitionId = PartitionId(258);

    fn entry(partition: u16, index: u64) -> Vec<u8> {
        let key = RaftEntryKey {
            partition: PartitionId(partition),
            index: RaftIndex(index),
        };
        key.encode()
    }

    #[test]
    fn entry_range_is_half_open_and_excludes_other_groups() {
        let range = RaftEntryKey::range(PARTITION, RaftIndex(5), RaftIndex(300));
        let inside = |key: Vec<u8>| range.from <= key && key < range.to;
        assert!(inside(entry(258, 5)) && inside(entry(258, 299)));
        assert!(!inside(entry(258, 4)) && !inside(entry(258, 300)));
        assert!(!inside(entry(257, 7)) && !inside(entry(259, 7)));
    }

    #[test]
    fn group_range_is_contiguous_and_separates_entries_from_metadata() {
        let kinds = [vote, purged, applied, dropped].map(|key| key(PARTITION)[2]);
        assert_eq!(kinds, [1, 2, 3, 5], "tags must never change");
        let whole = group_range(PARTITION);
        let entries = RaftEntryKey::range(PARTITION, RaftIndex(0), RaftIndex::END);
        assert!(whole.from <= entries.from && entries.to < whole.to);
        for key in [vote(PARTITION), purged(PARTITION), applied(PARTITION)] {
            assert!(whole.from.as_slice() <= key.as_slice() && key.as_slice() < entries.from.as_slice());
        }
        let dropped = dropped(PARTITION);
        assert!(entries.to.as_slice() <= dropped.as_slice() && dropped.as_slice() < whole.to.as_slice());
        for other in [257, 259] {
            assert!(entry(other, 0) < whole.from || entry(other, 0) >= whole.to);
            assert!(entry(other, u64::MAX) < whole.from || entry(other, u64::MAX) >= whole.to);
        }
    }
}
