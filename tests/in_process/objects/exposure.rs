//! Tests that the status and S3 responses report the data that exists in only one region.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::limits::{CHUNK_BYTES_MAX, OBJECT_CHUNKS_MAX};
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::IsUsed;
use serde_json::json;

use crate::cluster::placed_features::{BUCKET_IN_EU, with_auth_key};
use crate::harness::objects::content;
use crate::harness::{ClusterNode, Disk, TestCluster, check, until, wait_until};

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
    wait_until(&format!("{size} bytes are {direction}"), async || {
        let status = node.request_ok("GET /v1/cluster/status", "").await.json();
        let exposure = &status["exposure"];
        let bytes = exposure[direction]["bytes"].as_u64().unwrap_or_default();
        check(
            exposure["is_current"] == true && expected.contains(&bytes),
            exposure,
        )
    })
    .await;
}

async fn wait_for_unavailable(node: &ClusterNode, regions: &[&str]) {
    wait_until(&format!("{regions:?} are unavailable"), async || {
        let status = node.request_ok("GET /v1/cluster/status", "").await.json();
        let exposure = &status["exposure"];
        check(exposure["unavailable_regions"] == json!(regions), exposure)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn region_without_a_quorum_makes_the_exposure_unverified() {
    let mut cluster = TestCluster::two_regions().start().await;
    wait_for_unavailable(cluster.node("us-1"), &[]).await;
    cluster.stop_node("eu-1").await;
    wait_for_unavailable(cluster.node("us-1"), &[]).await;
    cluster.stop_node("eu-2").await;
    wait_for_unavailable(cluster.node("us-1"), &["eu"]).await;
    cluster.stop().await;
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
    wait_for_unavailable(us, &["eu"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn object_is_exposed_until_its_data_follows_its_row() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let us = cluster.node("us-1");
    let eu = cluster.nodes_of("eu");
    let size = CHUNK_BYTES_MAX * (OBJECT_CHUNKS_MAX + 1);
    us.disk.chunks.mark_full();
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
    us.disk.chunks.clear_full();
    wait_for_bytes(us, "incoming", 0).await;
    until(async || status_of(us, "large").await == "REPLICA").await;
    for node in eu {
        until(async || status_of(node, "large").await == "COMPLETED").await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_exposed_again_when_its_second_region_is_wiped() {
    let mut cluster = TestCluster::single_node()
        .region("eu", 1)
        .start_with_bucket()
        .await;
    let us = cluster.node("us-1");
    put(us, "old", SIZE).await;
    until(async || status_of(us, "old").await == "COMPLETED").await;
    cluster.stop_node("eu-1").await;
    let disk = Disk::default();
    disk.chunks.mark_full();
    cluster.replace_disk("eu-1", disk);
    cluster.start_nodes(&["eu-1"]).await;
    let us = cluster.node("us-1");
    wait_for_bytes(us, "outgoing", SIZE).await;
    assert_eq!(status_of(us, "old").await, "PENDING");

    // The stuck object does not delay a later object in its partition.
    let partition = us.partition_of("photos", "old");
    let mut keys = (0..1000).map(|number: u32| number.to_string());
    let later = keys
        .find(|key| us.partition_of("photos", key) == partition)
        .unwrap();
    put(us, &later, 10).await;
    until(async || status_of(us, &later).await == "COMPLETED").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn data_of_an_evicted_region_is_exposed_where_it_remains() {
    let builder = TestCluster::single_node().region("eu", 1).region("ap", 1);
    let mut cluster = builder.start_with_bucket().await;
    cluster.disk("ap-1").chunks.mark_full();
    put(cluster.node("eu-1"), "a", SIZE).await;
    cluster.converge().await;
    until(async || status_of(cluster.node("us-1"), "a").await == "REPLICA").await;
    cluster.stop_node("eu-1").await;
    let us = cluster.node("us-1");
    us.write("POST /v1/cluster/regions/eu/evict?force=true", "").await;
    wait_for_bytes(us, "outgoing", SIZE).await;
    assert_eq!(status_of(us, "a").await, "PENDING");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn data_from_before_the_upgrade_is_counted() {
    let is_upgraded = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&is_upgraded);
    let builder = TestCluster::single_node()
        .region("eu", 1)
        .ports(move |_, mut ports| {
            if !shared.load(Ordering::Relaxed) {
                ports.supported_level = FeatureLevel::OLDEST;
            }
            ports
        });
    let mut cluster = builder.prepare();
    cluster.start_new_nodes(&["us-1", "eu-1"]).await;
    cluster.create_bucket().await;
    let us = cluster.node("us-1");
    put(us, "replicated", SIZE).await;
    until(async || cluster.node("eu-1").chunks().stored().usage().chunks > 0).await;
    cluster.disk("eu-1").chunks.mark_full();
    put(us, "exposed", SIZE).await;
    is_upgraded.store(true, Ordering::Relaxed);
    for name in ["us-1", "eu-1"] {
        cluster.stop_node(name).await;
        cluster.start_nodes(&[name]).await;
    }
    let us = cluster.node("us-1");
    us.write("POST /v1/cluster/upgrade/finalize", "").await;
    wait_for_bytes(us, "outgoing", SIZE).await;
    assert_eq!(status_of(us, "replicated").await, "COMPLETED");
    assert_eq!(status_of(us, "exposed").await, "PENDING");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn placement_behind_a_hub_counts_only_its_own_regions() {
    let hub = with_auth_key().region("us", 1);
    let cluster = hub.spoke("de", 1, &["us"]).spoke("fr", 1, &["us"]).start().await;
    cluster.create_placement("eu", &["de", "fr"]).await;
    let de = cluster.node("de-1");
    let us = cluster.node("us-1");
    de.s3("PUT /photos", &[], BUCKET_IN_EU).await.expect(200);
    cluster.converge().await;
    let disk = cluster.disk("fr-1").placement("eu").unwrap();
    disk.chunks.mark_full();
    put(us, "a", 10).await;
    put(de, "b", SIZE).await;
    wait_for_bytes(de, "outgoing", SIZE).await;
    wait_for_bytes(cluster.node("fr-1"), "incoming", SIZE).await;
    wait_for_bytes(us, "outgoing", 0).await;
    assert_eq!(status_of(us, "b").await, "PENDING");
    disk.chunks.clear_full();
    wait_for_bytes(de, "outgoing", 0).await;
    until(async || status_of(de, "b").await == "COMPLETED").await;
    until(async || status_of(us, "a").await != "PENDING").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn hub_counts_as_the_second_region_on_every_node_of_a_spoke() {
    let builder = TestCluster::single_node()
        .spoke("eu", 4, &["us"])
        .spoke("ap", 1, &["us"]);
    let cluster = Box::pin(builder.start_with_bucket()).await;
    let eu = cluster.nodes_of("eu");
    let partition = eu[0].partition_of("photos", "a");
    until(async || eu.iter().filter(|node| node.holds(partition)).count() == 3).await;
    cluster.disk("ap-1").chunks.mark_full();
    let follower = eu
        .iter()
        .find(|node| node.holds(partition) && !node.leads(partition));
    follower.unwrap().disk.chunks.mark_full();
    put(&eu[0], "a", SIZE).await;
    wait_for_bytes(cluster.node("ap-1"), "incoming", SIZE).await;
    for node in eu {
        until(async || status_of(node, "a").await == "COMPLETED").await;
        wait_for_bytes(node, "outgoing", 0).await;
        wait_for_unavailable(node, &[]).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_is_exposed_again_when_its_second_region_loses_a_chunk() {
    let cluster = TestCluster::single_node()
        .region("eu", 1)
        .start_with_bucket()
        .await;
    Box::pin(lose_chunks(&cluster, SIZE)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn loss_behind_a_manifest_is_exposed_until_it_is_repaired() {
    let cluster = TestCluster::single_node()
        .region("eu", 1)
        .start_with_bucket()
        .await;
    Box::pin(lose_chunks(&cluster, CHUNK_BYTES_MAX * (OBJECT_CHUNKS_MAX + 1))).await;
    cluster.disk("eu-1").chunks.clear_full();
    until(async || status_of(cluster.node("us-1"), "a").await == "COMPLETED").await;
    until(async || status_of(cluster.node("eu-1"), "a").await == "REPLICA").await;
    cluster.stop().await;
}

/// Replicates an object, removes its data but not its manifest from `eu`, and checks both regions.
async fn lose_chunks(cluster: &TestCluster, size: usize) {
    let us = cluster.node("us-1");
    let eu = cluster.node("eu-1");
    put(us, "a", size).await;
    until(async || status_of(us, "a").await == "COMPLETED").await;
    until(async || status_of(eu, "a").await == "REPLICA").await;
    assert!(eu.chunks().exposure().lost_in_scan.is_empty());
    eu.disk.chunks.mark_full();
    let stored = eu.chunks().stored();
    for id in stored.list(None).await.unwrap().ids {
        if stored.get(id).await.unwrap().unwrap().len() >= SIZE {
            let is_used: IsUsed = Arc::new(|_: &ChunkId| Ok(false));
            stored.remove(&[id], Duration::ZERO, is_used).await.unwrap();
        }
    }
    eu.chunks().new_references.request_rescan();
    for (node, direction) in [(eu, "incoming"), (us, "outgoing")] {
        wait_for_bytes(node, direction, size).await;
        assert_eq!(status_of(node, "a").await, "PENDING");
    }
}
