//! Tests the linearizability checker on valid and invalid histories, with and without logs.

use atoll_core::model::time::Hlc;

use super::test_cluster::{
    Cluster, add, all_fields, all_members, assert_accepted, assert_found, assert_passes, contains, delete,
    entry, fields, members, moment, put, put_if, rejected_with, response_mut, set_condition, set_observed,
    value, without_logs,
};
use crate::evidence::{Action, Condition, Evidence, Observed};

const CHECKER: &str = "linearizability";

/// Builds a history of register writes, each followed by a read.
fn register() -> (Evidence, [usize; 6]) {
    let mut cluster = Cluster::new(&["eu"]);
    let ids = [
        cluster.act(1, 0, "register/a", put_if("first", Condition::Absent)),
        cluster.act(2, 0, "register/a", Action::Get),
        cluster.act(1, 0, "register/a", put_if("second", Condition::Present)),
        cluster.act(2, 0, "register/a", Action::Get),
        cluster.act(1, 0, "register/a", delete()),
        cluster.act(2, 0, "register/a", Action::Get),
    ];
    (cluster.finish(), ids)
}

#[test]
fn detects_stale_premature_and_wrong_reads() {
    let (evidence, [_, first, _, second, _, third]) = register();
    for (id, observed) in [
        (first, Observed::Absent),
        (first, value("second")),
        (second, value("first")),
        (second, Observed::Absent),
        (third, value("second")),
    ] {
        let mut evidence = evidence.clone();
        set_observed(&mut evidence, id, &observed);
        assert_found(&evidence, CHECKER, "matches no log position in its window");
        assert_found(
            &without_logs(evidence),
            CHECKER,
            "no linearization of the 6 operations",
        );
    }
}

#[test]
fn read_concurrent_with_write_may_return_either_value() {
    let (mut evidence, [_, _, write, read, ..]) = register();
    evidence.operations[read].started = evidence.operations[write].started;
    for observed in [value("first"), value("second")] {
        set_observed(&mut evidence, read, &observed);
        assert_passes(&evidence, CHECKER);
        assert_passes(&without_logs(evidence.clone()), CHECKER);
    }
}

#[test]
fn sequential_reads_must_be_monotonic() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "register/a", put("old"));
    let write = cluster.start(1, 0, "register/a", put("new"));
    cluster.execute(&[write]);
    cluster.act(2, 0, "register/a", Action::Get);
    let read = cluster.act(3, 0, "register/a", Action::Get);
    cluster.respond(write);
    let mut evidence = cluster.finish();
    assert_passes(&evidence, CHECKER);
    set_observed(&mut evidence, read, &value("old"));
    assert_found(&evidence, CHECKER, "matches no log position in its window");
    assert_found(&without_logs(evidence), CHECKER, "no linearization");
}

#[test]
fn detects_wrong_versions_and_tags() {
    let (evidence, [write, read, ..]) = register();
    let mut wrong = evidence.clone();
    response_mut(&mut wrong, read).version.as_mut().unwrap().hlc = Hlc(1);
    assert_found(&wrong, CHECKER, "matches no log position in its window");
    for (id, part) in [
        (read, "matches no log position in its window"),
        (write, "the written version has tag"),
    ] {
        let mut wrong = evidence.clone();
        response_mut(&mut wrong, id).tag = Some("\"other\"".to_owned());
        assert_found(&wrong, CHECKER, part);
    }
}

#[test]
fn checks_sets_maps_and_counters_against_log() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    let all = cluster.act(1, 0, "set/a", Action::Members);
    let one = cluster.act(1, 0, "set/a", contains("m"));
    cluster.act(1, 0, "map/a", fields(&[("f", "1")], &[]));
    let map = cluster.act(1, 0, "map/a", Action::Fields);
    let add = cluster.act(1, 0, "counter/a", add(2));
    let count = cluster.act(1, 0, "counter/a", Action::Count);
    let untouched = cluster.act(1, 0, "counter/b", Action::Count);
    let evidence = cluster.finish();
    assert_passes(&evidence, CHECKER);
    for (id, observed) in [
        // A partially applied request must never be visible.
        (all, all_members(&["m"])),
        (all, all_members(&["m", "n", "o"])),
        (one, Observed::Member(false)),
        (map, all_fields(&[])),
        (map, all_fields(&[("f", "2")])),
        (count, Observed::Total(3)),
        (add, Observed::Total(3)),
        (untouched, Observed::Total(1)),
    ] {
        let mut evidence = evidence.clone();
        response_mut(&mut evidence, id).observed = observed;
        assert_found(&evidence, CHECKER, "returned");
    }
}

