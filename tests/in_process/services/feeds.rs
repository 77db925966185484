//! Change feeds in clusters of real nodes. `simulations/feature_workloads/feeds.rs` checks them under random faults.

use std::time::Duration;

use atoll_core::model::cluster::FeatureLevel;
use atoll_runtime::env::format_wall_time;
use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt as _;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;

use crate::harness::feeds::{Replica, parse_events};
use crate::harness::{ClusterNode, DEADLINE, TestCluster, until, write_all_types};

const CHANGES: &str = "GET /v1/data/shop/changes?follow=false";

async fn follow(node: &ClusterNode, query: &str) -> Body {
    let request =
        Request::get(format!("/v1/data/shop/changes?{query}")).header("accept", "text/event-stream");
    let response = node
        .http_service()
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap();
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    response.into_body()
}

/// Reads Server-Sent Events until one matches.
async fn next_matching(body: &mut Body, is_match: impl Fn(&Value) -> bool) -> Value {
    let reading = async {
        loop {
            let chunk = body.frame().await.unwrap().unwrap().into_data().unwrap();
            let data = str::from_utf8(&chunk)
                .unwrap()
                .lines()
                .filter_map(|line| line.strip_prefix("data: "));
            if let Some(event) = data
                .map(|json| serde_json::from_str(json).unwrap())
                .find(&is_match)
            {
                return event;
            }
        }
    };
    timeout(DEADLINE, reading).await.unwrap()
}

