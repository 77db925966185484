//! Tests of counter resets, entity tags and folds.

use super::*;
use crate::model::samples::{dot, replica};
use crate::model::time::Hlc;

/// A counter together with the changes that it has applied.
#[derive(Clone, Default)]
struct Counter {
    row: CounterRow,
    applied: VersionVector,
}

/// A delta, its dot, and the changes that it has observed.
type Change = (Delta, Dot, VersionVector);

/// Returns an addition in the format of feature level 2.
fn addition(row: &CounterRow, origin: ReplicaId, amount: i64, expires_at: Option<WallTime>) -> Delta {
    let delta = row.add(
        origin,
        amount,
        expires_at,
        (WallTime::default(), FeatureLevel::OLDEST),
    );
    delta.unwrap().unwrap()
}

impl Counter {
    fn change(&self, region: &str, delta: Delta) -> Change {
        let next = dot(region, self.applied.get(&replica(region)) + 1);
        (delta, next, self.applied.clone())
    }

    fn apply(&mut self, (delta, dot, deps): &Change) {
        let dot = *dot;
        let hlc = Hlc::ZERO;
        self.row.merge(delta, &ChangeMeta { dot, hlc, deps }).unwrap();
        self.applied = self
            .applied
            .iter()
            .filter(|other| other.replica != dot.replica)
            .chain([dot])
            .collect();
    }

    fn add(&mut self, region: &str, amount: i64) {
        let delta = addition(&self.row, replica(region), amount, None);
        self.apply(&self.change(region, delta));
    }

    fn reset(&self, region: &str) -> Change {
        let floors = self.row.floors_for_reset();
        self.change(region, Delta::CounterFloors { floors })
    }
}

#[test]
fn concurrent_resets_do_not_subtract_twice() {
    let mut counter = Counter::default();
    counter.add("a", 10);
    let [first, second] = ["b", "c"].map(|region| counter.reset(region));
    counter.apply(&first);
    counter.add("a", 3);
    counter.apply(&second);
    assert_eq!(counter.row.value(), 3);
}

#[test]
fn reset_preserves_concurrent_additions() {
    let mut counter = Counter::default();
    counter.add("a", 10);
    let reset = counter.reset("c");
    counter.add("a", 5);
    counter.add("b", -2);
    counter.apply(&reset);
    assert_eq!(counter.row.value(), 3);
}

#[test]
fn entity_tag_never_repeats() {
    let mut counter = Counter::default();
    assert_eq!(counter.row.entity_tag(), None, "the counter does not exist yet");
    let mut tags = Vec::new();
    for (region, amount) in [("a", 10), ("a", -10), ("b", 10), ("b", -10), ("ab", 1)] {
        counter.add(region, amount);
        tags.push(counter.row.entity_tag().unwrap());
    }
    counter.apply(&counter.reset("a"));
    assert_eq!(counter.row.entity_tag(), None, "the counter was reset");
    counter.add("a", 10);
    tags.push(counter.row.entity_tag().unwrap());
    tags.sort_unstable();
    tags.dedup();
    assert_eq!(tags.len(), 6);
    assert!(tags.iter().all(|tag| tag.len() == TAG_DIGITS));
}

#[test]
fn entity_tag_is_order_independent() {
    let mut one = Counter::default();
    let mut other = Counter::default();
    one.add("a", 2);
    one.add("a", 1);
    one.add("b", -9);
    other.add("b", -9);
    other.add("a", 2);
    assert_ne!(one.row.entity_tag(), other.row.entity_tag());
    other.add("a", 1);
    assert_eq!(one.row.entity_tag(), other.row.entity_tag());
}

