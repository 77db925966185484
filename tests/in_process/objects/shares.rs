//! Tests that cold sweeps and maintenance checks are divided among the nodes of a region.

use std::sync::Arc;

use atoll_cluster::rpc::{Rpc as _, calls};
use atoll_core::format::{DurabilityRequest, StripeStep, SurveyRoster};
use atoll_core::model::durability::{Check, Intent};
use atoll_core::model::health::Subject;
use atoll_core::model::objects::{ChunkId, PackId, SlotSet, UnknownKind};
use atoll_node::NodePorts;
use atoll_runtime::env::{ColdStore as _, ColdTier, ShardStore as _};
use atoll_storage::{CatalogSlots, MemoryCold};
use bytes::Bytes;
use futures_util::TryStreamExt as _;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, until};
use crate::objects::packs::put;

fn pack_in(slot: u8, number: u64) -> PackId {
    PackId((u64::from(slot) << 56) + number)
}

/// Starts five nodes with a sharded catalog, and stores four packs of a storage class.
async fn sharded_region(cold: &Arc<MemoryCold>, class: &str) -> TestCluster {
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(cold));
    let storage = "[storage]\npack_after_ms = 200\npack_interval_ms = 300\nunsharded_catalog_rows = 2";
    let builder = TestCluster::builder()
        .region("us", 5)
        .erasure_coding("2+2")
        .partitions(1);
    let builder = builder.tables(storage).ports(move |_, ports| NodePorts {
        cold: Some(tier.clone()),
        ..ports
    });
    let cluster = builder.start_with_bucket().await;
    for key in ["a", "b", "c", "d"] {
        put(&cluster[0], key, class, &content(key, 100_000)).await;
        until(async || {
            cluster
                .nodes()
                .iter()
                .all(|node| node.disk.chunks.ids().is_empty())
        })
        .await;
    }
    let is_sharded = |node: &ClusterNode| CatalogSlots(&*node.disk.store).buffered_rows(1).unwrap() == 0;
    until(async || cluster.nodes().iter().all(is_sharded)).await;
    cluster
}

