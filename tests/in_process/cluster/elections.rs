//! Tests the creation of namespaces and buckets by a majority of regions.

use std::sync::Arc;

use atoll_cluster::state::Continuity;
use atoll_core::model::ids::Namespace;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::harness::{ClusterNode, TestCluster, until};

async fn three_regions(eu_nodes: usize) -> TestCluster {
    let builder = TestCluster::builder().region("ap", 1);
    let cluster = builder.region("eu", eu_nodes).region("us", 1).start().await;
    cluster.assert_writes_replicate("connected").await;
    cluster
}

fn home_of(node: &ClusterNode, namespace: &str) -> Option<String> {
    let configuration = node.handles().namespaces.get(&namespace.parse().unwrap());
    configuration.home_region.map(|home| home.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_majority_of_regions_creates_buckets() {
    for eu_nodes in [1, 3] {
        let mut cluster = three_regions(eu_nodes).await;
        cluster.stop_node("ap-1").await;
        for (node, bucket) in [("eu-1", "photos"), ("us-1", "videos")] {
            let node = cluster.node(node);
            node.s3(&format!("PUT /{bucket}"), &[], "").await.expect(200);
            let lock = [("if-none-match", "*")];
            node.s3(&format!("PUT /{bucket}/lock"), &lock, "")
                .await
                .expect(200);
        }
        let us = cluster.node("us-1");
        us.set_partitioned("eu", true).await;
        until(async || us.connections_to("ap").is_empty()).await;
        let rejected = us
            .request("PUT /v1/data/shop", &[], r#"{"home_region":"us"}"#)
            .await;
        rejected.problem_containing(503, "unavailable", "needs 2 of the 3 regions, but ap, eu did not");
        assert_eq!(home_of(us, "shop"), None);
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_creations_of_a_bucket_have_one_winner() {
    let cluster = three_regions(3).await;
    for bucket in ["one", "two", "three"] {
        // With a location constraint, S3 reports an existing bucket even to its owner.
        let body = "<CreateBucketConfiguration><LocationConstraint>anywhere</LocationConstraint>\
                    </CreateBucketConfiguration>";
        let target = format!("PUT /{bucket}");
        let creating = cluster.nodes().iter().map(|node| node.s3(&target, &[], body));
        let responses = join_all(creating).await;
        let created = responses.iter().filter(|response| response.status == 200);
        assert_eq!(created.count(), 1, "{responses:?}");
    }
    cluster.converge().await;
    let conflicts = cluster[0].request_ok("GET /v1/cluster/conflicts?namespace=_system", "");
    assert_eq!(conflicts.await.json()["conflicts"], serde_json::json!([]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_home_is_assigned_again_without_the_earlier_arbiter() {
    let mut cluster = three_regions(1).await;
    for settings in [r#"{"home_region":"ap"}"#, r#"{"home_region":null}"#] {
        cluster.node("ap-1").write("PUT /v1/data/shop", settings).await;
    }
    cluster.converge().await;
    cluster.stop_node("ap-1").await;
    let us = cluster.node("us-1");
    us.write("PUT /v1/data/shop", r#"{"home_region":"eu"}"#).await;
    assert_eq!(home_of(us, "shop").as_deref(), Some("eu"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn region_that_lost_its_vote_does_not_elect_a_second_home() {
    let builder = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 1);
    let builder = builder.ports(|name, mut ports| {
        let is_restart = !ports.is_replica_id_confirmed;
        if name == "eu-1" && is_restart {
            ports.continuity = Arc::new(Continuity::torn_log());
        }
        ports
    });
    let mut cluster = builder.start().await;
    cluster.assert_writes_replicate("connected").await;
    cluster.stop_node("us-1").await;
    let before_vote = cluster.disk("eu-1").snapshot();
    cluster
        .node("ap-1")
        .write("PUT /v1/data/shop", r#"{"home_region":"ap"}"#)
        .await;
    cluster.stop_node("ap-1").await;
    cluster.stop_node("eu-1").await;
    cluster.replace_disk("eu-1", before_vote);
    cluster.start_nodes(&["eu-1", "us-1"]).await;
    cluster.assert_writes_replicate("restarted").await;

    let us = cluster.node("us-1");
    let timeout = [("atoll-timeout-ms", "5000")];
    let second = us
        .request("PUT /v1/data/shop", &timeout, r#"{"home_region":"us"}"#)
        .await;
    assert!(second.status.is_server_error(), "{second:?}");
    assert_eq!(home_of(us, "shop"), None);

    cluster.start_nodes(&["ap-1"]).await;
    until(async || home_of(cluster.node("us-1"), "shop").as_deref() == Some("ap")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn restarted_region_votes_while_a_region_or_a_node_is_down() {
    for (eu_nodes, stopped, restarted) in [
        (1, &["ap-1", "eu-1"][..], &["eu-1"][..]),
        (3, &["eu-1", "eu-2", "eu-3"][..], &["eu-1", "eu-2"][..]),
    ] {
        // In both clusters, every majority includes the restarted region.
        let mut builder = TestCluster::builder().region("eu", eu_nodes).region("us", 1);
        if stopped.contains(&"ap-1") {
            builder = builder.region("ap", 1);
        }
        let mut cluster = builder.start().await;
        cluster.assert_writes_replicate("connected").await;
        for name in stopped {
            cluster.stop_node(name).await;
        }
        cluster.start_nodes(restarted).await;
        cluster.assert_writes_replicate("restarted").await;
        cluster
            .node("us-1")
            .request_ok("PUT /v1/data/shop", r#"{"home_region":"us"}"#)
            .await;
        cluster.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_election_starts_once_a_home_has_arrived() {
    let node = TestCluster::single_node().region("eu", 1).start_isolated().await;
    node.request_ok("PUT /v1/data/shop", r#"{"home_region": "us", "force": true}"#)
        .await;
    let executor = &node.coordinator().executor;
    let namespace: Namespace = "shop".parse().unwrap();
    let elections = &executor.settings.elections;
    let arbiter = elections
        .elect_arbiter(&namespace, &**executor, Instant::now())
        .await;
    assert_eq!(arbiter.unwrap().as_str(), "us");
}
