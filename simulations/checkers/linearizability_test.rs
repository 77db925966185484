//! Tests the linearizability checker on valid and invalid histories, with and without logs.

use atoll::model::hlc::Hlc;

use crate::evidence::{Action, Condition, Evidence, Shown};

use super::test_cluster::{
    Cluster, add, all_fields, all_members, answer, assert_accepted, assert_found, assert_silent, contains,
    delete, demand, entry, fields, from_outside, members, moment, put, put_if, refused, set_shown, value,
};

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
fn stale_early_and_wrong_reads_are_found() {
    let (evidence, [_, first, _, second, _, third]) = register();
    for (id, shown) in [
        (first, Shown::Absent),
        (first, value("second")),
        (second, value("first")),
        (second, Shown::Absent),
        (third, value("second")),
    ] {
        let mut evidence = evidence.clone();
        set_shown(&mut evidence, id, &shown);
        assert_found(&evidence, CHECKER, "matches no log position in its window");
        assert_found(
            &from_outside(evidence),
            CHECKER,
            "no linearization of the 6 operations",
        );
    }
}

#[test]
fn a_read_beside_a_write_may_show_either() {
    let (mut evidence, [_, _, write, read, ..]) = register();
    evidence.operations[read].started = evidence.operations[write].started;
    for shown in [value("first"), value("second")] {
        set_shown(&mut evidence, read, &shown);
        assert_silent(&evidence, CHECKER);
        assert_silent(&from_outside(evidence.clone()), CHECKER);
    }
}

#[test]
fn of_two_reads_one_after_the_other_the_second_shows_nothing_older() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "register/a", put("old"));
    let write = cluster.start(1, 0, "register/a", put("new"));
    cluster.execute(&[write]);
    cluster.act(2, 0, "register/a", Action::Get);
    let read = cluster.act(3, 0, "register/a", Action::Get);
    cluster.end(write);
    let mut evidence = cluster.finish();
    assert_silent(&evidence, CHECKER);
    set_shown(&mut evidence, read, &value("old"));
    assert_found(&evidence, CHECKER, "matches no log position in its window");
    assert_found(&from_outside(evidence), CHECKER, "no linearization");
}

#[test]
fn versions_and_tags_are_those_of_what_was_shown_or_written() {
    let (evidence, [write, read, ..]) = register();
    let mut wrong = evidence.clone();
    answer(&mut wrong, read).version.as_mut().unwrap().hlc = Hlc(1);
    assert_found(&wrong, CHECKER, "matches no log position in its window");
    for (id, part) in [
        (read, "matches no log position in its window"),
        (write, "the written version has tag"),
    ] {
        let mut wrong = evidence.clone();
        answer(&mut wrong, id).tag = Some("\"other\"".to_owned());
        assert_found(&wrong, CHECKER, part);
    }
}

#[test]
fn parts_and_totals_are_judged_by_the_log_too() {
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
    assert_silent(&evidence, CHECKER);
    for (id, shown) in [
        // A partially applied request must never be visible.
        (all, all_members(&["m"])),
        (all, all_members(&["m", "n", "o"])),
        (one, Shown::Member(false)),
        (map, all_fields(&[])),
        (map, all_fields(&[("f", "2")])),
        (count, Shown::Total(3)),
        (add, Shown::Total(3)),
        (untouched, Shown::Total(1)),
    ] {
        let mut evidence = evidence.clone();
        answer(&mut evidence, id).shown = shown;
        assert_found(&evidence, CHECKER, "returned");
    }
}

