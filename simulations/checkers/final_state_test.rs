//! Tests for final state errors that are identical in all regions and that no mutation produces.

use bytes::Bytes;

use super::test_cluster::{
    Cluster, add, all_fields, all_members, assert_found, assert_passes, fields, members, put, set_final_read,
    value,
};
use crate::evidence::{Evidence, FinalRegion, Observed};

const CHECKER: &str = "final_state";

fn all_record_types() -> Evidence {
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
fn detects_rows_and_listings_inconsistent_with_logs() {
    type Edit = fn(&mut FinalRegion);
    let edits: [(&str, Edit); 5] = [
        ("does not decode", |final_region| {
            let first = final_region.rows.values_mut().next().unwrap();
            *first = Bytes::from_static(b"\xff\xff");
        }),
        ("has no row for", |final_region| {
            final_region.rows.pop_first();
        }),
        ("as None", |final_region| {
            final_region.names.pop_first();
        }),
        ("expected the summary", |final_region| {
            let first = final_region.names.values().next().unwrap().clone();
            final_region
                .names
                .values_mut()
                .for_each(|value| value.clone_from(&first));
        }),
        ("records; expected", |final_region| {
            let name = Bytes::from_static(b"\x04shop\x01other");
            final_region.names.insert(name, Bytes::from_static(b"x"));
        }),
    ];
    assert_passes(&all_record_types(), CHECKER);
    for (part, edit) in edits {
        let mut evidence = all_record_types();
        evidence.final_states.values_mut().for_each(edit);
        assert_found(&evidence, CHECKER, part);
    }
}

#[test]
fn detects_reads_inconsistent_with_logs() {
    for (name, observed) in [
        ("register/a", Observed::Absent),
        ("register/a", value("eu")),
        ("siblings/a", value("us")),
        ("counter/a", Observed::Total(3)),
        ("set/a", all_members(&["m"])),
        ("set/a", all_members(&["m", "n", "o"])),
        ("map/a", all_fields(&[("f", "1")])),
        ("register/new", value("eu")),
    ] {
        let mut evidence = all_record_types();
        set_final_read(&mut evidence, name, &observed);
        assert_found(&evidence, CHECKER, "returned");
    }
}
