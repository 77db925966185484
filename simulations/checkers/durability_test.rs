//! Tests for durability violations that no mutation produces, and for checking without logs.

use atoll_core::format::values::ConflictLogEntry;
use bytes::Bytes;

use super::test_cluster::{
    Cluster, add, all_fields, all_members, assert_found, assert_passes, delete, fields, final_region_mut,
    members, moment, put, record, region, response_mut, set_final_read, value, without_logs,
};
use crate::evidence::{Action, Evidence, Observed, OperationId, Outcome};

const CHECKER: &str = "durability";

/// Builds a history with two concurrent writes to one register. The second write wins.
fn conflict() -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.advance_clock(1, 100);
    cluster.act(1, 0, "register/a", put("loser"));
    cluster.act(2, 1, "register/a", put("winner"));
    cluster.finish()
}

#[test]
fn logged_change_must_match_request() {
    let mut cluster = Cluster::new(&["eu"]);
    let register = cluster.act(1, 0, "register/a", put("value"));
    let set = cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    let map = cluster.act(1, 0, "map/a", fields(&[("f", "1")], &[]));
    let counter = cluster.act(1, 0, "counter/a", add(2));
    let removed = cluster.act(1, 0, "set/a", members(&[], &["m", "n"]));
    let mut evidence = cluster.finish();
    assert_passes(&evidence, CHECKER);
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
    response_mut(&mut evidence, register).version = None;
    assert_found(&evidence, CHECKER, "without a version");
}

#[test]
fn detects_phantom_and_corrupt_conflict_entries() {
    let mut evidence = conflict();
    let losing_versions = &mut final_region_mut(&mut evidence, "us").conflict_log;
    let phantom = ConflictLogEntry {
        record: record("register/other"),
        ..losing_versions[0].clone()
    };
    losing_versions.push(phantom);
    assert_found(
        &evidence,
        CHECKER,
        "the conflict log in us has an entry that was never written",
    );
    final_region_mut(&mut evidence, "us").conflict_log[0].value = Some(Bytes::from_static(b"other"));
    assert_found(
        &evidence,
        CHECKER,
        "has the wrong value in the conflict log in us",
    );
}

#[test]
fn superseded_version_is_logged_only_where_it_conflicted() {
    let mut cluster = Cluster::new(&["ap", "eu", "us"]);
    cluster.advance_clock(2, 100);
    cluster.act(1, 1, "register/a", put("loser"));
    cluster.act(2, 2, "register/a", put("winner"));
    // `ap` receives "loser" first and supersedes it. "winner" arrives afterward and loses to the
    // new write.
    cluster.deliver(1, 0, usize::MAX);
    cluster.advance_clock(0, 1000);
    cluster.act(3, 0, "register/a", put("later"));
    let mut evidence = cluster.finish();
    let lost = Some(Bytes::from_static(b"loser"));
    let ap = &final_region_mut(&mut evidence, "ap").conflict_log;
    assert!(ap.iter().all(|entry| entry.value != lost));
    assert_passes(&evidence, CHECKER);
    let us = &mut final_region_mut(&mut evidence, "us").conflict_log;
    us.retain(|entry| entry.value != lost);
    assert_found(&evidence, CHECKER, "missing from the conflict log in us");
}

// --- without logs

#[test]
fn detects_lost_last_write_without_logs() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "register/a", put("old"));
    cluster.act(1, 0, "register/a", put("new"));
    let unknown = cluster.start(2, 1, "register/b", delete());
    cluster.act(1, 0, "register/b", put("deleted"));
    cluster.lose_response(unknown);
    let mut evidence = without_logs(cluster.finish());
    set_final_read(&mut evidence, "register/b", &Observed::Absent);
    assert_passes(&evidence, CHECKER);
    for observed in [value("old"), Observed::Absent] {
        set_final_read(&mut evidence, "register/a", &observed);
        assert_found(&evidence, CHECKER, "is missing new");
    }
}

#[test]
fn detects_missing_conflict_entry_without_logs() {
    let mut evidence = without_logs(conflict());
    // The winning write started after the losing write finished, so it may have observed it.
    evidence
        .final_states
        .values_mut()
        .for_each(|last| last.conflict_log.clear());
    assert_passes(&evidence, CHECKER);
    evidence.operations[0].started = moment(100);
    evidence.operations[0].ended = Some(moment(101));
    assert_found(&evidence, CHECKER, "is missing loser");
}

#[test]
fn lower_version_cannot_supersede_higher_without_logs() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.advance_clock(0, 100);
    let high = cluster.start(1, 0, "register/a", put("high"));
    let low = cluster.start(2, 1, "register/a", put("low"));
    cluster.complete_all(&[high]);
    cluster.complete_all(&[low]);
    let mut evidence = without_logs(cluster.finish());
    assert_passes(&evidence, CHECKER);
    set_final_read(&mut evidence, "register/a", &value("low"));
    assert_found(&evidence, CHECKER, "is missing high");
}

#[test]
fn detects_lost_members_and_fields_without_logs() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "set/a", members(&[], &["m"]));
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(1, 0, "map/a", fields(&[("f", "1")], &["g"]));
    let mut evidence = without_logs(cluster.finish());
    assert_passes(&evidence, CHECKER);
    set_final_read(&mut evidence, "set/a", &all_members(&[]));
    assert_found(&evidence, CHECKER, "is missing m");
    set_final_read(&mut evidence, "map/a", &all_fields(&[]));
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
    assert_passes(&evidence, CHECKER);
}
