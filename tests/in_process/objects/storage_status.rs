//! Tests that the storage status never presents the totals of missing scans as complete.

use std::time::Duration;

use atoll_core::model::objects::Tier;
use serde_json::Value;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};
use crate::objects::packs::{put, settle};

const STORAGE: &str = "[storage]\npack_after_ms = 200\npack_interval_ms = 100";

async fn status(node: &ClusterNode) -> Value {
    node.request_ok("GET /v1/cluster/storage", "").await.json()
}

/// Returns a restarted node with a warm stripe, whose regular scans are an hour apart.
async fn restarted_node() -> TestCluster {
    let builder = TestCluster::single_node().partitions(1).tables(STORAGE);
    let mut cluster = builder.start_with_bucket().await;
    put(&cluster[0], "a", "STANDARD_IA", &content("a", 100_000)).await;
    settle(cluster.nodes(), &[Tier::Warm]).await;
    cluster.stop_node("us-1").await;
    cluster.config.storage.pack_interval = Duration::from_secs(3600);
    cluster.start_nodes(&["us-1"]).await;
    cluster
}

#[tokio::test]
async fn status_is_complete_right_after_a_restart() {
    let cluster = restarted_node().await;
    let status = status(&cluster[0]).await;
    assert_eq!(status["tiers"][2]["logical_bytes"], 100_000, "{status}");
    assert_eq!(status["stripes"][0]["count"], 1, "{status}");
    assert_eq!(status["nodes"][0]["scan"], "complete", "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn detected_loss_starts_new_scans() {
    let cluster = restarted_node().await;
    let node = &cluster[0];
    until(async || status(node).await["stripes"][0]["count"] == 1).await;
    node.disk.shards.clear();
    node.handles().conditions.losses.record();
    wait_until("the status reports the loss", async || {
        let status = status(node).await;
        check(
            status["degraded_stripes"] == 1 || status["lost_packs"] == 1,
            status,
        )
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unfinished_scan_is_reported() {
    let builder = TestCluster::single_node().partitions(1).tables(STORAGE);
    let node = builder.start_isolated().await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    put(&node, "a", "STANDARD_IA", &content("a", 100_000)).await;
    settle(std::slice::from_ref(&node), &[Tier::Warm]).await;
    let stalled = node.disk.shards.stall.write().await;
    node.handles().conditions.losses.record();
    until(async || status(&node).await["nodes"][0]["scan"] == "pending").await;
    drop(stalled);
    until(async || status(&node).await["nodes"][0]["scan"] == "complete").await;
}
