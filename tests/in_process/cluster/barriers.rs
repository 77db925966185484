//! Tests that conditional S3 writes order the writes of all partitions (decision 0102).

use std::time::Duration;

use atoll_cluster::state::{FrontierStatus, FrontierWaiter as _};
use atoll_core::format::snapshot::SnapshotId;
use atoll_core::model::causality::{Dot, Frontier};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::partitions::repair::RowSelection;
use atoll_core::model::replication::Blocked;
use atoll_node::NodePorts;
use atoll_replication::partition::{Maintenance, PartitionMessage};
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::Family;
use atoll_storage::partition::SnapshotSource;
use tokio::sync::oneshot;

use crate::harness::{Access, ClusterNode, TestCluster, s3_client, until};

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

/// Starts three regions, and pauses the link between `eu` and `ap`.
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

/// Quarantines the paused link, so that changes take a detour only if a barrier fetches them.
fn disable_detours(cluster: &TestCluster) {
    for node in cluster.nodes_of("ap") {
        let handles = node.handles();
        let ends_at = handles.clock.tick().plus(Duration::from_secs(3600));
        for link in handles.peers.region(&"eu".parse().unwrap()).unwrap().links() {
            link.quarantine(ends_at, String::new());
        }
    }
}

async fn check_barriers(cluster: &TestCluster) {
    disable_detours(cluster);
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

/// Returns a guarded object's partition that differs from the partition of the lock.
fn guarded_partition(node: &ClusterNode) -> PartitionId {
    let lock = node.partition_of("photos", "lock");
    let mut partitions = (0..STATES).map(|number| node.partition_of("photos", &number.to_string()));
    partitions
        .find(|id| ![PartitionId(0), lock].contains(id))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for the detour to start"]
async fn release_on_a_detour_waits_for_earlier_writes() {
    let cluster = Box::pin(start(1)).await;
    let eu = cluster.node("eu-1");
    let ap = cluster.node("ap-1");
    send(eu, "PUT /photos/lock", CREATE, "held").await;
    cluster.converge().await;
    let prefix = guarded_partition(ap).0.to_be_bytes();
    let stall = ap.disk.stall.block(Access::Get, Family::Rows, &prefix);
    write_states(eu, "new").await;
    send(eu, "PUT /photos/lock", &[], "released").await;
    stall.wait_until_blocked().await;
    let lock = ap.partition_of("photos", "lock");
    until(async || ap.partition_view(lock).held_commits > 0).await;
    assert_eq!(ap.s3("GET /photos/lock", &[], "").await.body, "held");
    drop(stall);
    until(async || ap.s3("GET /photos/lock", &[], "").await.body == "released").await;
    assert_states(ap, "new").await;
    cluster.stop().await;
}

/// Resyncs only the lock's partition from `us` to `eu`, as if the link had failed afterward.
async fn resync_lock(cluster: &TestCluster) {
    let us = cluster.node("us-1");
    let partition = us.partition_of("photos", "lock");
    let source = SnapshotSource::open(&*us.disk.store, partition, SnapshotId(1)).unwrap();
    let mut source = source.for_resync(RowSelection::default(), FeatureLevel::V3);
    let mut steps = Vec::new();
    for number in 0.. {
        let sent = source.chunk(number).unwrap();
        steps.push(ResyncStep::Stage {
            number,
            chunk: sent.bytes,
        });
        if sent.is_last {
            break;
        }
    }
    steps.push(ResyncStep::Join);
    let leader = || cluster.nodes_of("eu").iter().find(|node| node.leads(partition));
    until(async || leader().is_some()).await;
    let handle = &leader().unwrap().partitions()[usize::from(partition.0)];
    for step in steps {
        let (done, result) = oneshot::channel();
        handle.send(PartitionMessage::Maintain(Maintenance::Resync(step), Some(done)));
        result.await.unwrap().unwrap();
    }
}

/// Starts two regions with the guarded objects and a second bucket, and isolates `eu`.
async fn start_isolated(nodes: usize) -> TestCluster {
    let builder = TestCluster::builder().region("us", 1).region("eu", nodes);
    let cluster = builder.partitions(8).start_with_bucket().await;
    for node in cluster.nodes() {
        until(async || node.handles().peers.levels.active() >= FeatureLevel::V3).await;
    }
    send(cluster.node("us-1"), "PUT /plain", &[], "").await;
    write_states(cluster.node("us-1"), "old").await;
    cluster.converge().await;
    cluster.node("us-1").set_partitioned("eu", true).await;
    cluster
}

/// Checks the first response to reads that can reveal the lock, and to reads that cannot.
async fn assert_lock_visible(node: &ClusterNode, is_visible: bool) {
    let gated = |status: u16| if is_visible { status } else { 503 };
    for (target, level, status) in [
        ("GET /photos/lock", "local_quorum", gated(200)),
        ("GET /photos?list-type=2", "local_quorum", gated(200)),
        // The hash tag selects the partition of the lock.
        ("GET /photos/%7Block%7D", "local_quorum", gated(404)),
        ("GET /photos/lock", "eventual", 200),
        ("GET /photos/0", "local_quorum", 200),
        ("GET /plain?list-type=2", "local_quorum", 200),
    ] {
        let headers = [("atoll-consistency", level)];
        let response = Box::pin(s3_client::send(node, target, &headers, "")).await;
        assert_eq!(response.status, status, "{} {target}: {response:?}", node.id);
    }
}

async fn restart(cluster: &mut TestCluster, name: &str) {
    cluster.stop_node(name).await;
    cluster.start_nodes(&[name]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_region_hides_a_release_only_while_earlier_writes_are_missing() {
    let mut cluster = Box::pin(start_isolated(1)).await;
    write_states(cluster.node("us-1"), "new").await;
    send(cluster.node("us-1"), "PUT /photos/lock", CREATE, "").await;
    resync_lock(&cluster).await;
    assert_lock_visible(cluster.node("eu-1"), false).await;
    Box::pin(restart(&mut cluster, "eu-1")).await;
    assert_lock_visible(cluster.node("eu-1"), false).await;

    cluster.node("us-1").set_partitioned("eu", false).await;
    send(cluster.node("eu-1"), "GET /photos/lock", &[], "").await;
    assert_states(cluster.node("eu-1"), "new").await;
    cluster.node("eu-1").set_partitioned("us", true).await;
    Box::pin(restart(&mut cluster, "eu-1")).await;
    assert_lock_visible(cluster.node("eu-1"), true).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts six nodes"]
async fn node_without_the_resynced_partition_hides_a_release() {
    let cluster = Box::pin(start_isolated(5)).await;
    let us = cluster.node("us-1");
    let lock = us.partition_of("photos", "lock");
    until(async || cluster.nodes_of("eu").iter().any(|node| !node.holds(lock))).await;
    write_states(us, "new").await;
    send(us, "PUT /photos/lock", CREATE, "").await;
    resync_lock(&cluster).await;
    for node in cluster.nodes_of("eu") {
        assert_lock_visible(node, false).await;
    }
    us.set_partitioned("eu", false).await;
    cluster.converge().await;
    for node in cluster.nodes_of("eu") {
        assert_lock_visible(node, true).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restores two regions"]
async fn restored_region_hides_a_release_until_all_regions_have_lost_the_earlier_writes() {
    let mut cluster = Box::pin(start_isolated(1)).await;
    let [us_disk, eu_disk] = ["us-1", "eu-1"].map(|name| cluster.disk(name).snapshot());
    let us = cluster.node("us-1");
    us.set_partitioned("eu", false).await;
    write_states(us, "acknowledged").await;
    for (partition, vector) in us.handles().partitions.vectors() {
        until(async || {
            us.handles()
                .peers
                .reachable_changes(partition)
                .covers_all(&vector)
        })
        .await;
    }
    send(us, "PUT /photos/lock", CREATE, "").await;
    us.set_partitioned("eu", true).await;
    cluster.stop_node("eu-1").await;
    cluster.replace_disk("eu-1", eu_disk);
    cluster.start_nodes(&["eu-1"]).await;
    resync_lock(&cluster).await;
    assert_lock_visible(cluster.node("eu-1"), false).await;

    cluster.stop_node("us-1").await;
    cluster.replace_disk("us-1", us_disk);
    cluster.start_nodes(&["us-1"]).await;
    cluster.node("us-1").set_partitioned("eu", false).await;
    send(cluster.node("eu-1"), "GET /photos/lock", &[], "").await;
    cluster.node("eu-1").set_partitioned("us", true).await;
    Box::pin(restart(&mut cluster, "eu-1")).await;
    assert_lock_visible(cluster.node("eu-1"), true).await;
    cluster.stop().await;
}
