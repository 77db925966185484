//! Tests that a session outlives the region that served it (decision 0107).

use atoll_core::model::cluster::FeatureLevel;

use crate::harness::{ClusterNode, TestCluster, until};

const REGISTERS: &str = "/v1/data/shop/registers";

/// Sends a request that must succeed, and updates the session's token.
async fn send(node: &ClusterNode, token: &mut String, method: &str, suffix: &str) {
    let headers = [("atoll-session", token.as_str())];
    let response = node
        .request(&format!("{method} {REGISTERS}{suffix}"), &headers, "")
        .await;
    assert!(response.status.is_success(), "{response:?}");
    response.header("atoll-session").clone_into(token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_listings_depend_only_on_the_writes_in_each_partition() {
    let cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .partitions(32)
        .start()
        .await;
    let us = cluster.node("us-1");
    for node in cluster.nodes() {
        // The fixture skips the initial resync, which would wait for the links.
        until(async || node.handles().peers.links().all(|link| link.is_up())).await;
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
    }
    let sessions = &us.coordinator().executor.guarantees.sessions;
    let region = us.handles().identity.region;
    us.write("PUT /v1/data/shop", r#"{"home_region": "us"}"#).await;
    let first = us.request_ok(&format!("PUT {REGISTERS}/old"), "").await;
    let mut token = first.header("atoll-session").to_owned();
    let old = us.partition_of("shop", "old");
    let keys = (0..64).map(|number| format!("k{number}"));
    for key in keys.filter(|key| us.partition_of("shop", key) != old) {
        send(us, &mut token, "PUT", &format!("/{key}")).await;
    }
    let written = sessions.decode_session(&token).unwrap();
    send(us, &mut token, "GET", "/old").await;
    send(us, &mut token, "GET", "").await;
    for (target, body) in [
        ("PUT /v1/data/other", r#"{"quota_records": 9}"#),
        ("GET /v1/data", ""),
        ("GET /v1/data/shop", ""),
    ] {
        let response = us
            .request(target, &[("atoll-session", token.as_str())], body)
            .await;
        response
            .expect(200)
            .header("atoll-session")
            .clone_into(&mut token);
    }
    let forwarded = cluster.node("eu-1").get("strong", REGISTERS).await.expect(200);
    for text in [token.as_str(), forwarded.header("atoll-session")] {
        let footprint = sessions.decode_session(text).unwrap().footprint;
        for partition in cluster.config.partitions.ids() {
            let bound = footprint.bound(region, |other, _| other == partition);
            let latest = us.partition_view(partition).applied_through(region);
            assert!(
                bound <= latest,
                "partition {partition} depends on another partition"
            );
            assert!(bound >= written.footprint.bound(region, |other, _| other == partition));
        }
    }
    cluster.stop().await;
}
