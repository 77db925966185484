//! The TTL changes of a counter (decision 0156).
//!
//! A TTL change resets the additions that it has observed, and holds their value itself. The value
//! therefore survives if another region concurrently expires and purges those additions.
//!
//! The additions that were concurrent with a TTL have no expiration. The purge worker gives them the
//! TTL only if it becomes stable before it ends (decision 0165).

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::{ChangeMeta, DOT_BYTES, Replaces, has_expired};
use crate::model::records::rows::JoinedVectors;
use crate::model::records::rows::counter::{CounterExpiration, ReplicaTotals, Totals};
use crate::model::time::WallTime;

/// The value of consecutive contributions of one replica, from the contribution `since` up to and
/// including `totals` of the contribution `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldValue {
    pub(super) since: Dot,
    pub(super) last: Dot,
    pub(super) totals: Totals,
    /// Number of contributions of other incarnations that were folded into the value. It orders
    /// successive folds into the same contribution.
    pub(super) folded_count: u32,
    pub(super) value: i128,
}

impl HeldValue {
    /// Returns a key by which a value sorts after the values that it includes.
    fn extent(&self) -> impl Ord + use<> {
        (
            self.last,
            self.totals,
            Reverse(self.since),
            self.folded_count,
            self.value,
        )
    }

    /// Returns whether this value may share additions with `earlier`, which has a lower extent.
    fn overlaps(&self, earlier: &Self) -> bool {
        self.last.replica == earlier.last.replica && self.since <= earlier.last
    }
}

/// A counter's expiration time, and the values that expire at that time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CounterTtl {
    /// `None` if the TTL was removed.
    pub(super) expires_at: Option<WallTime>,
    pub(super) held: Vec<HeldValue>,
}

/// An addition to a counter, with the fields of [`Delta::CounterTotals`](super::Delta).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Addition {
    pub(super) totals: Totals,
    pub(super) is_first: bool,
    pub(super) expiration: Option<CounterExpiration>,
}

/// A change to a counter that also changes its TTL. Requires feature level 3.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterDelta {
    /// The additions to reset.
    pub(super) floors: Vec<ReplicaTotals>,
    /// The TTLs to remove.
    pub(super) replaces: Replaces,
    /// Gives existing additions the counter's expiration time, unless the change's timestamp has
    /// reached that time.
    pub(super) cover: Option<CounterExpiration>,
    pub(super) ttl: Option<CounterTtl>,
    pub(super) addition: Option<Addition>,
}

impl CounterDelta {
    /// Returns the change that resets `floors` and removes all observed TTLs.
    pub(super) fn reset(floors: Vec<ReplicaTotals>) -> Self {
        Self {
            floors,
            replaces: Replaces::Seen,
            cover: None,
            ttl: None,
            addition: None,
        }
    }

    /// Returns the origin's sums of increments and decrements if the change is an addition.
    #[must_use]
    pub fn totals(&self) -> Option<(u64, u64)> {
        self.addition.as_ref().map(|addition| addition.totals)
    }

    /// Returns the expiration time that the change sets.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        let covered_until = self.cover.as_ref().map(|cover| cover.at);
        self.ttl.as_ref().map_or(covered_until, |ttl| ttl.expires_at)
    }

    pub(super) fn is_removal(&self) -> bool {
        self.only_frees_space() && self.cover.is_none()
    }

    /// Returns whether the change only removes additions, or lets them expire.
    #[must_use]
    pub fn only_frees_space(&self) -> bool {
        self.ttl.is_none() && self.addition.is_none()
    }

    pub(super) fn size_bytes(&self) -> usize {
        let held = self.ttl.as_ref().map_or(0, |ttl| ttl.held.len());
        let covered = self.cover.as_ref().map_or(0, |cover| cover.others.len());
        (1 + 2 * (self.floors.len() + held + covered)) * DOT_BYTES
    }
}

/// The concurrent TTL changes of a counter, sorted by dot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct CounterTtls(Vec<(Dot, CounterTtl)>);

