//! Tests that regions reach and keep the redundancy of the default erasure coding scheme.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::objects::{Pack, Scheme};
use atoll_node::NodePorts;
use atoll_runtime::env::ColdTier;
use atoll_storage::{MemoryCold, PackCatalog};
use bytes::Bytes;

use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};

const STORAGE: &str = "[storage]\npack_after_ms = 200\npack_interval_ms = 100\n\
                       read_cache_bytes = 0\nscrub_interval_ms = 1000";
const NODES: [&str; 3] = ["us-1", "us-2", "us-3"];

fn region(nodes: usize) -> ClusterBuilder {
    TestCluster::builder()
        .region("us", nodes)
        .partitions(1)
        .tables(STORAGE)
}

fn packs(node: &ClusterNode) -> Vec<Pack> {
    PackCatalog::local(&*node.disk.store).page(None).unwrap()
}

/// Waits until the replicas are released and all packs have `scheme`, which is `None` if cold.
async fn wait_for_scheme(nodes: &[ClusterNode], scheme: Option<Scheme>) {
    until(async || {
        let mut packs = packs(&nodes[0]);
        packs.retain(Pack::is_active);
        let has_scheme = |pack: &Pack| pack.stripe.as_ref().map(|stripe| stripe.scheme) == scheme;
        let is_released = nodes.iter().all(|node| node.disk.chunks.ids().is_empty());
        !packs.is_empty() && packs.iter().all(has_scheme) && is_released
    })
    .await;
}

async fn upload(node: &ClusterNode, key: &str, class: &str) {
    let headers = [("x-amz-storage-class", class)];
    let bytes = content(key, 100_000);
    node.s3(&format!("PUT /photos/{key}"), &headers, &bytes)
        .await
        .expect(200);
}

async fn assert_readable(node: &ClusterNode, key: &str) {
    let version = node.find_object(key).await.unwrap();
    assert!(node.read_object(key, &version, 0..100_000).await.unwrap() == content(key, 100_000));
}

/// Returns a stopped region with default settings and a 2+1 stripe, as Atoll 1.0 wrote it.
async fn region_with_old_stripe(builder: ClusterBuilder) -> TestCluster {
    let mut cluster = builder.erasure_coding("2+1").start_with_bucket().await;
    upload(&cluster[0], "a", "STANDARD").await;
    wait_for_scheme(cluster.nodes(), Some(Scheme::new(2, 1))).await;
    for name in NODES {
        cluster.stop_node(name).await;
    }
    cluster.config = region(3).config();
    cluster
}

fn is_reported(cluster: &TestCluster, text: &str) -> bool {
    let nodes = cluster.nodes().iter();
    let mut conditions = nodes.flat_map(|node| node.handles().conditions.all());
    conditions.any(|condition| condition.summary.contains(text))
}

#[tokio::test]
async fn old_stripes_are_reported_until_the_upgrade_is_finalized() {
    let is_upgraded = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&is_upgraded);
    let builder = region(3).ports(move |_, mut ports| {
        if !shared.load(Ordering::Relaxed) {
            ports.supported_level = FeatureLevel::COMMIT_CHECKSUMS;
        }
        ports
    });
    let mut cluster = region_with_old_stripe(builder).await;
    is_upgraded.store(true, Ordering::Relaxed);
    cluster.start_nodes(&NODES).await;
    until(async || is_reported(&cluster, "2+1")).await;
    wait_for_scheme(cluster.nodes(), Some(Scheme::new(2, 1))).await;

    let finalize = "POST /v1/cluster/upgrade/finalize";
    until(async || cluster[0].request(finalize, &[], "").await.status == 200).await;
    wait_for_scheme(cluster.nodes(), Some(Scheme::new(1, 2))).await;
    until(async || !is_reported(&cluster, "2+1")).await;
    cluster.stop().await;
}

#[tokio::test]
async fn old_stripes_are_converted_to_survive_two_losses() {
    let mut cluster = region_with_old_stripe(region(3)).await;
    cluster.disk("us-1").shards.set_used_percent(85);
    cluster.start_nodes(&NODES).await;
    until(async || is_reported(&cluster, "too little free space")).await;

    cluster.disk("us-1").shards.set_used_percent(50);
    wait_for_scheme(cluster.nodes(), Some(Scheme::new(1, 2))).await;
    until(async || !is_reported(&cluster, "too little free space")).await;
    cluster[0].disk.shards.clear();
    cluster[1].disk.shards.clear();
    assert_readable(&cluster[0], "a").await;
    cluster.stop().await;
}

#[tokio::test]
async fn stripe_regains_redundancy_on_mostly_full_disks() {
    let mut cluster = region_with_old_stripe(region(3)).await;
    // In the other tests, a node that starts slowly must not count as lost and narrow the stripe.
    cluster.config.storage.repair_after = Duration::from_millis(500);
    cluster.disk("us-1").shards.set_used_percent(73);
    cluster.disk("us-2").shards.set_used_percent(90);
    cluster.start_nodes(&NODES).await;
    cluster.stop_node("us-3").await;
    wait_for_scheme(cluster.nodes(), Some(Scheme::new(1, 1))).await;
    cluster[0].disk.shards.clear();
    assert_readable(&cluster[0], "a").await;
    cluster.stop().await;
}

#[tokio::test]
async fn corrupt_cold_packs_are_found_without_a_read() {
    let cold = Arc::<MemoryCold>::default();
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(&cold));
    let builder = region(1).ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    });
    let cluster = builder.start_with_bucket().await;
    for key in ["a", "b", "c"] {
        upload(&cluster[0], key, "GLACIER_IR").await;
        wait_for_scheme(cluster.nodes(), None).await;
    }
    for object in cold.objects().values_mut() {
        let mut bytes = object.to_vec();
        bytes[object.len() / 2] ^= 1;
        *object = Bytes::from(bytes);
    }
    until(async || packs(&cluster[0]).iter().filter(|pack| pack.is_lost()).count() == 3).await;
    cluster.stop().await;
}
