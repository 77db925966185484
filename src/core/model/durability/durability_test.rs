//! Tests of the failure tolerance computation. Each letter stands for a node.

use super::DurabilityState::{AtRisk, Complete, Lost, Reduced, Unavailable};
use super::Elsewhere::{ColdStore, Nowhere, OtherRegion};
use super::{Check, DurabilityFindings, Elsewhere, Holders, Intent, Redundancy};
use crate::model::health::Subject;
use crate::model::ids::NodeId;

fn nodes<T: FromIterator<NodeId>>(letters: &str) -> T {
    letters
        .chars()
        .map(|letter| format!("n-{letter}").parse().unwrap())
        .collect()
}

fn stripe(holders: &str, needed: usize, target: usize) -> Redundancy {
    Redundancy {
        subject: Subject::Shards,
        forms: vec![Holders {
            nodes: nodes(holders),
            needed,
        }],
        quorum: None,
        elsewhere: Elsewhere::Unknown,
        target,
        is_rebuilding: false,
    }
}

fn replicas(holders: &str) -> Redundancy {
    stripe(holders, 1, 2)
}

fn rows(holders: &str, current: &str) -> Redundancy {
    Redundancy {
        subject: Subject::Rows,
        quorum: Some(Holders {
            nodes: nodes(current),
            needed: 2,
        }),
        ..replicas(holders)
    }
}

fn rebuilding(mut data: Redundancy) -> Redundancy {
    data.is_rebuilding = true;
    data
}

fn also(elsewhere: Elsewhere, mut data: Redundancy) -> Redundancy {
    data.elsewhere = elsewhere;
    data
}

#[test]
fn state_and_tolerance_follow_the_confirmed_copies() {
    for (data, state, tolerance) in [
        (replicas("abc"), Complete, Some(2)),
        (replicas("ab"), Reduced, Some(1)),
        (replicas("a"), AtRisk, Some(0)),
        (stripe("a", 1, 0), Complete, Some(0)),
        (stripe("ab", 2, 1), AtRisk, Some(0)),
        (stripe("aab", 2, 1), AtRisk, Some(0)),
        (stripe("a", 2, 1), Unavailable, Some(0)),
        (also(Nowhere, stripe("a", 2, 1)), Lost, Some(0)),
        (also(OtherRegion, replicas("")), Reduced, None),
        (also(ColdStore, replicas("")), Complete, None),
    ] {
        let mut findings = DurabilityFindings::default();
        findings.add(&data);
        let tally = findings.tallies[&data.subject];
        assert_eq!((tally.state(), tally.tolerance), (state, tolerance), "{data:?}");
    }
}

#[test]
fn each_intent_is_safe_only_with_enough_other_copies() {
    // `x` is unreachable, and `d` is being removed.
    for (data, targets, expected) in [
        (replicas("abc"), "a", [true, true, true]),
        (replicas("abc"), "ab", [true, false, true]),
        (rebuilding(replicas("ab")), "a", [false, false, false]),
        (rebuilding(replicas("ab")), "c", [true, true, true]),
        (replicas("abd"), "a", [true, false, true]),
        (stripe("a", 1, 0), "a", [false, false, true]),
        (stripe("abc", 2, 1), "a", [true, false, true]),
        (stripe("ab", 2, 1), "a", [false, false, false]),
        (stripe("ab", 2, 1), "x", [true, false, true]),
        (rebuilding(stripe("ab", 2, 1)), "x", [true, false, false]),
        (stripe("a", 2, 1), "x", [true, false, false]),
        (also(Nowhere, stripe("a", 2, 1)), "a", [true, false, true]),
        (also(Nowhere, stripe("a", 2, 1)), "x", [true, false, false]),
        (rows("abc", "abc"), "a", [true, true, true]),
        (rows("abc", "ab"), "a", [false, false, true]),
        (rows("ab", "ab"), "x", [true, true, true]),
        (rows("a", ""), "x", [false, false, true]),
    ] {
        let verdicts = [Intent::Stop, Intent::Destroy, Intent::Retire].map(|intent| {
            let mut check = Check::new(intent, nodes(targets));
            check.set_nodes(&nodes("abcd"), nodes("d"));
            check.add(&data);
            check.reasons().is_empty()
        });
        assert_eq!(verdicts, expected, "{targets}: {data:?}");
    }
}
