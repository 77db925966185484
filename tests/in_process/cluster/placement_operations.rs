//! Tests that placement engines follow the commands for nodes, links and roles.

use std::sync::Arc;

use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::store::StoreError;
use serde_json::{Value, json};

use crate::harness::{ClusterBuilder, ClusterNode, Disk, TestCluster, check, until, wait_until};

const KEY: &str = "/v1/data/people/registers/k";

/// Starts a cluster in which the placement `p` stores `KEY`. The first region must be a member.
async fn start(builder: ClusterBuilder, members: &[&str]) -> TestCluster {
    let cluster = builder.start().await;
    cluster.create_placement("p", members).await;
    let binding = json!({"placement": "p"}).to_string();
    cluster[0]
        .api("PUT /v1/data/people", &[], &binding)
        .await
        .expect(200);
    cluster[0].write(&format!("PUT {KEY}"), "first").await;
    for node in cluster.nodes() {
        node.wait_for_value(KEY, "first").await;
    }
    cluster
}

async fn nodes(node: &ClusterNode) -> Value {
    node.request_ok("GET /v1/cluster/nodes", "").await.json()
}

/// Waits as `atoll node` does, until all partitions are settled and the nodes have `states`.
async fn settle(node: &ClusterNode, states: [&str; 3]) -> Value {
    wait_until(&format!("the nodes are {states:?}"), async || {
        let view = nodes(node).await;
        let has_states = (0..3).all(|index| view["nodes"][index]["state"] == states[index]);
        check(view["settled"] == view["partitions"] && has_states, &view).map(|()| view)
    })
    .await
}

async fn wait_for_warning(node: &ClusterNode, text: &str) {
    wait_until("the probe passes with a warning", async || {
        let probe = node.request("GET /health/region", &[], "").await;
        check(
            probe.status == 200 && probe.json().to_string().contains(text),
            format!("{probe:?}"),
        )
    })
    .await;
}

