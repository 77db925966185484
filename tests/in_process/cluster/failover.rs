//! Tests of nodes whose disks cannot be read, in a region of three nodes and a region of one.

use atoll_runtime::env::store::StoreError;

use crate::harness::api_client::TestResponse;
use crate::harness::{ClusterNode, LEVELS, TestCluster, s3_client as s3, until};

/// Index of the only node of `us`. The nodes of `eu` come first.
const US: usize = 3;
const REGISTER: &str = "/v1/data/shop/registers/k";

/// Starts both regions with a register, a set and an object. `home` is the home of `shop`.
async fn start(home: &str) -> TestCluster {
    let builder = TestCluster::two_regions();
    let cluster = builder.tables("[http]\nrequest_timeout_ms = 30000").start().await;
    let settings = format!(r#"{{"home_region": "{home}"}}"#);
    cluster[0].write("PUT /v1/data/shop", &settings).await;
    cluster[0].write(&format!("PUT {REGISTER}"), "first").await;
    cluster[0].write("PUT /v1/data/shop/sets/s/member", "").await;
    for (target, body) in [("PUT /photos", ""), ("PUT /photos/cat", "meow")] {
        until(async || s3::send(&cluster[0], target, &[], body).await.status == 200).await;
    }
    for node in cluster.nodes() {
        until(async || node.get("strong", REGISTER).await.body == "first").await;
        until(async || node.get("eventual", "/v1/data/shop/sets/s/member").await.status == 200).await;
        until(async || s3::send(node, "GET /photos/cat", &[], "").await.status == 200).await;
    }
    cluster
}

fn break_disk(node: &ClusterNode, is_corrupt: bool) {
    let path = "/srv/atoll".into();
    let detail = "injected".to_owned();
    node.disk.store.set_read_error(Some(if is_corrupt {
        StoreError::Corrupted { path, detail }
    } else {
        StoreError::Engine { path, detail }
    }));
}

async fn expect_all_reads(node: &ClusterNode, value: &str) {
    let expect = |response: TestResponse, text: &str| {
        let body = String::from_utf8_lossy(&response.body);
        assert!(response.status == 200 && body.contains(text), "{response:?}");
    };
    for level in LEVELS {
        expect(node.get(level, REGISTER).await, value);
        expect(node.get(level, "/v1/data/shop/registers").await, "\"k\"");
        expect(node.get(level, "/v1/data/shop/sets/s").await, "member");
    }
    for (target, text) in [
        ("GET /photos/cat", "meow"),
        ("HEAD /photos/cat", ""),
        ("GET /photos?list-type=2", "<Key>cat</Key>"),
        ("GET /photos?versions", "<Key>cat</Key>"),
    ] {
        expect(s3::send(node, target, &[], "").await, text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_fail_over_to_other_nodes_and_then_to_other_regions() {
    let cluster = start("eu").await;
    for broken in 0..3 {
        break_disk(&cluster[broken], broken == 1);
        expect_all_reads(&cluster[0], "first").await;
    }
    break_disk(&cluster[US], false);
    cluster[0]
        .get("local_quorum", REGISTER)
        .await
        .problem(500, "internal");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_to_another_region_does_not_weaken_the_consistency_level() {
    let cluster = start("us").await;
    break_disk(&cluster[US], true);
    expect_all_reads(&cluster[US], "first").await;

    // Drop all commits that `us` ships, by making the peer region unable to store them.
    cluster[US].disk.store.set_read_error(None);
    for node in &cluster.nodes()[..US] {
        node.disk.store.mark_full();
    }
    cluster[US].write(&format!("PUT {REGISTER}"), "second").await;
    break_disk(&cluster[US], true);
    for level in ["local_quorum", "strong"] {
        let headers = [("atoll-consistency", level), ("atoll-timeout-ms", "300")];
        let response = cluster[US]
            .request(&format!("GET {REGISTER}"), &headers, "")
            .await;
        assert!(response.status.is_server_error(), "{response:?}");
    }
    assert_eq!(cluster[US].get("eventual", REGISTER).await.body, "first");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_read_its_disk_is_replaced() {
    for is_corrupt in [false, true] {
        let cluster = start("eu").await;
        let partition = cluster[0].partition_of("shop", "k");
        let broken = cluster.leader_among(&[0, 1, 2], partition).await;
        break_disk(&cluster[broken], is_corrupt);
        cluster[broken].write(&format!("PUT {REGISTER}"), "second").await;
        // The broken node cannot apply the write, so it must not wait for its own replica.
        for level in ["local_quorum", "strong"] {
            assert_eq!(cluster[broken].get(level, REGISTER).await.body, "second");
        }
        // The stopped replica is readable again, but would return the old value forever.
        cluster[broken].disk.store.set_read_error(None);
        cluster[broken].wait_for_value(REGISTER, "second").await;
        cluster.stop().await;
    }
}
