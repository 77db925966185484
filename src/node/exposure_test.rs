//! Tests that the status and S3 responses report the data that exists in only one region.

use crate::model::limits::{CHUNK_BYTES_MAX, OBJECT_CHUNKS_MAX};
use crate::node::test_cluster::objects::content;
use crate::node::test_cluster::{ClusterNode, TestCluster, until};

const SIZE: usize = 200_000;
/// Upper bound on the size of the commits that count besides the object data.
const METADATA_BYTES: usize = 50_000;

async fn put(node: &ClusterNode, key: &str, size: usize) {
    node.s3(&format!("PUT /photos/{key}"), &[], &content(key, size))
        .await
        .expect(200);
}

async fn status_of(node: &ClusterNode, key: &str) -> String {
    let response = node.s3(&format!("HEAD /photos/{key}"), &[], "").await;
    response.expect(200).header("x-amz-replication-status").to_owned()
}

/// Waits for a current measurement that reports about `size` bytes.
async fn wait_for_bytes(node: &ClusterNode, direction: &str, size: usize) {
    let expected = size as u64..(size + METADATA_BYTES) as u64;
    until(async || {
        let status = node.request_ok("GET /v1/cluster/status", "").await.json();
        let exposure = &status["exposure"];
        exposure["is_current"] == true && expected.contains(&exposure[direction]["bytes"].as_u64().unwrap())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_region_reports_its_exposure_after_a_restart() {
    let mut cluster = TestCluster::single_node()
        .region("eu", 1)
        .start_with_bucket()
        .await;
    let us = cluster.node("us-1");
    put(us, "old", SIZE).await;
    until(async || status_of(us, "old").await == "COMPLETED").await;
    us.set_partitioned("eu", true).await;
    for (key, size) in [("new", SIZE), ("deleted", SIZE), ("inline", 10)] {
        put(us, key, size).await;
    }
    us.s3("DELETE /photos/deleted", &[], "").await.expect(204);
    cluster.stop_node("us-1").await;
    cluster.start_nodes(&["us-1"]).await;
    let us = cluster.node("us-1");
    wait_for_bytes(us, "outgoing", SIZE).await;
    for (key, status) in [("old", "COMPLETED"), ("new", "PENDING"), ("inline", "PENDING")] {
        assert_eq!(status_of(us, key).await, status, "{key}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn object_is_exposed_until_its_data_follows_its_row() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let us = cluster.node("us-1");
    let eu = cluster.nodes_of("eu");
    let size = CHUNK_BYTES_MAX * (OBJECT_CHUNKS_MAX + 1);
    us.disk.chunks.set_full(true);
    put(&eu[0], "large", size).await;
    wait_for_bytes(us, "incoming", size).await;
    for node in eu {
        wait_for_bytes(node, "outgoing", size).await;
        assert_eq!(status_of(node, "large").await, "PENDING");
    }
    until(async || {
        let status = us.request_ok("GET /v1/cluster/status", "").await.json();
        status["peers"][0]["lag_ms"].as_u64() > Some(500)
    })
    .await;
    us.disk.chunks.set_full(false);
    wait_for_bytes(us, "incoming", 0).await;
    until(async || status_of(us, "large").await == "REPLICA").await;
    for node in eu {
        until(async || status_of(node, "large").await == "COMPLETED").await;
    }
    cluster.stop().await;
}
