//! Tests adding regions to a running cluster, and nodes whose `regions.toml` is stale.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use atoll_core::model::cluster::{Epoch, MemberState};
use atoll_core::model::ids::RegionId;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::harness::{ClusterBuilder, ClusterNode, DEADLINE, TestCluster, check, until, wait_until};

const KEY: &str = "/v1/data/shop/registers/k";

fn layout(regions: &[(&str, usize)]) -> ClusterBuilder {
    let add = |builder: ClusterBuilder, (name, nodes): &(&str, usize)| builder.region(name, *nodes);
    regions.iter().fold(TestCluster::builder(), add)
}

fn id(name: &str) -> RegionId {
    name.parse().unwrap()
}

/// Returns the request that adds a region of `nodes` nodes.
fn add(region: &str, nodes: usize) -> String {
    let node = |number| format!("{region}-{number}={region}-{number}:2");
    let nodes: Vec<String> = (1..=nodes).map(node).collect();
    format!(
        "POST /v1/cluster/regions?region={region}&nodes={}",
        nodes.join(",")
    )
}

fn list(node: &ClusterNode) -> String {
    node.handles().peers.list().to_string()
}

async fn wait_for_list(nodes: &[ClusterNode], expected: &str) {
    wait_until(&format!("all nodes follow {expected}"), async || {
        let lists: Vec<String> = nodes.iter().map(list).collect();
        check(lists.iter().all(|list| list == expected), format!("{lists:?}"))
    })
    .await;
}

async fn wait_until_connected(cluster: &TestCluster) {
    let is_connected = |node: &ClusterNode| node.handles().peers.links().all(|link| link.is_up());
    until(async || cluster.nodes().iter().all(is_connected)).await;
}

