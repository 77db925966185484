//! Tests that surveys find missing copies in running regions, and that commands respect them.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::DatedSurvey;
use atoll_cluster::rpc::{Rpc as _, calls};
use atoll_core::format::{
    DurabilityRequest, HeldPartitions, SurveyCounts, SurveyRoster, SurveyScope, SurveyStep,
};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::durability::DurabilityState;
use atoll_core::model::health::Subject;
use atoll_core::model::partitions::PartitionSet;
use atoll_node::NodePorts;
use serde_json::Value;

use crate::harness::objects::content;
use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};

pub(super) async fn survey(node: &ClusterNode) -> Value {
    node.request_ok("GET /v1/cluster/durability?fresh=true", "")
        .await
        .json()
}

pub(super) async fn verdict(node: &ClusterNode, action: &str, targets: &str) -> Value {
    let target = format!("GET /v1/cluster/durability/check?action={action}&targets={targets}");
    node.request_ok(&target, "").await.json()
}

/// Uploads an object, and waits until its copies are complete.
async fn upload(node: &ClusterNode, bucket: &str) {
    node.s3(&format!("PUT /{bucket}/a"), &[], &content("a", 50_000))
        .await
        .expect(200);
    wait_until("all copies exist", async || {
        let found = survey(node).await;
        check(found["durability"]["state"] == "complete", found)
    })
    .await;
}

