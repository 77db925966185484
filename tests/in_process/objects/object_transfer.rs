//! Tests how reads and background pulls of object data interact between regions (decision 0109).

use std::time::Duration;

use atoll_core::model::causality::Consistency;
use atoll_core::model::limits::CHUNK_BYTES_MAX;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::request::Precondition;
use atoll_core::model::time::Tick;
use bytes::Bytes;
use tokio::time::sleep;

use crate::harness::objects::{content, key, photos, version_of};
use crate::harness::{ClusterNode, TestCluster, until};

/// A time that no test reaches.
const NEVER: Tick = Tick::from_millis(1 << 50);

/// Writes the object `a`, whose chunks stay in the backlogs of the other nodes.
async fn write_behind_backlog(cluster: &TestCluster, writer: &str, bytes: &Bytes) -> ObjectVersion {
    let writer = cluster.node(writer);
    let stored = writer.store_object("a", bytes).await;
    let version = version_of(&stored);
    for node in cluster.nodes().iter().filter(|node| node.id != writer.id) {
        node.chunks().backlog().insert(version.chunks(), NEVER);
    }
    let written = writer.put_object("a", &stored, Consistency::LocalQuorum, Precondition::None);
    assert!(written.await.unwrap());
    for node in cluster.nodes() {
        let peers = &node.handles().peers;
        until(async || peers.links().all(|link| peers.is_responsive(link))).await;
        until(async || node.find_object("a").await.is_some()).await;
    }
    version
}

async fn start_two_nodes() -> TestCluster {
    TestCluster::single_node()
        .region("eu", 1)
        .start_with_bucket()
        .await
}

fn fetched_count(node: &ClusterNode) -> u64 {
    node.chunks().backlog().pulled
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_read_prefetches_a_window_and_fetches_each_chunk_once() {
    let cluster = Box::pin(start_two_nodes()).await;
    let eu = cluster.node("eu-1");
    let bytes = content("a", 4 * CHUNK_BYTES_MAX);
    let version = write_behind_backlog(&cluster, "us-1", &bytes).await;
    let admission = eu.coordinator().admitter.admit(0, None).unwrap();
    let bucket = photos();
    let key = key("a");
    let opening = eu
        .objects
        .open(&bucket, &key, &version, None, 0..version.size, &admission);
    let unread = Box::pin(opening).await.unwrap();
    until(async || fetched_count(eu) == 4).await;
    assert!(eu.read_object("a", &version, 0..bytes.len()).await.unwrap() == bytes);
    assert_eq!(fetched_count(eu), 4);
    drop((unread, admission));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_in_a_spoke_reads_through_its_leader_and_hub() {
    let spokes = TestCluster::single_node()
        .spoke("eu", 3, &["us"])
        .spoke("ap", 1, &["us"]);
    let cluster = spokes.start_with_bucket().await;
    let bytes = content("a", 2 * CHUNK_BYTES_MAX + 5);
    let version = write_behind_backlog(&cluster, "ap-1", &bytes).await;
    let eu = cluster.nodes_of("eu");
    let partition = eu[0].partition_of("photos", "a");
    let follower = eu.iter().find(|node| !node.leads(partition)).unwrap();
    let read = follower.read_object("a", &version, 7..bytes.len()).await;
    assert!(read.unwrap() == bytes[7..]);
    assert!(cluster.node("us-1").has_chunks(&version).await);
    assert_eq!(eu.iter().map(fetched_count).sum::<u64>(), 2 * 3);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_uses_the_result_of_a_pull_in_flight() {
    let cluster = Box::pin(start_two_nodes()).await;
    let eu = cluster.node("eu-1");
    let bytes = content("a", 100_000);
    let version = write_behind_backlog(&cluster, "us-1", &bytes).await;
    let id = version.chunks()[0];
    eu.chunks().backlog().record_request(&id, NEVER);
    let pull = async {
        sleep(Duration::from_millis(300)).await;
        let chunk = Chunk::new(id.scope(), bytes.clone());
        eu.chunks().put(chunk).await.unwrap();
        eu.chunks().backlog().record_pull(&id, bytes.len());
    };
    let (read, ()) = tokio::join!(eu.read_object("a", &version, 0..bytes.len()), pull);
    assert!(read.unwrap() == bytes);
    assert_eq!(fetched_count(eu), 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnection_ends_the_backoff_of_failed_pulls() {
    let cluster = Box::pin(start_two_nodes()).await;
    let eu = cluster.node("eu-1");
    let version = write_behind_backlog(&cluster, "us-1", &content("a", 100_000)).await;
    eu.set_partitioned("us", true).await;
    eu.chunks().backlog().record_failure(&version.chunks()[0], NEVER);
    eu.chunks().new_references.request_rescan();
    eu.set_partitioned("us", false).await;
    until(async || eu.has_chunks(&version).await).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_waits_for_the_connection_to_a_peer_that_is_already_sending() {
    let cluster = Box::pin(start_two_nodes()).await;
    let eu = cluster.node("eu-1");
    let bytes = content("a", CHUNK_BYTES_MAX + 5);
    let version = write_behind_backlog(&cluster, "us-1", &bytes).await;
    let link = eu.handles().peers.links().next().unwrap();
    let connection = link.outbound();
    // Only the second range needs an availability check.
    for len in [5, bytes.len()] {
        link.set_outbound(None);
        let reconnect = async {
            sleep(Duration::from_millis(200)).await;
            link.set_outbound(connection.clone());
        };
        let (read, ()) = tokio::join!(eu.read_object("a", &version, 0..len), reconnect);
        assert!(read.unwrap() == bytes[..len]);
    }
    cluster.stop().await;
}
