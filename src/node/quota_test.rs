//! Tests of the storage bounds that involve several nodes: early chunk collection and Raft logs.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::api::test_client::{TestServer, send};
use crate::model::chunk::ChunkId;
use crate::model::ids::PartitionId;
use crate::model::namespace::NamespaceChange;
use crate::model::request::{Action, Precondition};
use crate::model::session::Consistency;
use crate::node::objects_test_kit::{
    ObjectNode, content, photos, send_with_retry, stop, two_regions, until, version_of,
};
use crate::ports::clock::Clock as _;
use crate::ports::store::Family;
use crate::storage::chunk_sweeps::InDoubt;
use crate::transport::test_cluster::Cluster;

const MIB: usize = 1024 * 1024;

/// Overwrites one object with more data than a node may keep for a quota of 1 MiB.
async fn overwrite(sites: &[ObjectNode], label: &str) -> Bytes {
    let mut body = Bytes::new();
    for round in 0..14 {
        body = content(&format!("{label}{round}"), MIB / 2);
        let site = &sites[round % sites.len()];
        send_with_retry(site, "PUT /photos/k", &[], &body)
            .await
            .expect(200);
    }
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_collection_runs_on_every_node_and_spares_uploads_in_flight() {
    let certificates = Cluster::new("dev");
    let mut sites = two_regions(&certificates).await;
    let change = NamespaceChange {
        quota_bytes: Some(Some(MIB as u64)),
        ..NamespaceChange::default()
    };
    let configured = sites[3].execute(Consistency::LocalQuorum, Action::Configure(change, None));
    configured.await.unwrap();
    let has_quota = |site: &ObjectNode| site.node.region().namespace(&photos()).quota.bytes.is_some();
    until(async || sites.iter().all(has_quota)).await;
    let is_small = |site: &ObjectNode| site.node.context().chunks.stored().usage().bytes < 4 * MIB as u64;

    // Only the first node pins these chunks, and no row refers to them yet.
    let slow = content("slow", MIB / 8);
    let stored = sites[0].store("slow", &slow).await;
    let version = version_of(&stored);
    let holders = async || {
        let has = sites[..3].iter().map(|site| site.has_chunks(&version));
        join_all(has).await
    };
    let before = holders().await;
    let last = overwrite(&sites[1..3], "first").await;
    until(async || sites.iter().all(is_small)).await;
    let after = holders().await;
    assert!(before.iter().zip(after).all(|(before, after)| after || !before));
    let written = sites[0].put("slow", &stored, Consistency::LocalQuorum, Precondition::None);
    assert_eq!(written.await, Ok(true));
    drop(stored);
    for (target, body) in [("GET /photos/k", &last), ("GET /photos/slow", &slow)] {
        until(async || send_with_retry(&sites[3], target, &[], &Bytes::new()).await.body == body).await;
    }

    // Collection continues while a minority of the region and the other region are down.
    stop(sites.split_off(2)).await;
    let last = overwrite(&sites, "second").await;
    until(async || sites.iter().all(is_small)).await;
    assert!(
        send_with_retry(&sites[0], "GET /photos/k", &[], &Bytes::new())
            .await
            .body
            == last
    );
    stop(sites).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_logs_are_truncated_by_size() {
    let certificates = Cluster::new("dev");
    let sites = two_regions(&certificates).await;
    for round in 0..24 {
        let value = content(&round.to_string(), MIB / 2);
        let target = "PUT /v1/data/shop/registers/k";
        while send(&sites[0].node, target, &[], value.clone()).await.status != 204 {
            sleep(Duration::from_millis(20)).await;
        }
    }
    let log_bytes = |site: &ObjectNode| {
        let mut bytes = 0;
        let mut add = |_: &[u8], value: &[u8]| {
            bytes += value.len();
            ControlFlow::Continue(())
        };
        let store = &site.node.context().database.store;
        store.scan(Family::Raft, &[], &[u8::MAX], &mut add).unwrap();
        bytes
    };
    until(async || sites.iter().all(|site| log_bytes(site) < 4 * MIB)).await;
    stop(sites).await;
}

#[tokio::test(start_paused = true)]
async fn chunks_stay_in_use_until_a_write_with_unknown_outcome_can_no_longer_commit() {
    let server = TestServer::start().await;
    let context = server.node.context();
    let [local, remote] = ["us-east", "eu-west"].map(|region| InDoubt {
        chunk: ChunkId::in_default_scope(region.as_bytes()),
        partition: PartitionId(0),
        region: region.parse().unwrap(),
    });
    let deadline = context.clock.tick().plus(Duration::from_secs(10));
    context.chunks.sweeps.add_in_doubt([local, remote], deadline);
    let both = [local.chunk, remote.chunk];
    let in_use = async || server.node.region().in_use_in_region(&both).await.unwrap();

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