impl CounterTtls {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the held values that count no addition twice, from the latest to the earliest.
    pub(super) fn held(&self) -> Vec<HeldValue> {
        let mut candidates = Vec::new();
        for (_, ttl) in &self.0 {
            candidates.extend(ttl.held.iter().map(|held| (ttl, *held)));
        }
        candidates.sort_by_key(|(_, held)| Reverse(held.extent()));
        let mut chosen: Vec<HeldValue> = Vec::new();
        for (ttl, held) in candidates {
            let is_counted = chosen.iter().any(|later| {
                // A TTL from before a fold holds the folded values separately. A TTL that has observed
                // the fold holds only other values, for example of a later but lower incarnation.
                let same_region = later.last.replica.region == held.last.replica.region;
                let is_folded = later.folded_count > 0 && same_region && !ttl.held.contains(later);
                later.overlaps(&held) || is_folded
            });
            if !is_counted {
                chosen.push(held);
            }
        }
        chosen
    }

    /// Returns whether a TTL holds a value that was added or renewed within `cutoff`.
    pub(super) fn holds_value_within(&self, cutoff: &VersionVector) -> bool {
        self.0.iter().any(|(dot, ttl)| {
            let mut held = ttl.held.iter();
            held.any(|held| cutoff.covers(&held.since) || cutoff.covers(dot))
        })
    }

    /// Returns the dot and expiration time of each TTL.
    pub(super) fn expirations(&self) -> impl Iterator<Item = (Dot, Option<WallTime>)> {
        self.0.iter().map(|(dot, ttl)| (*dot, ttl.expires_at))
    }

    /// Returns the dots of the TTLs that have expired at `now`.
    pub(super) fn expired(&self, now: WallTime) -> Vec<Dot> {
        let expired = self.expirations().filter(|(_, at)| has_expired(*at, now));
        expired.map(|(dot, _)| dot).collect()
    }

    /// Returns whether the counter had a TTL, and all of its TTLs have expired at `now`.
    pub(super) fn have_expired(&self, now: WallTime) -> bool {
        !self.is_empty() && self.expirations().all(|(_, at)| has_expired(at, now))
    }

    pub(super) fn remove_expired(&mut self, now: WallTime) {
        self.0.retain(|(_, ttl)| !has_expired(ttl.expires_at, now));
    }

    pub(super) fn merge(&mut self, delta: &CounterDelta, change: &ChangeMeta<'_>) {
        self.0.retain(|(dot, _)| !delta.replaces.includes(dot, change));
        if let Some(ttl) = &delta.ttl {
            let position = self.0.partition_point(|(dot, _)| *dot < change.dot);
            self.0.insert(position, (change.dot, ttl.clone()));
        }
    }

    pub(super) fn join(&mut self, source: Self, vectors: &JoinedVectors<'_>) {
        self.0 = vectors.join(std::mem::take(&mut self.0), source.0, |(dot, _)| *dot);
        self.0.sort_by_key(|(dot, _)| *dot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Incarnation;
    use crate::model::samples::dot;

    fn held(incarnation: u32, increments: u64) -> HeldValue {
        let mut first = dot("a", 1);
        first.replica.incarnation = Incarnation(incarnation);
        HeldValue {
            since: first,
            last: first,
            totals: (increments, 0),
            folded_count: 0,
            value: increments.into(),
        }
    }

    #[test]
    fn concurrent_ttls_keep_the_additions_of_a_lower_incarnation_after_a_fold() {
        let fold = HeldValue {
            folded_count: 3,
            ..held(99, 10)
        };
        let ttl = |increments| CounterTtl {
            expires_at: None,
            held: vec![fold, held(5, increments)],
        };
        let ttls = CounterTtls(vec![(dot("b", 1), ttl(1)), (dot("c", 1), ttl(2))]);
        assert_eq!(ttls.held(), [fold, held(5, 2)]);
    }

    #[test]
    fn second_fold_supersedes_the_first_even_if_its_value_is_lower() {
        let fold = |folded_count, value| HeldValue {
            folded_count,
            value,
            ..held(99, 10)
        };
        let decrement = HeldValue {
            value: -3,
            ..held(5, 0)
        };
        let ttl = |held| CounterTtl {
            expires_at: None,
            held,
        };
        let before = ttl(vec![fold(3, 10), decrement]);
        let after = ttl(vec![fold(4, 7), held(8, 100)]);
        let ttls = CounterTtls(vec![(dot("b", 1), before), (dot("c", 1), after)]);
        assert_eq!(ttls.held(), [fold(4, 7), held(8, 100)]);
    }
}