async fn assert_rejected(node: &ClusterNode, target: &str, advice: &str) {
    let response = node.request(target, &[], "").await;
    response.problem_containing(409, "conflict", advice);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_copy_on_a_node_of_the_previous_release_blocks_its_removal() {
    let builder = TestCluster::builder()
        .region("us", 3)
        .ports(|name, ports| NodePorts {
            supported_level: if name == "us-1" {
                FeatureLevel::LATEST
            } else {
                FeatureLevel(2)
            },
            ..ports
        });
    let mut cluster = builder.prepare();
    cluster.start_new_nodes(&["us-1", "us-2", "us-3"]).await;
    cluster.create_bucket().await;
    upload(&cluster[0], "photos").await;
    assert_eq!(survey(&cluster[0]).await["durability"]["failure_tolerance"], 2);
    assert_eq!(verdict(&cluster[0], "destroy", "us-3").await["safe"], true);
    assert_eq!(verdict(&cluster[0], "stop", "us-2,us-3").await["safe"], false);

    cluster.stop_node("us-3").await;
    cluster.nodes().iter().for_each(|node| node.disk.chunks.clear());
    assert_eq!(survey(&cluster[0]).await["objects"][0]["state"], "unavailable");
    assert_rejected(&cluster[0], "POST /v1/cluster/nodes/us-3/remove", "--force").await;

    cluster.stop_node("us-2").await;
    let recover = "POST /v1/cluster/nodes/recover?lost=us-2,us-3";
    cluster[0].write(recover, "").await;
    assert_rejected(&cluster[0], &format!("{recover}&confirm=true"), "--force").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stripe_without_room_for_repair_is_at_risk_and_blocks_a_drain() {
    let tables = "[storage]\npack_after_ms = 0\npack_interval_ms = 100";
    let builder = TestCluster::builder()
        .region("us", 3)
        .erasure_coding("2+1")
        .tables(tables);
    let cluster = builder.start_with_bucket().await;
    upload(&cluster[0], "photos").await;
    until(async || {
        cluster
            .nodes()
            .iter()
            .all(|node| node.disk.chunks.ids().is_empty())
    })
    .await;
    cluster[2].disk.shards.mark_full();
    cluster[2].disk.shards.clear();
    assert_eq!(survey(&cluster[0]).await["durability"]["state"], "at_risk");
    assert_eq!(verdict(&cluster[0], "stop", "us-2").await["safe"], false);
    assert_rejected(&cluster[0], "POST /v1/cluster/nodes/us-2/drain", "unreadable").await;

    cluster[2].disk.shards.clear_full();
    until(async || verdict(&cluster[0], "stop", "us-2").await["safe"] == true).await;
    assert!(!cluster[2].disk.shards.ids().is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_object_of_a_placement_is_reported_but_named_only_within_it() {
    let cluster = TestCluster::single_node().start().await;
    cluster.create_placement("p", &["us"]).await;
    let node = &cluster[0];
    node.api("PUT /v1/data/people", &[], r#"{"placement": "p"}"#)
        .await
        .expect(200);
    node.s3("PUT /people", &[], "").await.expect(200);
    upload(node, "people").await;
    let reasons = verdict(node, "destroy", "us-1").await["reasons"].to_string();
    assert!(reasons.contains("placement p: 1 chunk"), "{reasons}");

    node.disk.placement("p").unwrap().chunks.clear();
    let global = survey(node).await;
    assert_eq!(global["durability"]["state"], "lost");
    assert!(global.to_string().contains("can supply 1 chunk"), "{global}");
    assert!(!global.to_string().contains("people"), "{global}");
    let placed = node
        .api("GET /v1/cluster/durability", &[("atoll-placement", "p")], "")
        .await;
    assert_eq!(placed.json()["objects"][0]["bucket"], "people");
    node.request("GET /health/durability", &[], "").await.expect(503);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn region_with_the_only_copy_of_an_object_is_not_evicted() {
    let builder = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 1);
    let mut cluster = builder.start_with_bucket().await;
    upload(cluster.node("eu-1"), "photos").await;
    until(async || {
        cluster
            .nodes()
            .iter()
            .all(|node| !node.disk.chunks.ids().is_empty())
    })
    .await;
    cluster.stop_node("eu-1").await;
    cluster.nodes().iter().for_each(|node| node.disk.chunks.clear());
    let evict = "POST /v1/cluster/regions/eu/evict";
    assert_rejected(&cluster[0], evict, "--abandon-objects").await;
    cluster[0]
        .request_ok(&format!("{evict}?abandon_objects=true"), "")
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_waits_for_a_stopped_node_with_the_only_copy() {
    let mut cluster = TestCluster::two_regions().start_with_bucket().await;
    upload(&cluster[0], "photos").await;
    until(async || !cluster.disk("us-1").chunks.ids().is_empty()).await;
    cluster.stop_node("eu-3").await;
    cluster.nodes().iter().for_each(|node| node.disk.chunks.clear());
    let us = cluster.node("us-1");
    us.write("POST /v1/cluster/regions/eu/decommission", "").await;
    wait_until("the decommission is held", async || {
        let region = us.request_ok("GET /v1/cluster/regions/eu", "").await.json();
        check(
            region["waiting_for"]
                .to_string()
                .contains("only unreachable nodes"),
            region,
        )
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn idle_node_stays_healthy_until_its_object_disks_are_full() {
    let node = TestCluster::single_node().partitions(1).start_isolated().await;
    // Long enough for a worker that waits inside its run to count as stuck.
    tokio::time::sleep(Duration::from_secs(16 * 60)).await;
    let probe = async || {
        node.request_ok("GET /health/region?rebuilding=503", "")
            .await
            .json()
    };
    assert_eq!(probe().await["state"], "healthy");
    node.disk.shards.mark_full();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let health = probe().await;
    assert_eq!(health["state"], "degraded");
    assert!(
        health.to_string().contains("the object disks are full"),
        "{health}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undetected_corruption_blocks_destroying_the_last_intact_copy() {
    for (nodes, tables) in [
        (3, ""),
        (4, "[storage]\npack_after_ms = 0\npack_interval_ms = 100"),
    ] {
        let builder = TestCluster::builder().region("us", nodes).partitions(1);
        let cluster = builder.tables(tables).start_with_bucket().await;
        upload(&cluster[0], "photos").await;
        let is_packed = |node: &ClusterNode| node.disk.chunks.ids().is_empty();
        until(async || nodes == 3 || cluster.nodes().iter().all(is_packed)).await;
        for node in &cluster.nodes()[..2] {
            for id in node.disk.chunks.ids() {
                node.disk.chunks.corrupt(&id);
            }
            for id in node.disk.shards.ids() {
                node.disk.shards.corrupt(id);
            }
        }
        let found = verdict(&cluster[0], "destroy", "us-3").await;
        assert!(found["reasons"].to_string().contains("corrupt copy"), "{found}");
        until(async || verdict(&cluster[0], "destroy", "us-3").await["safe"] == true).await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_backups_are_counted_apart_from_node_failures() {
    let cluster = TestCluster::builder().region("us", 3).partitions(1).start().await;
    let conditions = &cluster[1].handles().conditions;
    conditions.set_backup("current".parse().unwrap(), Some(true));
    conditions.set_backup("failing".parse().unwrap(), Some(false));
    wait_until("another node counts one backup", async || {
        let report = survey(&cluster[0]).await["durability"].take();
        let is_counted = report["data"][1]["failure_tolerance"] == 1;
        check(is_counted && report["failure_tolerance"] == 2, report)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_list_reports_missing_object_data_as_rebuilding() {
    let cluster = TestCluster::builder().region("us", 3).start_with_bucket().await;
    upload(&cluster[0], "photos").await;
    let list = async || cluster[0].request_ok("GET /v1/cluster/nodes", "").await.json();
    until(async || list().await["rebuilding"] == false).await;
    cluster[2].disk.chunks.clear();
    survey(&cluster[0]).await;
    assert_eq!(list().await["rebuilding"], true);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_node_of_a_region_may_stop_once_other_regions_have_its_data() {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let cluster = builder.start_with_bucket().await;
    let node = cluster.node("us-1");
    upload(node, "photos").await;
    until(async || verdict(node, "stop", "us-1").await["safe"] == true).await;
    assert_eq!(verdict(node, "destroy", "us-1").await["safe"], false);
    cluster.disk("eu-1").chunks.clear();
    let reasons = verdict(node, "stop", "us-1").await["reasons"].to_string();
    assert!(reasons.contains("eu has yet to fetch"), "{reasons}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_waits_for_a_second_copy_in_the_remaining_region() {
    let cluster = TestCluster::two_regions().start_with_bucket().await;
    upload(cluster.node("us-1"), "photos").await;
    let has_chunks = |node: &ClusterNode| !node.disk.chunks.ids().is_empty();
    until(async || cluster.nodes().iter().all(has_chunks)).await;
    cluster.disk("eu-2").chunks.clear();
    cluster.disk("eu-3").chunks.clear();
    let eu = cluster.node("eu-1");
    eu.write("POST /v1/cluster/regions/us/decommission", "").await;
    wait_until("the decommission is held", async || {
        let region = eu.request_ok("GET /v1/cluster/regions/us", "").await.json();
        check(region["waiting_for"].to_string().contains("yet to fetch"), region)
    })
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decommission_repairs_a_corrupt_last_copy() {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    let mut cluster = builder.start_with_bucket().await;
    let us = cluster.node("us-1");
    upload(us, "photos").await;
    until(async || !cluster.disk("eu-1").chunks.ids().is_empty()).await;
    for id in us.disk.chunks.ids() {
        us.disk.chunks.corrupt(&id);
    }
    us.write("POST /v1/cluster/regions/eu/decommission", "").await;
    until(async || us.request_ok("GET /v1/cluster/regions/eu", "").await.json()["state"] == "removed").await;
    cluster.stop_node("eu-1").await;
    let us = cluster.node("us-1");
    let version = us.find_object("a").await.unwrap();
    us.read_object("a", &version, 0..50_000).await.unwrap();
    cluster.stop().await;
}

/// Runs a survey of changes in a region with one node, given the recorded tolerance of its chunks.
async fn survey_changes(node: &ClusterNode, recorded: usize) -> SurveyCounts {
    let inventory = &node.services().inventory;
    let id = inventory.identity.node;
    let counted = PartitionSet::all(inventory.identity.partitions);
    let replicas = HeldPartitions {
        held: counted,
        current: counted,
        unexpanded: PartitionSet::default(),
    };
    let roster = SurveyRoster {
        reports: Vec::new(),
        partitions: [(id, replicas)].into(),
        members: [id].into(),
        sources: [id].into(),
        staying: [id].into(),
        receivers: [].into(),
    };
    let step = SurveyStep {
        roster,
        counted,
        scope: SurveyScope::Changed,
        recorded: [(Subject::Chunks, recorded)].into(),
        check: None,
        after: None,
    };
    let response = inventory.handle(DurabilityRequest::Step(Box::new(step))).await;
    calls::RunSurveyStep::decode(&response).unwrap().unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survey_of_changes_examines_only_new_and_incomplete_chunks() {
    let cluster = TestCluster::single_node().start_with_bucket().await;
    let node = &cluster[0];
    let examined = async || {
        let tallies = survey_changes(node, 0).await.findings.tallies;
        tallies
            .get(&Subject::Chunks)
            .map(|tally| (tally.total, tally.lost))
    };
    upload(node, "photos").await;
    // The chunk stays queued until the surveying node has recorded its lower tolerance.
    assert_eq!(survey_changes(node, 1).await.tolerances[&Subject::Chunks], 0);
    assert_eq!(examined().await, Some((1, 0)));
    assert_eq!(examined().await, None);

    node.disk.chunks.clear();
    assert_eq!(survey(node).await["durability"]["state"], "lost");
    for _ in 0..2 {
        assert_eq!(examined().await, Some((1, 1)));
    }
    node.s3("DELETE /photos/a", &[], "").await.expect(204);
    assert_eq!(examined().await, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divided_survey_finds_a_lost_object() {
    let cluster = TestCluster::builder().region("us", 4).start_with_bucket().await;
    upload(&cluster[0], "photos").await;
    assert_eq!(survey(&cluster[3]).await["durability"]["failure_tolerance"], 2);
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.disk.chunks.mark_full());
    cluster.nodes().iter().for_each(|node| node.disk.chunks.clear());
    assert_eq!(survey(&cluster[3]).await["objects"][0]["state"], "lost");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survey_that_omitted_a_returned_node_is_unknown_and_is_repeated() {
    let builder = TestCluster::builder().region("us", 3).partitions(1);
    let cluster = builder.start_with_bucket().await;
    upload(&cluster[0], "photos").await;
    let checker = Arc::clone(&cluster[0].services().inventory.health_checker);
    let mut result = Arc::unwrap_or_clone(checker.durability.survey().unwrap().result);
    result.nodes.remove(&cluster[2].id);
    result
        .findings
        .tallies
        .entry(Subject::Chunks)
        .or_default()
        .unavailable = 1;
    checker.durability.on_unreachable(cluster[2].id);
    assert!(checker.durability.publish(DatedSurvey {
        result: Arc::new(result),
        started_at: tokio::time::Instant::now(),
    }));
    let report = checker.durability_report();
    assert_eq!(
        (report.state, report.failure_tolerance),
        (DurabilityState::Unknown, None)
    );
    assert!(report.problems[0].summary.contains("us-3 returned"), "{report:?}");
    until(async || checker.durability_report().state == DurabilityState::Complete).await;
    drop(checker);
    cluster.stop().await;
}
