//! Resettable PN-counter. Stores each replica's increment and decrement totals. Each total also has
//! a floor, which is the amount that resets have canceled.
//!
//! The totals and floors are all grow-only counters, so a merge takes the per-replica maximum and
//! is idempotent. They use `crdts::VClock` directly because `crdts::PNCounter`, which wraps it,
//! does not expose its entries.

use crdts::{CmRDT, CvRDT, VClock};
use serde::{Deserialize, Serialize};

use crate::model::change::ChangeMeta;
use crate::model::hlc::WallTime;
use crate::model::ids::ReplicaId;
use crate::model::mutation::{self, Mutation};
use crate::model::record::Version;
use crate::model::request::{WriteEffect, WriteRejection, WriteRequest};
use crate::model::rows::{Delta, JoinedVectors, LosingVersion, Operation, Row, RowRules, Summary};
use crate::model::vector::Dot;

/// Stored state of a counter.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CounterRow {
    increments: VClock<ReplicaId>,
    decrements: VClock<ReplicaId>,
    increment_floors: VClock<ReplicaId>,
    decrement_floors: VClock<ReplicaId>,
}

/// BLAKE3 domain separation context for entity tags.
const TAG_CONTEXT: &str = "atoll 2026 counter entity tag v1";
/// Length of an entity tag in hexadecimal digits. 128 bits rule out accidental collisions.
const TAG_DIGITS: usize = 32;

/// An addition would overflow a replica's 64-bit increment or decrement total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "the counter's cumulative additions in this region would reach 2^64; use a counter with a \
     different key"
)]
pub struct CounterOverflow;

impl CounterRow {
    /// Returns the sum of all additions that have not been reset.
    #[must_use]
    pub fn value(&self) -> i128 {
        let above = |totals: &VClock<ReplicaId>, floors: &VClock<ReplicaId>| -> i128 {
            totals
                .iter()
                .map(|dot| i128::from(dot.counter.saturating_sub(floors.get(dot.actor))))
                .sum()
        };
        above(&self.increments, &self.increment_floors) - above(&self.decrements, &self.decrement_floors)
    }

    /// Returns whether the counter has no additions left, because none were made or all were reset.
    /// Such a counter is treated as absent, and resetting it is a no-op.
    #[must_use]
    pub fn is_reset(&self) -> bool {
        let is_under = |totals: &VClock<ReplicaId>, floors: &VClock<ReplicaId>| {
            totals.iter().all(|dot| dot.counter <= floors.get(dot.actor))
        };
        is_under(&self.increments, &self.increment_floors)
            && is_under(&self.decrements, &self.decrement_floors)
    }

    /// Returns the unquoted entity tag, or `None` if the counter is absent. The tag is a hash of
    /// the counter's entire state. The per-replica totals only grow, so a counter that returns to
    /// an earlier value still gets a new tag.
    #[must_use]
    pub fn entity_tag(&self) -> Option<String> {
        if self.is_reset() {
            return None;
        }
        let mut hasher = blake3::Hasher::new_derive_key(TAG_CONTEXT);
        for totals in [
            &self.increments,
            &self.decrements,
            &self.increment_floors,
            &self.decrement_floors,
        ] {
            hasher.update(&(totals.iter().count() as u64).to_le_bytes());
            for dot in totals.iter() {
                let region = dot.actor.region.as_str().as_bytes();
                hasher.update(&(region.len() as u64).to_le_bytes());
                hasher.update(region);
                hasher.update(&dot.actor.incarnation.0.to_le_bytes());
                hasher.update(&dot.counter.to_le_bytes());
            }
        }
        Some(hasher.finalize().to_hex()[..TAG_DIGITS].to_owned())
    }

    /// Returns the `(increments, decrements)` totals of `replica` after it adds `amount`.
    ///
    /// # Errors
    /// Returns [`CounterOverflow`] if a total would exceed `u64::MAX`.
    pub fn totals_after(&self, replica: ReplicaId, amount: i64) -> Result<(u64, u64), CounterOverflow> {
        let (increments, decrements) = (self.increments.get(&replica), self.decrements.get(&replica));
        let step = amount.unsigned_abs();
        if amount >= 0 {
            Ok((increments.checked_add(step).ok_or(CounterOverflow)?, decrements))
        } else {
            Ok((increments, decrements.checked_add(step).ok_or(CounterOverflow)?))
        }
    }

    /// Returns each replica's current increment and decrement totals. A reset stores them as
    /// floors, which are subtracted from the totals to bring the locally observed value to 0.
    #[must_use]
    pub fn floors_for_reset(&self) -> Vec<(ReplicaId, u64, u64)> {
        let mut replicas: Vec<ReplicaId> = self
            .increments
            .iter()
            .chain(self.decrements.iter())
            .map(|dot| *dot.actor)
            .collect();
        replicas.sort_unstable();
        replicas.dedup();
        replicas
            .into_iter()
            .map(|r| (r, self.increments.get(&r), self.decrements.get(&r)))
            .collect()
    }

    /// Raises the totals of `replica` to at least the given values.
    pub fn merge_totals(&mut self, replica: ReplicaId, increments: u64, decrements: u64) {
        if mutation::is_on(Mutation::AddTotals) {
            let sum = self.increments.get(&replica) + increments;
            raise(&mut self.increments, replica, sum);
        }
        raise(&mut self.increments, replica, increments);
        raise(&mut self.decrements, replica, decrements);
    }

    /// Applies a reset by raising each replica's floors to at least the given values. A floor is
    /// the part of a total that no longer counts toward the counter's value.
    pub fn merge_floors(&mut self, floors: &[(ReplicaId, u64, u64)]) {
        for (replica, increments, decrements) in floors {
            if mutation::is_on(Mutation::ResetUnseen) {
                raise(&mut self.increment_floors, *replica, self.increments.get(replica));
            }
            raise(&mut self.increment_floors, *replica, *increments);
            raise(&mut self.decrement_floors, *replica, *decrements);
        }
    }
}

