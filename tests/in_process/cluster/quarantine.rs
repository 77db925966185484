//! Tests of the quarantine and of the recovery of the pack catalog (decision 0096).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::KeyRange;
use atoll_core::model::objects::{ChunkId, PackId, ShardId, Tier};
use atoll_node::NodePorts;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_runtime::env::{ColdStore as _, ColdTier, ShardStore as _};
use atoll_storage::{MemoryCold, MemoryShards, partition};
use bytes::Bytes;
use tokio::time::sleep;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, until};
use crate::objects::packs::{active_packs, packing, put, settle};

const CLASSES: [&str; 2] = ["STANDARD_IA", "GLACIER_IR"];
const TIERS: [Tier; 2] = [Tier::Warm, Tier::Cold];
/// The length of a day in [`start_node`], which is also the grace period.
const DAY: Duration = Duration::from_secs(4);

fn body(key: &str) -> Bytes {
    content(key, 100_000)
}

/// Stores one warm and one cold object, each named after its class.
async fn fill(nodes: &[ClusterNode]) {
    for class in CLASSES {
        put(&nodes[0], class, class, &body(class)).await;
    }
    settle(nodes, &TIERS).await;
}

async fn start_node(cold: &Arc<MemoryCold>) -> [ClusterNode; 1] {
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(cold));
    let tables = "[storage]\npack_after_ms = 400\npack_interval_ms = 200\nread_cache_bytes = 0\n\
                  [objects]\nlifecycle_day_ms = 4000\ngarbage_grace_ms = 4000";
    let builder = TestCluster::builder()
        .region("us", 1)
        .partitions(1)
        .tables(tables);
    let builder = builder.ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    });
    let node = builder.start_isolated().await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    [node]
}

async fn is_readable(node: &ClusterNode, key: &str) -> bool {
    let version = node.find_object(key).await.unwrap();
    node.read_object(key, &version, 0..100_000)
        .await
        .is_ok_and(|bytes| bytes == body(key))
}

fn clear(node: &ClusterNode, family: Family) {
    let mut set = WriteSet::new();
    set.delete_range(family, &[], &[0xff; 64]);
    node.disk.store.write(&[set], Durability::Synced).unwrap();
}

