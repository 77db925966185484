//! Tests the resurrection checker on valid and invalid reads, with and without logs.

use crate::evidence::{Action, Evidence, Shown};

use super::test_cluster::{
    Cluster, all_fields, all_members, answer, assert_accepted, assert_found, assert_silent, contains, delete,
    fields, from_outside, members, put, region, set_shown, show, value,
};

const CHECKER: &str = "resurrection";

/// Builds a history in which a register, member and field are written in one region, then removed
/// and read in another. Also returns each read's ID and the result that would indicate
/// resurrection.
fn removed() -> (Evidence, [(usize, Shown); 4]) {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("value"));
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(1, 0, "map/a", fields(&[("f", "1")], &[]));
    cluster.deliver(0, 1, usize::MAX);
    // Without logs, these reads are the proof that `us` had the values.
    cluster.act(2, 1, "register/a", Action::Get);
    cluster.act(2, 1, "map/a", Action::Fields);
    cluster.act(2, 1, "register/a", delete());
    cluster.act(2, 1, "set/a", members(&[], &["m"]));
    cluster.act(2, 1, "map/a", fields(&[], &["f"]));
    let back = [
        (cluster.act(3, 1, "register/a", Action::Get), value("value")),
        (
            cluster.act(5, 1, "map/a", Action::Fields),
            all_fields(&[("f", "1")]),
        ),
        (cluster.act(4, 1, "set/a", Action::Members), all_members(&["m"])),
        (cluster.act(6, 1, "set/a", contains("m")), Shown::Member(true)),
    ];
    (cluster.finish(), back)
}

#[test]
fn a_read_after_the_removal_that_shows_it_is_found() {
    let (evidence, back) = removed();
    assert_accepted(evidence.clone());
    for (id, shown) in back {
        let mut evidence = evidence.clone();
        set_shown(&mut evidence, id, &shown);
        assert_found(
            &evidence,
            CHECKER,
            "had removed or replaced before the read started",
        );
        // The value may still be visible while the removal is in flight.
        let mut meanwhile = evidence.clone();
        meanwhile.operations[id].started = meanwhile.operations[5].started;
        assert_silent(&meanwhile, CHECKER);
        // Without logs, nothing proves that `us` had received the member, so move the add to `us`.
        let mut evidence = from_outside(evidence);
        evidence.operations[1].region = region("us");
        assert_found(&evidence, CHECKER, "which was removed by");
        // The removal may reach other regions later.
        evidence.operations[id].region = region("eu");
        assert_silent(&evidence, CHECKER);
    }
}

#[test]
fn siblings_that_were_replaced_are_not_shown_again() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "siblings/a", put("one"));
    cluster.act(2, 1, "siblings/a", put("two"));
    cluster.deliver_all();
    let siblings = cluster.act(1, 0, "siblings/a", Action::Get);
    cluster.act(1, 0, "siblings/a", cluster.merge(0, "siblings/a", "merged"));
    let mut evidence = cluster.finish();
    assert_silent(&evidence, CHECKER);
    let shown = answer(&mut evidence, siblings).shown.clone();
    show(&mut evidence, "siblings/a", &shown);
    assert_found(&evidence, CHECKER, "returned one for register siblings/a");
}

// --- without logs

#[test]
fn from_outside_what_is_back_in_the_end_is_found_if_the_remover_had_seen_it() {
    let (evidence, back) = removed();
    let mut evidence = from_outside(evidence);
    for ((_, shown), name) in back.into_iter().zip(["register/a", "map/a"]) {
        let mut evidence = evidence.clone();
        show(&mut evidence, name, &shown);
        assert_found(&evidence, CHECKER, "which was removed by");
        evidence
            .operations
            .retain(|operation| operation.action.is_write());
        assert_silent(&evidence, CHECKER);
    }
    show(&mut evidence, "set/a", &all_members(&["m"]));
    assert_silent(&evidence, CHECKER);
    evidence.operations[1].region = region("us");
    assert_found(&evidence, CHECKER, "which was removed by");
}

#[test]
fn from_outside_an_add_of_unknown_outcome_excuses_a_member() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(1, 0, "set/a", members(&[], &["m"]));
    let unknown = cluster.start(2, 0, "set/a", members(&["m"], &[]));
    cluster.forget(unknown);
    let mut evidence = from_outside(cluster.finish());
    show(&mut evidence, "set/a", &all_members(&["m"]));
    assert_silent(&evidence, CHECKER);
    evidence.operations.pop();
    assert_found(&evidence, CHECKER, "which was removed by");
}
