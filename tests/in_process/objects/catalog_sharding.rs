//! Tests that the pack catalog is divided among the nodes of a growing region.

use atoll_core::format::keys::packs as keys;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::CatalogSlots;

use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};
use crate::objects::packs::put;

const OBJECTS: u64 = 60;
const OBJECT_BYTES: usize = 20_000;
const OWNERS: u64 = 4;

fn region(nodes: usize) -> ClusterBuilder {
    let storage = "[storage]\npack_after_ms = 200\npack_interval_ms = 500\nrepair_after_ms = 500\n\
                   unsharded_catalog_rows = 10";
    TestCluster::builder()
        .region("us", nodes)
        .erasure_coding("2+1")
        .partitions(1)
        .tables(storage)
}

fn slots(node: &ClusterNode) -> CatalogSlots<'_> {
    CatalogSlots(&*node.disk.store)
}

/// Counts the index entries on a node's disk.
fn index_rows(node: &ClusterNode) -> u64 {
    let view = node.disk.store.view().unwrap();
    let end = keys::slot_range(u8::MAX).to;
    let rows = view.page(Family::Packs, &[], &end, usize::MAX).unwrap().entries;
    rows.iter()
        .filter(|(key, _)| keys::decode_chunk(keys::without_slot(key)).is_ok())
        .count() as u64
}

async fn upload(cluster: &TestCluster) {
    for key in (0..OBJECTS).map(|number| number.to_string()) {
        put(&cluster[0], &key, "STANDARD", &content(&key, OBJECT_BYTES)).await;
    }
    until(async || {
        cluster
            .nodes()
            .iter()
            .all(|node| node.disk.chunks.ids().is_empty())
    })
    .await;
}

/// Waits until the running nodes have exactly the intended number of copies of the index.
async fn settle(cluster: &TestCluster) {
    let has_only_slots =
        |node: &ClusterNode| slots(node).buffered_rows(1).unwrap() == 0 && index_rows(node) > 0;
    until(async || {
        let nodes = cluster.nodes();
        nodes.iter().all(has_only_slots) && nodes.iter().map(index_rows).sum::<u64>() == OWNERS * OBJECTS
    })
    .await;
}

async fn assert_readable(node: &ClusterNode) {
    for key in (0..OBJECTS).map(|number| number.to_string()) {
        let version = node.find_object(&key).await.unwrap();
        let bytes = node.read_object(&key, &version, 0..OBJECT_BYTES).await.unwrap();
        assert!(bytes == content(&key, OBJECT_BYTES));
    }
}

fn wipe_slots(node: &ClusterNode) {
    let mut set = WriteSet::new();
    set.delete_range(
        Family::Packs,
        &keys::slot_range(0).from,
        &keys::slot_range(u8::MAX).to,
    );
    node.disk.store.write(&[set], Durability::Synced).unwrap();
}

/// <https://github.com/citusdata/citus/issues/1986>
/// <https://github.com/influxdata/influxdb/issues/5881>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "adds six nodes to a region"]
async fn growth_from_three_to_nine_nodes_divides_the_catalog() {
    let founders = ["us-1", "us-2", "us-3"];
    let mut cluster = region(9).prepare();
    cluster.config = region(3).config();
    cluster.start_nodes(&founders).await;
    cluster.create_bucket().await;
    upload(&cluster).await;
    assert!(cluster.nodes().iter().all(|node| index_rows(node) == OBJECTS));

    cluster.config = region(9).config();
    for name in founders {
        cluster.stop_node(name).await;
        cluster.start_nodes(&[name]).await;
    }
    for number in 4..=9 {
        cluster
            .add_node(&format!("us-{number}"), async |cluster: &TestCluster| {
                assert_readable(&cluster[0]).await;
            })
            .await;
    }
    assert_readable(&cluster[0]).await;
    settle(&cluster).await;
    let shares: Vec<u64> = cluster.nodes().iter().map(index_rows).collect();
    assert!(shares.iter().all(|rows| *rows <= OBJECTS * 2 / 3), "{shares:?}");

    cluster.stop_node("us-2").await;
    assert_readable(cluster.node("us-9")).await;
    settle(&cluster).await;
    cluster.stop().await;
}

/// <https://github.com/seaweedfs/seaweedfs/pull/9596>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for several repairs in a five-node region"]
async fn lost_slots_are_copied_or_rebuilt_and_a_leaving_node_hands_over_its_slots() {
    let mut cluster = region(5).start_with_bucket().await;
    upload(&cluster).await;
    settle(&cluster).await;

    cluster.nodes()[..3].iter().for_each(wipe_slots);
    assert_readable(&cluster[0]).await;
    settle(&cluster).await;
    assert!(slots(&cluster[0]).state().unwrap().unwrap().resets.is_empty());

    cluster.nodes().iter().for_each(wipe_slots);
    settle(&cluster).await;
    assert_readable(&cluster[0]).await;

    let leaving = cluster.node("us-5").id;
    cluster[0].write("POST /v1/cluster/nodes/us-5/remove", "").await;
    until(async || !slots(&cluster[0]).depends_on(leaving).unwrap()).await;
    assert!(
        cluster.nodes()[..4]
            .iter()
            .all(|node| index_rows(node) >= OBJECTS)
    );
    cluster.stop_node("us-4").await;
    assert_readable(&cluster[0]).await;
    cluster.stop().await;
}