#[test]
fn extremes_are_exact_and_overflow_is_rejected() {
    let mut counter = Counter::default();
    counter.add("a", i64::MIN);
    assert_eq!(counter.row.value(), i128::from(i64::MIN));
    counter.add("a", i64::MAX);
    counter.add("a", i64::MAX);
    let add_max = |region| counter.row.addition(replica(region), i64::MAX, None);
    assert_eq!(add_max("a"), Err(CounterOverflow));
    assert!(add_max("b").is_ok());
}

/// Returns an addition by the given incarnation of region `a`.
fn addition_by(counter: &Counter, incarnation: u32, amount: i64, expires_at: Option<WallTime>) -> Change {
    let mut replica = replica("a");
    replica.incarnation.0 = incarnation;
    let delta = addition(&counter.row, replica, amount, expires_at);
    let seq = counter.applied.get(&replica) + 1;
    (delta, Dot { replica, seq }, counter.applied.clone())
}

fn fold_by(counter: &Counter, incarnation: u32) -> Option<Change> {
    let (_, dot, deps) = addition_by(counter, incarnation, 1, None);
    Some((counter.row.plan_fold(dot.replica)?, dot, deps))
}

#[test]
fn folding_bounds_the_contributions_and_keeps_the_value() {
    let mut counter = Counter::default();
    for incarnation in 1..=25 {
        counter.apply(&addition_by(&counter, incarnation, i64::MIN, None));
        if let Some(fold) = fold_by(&counter, incarnation) {
            counter.apply(&fold);
        }
        assert!(counter.row.contributions.len() <= UNFOLDED_MAX);
        assert_eq!(
            counter.row.value(),
            i128::from(i64::MIN) * i128::from(incarnation)
        );
    }
}

#[test]
fn ttl_changes_on_both_sides_of_a_fold_count_each_addition_once() {
    let mut before = Counter::default();
    for incarnation in 1..=4 {
        before.apply(&addition_by(&before, incarnation, 10, None));
    }
    let renewal = |counter: &Counter, region| {
        let delta = counter
            .row
            .renew(WallTime::default(), Some(WallTime::from_millis(9)));
        counter.change(region, delta.unwrap())
    };
    let mut after = before.clone();
    let fold = fold_by(&before, 5).unwrap();
    after.apply(&fold);
    let early = renewal(&before, "b");
    let late = renewal(&after, "c");
    for change in [&early, &fold, &late] {
        before.apply(change);
    }
    after.apply(&late);
    after.apply(&early);
    assert_eq!([before.row.value(), after.row.value()], [40; 2]);
}

#[test]
fn fold_commutes_with_concurrent_changes_and_resyncs() {
    let mut base = Counter::default();
    for incarnation in 1..=4 {
        base.apply(&addition_by(&base, incarnation, 10, None));
    }
    let fold = fold_by(&base, 5).unwrap();
    let later = WallTime::from_millis(1);
    for (case, concurrent, value) in [
        ("addition", addition_by(&base, 6, 1, None), 41),
        ("reset", base.reset("b"), 0),
        ("TTL", addition_by(&base, 6, 1, Some(later)), 0),
        ("same fold", fold_by(&base, 6).unwrap(), 40),
        ("smaller fold", fold_by(&base, 4).unwrap(), 40),
        ("late addition to the target", addition_by(&base, 4, 1, None), 41),
        ("late addition to a source", addition_by(&base, 2, 1, None), 40),
    ] {
        let mut one = base.clone();
        let mut other = base.clone();
        one.apply(&fold);
        other.apply(&concurrent);
        let joined = [(&one, &other), (&other, &one)].map(|(target, source)| {
            let vectors = JoinedVectors {
                target: &target.applied,
                source: &source.applied,
            };
            let mut row = target.row.clone();
            row.join(Row::Counter(source.row.clone()), &vectors);
            row
        });
        one.apply(&concurrent);
        other.apply(&fold);
        assert_eq!([&other.row, &joined[0], &joined[1]], [&one.row; 3], "{case}");
        one.row.hide_expired(later);
        assert_eq!(one.row.value(), value, "{case}");
    }
}
