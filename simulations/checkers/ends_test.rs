//! Tests for the convergence, digest, bounds and health checkers.

use std::time::Duration;

use atoll_core::model::health::{RegionState, Transition};
use atoll_core::model::time::Tick;
use bytes::Bytes;

use super::test_cluster::{
    Cluster, assert_found, assert_passes, final_region_mut, put, record, region, without_logs,
};
use crate::evidence::{Evidence, Gauge, HealthHistory, Moment, Observed, Settled};

type Edit = fn(&mut Evidence);

fn healthy() -> Evidence {
    let mut cluster = Cluster::new(&["ap", "eu", "us"]);
    cluster.act(1, 0, "register/a", put("a"));
    cluster.act(2, 1, "register/b", put("b"));
    cluster.finish()
}

/// Asserts that `checker` detects each edit to an otherwise valid run.
fn assert_each_found(checker: &str, edits: &[(&str, Edit)]) {
    assert_passes(&healthy(), checker);
    for (part, edit) in edits {
        let mut evidence = healthy();
        edit(&mut evidence);
        assert_found(&evidence, checker, part);
    }
}

#[test]
fn detects_each_kind_of_divergence() {
    let edits: [(&str, Edit); 8] = [
        ("rows differ: ap has", |evidence| {
            final_region_mut(evidence, "us").rows.pop_first();
        }),
        ("different bytes for", |evidence| {
            let mut values = final_region_mut(evidence, "us").rows.values_mut();
            *values.next().unwrap() = Bytes::from_static(b"other");
        }),
        ("listing indexes differ: us has", |evidence| {
            final_region_mut(evidence, "ap").names.pop_first();
        }),
        ("vectors differ", |evidence| {
            final_region_mut(evidence, "us").vectors.clear();
        }),
        ("digest roots differ", |evidence| {
            final_region_mut(evidence, "us").digest_root = "other".to_owned();
        }),
        ("digests differ", |evidence| {
            final_region_mut(evidence, "us").digests.pop();
        }),
        ("reads of", |evidence| {
            let reads = &mut final_region_mut(evidence, "us").reads;
            reads.insert(record("register/a"), Observed::Absent);
        }),
        ("within 30 s: us is missing a commit", |evidence| {
            evidence.settled = Settled::Never {
                bound: Duration::from_secs(30),
                detail: "us is missing a commit".to_owned(),
            };
        }),
    ];
    assert_each_found("convergence", &edits);
}

#[test]
fn detects_incorrect_digests() {
    let edits: [(&str, Edit); 3] = [
        ("a scan of its rows gives", |evidence| {
            final_region_mut(evidence, "eu").scanned_digests.swap(0, 1);
        }),
        ("its partition digests combine to", |evidence| {
            final_region_mut(evidence, "eu").digest_root = "00".repeat(32);
        }),
        ("not valid hexadecimal", |evidence| {
            final_region_mut(evidence, "eu").digests[0] = "nothing".to_owned();
        }),
    ];
    assert_each_found("digests", &edits);
    // Black-box runs have no scanned digests.
    let mut evidence = without_logs(healthy());
    final_region_mut(&mut evidence, "eu").digests.clear();
    assert_passes(&evidence, "digests");
}

#[test]
fn gauge_limit_is_inclusive() {
    let mut evidence = healthy();
    evidence.gauges.push(Gauge {
        at: Moment::default(),
        region: region("eu"),
        name: "held commits",
        value: 10,
        limit: 10,
    });
    assert_passes(&evidence, "bounds");
    evidence.gauges[0].value = 11;
    assert_found(&evidence, "bounds", "held commits of eu was 11");
}

#[test]
fn health_improves_only_after_stabilization_and_recovery() {
    use RegionState::{Degraded, Healthy, Recovering, Unhealthy};
    let history = |states: &[(u64, RegionState, RegionState)]| {
        let transition = |(ms, from, to): &(u64, RegionState, RegionState)| Transition {
            at: Tick::from_millis(*ms),
            from: *from,
            to: *to,
            reasons: Vec::new(),
        };
        let mut evidence = healthy();
        evidence.health.push(HealthHistory {
            region: region("eu"),
            boot_id: 1,
            duration: Duration::from_secs(10),
            stabilization_ms: 3000,
            transitions: states.iter().map(transition).collect(),
        });
        evidence
    };
    let valid = [
        (0, Recovering, Healthy),
        (500, Healthy, Unhealthy),
        (3500, Unhealthy, Recovering),
        (3500, Recovering, Healthy),
    ];
    assert_passes(&history(&valid), "health");
    let too_soon = [(0, Healthy, Degraded), (2999, Degraded, Healthy)];
    assert_found(
        &history(&too_soon),
        "health",
        "less than its stabilization period",
    );
    let not_recovered = [(0, Healthy, Unhealthy), (4000, Unhealthy, Healthy)];
    assert_found(&history(&not_recovered), "health", "skipped the recovering state");
    let flapping: Vec<_> = (0..19).map(|ms| (ms, Recovering, Recovering)).collect();
    assert_found(&history(&flapping), "health", "more than");
}
