//! Tests of the split that occurs when a region gains its fourth node.

use atoll_core::model::consensus::SplitLevel;

use super::{
    assert_all, assert_recovers, purge_logs, region, region_with_short_logs, settle, snapshots_received,
    stall_snapshot, start_stalled_snapshot, write_all,
};
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};

/// Starts a region of `members` nodes, to which the remaining nodes of `builder` can be added.
async fn start(builder: ClusterBuilder, members: usize) -> TestCluster {
    let names = &["eu-1", "eu-2", "eu-3"][..members];
    let mut cluster = builder.prepare();
    let full_config = std::mem::replace(&mut cluster.config, region(members).config());
    cluster.start_nodes(names).await;
    write_all(&cluster, "before").await;
    cluster.config = full_config;
    for name in names {
        cluster.stop_node(name).await;
        cluster.start_nodes(&[name]).await;
    }
    assert_all(&cluster, "before").await;
    assert!(!cluster.nodes().iter().any(has_split));
    cluster
}

fn has_split(node: &ClusterNode) -> bool {
    node.handles().groups.layout().level() == SplitLevel(1)
}

/// Adds `eu-4` and waits until the first two nodes, which form a quorum, have split.
async fn split(cluster: &mut TestCluster) {
    cluster.add_node("eu-4", async |_| {}).await;
    until(async || cluster.nodes()[..2].iter().all(has_split)).await;
}

async fn verify_and_stop(cluster: TestCluster, value: &str) {
    assert_recovers(&cluster, value).await;
    assert!(cluster.nodes().iter().all(has_split));
    cluster.stop().await;
}

/// <https://github.com/tikv/tikv/pull/1682>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_never_stale_during_a_split() {
    let mut cluster = start(region(4), 3).await;
    let mut round = 0;
    let write_and_read = async |cluster: &TestCluster| {
        until(async || {
            round += 1;
            write_all(cluster, &round.to_string()).await;
            assert_all(cluster, &round.to_string()).await;
            // Continue until a child group has moved to a leader that the parent never had.
            let mut leaders = cluster
                .config
                .partitions
                .ids()
                .skip(1)
                .filter_map(|id| cluster[0].handles().groups.leader(id));
            cluster.nodes().iter().all(has_split) && leaders.any(|leader| leader.as_str() == "eu-4")
        })
        .await;
    };
    cluster.add_node("eu-4", write_and_read).await;
    verify_and_stop(cluster, &round.to_string()).await;
}

/// <https://github.com/tikv/tikv/issues/14787>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_splits_late_needs_no_snapshot() {
    let mut cluster = start(region(4), 3).await;
    cluster.stop_node("eu-3").await;
    write_all(&cluster, "in the parent log").await;
    split(&mut cluster).await;
    cluster.start_nodes(&["eu-3"]).await;
    assert_recovers(&cluster, "in the parent log").await;
    assert_eq!(snapshots_received(cluster.node("eu-3")), 0);
    cluster.stop().await;
}

/// <https://github.com/cockroachdb/cockroach/issues/8007>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn follower_that_missed_a_split_accepts_snapshots_of_the_children() {
    let mut cluster = start(region_with_short_logs(4), 3).await;
    cluster.stop_node("eu-3").await;
    purge_logs(&cluster).await;
    split(&mut cluster).await;
    write_all(&cluster, "after").await;
    cluster.start_nodes(&["eu-3"]).await;
    until(async || snapshots_received(cluster.node("eu-3")) > 0).await;
    verify_and_stop(cluster, "after").await;
}

/// <https://github.com/tikv/tikv/issues/866>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_snapshot_of_a_parent_does_not_overwrite_its_children() {
    let mut cluster = start(region_with_short_logs(4), 3).await;
    let stall = start_stalled_snapshot(&mut cluster).await;
    split(&mut cluster).await;
    write_all(&cluster, "after").await;
    drop(stall);
    verify_and_stop(cluster, "after").await;
}

/// <https://github.com/cockroachdb/cockroach/pull/39034>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn children_complete_the_membership_change_of_their_parent() {
    let mut cluster = start(region_with_short_logs(4), 2).await;
    purge_logs(&cluster).await;
    // Without the snapshot, `eu-3` remains a learner.
    let stall = stall_snapshot(&cluster, "eu-3");
    cluster
        .add_node("eu-3", async |_| stall.wait_until_blocked().await)
        .await;
    split(&mut cluster).await;
    write_all(&cluster, "after").await;
    drop(stall);
    verify_and_stop(cluster, "after").await;
}

/// <https://github.com/cockroachdb/cockroach/pull/39694>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn replicas_move_away_from_and_back_to_a_node_that_has_not_split() {
    let mut cluster = split_without_third_node("drain").await;
    cluster[0].write("POST /v1/cluster/nodes/eu-3/add", "").await;
    cluster.start_nodes(&["eu-3"]).await;
    verify_and_stop(cluster, "after").await;
}

/// <https://github.com/tikv/tikv/issues/529>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn removed_node_does_not_serve_the_parent_groups() {
    let mut cluster = split_without_third_node("remove").await;
    cluster.start_nodes(&["eu-3"]).await;
    let removed = cluster.node("eu-3");
    until(async || {
        assert!(!cluster.config.partitions.ids().any(|id| removed.leads(id)));
        removed.handles().groups.expelled().is_some()
    })
    .await;
    assert_eq!(
        removed.get("eventual", "/v1/data/shop/registers/k0").await.status,
        503
    );
    cluster.stop_node("eu-3").await;
    verify_and_stop(cluster, "after").await;
}

/// Splits while `eu-3` is down, then moves its replicas away with the given node change.
async fn split_without_third_node(change: &str) -> TestCluster {
    let mut cluster = start(region(4), 3).await;
    cluster.stop_node("eu-3").await;
    split(&mut cluster).await;
    cluster[0]
        .write(&format!("POST /v1/cluster/nodes/eu-3/{change}"), "")
        .await;
    until(async || cluster[0].api("GET /v1/cluster/nodes", &[], "").await.json()["nodes"][2]["votes"] == 0)
        .await;
    settle(&cluster).await;
    write_all(&cluster, "after").await;
    cluster
}
