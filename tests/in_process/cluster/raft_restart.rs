//! Tests that a multi-node region keeps its data and availability when Raft activities panic.

use atoll_core::model::ids::PartitionId;

use crate::harness::{ClusterNode, TestCluster, until};

async fn panic_and_restart(node: &ClusterNode, path: &str) {
    let workers = &node.handles().workers;
    assert!(workers.inject_panic(path));
    until(async || {
        let statuses = workers.snapshot();
        statuses
            .iter()
            .any(|status| status.path == path && status.restarts > 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_replicates_and_fails_over_after_raft_activities_restart() {
    let mut cluster = TestCluster::builder().region("eu", 3).partitions(8).start().await;
    cluster.assert_writes_replicate("before").await;
    let groups = ["0", "1-3", "4-5", "6-7"].map(|group| format!("raft/group/{group}"));
    for path in groups
        .iter()
        .map(String::as_str)
        .chain(["raft/commit-index", "raft/tick"])
    {
        for node in cluster.nodes() {
            panic_and_restart(node, path).await;
        }
        cluster.assert_writes_replicate(path).await;
    }
    let leader = cluster.leader_among(&[0, 1, 2], PartitionId(1)).await;
    let name = cluster[leader].id.to_string();
    cluster.stop_node(&name).await;
    cluster.assert_writes_replicate("after").await;
    cluster.converge().await;
    cluster.stop().await;
}
