//! Tests linearizability checking of preconditions on set members and counters.

use crate::evidence::{Action, Condition, Shown};

use super::test_cluster::{
    Cluster, add, add_if, answer, assert_accepted, assert_found, contains, demand, members, members_if,
    moment, refused,
};

const CHECKER: &str = "linearizability";

fn create(member: &str) -> Action {
    members_if(&[member], &[], Condition::Absent)
}

#[test]
fn of_two_creates_of_a_member_the_second_that_is_done_is_found() {
    let mut cluster = Cluster::new(&["eu"]);
    let group = [
        cluster.start(1, 0, "set/a", create("m")),
        cluster.start(2, 0, "set/a", create("n")),
        // A correct store only applies this add if it is unconditional.
        cluster.start(3, 0, "set/a", members(&["m"], &[])),
    ];
    cluster.answer_all(&group);
    let mut evidence = cluster.finish();
    demand(&mut evidence, group[2], Condition::Absent);
    assert_found(&evidence, CHECKER, "did not hold: immediately before change");
    demand(&mut evidence, group[2], Condition::Present);
    assert_accepted(evidence);
}

#[test]
fn a_member_is_created_again_after_it_was_removed_and_each_of_them_has_a_tag() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "set/a", create("m"));
    cluster.act(1, 1, "set/a", create("m"));
    cluster.deliver_all();
    let both = cluster.act(2, 0, "set/a", contains("m"));
    let tag = cluster.last_tag().unwrap();
    assert!(tag.contains('+'), "{tag}");
    let by_tag = || Condition::Tag(tag.clone());
    let refusal = cluster.act(1, 0, "set/a", create("m"));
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
            refusal,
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
        demand(&mut evidence, id, wrong);
        assert_found(&evidence, CHECKER, part);
    }
    for id in [both, again] {
        let mut evidence = evidence.clone();
        answer(&mut evidence, id).tag = Some(other_tag.clone());
        assert_found(&evidence, CHECKER, "returned");
    }
    assert_accepted(evidence);
}

#[test]
fn a_compare_and_add_of_a_value_that_was_gone_is_found() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "counter/a", add_if(5, Condition::Absent));
    cluster.act(1, 0, "counter/a", Action::Count);
    let tag = cluster.last_tag().unwrap();
    let by_tag = || Condition::Tag(tag.clone());
    cluster.act(1, 0, "counter/a", add_if(1, by_tag()));
    let refusal = cluster.act(2, 0, "counter/a", add_if(1, by_tag()));
    let done = cluster.act(2, 0, "counter/a", add(1));
    let evidence = cluster.finish();
    for (id, wrong, part) in [
        (done, by_tag(), "its precondition did not hold"),
        (done, Condition::Absent, "its precondition did not hold"),
        (
            refusal,
            Condition::Present,
            "although its precondition held throughout",
        ),
    ] {
        let mut evidence = evidence.clone();
        demand(&mut evidence, id, wrong);
        assert_found(&evidence, CHECKER, part);
    }
    // The exact tag cannot be predicted, but it must change when the value does.
    let mut wrong = evidence.clone();
    let answer = answer(&mut wrong, done);
    assert_eq!(answer.shown, Shown::Total(7));
    answer.tag = Some(tag);
    assert_found(&wrong, CHECKER, "also used for value");
    assert_accepted(evidence);
}

#[test]
fn a_create_that_was_refused_before_anybody_had_touched_the_member_is_found() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["other"], &[]));
    let counted = cluster.act(1, 0, "counter/a", add_if(1, Condition::Absent));
    let created = cluster.act(1, 0, "set/a", create("m"));
    let evidence = cluster.finish();
    for id in [counted, created] {
        let mut evidence = evidence.clone();
        let operation = &mut evidence.operations[id];
        operation.outcome = refused(412);
        operation.started = moment(1);
        operation.ended = Some(moment(1));
        assert_found(&evidence, CHECKER, "although its precondition held throughout");
    }
}
