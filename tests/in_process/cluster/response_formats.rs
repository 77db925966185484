//! The peer responses of release 1.0.0 that have no named type.
//!
//! A response has no type tag, so each request is sent to a real node. The types in this file must
//! never change.

use std::collections::BTreeMap;

use atoll_core::format::packs::PackRequest;
use atoll_core::format::{ChunkRequest, DepartureRequest, LogEnd, PeerRequest};
use atoll_core::model::RequestError;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::Epoch;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::ShardState;
use atoll_core::model::objects::object::ChunkId;
use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, until};

const SIZE: usize = 20_000;

/// Starts a node that has one object of the given storage class.
async fn start(class: &str) -> ClusterNode {
    let tables = "[storage]\npack_after_ms = 500\npack_interval_ms = 500";
    let node = TestCluster::single_node()
        .partitions(2)
        .tables(tables)
        .start_isolated()
        .await;
    node.s3("PUT /photos", &[], "").await.expect(200);
    let body = content("a", SIZE);
    node.s3("PUT /photos/a", &[("x-amz-storage-class", class)], &body)
        .await
        .expect(200);
    node
}

async fn call<T: DeserializeOwned>(node: &ClusterNode, request: PeerRequest) -> T {
    let response: Result<T, RequestError> = node.request_from(node, &request).await;
    response.unwrap()
}

#[tokio::test(start_paused = true)]
async fn chunk_responses_are_unchanged() {
    let node = start("STANDARD").await;
    let ids = node.find_object("a").await.unwrap().chunks();
    let chunks: Vec<Option<Bytes>> = call(&node, PeerRequest::Chunks(ChunkRequest::Get(ids.clone()))).await;
    assert!(chunks == [Some(content("a", SIZE))]);
    let present: Vec<bool> = call(&node, PeerRequest::Chunks(ChunkRequest::Has(ids.clone()))).await;
    assert_eq!(present, [true]);
    for request in [
        ChunkRequest::InUse(ids.clone()),
        ChunkRequest::Referenced(ids.clone()),
    ] {
        assert_eq!(
            call::<Vec<ChunkId>>(&node, PeerRequest::Chunks(request)).await,
            ids
        );
    }
    let page: (Vec<ChunkId>, Option<ChunkId>) =
        call(&node, PeerRequest::Departure(DepartureRequest::Chunks(None))).await;
    assert_eq!(page.0, ids);

    node.disk.chunks.corrupt(&ids[0]);
    let chunks: Vec<Option<Bytes>> = call(&node, PeerRequest::Chunks(ChunkRequest::Get(ids.clone()))).await;
    assert!(chunks[0].is_none());
    let missing = PeerRequest::Chunks(ChunkRequest::Missing(ids.clone()));
    until(async || call::<Vec<ChunkId>>(&node, missing.clone()).await == ids).await;
}

#[tokio::test(start_paused = true)]
async fn shard_responses_are_unchanged() {
    let node = start("STANDARD_IA").await;
    until(async || !node.disk.shards.ids().is_empty()).await;
    let id = node.disk.shards.ids()[0];
    let probe = PeerRequest::Packs(Box::new(PackRequest::ProbeShards(vec![id])));
    assert_eq!(call::<Vec<ShardState>>(&node, probe).await, [ShardState::Present]);
    let read = PeerRequest::Packs(Box::new(PackRequest::ReadShard(id, 0..8)));
    assert_eq!(call::<Bytes>(&node, read).await.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn partition_responses_are_unchanged() {
    let node = start("STANDARD").await;
    let ends: Vec<(PartitionId, LogEnd)> = node.request_from(&node, &PeerRequest::LogEnds).await;
    assert_eq!(ends.len(), 2);
    let request = PeerRequest::Departure(DepartureRequest::Vectors(Epoch(0)));
    let vectors: BTreeMap<PartitionId, VersionVector> = call(&node, request).await;
    assert!(!vectors.is_empty());
    call::<()>(&node, PeerRequest::Departure(DepartureRequest::Epoch(Epoch(0)))).await;
    let request = PeerRequest::Departure(DepartureRequest::Obstacle(node.handles().identity.region));
    assert_eq!(call::<Option<String>>(&node, request).await, None);
}
