//! Tests that conditional S3 writes order the writes of all partitions (decision 0102). The link
//! between `eu` and `ap` is paused, so their changes are relayed only if a barrier depends on them.

use std::sync::atomic::Ordering;

use crate::model::feature_level::FeatureLevel;
use crate::model::frontier::Frontier;
use crate::model::ids::PartitionId;
use crate::model::replication::inbox::Blocked;
use crate::model::vector::Dot;
use crate::node::NodePorts;
use crate::node::test_cluster::{ClusterNode, TestCluster, until};
use crate::topology::frontier_waiter::{FrontierStatus, FrontierWaiter as _};

const CREATE: &[(&str, &str)] = &[("if-none-match", "*")];
/// Enough objects to span several partitions.
const STATES: usize = 6;

async fn send(node: &ClusterNode, target: &str, headers: &[(&str, &str)], body: &str) {
    let response = node.s3(target, headers, body).await;
    assert!(response.status.is_success(), "{target}: {response:?}");
}

async fn write_states(node: &ClusterNode, value: &str) {
    for number in 0..STATES {
        send(node, &format!("PUT /photos/{number}"), &[], value).await;
    }
}

async fn assert_states(node: &ClusterNode, value: &str) {
    for number in 0..STATES {
        let response = node.s3(&format!("GET /photos/{number}"), &[], "").await;
        assert!(response.body == value, "{value}: {response:?}");
    }
}

async fn start(nodes: usize) -> TestCluster {
    let builder = TestCluster::builder()
        .region("us", 1)
        .region("eu", nodes)
        .region("ap", nodes);
    let cluster = builder.partitions(8).start_with_bucket().await;
    write_states(cluster.node("us-1"), "initial").await;
    cluster.converge().await;
    for node in cluster.nodes() {
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
        // The first barrier on a node catches up with everything, which would hide a missing wait.
        send(node, &format!("PUT /photos/{}", node.id), CREATE, "").await;
    }
    for node in cluster.nodes_of("ap") {
        node.set_partitioned("eu", true).await;
    }
    cluster
}

/// Waits until `us` has applied the writes of `eu`.
async fn wait_for_home(cluster: &TestCluster) {
    let home = cluster.node("us-1");
    for (partition, vector) in cluster.node("eu-1").handles().partitions.vectors() {
        until(async || home.partition_view(partition).vector.covers_all(&vector)).await;
    }
}

async fn check_barriers(cluster: &TestCluster) {
    let eu = cluster.node("eu-1");
    let ap = cluster.node("ap-1");
    let writer = cluster.nodes_of("eu").last().unwrap();
    let reader = cluster.nodes_of("ap").last().unwrap();

    write_states(writer, "failed condition").await;
    send(eu, "PUT /photos/lock", CREATE, "").await;
    assert_eq!(ap.s3("PUT /photos/lock", CREATE, "").await.status, 412);
    assert_states(reader, "failed condition").await;

    write_states(writer, "plain reader").await;
    send(eu, "PUT /photos/lock", &[("if-match", "*")], "renewed").await;
    until(async || ap.s3("GET /photos/lock", &[], "").await.body == "renewed").await;
    assert_states(reader, "plain reader").await;

    write_states(writer, "overwrite").await;
    send(eu, "PUT /photos/lock", &[("x-amz-copy-source", "photos/0")], "").await;
    until(async || cluster.node("us-1").s3("GET /photos/lock", &[], "").await.body == "overwrite").await;
    assert_eq!(ap.s3("PUT /photos/lock", CREATE, "").await.status, 412);
    assert_states(reader, "overwrite").await;

    write_states(writer, "delete").await;
    send(eu, "DELETE /photos/lock", &[], "").await;
    until(async || ap.s3("PUT /photos/lock", CREATE, "").await.status == 200).await;
    assert_states(reader, "delete").await;
    send(ap, "DELETE /photos/lock", &[("if-match", "*")], "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_guards_objects_in_other_partitions() {
    let cluster = Box::pin(start(1)).await;
    Box::pin(check_barriers(&cluster)).await;

    // After a resync, any write that the home has applied could be a dependency of a release.
    let ap = cluster.node("ap-1");
    for (read, status) in [
        ("GET /photos/ap-1", 200),
        ("GET /photos?list-type=2", 200),
        ("GET /photos/lock", 404),
    ] {
        write_states(cluster.node("eu-1"), read).await;
        wait_for_home(&cluster).await;
        ap.handles().partitions.resyncs.fetch_add(1, Ordering::AcqRel);
        ap.s3(read, &[], "").await.expect(status);
        assert_states(ap, read).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts nine nodes"]
async fn lock_guards_objects_on_other_nodes() {
    let cluster = Box::pin(start(4)).await;
    Box::pin(check_barriers(&cluster)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for two loss checks"]
async fn lost_dependency_does_not_block_partition() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    let us = cluster.node("us-1");
    let replica = us.replica_id();
    let existing = us.partition_view(PartitionId(0)).vector.iter().next().unwrap();
    let lost = Dot {
        replica,
        seq: 1_000_000,
    };
    let mut frontier = Frontier::default();
    frontier.insert(PartitionId(0), lost);
    let frontiers = &cluster
        .node("eu-1")
        .coordinator()
        .executor
        .forwarder
        .barriers
        .frontiers;
    for (first, expected) in [(existing, FrontierStatus::Applied), (lost, FrontierStatus::Lost)] {
        let commit = Blocked {
            first,
            frontier: &frontier,
            source: replica.region,
        };
        assert_eq!(
            frontiers.wait_for_frontier(PartitionId(0), commit).await,
            expected
        );
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn status_reports_missing_barriers_below_level_3() {
    let builder = TestCluster::two_regions().ports(|_, ports| NodePorts {
        supported_level: FeatureLevel::COMMIT_CHECKSUMS,
        ..ports
    });
    let cluster = builder.start_with_bucket().await;
    until(async || {
        let status = cluster[0].request("GET /v1/cluster/status", &[], "").await;
        String::from_utf8_lossy(&status.body).contains("S3 locks")
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn restored_region_recovers_acknowledged_writes_before_returning_a_release() {
    let mut cluster = Box::pin(start(1)).await;
    let snapshot = cluster.disk("ap-1").snapshot();
    cluster.node("ap-1").set_partitioned("eu", false).await;
    write_states(cluster.node("eu-1"), "acknowledged").await;
    cluster.converge().await;
    cluster.stop_node("ap-1").await;
    send(cluster.node("us-1"), "PUT /photos/commit", CREATE, "").await;
    cluster.replace_disk("ap-1", snapshot);
    cluster.start_nodes(&["ap-1"]).await;
    let ap = cluster.node("ap-1");
    until(async || ap.s3("GET /photos/commit", &[], "").await.status == 200).await;
    assert_states(ap, "acknowledged").await;
    cluster.stop().await;
}
