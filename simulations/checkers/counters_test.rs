//! Tests for counter violations that no mutation produces, and for checking without logs.

use atoll_core::model::records::change::Delta;

use super::test_cluster::{
    Cluster, add, assert_found, assert_passes, edit_commits, set_final_read, set_observed, without_logs,
};
use crate::evidence::{Action, Observed, OperationId};

const CHECKER: &str = "counters";

#[test]
fn detects_lost_increment() {
    // Simulate two additions in one group commit that both start from the same total.
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "counter/a", add(3));
    let second = cluster.act(2, 0, "counter/a", add(4));
    let mut evidence = cluster.finish();
    edit_commits(&mut evidence, second, |commit| {
        commit.changes[0].delta = Delta::CounterTotals {
            increments: 4,
            decrements: 0,
            is_first: false,
            expiration: None,
        };
    });
    set_final_read(&mut evidence, "counter/a", &Observed::Total(4));
    assert_found(&evidence, CHECKER, "sum to 7");
    assert_found(&evidence, "durability", "does not match the request");
}

#[test]
fn detects_two_additions_sharing_one_change() {
    let mut cluster = Cluster::new(&["eu"]);
    cluster.act(1, 0, "counter/a", add(5));
    let mut evidence = cluster.finish();
    let mut second = evidence.operations[0].clone();
    second.id = OperationId(1);
    evidence.operations.push(second);
    assert_found(&evidence, CHECKER, "which also acknowledged another addition");
}

/// Asserts which final values the checker accepts and rejects without logs.
fn assert_possible(script: impl Fn(&mut Cluster), possible: &[i64], impossible: &[i64]) {
    let mut cluster = Cluster::new(&["eu", "us"]);
    script(&mut cluster);
    let mut evidence = without_logs(cluster.finish());
    for total in possible {
        set_final_read(&mut evidence, "counter/a", &Observed::Total(*total));
        assert_passes(&evidence, CHECKER);
    }
    for total in impossible {
        set_final_read(&mut evidence, "counter/a", &Observed::Total(*total));
        assert_found(&evidence, CHECKER, "plus any subset of");
    }
}

#[test]
fn final_value_must_be_possible_sum_without_logs() {
    let known = |cluster: &mut Cluster| {
        cluster.act(1, 0, "counter/a", add(3));
        cluster.act(2, 1, "counter/a", add(-1));
    };
    let add_unknown = |cluster: &mut Cluster, delta| {
        let unknown = cluster.start(2, 1, "counter/a", add(delta));
        cluster.lose_response(unknown);
    };
    assert_possible(known, &[2], &[1, 3]);
    let unknown = |cluster: &mut Cluster| {
        cluster.act(1, 0, "counter/a", add(3));
        add_unknown(cluster, 10);
        add_unknown(cluster, 20);
    };
    assert_possible(unknown, &[3, 13, 23, 33], &[8, 43, 0]);
    // The reset definitely observed the addition in `eu`, and possibly the one in `us`.
    let reset = |cluster: &mut Cluster| {
        known(cluster);
        cluster.act(1, 0, "counter/a", Action::Reset);
        cluster.act(1, 0, "counter/a", add(4));
    };
    assert_possible(reset, &[3, 4], &[7, 6, 0, -1]);
    // There are too many sums to enumerate, but the range is still checked.
    let many = |cluster: &mut Cluster| (0..20).for_each(|exponent| add_unknown(cluster, 1 << exponent));
    assert_possible(many, &[1234], &[-1, 1 << 20]);
}

#[test]
fn reads_count_acknowledged_additions_once_without_logs() {
    let mut cluster = Cluster::new(&["eu", "us"]);
    let first = cluster.act(1, 0, "counter/a", add(3));
    cluster.act(2, 1, "counter/a", add(10));
    let read = cluster.act(1, 0, "counter/a", Action::Count);
    let evidence = without_logs(cluster.finish());
    for (id, total, is_possible) in [
        (read, 3, true),
        (read, 13, true),
        (read, 2, false),
        (read, 14, false),
        (first, 2, false),
        (first, 13, false),
    ] {
        let mut evidence = evidence.clone();
        set_observed(&mut evidence, id, &Observed::Total(total));
        if is_possible {
            assert_passes(&evidence, CHECKER);
        } else {
            assert_found(&evidence, CHECKER, "outside the possible range");
        }
    }
}
