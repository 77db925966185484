//! Tests for the batch atomicity checker, with and without logs.

use crate::evidence::{Action, Evidence};

use super::test_cluster::{Cluster, add, assert_accepted, assert_found, from_outside, put, show, value};

const CHECKER: &str = "batches";

const LEFT: &str = "register/{p}left";

fn parts(name: &str) -> [(&'static str, Action); 3] {
    [
        (LEFT, put(&format!("{name}-left"))),
        ("register/{p}right", put(&format!("{name}-right"))),
        ("counter/{p}n", add(1)),
    ]
}

/// Builds a history with concurrent batches in two regions, one with an unknown outcome.
fn concurrent() -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    for name in ["a", "b"] {
        cluster.deliver_all();
        let ids = cluster.start_batch(1, 0, &parts(name));
        cluster.answer_all(&ids);
    }
    let unknown = cluster.start_batch(2, 1, &parts("c"));
    cluster.execute(&unknown);
    for id in unknown {
        cluster.forget(id);
    }
    cluster.finish()
}

#[test]
fn batches_that_meet_and_batches_of_unknown_outcome_are_accepted() {
    assert_accepted(concurrent());
}

#[test]
fn half_a_batch_of_unknown_outcome_is_found() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    let ids = cluster.start_batch(1, 0, &parts("a"));
    cluster.execute(&ids[1..]);
    for id in ids {
        cluster.forget(id);
    }
    assert_found(&cluster.finish(), CHECKER, "is missing from all logs");
}

#[test]
fn what_stands_between_the_changes_of_a_batch_is_found() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    let ids = cluster.start_batch(1, 0, &parts("a"));
    let stranger = cluster.start(2, 0, "register/{p}x", put("x"));
    cluster.answer_all(&[ids[0], stranger, ids[1], ids[2]]);
    assert_found(&cluster.finish(), CHECKER, "is interleaved with");
}

#[test]
fn a_pair_of_two_batches_is_found_also_from_outside() {
    let mut evidence = concurrent();
    show(&mut evidence, LEFT, &value("a-left"));
    assert_found(&evidence, CHECKER, "only written together");
    assert_found(&from_outside(evidence), CHECKER, "only written together");
}
