//! Dependencies that span partitions (decision 0102).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::causality::vector::{Dot, VersionVector};
use crate::model::ids::{PartitionId, ReplicaId, Seq};
use crate::model::partitions::PartitionSet;
use crate::model::records::change::DOT_BYTES;

/// Maximum encoded size of a partition ID and a sequence number.
const POSITION_BYTES: usize = 12;

/// One version vector per partition. Grouped by replica, so that each replica ID is encoded once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frontier(BTreeMap<ReplicaId, BTreeMap<PartitionId, Seq>>);

impl Frontier {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Iterates over the last change of each replica in each partition. The partition IDs of a
    /// received frontier may be invalid.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, Dot)> + '_ {
        self.0.iter().flat_map(|(&replica, positions)| {
            positions
                .iter()
                .map(move |(&partition, &seq)| (partition, Dot { replica, seq }))
        })
    }

    /// Adds a change and the earlier changes of its replica.
    pub fn insert(&mut self, partition: PartitionId, change: Dot) {
        let seq = self
            .0
            .entry(change.replica)
            .or_default()
            .entry(partition)
            .or_default();
        *seq = change.seq.max(*seq);
    }

    pub fn insert_vector(&mut self, partition: PartitionId, vector: &VersionVector) {
        vector.iter().for_each(|change| self.insert(partition, change));
    }

    pub fn merge(&mut self, other: &Self) {
        other
            .iter()
            .for_each(|(partition, change)| self.insert(partition, change));
    }

    /// Returns the entries for which `is_kept` returns `true`.
    #[must_use]
    pub fn filter(&self, is_kept: impl Fn(PartitionId, &Dot) -> bool) -> Self {
        let mut kept = Self::default();
        for (partition, change) in self.iter() {
            if is_kept(partition, &change) {
                kept.insert(partition, change);
            }
        }
        kept
    }

    /// Returns the entries that `other` does not cover.
    #[must_use]
    pub fn beyond(&self, other: &Self) -> Self {
        self.filter(|partition, change| {
            let positions = other.0.get(&change.replica);
            positions.and_then(|positions| positions.get(&partition)) < Some(&change.seq)
        })
    }

    /// Returns the partitions that have an entry.
    ///
    /// # Panics
    /// Panics if a partition ID is not below the maximum partition count.
    #[must_use]
    pub fn partitions(&self) -> PartitionSet {
        self.iter().map(|(partition, _)| partition).collect()
    }

    /// Returns the approximate encoded size.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.0.len() * DOT_BYTES + self.iter().count() * POSITION_BYTES
    }
}
