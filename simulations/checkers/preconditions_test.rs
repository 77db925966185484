//! Tests linearizability checking of preconditions on set members and counters.

use super::test_cluster::{
    Cluster, add, add_if, assert_accepted, assert_found, contains, members, members_if, moment,
    rejected_with, response_mut, set_condition,
};
use crate::evidence::{Action, Condition, Observed};

const CHECKER: &str = "linearizability";

fn create(member: &str) -> Action {
    members_if(&[member], &[], Condition::Absent)
}

#[test]
fn detects_duplicate_member_create() {
    let mut cluster = Cluster::new(&["eu"]);
    let group = [
        cluster.start(1, 0, "set/a", create("m")),
        cluster.start(2, 0, "set/a", create("n")),
        // A correct store only applies this add if it is unconditional.
        cluster.start(3, 0, "set/a", members(&["m"], &[])),
    ];
    cluster.complete_all(&group);
    let mut evidence = cluster.finish();
    set_condition(&mut evidence, group[2], Condition::Absent);
    assert_found(&evidence, CHECKER, "did not hold: immediately before change");
    set_condition(&mut evidence, group[2], Condition::Present);
    assert_accepted(evidence);
}

#[test]
fn recreated_member_has_new_tag() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "set/a", create("m"));
    cluster.act(1, 1, "set/a", create("m"));
    cluster.deliver_all();
    let both = cluster.act(2, 0, "set/a", contains("m"));
    let tag = cluster.last_tag().unwrap();
    assert!(tag.contains('+'), "{tag}");
    let by_tag = || Condition::Tag(tag.clone());
    let rejection = cluster.act(1, 0, "set/a", create("m"));
    let removal = cluster.act(1, 0, "set/a", members_if(&[], &["m"], by_tag()));
    let nothing = cluster.act(1, 0, "set/a", members_if(&[], &["m"], Condition::Absent));
    let again = cluster.act(1, 0, "set/a", create("m"));
    let late = cluster.act(2, 0, "set/a", members_if(&[], &["m"], by_tag()));
    let evidence = cluster.finish();
    let other_tag = "\"us@1:1\"".to_owned();
    for (id, wrong, part) in [
        (removal, Condition::Absent, "its precondition did not hold"),
        (
            removal,
            Condition::Tag(other_tag.clone()),
            "its precondition did not hold",
        ),
        (again, Condition::Present, "its precondition did not hold"),
        (again, by_tag(), "its precondition did not hold"),
        (nothing, Condition::Present, "so its precondition did not hold"),
        (nothing, by_tag(), "so its precondition did not hold"),
        (
            rejection,
            Condition::Present,
            "although its precondition held throughout",
        ),
        (
            late,
            Condition::Present,
            "although its precondition held throughout",
        ),
    ] {
        let mut evidence = evidence.clone();
        set_condition(&mut evidence, id, wrong);
        assert_found(&evidence, CHECKER, part);
    }
    for id in [both, again] {
        let mut evidence = evidence.clone();
        response_mut(&mut evidence, id).tag = Some(other_tag.clone());
        assert_found(&evidence, CHECKER, "returned");
    }
    assert_accepted(evidence);
}

#[test]
fn detects_conditional_add_with_stale_tag() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "counter/a", add_if(5, Condition::Absent));
    cluster.act(1, 0, "counter/a", Action::Count);
    let tag = cluster.last_tag().unwrap();
    let by_tag = || Condition::Tag(tag.clone());
    cluster.act(1, 0, "counter/a", add_if(1, by_tag()));
    let rejection = cluster.act(2, 0, "counter/a", add_if(1, by_tag()));
    let done = cluster.act(2, 0, "counter/a", add(1));
    let evidence = cluster.finish();
    for (id, wrong, part) in [
        (done, by_tag(), "its precondition did not hold"),
        (done, Condition::Absent, "its precondition did not hold"),
        (
            rejection,
            Condition::Present,
            "although its precondition held throughout",
        ),
    ] {
        let mut evidence = evidence.clone();
        set_condition(&mut evidence, id, wrong);
        assert_found(&evidence, CHECKER, part);
    }
    // The exact tag cannot be predicted, but it must change when the value does.
    let mut wrong = evidence.clone();
    let response = response_mut(&mut wrong, done);
    assert_eq!(response.observed, Observed::Total(7));
    response.tag = Some(tag);
    assert_found(&wrong, CHECKER, "also used for value");
    assert_accepted(evidence);
}

#[test]
fn detects_spurious_rejection_of_first_create() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["other"], &[]));
    let counted = cluster.act(1, 0, "counter/a", add_if(1, Condition::Absent));
    let created = cluster.act(1, 0, "set/a", create("m"));
    let evidence = cluster.finish();
    for id in [counted, created] {
        let mut evidence = evidence.clone();
        let operation = &mut evidence.operations[id];
        operation.outcome = rejected_with(412);
        operation.started = moment(1);
        operation.ended = Some(moment(1));
        assert_found(&evidence, CHECKER, "although its precondition held throughout");
    }
}
