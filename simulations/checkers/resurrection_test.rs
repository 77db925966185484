//! Tests the resurrection checker on valid and invalid reads, with and without logs.

use super::test_cluster::{
    Cluster, all_fields, all_members, assert_accepted, assert_found, assert_passes, contains, delete, fields,
    members, put, region, response_mut, set_final_read, set_observed, value, without_logs,
};
use crate::evidence::{Action, Evidence, Observed};

const CHECKER: &str = "resurrection";

/// Builds a history in which a register, member and field are written in one region, then removed
/// and read in another. Also returns each read's ID and the result that would indicate
/// resurrection.
fn removed() -> (Evidence, [(usize, Observed); 4]) {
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
    let resurrected = [
        (cluster.act(3, 1, "register/a", Action::Get), value("value")),
        (
            cluster.act(5, 1, "map/a", Action::Fields),
            all_fields(&[("f", "1")]),
        ),
        (cluster.act(4, 1, "set/a", Action::Members), all_members(&["m"])),
        (cluster.act(6, 1, "set/a", contains("m")), Observed::Member(true)),
    ];
    (cluster.finish(), resurrected)
}

#[test]
fn detects_read_of_removed_value() {
    let (evidence, resurrected) = removed();
    assert_accepted(evidence.clone());
    for (id, observed) in resurrected {
        let mut evidence = evidence.clone();
        set_observed(&mut evidence, id, &observed);
        assert_found(
            &evidence,
            CHECKER,
            "had removed or replaced before the read started",
        );
        // The value may still be visible while the removal is in flight.
        let mut concurrent = evidence.clone();
        concurrent.operations[id].started = concurrent.operations[5].started;
        assert_passes(&concurrent, CHECKER);
        // Without logs, nothing proves that `us` had received the member, so move the add to `us`.
        let mut evidence = without_logs(evidence);
        evidence.operations[1].region = region("us");
        assert_found(&evidence, CHECKER, "which was removed by");
        // The removal may reach other regions later.
        evidence.operations[id].region = region("eu");
        assert_passes(&evidence, CHECKER);
    }
}

#[test]
fn detects_resurrected_siblings() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    cluster.act(1, 0, "siblings/a", put("one"));
    cluster.act(2, 1, "siblings/a", put("two"));
    cluster.deliver_all();
    let siblings = cluster.act(1, 0, "siblings/a", Action::Get);
    cluster.act(1, 0, "siblings/a", cluster.merge(0, "siblings/a", "merged"));
    let mut evidence = cluster.finish();
    assert_passes(&evidence, CHECKER);
    let observed = response_mut(&mut evidence, siblings).observed.clone();
    set_final_read(&mut evidence, "siblings/a", &observed);
    assert_found(&evidence, CHECKER, "returned one for register siblings/a");
}

// --- without logs

#[test]
fn detects_resurrection_of_observed_value_without_logs() {
    let (evidence, resurrected) = removed();
    let mut evidence = without_logs(evidence);
    for ((_, observed), name) in resurrected.into_iter().zip(["register/a", "map/a"]) {
        let mut evidence = evidence.clone();
        set_final_read(&mut evidence, name, &observed);
        assert_found(&evidence, CHECKER, "which was removed by");
        evidence
            .operations
            .retain(|operation| operation.action.is_write());
        assert_passes(&evidence, CHECKER);
    }
    set_final_read(&mut evidence, "set/a", &all_members(&["m"]));
    assert_passes(&evidence, CHECKER);
    evidence.operations[1].region = region("us");
    assert_found(&evidence, CHECKER, "which was removed by");
}

#[test]
fn indeterminate_add_explains_member_without_logs() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(1, 0, "set/a", members(&[], &["m"]));
    let unknown = cluster.start(2, 0, "set/a", members(&["m"], &[]));
    cluster.lose_response(unknown);
    let mut evidence = without_logs(cluster.finish());
    set_final_read(&mut evidence, "set/a", &all_members(&["m"]));
    assert_passes(&evidence, CHECKER);
    evidence.operations.pop();
    assert_found(&evidence, CHECKER, "which was removed by");
}
