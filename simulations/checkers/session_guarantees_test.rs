//! Tests for the session guarantee checker, with and without logs. Sessions follow their client
//! between regions, as with a session token. Skipping the wait for replication produces a
//! violation.

use crate::evidence::{Action, Evidence, SessionId};

use super::test_cluster::{
    Cluster, add, assert_found, assert_silent, contains, delete, fields, from_outside, members, moment, put,
};

const CHECKER: &str = "session_guarantees";

/// A client, a region index and an action.
type Step = (u16, usize, Action);

/// Runs `steps` on one record. If `waits` is set, replication completes before the last step.
fn run(name: &str, steps: &[Step], waits: bool) -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.set_ahead(0, 100);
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
    assert_silent(&run(name, steps, true), CHECKER);
    assert_found(&run(name, steps, false), CHECKER, part);
    // Without logs, a counter's value does not reveal which additions are missing.
    if name != "counter/a" {
        assert_silent(&from_outside(run(name, steps, true)), CHECKER);
        let found = from_outside(run(name, steps, false));
        assert_found(&found, CHECKER, "its session observed");
    }
}

#[test]
fn a_read_that_lacks_what_the_session_has_written_or_been_shown_is_found() {
    for (name, write, read) in [
        ("register/a", put("value"), Action::Get),
        ("set/a", members(&["m"], &[]), contains("m")),
        ("set/a", members(&["m"], &[]), Action::Members),
        ("map/a", fields(&[("f", "1")], &[]), Action::Fields),
        ("counter/a", add(1), Action::Count),
    ] {
        let own = [(1, 0, write.clone()), (1, 1, read.clone())];
        assert_needs_waiting(name, &own, "returned a state without");
        let shown = [(9, 0, write), (1, 0, read.clone()), (1, 1, read)];
        assert_needs_waiting(name, &shown, "returned a state without");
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
fn a_write_that_has_not_seen_the_sessions_writes_and_reads_is_found() {
    let writes = [(1, 0, put("first")), (1, 1, put("second"))];
    assert_needs_waiting("register/a", &writes, "does not causally follow");
    let follows = [(9, 0, put("first")), (1, 0, Action::Get), (1, 1, put("second"))];
    assert_needs_waiting("register/a", &follows, "does not causally follow");
}

#[test]
fn other_sessions_and_operations_that_overlap_owe_each_other_nothing() {
    let steps = [(1, 0, put("value")), (2, 1, Action::Get)];
    assert_silent(&run("register/a", &steps, false), CHECKER);
    let steps = [(1, 0, put("value")), (1, 1, Action::Get)];
    let mut evidence = run("register/a", &steps, false);
    evidence.operations[1].started = moment(1);
    assert_silent(&evidence, CHECKER);
    assert_silent(&from_outside(evidence), CHECKER);
}

#[test]
fn from_outside_a_removal_or_delete_excuses_what_is_not_shown() {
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
        assert_silent(&from_outside(run(name, &steps, false)), CHECKER);
        // A removal that finished before the write started cannot explain the absence. The order of
        // register deletes is not checked.
        if name != "register/a" {
            let evidence = from_outside(run(name, &early, false));
            assert_found(&evidence, CHECKER, "its session observed");
        }
    }
}
