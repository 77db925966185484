//! Tests of erasures and departures in a region whose pack catalog is sharded.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::tables::iam::PENDING_ERASURES;
use atoll_core::format::keys::{KeyRange, packs as pack_keys};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, PackId, SlotSet, weighted_score};
use atoll_core::model::services::{ErasurePart, Stage};
use atoll_node::NodePorts;
use atoll_runtime::env::ColdTier;
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{CatalogSlots, MemoryCold};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};
use crate::objects::packs::put;

const OBJECT_BYTES: usize = 20_000;
const CLASSES: [&str; 2] = ["STANDARD", "GLACIER_IR"];
const STORAGE: &str = "[storage]\npack_after_ms = 200\npack_interval_ms = 500\nrepair_after_ms = 500\n\
                       unsharded_catalog_rows = 10";

fn keys(prefix: &str, class: &str) -> Vec<String> {
    (0..6)
        .map(|number| format!("{prefix}/{class}/{number}"))
        .collect()
}

async fn upload(node: &ClusterNode, class: &str) {
    for key in [keys("erased", class), keys("kept", class)].concat() {
        put(node, &key, class, &content(&key, OBJECT_BYTES)).await;
    }
}

async fn assert_kept(node: &ClusterNode, class: &str) {
    for key in keys("kept", class) {
        let version = node.find_object(&key).await.unwrap();
        let bytes = node.read_object(&key, &version, 0..OBJECT_BYTES).await.unwrap();
        assert!(bytes == content(&key, OBJECT_BYTES));
    }
}

fn slots(node: &ClusterNode) -> CatalogSlots<'_> {
    CatalogSlots(&*node.disk.store)
}

/// Waits until all chunks are packed, and all rows of the catalog are in slots.
async fn settle(nodes: &[ClusterNode]) {
    wait_until("all chunks are packed and their rows are in slots", async || {
        let mut replicas = Vec::new();
        for node in nodes {
            // A node that does not hold a chunk's row keeps its replica for the garbage grace period.
            let stored = node.disk.chunks.ids().into_iter().collect();
            let referenced = node.chunks().referenced(stored).await.unwrap();
            replicas.push(referenced.len());
        }
        let has_buffer = |node: &ClusterNode| slots(node).buffered_rows(1).unwrap() > 0;
        let is_buffered = nodes.iter().any(has_buffer);
        let is_settled = !is_buffered && replicas.iter().all(|count| *count == 0);
        check(
            is_settled,
            format!("replicas: {replicas:?}, buffered rows: {is_buffered}"),
        )
    })
    .await;
    assert!(slots(&nodes[0]).is_sharded().unwrap());
}

/// Returns the slots that each node has covered for the pending erasure.
fn covered(node: &ClusterNode) -> BTreeMap<NodeId, SlotSet> {
    let parts = PENDING_ERASURES.all(&*node.disk.store).unwrap();
    let reports = parts.into_iter().filter_map(|(_, part)| match part {
        ErasurePart::Slots(node, report) if !report.covered.is_empty() => Some((node, report.covered)),
        _ => None,
    });
    reports.collect()
}

/// Returns the slot of each cold object that has erased data.
fn erased_cold_slots(cold: &MemoryCold) -> Vec<u8> {
    let needles: Vec<Bytes> = keys("erased", "GLACIER_IR")
        .iter()
        .map(|key| content(key, 32))
        .collect();
    let mut objects = cold.objects().clone();
    objects.retain(|_, object| {
        needles
            .iter()
            .any(|needle| object.windows(32).any(|window| window == &needle[..]))
    });
    let names = objects.keys().map(|path| path.rsplit('/').next().unwrap());
    names.map(|name| PackId::parse(name).unwrap().bucket()).collect()
}

fn has_erased_data(node: &ClusterNode) -> bool {
    let erased = CLASSES.map(|class| keys("erased", class)).concat();
    erased.iter().any(|key| node.disk.contains(&content(key, 32)))
}

fn finished_nodes(node: &ClusterNode) -> usize {
    let parts = PENDING_ERASURES.all(&*node.disk.store).unwrap().into_iter();
    parts
        .filter(
            |(_, part)| matches!(part, ErasurePart::Node(_, progress) if progress.stage == Stage::Compacted),
        )
        .count()
}

async fn chunks_to_erase(node: &ClusterNode) -> Vec<ChunkId> {
    let mut chunks = Vec::<ChunkId>::new();
    for key in keys("erased", "STANDARD") {
        chunks.extend(node.find_object(&key).await.unwrap().chunks());
    }
    chunks
}

/// Asserts that no catalog and no Raft log contains the hash of one of `chunks`.
fn assert_no_hashes(cluster: &TestCluster, chunks: &[ChunkId]) {
    let ids: Vec<_> = chunks.iter().map(pack_keys::chunk).collect();
    let has_hash = |bytes: &[u8]| {
        bytes
            .windows(16)
            .any(|window| ids.iter().any(|id| id.ends_with(window)))
    };
    for node in cluster.nodes() {
        let view = node.disk.store.view().unwrap();
        for family in [Family::Packs, Family::Raft] {
            for (key, value) in view.page(family, &[], &[0xff; 64], usize::MAX).unwrap().entries {
                assert!(
                    !has_hash(&key) && !has_hash(&value),
                    "{}: {family:?} {key:?}",
                    node.id
                );
            }
        }
    }
}

