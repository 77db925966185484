//! Tests clusters whose regions connect through hubs.

use atoll_cluster::rpc::streams::open;
use atoll_core::format::Message;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::{MemberState, PeerNode};
use atoll_core::model::request::Precondition;
use atoll_runtime::env::link_conformance::{target, within};

use crate::harness::objects::{content, version_of};
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};

const KEY: &str = "/v1/data/shop/registers/k";

async fn wait_for_route(from: &ClusterNode, to: &str, hubs: &[&str]) {
    wait_until(&format!("{} reaches {to} via {hubs:?}", from.id), async || {
        let status = from.request_ok("GET /v1/cluster/status", "").await.json();
        let mut peers = status["peers"].as_array().unwrap().iter();
        let peer = peers.find(|peer| peer["region"] == to).unwrap();
        check(
            peer["link"] == "up" && peer["via"] == serde_json::json!(hubs),
            peer.to_string(),
        )
    })
    .await;
}

/// Returns the number of changes that all nodes have shipped.
fn shipped(cluster: &TestCluster) -> u64 {
    let peers = cluster
        .nodes()
        .iter()
        .flat_map(|node| node.handles().peers.iter());
    peers.map(|peer| peer.shipped().changes.sum()).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_objects_cross_a_hierarchy() {
    let hubs = TestCluster::builder().region("top", 3).spoke("mid", 1, &["top"]);
    let builder = hubs.spoke("eu", 1, &["mid"]).spoke("us", 1, &["top"]);
    let cluster = Box::pin(builder.start_with_bucket()).await;
    let eu = cluster.node("eu-1");
    let us = cluster.node("us-1");
    wait_for_route(eu, "us", &["mid", "top"]).await;
    wait_for_route(us, "eu", &["top", "mid"]).await;

    let quorum = [("atoll-consistency", "global_quorum")];
    let written = eu.request(&format!("PUT {KEY}"), &quorum, "v").await.expect(204);
    // A listing needs the closed timestamps of all partitions, and a staleness bound needs echoes.
    for header in [
        ("atoll-session", written.header("atoll-session")),
        ("atoll-max-staleness-ms", "5000"),
        quorum[0],
    ] {
        let listing = us.api("GET /v1/data/shop/registers", &[header], "").await;
        assert_eq!(listing.expect(200).json()["keys"][0]["key"], "k");
    }

    let bytes = content("photo", 1_500_000);
    let stored = eu.store_object("photo", &bytes).await;
    // The bucket's home region is the other spoke.
    until(async || {
        eu.put_object("photo", &stored, Consistency::Strong, Precondition::None)
            .await
            .is_ok()
    })
    .await;
    let read = us
        .read_object("photo", &version_of(&stored), 0..bytes.len())
        .await;
    assert!(read.unwrap() == bytes);

    for action in ["decommission", "evict"] {
        let response = us
            .request(&format!("POST /v1/cluster/regions/mid/{action}"), &[], "")
            .await;
        response.problem_containing(409, "conflict", "the only hub of eu");
    }
    drop(stored);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spokes_survive_the_loss_of_their_hubs() {
    let hubs = TestCluster::builder().region("a", 1).region("b", 1);
    let mut cluster = hubs
        .spoke("x", 1, &["a", "b"])
        .spoke("y", 1, &["a", "b"])
        .start()
        .await;
    wait_for_route(cluster.node("y-1"), "x", &["a"]).await;
    cluster.stop_node("a-1").await;
    wait_for_route(cluster.node("y-1"), "x", &["b"]).await;
    cluster.assert_writes_replicate("fallback").await;

    // Both hubs lose their disks, and a spoke writes while it has no hub.
    cluster.stop_node("b-1").await;
    cluster.node("x-1").write(&format!("PUT {KEY}"), "offline").await;
    cluster.start_new_nodes(&["a-1", "b-1"]).await;
    cluster.node("y-1").wait_for_value(KEY, "offline").await;
    wait_for_route(cluster.node("y-1"), "x", &["a"]).await;
    cluster.assert_writes_replicate("returned").await;

    // The redundant links cause neither loops nor duplicates.
    wait_until("each region receives a commit once", async || {
        cluster.converge().await;
        let before = shipped(&cluster);
        cluster.node("x-1").write(&format!("PUT {KEY}"), "once").await;
        cluster.converge().await;
        let copies = shipped(&cluster) - before;
        check(copies == 3, format!("{copies} copies"))
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_tunnels_are_rejected() {
    let core = TestCluster::builder()
        .region("a", 1)
        .region("b", 1)
        .region("c", 1);
    let mut cluster = core.spoke("x", 1, &["a"]).prepare();
    cluster.start_nodes(&["b-1"]).await;
    let node = |region: char| PeerNode {
        region: region.to_string().parse().unwrap(),
        node: format!("{region}-1").parse().unwrap(),
    };
    // Only the path x, a, b would be valid.
    for (sender, path) in [
        ("c", "xcb"),
        ("c", "xab"),
        ("a", "cab"),
        ("a", "bab"),
        ("c", "cbx"),
        ("a", ""),
    ] {
        let network = cluster.network.join(sender, &format!("{sender}-1"));
        let connection = network.dial(&target("b", "b-1", "")).await.unwrap();
        let request = Message::OpenTunnel(path.chars().map(node).collect());
        let _stream = open(connection.as_ref(), &request).await.unwrap();
        let reason = within(connection.closed()).await.to_string();
        assert!(reason.contains("rejected the tunnel"), "{path}: {reason}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spoke_joins_changes_its_hub_and_leaves() {
    let core = || TestCluster::builder().region("a", 1).region("b", 1);
    let mut cluster = core().start().await;
    cluster.node("b-1").write(&format!("PUT {KEY}"), "old").await;
    // A reload rebuilds the same components as a restart.
    let reload = async |cluster: &mut TestCluster, hub: &str, names: &[&str]| {
        cluster.config = core().spoke("x", 1, &[hub]).config();
        for name in names {
            cluster.stop_node(name).await;
            cluster.start_nodes(&[*name]).await;
        }
    };

    Box::pin(reload(&mut cluster, "a", &["a-1", "b-1"])).await;
    cluster[1].write("POST /v1/cluster/regions?region=x", "").await;
    cluster.start_new_nodes(&["x-1"]).await;
    let spoke = "x".parse().unwrap();
    for node in cluster.nodes() {
        until(async || node.handles().peers.list().is_voter(&spoke)).await;
    }
    wait_for_route(cluster.node("x-1"), "b", &["a"]).await;
    cluster.converge().await;

    // The spoke accepts a write while its file differs from the files of the hubs.
    Box::pin(reload(&mut cluster, "b", &["b-1", "a-1"])).await;
    cluster.node("x-1").write(&format!("PUT {KEY}"), "new").await;
    Box::pin(reload(&mut cluster, "b", &["x-1"])).await;
    wait_for_route(cluster.node("x-1"), "a", &["b"]).await;
    cluster[0].wait_for_value(KEY, "new").await;

    cluster[0]
        .write("POST /v1/cluster/regions/x/decommission", "")
        .await;
    until(async || cluster[0].handles().peers.list().state(&spoke) == Some(MemberState::Removed)).await;
    cluster.stop().await;
}
