//! Divides a region's partitions among its Raft groups (decision 0063).
//!
//! Partition 0 has its own group, because every node holds that partition. The other partitions
//! start in three groups, and each [`SplitLevel`] divides every group into three. Groups are never
//! merged.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::ids::{PartitionCount, PartitionId};

/// Number of groups that result from splitting a group. With three, regions of 3, 9 and 27 nodes
/// have exactly one leader per node.
const FAN_OUT: u16 = 3;

/// Identifies a Raft group by the consecutive partitions that it replicates. Validate an ID from a
/// peer by looking it up among the local groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId {
    pub first: PartitionId,
    /// Last partition of the group, inclusive.
    pub last: PartitionId,
}

/// The group of partition 0. Its membership defines the nodes of the region.
pub const REGION_GROUP: GroupId = GroupId::single(PartitionId(0));

impl GroupId {
    /// Returns the ID of a group that replicates only `partition`.
    #[must_use]
    pub const fn single(partition: PartitionId) -> Self {
        Self {
            first: partition,
            last: partition,
        }
    }

    /// Returns the group's partitions in ascending order.
    pub fn partitions(self) -> impl ExactSizeIterator<Item = PartitionId> + Clone {
        (self.first.0..=self.last.0).map(PartitionId)
    }

    #[must_use]
    pub fn partition_count(self) -> usize {
        self.partitions().len()
    }

    #[must_use]
    pub fn contains(self, partition: PartitionId) -> bool {
        (self.first..=self.last).contains(&partition)
    }

    /// Divides the group into up to [`FAN_OUT`] groups whose sizes differ by at most one.
    fn split(self) -> impl Iterator<Item = Self> {
        let count = self.last.0 - self.first.0 + 1;
        let parts = count.min(FAN_OUT);
        let start = move |part: u16| self.first.0 + (count * part).div_ceil(parts);
        (0..parts).map(move |part| Self {
            first: PartitionId(start(part)),
            last: PartitionId(start(part + 1) - 1),
        })
    }
}

impl fmt::Display for GroupId {
    /// Formats the ID as a range such as `1-21`, or as one number for a single partition.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// Number of times that a region's groups have been split. At level `n`, there are up to
/// 3<sup>n + 1</sup> groups in addition to the region group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct SplitLevel(pub u8);

impl SplitLevel {
    /// Returns the lowest level at which each of `nodes` can lead a group other than the region
    /// group, provided that there are enough partitions.
    #[must_use]
    pub fn for_nodes(nodes: usize) -> Self {
        let level = nodes.saturating_sub(1).checked_ilog(FAN_OUT.into());
        Self(u8::try_from(level.unwrap_or(0)).unwrap_or(u8::MAX))
    }
}

/// The Raft groups of a region at one split level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    partitions: PartitionCount,
    level: SplitLevel,
}

impl Layout {
    /// Creates a layout. `level` is capped at the level that has one group per partition.
    #[must_use]
    pub fn new(partitions: PartitionCount, level: SplitLevel) -> Self {
        let level = level.min(SplitLevel::for_nodes(usize::from(partitions.get() - 1)));
        Self { partitions, level }
    }

    #[must_use]
    pub fn partitions(self) -> PartitionCount {
        self.partitions
    }

    #[must_use]
    pub fn level(self) -> SplitLevel {
        self.level
    }

    /// Returns the group that replicates `partition`.
    ///
    /// # Panics
    /// Panics if the partition does not exist.
    #[must_use]
    pub fn group_of(self, partition: PartitionId) -> GroupId {
        if REGION_GROUP.contains(partition) {
            return REGION_GROUP;
        }
        let all = GroupId {
            first: PartitionId(1),
            last: PartitionId(self.partitions.get() - 1),
        };
        (0..=self.level.0).fold(all, |group, _| {
            let child = group.split().find(|child| child.contains(partition));
            child.expect("the partition exists")
        })
    }

    /// Returns all groups in ascending order, starting with the region group.
    pub fn groups(self) -> impl Iterator<Item = GroupId> + Clone {
        std::iter::successors(Some(REGION_GROUP), move |group| {
            let next = group.last.0 + 1;
            (next < self.partitions.get()).then(|| self.group_of(PartitionId(next)))
        })
    }

    /// Returns the groups that replace `parent`, which is a group of this or an earlier level.
    pub fn children(self, parent: GroupId) -> impl Iterator<Item = GroupId> + Clone {
        self.groups().filter(move |group| parent.contains(group.first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(partitions: u32, level: u8) -> Layout {
        Layout::new(PartitionCount::new(partitions).unwrap(), SplitLevel(level))
    }

    #[test]
    fn default_region_starts_with_three_equal_data_groups() {
        let groups: Vec<_> = layout(64, 0).groups().map(|group| group.to_string()).collect();
        assert_eq!(groups, ["0", "1-21", "22-42", "43-63"]);
    }

    #[test]
    fn level_provides_a_group_per_node() {
        let levels = [0, 1, 3, 4, 9, 10, 27, 28].map(|nodes| SplitLevel::for_nodes(nodes).0);
        assert_eq!(levels, [0, 0, 0, 1, 1, 2, 2, 3]);
    }

    #[test]
    fn children_cover_their_parent_until_each_partition_has_a_group() {
        for partitions in (0..=10).map(|exponent| 1 << exponent) {
            for level in 0..4 {
                for parent in layout(partitions, level).groups() {
                    let children = layout(partitions, level + 1).children(parent);
                    assert!(children.flat_map(GroupId::partitions).eq(parent.partitions()));
                }
            }
            assert_eq!(layout(partitions, u8::MAX).groups().count(), partitions as usize);
        }
    }
}
