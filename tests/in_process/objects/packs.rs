//! Tests of erasure coding, repair and tiering in running regions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_core::model::limits::CHUNK_BYTES_MAX;
use atoll_core::model::objects::{Pack, Tier};
use atoll_node::NodePorts;
use atoll_runtime::env::ColdTier;
use atoll_storage::{MemoryCold, PackCatalog};
use bytes::Bytes;

use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};

const CLASS: &str = "x-amz-storage-class";

pub(crate) fn packing(builder: ClusterBuilder, cold: &Arc<MemoryCold>) -> ClusterBuilder {
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(cold));
    let tables = "[storage]\npack_after_ms = 200\npack_interval_ms = 100\nread_cache_bytes = 0\n\
                  [objects]\nlifecycle_day_ms = 1000\ngarbage_grace_ms = 600000";
    let builder = builder.erasure_coding("2+1");
    builder.tables(tables).ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    })
}

pub(crate) fn active_packs(node: &ClusterNode) -> Vec<Pack> {
    let mut packs = PackCatalog::local(&*node.disk.store).page(None).unwrap();
    packs.retain(Pack::is_active);
    packs
}

/// Waits until no node has a replica, and the active packs are complete and in `tiers`.
pub(crate) async fn settle(nodes: &[ClusterNode], tiers: &[Tier]) {
    until(async || {
        let packs = active_packs(&nodes[0]);
        let has_shard = |node: &ClusterNode, id| node.disk.shards.ids().contains(id);
        let mut shards = packs.iter().flat_map(Pack::shards);
        Tier::ALL
            .iter()
            .all(|tier| tiers.contains(tier) == packs.iter().any(|pack| pack.tier == *tier))
            && shards.all(|shard| {
                nodes
                    .iter()
                    .any(|node| node.id == shard.node && has_shard(node, &shard.id))
            })
            && nodes.iter().all(|node| node.disk.chunks.ids().is_empty())
    })
    .await;
}

pub(crate) async fn put(node: &ClusterNode, key: &str, class: &str, bytes: &Bytes) {
    node.s3(&format!("PUT /photos/{key}"), &[(CLASS, class)], bytes)
        .await
        .expect(200);
}

async fn assert_readable(node: &ClusterNode, key: &str, bytes: &Bytes) {
    let version = node.find_object(key).await.unwrap();
    assert!(node.read_object(key, &version, 0..bytes.len()).await.unwrap() == *bytes);
}

#[tokio::test]
async fn stripe_survives_lost_shards_and_is_recovered_from_another_region() {
    let cluster = packing(TestCluster::two_regions(), &Arc::default())
        .start_with_bucket()
        .await;
    let eu = cluster.nodes_of("eu");
    let bytes = content("a", CHUNK_BYTES_MAX + 100_000);
    put(&eu[0], "a", "STANDARD", &bytes).await;
    cluster.converge().await;
    let us = cluster.node("us-1");
    let version = eu[0].find_object("a").await.unwrap();
    until(async || us.has_chunks(&version).await).await;
    for lost in [0..1, 1..2, 0..2] {
        settle(eu, &[Tier::Hot]).await;
        eu[lost].iter().for_each(|node| node.disk.shards.clear());
        assert_readable(&eu[2], "a", &bytes).await;
    }
    settle(eu, &[Tier::Hot]).await;

    us.disk.chunks.clear();
    assert_readable(us, "a", &bytes).await;
    cluster.stop().await;
}