/// Has every node of an active region compete for one lock after another, until `is_done` is set.
async fn compete_for_locks(cluster: &TestCluster, rounds: &AtomicUsize, is_done: &AtomicBool) {
    while !is_done.load(Ordering::SeqCst) {
        let target = format!("PUT /v1/data/locks/registers/{}", rounds.load(Ordering::SeqCst));
        let headers = [("atoll-consistency", "strong"), ("if-none-match", "*")];
        let is_serving = |node: &&ClusterNode| {
            let peers = &node.handles().peers;
            peers.current().is_local_voter() && !peers.list().is_provisional()
        };
        let nodes = cluster.nodes().iter().filter(is_serving);
        let responses = join_all(nodes.map(|node| node.request(&target, &headers, node.id.as_str()))).await;
        let count = |status: u16| {
            responses
                .iter()
                .filter(|response| response.status == status)
                .count()
        };
        assert_eq!(
            (count(204), count(412)),
            (1, responses.len() - 1),
            "{responses:?}"
        );
        let quorum = [("atoll-consistency", "global_quorum")];
        cluster
            .node("eu-1")
            .request(&format!("PUT {KEY}"), &quorum, "v")
            .await
            .expect(204);
        rounds.fetch_add(1, Ordering::SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fourth_region_joins_while_locks_have_one_winner() {
    for nodes in [1, 3] {
        let founders = [("ap", 1), ("eu", nodes), ("us", 1)];
        let mut cluster = layout(&founders).start().await;
        wait_until_connected(&cluster).await;
        cluster[0]
            .write("PUT /v1/data/locks", r#"{"home_region": "us"}"#)
            .await;
        for node in cluster.nodes() {
            let path = "/v1/data/locks/registers/none";
            until(async || node.get("strong", path).await.status == 404).await;
        }
        // The new region sorts first, and only its own file lists it.
        cluster.config = layout(&founders).region("af", nodes).config();
        cluster.start_new_nodes(&["af-1", "af-2", "af-3"][..nodes]).await;
        wait_for_list(cluster.nodes(), "epoch 1 (ap, eu, us)").await;
        let waiting = cluster.node("af-1");
        for target in [format!("PUT {KEY}"), "GET /health/region".to_owned()] {
            let response = waiting.request(&target, &[], "").await;
            assert_eq!(response.status, 503);
            assert!(
                format!("{response:?}").contains("atoll region add af"),
                "{response:?}"
            );
        }

        let rounds = AtomicUsize::new(0);
        let is_done = AtomicBool::new(false);
        let operator = async {
            until(async || rounds.load(Ordering::SeqCst) >= 3).await;
            cluster
                .node("eu-1")
                .request(&add("af", nodes), &[], "")
                .await
                .expect(202);
            wait_for_list(cluster.nodes(), "epoch 3 (ap, eu, us, af)").await;
            let promoted_at = rounds.load(Ordering::SeqCst);
            until(async || rounds.load(Ordering::SeqCst) >= promoted_at + 3).await;
            is_done.store(true, Ordering::SeqCst);
        };
        tokio::join!(
            Box::pin(compete_for_locks(&cluster, &rounds, &is_done)),
            Box::pin(operator)
        );

        let written = waiting.request_ok(&format!("PUT {KEY}"), "from af").await;
        let session = [(
            "atoll-session",
            written.headers["atoll-session"].to_str().unwrap(),
        )];
        let read = cluster
            .node("us-1")
            .request(&format!("GET {KEY}"), &session, "")
            .await;
        assert_eq!(read.body, "from af");
        cluster.converge().await;
        let listed = cluster
            .node("us-1")
            .request_ok("GET /v1/cluster/regions", "")
            .await
            .json();
        let added = &listed["regions"][3];
        assert!(
            added["state"] == "active" && added["epoch"] == 3 && added["incarnation"].is_u64(),
            "{listed}"
        );
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_counts_in_no_quorum_and_cannot_be_a_home() {
    let mut cluster = layout(&[("eu", 1), ("us", 1)]).start().await;
    cluster
        .node("us-1")
        .request(&add("ap", 1), &[], "")
        .await
        .expect(202);
    let home = cluster[0]
        .request("PUT /v1/data/locks", &[], r#"{"home_region": "ap"}"#)
        .await;
    home.expect(400);
    // Without `eu`, the learner catches up but cannot be promoted.
    cluster.stop_node("eu-1").await;
    cluster.config = layout(&[("eu", 1), ("us", 1), ("ap", 1)]).config();
    cluster.start_new_nodes(&["ap-1"]).await;
    let headers = [
        ("atoll-consistency", "global_quorum"),
        ("atoll-timeout-ms", "1000"),
    ];
    cluster.node("us-1").write(&format!("PUT {KEY}"), "v").await;
    cluster.converge().await;
    let us = cluster.node("us-1");
    let ap = cluster.node("ap-1");
    us.request(&format!("PUT {KEY}"), &headers, "w").await.expect(504);
    us.request(&format!("GET {KEY}"), &headers, "").await.expect(504);
    ap.get("eventual", KEY).await.expect(503);
    ap.request(&add("sa", 1), &[], "").await.expect(409);
    assert_eq!(ap.handles().peers.local_state(), Some(MemberState::Joining));

    cluster.start_nodes(&["eu-1"]).await;
    wait_for_list(cluster.nodes(), "epoch 3 (eu, us, ap)").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_list_overrides_a_stale_file() {
    let founders = [("ap", 1), ("eu", 1), ("us", 1)];
    let mut cluster = layout(&founders).start().await;
    // `ap` misses the whole change, and its file never lists the new region.
    cluster.stop_node("ap-1").await;
    cluster.config = layout(&founders).region("sa", 1).config();
    cluster.start_new_nodes(&["sa-1"]).await;
    cluster
        .node("eu-1")
        .request(&add("sa", 1), &[], "")
        .await
        .expect(202);
    wait_for_list(cluster.nodes(), "epoch 3 (ap, eu, us, sa)").await;
    cluster.config = layout(&founders).config();
    cluster.start_nodes(&["ap-1"]).await;
    wait_for_list(cluster.nodes(), "epoch 3 (ap, eu, us, sa)").await;

    // Neither a shorter file nor a wiped disk changes the list.
    cluster.stop_node("us-1").await;
    cluster.config = layout(&[("us", 1)]).config();
    cluster.start_nodes(&["us-1"]).await;
    assert_eq!(cluster.node("us-1").handles().peers.majority(), 3);
    cluster.stop_node("eu-1").await;
    cluster.config = layout(&[("eu", 1), ("us", 1)]).config();
    cluster.start_new_nodes(&["eu-1"]).await;
    wait_for_list(cluster.nodes(), "epoch 3 (ap, eu, us, sa)").await;
    cluster.assert_writes_replicate("after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_needs_the_same_regions_in_every_file() {
    let mut cluster = layout(&[("eu", 1), ("us", 1)]).prepare();
    cluster.start_new_nodes(&["eu-1"]).await;
    cluster.config = layout(&[("eu", 1), ("us", 1), ("ap", 1)]).config();
    cluster.start_new_nodes(&["us-1", "ap-1"]).await;
    for name in ["eu-1", "us-1"] {
        let node = cluster.node(name);
        let status = async || {
            node.request_ok("GET /v1/cluster/status", "")
                .await
                .json()
                .to_string()
        };
        until(async || status().await.contains("the same regions in every regions.toml")).await;
        let headers = [("atoll-timeout-ms", "100")];
        node.request(&format!("PUT {KEY}"), &headers, "v")
            .await
            .expect(503);
    }
    // A node that has never served can still be corrected.
    cluster.stop_node("eu-1").await;
    cluster.start_nodes(&["eu-1"]).await;
    wait_for_list(cluster.nodes(), "epoch 1 (eu, us, ap)").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_several_concurrent_changes_starts() {
    let cluster = layout(&[("ap", 1), ("eu", 1), ("us", 1)]).start().await;
    let targets = [add("new-a", 1), add("new-b", 1), add("new-c", 1)];
    let requests = cluster.nodes().iter().zip(&targets);
    let responses = join_all(requests.map(|(node, target)| node.request(target, &[], ""))).await;
    let mut statuses: Vec<u16> = responses
        .iter()
        .map(|response| response.status.as_u16())
        .collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [202, 409, 409], "{responses:?}");
    wait_for_list(cluster.nodes(), &list(&cluster[0])).await;
    assert_eq!(cluster[0].handles().peers.list().epoch(), Epoch(2));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_changes_nothing() {
    let mut cluster = layout(&[("eu", 1), ("us", 1)]).start().await;
    cluster.stop_node("us-1").await;
    for (query, status, detail) in [
        ("", 400, "has no `region`"),
        ("region=Bad", 400, "is not valid"),
        ("region=ap", 400, "is not in the regions.toml of eu-1"),
        ("region=ap&nodes=ap-1", 400, "NAME=HOST:PORT"),
        ("region=ap&nodes=ap-1=0.0.0.0:1", 400, "other regions can dial"),
        ("region=ap&nodes=us-1=a:1", 400, "already belongs to region us"),
        ("region=us", 409, "already a member"),
        (
            "region=ap&nodes=ap-1=a:1",
            503,
            "but us did not respond: nothing was changed",
        ),
    ] {
        let target = format!("POST /v1/cluster/regions?{query}");
        let response = cluster[0]
            .request(&target, &[("atoll-timeout-ms", "300")], "")
            .await;
        assert_eq!(response.status, status, "{response:?}");
        assert!(format!("{response:?}").contains(detail), "{response:?}");
    }
    assert_eq!(list(&cluster[0]), "epoch 1 (eu, us)");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_region_grows_and_a_fenced_region_receives_the_list() {
    let mut cluster = layout(&[("eu", 1)]).start().await;
    cluster[0].write(&format!("PUT {KEY}"), "v").await;
    cluster[0].request(&add("us", 1), &[], "").await.expect(202);
    cluster.config = layout(&[("eu", 1), ("us", 1)]).config();
    cluster.start_new_nodes(&["us-1"]).await;
    wait_for_list(cluster.nodes(), "epoch 3 (eu, us)").await;
    assert_eq!(cluster.node("us-1").get("global_quorum", KEY).await.body, "v");

    cluster.stop_node("us-1").await;
    let membership = &cluster[0].coordinator().membership;
    until(async || !membership.is_reachable(&id("us"))).await;
    let evict = |list: &atoll_core::model::cluster::RegionList| list.evict(id("us"), id("eu"));
    let soon = Instant::now() + Duration::from_millis(300);
    membership.change(soon, evict).await.unwrap_err();
    membership
        .force_change(Instant::now() + DEADLINE, evict)
        .await
        .unwrap();
    assert_eq!(cluster[0].get("global_quorum", KEY).await.body, "v");
    let workers = &cluster[0].handles().workers;
    until(async || {
        workers
            .snapshot()
            .iter()
            .all(|worker| !worker.path.ends_with("us-1"))
    })
    .await;
    cluster.start_nodes(&["us-1"]).await;
    until(async || !cluster.node("us-1").handles().peers.current().is_local_voter()).await;
    assert!(cluster.node("us-1").connections_to("eu").is_empty());
    cluster.stop().await;
}
