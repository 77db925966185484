//! Unit tests for the linearizability search.

use proptest::prelude::*;

use super::test_cluster::moment;
use super::wing_gong::{Attempt, Requirement, Step, Value, Verdict, search};

const STEPS_MAX: usize = 100_000;

fn attempt(started: u64, ended: u64, step: Step) -> Attempt {
    Attempt {
        started: moment(started),
        ended: Some(moment(ended)),
        after: None,
        rank: None,
        step,
    }
}

fn unknown(started: u64, step: Step) -> Attempt {
    Attempt {
        ended: None,
        ..attempt(started, started, step)
    }
}

fn write(value: Value) -> Step {
    write_if(value, Requirement::Any)
}

fn write_if(value: Value, requirement: Requirement) -> Step {
    Step::Write {
        value: Some(value),
        requirement,
    }
}

const DELETE: Step = Step::Write {
    value: None,
    requirement: Requirement::Any,
};

fn verdict(attempts: &[Attempt]) -> Verdict {
    search(attempts, STEPS_MAX)
}

fn is_not_linearizable(attempts: &[Attempt]) -> bool {
    matches!(verdict(attempts), Verdict::NotLinearizable { .. })
}

#[test]
fn read_returns_latest_or_concurrent_write() {
    let read = |started, ended, value| {
        [
            attempt(0, 1, write(1)),
            attempt(2, 5, write(2)),
            attempt(started, ended, Step::Read(value)),
        ]
    };
    assert_eq!(verdict(&read(3, 4, Some(1))), Verdict::Linearizable);
    assert_eq!(verdict(&read(3, 4, Some(2))), Verdict::Linearizable);
    assert!(is_not_linearizable(&read(3, 4, None)));
    assert!(is_not_linearizable(&read(6, 7, Some(1))));
    // Events at equal times are unordered.
    assert_eq!(verdict(&read(5, 7, Some(1))), Verdict::Linearizable);
}

#[test]
fn reads_are_monotonic() {
    let attempts = [
        attempt(0, 1, write(1)),
        attempt(2, 9, write(2)),
        attempt(3, 4, Step::Read(Some(2))),
        attempt(5, 6, Step::Read(Some(1))),
    ];
    assert_eq!(
        verdict(&attempts),
        Verdict::NotLinearizable { placed: 3, stuck: 3 }
    );
}

#[test]
fn exactly_one_concurrent_create_succeeds() {
    let absent = |value| write_if(value, Requirement::Absent);
    let race = |second: Step, third: Step| {
        [
            attempt(0, 9, absent(1)),
            attempt(0, 9, second),
            attempt(0, 9, third),
        ]
    };
    let rejection = Step::Rejection(Requirement::Absent);
    assert_eq!(
        verdict(&race(rejection.clone(), rejection.clone())),
        Verdict::Linearizable
    );
    assert!(is_not_linearizable(&race(absent(2), rejection)));
    assert!(is_not_linearizable(&[attempt(
        0,
        9,
        Step::Rejection(Requirement::Absent)
    )]));
}

#[test]
fn compare_and_set_requires_current_value() {
    let after = |middle: Step| {
        [
            attempt(0, 1, write(1)),
            attempt(2, 3, middle),
            attempt(4, 5, write_if(3, Requirement::Exactly(1))),
        ]
    };
    assert_eq!(verdict(&after(Step::Read(Some(1)))), Verdict::Linearizable);
    assert!(is_not_linearizable(&after(write(2))));
    assert!(is_not_linearizable(&after(DELETE)));
    let rejection = |requirement| {
        [
            attempt(0, 1, write(1)),
            attempt(2, 3, Step::Rejection(requirement)),
        ]
    };
    assert!(is_not_linearizable(&rejection(Requirement::Exactly(1))));
    assert!(is_not_linearizable(&rejection(Requirement::Present)));
    assert_eq!(
        verdict(&rejection(Requirement::Exactly(2))),
        Verdict::Linearizable
    );
}

#[test]
fn indeterminate_write_may_apply_late_or_never_but_not_early() {
    let with = |read: Step, started| [unknown(2, write(1)), attempt(started, started + 1, read)];
    assert_eq!(verdict(&with(Step::Read(Some(1)), 50)), Verdict::Linearizable);
    assert_eq!(verdict(&with(Step::Read(None), 50)), Verdict::Linearizable);
    let early = [attempt(0, 1, Step::Read(Some(1))), unknown(2, write(1))];
    assert!(is_not_linearizable(&early));
}

#[test]
fn client_order_holds_at_equal_times() {
    let mut attempts = [attempt(0, 5, write(1)), attempt(5, 6, Step::Read(None))];
    assert_eq!(verdict(&attempts), Verdict::Linearizable);
    attempts[1].after = Some(0);
    assert!(is_not_linearizable(&attempts));
}

#[test]
fn writes_apply_in_rank_order() {
    let mut attempts = [
        attempt(0, 9, write(1)),
        attempt(0, 9, write(2)),
        attempt(10, 11, Step::Read(Some(1))),
    ];
    assert_eq!(verdict(&attempts), Verdict::Linearizable);
    attempts[0].rank = Some(1);
    attempts[1].rank = Some(2);
    assert!(is_not_linearizable(&attempts));
}

#[test]
fn search_stops_at_step_limit() {
    let mut attempts: Vec<Attempt> = (0..30).map(|value| attempt(0, 99, write(value))).collect();
    attempts.push(attempt(100, 101, Step::Read(None)));
    assert_eq!(search(&attempts, 1000), Verdict::GaveUp);
}

proptest! {
    #[test]
    fn sequential_execution_is_linearizable(
        steps in prop::collection::vec((0_u8..5, 0_u64..20, 0_u64..20), 0..40)
    ) {
        let mut state = None;
        let mut attempts = Vec::new();
        for (position, (kind, before, after)) in steps.iter().enumerate() {
            let (position, value) = (position as u64, Value::try_from(position).unwrap());
            let step = match kind {
                0 => write(value),
                1 => DELETE,
                2 if state.is_none() => write_if(value, Requirement::Absent),
                2 => Step::Rejection(Requirement::Absent),
                3 => match state {
                    Some(known) => write_if(value, Requirement::Exactly(known)),
                    None => Step::Rejection(Requirement::Present),
                },
                _ => Step::Read(state),
            };
            if let Step::Write { value, .. } = step {
                state = value;
            }
            // The linearization point lies within the operation's interval.
            let at = position * 10 + 100;
            attempts.push(attempt(at - before, at + after, step));
        }
        attempts.sort_by_key(|attempt| attempt.started);
        prop_assert_eq!(verdict(&attempts), Verdict::Linearizable);
    }
}