impl RowRules for CounterRow {
    fn merge(&mut self, delta: &Delta, change: &ChangeMeta<'_>) -> Option<Vec<LosingVersion>> {
        match delta {
            Delta::CounterTotals {
                increments,
                decrements,
            } => self.merge_totals(change.dot.replica, *increments, *decrements),
            Delta::CounterFloors { floors } => self.merge_floors(floors),
            _ => return None,
        }
        Some(Vec::new())
    }

    fn join(&mut self, source: Row, _: &JoinedVectors<'_>) -> Option<Vec<LosingVersion>> {
        let Row::Counter(source) = source else {
            return None;
        };
        self.increments.merge(source.increments);
        self.decrements.merge(source.decrements);
        self.increment_floors.merge(source.increment_floors);
        self.decrement_floors.merge(source.decrement_floors);
        Some(Vec::new())
    }

    /// Always returns `false`. The row must be kept after a reset, because it records which
    /// additions the reset canceled.
    fn is_empty(&self) -> bool {
        false
    }

    fn tag(&self, _: WallTime) -> Option<String> {
        self.entity_tag()
    }

    fn change_dots(&self) -> Vec<Dot> {
        Vec::new()
    }

    fn summary(&self) -> Option<Summary> {
        (!self.is_reset()).then_some(Summary::Parts { count: 0 })
    }

    /// Returns a fixed size, so adding to an existing counter consumes no quota.
    fn size_bytes(&self) -> Option<u64> {
        (!self.is_reset()).then_some(8)
    }

    fn prepare(&self, write: &WriteRequest, origin: ReplicaId) -> Result<Option<Delta>, WriteRejection> {
        Ok(match write.operation {
            Operation::AddCounter { amount } if amount != 0 => {
                let (increments, decrements) = self.totals_after(origin, amount)?;
                Some(Delta::CounterTotals {
                    increments,
                    decrements,
                })
            }
            Operation::ResetCounter if !self.is_reset() => Some(Delta::CounterFloors {
                floors: self.floors_for_reset(),
            }),
            _ => None,
        })
    }

    fn write_result(&self, _: Option<Version>, _: WallTime) -> (Option<String>, WriteEffect) {
        let value = self.value();
        (self.entity_tag(), WriteEffect::Counter { value })
    }
}

/// Raises a replica's total. `VClock` ignores values that are not higher, so zero creates no entry
/// and rows stay canonical.
fn raise(totals: &mut VClock<ReplicaId>, replica: ReplicaId, total: u64) {
    totals.apply(crdts::Dot::new(replica, total));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples_test::replica;

    fn add(row: &mut CounterRow, region: &str, amount: i64) {
        let (up, down) = row.totals_after(replica(region), amount).unwrap();
        row.merge_totals(replica(region), up, down);
    }

    #[test]
    fn adding_zero_keeps_row_canonical() {
        let mut row = CounterRow::default();
        add(&mut row, "a", 0);
        assert_eq!(row, CounterRow::default());
    }

    #[test]
    fn concurrent_resets_do_not_subtract_twice() {
        let mut row = CounterRow::default();
        add(&mut row, "a", 10);
        let floors = row.floors_for_reset();
        row.merge_floors(&floors);
        row.merge_floors(&floors);
        assert_eq!(row.value(), 0);
    }

    #[test]
    fn reset_preserves_concurrent_additions() {
        let mut seen = CounterRow::default();
        add(&mut seen, "a", 10);
        let floors = seen.floors_for_reset();
        let mut row = seen;
        add(&mut row, "a", 5);
        add(&mut row, "b", -2);
        row.merge_floors(&floors);
        assert_eq!(row.value(), 3);
    }

    #[test]
    fn entity_tag_never_repeats() {
        let mut row = CounterRow::default();
        assert_eq!(row.entity_tag(), None, "the counter does not exist yet");
        let mut tags = Vec::new();
        for (region, amount) in [("a", 10), ("a", -10), ("b", 10), ("b", -10), ("ab", 1)] {
            add(&mut row, region, amount);
            tags.push(row.entity_tag().unwrap());
        }
        let floors = row.floors_for_reset();
        row.merge_floors(&floors);
        assert_eq!(row.entity_tag(), None, "the counter was reset");
        add(&mut row, "a", 10);
        tags.push(row.entity_tag().unwrap());
        tags.sort_unstable();
        tags.dedup();
        assert_eq!(tags.len(), 6);
        assert!(tags.iter().all(|tag| tag.len() == TAG_DIGITS));
    }

    #[test]
    fn entity_tag_is_order_independent() {
        let (mut one, mut other) = (CounterRow::default(), CounterRow::default());
        one.merge_totals(replica("a"), 3, 1);
        one.merge_totals(replica("b"), 0, 9);
        other.merge_totals(replica("b"), 0, 9);
        other.merge_totals(replica("a"), 2, 1);
        assert_ne!(one.entity_tag(), other.entity_tag());
        other.merge_totals(replica("a"), 3, 1);
        assert_eq!(one.entity_tag(), other.entity_tag());
    }

    #[test]
    fn extremes_are_exact_and_overflow_is_rejected() {
        let mut row = CounterRow::default();
        add(&mut row, "a", i64::MIN);
        assert_eq!(row.value(), i128::from(i64::MIN));
        add(&mut row, "a", i64::MAX);
        add(&mut row, "a", i64::MAX);
        assert_eq!(row.totals_after(replica("a"), i64::MAX), Err(CounterOverflow));
        assert!(row.totals_after(replica("b"), i64::MAX).is_ok());
    }
}
