//! Tests for the session guarantee checker, with and without logs. Sessions follow their client
//! between regions, as with a session token. Skipping the wait for replication produces a
//! violation.

use super::test_cluster::{
    Cluster, add, assert_found, assert_passes, contains, delete, fields, members, moment, put, without_logs,
};
use crate::evidence::{Action, Evidence, SessionId};

const CHECKER: &str = "session_guarantees";

/// A client, a region index and an action.
type Step = (u16, usize, Action);

/// Runs `steps` on one record. If `waits` is set, replication completes before the last step.
fn run(name: &str, steps: &[Step], waits: bool) -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.advance_clock(0, 100);
    let (last, first) = steps.split_last().unwrap();
    for (client, region, action) in first {
        cluster.act(*client, *region, name, action.clone());
    }
    if waits {
        cluster.deliver_all();
    }
    cluster.act(last.0, last.1, name, last.2.clone());
    let mut evidence = cluster.finish();
    for operation in &mut evidence.operations {
        operation.session = SessionId(u32::from(operation.client.0));
    }
    evidence
}

/// Asserts that `steps` satisfy the guarantees only when they wait for replication.
fn assert_needs_waiting(name: &str, steps: &[Step], part: &str) {
    assert_passes(&run(name, steps, true), CHECKER);
    assert_found(&run(name, steps, false), CHECKER, part);
    // Without logs, a counter's value does not reveal which additions are missing.
    if name != "counter/a" {
        assert_passes(&without_logs(run(name, steps, true)), CHECKER);
        let found = without_logs(run(name, steps, false));
        assert_found(&found, CHECKER, "its session observed");
    }
}

#[test]
fn detects_read_missing_session_history() {
    for (name, write, read) in [
        ("register/a", put("value"), Action::Get),
        ("set/a", members(&["m"], &[]), contains("m")),
        ("set/a", members(&["m"], &[]), Action::Members),
        ("map/a", fields(&[("f", "1")], &[]), Action::Fields),
        ("counter/a", add(1), Action::Count),
    ] {
        let written = [(1, 0, write.clone()), (1, 1, read.clone())];
        assert_needs_waiting(name, &written, "returned a state without");
        let observed = [(9, 0, write), (1, 0, read.clone()), (1, 1, read)];
        assert_needs_waiting(name, &observed, "returned a state without");
    }
    let older = [
        (8, 1, put("old")),
        (9, 0, put("new")),
        (1, 0, Action::Get),
        (1, 1, Action::Get),
    ];
    assert_needs_waiting("register/a", &older, "returned a state without");
}

#[test]
fn detects_write_not_following_session_history() {
    let writes = [(1, 0, put("first")), (1, 1, put("second"))];
    assert_needs_waiting("register/a", &writes, "does not causally follow");
    let follows = [(9, 0, put("first")), (1, 0, Action::Get), (1, 1, put("second"))];
    assert_needs_waiting("register/a", &follows, "does not causally follow");
}

#[test]
fn separate_sessions_and_overlapping_operations_are_unconstrained() {
    let steps = [(1, 0, put("value")), (2, 1, Action::Get)];
    assert_passes(&run("register/a", &steps, false), CHECKER);
    let steps = [(1, 0, put("value")), (1, 1, Action::Get)];
    let mut evidence = run("register/a", &steps, false);
    evidence.operations[1].started = moment(1);
    assert_passes(&evidence, CHECKER);
    assert_passes(&without_logs(evidence), CHECKER);
}

#[test]
fn removal_explains_missing_value_without_logs() {
    for (name, write, removal, read) in [
        ("register/a", put("value"), delete(), Action::Get),
        (
            "set/a",
            members(&["m"], &[]),
            members(&[], &["m"]),
            Action::Members,
        ),
        (
            "map/a",
            fields(&[("f", "1")], &[]),
            fields(&[], &["f"]),
            Action::Fields,
        ),
    ] {
        let early = [
            (2, 1, removal.clone()),
            (1, 0, write.clone()),
            (1, 1, read.clone()),
        ];
        let steps = [(1, 0, write), (2, 1, removal), (1, 1, read)];
        assert_passes(&without_logs(run(name, &steps, false)), CHECKER);
        // A removal that finished before the write started cannot explain the absence. The order of
        // register deletes is not checked.
        if name != "register/a" {
            let evidence = without_logs(run(name, &early, false));
            assert_found(&evidence, CHECKER, "its session observed");
        }
    }
}
