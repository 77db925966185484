//! Tests of `atoll node recover` (decision 0067), and of replacing the lost nodes.

use std::time::Duration;

use atoll_core::format::group::RecoveryStep;
use atoll_core::format::keys::raft;
use atoll_core::model::causality::Consistency;
use atoll_core::model::consensus::REGION_GROUP;
use atoll_core::model::request::Precondition;
use atoll_runtime::env::store::Family;
use serde_json::{Value, json};

use super::{assert_all, write_all};
use crate::harness::api_client::TestResponse;
use crate::harness::objects::content;
use crate::harness::{Access, ClusterNode, Disk, TestCluster, check, until, wait_until};

async fn start(nodes: usize) -> TestCluster {
    let builder = TestCluster::builder().region("eu", nodes).region("us", 1);
    let cluster = builder.partitions(8).start_with_bucket().await;
    settle(&cluster, nodes).await;
    write_all(&cluster, "before").await;
    cluster.converge().await;
    cluster
}

/// Waits until the region has `members` members and all groups have their planned replicas.
async fn settle(cluster: &TestCluster, members: usize) -> Value {
    wait_until("the membership is settled", async || {
        let view = cluster[0].request_ok("GET /v1/cluster/nodes", "").await.json();
        let nodes = view["nodes"].as_array().unwrap().iter();
        let count = nodes.filter(|node| node["state"] != "not_added").count();
        check(view["settled"] == view["partitions"] && count == members, &view).map(|()| view)
    })
    .await
}

/// Returns the voters of each group, starting with the region group.
async fn voters(cluster: &TestCluster, members: usize) -> Vec<Vec<String>> {
    let view = settle(cluster, members).await;
    let groups = view["groups"].as_array().unwrap().iter();
    groups
        .map(|group| serde_json::from_value(group["voters"].clone()).unwrap())
        .collect()
}

async fn dry_run(node: &ClusterNode, lost: &str) -> TestResponse {
    node.request(&format!("POST /v1/cluster/nodes/recover?lost={lost}"), &[], "")
        .await
}

/// Waits until the lost nodes are suspected and the response to a dry run contains `text`.
async fn wait_for_dry_run(node: &ClusterNode, lost: &str, text: &str) -> TestResponse {
    wait_until("the dry run has the expected result", async || {
        let response = dry_run(node, lost).await;
        let is_expected = String::from_utf8_lossy(&response.body).contains(text);
        check(is_expected, format!("{response:?}")).map(|()| response)
    })
    .await
}

/// Executes a recovery and returns the rebuilt groups.
async fn recover(node: &ClusterNode, lost: &str) -> Vec<Value> {
    let plan = wait_for_dry_run(node, lost, "survivors").await.json();
    assert_eq!(plan["executed"], false);
    let target = format!("POST /v1/cluster/nodes/recover?lost={lost}&confirm=true");
    let executed = node.request_ok(&target, "").await.json();
    assert_eq!(executed["executed"], true);
    executed["groups"].as_array().unwrap().clone()
}

async fn assert_serves(cluster: &TestCluster, members: usize, value: &str) {
    settle(cluster, members).await;
    cluster.converge().await;
    assert_all(cluster, value).await;
    write_all(cluster, "after").await;
    cluster.converge().await;
    assert_all(cluster, "after").await;
}

