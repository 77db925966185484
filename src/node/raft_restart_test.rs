//! Tests that a multi-node region keeps its data and availability when Raft activities panic.

use crate::model::consensus::REGION_GROUP;
use crate::node::test_cluster::{ClusterNode, TestCluster, until};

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
    let mut cluster = TestCluster::builder().region("eu", 3).partitions(1).start().await;
    cluster.assert_writes_replicate("before").await;
    for path in ["raft/group/0", "raft/commit-index", "raft/tick"] {
        for node in cluster.nodes() {
            panic_and_restart(node, path).await;
        }
        cluster.assert_writes_replicate(path).await;
    }
    let leader = cluster.leader_among(&[0, 1, 2], REGION_GROUP).await;
    let name = cluster[leader].id.to_string();
    cluster.stop_node(&name).await;
    cluster.assert_writes_replicate("after").await;
    cluster.converge().await;
    cluster.stop().await;
}
