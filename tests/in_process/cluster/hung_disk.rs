//! Tests, over QUIC, that a node with a hung disk loses its leaderships even though it keeps
//! sending heartbeats.

use std::sync::mpsc;
use std::time::Duration;

use atoll_core::model::health::RegionState;
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::{Durability, WriteSet};
use tokio::time::timeout;

use crate::harness::{ClusterNode, DEADLINE, TestCluster};

/// Blocks all writes of a node until the returned sender is dropped.
fn hang_disk(node: &ClusterNode) -> mpsc::Sender<()> {
    let (unblock, blocked) = mpsc::channel();
    // The callback runs on the committer thread.
    let hang = move |_| {
        let _ = blocked.recv();
    };
    let committer = node.committer();
    committer.submit(WriteSet::new(), Durability::Synced, Box::new(hang));
    unblock
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_hung_disk_loses_leadership_and_later_catches_up() {
    let cluster = TestCluster::builder().region("eu", 3).partitions(8).start().await;
    let partition = cluster[0].partition_of("shop", "k");
    let hung = cluster.leader_among(&[0, 1, 2], partition).await;
    let others: Vec<usize> = (0..3).filter(|index| *index != hung).collect();
    let handles = cluster[hung].handles();
    let mut led: Vec<PartitionId> = cluster.config.partitions.ids().collect();
    led.retain(|partition| cluster[hung].leads(*partition));

    let unblock = hang_disk(&cluster[hung]);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn restored_majority_waits_for_a_slow_node_that_has_the_committed_entries() {
    let mut cluster = TestCluster::builder().region("eu", 3).partitions(1).start().await;
    cluster.assert_writes_replicate("before").await;
    let restored = ["eu-1", "eu-2"];
    let snapshots = restored.map(|name| cluster.disk(name).snapshot());
    cluster[2].write("PUT /v1/data/shop/registers/k", "v").await;
    cluster.converge().await;
    for (name, snapshot) in restored.into_iter().zip(snapshots) {
        cluster.stop_node(name).await;
        cluster.replace_disk(name, snapshot);
    }

    let unblock = hang_disk(cluster.node("eu-3"));
    cluster.start_nodes(&restored).await;
    let election = cluster.leader_among(&[0, 1], PartitionId(0));
    let elected = timeout(Duration::from_secs(20), election).await;
    drop(unblock);
    assert!(elected.is_err(), "a node without the committed write was elected");
    cluster[0].wait_for_value("/v1/data/shop/registers/k", "v").await;
    cluster.converge().await;
    cluster.stop().await;
}
