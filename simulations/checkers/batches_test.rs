//! Tests for the batch atomicity checker, with and without logs.

use super::test_cluster::{
    Cluster, add, assert_accepted, assert_found, put, set_final_read, value, without_logs,
};
use crate::evidence::{Action, Evidence};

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
        cluster.complete_all(&ids);
    }
    let unknown = cluster.start_batch(2, 1, &parts("c"));
    cluster.execute(&unknown);
    for id in unknown {
        cluster.lose_response(id);
    }
    cluster.finish()
}

#[test]
fn accepts_concurrent_and_indeterminate_batches() {
    assert_accepted(concurrent());
}

#[test]
fn detects_partially_applied_batch() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    let ids = cluster.start_batch(1, 0, &parts("a"));
    cluster.execute(&ids[1..]);
    for id in ids {
        cluster.lose_response(id);
    }
    assert_found(&cluster.finish(), CHECKER, "is missing from all logs");
}

#[test]
fn detects_interleaved_change() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    let ids = cluster.start_batch(1, 0, &parts("a"));
    let unrelated = cluster.start(2, 0, "register/{p}x", put("x"));
    cluster.complete_all(&[ids[0], unrelated, ids[1], ids[2]]);
    assert_found(&cluster.finish(), CHECKER, "is interleaved with");
}

#[test]
fn detects_mixed_pair_with_and_without_logs() {
    let mut evidence = concurrent();
    set_final_read(&mut evidence, LEFT, &value("a-left"));
    assert_found(&evidence, CHECKER, "only written together");
    assert_found(&without_logs(evidence), CHECKER, "only written together");
}
