//! A partition bitset that is small enough to copy into requests, and the partition scope of a
//! request.

use serde::{Deserialize, Serialize};

use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::limits;

const WORD_BITS: usize = u64::BITS as usize;
const WORDS: usize = limits::PARTITIONS_MAX as usize / WORD_BITS;

/// A set of partitions, stored as a fixed-size bitset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct PartitionSet([u64; WORDS]);

impl PartitionSet {
    /// All partitions of a cluster.
    #[must_use]
    pub fn all(count: PartitionCount) -> Self {
        count.ids().collect()
    }

    /// Adds a partition.
    ///
    /// # Panics
    /// Panics if the ID is not below the maximum partition count.
    pub fn insert(&mut self, partition: PartitionId) {
        let (word, bit) = bit_position(partition);
        self.0[word] |= bit;
    }

    /// Removes a partition.
    ///
    /// # Panics
    /// Panics if the ID is not below the maximum partition count.
    pub fn remove(&mut self, partition: PartitionId) {
        let (word, bit) = bit_position(partition);
        self.0[word] &= !bit;
    }

    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        let (word, bit) = bit_position(partition);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Iterates over the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let set = *self;
        (0..limits::PARTITIONS_MAX)
            .map(PartitionId)
            .filter(move |partition| set.contains(*partition))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns the partitions that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }

    /// Returns the partitions that are in `self` but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & !other.0[word]))
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> Self {
        let mut set = Self::default();
        partitions.into_iter().for_each(|partition| set.insert(partition));
        set
    }
}

/// The partitions that a request accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionScope {
    /// The partition of a single record.
    Partition(PartitionId),
    /// All partitions, as needed by a listing.
    All,
    /// The partitions that another node in the region requested as part of a listing.
    Subset(PartitionSet),
}

impl PartitionScope {
    /// Returns whether `partition` is in this scope.
    #[must_use]
    pub fn includes(self, partition: PartitionId) -> bool {
        match self {
            Self::Partition(id) => id == partition,
            Self::All => true,
            Self::Subset(subset) => subset.contains(partition),
        }
    }

    /// Returns the partition of a single-record scope.
    ///
    /// # Panics
    /// Panics if this is the scope of a listing.
    #[must_use]
    pub fn single_partition(self) -> PartitionId {
        match self {
            Self::Partition(id) => id,
            Self::All | Self::Subset(_) => panic!("expected a single-partition scope"),
        }
    }

    /// Iterates in ascending order over the scope's partitions in a cluster with `count`
    /// partitions.
    pub fn partitions(self, count: PartitionCount) -> impl Iterator<Item = PartitionId> {
        let numbers = match self {
            Self::Partition(id) => id.0..id.0 + 1,
            Self::All | Self::Subset(_) => 0..count.get(),
        };
        numbers
            .map(PartitionId)
            .filter(move |partition| self.includes(*partition))
    }
}

fn bit_position(partition: PartitionId) -> (usize, u64) {
    let number = usize::from(partition.0);
    (number / WORD_BITS, 1 << (number % WORD_BITS))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(partitions: &[u16]) -> PartitionSet {
        partitions
            .iter()
            .map(|partition| PartitionId(*partition))
            .collect()
    }

    #[test]
    fn supports_basic_set_operations() {
        let mut partitions = set(&[0, 63, 64, 1023]);
        assert_eq!(
            partitions.iter().map(|partition| partition.0).collect::<Vec<_>>(),
            [0, 63, 64, 1023]
        );
        assert_eq!((partitions.len(), partitions.is_empty()), (4, false));
        assert!(!partitions.contains(PartitionId(1)) && !partitions.contains(PartitionId(u16::MAX)));
        partitions.remove(PartitionId(63));
        assert_eq!(partitions, set(&[0, 64, 1023]));
        assert_eq!(partitions.intersection(&set(&[0, 1, 64])), set(&[0, 64]));
        assert_eq!(partitions.difference(&set(&[0, 1, 64])), set(&[1023]));
        assert!(partitions.difference(&partitions).is_empty());
        assert_eq!(PartitionSet::all(PartitionCount::new(64).unwrap()).len(), 64);
    }

    #[test]
    fn scope_is_limited_to_partition_count() {
        let count = PartitionCount::new(4).unwrap();
        for (scope, expected) in [
            (PartitionScope::Partition(PartitionId(2)), set(&[2])),
            (PartitionScope::All, set(&[0, 1, 2, 3])),
            (PartitionScope::Subset(set(&[1, 3, 4, 1023])), set(&[1, 3])),
        ] {
            assert_eq!(scope.partitions(count).collect::<PartitionSet>(), expected);
        }
    }
}