fn delete_catalog_rows(nodes: &[ClusterNode], range: &KeyRange) {
    for node in nodes {
        let mut set = WriteSet::new();
        set.delete_range(Family::Packs, &range.from, &range.to);
        node.disk.store.write(&[set], Durability::Synced).unwrap();
    }
}

/// Returns the node that scans a slot while all of its owners are reachable.
fn scanner(node: &ClusterNode, slot: u8) -> NodeId {
    let score = |owner: &NodeId| weighted_score(u64::from(slot) << 56, owner.as_str().as_bytes(), 1);
    let owners = slots(node).owners(slot).unwrap().into_iter();
    owners.max_by(|a, b| score(a).total_cmp(&score(b))).unwrap()
}

async fn wait_for_text(node: &ClusterNode, request: &str, text: &str) {
    wait_until(text, async || {
        let status = node.request_ok(request, "").await.json().to_string();
        check(status.contains(text), status)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restarts a node of a five-node region twice"]
async fn erasure_covers_a_slot_that_moves_after_the_other_nodes_have_scanned() {
    let cold = Arc::<MemoryCold>::default();
    let next_store = Arc::new(Mutex::new(Arc::clone(&cold)));
    let store = Arc::clone(&next_store);
    let builder = TestCluster::builder()
        .region("us", 5)
        .partitions(1)
        .tables(STORAGE);
    let builder = builder.ports(move |_, ports| NodePorts {
        cold: Some(ColdTier::new(Arc::<MemoryCold>::clone(&store.lock()))),
        ..ports
    });
    let mut cluster = builder.start_with_bucket().await;
    for class in CLASSES {
        upload(&cluster[0], class).await;
    }
    settle(cluster.nodes()).await;
    assert!(cluster.nodes().iter().any(has_erased_data));
    let erased = chunks_to_erase(&cluster[0]).await;

    // Without the cold store, one node cannot finish its share.
    let slot = erased_cold_slots(&cold)[0];
    let stuck = scanner(&cluster[0], slot);
    let is_owner = |node: &ClusterNode| slots(node).owners(slot).unwrap().contains(&stuck);
    *next_store.lock() = Arc::default();
    next_store.lock().mark_unreachable();
    cluster.stop_node(stuck.as_str()).await;
    until(async || !cluster.nodes().iter().any(is_owner)).await;
    cluster.start_nodes(&[stuck.as_str()]).await;
    until(async || {
        let mut nodes = cluster.nodes().iter();
        nodes.all(|node| {
            is_owner(node)
                && slots(node)
                    .all_owners()
                    .unwrap()
                    .iter()
                    .all(|owners| owners.len() == 4)
        })
    })
    .await;
    let request = "POST /v1/cluster/erasures?namespace=photos&prefix=erased/";
    let started = cluster[0].request_ok(request, "").await.json();
    let status = format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    until(async || covered(&cluster[0]).len() == 4).await;
    for share in covered(&cluster[0]).into_values() {
        assert!(
            share.slots().count() < 256 / 3 && !share.contains(slot),
            "{share:?}"
        );
    }
    assert!(erased_cold_slots(&cold).contains(&slot));
    until(async || {
        let mut parts = PENDING_ERASURES.all(&*cluster[0].disk.store).unwrap().into_iter();
        parts.any(
            |(_, part)| matches!(part, ErasurePart::Slots(node, report) if node == stuck && report.pass != 0),
        )
    })
    .await;

    cluster.stop_node(stuck.as_str()).await;
    until(async || !cluster.nodes().iter().any(is_owner)).await;
    wait_until("the other nodes have finished", async || {
        let status = cluster[0].request_ok(&status, "").await.json();
        assert_ne!(status["state"], "complete");
        // The status also has the last report of the stopped node, which can name any step.
        let text = status.to_string();
        let count_running = |step: &str| {
            let reports_step = |node: &&ClusterNode| text.contains(&format!("node {}: {step}", node.id));
            cluster.nodes().iter().filter(reports_step).count()
        };
        let unfinished = count_running("");
        let truncating = count_running("truncating the Raft log");
        // The leader keeps the Raft entries that the stopped node needs.
        check(unfinished == truncating && truncating <= 1, status)
    })
    .await;
    assert!(erased_cold_slots(&cold).is_empty());
    assert!(!cluster.nodes().iter().any(has_erased_data));

    // The restarted node may have adopted a pack, so the finished nodes must compact again.
    assert!(finished_nodes(&cluster[0]) >= 3);
    *next_store.lock() = Arc::clone(&cold);
    cold.mark_unreachable();
    cluster.start_nodes(&[stuck.as_str()]).await;
    until(async || finished_nodes(&cluster[0]) == 0).await;
    cold.clear_unreachable();
    wait_for_text(&cluster[0], &status, r#""state":"complete""#).await;
    assert_no_hashes(&cluster, &erased);
    assert!(!cluster.nodes().iter().any(has_erased_data));
    for class in CLASSES {
        assert_kept(&cluster[0], class).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "decommissions a five-node region"]
async fn departure_waits_for_packed_chunks_while_slots_move() {
    let builder = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 5);
    let mut cluster = builder.partitions(2).tables(STORAGE).start_with_bucket().await;
    cluster.disk("eu-1").chunks.mark_full();
    upload(cluster.node("us-1"), "STANDARD").await;
    settle(cluster.nodes_of("us")).await;
    let status = "GET /v1/cluster/regions/us";
    cluster[0]
        .write("POST /v1/cluster/regions/us/decommission", "")
        .await;
    wait_for_text(&cluster[0], status, "eu has yet to fetch").await;
    // Each node checks only the chunks of its partitions, and its unreferenced replicas.
    let count_replicas = |node: &ClusterNode| node.disk.chunks.ids().len();
    let mut checked: usize = cluster.nodes_of("us").iter().map(count_replicas).sum();
    for key in [keys("erased", "STANDARD"), keys("kept", "STANDARD")].concat() {
        let partition = cluster[0].partition_of("photos", &key);
        checked += cluster
            .nodes_of("us")
            .iter()
            .filter(|node| node.holds(partition))
            .count();
    }
    wait_for_text(&cluster[0], status, &format!("({checked} checked)")).await;

    let stopped = cluster.node("us-5").id;
    cluster.stop_node("us-5").await;
    until(async || slots(cluster.node("us-1")).owned_by(stopped).unwrap().is_empty()).await;
    wait_for_text(&cluster[0], status, "eu has yet to fetch").await;

    cluster.disk("eu-1").chunks.clear_full();
    wait_for_text(&cluster[0], status, r#""state":"removed""#).await;
    assert_eq!(cluster.disk("eu-1").chunks.ids().len(), 12);
    assert_kept(cluster.node("eu-1"), "STANDARD").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "rebuilds a catalog, and waits for an erasure"]
async fn erasure_removes_the_hashes_in_adopted_packs_and_in_rolled_back_slots() {
    let builder = TestCluster::builder().region("us", 3).erasure_coding("2+1");
    let cluster = builder.partitions(2).tables(STORAGE).start_with_bucket().await;
    let node = &cluster[0];
    upload(node, "STANDARD").await;
    until(async || {
        cluster
            .nodes()
            .iter()
            .all(|node| node.disk.chunks.ids().is_empty())
    })
    .await;
    let erased = chunks_to_erase(node).await;
    delete_catalog_rows(cluster.nodes(), &pack_keys::full_range());
    node.request("POST /v1/cluster/storage/rebuild", &[], "")
        .await
        .expect(202);
    until(async || node.chunks().list_with_packs(None).await.unwrap().ids.len() == 12).await;
    let mut set = WriteSet::new();
    set.put(
        Family::Packs,
        &pack_keys::in_slot(7, &pack_keys::chunk(&erased[0])),
        pack_keys::TOMBSTONE,
    );
    node.disk.store.write(&[set], Durability::Synced).unwrap();

    let request = "POST /v1/cluster/erasures?namespace=photos&prefix=erased/";
    let started = node.request_ok(request, "").await.json();
    let status = format!("GET /v1/cluster/erasures/{}", started["id"].as_str().unwrap());
    // The adoption requires a common pass, although the catalog is not sharded.
    until(async || !covered(node).is_empty()).await;
    wait_for_text(node, &status, r#""state":"complete""#).await;
    assert_no_hashes(&cluster, &erased);
    assert_kept(node, "STANDARD").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "rebuilds the catalog of a five-node region"]
async fn pulls_continue_while_the_source_cannot_locate_some_chunks() {
    let cold = Arc::<MemoryCold>::default();
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(&cold));
    let builder = TestCluster::builder().region("eu", 1).region("us", 5);
    let builder = builder.ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    });
    let mut cluster = builder.partitions(1).tables(STORAGE).start_with_bucket().await;
    cluster.stop_node("eu-1").await;
    for class in CLASSES {
        upload(cluster.node("us-1"), class).await;
    }
    settle(cluster.nodes_of("us")).await;

    // The rebuild cannot restore the rows of the cold chunks.
    cold.mark_unreachable();
    let all_slots = KeyRange {
        from: pack_keys::slot_range(0).from,
        to: pack_keys::slot_range(u8::MAX).to,
    };
    delete_catalog_rows(cluster.nodes_of("us"), &all_slots);
    until(async || slots(cluster.node("us-1")).is_rebuilding().unwrap()).await;
    cluster.start_nodes(&["eu-1"]).await;
    until(async || cluster.disk("eu-1").chunks.ids().len() >= 12).await;
    assert!(slots(cluster.node("us-1")).is_rebuilding().unwrap());
    cluster.stop().await;
}
