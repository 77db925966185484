//! Tests for final state errors that are identical in all regions and that no mutation produces.

use bytes::Bytes;

use crate::evidence::{Evidence, FinalRegion, Shown};

use super::test_cluster::{
    Cluster, add, all_fields, all_members, assert_found, assert_silent, fields, members, put, show, value,
};

const CHECKER: &str = "final_state";

fn everything() -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    for name in ["register/a", "siblings/a"] {
        cluster.act(1, 0, name, put("eu"));
        cluster.act(2, 1, name, put("us"));
    }
    cluster.act(1, 0, "counter/a", add(3));
    cluster.act(2, 1, "counter/a", add(-1));
    cluster.act(1, 0, "set/a", members(&["m", "n"], &[]));
    cluster.act(2, 1, "map/a", fields(&[("f", "1"), ("g", "2")], &[]));
    cluster.finish()
}

#[test]
fn rows_and_listings_that_do_not_fit_the_logs_are_found() {
    type Edit = fn(&mut FinalRegion);
    let edits: [(&str, Edit); 5] = [
        ("does not decode", |last| {
            let first = last.rows.values_mut().next().unwrap();
            *first = Bytes::from_static(b"\xff\xff");
        }),
        ("has no row for", |last| {
            last.rows.pop_first();
        }),
        ("as None", |last| {
            last.names.pop_first();
        }),
        ("expected the summary", |last| {
            let first = last.names.values().next().unwrap().clone();
            last.names.values_mut().for_each(|value| value.clone_from(&first));
        }),
        ("records; expected", |last| {
            let name = Bytes::from_static(b"\x04shop\x01other");
            last.names.insert(name, Bytes::from_static(b"x"));
        }),
    ];
    assert_silent(&everything(), CHECKER);
    for (part, edit) in edits {
        let mut evidence = everything();
        evidence.finals.values_mut().for_each(edit);
        assert_found(&evidence, CHECKER, part);
    }
}

#[test]
fn reads_that_do_not_fit_the_logs_are_found() {
    for (name, shown) in [
        ("register/a", Shown::Absent),
        ("register/a", value("eu")),
        ("siblings/a", value("us")),
        ("counter/a", Shown::Total(3)),
        ("set/a", all_members(&["m"])),
        ("set/a", all_members(&["m", "n", "o"])),
        ("map/a", all_fields(&[("f", "1")])),
        ("register/new", value("eu")),
    ] {
        let mut evidence = everything();
        show(&mut evidence, name, &shown);
        assert_found(&evidence, CHECKER, "returned");
    }
}