async fn replace(cluster: &mut TestCluster, name: &str) {
    cluster.replace_disk(name, Disk::default());
    cluster.add_node(name, async |_| {}).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_are_lost_and_the_stale_survivor_catches_up_from_another_region() {
    let mut cluster = start(5).await;
    let groups = voters(&cluster, 5).await;
    let is_spared = |lost: &[String]| lost.iter().any(|node| !groups[0].contains(node));
    let mut rotations = groups
        .iter()
        .flat_map(|voters| (0..3).map(|first| [0, 1, 2].map(|offset| voters[(first + offset) % 3].clone())));
    let [stale, first, second] = rotations.find(|voters| is_spared(&voters[1..])).unwrap();
    let lost = format!("{first},{second}");

    // Within the region, only the lost nodes receive these writes.
    cluster.stop_node(&stale).await;
    write_all(&cluster, "missed").await;
    let bytes = content("object", 100_000);
    let names: Vec<String> = (0..16).map(|number| format!("object-{number}")).collect();
    for name in &names {
        let us = cluster.node("us-1");
        let stored = us.store_object(name, &bytes).await;
        let put = us.put_object(name, &stored, Consistency::LocalQuorum, Precondition::default());
        assert_eq!(put.await, Ok(true));
    }
    cluster.converge().await;
    cluster.stop_node(&first).await;
    cluster.stop_node(&second).await;
    let unnamed = wait_for_dry_run(&cluster[0], &lost, "not named").await;
    unnamed.problem_containing(409, "conflict", &stale);
    cluster.start_nodes(&[&stale]).await;

    let rebuilt = recover(cluster.node(&stale), &lost).await;
    assert!(rebuilt.iter().all(|group| group["first_partition"] != 0));
    assert!(
        rebuilt.iter().any(|group| group["source"] == *stale),
        "{rebuilt:?}"
    );
    assert_serves(&cluster, 3, "missed").await;
    for node in cluster.nodes_of("eu") {
        for name in &names {
            until(async || node.has_chunks(&node.find_object(name).await.unwrap()).await).await;
        }
    }
    replace(&mut cluster, &first).await;
    assert_serves(&cluster, 4, "after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_are_lost_and_are_fenced_when_they_return() {
    let mut cluster = start(3).await;
    let partition = cluster[0].partition_of("shop", "k0");
    let replica_id = |cluster: &TestCluster| cluster[0].handles().local_replica.replica_for(partition);
    let before = replica_id(&cluster);
    let rejected = dry_run(&cluster[0], "eu-2").await;
    rejected.problem_containing(409, "conflict", "eu-2 is reachable");
    let rejected = dry_run(&cluster[0], "us-1").await;
    rejected.problem_containing(404, "not_found", "us-1 is not a member");
    cluster.stop_node("eu-2").await;
    wait_for_dry_run(&cluster[0], "eu-2", "atoll node remove")
        .await
        .expect(409);
    cluster.stop_node("eu-3").await;

    assert_eq!(recover(&cluster[0], "eu-2,eu-3").await.len(), 4);
    assert_serves(&cluster, 1, "before").await;
    assert!(replica_id(&cluster).incarnation > before.incarnation);
    assert_eq!(recover(&cluster[0], "eu-2,eu-3").await.len(), 0);

    // Without the survivor, the lost nodes form a quorum, but the other region rejects them.
    cluster.stop_node("eu-1").await;
    cluster.stop_node("us-1").await;
    cluster.start_nodes(&["eu-2", "eu-3", "us-1"]).await;
    write_all(&cluster, "zombie").await;
    until(async || {
        let status = cluster[0].request_ok("GET /v1/cluster/status", "").await;
        String::from_utf8_lossy(&status.body).contains("declared lost")
    })
    .await;
    cluster.start_nodes(&["eu-1"]).await;
    for name in ["eu-2", "eu-3"] {
        until(async || cluster.node(name).handles().groups.expelled().is_some()).await;
    }
    cluster.stop_node("eu-2").await;
    cluster.stop_node("eu-3").await;
    assert_serves(&cluster, 1, "after").await;

    replace(&mut cluster, "eu-2").await;
    replace(&mut cluster, "eu-3").await;
    assert_serves(&cluster, 3, "after").await;
    cluster.stop().await;
}

/// See <https://github.com/tikv/tikv/issues/10483> for groups without any replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_without_replicas_resyncs_from_another_region() {
    let mut cluster = start(5).await;
    let groups = voters(&cluster, 5).await;
    let index = groups.len() - 1;
    let lost = groups.last().unwrap();
    let partition = cluster.config.partitions.ids().nth(index).unwrap();
    let others = cluster.nodes_of("eu").iter();
    for node in others.filter(|node| !lost.contains(&node.id.to_string())) {
        until(async || !node.handles().groups.has_replica(partition)).await;
    }
    for name in lost {
        cluster.stop_node(name).await;
    }
    let rebuilt = recover(&cluster[0], &lost.join(",")).await;
    assert_eq!(rebuilt.last().unwrap()["reason"], json!("no_replica"));
    until(async || cluster.nodes().iter().all(|node| node.holds(partition))).await;
    assert_serves(&cluster, 2, "before").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_recovery_resumes_after_a_restart() {
    let mut cluster = TestCluster::builder().region("eu", 3).start().await;
    write_all(&cluster, "before").await;
    cluster.converge().await;
    cluster.stop_node("eu-1").await;
    cluster.stop_node("eu-2").await;
    wait_for_dry_run(&cluster[0], "eu-1,eu-2", "survivors").await;
    let raft = cluster[0].services().node_admin.raft.clone().unwrap();
    let lost = ["eu-1", "eu-2"].map(|name| name.parse().unwrap()).into();
    let plan = raft.recovery.plan(&lost).await.unwrap();
    raft.recovery
        .handle_step(RecoveryStep::Fence(plan.lost))
        .await
        .unwrap();
    for group in &plan.groups[..2] {
        let step = RecoveryStep::Rebuild(group.group, group.rebuild.clone());
        assert_eq!(raft.recovery.handle_step(step.clone()).await, Ok(()));
        assert!(
            raft.recovery.handle_step(step).await.is_err(),
            "the plan is outdated"
        );
    }
    drop(raft);
    cluster.stop_node("eu-3").await;
    cluster.start_nodes(&["eu-3"]).await;

    assert_eq!(recover(&cluster[0], "eu-1,eu-2").await.len(), 2);
    assert_serves(&cluster, 1, "before").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_waits_for_a_restarting_group_but_not_for_a_stuck_group() {
    let mut cluster = TestCluster::builder().region("eu", 3).start().await;
    write_all(&cluster, "before").await;
    cluster.converge().await;
    cluster.stop_node("eu-1").await;
    cluster.stop_node("eu-2").await;
    let node = &cluster[0];
    wait_for_dry_run(node, "eu-1,eu-2", "survivors").await;

    // The group cannot restart until it has read its vote.
    let vote = raft::vote(REGION_GROUP);
    let stall = node.disk.stall.block(Access::Get, Family::Raft, &vote);
    assert!(node.handles().workers.inject_panic("raft/group/0"));
    stall.wait_until_blocked().await;
    let target = "POST /v1/cluster/nodes/recover?lost=eu-1,eu-2&confirm=true";
    let rejected = node.request(target, &[], "").await;
    rejected.problem_containing(503, "unavailable", "Raft group 0 is not running on eu-3");

    tokio::join!(node.request_ok(target, ""), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        drop(stall);
    });
    assert_serves(&cluster, 1, "before").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_node_is_not_added_with_its_last_known_data_directory() {
    let mut cluster = TestCluster::builder().region("eu", 3).start().await;
    write_all(&cluster, "before").await;
    cluster.stop_node("eu-3").await;
    cluster[0].write("POST /v1/cluster/nodes/eu-3/remove", "").await;
    settle(&cluster, 2).await;
    let added = cluster[0]
        .request("POST /v1/cluster/nodes/eu-3/add", &[], "")
        .await;
    added.problem_containing(503, "unavailable", "eu-3 is unreachable");
    replace(&mut cluster, "eu-3").await;
    assert_serves(&cluster, 3, "before").await;
    cluster.stop().await;
}
