//! Tests the rule that a home region must reflect everything acknowledged by previous home regions.
//! Mutations cover log-based detection, so these tests focus on checking without logs and on valid
//! histories.

use crate::evidence::{Action, Condition, Evidence, Outcome, Promise};

use super::test_cluster::{
    Cluster, assert_accepted, assert_found, assert_silent, from_outside, put, put_if, region,
};

/// Runs `script` and marks every operation as served by a home region.
fn at_homes(script: impl Fn(&mut Cluster)) -> Evidence {
    let mut cluster = Cluster::new(&["eu", "us"]);
    script(&mut cluster);
    promising(cluster.finish(), Promise::Home)
}

fn promising(mut evidence: Evidence, promise: Promise) -> Evidence {
    for operation in &mut evidence.operations {
        operation.promise = promise;
    }
    evidence
}

#[test]
fn a_new_home_shows_what_the_old_one_has_answered() {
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
    assert_found(&from_outside(moved(false)), "linearizability", "no linearization");
    // Region-local operations may observe different states in different regions.
    let apart = promising(moved(false), Promise::Region);
    assert_silent(&apart, "linearizability");
}

#[test]
fn operations_at_two_homes_at_the_same_time_may_be_in_either_order() {
    let evidence = at_homes(|cluster| {
        let read = cluster.start(2, 1, "register/a", Action::Get);
        cluster.execute(&[read]);
        cluster.act(1, 0, "register/a", put("one"));
        cluster.end(read);
    });
    assert_silent(&evidence, "linearizability");
}

#[test]
fn what_nobody_has_answered_may_have_been_done_at_any_home_but_not_twice() {
    let unanswered = |times| {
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
    assert_silent(&unanswered(1), "phantom_writes");
    assert_found(&unanswered(2), "phantom_writes", "or a duplicate");
    let of_a_region = promising(unanswered(1), Promise::Region);
    assert_found(&of_a_region, "phantom_writes", "is unrequested");
}
