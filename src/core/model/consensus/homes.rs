//! Tracks in-flight writes that require this region to be the home region of a namespace, on one
//! node of a multi-node region.
//!
//! Partition leaders execute these writes. Each write records its epoch *before* the home region
//! check, and is applied in that epoch or not at all. To report which writes a new home region
//! needs, a leader therefore only waits for writes of its current epoch. Writes of earlier epochs
//! were applied before it became leader again, or never will be.
//!
//! The leader also only waits for writes that started before the request. Later writes fail the
//! home region check, and under load they never stop arriving.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::consensus::member::LeaderEpoch;
use crate::model::ids::PartitionId;

/// Tracks a node's in-flight writes that may only run in their namespace's home region.
#[derive(Debug, Default)]
pub struct HomeWrites {
    /// Total number of writes started, which is also the number of the next write.
    next_number: u64,
    /// In-flight write numbers by partition and epoch. Empty sets are removed.
    in_flight: BTreeMap<(PartitionId, LeaderEpoch), BTreeSet<u64>>,
}

/// Handle for an in-flight write. Must be returned to the tracker when the write finishes,
/// regardless of the outcome.
#[derive(Debug, PartialEq, Eq)]
pub struct HomeWrite {
    partition: PartitionId,
    epoch: LeaderEpoch,
    number: u64,
}

/// A marker that separates the writes started so far from later writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HomeMark(u64);

impl HomeWrites {
    /// Registers a write in the given epoch. Must be called before checking that this region is the
    /// home region.
    pub fn start(&mut self, partition: PartitionId, epoch: LeaderEpoch) -> HomeWrite {
        let number = self.next_number;
        self.next_number += 1;
        self.in_flight
            .entry((partition, epoch))
            .or_default()
            .insert(number);
        HomeWrite {
            partition,
            epoch,
            number,
        }
    }

    /// Stops tracking a write. Called when the write is applied or rejected, or when the client
    /// disconnects while the partition still holds the write.
    pub fn finish(&mut self, write: &HomeWrite) {
        let key = (write.partition, write.epoch);
        if let Some(numbers) = self.in_flight.get_mut(&key) {
            numbers.remove(&write.number);
            if numbers.is_empty() {
                self.in_flight.remove(&key);
            }
        }
    }

    /// Returns a marker that covers all writes started so far.
    #[must_use]
    pub fn mark(&self) -> HomeMark {
        HomeMark(self.next_number)
    }

    /// Returns whether any write that started before `mark` is still in flight in the given
    /// partition and epoch.
    #[must_use]
    pub fn is_in_flight(&self, partition: PartitionId, epoch: LeaderEpoch, mark: HomeMark) -> bool {
        let numbers = self.in_flight.get(&(partition, epoch));
        let first = numbers.and_then(BTreeSet::first);
        // `<`: the mark is the number of the next write.
        first.is_some_and(|first| *first < mark.0)
    }
}

#[cfg(test)]
#[path = "homes_test.rs"]
mod tests;