#[test]
fn detects_premature_and_reordered_writes() {
    let (evidence, [_, _, second, ..]) = register();
    let mut early = evidence.clone();
    entry(&mut early, second, "eu").at = moment(1);
    assert_found(&early, CHECKER, "before it was sent");
    // After the swap, the first read observes the write that comes later in the log.
    let mut swapped = evidence;
    let commit = swapped.logged[0].commit.clone();
    swapped.logged[0].commit = std::mem::replace(&mut swapped.logged[1].commit, commit);
    assert_found(&swapped, CHECKER, "register shop/a");
}

#[test]
fn detects_write_with_unmet_precondition() {
    let (evidence, [first, _, second, ..]) = register();
    let unknown = || Condition::Tag("\"0000000000000001-eu\"".to_owned());
    for (id, condition, detectable_without_logs) in [
        (first, Condition::Present, true),
        (first, unknown(), true),
        (second, Condition::Absent, true),
        // Without logs, an unknown tag only implies that the register must exist.
        (second, unknown(), false),
    ] {
        let mut evidence = evidence.clone();
        set_condition(&mut evidence, id, condition);
        assert_found(&evidence, CHECKER, "its precondition did not hold");
        if detectable_without_logs {
            assert_found(&without_logs(evidence), CHECKER, "no linearization");
        }
    }
}

#[test]
fn detects_spurious_precondition_failure() {
    let (evidence, [first, _, second, ..]) = register();
    // The register is absent at 100 ms (after the delete) and holds the first value at 5 ms.
    for (id, at) in [(first, 100), (second, 5)] {
        let mut evidence = evidence.clone();
        let operation = &mut evidence.operations[id];
        operation.outcome = rejected_with(412);
        operation.started = moment(at);
        operation.ended = Some(moment(at));
        assert_found(&evidence, CHECKER, "although its precondition held throughout");
    }
}

#[test]
fn precondition_may_fail_due_to_write_in_same_group() {
    let mut cluster = Cluster::new(&["eu"]);
    let group = [
        cluster.start(1, 0, "register/a", put("value")),
        cluster.start(2, 0, "register/a", put_if("refused", Condition::Absent)),
        cluster.start(3, 0, "register/a", delete()),
    ];
    cluster.complete_all(&group);
    let evidence = cluster.finish();
    assert_eq!(evidence.operations[1].outcome, rejected_with(412));
    assert_accepted(evidence);
}

#[test]
fn tag_precondition_succeeds_exactly_once() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "register/a", put("first"));
    cluster.act(1, 0, "register/a", Action::Get);
    let tag = Condition::Tag(cluster.last_tag().unwrap());
    let done = cluster.act(1, 0, "register/a", put_if("second", tag.clone()));
    let rejection = cluster.act(2, 0, "register/a", put_if("third", tag));
    let evidence = cluster.finish();
    assert_eq!(evidence.operations[rejection].outcome, rejected_with(412));
    // If the first conditional write was rejected, the second should have succeeded.
    let mut wrong = without_logs(evidence.clone());
    wrong.operations[done].outcome = rejected_with(412);
    assert_found(&wrong, CHECKER, "no linearization");
    assert_accepted(evidence);
}

#[test]
fn detects_ineffective_removals() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    let change = cluster.act(1, 0, "set/a", members(&["o"], &["m"]));
    let nothing = cluster.act(1, 0, "set/a", members(&[], &["x"]));
    let evidence = cluster.finish();
    assert_passes(&evidence, CHECKER);
    let mut wrong = evidence.clone();
    wrong.operations[change].action = members(&["o"], &["m", "n"]);
    assert_found(&wrong, CHECKER, "failed to remove \"n\"");
    let mut wrong = evidence;
    wrong.operations[nothing].action = members(&[], &["n"]);
    assert_found(&wrong, CHECKER, "found nothing to remove");
}

#[test]
fn remote_writes_are_ordered_by_log_position() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("eu"));
    cluster.act(2, 1, "register/a", put("us"));
    let before = cluster.act(3, 0, "register/a", Action::Get);
    cluster.deliver(1, 0, usize::MAX);
    let after = cluster.act(3, 0, "register/a", Action::Get);
    let evidence = cluster.finish();
    for (id, observed) in [(before, value("us")), (after, Observed::Absent)] {
        let mut wrong = evidence.clone();
        set_observed(&mut wrong, id, &observed);
        assert_found(&wrong, CHECKER, "matches no log position in its window");
        // Without logs, the arrival time of the remote write is unknown.
        assert_passes(&without_logs(wrong), CHECKER);
    }
    // A durable write that no client has observed yet may become visible slightly later.
    let mut late = evidence;
    *response_mut(&mut late, after) = response_mut(&mut late, before).clone();
    assert_passes(&late, CHECKER);
}
