//! Tests phantom write detection in logs and reads, for each kind of write.

use super::test_cluster::{
    Cluster, add, all_fields, all_members, assert_accepted, assert_found, assert_passes, contains, delete,
    fields, members, moment, put, region, rejected_with, set_final_read, set_observed, value, without_logs,
};
use crate::evidence::{Action, Evidence, Outcome};

const CHECKER: &str = "phantom_writes";

/// Builds a history with one write of each kind.
fn all_kinds() -> (Evidence, [usize; 7]) {
    let mut cluster = Cluster::new(&["eu", "us"]);
    // Create the records that will be deleted and reset.
    cluster.act(1, 0, "register/b", put("value"));
    cluster.act(1, 0, "counter/a", add(1));
    let writes = [
        ("register/a", put("value")),
        ("register/b", delete()),
        ("counter/a", Action::Reset),
        ("set/a", members(&["m", "n"], &[])),
        ("set/a", members(&[], &["m"])),
        ("map/a", fields(&[("f", "1"), ("g", "2")], &[])),
        ("map/a", fields(&[], &["f"])),
    ];
    let ids = writes.map(|(name, action)| cluster.act(1, 0, name, action));
    (cluster.finish(), ids)
}

#[test]
fn detects_rejected_write_in_log() {
    let (evidence, writes) = all_kinds();
    for id in writes {
        let mut evidence = evidence.clone();
        evidence.operations[id].outcome = Outcome::Unknown { status: None };
        assert_passes(&evidence, CHECKER);
        evidence.operations[id].outcome = rejected_with(503);
        assert_found(&evidence, CHECKER, "is unrequested in eu");
    }
}

#[test]
fn detects_write_applied_early_or_in_wrong_region() {
    let (evidence, [id, ..]) = all_kinds();
    let mut early = evidence.clone();
    early.operations[id].started = moment(50);
    assert_found(&early, CHECKER, "at that time");
    let mut elsewhere = evidence;
    elsewhere.operations[id].region = region("us");
    assert_found(&elsewhere, CHECKER, "is unrequested in eu");
}

#[test]
fn detects_read_of_unwritten_value() {
    let (evidence, _) = all_kinds();
    for (name, observed) in [
        ("register/a", value("other")),
        ("set/a", all_members(&["other"])),
        ("map/a", all_fields(&[("f", "3")])),
        ("map/a", all_fields(&[("other", "1")])),
    ] {
        let mut evidence = evidence.clone();
        set_final_read(&mut evidence, name, &observed);
        assert_found(&evidence, CHECKER, "which was never written");
    }
}

#[test]
fn accepts_reserialized_json() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "map/a", fields(&[("f", "{\"a\": [1, 2]}")], &[]));
    let read = cluster.act(1, 0, "map/a", Action::Fields);
    let mut evidence = cluster.finish();
    let fields = all_fields(&[("f", "{\"a\":[1,2]}")]);
    set_observed(&mut evidence, read, &fields);
    set_final_read(&mut evidence, "map/a", &fields);
    assert_accepted(evidence);
}

#[test]
fn detects_read_of_future_or_rejected_write() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "register/a", put("value"));
    cluster.act(1, 0, "set/a", members(&["m"], &[]));
    cluster.act(2, 0, "register/a", Action::Get);
    cluster.act(2, 0, "set/a", contains("m"));
    let evidence = without_logs(cluster.finish());
    for write in [0, 1] {
        let mut late = evidence.clone();
        late.operations[write].started = moment(90);
        late.operations[write].ended = Some(moment(91));
        assert_found(&late, CHECKER, "which had not been written yet");
        let mut rejection = evidence.clone();
        rejection.operations[write].outcome = rejected_with(503);
        assert_found(&rejection, CHECKER, "which had not been written yet");
    }
}