/// Starts a scan, waits for its end, and returns the kinds of data in quarantine.
async fn scan(node: &ClusterNode, operation: &str) -> Vec<String> {
    node.request(&format!("POST /v1/cluster/storage/{operation}"), &[], "")
        .await
        .expect(202);
    let status = async || node.request_ok("GET /v1/cluster/storage", "").await.json()["quarantine"].clone();
    until(async || status().await["is_scanning"] == false).await;
    let status = status().await;
    assert!(status["error"].is_null(), "{status}");
    let held = status["held"].as_array().unwrap().iter();
    held.map(|held| held["kind"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn catalog_is_rebuilt_from_packs_that_were_written_without_descriptions() {
    let builder = TestCluster::builder().region("us", 3).partitions(1);
    let cluster = packing(builder, &Arc::default()).start_with_bucket().await;
    let nodes = cluster.nodes();
    fill(nodes).await;
    nodes
        .iter()
        .for_each(|node| node.disk.shards.clear_descriptions());
    scan(&nodes[0], "rebuild").await;

    nodes.iter().for_each(|node| clear(node, Family::Packs));
    nodes[2].disk.shards.clear();
    assert!(scan(&nodes[0], "rebuild").await.is_empty());
    for class in CLASSES {
        assert!(is_readable(&nodes[2], class).await, "{class}");
    }
    settle(nodes, &TIERS).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_or_missing_catalog_entries_are_rebuilt_and_delete_nothing() {
    let nodes = start_node(&Arc::default()).await;
    let node = &nodes[0];
    fill(&nodes).await;
    // The tags of the index, the contents, the records and the totals.
    for tag in 1..=4 {
        for is_corrupt in [false, true] {
            let mut set = WriteSet::new();
            let range = KeyRange::from_prefix(vec![tag]);
            partition::scan(&*node.disk.store, Family::Packs, &range, |key, _| {
                if is_corrupt {
                    set.put(Family::Packs, key, b"corrupt");
                } else {
                    set.delete(Family::Packs, key);
                }
                Ok(ControlFlow::Continue(()))
            })
            .unwrap();
            node.disk.store.write(&[set], Durability::Synced).unwrap();
            sleep(DAY / 2).await;
            // The command also repeats a scan that has changed the catalog.
            node.request("POST /v1/cluster/storage/rebuild", &[], "")
                .await
                .expect(202);
            sleep(DAY / 4).await;
            scan(node, "rebuild").await;
            for class in CLASSES {
                assert!(is_readable(node, class).await, "{class}, {tag}, {is_corrupt}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn cold_objects_of_an_unknown_catalog_are_copied_and_never_deleted() {
    let cold = Arc::<MemoryCold>::default();
    let nodes = start_node(&cold).await;
    let node = &nodes[0];
    put(node, "a", "GLACIER_IR", &body("a")).await;
    settle(&nodes, &[Tier::Cold]).await;
    let before = cold.objects().clone();
    clear(node, Family::Packs);
    clear(node, Family::Chunks);
    scan(node, "rebuild").await;
    assert!(is_readable(node, "a").await);
    assert_eq!(scan(node, "purge?force=true").await, ["foreign_objects"]);
    assert!(before.keys().all(|path| cold.objects().contains_key(path)));

    let status = start_erasure(node, "a").await;
    wait_for_advice(node, &status, "delete the directory").await;
    for path in before.keys() {
        cold.remove(path).await.unwrap();
    }
    wait_for_completion(node, &status).await;
}

#[tokio::test(start_paused = true)]
async fn unknown_data_is_kept_for_a_week() {
    let cold = Arc::<MemoryCold>::default();
    let nodes = start_node(&cold).await;
    fill(&nodes).await;
    let shards = Arc::clone(&nodes[0].disk.shards);
    let shard = ShardId {
        pack: PackId(1),
        index: 0,
        revision: 1,
    };
    shards.put(shard, Tier::Hot, body("x"), None).await.unwrap();
    let listed = cold.objects().keys().next().unwrap().clone();
    let path = format!("{}/{}", listed.rsplit_once('/').unwrap().0, PackId(2));
    cold.put(&path, vec![(ChunkId::in_default_scope(&body("x")), body("x"))])
        .await
        .unwrap();
    assert_eq!(scan(&nodes[0], "rebuild").await, ["shards", "cold_objects"]);
    nodes[0]
        .request("POST /v1/cluster/storage/purge", &[], "")
        .await
        .expect(409);

    for (days, is_kept) in [(6, true), (3, false)] {
        sleep(DAY * days).await;
        assert_eq!(shards.ids().contains(&shard), is_kept);
        assert_eq!(cold.objects().contains_key(&path), is_kept);
    }
}

#[tokio::test(start_paused = true)]
async fn pack_outlives_the_grace_period_if_its_rows_vanish_without_a_deletion() {
    let cold = Arc::<MemoryCold>::default();
    let nodes = start_node(&cold).await;
    let node = &nodes[0];
    put(node, "vanished", "STANDARD_IA", &body("vanished")).await;
    settle(&nodes, &[Tier::Warm]).await;
    clear(node, Family::References);
    put(node, "deleted", "GLACIER_IR", &body("deleted")).await;
    settle(&nodes, &[Tier::Cold]).await;
    node.s3("DELETE /photos/deleted", &[], "").await.expect(204);
    sleep(3 * DAY).await;
    assert_eq!(scan(node, "rebuild").await, ["packs"]);
    assert!(cold.objects().is_empty());
    assert!(is_readable(node, "vanished").await);
}

#[tokio::test(start_paused = true)]
async fn deleted_pack_on_a_restored_disk_is_used_only_if_its_successor_is_lost() {
    let cold = Arc::<MemoryCold>::default();
    let nodes = start_node(&cold).await;
    let node = &nodes[0];
    put(node, "a", "STANDARD_IA", &body("a")).await;
    put(node, "large", "STANDARD_IA", &content("large", 500_000)).await;
    settle(&nodes, &[Tier::Warm]).await;
    let snapshot = MemoryShards::default();
    snapshot.copy_from(&node.disk.shards);
    erase(node, "large").await;
    let is_replaced = || {
        snapshot
            .ids()
            .iter()
            .all(|id| !node.disk.shards.ids().contains(id))
    };
    assert!(is_replaced());

    node.disk.shards.copy_from(&snapshot);
    assert!(scan(node, "rebuild").await.is_empty());
    assert!(is_replaced() && is_readable(node, "a").await);
    assert!(!node.disk.contains(&content("large", 32)));
}

#[tokio::test(start_paused = true)]
async fn shard_that_was_rebuilt_after_a_snapshot_replaces_the_listed_shard() {
    let nodes = start_node(&Arc::default()).await;
    let node = &nodes[0];
    fill(&nodes).await;
    let stripe = active_packs(node)
        .into_iter()
        .find_map(|pack| pack.stripe)
        .unwrap();
    let listed = stripe.shards[0].id;
    let bytes = node
        .disk
        .shards
        .read(listed, 0..stripe.shard_bytes)
        .await
        .unwrap();
    node.disk.shards.clear();
    node.disk
        .shards
        .put(
            ShardId {
                revision: 9,
                ..listed
            },
            Tier::Warm,
            bytes,
            None,
        )
        .await
        .unwrap();
    scan(node, "rebuild").await;
    assert!(is_readable(node, "STANDARD_IA").await);
}

#[tokio::test(start_paused = true)]
async fn interrupted_pack_is_deleted_once_its_chunks_are_in_another_pack() {
    let nodes = start_node(&Arc::default()).await;
    fill(&nodes).await;
    let shards = &nodes[0].disk.shards;
    let listed = shards.ids().into_iter().next().unwrap();
    let description = shards.description(listed).await.unwrap();
    let interrupted = ShardId {
        pack: PackId(1),
        ..listed
    };
    shards
        .put(interrupted, Tier::Warm, body("x"), description)
        .await
        .unwrap();
    assert!(scan(&nodes[0], "rebuild").await.is_empty());
    assert!(!shards.ids().contains(&interrupted));
    assert!(is_readable(&nodes[0], "STANDARD_IA").await);
}

/// Starts an erasure and returns the request for its status.
pub(crate) async fn start_erasure(node: &ClusterNode, prefix: &str) -> String {
    let request = format!("POST /v1/cluster/erasures?namespace=photos&prefix={prefix}");
    let started = node.request_ok(&request, "").await.json();
    format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap())
}

pub(crate) async fn wait_for_advice(node: &ClusterNode, status: &str, advice: &str) {
    until(async || {
        node.request_ok(status, "")
            .await
            .json()
            .to_string()
            .contains(advice)
    })
    .await;
}

pub(crate) async fn wait_for_completion(node: &ClusterNode, status: &str) {
    until(async || node.request_ok(status, "").await.json()["state"] == "complete").await;
}

async fn erase(node: &ClusterNode, prefix: &str) {
    let status = start_erasure(node, prefix).await;
    wait_for_completion(node, &status).await;
}

#[tokio::test(start_paused = true)]
async fn erasure_keeps_unknown_data_and_completes_after_a_purge() {
    let nodes = start_node(&Arc::default()).await;
    let node = &nodes[0];
    put(node, "packed", "STANDARD_IA", &body("packed")).await;
    settle(&nodes, &[Tier::Warm]).await;
    clear(node, Family::References);
    node.chunks().put(body("replica").into()).await.unwrap();
    put(node, "secret", "STANDARD", &body("secret")).await;
    let stored = || ["secret", "packed", "replica"].map(|key| node.disk.contains(&content(key, 32)));

    let status = start_erasure(node, "secret").await;
    wait_for_advice(node, &status, "atoll storage delete-quarantined").await;
    assert_eq!(stored(), [false, true, true]);
    scan(node, "purge?force=true").await;
    sleep(DAY).await;
    assert_eq!(stored(), [false; 3]);
    wait_for_completion(node, &status).await;
}

#[tokio::test]
async fn failed_upload_is_released_on_every_holder() {
    let cluster = TestCluster::builder()
        .region("us", 3)
        .partitions(1)
        .start_with_bucket()
        .await;
    let ids = cluster[0].store_object("a", &body("a")).await.bytes.chunks();
    for node in cluster.nodes() {
        until(async || node.chunks().evidence(ids.clone()).await.unwrap()[0].is_released).await;
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn erasure_removes_quarantined_data() {
    let cold = Arc::<MemoryCold>::default();
    let nodes = start_node(&cold).await;
    let node = &nodes[0];
    fill(&nodes).await;
    for class in CLASSES {
        node.s3(&format!("DELETE /photos/{class}"), &[], "")
            .await
            .expect(204);
    }
    clear(node, Family::Packs);
    assert_eq!(scan(node, "rebuild").await, ["shards", "cold_objects"]);
    erase(node, "GLACIER").await;
    assert!(cold.objects().is_empty() && node.disk.shards.ids().is_empty());
}
