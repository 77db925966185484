//! Keys in the `raft` family.
//!
//! A group's keys are (marker, first partition, last partition, kind, …), so each group is one
//! contiguous range. The kinds are the vote, the last purged log ID, entries by index, and the
//! checkpoint. A partition's keys are (partition, kind), so a split does not affect them. The kinds
//! are the applied state, the dropped-replica marker and the awaited rebuild.

use crate::format::codec::DecodeError;
use crate::format::keys::KeyReader;
use crate::format::keys::row::KeyRange;
use crate::model::consensus::{GroupId, RaftIndex};
use crate::model::ids::PartitionId;

/// First byte of every group key. No partition ID is large enough to start with this byte.
const GROUP_MARKER: u8 = 0x80;

const VOTE_TAG: u8 = 0x01;
/// Key tag for the last purged log ID.
const PURGED_TAG: u8 = 0x02;
/// Key tag for the last applied log ID and the membership.
const APPLIED_TAG: u8 = 0x03;
const ENTRY_TAG: u8 = 0x04;
/// Key tag for the marker left by a dropped replica.
const DROPPED_TAG: u8 = 0x05;
const CHECKPOINT_TAG: u8 = 0x06;
const AWAITED_REBUILD_TAG: u8 = 0x07;

/// Returns the key of a group's vote.
#[must_use]
pub fn vote(group: GroupId) -> [u8; 6] {
    group_key(group, VOTE_TAG)
}

/// Returns the key of the last purged log ID.
#[must_use]
pub fn purged(group: GroupId) -> [u8; 6] {
    group_key(group, PURGED_TAG)
}

/// Returns the key of a group's checkpoint: a log position through which every partition has
/// written all of its entries.
#[must_use]
pub fn checkpoint(group: GroupId) -> [u8; 6] {
    group_key(group, CHECKPOINT_TAG)
}

/// Returns the key of a partition's last applied log ID and the membership at that entry. The value
/// is written atomically with the rows.
#[must_use]
pub fn applied(partition: PartitionId) -> [u8; 3] {
    partition_key(partition, APPLIED_TAG)
}

/// Returns the key of the marker left by a dropped replica. The marker is retained even if the node
/// hosts the partition again.
#[must_use]
pub fn dropped(partition: PartitionId) -> [u8; 3] {
    partition_key(partition, DROPPED_TAG)
}

/// Returns the key of the log ID that a candidate needs for this node's vote, because its leader may
/// have made itself the only voter (decision 0133). Requires feature level 3.
#[must_use]
pub fn awaited_rebuild(partition: PartitionId) -> [u8; 3] {
    partition_key(partition, AWAITED_REBUILD_TAG)
}

/// Returns the range of all keys of a group.
#[must_use]
pub fn group_range(group: GroupId) -> KeyRange {
    KeyRange {
        from: group_key(group, 0).to_vec(),
        to: group_key(group, u8::MAX).to_vec(),
    }
}

/// Returns the range of the keys of all groups, at every split level.
#[must_use]
pub fn all_groups() -> KeyRange {
    KeyRange::from_prefix(vec![GROUP_MARKER])
}

/// The key of a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftEntryKey {
    pub group: GroupId,
    pub index: RaftIndex,
}

impl RaftEntryKey {
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(14);
        bytes.extend_from_slice(&group_key(self.group, ENTRY_TAG));
        bytes.extend_from_slice(&self.index.0.to_be_bytes());
        bytes
    }

    /// Parses an encoded key.
    ///
    /// # Errors
    /// [`DecodeError`] if the key is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = KeyReader::new("a Raft entry key", bytes);
        reader.tag(GROUP_MARKER)?;
        let first = PartitionId(reader.u16()?);
        let last = PartitionId(reader.u16()?);
        let group = GroupId { first, last };
        reader.tag(ENTRY_TAG)?;
        let index = RaftIndex(reader.u64()?);
        reader.end()?;
        Ok(Self { group, index })
    }

    /// Returns the range of a group's entries in `first..end`. Use [`RaftIndex::END`] for an
    /// open-ended range.
    #[must_use]
    pub fn range(group: GroupId, first: RaftIndex, end: RaftIndex) -> KeyRange {
        let key = |index| Self { group, index }.encode();
        KeyRange {
            from: key(first),
            to: key(end),
        }
    }
}

fn partition_key(partition: PartitionId, tag: u8) -> [u8; 3] {
    let [high, low] = partition.0.to_be_bytes();
    [high, low, tag]
}

fn group_key(group: GroupId, tag: u8) -> [u8; 6] {
    let first = group.first.0.to_be_bytes();
    let last = group.last.0.to_be_bytes();
    [GROUP_MARKER, first[0], first[1], last[0], last[1], tag]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(first: u16, last: u16) -> GroupId {
        let first = PartitionId(first);
        let last = PartitionId(last);
        GroupId { first, last }
    }

    fn entry(group: GroupId, index: u64) -> Vec<u8> {
        let index = RaftIndex(index);
        RaftEntryKey { group, index }.encode()
    }

    fn contains(range: &KeyRange, key: &[u8]) -> bool {
        range.from.as_slice() <= key && key < range.to.as_slice()
    }

    #[test]
    fn golden_keys() {
        let group = group(258, 260);
        assert_eq!(vote(group), [0x80, 1, 2, 1, 4, 1]);
        assert_eq!(purged(group), [0x80, 1, 2, 1, 4, 2]);
        assert_eq!(entry(group, 7), [0x80, 1, 2, 1, 4, 4, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(checkpoint(group), [0x80, 1, 2, 1, 4, 6]);
        assert_eq!(applied(group.first), [1, 2, 3]);
        assert_eq!(dropped(group.first), [1, 2, 5]);
    }

    #[test]
    fn entry_range_is_half_open() {
        let range = RaftEntryKey::range(group(1, 9), RaftIndex(5), RaftIndex(300));
        let inside = [4, 5, 299, 300].map(|index| contains(&range, &entry(group(1, 9), index)));
        assert_eq!(inside, [false, true, true, false]);
    }

    #[test]
    fn group_range_excludes_children_and_partitions() {
        let parent = group(1, 9);
        let whole = group_range(parent);
        let entries = RaftEntryKey::range(parent, RaftIndex(0), RaftIndex::END);
        assert!(whole.from <= entries.from && entries.to < whole.to);
        for key in [vote(parent), purged(parent), checkpoint(parent)] {
            assert!(contains(&whole, &key) && !contains(&entries, &key));
        }
        for other in [group(1, 3), group(7, 9), group(10, 18)] {
            assert!(!contains(&whole, &entry(other, 0)) && !contains(&whole, &vote(other)));
            assert!(!contains(&whole, &applied(other.first)));
        }
    }
}