#[tokio::test]
async fn read_does_not_depend_on_a_holder_with_a_stalled_disk() {
    let builder = TestCluster::builder().region("us", 3).partitions(1);
    let cluster = packing(builder, &Arc::default()).start_with_bucket().await;
    let nodes = cluster.nodes();
    let bytes = content("a", 3 * CHUNK_BYTES_MAX);
    put(&nodes[0], "a", "STANDARD", &bytes).await;
    settle(nodes, &[Tier::Hot]).await;
    for node in nodes {
        let _stalled = node.disk.shards.stall.write().await;
        assert_readable(&nodes[0], "a", &bytes).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn corrupt_cold_pack_is_lost_until_it_is_replaced() {
    let cold = Arc::<MemoryCold>::default();
    let builder = TestCluster::builder().region("us", 1).partitions(1);
    let cluster = packing(builder, &cold).start_with_bucket().await;
    let nodes = cluster.nodes();
    let bytes = content("a", 100_000);
    put(&nodes[0], "a", "GLACIER_IR", &bytes).await;
    settle(nodes, &[Tier::Cold]).await;
    let intact = cold.objects().clone();
    cold.objects()
        .values_mut()
        .for_each(|object| object.truncate(1000));
    let version = nodes[0].find_object("a").await.unwrap();
    assert!(nodes[0].read_object("a", &version, 0..1).await.is_err());
    until(async || nodes[0].request_ok("GET /v1/cluster/storage", "").await.json()["lost_packs"] == 1).await;
    *cold.objects() = intact;
    until(async || nodes[0].request_ok("GET /v1/cluster/storage", "").await.json()["lost_packs"] == 0).await;
    assert_readable(&nodes[0], "a", &bytes).await;
    cluster.stop().await;
}

#[tokio::test]
async fn shared_chunk_stays_in_the_hottest_required_tier() {
    let cold = Arc::<MemoryCold>::default();
    let cluster = packing(TestCluster::builder().region("us", 3).partitions(4), &cold)
        .start_with_bucket()
        .await;
    let nodes = cluster.nodes();
    let bytes = content("a", 100_000);
    put(&nodes[0], "archive", "GLACIER_IR", &bytes).await;
    settle(nodes, &[Tier::Cold]).await;
    cold.mark_unreachable();
    let version = nodes[1].find_object("archive").await.unwrap();
    let error = nodes[1].read_object("archive", &version, 0..1).await.unwrap_err();
    assert!(
        error.to_string().contains("the cold store cannot be read"),
        "{error}"
    );
    cold.clear_unreachable();

    put(&nodes[0], "warm", "STANDARD_IA", &bytes).await;
    settle(nodes, &[Tier::Warm]).await;
    until(async || cold.objects().is_empty()).await;
    nodes[0].s3("DELETE /photos/warm", &[], "").await.expect(204);
    settle(nodes, &[Tier::Cold]).await;
    assert_readable(&nodes[2], "archive", &bytes).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn intelligent_tiering_follows_access() {
    let node = packing(TestCluster::single_node(), &Arc::default())
        .start_isolated()
        .await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    let nodes = std::slice::from_ref(&node);
    let bytes = content("a", 100_000);
    put(&node, "a", "INTELLIGENT_TIERING", &bytes).await;
    for (idle_seconds, tier) in [(31, Tier::Warm), (60, Tier::Cold)] {
        tokio::time::sleep(Duration::from_secs(idle_seconds)).await;
        settle(nodes, &[tier]).await;
    }
    assert_readable(&node, "a", &bytes).await;
    settle(nodes, &[Tier::Hot]).await;
}

#[tokio::test(start_paused = true)]
async fn maintenance_visits_only_the_changed_data() {
    let node = packing(TestCluster::single_node(), &Arc::default())
        .start_isolated()
        .await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    let pause = || tokio::time::sleep(Duration::from_secs(2));
    for key in ["a", "b", "c"] {
        put(&node, key, "STANDARD_IA", &content(key, 100_000)).await;
        settle(std::slice::from_ref(&node), &[Tier::Warm]).await;
    }
    put(&node, "copy", "STANDARD_IA", &content("a", 100_000)).await;
    put(&node, "hot", "STANDARD", &content("hot", 100_000)).await;
    pause().await;
    assert_eq!(active_packs(&node).len(), 3);
    let stats = &node.object_layer().stats;
    let warm_bytes = || stats.tally.lock().tiers[Tier::Warm as usize].logical;
    let [packer, compactor, _] = stats.hints.visits();
    pause().await;
    assert_eq!(stats.hints.visits()[..2], [packer, compactor]);
    assert_eq!(warm_bytes(), 400_000);

    node.s3("DELETE /photos/copy", &[], "").await.expect(204);
    pause().await;
    assert_eq!(stats.hints.visits()[1].1, compactor.1 + 1);
    assert_eq!(warm_bytes(), 300_000);
}

#[tokio::test(start_paused = true)]
async fn packer_probes_the_packs_of_a_page_together() {
    let node = packing(TestCluster::single_node(), &Arc::default())
        .start_isolated()
        .await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    let pause = || tokio::time::sleep(Duration::from_secs(1));
    // Each run tries to release the pinned replicas again.
    let mut pins = Vec::new();
    for key in ["a", "b", "c", "d"] {
        put(&node, key, "STANDARD_IA", &content(key, 20_000)).await;
        for id in node.disk.chunks.ids() {
            pins.push(node.chunks().stored().pin(id));
        }
        pause().await;
    }
    assert_eq!(active_packs(&node).len(), 4);
    let visits = || node.object_layer().stats.hints.visits()[0].1;
    let before = visits();
    node.disk.shards.probes.store(0, Ordering::Relaxed);
    pause().await;
    assert!(node.disk.shards.probes.load(Ordering::Relaxed) < visits() - before);
    drop(pins);
    settle(std::slice::from_ref(&node), &[Tier::Warm]).await;
}

// The search of the disks blocks its thread, which must not stop the heartbeats of the nodes.
#[tokio::test(flavor = "multi_thread")]
async fn erasure_rewrites_the_packs_that_contain_erased_data() {
    let cold = Arc::<MemoryCold>::default();
    let cluster = packing(TestCluster::builder().region("us", 3).partitions(1), &cold)
        .start_with_bucket()
        .await;
    let nodes = cluster.nodes();
    let classes = ["STANDARD", "GLACIER_IR"];
    for class in classes {
        put(
            &nodes[0],
            &format!("erased/{class}"),
            class,
            &content(class, 100_000),
        )
        .await;
        put(&nodes[0], class, class, &content(&class.to_lowercase(), 500_000)).await;
    }
    settle(nodes, &[Tier::Hot, Tier::Cold]).await;
    let is_stored = |class| {
        let needle = content(class, 32);
        let is_in = |object: &Bytes| object.windows(32).any(|window| window == needle);
        nodes.iter().any(|node| node.disk.contains(&needle)) || cold.objects().values().any(is_in)
    };
    assert_eq!(classes.map(is_stored), [true; 2]);

    let started = nodes[0]
        .request_ok("POST /v1/cluster/erasures?namespace=photos&prefix=erased/", "")
        .await
        .json();
    let status = format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    until(async || nodes[0].request_ok(&status, "").await.json()["state"] == "complete").await;
    assert_eq!(classes.map(is_stored), [false; 2]);
    for class in classes {
        assert_readable(&nodes[1], class, &content(&class.to_lowercase(), 500_000)).await;
    }
    cluster.stop().await;
}
