//! Tests that a slow or failed partition does not stall the other partitions of its group.

use atoll_core::format::keys::staging;
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::partitions::repair::RowSelection;
use atoll_core::model::partitions::{ResyncStep, SYSTEM_PARTITION};
use atoll_replication::partition::{Maintenance, PartitionHandle, PartitionMessage};
use atoll_runtime::env::link_conformance::within;
use atoll_runtime::env::store::Family;
use atoll_storage::partition::{SnapshotSource, highest_log_id};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{FAULTY, GROUP, assert_value, region_with_short_logs, settle, write, write_all};
use crate::harness::{Access, ClusterNode, TestCluster, until};

/// Starts three nodes, and returns the index of the leader of [`GROUP`].
async fn start() -> (TestCluster, usize) {
    let cluster = region_with_short_logs(3).start().await;
    write_all(&cluster, "before").await;
    settle(&cluster).await;
    cluster.converge().await;
    let leader = cluster.leader_among(&[0, 1, 2], FAULTY).await;
    (cluster, leader)
}

fn faulty(node: &ClusterNode) -> &PartitionHandle {
    &node.partitions()[usize::from(FAULTY.0)]
}

fn is_replicated(cluster: &TestCluster, partition: PartitionId) -> bool {
    let vector = cluster[0].partition_view(partition).vector;
    cluster
        .nodes()
        .iter()
        .all(|node| node.partition_view(partition).vector == vector)
}

/// Returns whether every node has stored the last entry of [`GROUP`].
fn have_equal_logs(cluster: &TestCluster) -> bool {
    let last_entry = |node: &ClusterNode| highest_log_id(&*node.disk.store, GROUP).unwrap();
    let first = last_entry(&cluster[0]);
    cluster.nodes().iter().all(|node| last_entry(node) == first)
}

/// Asserts that every node serves writes and linearizable reads for the other partitions of
/// [`GROUP`], and that no group has restarted.
async fn assert_neighbors_progress(cluster: &TestCluster) {
    let neighbors = GROUP.partitions().filter(|partition| *partition != FAULTY);
    join_all(neighbors.map(async |partition| {
        for node in cluster.nodes() {
            write(node, partition, node.id.as_str()).await;
            assert_value(cluster, partition, node.id.as_str()).await;
        }
        // Reads can fail over to another node, so check the local replicas too.
        until(async || is_replicated(cluster, partition)).await;
    }))
    .await;
    for node in cluster.nodes() {
        assert_eq!(node.handles().groups.counts.restarts.get(), 0, "{}", node.id);
    }
}

/// Asserts that all replicas of the faulty partition reach `value` and apply further writes.
async fn verify_and_stop(cluster: TestCluster, value: &str) {
    until(async || is_replicated(&cluster, FAULTY)).await;
    assert_value(&cluster, FAULTY, value).await;
    write(&cluster[0], FAULTY, "after").await;
    until(async || is_replicated(&cluster, FAULTY)).await;
    cluster.converge().await;
    cluster.stop().await;
}

/// Makes the faulty partition panic, and waits until it has restarted or is suspended.
async fn crash(node: &ClusterNode) {
    let workers = &node.handles().workers;
    let restarts = || workers.totals()["partitions/partition"].restarts;
    let before = restarts();
    until(async || workers.inject_panic(&format!("partitions/partition/{FAULTY}"))).await;
    let has_restarted = || restarts() > before && node.partition_view(FAULTY).write_failure.is_none();
    until(async || has_restarted() || faulty(node).is_suspended()).await;
}