/// Restarts a node with a copy that cannot be read, and returns that copy.
async fn break_engine(cluster: &mut TestCluster, name: &str) -> Disk {
    cluster.stop_node(name).await;
    let copy = cluster.disk(name).placement("p").unwrap();
    copy.store.set_read_error(Some(StoreError::Closed));
    cluster.start_nodes(&[name]).await;
    copy
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_waits_for_the_placement_and_the_replacement_joins_it() {
    let mut cluster = Box::pin(start(TestCluster::builder().region("eu", 3), &["eu"])).await;
    cluster[0].write("POST /v1/cluster/nodes/eu-3/drain", "").await;
    settle(&cluster[0], ["active", "active", "drained"]).await;

    // Without eu-2, the placement needs eu-3 for its quorum.
    let copy = Box::pin(break_engine(&mut cluster, "eu-2")).await;
    wait_for_warning(&cluster[1], "placement p is not running").await;
    cluster.assert_writes_replicate("global").await;
    // The closed connections must suffice, because eu-2 is suspected only a second later.
    for node in [&cluster[0], &cluster[2]] {
        let table = Arc::clone(&node.engine("p").unwrap().handles.nodes);
        until(async || table.outbound_number(&cluster[1].id).is_none()).await;
    }
    cluster[0]
        .write("POST /v1/cluster/nodes/eu-3/remove?fewer_replicas=true", "")
        .await;
    until(async || cluster[2].handles().groups.expelled().is_some()).await;
    cluster[2]
        .request("GET /v1/cluster/nodes", &[], "")
        .await
        .expect(503);
    // The node no longer receives changes to access keys, although the placement still needs it.
    let placed = cluster[2].get("eventual", KEY).await;
    placed.problem_containing(503, "unavailable", "was removed from its region");
    assert_eq!(nodes(&cluster[0]).await["nodes"][2]["state"], "leaving");
    for node in &cluster.nodes()[..2] {
        let view = nodes(node).await;
        assert_ne!(view["settled"], view["partitions"]);
        assert_eq!(view["unsettled_placements"], json!(["p"]));
    }
    cluster[0].write(&format!("PUT {KEY}"), "second").await;

    copy.store.set_read_error(None);
    settle(&cluster[0], ["active", "active", "not_added"]).await;
    cluster.stop_node("eu-3").await;
    cluster.replace_disk("eu-3", Disk::default());
    cluster.add_node("eu-3", async |_| {}).await;
    assert_eq!(settle(&cluster[0], ["active"; 3]).await["nodes"][2]["votes"], 8);
    cluster[2].wait_for_value(KEY, "second").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_copy_is_rebuilt_and_one_recovery_covers_all_engines() {
    let mut cluster = Box::pin(start(TestCluster::builder().region("eu", 3), &["eu"])).await;
    // Incarnations have a resolution of one second.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    cluster.stop_node("eu-1").await;
    cluster.disk("eu-1").copies.lock().clear();
    cluster.start_nodes(&["eu-1"]).await;
    settle(&cluster[0], ["active"; 3]).await;
    cluster[0].wait_for_value(KEY, "first").await;

    cluster.stop_node("eu-2").await;
    cluster.stop_node("eu-3").await;
    let recover = "POST /v1/cluster/nodes/recover?lost=eu-2,eu-3";
    wait_until("the plan covers the placement", async || {
        let plan = cluster[0].request(recover, &[], "").await.json();
        check(plan["placements"]["p"]["groups"][0]["source"] == "eu-1", plan)
    })
    .await;
    cluster[0].write(&format!("{recover}&confirm=true"), "").await;
    settle(&cluster[0], ["active", "not_added", "not_added"]).await;
    cluster[0].wait_for_value(KEY, "first").await;
    cluster[0].write(&format!("PUT {KEY}"), "second").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_follows_roles_and_pauses() {
    let builder = TestCluster::builder()
        .region("a", 1)
        .region("b", 1)
        .region("c", 1);
    let cluster = Box::pin(start(builder, &["a", "b"])).await;
    let a = &cluster[0];
    let b = &cluster[1];
    let writer = async |node: &ClusterNode| {
        let response = node.api(&format!("PUT {KEY}"), &[], "v").await.expect(204);
        response.header("atoll-region").to_owned()
    };
    // The preferred primary is outside the placement.
    a.write("POST /v1/cluster/regions/a/demote?primary=c", "").await;
    assert_eq!(writer(a).await, "b");
    // All primaries are outside the placement.
    b.write("POST /v1/cluster/regions/b/demote", "").await;
    assert_eq!([writer(b).await, writer(a).await], ["a", "a"]);

    let engine = b.engine("p").unwrap();
    b.set_partitioned("a", true).await;
    until(async || {
        engine
            .handles
            .peers
            .links()
            .all(|link| link.is_paused() && link.outbound().is_none())
    })
    .await;
    let rejected = b
        .request(&format!("PUT {KEY}"), &[("atoll-timeout-ms", "2000")], "v")
        .await;
    rejected.problem_containing(503, "unavailable", "no primary is available");
    // The placement has no majority, but the cluster does.
    b.write("POST /v1/cluster/regions/b/promote", "").await;
    b.write(&format!("PUT {KEY}"), "promoted").await;
    b.set_partitioned("a", false).await;
    a.wait_for_value(KEY, "promoted").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unhealthy_engine_only_degrades_its_node() {
    let cluster = Box::pin(start(TestCluster::single_node(), &["us"])).await;
    let engine = cluster[0].engine("p").unwrap();
    engine.handles.partitions.update(SYSTEM_PARTITION, |view| {
        view.write_failure = Some("an I/O error".to_owned());
    });
    wait_for_warning(&cluster[0], "placement p is unhealthy").await;
    cluster.assert_writes_replicate("global").await;
    let workers = cluster[0].request_ok("GET /v1/cluster/workers", "").await.json();
    assert!(
        workers
            .to_string()
            .contains("placement/p/coordinator/follow-pauses")
    );
    cluster.stop().await;
}
