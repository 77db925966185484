//! Region health: reporting through probes, status and metrics, and load shedding.

use std::sync::Arc;

use rustix::process::Signal;

use crate::harness::{Cluster, Region, atoll, check, wait_until};

/// Health timeouts that outlast any test, so that transient states are observable on slow machines.
/// They also keep a slow disk or deliberately stopped peers from changing the state.
const PATIENT: &str = "[health]
recovering_silence_ms = 600000
recovering_stalled_ms = 600000
commit_slow_ms = 60000
commit_stalled_ms = 600000
quorum_lost_ms = 3600000
";

/// Writes with the given priority and returns the status code and `Retry-After` header.
async fn put_with_priority(region: &Arc<Region>, priority: &str) -> (u16, String) {
    let headers = [("Atoll-Priority", priority)];
    let answer = region
        .try_call("PUT", "/v1/data/shop/registers/k", &headers, b"v".to_vec())
        .await
        .unwrap();
    (answer.status, answer.header("retry-after").to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_starts_alone_serves_and_asks_for_traffic_only_after_a_while() {
    let cluster = Cluster::start_with(PATIENT).await;
    let us = cluster.us();
    us.put("k", "before").await;
    cluster.converged().await;
    for region in cluster.regions() {
        region.stop().await;
    }
    // Starts with a recovery timeout that outlasts the test, then restarts with a short one.
    us.start().await;
    let probe = us.call("GET", "/health/region", "").await.expect(503).json();
    assert_eq!(probe["state"], "recovering");
    assert!(probe["reasons"].to_string().contains("waiting"), "{probe}");
    us.call("GET", "/health/ready", "").await.expect(200);
    us.put("k", "v").await;
    assert_eq!(put_with_priority(us, "low").await, (503, "3".to_owned()));
    us.stop().await;
    us.edit_config(|text| text.replace("recovering_silence_ms = 600000", "recovering_silence_ms = 1000"));
    let before = us.log().len();
    us.start().await;
    us.waits_for_state("healthy").await;
    us.call("GET", "/health/region", "").await.expect(200);
    assert_eq!(put_with_priority(us, "low").await.0, 204);
    let changed = "the region's state has changed";
    wait_until("the change is logged", async || {
        let log = us.log().split_off(before);
        check(log.contains(changed), &log)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_region_of_a_new_cluster_takes_traffic_at_once_when_it_is_told_that_there_are_no_data() {
    let cluster = Cluster::prepare(PATIENT).await;
    let us = cluster.us();
    us.start().await;
    let probe = us.call("GET", "/health/region", "").await.expect(503).json();
    let reasons = probe["reasons"].to_string();
    assert!(reasons.contains("need a resync from other regions"), "{probe}");
    us.stop().await;
    us.start_with(&["--begin-empty"]).await;
    us.waits_for_state("healthy").await;
    us.call("GET", "/health/region", "").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_comes_back_to_its_peers_is_healthy_when_it_has_caught_up() {
    let cluster = Cluster::start_with(PATIENT).await;
    let (us, eu) = (cluster.us(), cluster.eu());
    // An empty region accepts traffic immediately, so write some data first.
    us.put("first", "v").await;
    cluster.converged().await;
    eu.waits_for_state("healthy").await;
    eu.stop().await;
    for number in 0..200 {
        us.put(&format!("k{number}"), "v").await;
    }
    eu.start().await;
    eu.waits_for_state("healthy").await;
    assert_eq!(
        eu.keys("shop").await.len(),
        201,
        "a healthy region must have caught up"
    );
    let behind = eu.peer("us-east").await;
    assert_eq!(behind["behind_changes"], 0, "{behind}");
    assert!(behind["catch_up_ms"].is_null(), "{behind}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_degraded_region_refuses_what_can_wait_and_serves_the_rest() {
    // Uses single-node regions because each node evaluates its health independently.
    let cluster = Cluster::builder().nodes(1).tables(PATIENT).start().await;
    let (us, ap) = (cluster.us(), cluster.ap());
    us.put("k", "before").await;
    cluster.converged().await;
    ap.stop().await;
    // Keeps the region degraded for the rest of the test.
    ap.edit_config(|text| text.replace(PATIENT, &format!("{PATIENT}calm_ms = 600000\n")));
    ap.start_with(&["--clock-offset-ms", "600000"]).await;
    let shown = ap.waits_for_state("degraded").await;
    assert!(
        shown["reasons"].to_string().contains("this node's clock"),
        "{shown}"
    );
    assert_eq!(put_with_priority(ap, "low").await, (503, "600".to_owned()));
    assert_eq!(put_with_priority(ap, "normal").await.0, 204);
    ap.call("GET", "/health/region", "").await.expect(200);
    // The clock in us-east is correct.
    us.waits_for_state("healthy").await;
    // The lag histogram is updated once per second.
    let metrics = wait_until("lag has been measured", async || {
        let metrics = ap.call("GET", "/metrics", "").await.expect(200).text();
        let is_there = metrics.contains("atoll_link_lag_distribution_seconds_bucket");
        check(is_there, &metrics).map(|()| metrics)
    })
    .await;
    for expected in [
        "state=\"degraded\"} 1",
        "state=\"healthy\"} 0",
        "atoll_requests_shed_total",
        "atoll_link_phi",
    ] {
        assert!(metrics.contains(expected), "{expected} is missing in {metrics}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_to_stop_serves_until_balancers_have_noticed() {
    // The drain period outlasts the test. A second signal interrupts it.
    let builder = Cluster::builder().regions(1).nodes(1);
    let cluster = builder.tables("[http]\ndrain_ms = 600000\n").start().await;
    let us = cluster.us();
    let url = us.url();
    // A probe times out after two seconds, which a busy machine can exceed.
    let probes = async |probe: &str, code: i32, words: &[&str]| {
        wait_until(&format!("the {probe} probe reports {words:?}"), async || {
            let ran = atoll(&["health", probe, "--endpoint", &url]);
            let is_said = words.iter().all(|words| ran.out.contains(words));
            check(ran.code == Some(code) && is_said, format!("{ran:?}"))
        })
        .await;
    };
    probes("ready", 0, &["ready: healthy\n"]).await;
    us.signal(Signal::TERM);
    probes("ready", 1, &["not ready", "about to shut down"]).await;
    probes("region", 1, &["about to shut down"]).await;
    probes("live", 0, &["live\n"]).await;
    us.put("k", "still").await;
    us.signal(Signal::TERM);
    assert_eq!(us.wait_for_end().await.code(), Some(130));
    probes("live", 1, &[]).await;
    us.start().await;
    assert_eq!(us.get("k").await, Some(b"still".to_vec()));
    // SIGINT is interactive, so it skips the drain period.
    us.signal(Signal::INT);
    assert_eq!(us.wait_for_end().await.code(), Some(0));
}
