//! Dots and version vectors, based on `crdts::Dot` and `crdts::VClock` over [`ReplicaId`].
//!
//! A partition's version vector holds, for each replica, the sequence number up to which all of its
//! changes are applied. It is the causal context of every row, so rows store only
//! dots.

use std::fmt;
use std::ops::Bound;

use crdts::{CmRDT, CvRDT, VClock};
use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::{Incarnation, RegionId, ReplicaId, Seq};
use crate::model::time::WallTime;

/// Identifies a change within a partition by its origin replica and sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{replica}:{seq}")]
pub struct Dot {
    pub replica: ReplicaId,
    pub seq: Seq,
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Maps each replica to its highest contiguous sequence number. Absent replicas count as 0.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VersionVector(VClock<ReplicaId>);

impl VersionVector {
    /// Creates an empty version vector.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the highest contiguous sequence number of `replica`.
    #[must_use]
    pub fn get(&self, replica: &ReplicaId) -> Seq {
        self.0.get(replica)
    }

    /// Returns whether the vector includes the change `dot`.
    #[must_use]
    pub fn covers(&self, dot: &Dot) -> bool {
        dot.seq <= self.get(&dot.replica)
    }

    /// Returns whether the vector includes every change in `other`.
    #[must_use]
    pub fn covers_all(&self, other: &Self) -> bool {
        other.iter().all(|dot| self.covers(&dot))
    }

    /// Advances `replica` to `seq`.
    ///
    /// # Panics
    /// Panics if `seq` is below the current value, because a partition's version vector never
    /// regresses (invariant 3).
    pub fn advance(&mut self, replica: ReplicaId, seq: Seq) {
        assert!(
            seq >= self.get(&replica),
            "{replica} would move back from {} to {seq}",
            self.get(&replica)
        );
        self.0.apply(crdts::Dot::new(replica, seq));
    }

    /// Merges `other` into this version vector, keeping the higher sequence number for each
    /// replica.
    pub fn merge(&mut self, other: &Self) {
        self.0.merge(other.0.clone());
    }

    /// Keeps the lower of the two sequence numbers for each replica. The result includes only the
    /// changes that both version vectors cover.
    pub fn intersect(&mut self, other: &Self) {
        self.0.glb(&other.0);
    }

    /// Returns a copy without the entry for `replica`.
    #[must_use]
    pub fn without(&self, replica: &ReplicaId) -> Self {
        let mut copy = self.clone();
        copy.0.dots.remove(replica);
        copy
    }

    /// Iterates over the entries in replica order.
    pub fn iter(&self) -> impl Iterator<Item = Dot> + '_ {
        self.0.iter().map(|dot| Dot {
            replica: *dot.actor,
            seq: dot.counter,
        })
    }

    /// Returns the start time of the latest incarnation in the vector, or the Unix epoch if the
    /// vector is empty.
    #[must_use]
    pub fn latest_incarnation_start(&self) -> WallTime {
        let start_times = self.iter().map(|dot| dot.replica.incarnation.started_at());
        start_times.max().unwrap_or_default()
    }

    /// Returns the latest incarnation of `region` that has an entry.
    #[must_use]
    pub fn last_incarnation(&self, region: RegionId) -> Option<Incarnation> {
        let replicas = self.iter().map(|dot| dot.replica);
        replicas
            .filter(|id| id.region == region)
            .map(|id| id.incarnation)
            .max()
    }

    /// Returns whether a later incarnation of the replica's region has an entry.
    #[must_use]
    pub(crate) fn has_later_incarnation(&self, replica: ReplicaId) -> bool {
        let mut later = self.0.dots.range((Bound::Excluded(replica), Bound::Unbounded));
        later
            .next()
            .is_some_and(|(next, _)| next.region == replica.region)
    }

    /// Returns the number of replicas with an entry.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.dots.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of changes that `self` covers and `other` does not. Saturates, because a
    /// peer can claim any sequence number.
    #[must_use]
    pub fn changes_beyond(&self, other: &Self) -> u64 {
        self.iter()
            .map(|dot| dot.seq.saturating_sub(other.get(&dot.replica)))
            .fold(0, u64::saturating_add)
    }
}

impl FromIterator<Dot> for VersionVector {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut vector = Self::new();
        for dot in dots {
            vector.0.apply(crdts::Dot::new(dot.replica, dot.seq));
        }
        vector
    }
}

impl fmt::Debug for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.iter().map(|dot| (dot.replica, dot.seq)))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples::{replica, vector};

    #[test]
    fn covers_dots_up_to_its_entries() {
        let v = vector(&[("a", 3)]);
        assert!(v.covers(&Dot {
            replica: replica("a"),
            seq: 3
        }));
        assert!(!v.covers(&Dot {
            replica: replica("a"),
            seq: 4
        }));
        assert!(!v.covers(&Dot {
            replica: replica("b"),
            seq: 1
        }));
        assert!(v.covers_all(&VersionVector::new()));
        assert!(!v.covers_all(&vector(&[("a", 3), ("b", 1)])));
    }

    #[test]
    fn incarnations_are_distinct_replicas() {
        let mut second = replica("a");
        second.incarnation = Incarnation(2);
        assert_eq!(vector(&[("a", 3)]).get(&second), 0);
    }

    #[test]
    fn merge_takes_the_maximum_and_intersection_the_minimum() {
        let mut merged = vector(&[("a", 3), ("b", 1)]);
        merged.merge(&vector(&[("a", 2), ("b", 5), ("c", 1)]));
        assert_eq!(merged, vector(&[("a", 3), ("b", 5), ("c", 1)]));
        let mut common = vector(&[("a", 3), ("b", 1)]);
        common.intersect(&vector(&[("a", 2), ("c", 1)]));
        assert_eq!(common, vector(&[("a", 2)]));
    }

    #[test]
    #[should_panic(expected = "would move back")]
    fn advance_panics_on_regression() {
        vector(&[("a", 3)]).advance(replica("a"), 2);
    }

    #[test]
    fn changes_beyond_saturates() {
        let claim = vector(&[("a", Seq::MAX), ("b", Seq::MAX)]);
        assert_eq!(claim.changes_beyond(&VersionVector::new()), u64::MAX);
    }

    #[test]
    fn changes_beyond_counts_each_replica() {
        assert_eq!(
            vector(&[("a", 3), ("b", 4)]).changes_beyond(&vector(&[("a", 5), ("b", 1)])),
            3
        );
    }
}
