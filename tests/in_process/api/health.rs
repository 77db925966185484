//! Tests of the health probe and metrics endpoints.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::health::HealthThresholds;
use atoll_node::NodeHooks;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_storage::{ExpectedIdentity, check_or_create};
use serde_json::json;

use crate::harness::api_client::{REGIONS, TestServer};
use crate::harness::{TestCluster, until};

const PUT: &str = "PUT /v1/data/shop/registers/k";

#[tokio::test(start_paused = true)]
async fn probes_report_state_and_reasons() {
    let server = TestServer::start_with_hung_disk().await;
    let healthy = json!({"state": "healthy", "reasons": []});
    for probe in ["ready", "region"] {
        let response = server.call(&format!("GET /health/{probe}")).await.expect(200);
        assert_eq!(response.json(), healthy);
        assert_eq!(response.header("cache-control"), "no-store");
    }
    server.call(PUT).await.problem(504, "timeout");
    let stalled = Duration::from_millis(HealthThresholds::default().commit_stalled_ms);
    tokio::time::sleep(stalled).await;
    for (probe, status) in [
        ("ready?probe=1", 200),
        ("region", 503),
        ("region?leaving=404", 503),
    ] {
        let response = server.call(&format!("GET /health/{probe}")).await.expect(status);
        assert_eq!(response.json()["state"], "unhealthy", "{probe}");
        let reason = response.json()["reasons"][0].to_string();
        assert!(
            reason.contains("a commit has been waiting for the disk"),
            "{reason}"
        );
    }
    let response = server.call("HEAD /health/region").await.expect(503);
    assert!(response.body.is_empty());
    let response = server.call("GET /health/live").await.expect(200);
    assert_eq!(response.json()["state"], "live");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_is_ready_once_its_partitions_are_initialized() {
    let mut cluster = TestCluster::builder().region("eu", 1).region("us", 1).prepare();
    cluster.start_new_nodes(&["eu-1"]).await;
    let probe = cluster[0]
        .request("GET /health/ready", &[], "")
        .await
        .expect(503)
        .json();
    assert!(probe["reasons"].to_string().contains("resync"), "{probe}");
    cluster.start_new_nodes(&["us-1"]).await;
    for node in cluster.nodes() {
        until(async || node.request("GET /health/ready", &[], "").await.status == 200).await;
        assert!(!node.coordinator().executor.replicas.is_resyncing());
        node.request_ok(PUT, "v").await;
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unreachable_region_delays_readiness_only_briefly() {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let config = builder.config();
    // A store that already has an identity needs the initial resync.
    let builder = builder.ports(move |name, ports| {
        let expected = ExpectedIdentity {
            cluster: config.cluster,
            region: config.regions()[0].id,
            node: name.parse().unwrap(),
            partitions: config.partitions,
            now: ports.clock.now(),
        };
        check_or_create(ports.store.as_ref(), Path::new("memory"), &expected).unwrap();
        ports
    });
    let node = builder.start_isolated().await;
    for (seconds, status) in [(0, 503), (8, 503), (8, 200)] {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        node.request("GET /health/ready", &[], "").await.expect(status);
        node.request("GET /health/region", &[], "").await.expect(503);
    }
}

#[tokio::test(start_paused = true)]
async fn leaving_parameter_overrides_the_status_of_a_draining_node() {
    let server = TestServer::start().await;
    server.node.leave();
    for probe in ["ready", "region"] {
        server.call(&format!("GET /health/{probe}")).await.expect(503);
        let target = format!("GET /health/{probe}?leaving=404");
        server.call(&target).await.expect(404);
    }
    server.call(PUT).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn metrics_are_prometheus_text() {
    let hooks = NodeHooks {
        render_metrics: Box::new(|_| "atoll_limit 8192\n# EOF\n".to_owned()),
        ..hooks()
    };
    let server = TestServer::start_on(REGIONS, ports_on(&Arc::default()), hooks).await;
    let response = server.call("GET /metrics").await.expect(200);
    assert_eq!(
        response.header("content-type"),
        "text/plain; version=0.0.4; charset=utf-8"
    );
    assert_eq!(response.body, "atoll_limit 8192\n");
    let accept = "application/openmetrics-text;version=1.0.0;q=0.6,text/plain;q=0.3";
    let response = server
        .send("GET /metrics", &[("Accept", accept)], "")
        .await
        .expect(200);
    assert_eq!(
        response.header("content-type"),
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    );
    assert_eq!(response.body, "atoll_limit 8192\n# EOF\n");
}

#[tokio::test(start_paused = true)]
async fn degraded_region_sheds_low_priority_requests() {
    let server = TestServer::start().await;
    let low = [("Atoll-Priority", "low")];
    server.send(PUT, &low, "x").await.expect(204);
    // Without the other region, this region has no quorum.
    let thresholds = HealthThresholds::default();
    tokio::time::sleep(Duration::from_millis(thresholds.quorum_lost_ms)).await;
    let probe = server.call("GET /health/region").await.expect(200);
    assert_eq!(probe.json()["state"], "degraded");
    for request in [PUT, "GET /v1/data/shop/registers/k", "GET /v1/data"] {
        let response = server.send(request, &low, "").await;
        response.problem(503, "overloaded");
        assert_eq!(response.header("retry-after"), "3");
    }
    let normal = [("Atoll-Priority", "normal")];
    server.send(PUT, &normal, "x").await.expect(204);
    server.call("GET /v1/data/shop/registers/k").await.expect(200);
    // Operator requests are never shed.
    server.send("GET /v1/cluster/status", &low, "").await.expect(200);
}
