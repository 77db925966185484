//! Tests that situations are counted exactly when they occur. `random_test` checks that random
//! histories reach them.

use super::Analysis;
use super::situations::count;
use super::test_cluster::{Cluster, add, delete, fields, members, put, put_if};
use crate::evidence::{Action, Condition};

/// Runs `script` and returns the situations it reached, with their counts.
fn counts(script: impl Fn(&mut Cluster)) -> Vec<(&'static str, u64)> {
    let mut cluster = Cluster::new(&["ap", "eu", "us"]);
    script(&mut cluster);
    let mut counts = count(&Analysis::new(&cluster.finish()));
    // Ignore reordering, which accompanies every conflict and many other situations.
    counts.retain(|name, count| *count > 0 && *name != "commits logged in different orders");
    counts.into_iter().collect()
}

#[test]
fn conflicts_are_counted_by_kind() {
    let concurrent = |name, before: Action, one: Action, other: Action| {
        counts(|cluster| {
            cluster.act(1, 0, name, before.clone());
            cluster.deliver_all();
            cluster.act(1, 0, name, one.clone());
            cluster.act(2, 1, name, other.clone());
        })
    };
    let conflict_log = ("conflict log entry", 3);
    assert_eq!(
        concurrent("register/a", put("before"), put("one"), put("two")),
        [("concurrent register writes under lww", 1), conflict_log]
    );
    assert_eq!(
        concurrent("register/a", put("before"), put("one"), delete()),
        [conflict_log, ("delete against concurrent put", 1)]
    );
    assert_eq!(
        concurrent("siblings/a", put("before"), put("one"), put("two")),
        [("concurrent register writes under siblings", 1)]
    );
    assert_eq!(
        concurrent("counter/a", add(1), Action::Reset, Action::Reset),
        [("concurrent counter resets", 1)]
    );
    assert_eq!(
        concurrent("counter/a", add(1), Action::Reset, add(1)),
        [("counter reset against concurrent add", 1)]
    );
    let set = |value| fields(&[("f", value)], &[]);
    assert_eq!(
        concurrent("map/a", set("0"), set("1"), set("2")),
        [("concurrent values of a field", 1), conflict_log]
    );
    let added = members(&["m"], &[]);
    let removed = members(&[], &["m"]);
    assert_eq!(
        concurrent("set/a", added.clone(), added, removed),
        [("member added against concurrent remove", 1)]
    );
}

#[test]
fn groups_preconditions_and_unknown_outcomes_are_counted() {
    let found = counts(|cluster| {
        let group = [
            cluster.start(1, 0, "register/a", put_if("one", Condition::Absent)),
            cluster.start(2, 0, "register/a", put_if("two", Condition::Absent)),
            cluster.start(3, 0, "register/a", put("three")),
        ];
        cluster.execute(&group);
        cluster.respond(group[0]);
        cluster.respond(group[1]);
        cluster.lose_response(group[2]);
        let never = cluster.start(3, 0, "register/a", put("never"));
        cluster.lose_response(never);
        let rejected = cluster.start(3, 0, "register/a", put("refused"));
        cluster.reject(rejected);
        cluster.act(1, 0, "set/a", members(&[], &["m"]));
    });
    assert_eq!(
        found,
        [
            ("commit of several changes", 1),
            ("precondition failed", 1),
            ("precondition met", 1),
            ("preconditions raced", 1),
            ("write found nothing to change", 1),
            ("write of unknown outcome", 2),
            ("write of unknown outcome was done", 1),
            ("write of unknown outcome was not done", 1),
            ("write rejected without effect", 1),
        ]
    );
}

#[test]
fn late_dependency_is_counted() {
    let found = counts(|cluster| {
        cluster.act(1, 0, "register/a", put("cause"));
        cluster.deliver(0, 1, usize::MAX);
        cluster.act(2, 1, "register/a", put("effect"));
        cluster.deliver(0, 2, usize::MAX);
        cluster.deliver(1, 2, usize::MAX);
    });
    assert_eq!(
        found,
        [("dependency arrived after its dependent was committed", 1)]
    );
}
