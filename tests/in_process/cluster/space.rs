//! Tests of how the space of deleted objects returns (decision 0100).

use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{ReferenceKey, Referrer};
use atoll_core::format::manifest;
use atoll_core::model::causality::Consistency;
use atoll_core::model::objects::object::{ManifestRef, ObjectBytes};
use atoll_core::model::objects::{Chunk, Tier};
use atoll_core::model::request::Precondition;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use serde_json::Value;
use tokio::time::sleep;

use crate::cluster::quarantine::{start_erasure, wait_for_advice, wait_for_completion};
use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, until};
use crate::objects::packs::{active_packs, packing, put, settle};

const SIZE: usize = 20_000;

/// Starts a node on which the objects `0` to `9` exist only in a pack.
async fn start(grace_ms: u64) -> ClusterNode {
    let tables = format!(
        "[storage]\npack_after_ms = 500\npack_interval_ms = 500\nread_cache_bytes = 0\n\
         [objects]\nlifecycle_day_ms = 1000\ngarbage_grace_ms = {grace_ms}"
    );
    let node = TestCluster::single_node().tables(&tables).start_isolated().await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    for number in 0..10 {
        let headers = [("x-amz-storage-class", "STANDARD_IA")];
        let body = content(&number.to_string(), SIZE);
        node.s3(&format!("PUT /photos/{number}"), &headers, &body)
            .await
            .expect(200);
    }
    settle(std::slice::from_ref(&node), &[Tier::Warm]).await;
    node
}

async fn delete(node: &ClusterNode, keys: &str) {
    for key in keys.chars() {
        node.s3(&format!("DELETE /photos/{key}"), &[], "")
            .await
            .expect(204);
    }
}

async fn status(node: &ClusterNode) -> Value {
    node.request_ok("GET /v1/cluster/storage", "").await.json()
}

fn is_stored(node: &ClusterNode, key: &str) -> bool {
    node.disk.contains(&content(key, 32))
}

#[tokio::test(start_paused = true)]
async fn mass_deletion_is_reported_and_does_not_raise_usage() {
    let node = start(20_000).await;
    let before = active_packs(&node);
    delete(&node, "012345678").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(active_packs(&node), before);
    let report = status(&node).await;
    assert!(
        report["reclaimable_bytes"].as_u64().unwrap() >= 9 * SIZE as u64,
        "{report}"
    );
    assert!(
        (10..=20).contains(&report["reclaimable_in_seconds"].as_u64().unwrap()),
        "{report}"
    );

    sleep(Duration::from_secs(22)).await;
    assert!(!is_stored(&node, "0") && is_stored(&node, "9"));
    assert_eq!(status(&node).await["reclaimable_bytes"], 0);
}

/// Writes an object that consists of the packed chunk of the object `9` and a replica. Returns its
/// chunk list, which no node stores.
async fn put_without_chunk_list(node: &ClusterNode) -> Chunk {
    let packed = node.find_object("9").await.unwrap();
    let mut stored = node.store_object("large", &content("replica", SIZE)).await;
    let (ObjectBytes::Chunks(first), ObjectBytes::Chunks(second)) = (&packed.bytes, &stored.bytes) else {
        panic!("the data is not in chunks");
    };
    let chunk = first[0].id;
    let list = Chunk::new(chunk.scope(), manifest::encode(&[first[0], second[0]]));
    stored.size *= 2;
    stored.bytes = ObjectBytes::Manifests(vec![ManifestRef {
        id: list.id(),
        len: stored.size,
    }]);
    node.put_object("large", &stored, Consistency::LocalQuorum, Precondition::None)
        .await
        .unwrap();
    // Skip the time for which the list may be in transit.
    while node
        .chunks()
        .missing_manifests()
        .await
        .unwrap()
        .lost_owners
        .is_empty()
    {
        node.chunks().quarantine.expire_all();
        tokio::task::yield_now().await;
    }
    list
}

async fn assert_readable_with(node: &ClusterNode, list: Chunk) {
    node.chunks().put(list).await.unwrap();
    let version = node.find_object("large").await.unwrap();
    let read = node.read_object("large", &version, 0..2 * SIZE).await.unwrap();
    assert!(read == [content("9", SIZE), content("replica", SIZE)].concat());
}

#[tokio::test(start_paused = true)]
async fn lost_chunk_list_keeps_chunks_that_a_deleted_object_shared() {
    let node = start(2000).await;
    let list = put_without_chunk_list(&node).await;
    node.s3("PUT /photos/r", &[], &content("replica", SIZE))
        .await
        .expect(200);
    delete(&node, "0123456789r").await;
    sleep(Duration::from_secs(5)).await;
    assert_readable_with(&node, list).await;
}

#[tokio::test]
async fn lost_chunk_list_does_not_stop_repacking_while_a_member_is_down() {
    let builder = TestCluster::builder().region("us", 3).partitions(1);
    let mut cluster = packing(builder, &Arc::default()).start_with_bucket().await;
    put(&cluster[0], "9", "STANDARD_IA", &content("9", SIZE)).await;
    settle(cluster.nodes(), &[Tier::Warm]).await;
    put_without_chunk_list(&cluster[0]).await;
    delete(&cluster[0], "9").await;
    cluster.stop_node("us-3").await;
    until(async || {
        for node in cluster.nodes() {
            node.chunks().quarantine.expire_all();
        }
        active_packs(&cluster[0]).is_empty()
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lost_chunk_list_keeps_unknown_chunks_while_repacking_and_erasures_continue() {
    let node = start(2000).await;
    let list = put_without_chunk_list(&node).await;
    let chunk = node.find_object("9").await.unwrap().chunks()[0];
    delete(&node, "9").await;
    let mut set = WriteSet::new();
    set.delete(
        Family::References,
        &ReferenceKey {
            chunk,
            referrer: Referrer::Unreferenced,
        }
        .encode(),
    );
    node.disk.store.write(&[set], Durability::Synced).unwrap();

    delete(&node, "012345").await;
    until(async || !is_stored(&node, "0")).await;
    let erasure = start_erasure(&node, "6").await;
    wait_for_advice(&node, &erasure, "missing its chunk list").await;
    assert!(!is_stored(&node, "6"));

    assert_readable_with(&node, list).await;
    wait_for_completion(&node, &erasure).await;
}