/// <https://github.com/tikv/tikv/issues/1506>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_partition_does_not_stall_its_group() {
    let (cluster, leader) = start().await;
    // Every quorum includes one of the two followers.
    let stalls = [1, 2].map(|offset| {
        let stall = &cluster[(leader + offset) % 3].disk.stall;
        stall.block(Access::Get, Family::Rows, &FAULTY.0.to_be_bytes())
    });
    // The backlog exceeds the log's entry limit.
    for round in 0..=30 {
        write(&cluster[leader], FAULTY, &round.to_string()).await;
        // A follower that falls behind the short log needs a snapshot, which waits for every
        // partition of the group.
        until(async || have_equal_logs(&cluster)).await;
    }
    assert_neighbors_progress(&cluster).await;
    assert!(!is_replicated(&cluster, FAULTY));
    drop(stalls);
    verify_and_stop(cluster, "30").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_listings_fail_over_from_a_lagging_follower() {
    let (cluster, _) = start().await;
    for partition in [FAULTY, SYSTEM_PARTITION] {
        let leader = cluster.leader_among(&[0, 1, 2], partition).await;
        let follower = &cluster[(leader + 1) % 3];
        let rows = partition.0.to_be_bytes();
        let stall = follower.disk.stall.block(Access::Get, Family::Rows, &rows);
        write(&cluster[leader], partition, "after").await;
        assert_value(&cluster, partition, "after").await;
        let linearizable = [("atoll-consistency", "local_quorum")];
        let listing = follower.api("GET /v1/data/shop/registers", &linearizable, "");
        listing.await.expect(200);
        assert!(!is_replicated(&cluster, partition));
        drop(stall);
        until(async || is_replicated(&cluster, partition)).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resyncing_partition_does_not_stall_its_group() {
    let (cluster, leader) = start().await;
    let stalls = [0, 1, 2].map(|index| {
        let stall = &cluster[index].disk.stall;
        stall.block(Access::Put, Family::Staging, &staging::join_marker(FAULTY))
    });
    let submit = |step| {
        let (done, result) = oneshot::channel();
        assert!(
            faulty(&cluster[leader]).send(PartitionMessage::Maintain(Maintenance::Resync(step), Some(done)))
        );
        within(result)
    };
    // The partition's own rows stand in for the rows of another region.
    let source = SnapshotSource::open(&*cluster[leader].disk.store, FAULTY, SnapshotId(1));
    let mut source = source.unwrap().for_remote_region(RowSelection::default());
    for number in 0.. {
        let sent = source.chunk(number).unwrap();
        let chunk = sent.bytes;
        submit(ResyncStep::Stage { number, chunk })
            .await
            .unwrap()
            .unwrap();
        if sent.is_last {
            break;
        }
    }
    let merged = submit(ResyncStep::Join);
    for stall in &stalls {
        stall.wait_until_blocked().await;
    }
    assert_neighbors_progress(&cluster).await;
    drop(stalls);
    merged.await.unwrap().unwrap();
    verify_and_stop(cluster, "before").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panicking_partition_does_not_stall_its_group() {
    let (cluster, _) = start().await;
    for node in cluster.nodes() {
        let writing = write(&cluster[0], FAULTY, node.id.as_str());
        tokio::join!(writing, crash(node), assert_neighbors_progress(&cluster));
    }
    verify_and_stop(cluster, "eu-3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_partition_fails_over_and_does_not_stall_its_group() {
    let (mut cluster, leader) = start().await;
    for _ in 0..=limits::PARTITION_FAILURES_MAX {
        crash(&cluster[leader]).await;
    }
    assert!(faulty(&cluster[leader]).is_suspended());
    write(&cluster[(leader + 1) % 3], FAULTY, "missed").await;
    assert_neighbors_progress(&cluster).await;
    assert!(!is_replicated(&cluster, FAULTY));
    let name = cluster[leader].id;
    cluster.stop_node(name.as_str()).await;
    cluster.start_nodes(&[name.as_str()]).await;
    verify_and_stop(cluster, "missed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits a minute for the retry"]
async fn suspended_partition_catches_up_without_a_restart() {
    let (cluster, leader) = start().await;
    for _ in 0..=limits::PARTITION_FAILURES_MAX {
        crash(&cluster[leader]).await;
    }
    write(&cluster[(leader + 1) % 3], FAULTY, "missed").await;
    tokio::time::sleep(std::time::Duration::from_millis(limits::PARTITION_RETRY_DELAY_MS)).await;
    verify_and_stop(cluster, "missed").await;
}