#[test]
fn a_write_in_the_log_before_it_was_sent_or_before_what_it_follows_is_found() {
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
fn a_write_whose_precondition_did_not_hold_is_found() {
    let (evidence, [first, _, second, ..]) = register();
    let unknown = || Condition::Tag("\"0000000000000001-eu\"".to_owned());
    for (id, demanded, is_seen_outside) in [
        (first, Condition::Present, true),
        (first, unknown(), true),
        (second, Condition::Absent, true),
        // Without logs, an unknown tag only implies that the register must exist.
        (second, unknown(), false),
    ] {
        let mut evidence = evidence.clone();
        demand(&mut evidence, id, demanded);
        assert_found(&evidence, CHECKER, "its precondition did not hold");
        if is_seen_outside {
            assert_found(&from_outside(evidence), CHECKER, "no linearization");
        }
    }
}

#[test]
fn a_precondition_that_was_refused_though_it_held_is_found() {
    let (evidence, [first, _, second, ..]) = register();
    // The register is absent at 100 ms (after the delete) and holds the first value at 5 ms.
    for (id, at) in [(first, 100), (second, 5)] {
        let mut evidence = evidence.clone();
        let operation = &mut evidence.operations[id];
        operation.outcome = refused(412);
        operation.started = moment(at);
        operation.ended = Some(moment(at));
        assert_found(&evidence, CHECKER, "although its precondition held throughout");
    }
}

#[test]
fn a_precondition_may_be_refused_for_what_a_write_of_the_same_group_has_done() {
    let mut cluster = Cluster::new(&["eu"]);
    let group = [
        cluster.start(1, 0, "register/a", put("value")),
        cluster.start(2, 0, "register/a", put_if("refused", Condition::Absent)),
        cluster.start(3, 0, "register/a", delete()),
    ];
    cluster.answer_all(&group);
    let evidence = cluster.finish();
    assert_eq!(evidence.operations[1].outcome, refused(412));
    assert_accepted(evidence);
}

#[test]
fn a_tag_that_a_read_has_shown_is_a_precondition_once() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "register/a", put("first"));
    cluster.act(1, 0, "register/a", Action::Get);
    let tag = Condition::Tag(cluster.last_tag().unwrap());
    let done = cluster.act(1, 0, "register/a", put_if("second", tag.clone()));
    let refusal = cluster.act(2, 0, "register/a", put_if("third", tag));
    let evidence = cluster.finish();
    assert_eq!(evidence.operations[refusal].outcome, refused(412));
    // If the first conditional write was rejected, the second should have succeeded.
    let mut wrong = from_outside(evidence.clone());
    wrong.operations[done].outcome = refused(412);
    assert_found(&wrong, CHECKER, "no linearization");
    assert_accepted(evidence);
}

#[test]
fn removals_that_left_or_did_not_find_what_was_there_are_found() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    let change = cluster.act(1, 0, "set/a", members(&["o"], &["m"]));
    let nothing = cluster.act(1, 0, "set/a", members(&[], &["x"]));
    let evidence = cluster.finish();
    assert_silent(&evidence, CHECKER);
    let mut wrong = evidence.clone();
    wrong.operations[change].action = members(&["o"], &["m", "n"]);
    assert_found(&wrong, CHECKER, "failed to remove \"n\"");
    let mut wrong = evidence;
    wrong.operations[nothing].action = members(&[], &["n"]);
    assert_found(&wrong, CHECKER, "found nothing to remove");
}

#[test]
fn remote_writes_come_at_any_moment_and_are_judged_by_their_place_in_the_log() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("eu"));
    cluster.act(2, 1, "register/a", put("us"));
    let before = cluster.act(3, 0, "register/a", Action::Get);
    cluster.deliver(1, 0, usize::MAX);
    let after = cluster.act(3, 0, "register/a", Action::Get);
    let evidence = cluster.finish();
    for (id, shown) in [(before, value("us")), (after, Shown::Absent)] {
        let mut wrong = evidence.clone();
        set_shown(&mut wrong, id, &shown);
        assert_found(&wrong, CHECKER, "matches no log position in its window");
        // Without logs, the arrival time of the remote write is unknown.
        assert_silent(&from_outside(wrong), CHECKER);
    }
    // A durable write that no client has observed yet may become visible slightly later.
    let mut late = evidence;
    *answer(&mut late, after) = answer(&mut late, before).clone();
    assert_silent(&late, CHECKER);
}
