//! Tests of the storage bounds that involve several nodes: early chunk collection and Raft logs.

use std::ops::ControlFlow;
use std::time::Duration;

use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::objects::ChunkId;
use atoll_core::model::request::{Action, Precondition};
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Family, Store as _};
use atoll_storage::InDoubt;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::harness::api_client::{TestServer, send};
use crate::harness::objects::{content, photos, version_of};
use crate::harness::{ClusterNode, TestCluster, until};

const MIB: usize = 1024 * 1024;

/// Overwrites one object with more data than a node may keep for a quota of 1 MiB.
async fn overwrite(sites: &[ClusterNode], label: &str) -> Bytes {
    let mut body = Bytes::new();
    for round in 0..14 {
        body = content(&format!("{label}{round}"), MIB / 2);
        let site = &sites[round % sites.len()];
        site.s3("PUT /photos/k", &[], &body).await.expect(200);
    }
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_collection_runs_on_every_node_and_spares_uploads_in_flight() {
    let mut cluster = TestCluster::two_regions().start_with_bucket().await;
    let change = NamespaceChange {
        quota_bytes: Some(Some(MIB as u64)),
        ..NamespaceChange::default()
    };
    let configured = cluster[3].execute(Consistency::LocalQuorum, Action::Configure(change, None));
    configured.await.unwrap();
    let has_quota = |site: &ClusterNode| site.handles().namespaces.get(&photos()).quota.bytes.is_some();
    until(async || cluster.nodes().iter().all(has_quota)).await;
    let is_small = |site: &ClusterNode| site.chunks().stored().usage().bytes < 4 * MIB as u64;

    // Only the first node pins these chunks, and no row refers to them yet.
    let slow = content("slow", MIB / 8);
    let stored = cluster[0].store_object("slow", &slow).await;
    let version = version_of(&stored);
    let holders = async || {
        let has = cluster.nodes()[..3].iter().map(|site| site.has_chunks(&version));
        join_all(has).await
    };
    let before = holders().await;
    let last = overwrite(&cluster.nodes()[1..3], "first").await;
    until(async || cluster.nodes().iter().all(is_small)).await;
    let after = holders().await;
    assert!(before.iter().zip(after).all(|(before, after)| after || !before));
    let written = cluster[0].put_object("slow", &stored, Consistency::LocalQuorum, Precondition::None);
    assert_eq!(written.await, Ok(true));
    drop(stored);
    for (target, body) in [("GET /photos/k", &last), ("GET /photos/slow", &slow)] {
        until(async || cluster[3].s3(target, &[], "").await.body == body).await;
    }

    // Collection continues while a minority of the region and the other region are down.
    cluster.stop_node("eu-3").await;
    cluster.stop_node("us-1").await;
    let last = overwrite(cluster.nodes(), "second").await;
    until(async || cluster.nodes().iter().all(is_small)).await;
    assert!(cluster[0].s3("GET /photos/k", &[], "").await.body == last);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_logs_are_truncated_by_size() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    for round in 0..24 {
        let value = content(&round.to_string(), MIB / 2);
        let target = "PUT /v1/data/shop/registers/k";
        until(async || send(&cluster[0], target, &[], value.clone()).await.status == 204).await;
    }
    let log_bytes = |site: &ClusterNode| {
        let mut bytes = 0;
        let mut add = |_: &[u8], value: &[u8]| {
            bytes += value.len();
            ControlFlow::Continue(())
        };
        let store = &site.disk.store;
        store.scan(Family::Raft, &[], &[u8::MAX], &mut add).unwrap();
        bytes
    };
    until(async || cluster.nodes().iter().all(|site| log_bytes(site) < 4 * MIB)).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn chunks_stay_in_use_until_a_write_with_unknown_outcome_can_no_longer_commit() {
    let server = TestServer::start().await;
    let handles = server.node.handles();
    let [local, remote] = ["us-east", "eu-west"].map(|region| InDoubt {
        chunk: ChunkId::in_default_scope(region.as_bytes()),
        partition: PartitionId(0),
        region: region.parse().unwrap(),
    });
    let deadline = handles.clock.tick().plus(Duration::from_secs(10));
    handles.chunks.sweeps.add_in_doubt([local, remote], deadline);
    let both = [local.chunk, remote.chunk];
    let replicator = &server.node.object_layer().chunk_replicator;
    let in_use = async || replicator.in_use_in_region(&both).await.unwrap();

    server.advance_peer_watermark(1);
    assert_eq!(in_use().await, both.into());
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        in_use().await,
        [remote.chunk].into(),
        "the other region is partitioned"
    );
    server.advance_peer_watermark(2);
    assert!(in_use().await.is_empty());
}
