//! Region health: reporting through probes, status and metrics, and load shedding.

use std::sync::Arc;

use rustix::process::Signal;

use crate::harness::{Cluster, Region, atoll, check, wait_until};

/// Health timeouts that outlast any test, so that transient states are observable on slow machines.
/// They also keep a slow disk or deliberately stopped peers from changing the state.
const LONG_TIMEOUTS: &str = "[health]
recovering_silence_ms = 600000
recovering_stalled_ms = 600000
commit_slow_ms = 60000
commit_stalled_ms = 600000
quorum_lost_ms = 3600000
";

/// Writes with the given priority and returns the status code and `Retry-After` header.
async fn put_with_priority(region: &Arc<Region>, priority: &str) -> (u16, String) {
    let headers = [("Atoll-Priority", priority)];
    let response = region
        .try_call("PUT", "/v1/data/shop/registers/k", &headers, b"v".to_vec())
        .await
        .unwrap();
    (response.status, response.header("retry-after").to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_region_serves_but_reports_recovering_until_timeout() {
    let cluster = Cluster::start_with(LONG_TIMEOUTS).await;
    let us = cluster.us();
    us.put("k", "before").await;
    cluster.converged().await;
    for region in cluster.regions() {
        region.stop().await;
    }
    // Starts with a recovery timeout that outlasts the test, then restarts with a short one.
    us.start().await;
    // In a region of several nodes, the first reason is that the node has not caught up.
    wait_until("the region waits for its peers", async || {
        let probe = us.call("GET", "/health/region", "").await.expect(503).json();
        assert_eq!(probe["state"], "recovering");
        check(probe["reasons"].to_string().contains("waiting"), &probe)
    })
    .await;
    us.call("GET", "/health/ready", "").await.expect(200);
    us.put("k", "v").await;
    assert_eq!(put_with_priority(us, "low").await, (503, "3".to_owned()));
    us.stop().await;
    us.edit_config(|text| text.replace("recovering_silence_ms = 600000", "recovering_silence_ms = 1000"));
    let before = us.log().len();
    us.start().await;
    us.wait_for_state("healthy").await;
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
async fn first_region_accepts_traffic_immediately_with_begin_empty() {
    let cluster = Cluster::prepare(LONG_TIMEOUTS).await;
    let us = cluster.us();
    us.start().await;
    let probe = us.call("GET", "/health/region", "").await.expect(503).json();
    let reasons = probe["reasons"].to_string();
    assert!(reasons.contains("need a resync from other regions"), "{probe}");
    us.stop().await;
    us.start_with(&["--start-empty"]).await;
    us.wait_for_state("healthy").await;
    us.call("GET", "/health/region", "").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_region_is_healthy_after_catching_up() {
    let cluster = Cluster::start_with(LONG_TIMEOUTS).await;
    let us = cluster.us();
    let eu = cluster.eu();
    // An empty region accepts traffic immediately, so write some data first.
    us.put("first", "v").await;
    cluster.converged().await;
    eu.wait_for_state("healthy").await;
    eu.stop().await;
    for number in 0..200 {
        us.put(&format!("k{number}"), "v").await;
    }
    eu.start().await;
    eu.wait_for_state("healthy").await;
    assert_eq!(
        eu.keys("shop").await.len(),
        201,
        "a healthy region must have caught up"
    );
    let peer_status = eu.peer("us-east").await;
    assert_eq!(peer_status["behind_changes"], 0, "{peer_status}");
    assert!(peer_status["catch_up_ms"].is_null(), "{peer_status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn degraded_region_sheds_only_low_priority_requests() {
    // Uses single-node regions because each node evaluates its health independently.
    let cluster = Cluster::builder().nodes(1).tables(LONG_TIMEOUTS).start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    us.put("k", "before").await;
    cluster.converged().await;
    ap.stop().await;
    // Keeps the region degraded for the rest of the test.
    ap.edit_config(|text| {
        text.replace(
            LONG_TIMEOUTS,
            &format!("{LONG_TIMEOUTS}stabilization_ms = 600000\n"),
        )
    });
    ap.start_with(&["--clock-offset-ms", "600000"]).await;
    let status = ap.wait_for_state("degraded").await;
    assert!(
        status["reasons"].to_string().contains("this node's clock"),
        "{status}"
    );
    assert_eq!(put_with_priority(ap, "low").await, (503, "600".to_owned()));
    assert_eq!(put_with_priority(ap, "normal").await.0, 204);
    ap.call("GET", "/health/region", "").await.expect(200);
    // The clock in us-east is correct.
    us.wait_for_state("healthy").await;
    // The lag histogram is updated once per second.
    let metrics = wait_until("lag has been measured", async || {
        let metrics = ap.call("GET", "/metrics", "").await.expect(200).text();
        let is_present = metrics.contains("atoll_link_lag_distribution_seconds_bucket");
        check(is_present, &metrics).map(|()| metrics)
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
async fn node_serves_while_draining() {
    // The drain period outlasts the test. A second signal interrupts it.
    let builder = Cluster::builder().regions(1).nodes(1);
    let cluster = builder.tables("[http]\ndrain_ms = 600000\n").start().await;
    let us = cluster.us();
    let url = us.url();
    // A probe times out after two seconds, which a busy machine can exceed.
    let wait_for_probe = async |probe: &str, code: i32, words: &[&str]| {
        wait_until(&format!("the {probe} probe reports {words:?}"), async || {
            let output = atoll(&["health", probe, "--endpoint", &url]);
            let output_matches = words.iter().all(|words| output.stdout.contains(words));
            check(output.code == Some(code) && output_matches, format!("{output:?}"))
        })
        .await;
    };
    wait_for_probe("ready", 0, &["ready: healthy\n"]).await;
    us.signal(Signal::TERM);
    wait_for_probe("ready", 1, &["not ready", "about to shut down"]).await;
    wait_for_probe("region", 1, &["about to shut down"]).await;
    wait_for_probe("live", 0, &["live\n"]).await;
    us.put("k", "still").await;
    us.signal(Signal::TERM);
    assert_eq!(us.wait_for_exit().await.code(), Some(130));
    wait_for_probe("live", 1, &[]).await;
    us.start().await;
    assert_eq!(us.get("k").await, Some(b"still".to_vec()));
    // SIGINT is interactive, so it skips the drain period.
    us.signal(Signal::INT);
    assert_eq!(us.wait_for_exit().await.code(), Some(0));
}
