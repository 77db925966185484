//! Tests for durability violations that no mutation produces, and for checking without logs.

use atoll::wire::values::LedgerEntry;
use bytes::Bytes;

use crate::evidence::{Action, Evidence, OperationId, Outcome, Shown};

use super::test_cluster::{
    Cluster, add, all_fields, all_members, answer, assert_found, assert_silent, delete, fields, from_outside,
    last, members, moment, put, record, region, show, value,
};

const CHECKER: &str = "durability";

/// Builds a history with two concurrent writes to one register. The second write wins.
fn conflict() -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.set_ahead(1, 100);
    cluster.act(1, 0, "register/a", put("loser"));
    cluster.act(2, 1, "register/a", put("winner"));
    cluster.finish()
}

#[test]
fn what_was_logged_is_what_was_asked() {
    let mut cluster = Cluster::new(&["eu"]);
    let register = cluster.act(1, 0, "register/a", put("value"));
    let set = cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    let map = cluster.act(1, 0, "map/a", fields(&[("f", "1")], &[]));
    let counter = cluster.act(1, 0, "counter/a", add(2));
    let removed = cluster.act(1, 0, "set/a", members(&[], &["m", "n"]));
    let mut evidence = cluster.finish();
    assert_silent(&evidence, CHECKER);
    for (id, action) in [
        (register, put("other")),
        (set, members(&["m", "o"], &[])),
        (set, members(&["l", "m", "n"], &[])),
        (map, fields(&[("f", "2")], &[])),
        (map, fields(&[("g", "1")], &[])),
        (counter, add(3)),
        (counter, Action::Reset),
        (removed, members(&[], &["o"])),
    ] {
        let mut evidence = evidence.clone();
        evidence.operations[id].action = action;
        assert_found(&evidence, CHECKER, "does not match the request");
    }
    answer(&mut evidence, register).version = None;
    assert_found(&evidence, CHECKER, "without a version");
}

#[test]
fn ledgers_hold_what_has_lost_with_its_bytes_and_nothing_else() {
    let mut evidence = conflict();
    let losers = &mut last(&mut evidence, "us").losers;
    let made_up = LedgerEntry {
        record: record("register/other"),
        ..losers[0].clone()
    };
    losers.push(made_up);
    assert_found(
        &evidence,
        CHECKER,
        "the conflict log in us has an entry that was never written",
    );
    last(&mut evidence, "us").losers[0].value = Some(Bytes::from_static(b"other"));
    assert_found(
        &evidence,
        CHECKER,
        "has the wrong value in the conflict log in us",
    );
}

#[test]
fn a_loser_that_a_later_write_had_seen_is_in_the_ledgers_of_those_who_compared() {
    let mut cluster = Cluster::new(&["ap", "eu", "us"]);
    cluster.set_ahead(2, 100);
    cluster.act(1, 1, "register/a", put("loser"));
    cluster.act(2, 2, "register/a", put("winner"));
    // `ap` receives "loser" first and supersedes it. "winner" arrives afterward and loses to the
    // new write.
    cluster.deliver(1, 0, usize::MAX);
    cluster.set_ahead(0, 1000);
    cluster.act(3, 0, "register/a", put("later"));
    let mut evidence = cluster.finish();
    let lost = Some(Bytes::from_static(b"loser"));
    let ap = &last(&mut evidence, "ap").losers;
    assert!(ap.iter().all(|entry| entry.value != lost));
    assert_silent(&evidence, CHECKER);
    let us = &mut last(&mut evidence, "us").losers;
    us.retain(|entry| entry.value != lost);
    assert_found(&evidence, CHECKER, "missing from the conflict log in us");
}

// --- without logs

#[test]
fn from_outside_a_write_that_is_gone_though_nothing_came_after_it_is_found() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("old"));
    cluster.act(1, 0, "register/a", put("new"));
    let unknown = cluster.start(2, 1, "register/b", delete());
    cluster.act(1, 0, "register/b", put("deleted"));
    cluster.forget(unknown);
    let mut evidence = from_outside(cluster.finish());
    show(&mut evidence, "register/b", &Shown::Absent);
    assert_silent(&evidence, CHECKER);
    for shown in [value("old"), Shown::Absent] {
        show(&mut evidence, "register/a", &shown);
        assert_found(&evidence, CHECKER, "is missing new");
    }
}

#[test]
fn from_outside_a_loser_must_be_in_a_ledger_if_the_winner_cannot_have_seen_it() {
    let mut evidence = from_outside(conflict());
    // The winning write started after the losing write finished, so it may have observed it.
    evidence.finals.values_mut().for_each(|last| last.losers.clear());
    assert_silent(&evidence, CHECKER);
    evidence.operations[0].started = moment(100);
    evidence.operations[0].ended = Some(moment(101));
    assert_found(&evidence, CHECKER, "is missing loser");
}

#[test]
fn from_outside_a_write_of_higher_version_cannot_have_been_superseded_by_a_lower_one() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.set_ahead(0, 100);
    let high = cluster.start(1, 0, "register/a", put("high"));
    let low = cluster.start(2, 1, "register/a", put("low"));
    cluster.answer_all(&[high]);
    cluster.answer_all(&[low]);
    let mut evidence = from_outside(cluster.finish());
    assert_silent(&evidence, CHECKER);
    show(&mut evidence, "register/a", &value("low"));
    assert_found(&evidence, CHECKER, "is missing high");
}

#[test]
fn from_outside_members_and_fields_that_nobody_can_have_removed_are_there() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "set/a", members(&[], &["m"]));
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(1, 0, "map/a", fields(&[("f", "1")], &["g"]));
    let mut evidence = from_outside(cluster.finish());
    assert_silent(&evidence, CHECKER);
    show(&mut evidence, "set/a", &all_members(&[]));
    assert_found(&evidence, CHECKER, "is missing m");
    show(&mut evidence, "map/a", &all_fields(&[]));
    assert_found(&evidence, CHECKER, "is missing f = 1");
    // Removals with unknown outcomes explain the missing member and field.
    for (position, action) in [members(&[], &["m"]), fields(&[], &["f"])]
        .into_iter()
        .enumerate()
    {
        let mut removal = evidence.operations[position + 1].clone();
        removal.id = OperationId(9);
        removal.action = action;
        removal.outcome = Outcome::Unknown { status: None };
        removal.region = region("us");
        evidence.operations.push(removal);
    }
    assert_silent(&evidence, CHECKER);
}