async fn changed_keys(node: &ClusterNode, query: &str) -> Vec<Value> {
    let response = node.api(&format!("{CHANGES}&{query}"), &[], "").await.expect(200);
    parse_events(&response.body)
        .iter()
        .filter_map(|event| event.get("key").cloned())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_follows_conflicts_across_a_regional_failover() {
    let cluster = TestCluster::two_regions().start().await;
    let eu = cluster.node("eu-2");
    let us = cluster.node("us-1");
    let mut replica = Replica::default();
    cluster.assert_writes_replicate("linked").await;
    write_all_types(eu, "k", "old").await;
    replica.catch_up(eu, "shop").await;
    cluster.converge().await;

    us.set_partitioned("eu", true).await;
    write_all_types(us, "k", "us").await;
    write_all_types(eu, "k", "eu").await;
    us.write("DELETE /v1/data/shop/sets/k/old", "").await;
    assert_eq!(replica.catch_up(eu, "shop").await.len(), 5);
    replica.catch_up(us, "shop").await;
    assert_eq!(replica.rows["register/k/"], "us");
    us.set_partitioned("eu", false).await;
    cluster.converge().await;

    let events = replica.catch_up(eu, "shop").await;
    let register = events.iter().rfind(|event| event["type"] == "register").unwrap();
    assert_eq!(
        [&register["region"], &register["conflict"], &register["value"]],
        ["us", "lost", "eu"]
    );
    assert_eq!(replica.rows["counter/k/"], 15);
    assert_eq!(replica.rows, us.rows("shop").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_includes_partitions_on_other_nodes_and_resolves_their_timestamps() {
    let cluster = TestCluster::builder()
        .region("us", 5)
        .partitions(16)
        .start()
        .await;
    let node = &cluster[0];
    until(async || {
        node.handles()
            .partitions
            .ids()
            .any(|partition| !node.holds(partition))
    })
    .await;
    node.rows("shop").await;
    let mut body = follow(node, "heartbeat_ms=100").await;
    let mut last = Value::Null;
    for number in 0..20 {
        let key = format!("k{number}");
        cluster[1]
            .write(&format!("PUT /v1/data/shop/registers/{key}"), "v")
            .await;
        last = next_matching(&mut body, |event| event["key"] == key).await;
    }
    next_matching(&mut body, |event| {
        event["resolved"].as_str() > last["time"].as_str()
    })
    .await;
    drop(body);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expirations_and_drops_reach_the_consumer() {
    let node = TestCluster::single_node()
        .tables("[storage]\npurge_interval_ms = 50")
        .start_isolated()
        .await;
    let mut replica = Replica::default();
    replica.catch_up(&node, "shop").await;
    node.write("PUT /v1/data/shop/registers/k?ttl_seconds=1", "v")
        .await;
    node.write("POST /v1/data/shop/counters/k?ttl_seconds=1", r#"{"add": 1}"#)
        .await;
    node.write("POST /v1/data/shop/sets/k", r#"{"add": ["a", "b"]}"#)
        .await;
    node.write("DELETE /v1/data/shop/sets/k", "").await;
    node.write("PUT /v1/data/shop/sets/k/b", "").await;
    until(async || {
        replica.catch_up(&node, "shop").await;
        replica.rows.keys().eq(["set/k/b"])
    })
    .await;

    let mut body = follow(&node, "heartbeat_ms=100").await;
    node.write("DELETE /v1/data/shop", "").await;
    let error = next_matching(&mut body, |event| event["event"] == "error").await;
    assert_eq!(error["code"], "cursor_expired");
}

#[tokio::test]
async fn query_selects_the_start_and_the_records() {
    let node = TestCluster::single_node().start_isolated().await;
    write_all_types(&node, "a-early", "v").await;
    sleep(Duration::from_millis(5)).await;
    let time = format_wall_time(node.now());
    sleep(Duration::from_millis(5)).await;
    write_all_types(&node, "a-late", "v").await;
    write_all_types(&node, "b", "v").await;
    assert_eq!(
        changed_keys(&node, &format!("from={time}&prefix=a-&type=map")).await,
        ["a-late"]
    );
    assert_eq!(changed_keys(&node, "from=snapshot&prefix=b").await, ["b"; 5]);
    assert!(changed_keys(&node, "from=now").await.is_empty());

    let mut other = Replica::default();
    other.catch_up(&node, "bank").await;
    for (query, expected) in [
        (&*format!("cursor={}", other.cursor), "another namespace"),
        ("cursor=x", "altered"),
        ("from=now&consumer=c", "only one"),
        ("from=2999-01-01T00:00:00Z", "future"),
        ("type=upload", "type"),
    ] {
        let response = node.api(&format!("{CHANGES}&{query}"), &[], "").await;
        response.problem_containing(400, "invalid_request", expected);
    }
}

#[tokio::test(start_paused = true)]
async fn named_consumer_retains_the_log_up_to_the_limit() {
    let options = "[replication]\nfeed_retention_ms = 0\nconsumer_retention_bytes = 1048576";
    let node = TestCluster::single_node().tables(options).start_isolated().await;
    let mut replica = Replica::default();
    replica.catch_up(&node, "shop").await;
    node.write(
        "PUT /v1/data/shop/consumers/index",
        &json!({"cursor": replica.cursor}).to_string(),
    )
    .await;
    node.write("PUT /v1/data/shop/registers/k", "v").await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(changed_keys(&node, "consumer=index").await, ["k"]);

    for _ in 0..8 {
        node.write("PUT /v1/data/shop/registers/k", &"x".repeat(300_000))
            .await;
    }
    sleep(Duration::from_secs(60)).await;
    let response = node.api(&format!("{CHANGES}&consumer=index"), &[], "").await;
    response.problem_containing(410, "cursor_expired", "snapshot");
}

#[tokio::test(start_paused = true)]
async fn many_busy_tenants_do_not_expire_the_cursor_of_a_quiet_tenant() {
    let options = "[replication]\nconsumer_retention_bytes = 8388608";
    let node = TestCluster::single_node().tables(options).start_isolated().await;
    let changes = "GET /v1/data/quiet%2Fshop/changes?follow=false";
    let start = node.api(&format!("{changes}&from=now"), &[], "").await;
    let checkpoint = parse_events(&start.expect(200).body).pop().unwrap();
    node.write("PUT /v1/data/quiet%2Fshop/registers/order", "v").await;
    // Each tenant exceeds the largest allowance, and five such allowances exceed the limit.
    for round in 0..25 {
        for tenant in 0..5 {
            let target = format!("PUT /v1/data/busy-{tenant}%2Fshop/registers/{round}");
            node.write(&target, &"x".repeat(100_000)).await;
        }
        sleep(Duration::from_secs(5)).await;
    }
    let resume = format!("{changes}&cursor={}", checkpoint["cursor"].as_str().unwrap());
    let events = parse_events(&node.api(&resume, &[], "").await.expect(200).body);
    assert!(events.iter().any(|event| event["key"] == "order"), "{events:?}");
}

/// Returns two regions that have the member `a` in the set `k`, and are partitioned.
async fn partitioned_with_set() -> TestCluster {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let cluster = builder.partitions(1).start().await;
    for node in cluster.nodes() {
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
    }
    cluster[0].write("PUT /v1/data/shop/sets/k/a", "").await;
    cluster.converge().await;
    cluster[1].set_partitioned("eu", true).await;
    cluster
}

async fn expire_set(node: &ClusterNode) {
    node.write("PATCH /v1/data/shop/sets/k", r#"{"ttl_seconds": 1}"#)
        .await;
    until(async || node.api("GET /v1/data/shop/sets/k/a", &[], "").await.status == 404).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_has_the_expired_members_that_another_region_has_extended() {
    let cluster = partitioned_with_set().await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    eu.write("PATCH /v1/data/shop/sets/k", r#"{"ttl_seconds": 3600}"#)
        .await;
    expire_set(us).await;
    let mut replica = Replica::default();
    let snapshot = replica.catch_up(us, "shop").await;
    // The TTL precedes the members, so that a consumer can hide them.
    assert_eq!(snapshot[0]["op"], "expire");
    let expired_at = snapshot[0]["expires_at"].as_str().unwrap();

    us.set_partitioned("eu", false).await;
    cluster.converge().await;
    let events = replica.catch_up(us, "shop").await;
    assert!(events.last().unwrap()["expires_at"].as_str().unwrap() > expired_at);
    assert_eq!(Vec::from_iter(replica.rows.keys()), ["set/k/a"]);
    assert_eq!(replica.rows, eu.rows("shop").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_collection_removes_a_concurrent_ttl_from_the_feed() {
    let cluster = partitioned_with_set().await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    let mut replicas = [Replica::default(), Replica::default()];
    for (replica, node) in replicas.iter_mut().zip([eu, us]) {
        replica.catch_up(node, "shop").await;
    }
    expire_set(us).await;
    eu.write("DELETE /v1/data/shop/sets/k", "").await;
    eu.write("PUT /v1/data/shop/sets/k/b", "").await;
    let is_expire = |event: &&Value| event["op"] == "expire";
    let events = replicas[0].catch_up(eu, "shop").await;
    assert_eq!(events.iter().find(is_expire), None);

    us.set_partitioned("eu", false).await;
    cluster.converge().await;
    us.request_ok("GET /v1/data/shop/sets/k/b", "").await;
    let events = replicas[1].catch_up(us, "shop").await;
    assert!(events.iter().rfind(is_expire).unwrap()["expires_at"].is_null());
    cluster.stop().await;
}
