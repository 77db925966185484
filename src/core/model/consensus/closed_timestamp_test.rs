//! Tests how timestamp floors advance and which timestamps a leader may close. `safety_test` checks
//! that closed timestamps are never violated.

use super::*;
use crate::model::ids::Incarnation;
use crate::model::time::WallTime;

/// Returns the wall time `ms` milliseconds after a realistic base time.
fn wall(ms: u64) -> WallTime {
    WallTime::from_millis(1_800_000_000_000 + ms)
}

fn timestamp(ms: u64) -> Hlc {
    Hlc::from_wall(wall(ms))
}

fn member(number: u32) -> MemberId {
    MemberId {
        node: "n".parse().unwrap(),
        incarnation: Incarnation(number),
    }
}

fn voters(numbers: &[u32]) -> Voters {
    Voters::new(numbers.iter().copied().map(member).collect())
}

fn floor() -> ClosedTimestampFloor {
    ClosedTimestampFloor::new(timestamp(0))
}

/// Asserts equality within 2 µs, because HLC timestamps use binary fractions of a second.
#[track_caller]
fn assert_near(actual: Option<Hlc>, expected_ms: u64) {
    let micros = actual.unwrap().wall().as_micros();
    assert!(micros.abs_diff(wall(expected_ms).as_micros()) <= 2, "{micros}");
}

#[test]
fn floor_is_persisted_ahead_every_other_heartbeat() {
    let mut floor = floor();
    let mut steps = 0;
    for ms in (0..10_000).step_by(100) {
        if let Some(step) = floor.request(timestamp(ms)) {
            assert_near(Some(step), ms + FLOOR_AHEAD_MS);
            floor.record(Some(step));
            steps += 1;
        }
        assert!(
            floor.acknowledged() >= timestamp(ms + 99),
            "closing a timestamp must not wait for the disk"
        );
    }
    assert!((50..=51).contains(&steps), "{steps}");
}

#[test]
fn floor_applies_immediately_but_is_acknowledged_when_durable() {
    let mut floor = floor();
    let step = floor.request(timestamp(1000)).unwrap();
    assert_eq!((floor.acknowledged(), floor.floor()), (timestamp(0), step));
    assert_eq!(
        floor.request(timestamp(1300)),
        None,
        "only one write is in flight at a time"
    );
    floor.record(Some(step));
    assert_eq!((floor.acknowledged(), floor.floor()), (step, step));
}

#[test]
fn failed_write_is_retried_without_lowering_floor() {
    let mut floor = floor();
    let step = floor.request(timestamp(1000)).unwrap();
    floor.record(None);
    assert_eq!((floor.acknowledged(), floor.floor()), (timestamp(0), step));
    assert_eq!(
        floor.request(timestamp(900)),
        Some(step),
        "the stored floor never decreases"
    );
    floor.record(Some(step));
    assert_eq!((floor.acknowledged(), floor.floor()), (step, step));
}

#[test]
fn slow_leader_clock_leaves_floor_unchanged() {
    let mut floor = ClosedTimestampFloor::new(timestamp(5000));
    assert_eq!(floor.request(timestamp(1000)), None);
}

#[test]
fn voter_floors_are_adopted_regardless_of_local_clock() {
    let mut floor = floor();
    let step = floor.request(timestamp(1000)).unwrap();
    assert_eq!(
        floor.adopt([timestamp(10), timestamp(9000)]),
        Some(timestamp(9000))
    );
    floor.record(Some(step));
    assert_eq!((floor.acknowledged(), floor.floor()), (step, timestamp(9000)));
    assert_eq!(
        floor.request(timestamp(1400)),
        None,
        "a write is already in flight"
    );
    floor.record(Some(timestamp(9000)));
    assert_eq!(floor.acknowledged(), timestamp(9000));
    assert_eq!(floor.adopt([timestamp(10), timestamp(9000)]), None);
}

#[test]
fn closed_timestamp_requires_leader_and_majority() {
    let three = voters(&[1, 2, 3]);
    let mut closed = ClosedTimestamp::new(member(1), timestamp(0));
    closed.acknowledged(member(2), timestamp(50));
    closed.acknowledged(member(3), timestamp(50));
    assert_eq!(
        closed.advance(timestamp(40), &three),
        Hlc::ZERO,
        "the leader must persist its floor too"
    );
    closed.acknowledged(member(1), timestamp(30));
    assert_eq!(closed.advance(timestamp(40), &three), timestamp(30));
    closed.acknowledged(member(1), timestamp(90));
    assert_eq!(
        closed.advance(timestamp(40), &three),
        timestamp(40),
        "capped at the requested timestamp"
    );
    assert_eq!(closed.advance(timestamp(70), &three), timestamp(50));
    assert_eq!(
        closed.advance(timestamp(10), &three),
        timestamp(50),
        "never decreases"
    );
}

#[test]
fn stale_acknowledgement_is_ignored() {
    let mut closed = ClosedTimestamp::new(member(1), Hlc::ZERO);
    closed.acknowledged(member(1), timestamp(90));
    closed.acknowledged(member(1), timestamp(30));
    assert_eq!(closed.advance(timestamp(99), &voters(&[1])), timestamp(90));
}

/// Only nodes 1 and 2 have persisted the closed timestamp. If nodes 4 and 5 formed a majority
/// without it, they could elect a leader that assigns a timestamp that is already closed.
#[test]
fn new_voter_set_must_persist_closed_timestamp() {
    let mut closed = ClosedTimestamp::new(member(1), Hlc::ZERO);
    closed.acknowledged(member(1), timestamp(50));
    closed.acknowledged(member(2), timestamp(50));
    assert_eq!(closed.advance(timestamp(50), &voters(&[1, 2, 3])), timestamp(50));
    let next = voters(&[1, 4, 5]);
    assert!(!closed.is_persisted_by(&next));
    closed.acknowledged(member(4), timestamp(49));
    assert!(!closed.is_persisted_by(&next));
    closed.acknowledged(member(4), timestamp(50));
    assert!(closed.is_persisted_by(&next));
}

#[test]
fn new_leader_honors_earlier_closed_timestamps() {
    let mut closed = ClosedTimestamp::new(member(2), timestamp(50));
    assert_eq!(closed.floor(), timestamp(50));
    for number in [1, 2] {
        closed.acknowledged(member(number), timestamp(20));
    }
    // A single node's floor is not necessarily persisted on a majority.
    assert_eq!(closed.advance(timestamp(90), &voters(&[1, 2, 3])), timestamp(20));
    assert!(!closed.is_persisted_by(&voters(&[1, 2, 3])));
}
