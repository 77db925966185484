//! Tests requests to a region in which a follower applies a partition late.

use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::store::Family;
use serde_json::json;

use super::{FAULTY, region, register, settle, write, write_all};
use crate::harness::{Access, ClusterNode, StallGuard, TestCluster};

const LISTING: &str = "/v1/data/shop/registers";
/// Limits the requests that cannot succeed during a stall. Leaves time for a read failover.
const SHORT_TIMEOUT: (&str, &str) = ("atoll-timeout-ms", "4000");

/// Starts `eu` with three nodes and `us` with one, and applies `settings` to the namespace `shop`.
async fn start(settings: &str) -> TestCluster {
    let cluster = region(3).region("us", 1).start().await;
    cluster[0].write("PUT /v1/data/shop", settings).await;
    write_all(&cluster, "before").await;
    // The lagging node then also leads partitions.
    settle(&cluster).await;
    cluster.converge().await;
    cluster
}

/// Returns the indexes of the leader of `partition` in `eu` and of one of its followers.
async fn leader_and_follower(cluster: &TestCluster, partition: PartitionId) -> (usize, usize) {
    let leader = cluster.leader_among(&[0, 1, 2], partition).await;
    (leader, (leader + 1) % 3)
}

/// Prevents `node` from applying writes to `partition`.
fn stall(node: &ClusterNode, partition: PartitionId) -> StallGuard {
    let rows = partition.0.to_be_bytes();
    node.disk.stall.block(Access::Get, Family::Rows, &rows)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_reads_reach_a_remote_home() {
    let cluster = start(r#"{"home_region": "us"}"#).await;
    let (leader, follower) = leader_and_follower(&cluster, SYSTEM_PARTITION).await;
    let follower = &cluster[follower];
    let stall = stall(follower, SYSTEM_PARTITION);
    write(&cluster[leader], SYSTEM_PARTITION, "after").await;
    // The first listing detects the lag.
    follower.get("local_quorum", LISTING).await.expect(200);
    let listing = follower.get("strong", LISTING).await.expect(200);
    assert_eq!(listing.header("atoll-region"), "us");
    let path = register(follower, SYSTEM_PARTITION);
    assert_eq!(follower.get("strong", &path).await.expect(200).body, "after");
    drop(stall);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_listing_honors_a_session_whose_writer_is_down() {
    // Only `us` writes. A token with a timestamp of `eu` would make every listing catch up.
    let mut cluster = region(3).region("us", 1).start().await;
    settle(&cluster).await;
    write(cluster.node("us-1"), FAULTY, "before").await;
    cluster.converge().await;
    let (leader, follower) = leader_and_follower(&cluster, FAULTY).await;
    let stall = stall(&cluster[follower], FAULTY);
    let path = register(&cluster[leader], FAULTY);
    let deleted = cluster
        .node("us-1")
        .request_ok(&format!("DELETE {path}"), "")
        .await;
    let observe = [("atoll-session", deleted.header("atoll-session"))];
    cluster[leader]
        .request(&format!("GET {path}"), &observe, "")
        .await
        .expect(404);
    // This session has observed the delete only in `eu`.
    let observed = cluster[leader].get("local_quorum", &path).await.expect(404);
    cluster.stop_node("us-1").await;

    let level = ("atoll-consistency", "eventual");
    let session = ("atoll-session", observed.header("atoll-session"));
    let listing = cluster[follower]
        .request(&format!("GET {LISTING}"), &[level, session, SHORT_TIMEOUT], "")
        .await;
    // The follower cannot serve the session, and must not list the deleted key instead.
    listing.expect(504);
    drop(stall);
    let listing = cluster[follower]
        .request(&format!("GET {LISTING}"), &[level, session], "")
        .await;
    assert_eq!(listing.expect(200).json()["keys"], json!([]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drop_succeeds_only_after_every_live_node_has_applied_it() {
    let cluster = start(r#"{"home_region": "us"}"#).await;
    let (leader, follower) = leader_and_follower(&cluster, SYSTEM_PARTITION).await;
    let stall = stall(&cluster[follower], SYSTEM_PARTITION);
    let key = ("idempotency-key", "drop");
    // The home region executes the first attempt, and `eu` executes the retry.
    for node in [cluster.node("us-1"), &cluster[leader]] {
        let response = node
            .request("DELETE /v1/data/shop", &[key, SHORT_TIMEOUT], "")
            .await
            .expect(503);
        let problem = String::from_utf8_lossy(&response.body);
        assert!(problem.contains("eu did not confirm"), "{problem}");
    }
    drop(stall);
    cluster[leader]
        .request("DELETE /v1/data/shop", &[key], "")
        .await
        .expect(204);
    let path = register(&cluster[follower], FAULTY);
    cluster[follower].get("local_quorum", &path).await.expect(404);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflict_policy_does_not_change_after_the_first_write() {
    let cluster = region(3).start().await;
    settle(&cluster).await;
    let (leader, follower) = leader_and_follower(&cluster, FAULTY).await;
    let follower = &cluster[follower];
    let stall = stall(follower, FAULTY);
    write(&cluster[leader], FAULTY, "first").await;
    let policy = r#"{"conflict_policy": "siblings"}"#;
    let response = follower
        .request("PUT /v1/data/shop", &[SHORT_TIMEOUT], policy)
        .await;
    assert!(response.status.is_server_error(), "{response:?}");
    drop(stall);
    follower
        .request("PUT /v1/data/shop", &[], policy)
        .await
        .expect(409);
    cluster.stop().await;
}
