//! Tests of Raft groups that carry several partitions (decision 0063). A link on a test points to
//! a report of the equivalent failure in another system.

mod forwarding;
mod isolation;
mod lagging;
mod log;
mod lost_quorum;
mod splits;

use atoll_core::format::keys::raft;
use atoll_core::format::raft::decode_log_id;
use atoll_core::model::consensus::GroupId;
use atoll_core::model::ids::PartitionId;
use atoll_node::NodePorts;
use atoll_runtime::env::store::{Family, Store as _};
use atoll_storage::partition::highest_log_id;
use futures_util::future::join_all;

use crate::harness::{
    Access, ClusterBuilder, ClusterNode, StallGuard, TestCluster, check, until, wait_until,
};

/// The first data group before any split.
const GROUP: GroupId = GroupId {
    first: PartitionId(1),
    last: PartitionId(5),
};

/// The partition of [`GROUP`] that faults are injected into.
const FAULTY: PartitionId = PartitionId(3);

/// Returns a region in which most groups have several partitions even after a split.
fn region(nodes: usize) -> ClusterBuilder {
    TestCluster::builder().region("eu", nodes).partitions(16)
}

/// Like [`region`], but the Raft logs are purged after a few entries.
fn region_with_short_logs(nodes: usize) -> ClusterBuilder {
    region(nodes).ports(|_, ports| NodePorts {
        raft_entries_kept: 2,
        ..ports
    })
}

/// Returns the path of a register in `partition`.
fn register(node: &ClusterNode, partition: PartitionId) -> String {
    let mut keys = (0..u16::MAX).map(|number| format!("k{number}"));
    let key = keys.find(|key| node.partition_of("shop", key) == partition);
    format!("/v1/data/shop/registers/{}", key.unwrap())
}

async fn write(node: &ClusterNode, partition: PartitionId, value: &str) {
    let target = format!("PUT {}", register(node, partition));
    node.api(&target, &[("atoll-timeout-ms", "30000")], value)
        .await
        .expect(204);
}

/// Asserts that the first linearizable read to complete on each running node returns `value`.
async fn assert_value(cluster: &TestCluster, partition: PartitionId, value: &str) {
    for node in cluster.nodes() {
        let target = format!("GET {}", register(node, partition));
        let read = node
            .api(&target, &[("atoll-consistency", "local_quorum")], "")
            .await;
        assert_eq!(read.body, value, "partition {partition} on {}", node.id);
    }
}

/// Writes to all partitions concurrently, so that the writes share Raft entries.
async fn write_all(cluster: &TestCluster, value: &str) {
    join_all(
        cluster
            .config
            .partitions
            .ids()
            .map(|id| write(&cluster[0], id, value)),
    )
    .await;
}

async fn assert_all(cluster: &TestCluster, value: &str) {
    join_all(
        cluster
            .config
            .partitions
            .ids()
            .map(|id| assert_value(cluster, id, value)),
    )
    .await;
}

/// Waits until all groups have their planned members and each running node leads a data group.
async fn settle(cluster: &TestCluster) {
    wait_until("replicas and leaders are in place", async || {
        let view = cluster[0]
            .api("GET /v1/cluster/nodes", &[], "")
            .await
            .expect(200)
            .json();
        let leads = |node: &ClusterNode| cluster.config.partitions.ids().skip(1).any(|id| node.leads(id));
        check(
            view["settled"] == view["partitions"] && cluster.nodes().iter().all(leads),
            view,
        )
    })
    .await;
}

/// Asserts that every partition has `value` and accepts writes, and that its replicas converge.
async fn assert_recovers(cluster: &TestCluster, value: &str) {
    assert_all(cluster, value).await;
    settle(cluster).await;
    cluster.converge().await;
    write_all(cluster, "recovered").await;
    assert_all(cluster, "recovered").await;
    cluster.converge().await;
}

/// Writes until every running node has purged entries of [`GROUP`] that are not in any log yet. A
/// node that is not running then needs a snapshot.
async fn purge_logs(cluster: &TestCluster) {
    let highest = |node: &ClusterNode| highest_log_id(&*node.disk.store, GROUP).unwrap().unwrap().index;
    let highest = cluster.nodes().iter().map(highest).max().unwrap();
    let has_purged = |node: &ClusterNode| {
        let purged = node.disk.store.get(Family::Raft, &raft::purged(GROUP)).unwrap();
        purged.is_some_and(|purged| decode_log_id(&purged).unwrap().index > highest)
    };
    until(async || {
        join_all(GROUP.partitions().map(|id| write(&cluster[0], id, "filler"))).await;
        cluster.nodes().iter().all(has_purged)
    })
    .await;
}

/// Blocks a snapshot of [`GROUP`] on the receiver, after some of its partitions are installed.
fn stall_snapshot(cluster: &TestCluster, receiver: &str) -> StallGuard {
    let stall = &cluster.disk(receiver).stall;
    stall.block(Access::Put, Family::Staging, &FAULTY.0.to_be_bytes())
}

/// Restarts `eu-3` so that it needs a snapshot, and waits until that snapshot is blocked halfway.
async fn start_stalled_snapshot(cluster: &mut TestCluster) -> StallGuard {
    cluster.stop_node("eu-3").await;
    purge_logs(cluster).await;
    let stall = stall_snapshot(cluster, "eu-3");
    cluster.start_nodes(&["eu-3"]).await;
    stall.wait_until_blocked().await;
    stall
}

fn snapshots_received(node: &ClusterNode) -> u64 {
    node.handles().groups.counts.snapshots_received.get()
}