#[tokio::test]
async fn listing_of_slots_covers_all_catalogs_and_skips_other_slots() {
    let cold = Arc::<MemoryCold>::default();
    let tier = ColdTier::new(Arc::<MemoryCold>::clone(&cold));
    let mut slots = SlotSet::default();
    for slot in [0, 1, 3, 0x9f, 0xff] {
        slots.insert(slot);
    }
    let mut expected = Vec::new();
    for catalog in [PackId(1), PackId(2)] {
        for slot in 0..=u8::MAX {
            for number in 0..20 {
                let path = tier.path(catalog, pack_in(slot, number));
                expected.extend(slots.contains(slot).then(|| path.clone()));
                cold.objects().insert(path, Bytes::new());
            }
        }
    }
    let listed: Vec<String> = tier.list(slots).try_collect().await.unwrap();
    assert_eq!(listed, expected);
    assert!(cold.listed() < 1000, "{} of 10,240", cold.listed());

    cold.mark_unreachable();
    assert!(tier.list(SlotSet::default()).try_next().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for several sweeps in a five-node region"]
async fn each_cold_object_is_swept_by_one_node() {
    let cold = Arc::<MemoryCold>::default();
    let mut cluster = Box::pin(sharded_region(&cold, "GLACIER_IR")).await;
    let listed: Vec<String> = cold.objects().keys().cloned().collect();
    let directory = listed[0].rsplit_once('/').unwrap().0;
    for slot in (0..=u8::MAX).step_by(4) {
        let path = format!("{directory}/{}", pack_in(slot, 1));
        let bytes = content(&path, 100);
        cold.put(&path, vec![(ChunkId::in_default_scope(&bytes), bytes)])
            .await
            .unwrap();
    }
    let held = |node: &ClusterNode| {
        let amounts = node.chunks().quarantine.amounts();
        amounts
            .get(&UnknownKind::ColdObjects)
            .map_or(0, |amount| amount.count)
    };
    until(async || cluster.nodes().iter().map(held).sum::<u64>() == 64).await;
    let shares: Vec<u64> = cluster.nodes().iter().map(held).collect();
    assert!(shares.iter().all(|count| (1..32).contains(count)), "{shares:?}");

    cluster.stop_node("us-5").await;
    until(async || cluster.nodes().iter().map(held).sum::<u64>() == 64).await;
    assert!(cold.objects().len() >= 64 + 4);

    cluster.start_nodes(&["us-5"]).await;
    cold.objects().retain(|path, _| !listed.contains(path));
    until(async || cluster[0].request_ok("GET /v1/cluster/storage", "").await.json()["lost_packs"] == 4)
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a five-node region"]
async fn checks_that_read_copies_are_divided_and_find_a_corrupt_replica() {
    let builder = TestCluster::builder().region("us", 5).partitions(8);
    let mut cluster = builder.start_with_bucket().await;
    for number in 0..24 {
        put(
            &cluster[0],
            &number.to_string(),
            "STANDARD",
            &content("a", 50_000),
        )
        .await;
    }
    until(async || {
        cluster
            .nodes()
            .iter()
            .all(|node| !node.disk.chunks.ids().is_empty())
    })
    .await;
    let target = cluster[4].id;
    let surveyor = Arc::clone(&cluster[0].services().surveyor);
    let check = async |intent: Intent| {
        let check = Check::new(intent, [target].into());
        let (result, reasons) = surveyor.survey(Some(check)).await.unwrap();
        // All objects have the same chunk, which each share counts once.
        assert!(result.findings.tallies[&Subject::Chunks].total > 1);
        reasons.join("; ")
    };
    assert_eq!(check(Intent::Destroy).await, "");

    for number in 0..24 {
        let key = format!("distinct-{number}");
        put(&cluster[0], &key, "STANDARD", &content(&key, 50_000)).await;
    }
    until(async || check(Intent::Destroy).await.is_empty()).await;
    let on_target = cluster[4].disk.chunks.ids();
    for id in &on_target {
        let holder = cluster
            .nodes()
            .iter()
            .find(|node| node.disk.chunks.ids().contains(id));
        holder.unwrap().disk.chunks.corrupt(id);
    }
    let reasons = check(Intent::Destroy).await;
    assert!(reasons.contains("corrupt copy"), "{reasons}");
    until(async || check(Intent::Destroy).await.is_empty()).await;

    cluster.stop_node("us-5").await;
    until(async || {
        let check = Check::new(Intent::Retire, [target].into());
        let (result, reasons) = surveyor.survey(Some(check)).await.unwrap();
        reasons.is_empty() && result.findings.tallies[&Subject::Chunks].total > 25
    })
    .await;
    drop(surveyor);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "shards the catalog of a five-node region"]
async fn divided_check_reads_the_stripes_of_all_slots() {
    let cluster = Box::pin(sharded_region(&Arc::default(), "STANDARD")).await;
    let nodes = cluster.nodes();
    let target = nodes
        .iter()
        .max_by_key(|node| node.disk.shards.ids().len())
        .unwrap();
    let check = Check::new(Intent::Destroy, [target.id].into());
    let reasons = async || {
        nodes[0]
            .services()
            .surveyor
            .survey(Some(check.clone()))
            .await
            .unwrap()
            .1
    };
    for shard in target.disk.shards.ids() {
        until(async || reasons().await.is_empty()).await;
        let others = nodes.iter().filter(|node| node.id != target.id);
        let mut shards = others.flat_map(|node| node.disk.shards.ids().into_iter().map(move |id| (node, id)));
        let (holder, id) = shards.find(|(_, id)| id.pack == shard.pack).unwrap();
        holder.disk.shards.corrupt(id);
        let found = reasons().await.join("; ");
        assert!(
            found.starts_with("1 erasure-coded chunk would depend on a corrupt"),
            "{found}"
        );
    }

    // A share does not count if the catalog has lost a slot since the survey started.
    for last_reset in [None, Some(1)] {
        let request = DurabilityRequest::VerifyStripes(Box::new(StripeStep {
            roster: SurveyRoster::default(),
            slots: SlotSet::default(),
            check: check.clone(),
            last_reset,
            after: None,
        }));
        let response = nodes[1].services().inventory.handle(request).await;
        assert_eq!(
            calls::VerifyStripes::decode(&response).unwrap().is_ok(),
            last_reset.is_none()
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "shards the catalog of a five-node region"]
async fn every_node_detects_lost_stripes_before_deleting_unknown_packs() {
    let cluster = Box::pin(sharded_region(&Arc::default(), "STANDARD")).await;
    let nodes = cluster.nodes();
    let is_listed = async |node: &ClusterNode| {
        Box::pin(node.object_layer().packs.region.is_all_data_listed())
            .await
            .unwrap()
    };
    for node in nodes {
        assert!(is_listed(node).await);
    }
    for node in nodes {
        for id in node.disk.shards.ids() {
            node.disk.shards.remove(id).await.unwrap();
        }
    }
    for node in nodes {
        assert!(!is_listed(node).await);
    }
    cluster.stop().await;
}
