//! Tests, over QUIC, that a node with a hung disk loses its leaderships even though it keeps
//! sending heartbeats.

use std::sync::mpsc;

use atoll_core::model::health::RegionState;
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::{Durability, WriteSet};
use tokio::time::timeout;

use crate::harness::{DEADLINE, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_hung_disk_loses_leadership_and_later_catches_up() {
    let cluster = TestCluster::builder().region("eu", 3).partitions(8).start().await;
    let partition = cluster[0].partition_of("shop", "k");
    let hung = cluster.leader_among(&[0, 1, 2], partition).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != hung).collect();
    let handles = cluster[hung].handles();
    let mut led: Vec<PartitionId> = cluster.config.partitions.ids().collect();
    led.retain(|partition| cluster[hung].leads(*partition));

    // The callback runs on the committer thread, so it blocks all writes until it returns.
    let (unblock, blocked) = mpsc::channel::<()>();
    let hang = move |_| {
        let _ = blocked.recv();
    };
    let committer = cluster[hung].committer();
    committer.submit(WriteSet::new(), Durability::Synced, Box::new(hang));
    for partition in led {
        cluster.leader_among(&others, partition).await;
    }
    cluster[others[0]]
        .request_ok("PUT /v1/data/shop/registers/k", "after")
        .await;
    assert_eq!(handles.health_checker.check().state, RegionState::Unhealthy);
    // The node must find the new leader even though its local Raft group is stalled.
    let local = cluster[hung].id;
    let is_deposed = handles.groups.wait_until(partition, |view| {
        let leader = view.leader.filter(|(leader, _)| *leader != local);
        leader.filter(|_| !view.is_serving)
    });
    timeout(DEADLINE, is_deposed).await.unwrap();

    drop(unblock);
    cluster.converge().await;
    cluster.stop().await;
}
