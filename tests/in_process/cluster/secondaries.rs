//! Tests secondary regions: forwarding, takeover, role changes and retries.

use atoll_runtime::env::store::Family;

use crate::harness::api_client::TestResponse;
use crate::harness::objects::content;
use crate::harness::s3_client::texts;
use crate::harness::{Access, ClusterNode, Disk, TestCluster, until};

const EU: &str = "POST /v1/cluster/regions/eu";
const US: &str = "POST /v1/cluster/regions/us";
const COUNTER: &str = "/v1/data/shop/counters/sold";

/// Increments the counter, retrying until the write succeeds. Returns the executing region.
async fn increment(node: &ClusterNode, key: &str) -> String {
    let target = format!("POST {COUNTER}");
    let headers = [("idempotency-key", key)];
    let response = node.api(&target, &headers, r#"{"add":1}"#).await.expect(200);
    let (_, region) = response.header("atoll-version").split_once('-').unwrap();
    region.to_owned()
}

async fn try_increment(node: &ClusterNode, key: &str) -> TestResponse {
    let headers = [("idempotency-key", key), ("atoll-timeout-ms", "1000")];
    node.request(&format!("POST {COUNTER}"), &headers, r#"{"add":1}"#)
        .await
}

async fn assert_count(node: &ClusterNode, expected: u64) {
    let read = node.get("local_quorum", COUNTER).await;
    assert_eq!(
        read.header("atoll-region"),
        node.handles().identity.region.as_str()
    );
    assert_eq!(read.json()["value"], expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secondary_forwards_records_and_objects_and_gives_up_its_homes() {
    let cluster = TestCluster::two_regions().start().await;
    let eu = cluster.nodes_of("eu");
    let us = cluster.node("us-1");
    eu[0].write("PUT /v1/data/locks", r#"{"home_region":"eu"}"#).await;
    assert_eq!(increment(&eu[0], "before").await, "eu");
    us.write(&format!("{EU}/demote"), "").await;
    until(async || eu.iter().all(|node| node.handles().peers.forwards_writes())).await;
    for (index, count) in (0..3).zip(2..) {
        assert_eq!(increment(&eu[index], "before").await, "eu");
        assert_eq!(increment(&eu[index], &index.to_string()).await, "us");
        assert_count(&eu[(index + 1) % 3], count).await;
    }
    until(async || us.request_ok("GET /v1/data/locks", "").await.json()["home_region"] == "us").await;
    us.api("PUT /v1/data/other", &[], r#"{"home_region":"eu"}"#)
        .await
        .expect(409);

    let location =
        "<CreateBucketConfiguration><LocationConstraint>eu</LocationConstraint></CreateBucketConfiguration>";
    eu[0].s3("PUT /photos", &[], location).await.expect(200);
    let found = us.s3("GET /photos?location", &[], "").await;
    assert!(String::from_utf8_lossy(&found.body).contains(">eu<"), "{found:?}");
    let body = content("a", 100_000);
    eu[0].s3("PUT /photos/plain", &[], &body).await.expect(200);
    eu[1]
        .s3("PUT /photos/plain", &[("if-none-match", "*")], "")
        .await
        .expect(412);
    let created = eu[0].s3("POST /photos/parts?uploads", &[], "").await.expect(200);
    let upload = format!("/photos/parts?uploadId={}", texts(&created, "UploadId")[0]);
    assert!(upload.ends_with("-us"), "{upload}");
    eu[1]
        .s3(&format!("PUT {upload}&partNumber=1"), &[], &body)
        .await
        .expect(200);
    let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>";
    eu[2].s3(&format!("POST {upload}"), &[], parts).await.expect(200);
    for node in cluster.nodes() {
        for target in ["GET /photos/plain", "GET /photos/parts"] {
            assert!(node.s3(target, &[], "").await.expect(200).body == body);
        }
    }

    us.write(&format!("{EU}/promote"), "").await;
    for node in eu {
        assert_eq!(increment(node, "0").await, "us");
    }
    until(async || !eu[0].handles().peers.forwards_writes()).await;
    assert_eq!(increment(&eu[0], "after").await, "eu");
    assert_count(&eu[0], 5).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_applied_once_across_takeover_restart_and_handback() {
    let mut cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .start()
        .await;
    cluster[0].write(&format!("{EU}/demote"), "").await;
    assert_eq!(increment(&cluster[0], "forwarded").await, "us");
    cluster[0]
        .write(&format!("{EU}/demote?takeover_after_ms=200"), "")
        .await;
    cluster.stop_node("us-1").await;
    cluster.stop_node("eu-1").await;
    cluster.start_nodes(&["eu-1"]).await;
    assert_eq!(increment(&cluster[0], "local").await, "eu");
    // The outcome has replaced the pin, so the retry does not need the primary.
    assert_eq!(increment(&cluster[0], "forwarded").await, "us");

    cluster.start_nodes(&["us-1"]).await;
    until(async || cluster[0].handles().peers.forwards_writes()).await;
    assert_count(&cluster[1], 2).await;
    for (key, region) in [("forwarded", "us"), ("local", "eu"), ("new", "us")] {
        assert_eq!(increment(&cluster[0], key).await, region);
    }
    assert_count(&cluster[0], 3).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_promotion_replaces_a_lost_primary() {
    let mut cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .start()
        .await;
    cluster[0].write(&format!("{EU}/demote"), "").await;
    cluster.stop_node("us-1").await;
    let eu = &cluster[0];
    until(async || eu.connections_to("us").is_empty()).await;
    assert_eq!(
        try_increment(eu, "a").await.problem(503, "unavailable")["committed_locally"],
        false
    );
    assert_count(eu, 0).await;
    for action in ["demote", "decommission", "evict?force=true"] {
        let problem = eu
            .request(&format!("{US}/{action}"), &[], "")
            .await
            .problem(409, "conflict");
        assert!(problem.to_string().contains("last primary"), "{problem}");
    }
    eu.request_ok(&format!("{EU}/promote?force=true"), "").await;
    assert_eq!(increment(eu, "a").await, "eu");

    cluster.start_nodes(&["us-1"]).await;
    cluster[1].write(&format!("{US}/demote?primary=eu"), "").await;
    assert_eq!(increment(&cluster[1], "b").await, "eu");
    assert_count(&cluster[1], 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increment_retried_after_a_resync_is_applied_once() {
    let mut cluster = TestCluster::builder()
        .region("eu", 1)
        .region("us", 1)
        .partitions(1)
        .start()
        .await;
    increment(&cluster[1], "first").await;
    cluster.stop_node("eu-1").await;
    cluster.replace_disk("eu-1", Disk::default());
    let stall = cluster.disk("eu-1").stall.block(Access::Put, Family::Rows, &[]);
    cluster.start_nodes(&["eu-1"]).await;
    let eu = &cluster[0];
    let read = eu.get("eventual", COUNTER).await;
    assert_eq!(read.expect(200).header("atoll-region"), "us");
    // A later local delete could miss the value of a forwarded request.
    for (method, body) in [("PUT", "v"), ("GET", "")] {
        let target = format!("{method} /v1/data/shop/registers/k");
        eu.request(&target, &[("atoll-timeout-ms", "100")], body)
            .await
            .expect(503);
    }
    assert_eq!(
        try_increment(eu, "a").await.problem(503, "unavailable")["committed_locally"],
        false
    );
    drop(stall);
    assert_eq!(increment(eu, "a").await, "eu");
    cluster.converge().await;
    assert_count(eu, 2).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn majority_repairs_the_split_after_a_forced_promotion() {
    let builder = TestCluster::builder().region("a", 1).region("b", 1);
    let cluster = builder.region("c", 1).start().await;
    let a = &cluster[0];
    let c = &cluster[2];
    let is_agreed = async || a.handles().peers.list() == c.handles().peers.list();
    a.write("POST /v1/cluster/regions/c/demote", "").await;
    until(is_agreed).await;
    c.set_partitioned("a", true).await;
    c.set_partitioned("b", true).await;
    c.write("POST /v1/cluster/regions/c/promote?force=true", "").await;
    c.write("PUT /v1/data/shop/registers/split", "kept").await;

    // The first change conflicts with the promotion, and the second change supersedes it.
    a.write("POST /v1/cluster/regions/c/demote?primary=b", "").await;
    a.write("POST /v1/cluster/regions/c/demote?primary=a", "").await;
    c.set_partitioned("a", false).await;
    until(is_agreed).await;
    assert!(c.handles().peers.forwards_writes());
    a.wait_for_value("/v1/data/shop/registers/split", "kept").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_missed_a_demotion_does_not_confirm_a_promotion() {
    const PROMOTE: &str = "POST /v1/cluster/regions/b/promote";
    let builder = TestCluster::builder().region("a", 1).region("b", 1);
    let cluster = builder.region("c", 1).start().await;
    let a = &cluster[0];
    let b = &cluster[1];
    let c = &cluster[2];
    c.write(PROMOTE, "").await;
    c.set_partitioned("a", true).await;
    c.set_partitioned("b", true).await;
    a.write("POST /v1/cluster/regions/b/demote", "").await;
    until(async || b.handles().peers.forwards_writes()).await;

    let rejected = c.request(PROMOTE, &[("atoll-timeout-ms", "1000")], "").await;
    rejected.problem_containing(503, "unavailable", "needs a majority of regions");

    c.set_partitioned("a", false).await;
    c.set_partitioned("b", false).await;
    c.write(PROMOTE, "").await;
    until(async || !b.handles().peers.forwards_writes()).await;
    cluster.stop().await;
}
