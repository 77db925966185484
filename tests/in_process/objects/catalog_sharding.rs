//! Tests that the pack catalog is divided among the nodes of a growing region.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{ChunkQueue, packs as keys};
use atoll_core::model::objects::ChunkId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_node::NodePorts;
use atoll_runtime::env::ColdTier;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{CatalogSlots, MemoryCold};
use futures_util::future::join_all;

use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, check, until, wait_until};
use crate::objects::durability::{survey, verdict};
use crate::objects::packs::put;

const OBJECTS: u64 = 60;
const OBJECT_BYTES: usize = 20_000;
const OWNERS: u64 = 4;
const BUFFERED_ROWS_MAX: u64 = 500_000;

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
    index_rows_from(node, &[])
}

fn index_rows_from(node: &ClusterNode, from: &[u8]) -> u64 {
    let view = node.disk.store.view().unwrap();
    let end = keys::slot_range(u8::MAX).to;
    let rows = view.page(Family::Packs, from, &end, usize::MAX).unwrap().entries;
    rows.iter()
        .filter(|(key, _)| keys::decode_chunk(keys::without_slot(key)).is_ok())
        .count() as u64
}

async fn upload(cluster: &TestCluster) {
    upload_from(cluster, 0).await;
}

async fn upload_from(cluster: &TestCluster, first: u64) {
    let names: Vec<String> = (first..OBJECTS).map(|number| number.to_string()).collect();
    // Concurrent uploads share packs, so that a slow machine does not have more packs to rebuild.
    for batch in names.chunks(20) {
        let uploads = batch.iter().map(|key| async move {
            put(&cluster[0], key, "STANDARD", &content(key, OBJECT_BYTES)).await;
        });
        join_all(uploads).await;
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
    wipe(node, &(0..=u8::MAX));
}

fn wipe(node: &ClusterNode, slots: &RangeInclusive<u8>) {
    let mut set = WriteSet::new();
    set.delete_range(
        Family::Packs,
        &keys::slot_range(*slots.start()).from,
        &keys::slot_range(*slots.end()).to,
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

async fn is_rebuilding(node: &ClusterNode) -> bool {
    node.request_ok("GET /v1/cluster/nodes", "").await.json()["rebuilding"] == true
}

async fn read_error(node: &ClusterNode, key: &str) -> String {
    let version = node.find_object(key).await.unwrap();
    let read = node.read_object(key, &version, 0..OBJECT_BYTES).await;
    read.map(drop).unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "rebuilds the catalog of a five-node region"]
async fn chunks_are_reported_as_lost_only_after_their_slots_are_rebuilt() {
    let cold = Arc::new(MemoryCold::default());
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(&cold));
    let builder = region(5).ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    });
    let cluster = builder.start_with_bucket().await;
    let node = &cluster[0];
    put(node, "0", "GLACIER_IR", &content("0", OBJECT_BYTES)).await;
    upload_from(&cluster, 1).await;
    settle(&cluster).await;

    // The rebuild cannot finish without the cold store.
    cold.mark_unreachable();
    cluster.nodes().iter().for_each(wipe_slots);
    until(async || slots(node).state().unwrap().unwrap().is_rebuilding).await;
    wait_until("only the cold object is unavailable", async || {
        let found = survey(node).await;
        assert_eq!(found["durability"]["state"], "unavailable", "{found}");
        check(found["objects"].as_array().unwrap().len() == 1, found)
    })
    .await;
    let error = read_error(node, "0").await;
    assert!(error.contains("being rebuilt"), "{error}");
    assert_eq!(verdict(node, "stop", "us-2").await["safe"], false);

    cold.clear_unreachable();
    until(async || !slots(node).is_rebuilding().unwrap()).await;
    assert_readable(node).await;
    settle(&cluster).await;

    cold.objects().clear();
    cluster.nodes().iter().for_each(wipe_slots);
    until(async || survey(node).await["durability"]["state"] == "lost").await;
    assert_eq!(survey(node).await["objects"].as_array().unwrap().len(), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restarts a five-node region"]
async fn last_copy_of_a_slot_is_protected_and_its_loss_affects_no_other_slot() {
    let mut cluster = region(5).start_with_bucket().await;
    upload(&cluster).await;
    settle(&cluster).await;
    let assigned = slots(&cluster[0]).all_owners().unwrap();
    // Prevents the repair of the slot.
    cluster.config.storage.pack_interval = Duration::from_secs(3600);
    cluster.config.storage.repair_after = Duration::from_secs(3600);
    let names = ["us-1", "us-2", "us-3", "us-4", "us-5"];
    for name in names {
        cluster.stop_node(name).await;
    }
    cluster.start_nodes(&names).await;
    let node = &cluster[0];
    until(async || !is_rebuilding(node).await).await;
    // The slots of the first stopped node may have started to move, and must return without delay.
    until(async || slots(node).all_owners().unwrap() == assigned).await;

    let mut chunks = Vec::<ChunkId>::new();
    for number in 0..OBJECTS {
        chunks.extend(node.find_object(&number.to_string()).await.unwrap().chunks());
    }
    let slot_of = |id: &ChunkId| keys::slot_of(&keys::chunk(id)).unwrap();
    let has_pack = |slot| {
        let mut shards = cluster.nodes().iter().flat_map(|node| node.disk.shards.ids());
        shards.any(|id| keys::slot_of(&keys::pack(id.pack)) == Some(slot))
    };
    let number = chunks.iter().position(|id| !has_pack(slot_of(id))).unwrap();
    let slot = slot_of(&chunks[number]);
    let affected = chunks.iter().filter(|id| slot_of(id) == slot).count();
    let owners = slots(node).owners(slot).unwrap();
    let last = owners[3].as_str();
    until(async || verdict(node, "stop", last).await["safe"] == true).await;
    for (owner, remaining) in owners.iter().zip([3, 2, 1, 0]) {
        wipe(cluster.node(owner.as_str()), &(slot..=slot));
        for (action, needed) in [("stop", 2), ("destroy", 3)] {
            let reasons = verdict(node, action, last).await["reasons"].to_string();
            assert_eq!(
                reasons.contains("1 slots"),
                remaining < needed,
                "{action}: {reasons}"
            );
        }
        assert!(is_rebuilding(node).await);
        // The CLI waits for this count after a membership change.
        let found = survey(node).await;
        let kinds = found["durability"]["data"].as_array().unwrap();
        assert!(kinds.iter().any(|data| data["rebuilding"] == 1), "{found}");
    }

    let found = survey(node).await;
    assert_eq!(found["durability"]["state"], "unavailable", "{found}");
    assert_eq!(found["objects"].as_array().unwrap().len(), affected);
    let to_pull = node.chunks().missing_after(None).await.unwrap();
    assert_eq!(to_pull.ids.len(), affected);
    let error = read_error(node, &number.to_string()).await;
    assert!(error.contains("no reachable node has catalog slot"), "{error}");

    // The queue of changed chunks must not grow for as long as the slot is unreadable.
    let queues = &node.chunks().queues;
    queues.push(ChunkQueue::Packs, &chunks).await.unwrap();
    until(async || queues.page(ChunkQueue::Packs, None).await.unwrap().ids.is_empty()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "fills the catalog's buffer in a five-node region"]
async fn full_buffer_pauses_packing_and_removal_waits_for_slots() {
    let mut cluster = region(5).prepare();
    cluster.config.storage.repair_after = Duration::from_secs(3600);
    cluster
        .start_nodes(&["us-1", "us-2", "us-3", "us-4", "us-5"])
        .await;
    cluster.create_bucket().await;
    upload(&cluster).await;
    settle(&cluster).await;
    let dead = cluster.node("us-5").id;
    cluster.stop_node("us-5").await;

    let listed = cluster[0].chunks().list_with_packs(None).await.unwrap().ids;

    // The tombstones precede all index entries. A write blocks the store, so each write is small.
    let prefix = [keys::sharded_range().from, vec![0; ChunkId::BYTES - 8]].concat();
    for page in 0..BUFFERED_ROWS_MAX / 1000 {
        let mut sets = [WriteSet::new()];
        for number in page * 1000..(page + 1) * 1000 {
            sets[0].put(
                Family::Packs,
                &[&prefix[..], &number.to_be_bytes()].concat(),
                keys::TOMBSTONE,
            );
        }
        for node in cluster.nodes() {
            node.disk.store.write(&sets, Durability::Synced).unwrap();
        }
    }
    let node = &cluster[cluster.leader_among(&[0, 1, 2, 3], SYSTEM_PARTITION).await];
    assert_eq!(node.chunks().list_with_packs(None).await.unwrap().ids, listed);
    let count_shards = || {
        cluster
            .nodes()
            .iter()
            .map(|node| node.disk.shards.ids().len())
            .sum::<usize>()
    };
    let shards = count_shards();
    put(node, "new", "STANDARD", &content("new", OBJECT_BYTES)).await;
    until(async || {
        let workers = node.request_ok("GET /v1/cluster/workers", "").await.json();
        workers.to_string().contains("packing is paused")
    })
    .await;
    assert_eq!(count_shards(), shards);

    node.write("POST /v1/cluster/nodes/us-5/remove?force=true", "")
        .await;
    until(async || {
        let found = node.request_ok("GET /v1/cluster/nodes", "").await.json();
        let is_member = node
            .services()
            .inventory
            .raft
            .as_ref()
            .unwrap()
            .router
            .region_nodes()
            .contains(&dead);
        !is_member && found["rebuilding"] == false
    })
    .await;
    for node in cluster.nodes() {
        assert!(index_rows_from(node, &keys::slot_range(0).from) >= OBJECTS);
    }
    // The deadline applies to each tenth of the buffer.
    for tenth in 1..=10 {
        let number = BUFFERED_ROWS_MAX * tenth / 10 - 1;
        let key = [&prefix[..], &number.to_be_bytes()].concat();
        until(async || !slots(node).has_tombstone(&key).unwrap()).await;
    }
    until(async || node.disk.chunks.ids().is_empty()).await;
    assert_readable(node).await;
    cluster.stop().await;
}
