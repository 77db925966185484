//! Tests the rule that a home region must reflect everything acknowledged by previous home regions.
//! Mutations cover log-based detection, so these tests focus on checking without logs and on valid
//! histories.

use super::test_cluster::{
    Cluster, assert_accepted, assert_found, assert_passes, put, put_if, region, without_logs,
};
use crate::evidence::{Action, Condition, Evidence, Guarantee, Outcome};

/// Runs `script` and marks every operation as served by a home region.
fn at_homes(script: impl Fn(&mut Cluster)) -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    script(&mut cluster);
    with_guarantee(cluster.finish(), Guarantee::Home)
}

fn with_guarantee(mut evidence: Evidence, guarantee: Guarantee) -> Evidence {
    for operation in &mut evidence.operations {
        operation.guarantee = guarantee;
    }
    evidence
}

#[test]
fn new_home_reflects_writes_acknowledged_by_old_home() {
    let moved = |is_ready: bool| {
        at_homes(|cluster| {
            cluster.act(1, 0, "register/a", put("one"));
            if is_ready {
                cluster.deliver_all();
            }
            cluster.act(2, 1, "register/a", Action::Get);
            cluster.act(2, 1, "register/a", put_if("two", Condition::Present));
        })
    };
    assert_accepted(moved(true));
    assert_found(&moved(false), "linearizability", "returned Absent");
    assert_found(&without_logs(moved(false)), "linearizability", "no linearization");
    // Region-local operations may observe different states in different regions.
    let region_local = with_guarantee(moved(false), Guarantee::Region);
    assert_passes(&region_local, "linearizability");
}

#[test]
fn concurrent_operations_at_two_homes_allow_either_order() {
    let evidence = at_homes(|cluster| {
        let read = cluster.start(2, 1, "register/a", Action::Get);
        cluster.execute(&[read]);
        cluster.act(1, 0, "register/a", put("one"));
        cluster.respond(read);
    });
    assert_passes(&evidence, "linearizability");
}

#[test]
fn indeterminate_write_applies_at_most_once_at_any_home() {
    let indeterminate = |times| {
        let mut evidence = at_homes(|cluster| {
            for _ in 0..times {
                cluster.act(1, 1, "register/a", put("one"));
            }
        });
        evidence.operations.truncate(1);
        evidence.operations[0].region = region("eu");
        evidence.operations[0].outcome = Outcome::Unknown { status: None };
        evidence
    };
    assert_passes(&indeterminate(1), "phantom_writes");
    assert_found(&indeterminate(2), "phantom_writes", "or a duplicate");
    let region_local = with_guarantee(indeterminate(1), Guarantee::Region);
    assert_found(&region_local, "phantom_writes", "is unrequested");
}
