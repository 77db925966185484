//! Tests bounded counters through partitions, restarts, lost disks and departures.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_node::NodePorts;
use atoll_storage::bump_incarnation;
use serde_json::{Value, json};

use crate::harness::api_client::TestResponse;
use crate::harness::feeds::Replica;
use crate::harness::{ClusterBuilder, ClusterNode, Disk, TestCluster, check, until, wait_until};

const PATH: &str = "/v1/data/shop/bounded_counters/k";

async fn rights(node: &ClusterNode) -> Value {
    let response = node.get("local_quorum", &format!("{PATH}/rights")).await;
    serde_json::from_slice::<Value>(&response.body).unwrap()["rights"].take()
}

/// Sells tickets, with their number as the idempotency key.
async fn sell(node: &ClusterNode, count: i64) -> TestResponse {
    let key = count.to_string();
    let body = json!({"add": -count}).to_string();
    node.request(&format!("POST {PATH}"), &[("idempotency-key", &key)], &body)
        .await
}

/// Repeats a sale until its response contains `text`.
async fn sell_until(node: &ClusterNode, count: i64, text: &str) {
    wait_until(
        &format!("selling {count} on {} returns {text}", node.id),
        async || {
            let body = String::from_utf8_lossy(&sell(node, count).await.body).into_owned();
            check(body.contains(text), body)
        },
    )
    .await;
}

async fn sell_the_last(node: &ClusterNode, count: i64) {
    sell_until(node, count, r#""value":0"#).await;
    sell(node, 1).await.problem(409, "sold_out");
}

fn regions(us_nodes: usize) -> ClusterBuilder {
    TestCluster::builder().region("eu", 1).region("us", us_nodes)
}

/// Creates the counter with 50 rights per region, and waits until each region has a share.
async fn stock(cluster: &TestCluster) {
    let count = 1 + cluster[0].handles().peers.iter().count();
    let body = json!({"value": 50 * count}).to_string();
    cluster[0].request_ok(&format!("PUT {PATH}"), &body).await;
    until(async || {
        rights(&cluster[1])
            .await
            .as_object()
            .is_some_and(|held| held.len() == count)
    })
    .await;
    cluster.converge().await;
}

async fn start(regions: ClusterBuilder) -> TestCluster {
    let cluster = Box::pin(regions.start()).await;
    cluster.assert_writes_replicate("connected").await;
    stock(&cluster).await;
    cluster
}

/// Requests a change and waits until the region list is stable.
async fn change(node: &ClusterNode, target: &str, body: &str) {
    node.write(target, body).await;
    until(async || node.handles().peers.list().changing().next().is_none()).await;
}

/// Also checks that sales are neither ignored nor subtracted twice.
async fn reclaim_from_eu(node: &ClusterNode, sold: u64) {
    let target = format!("POST {PATH}/reclaim");
    let body = |sold: u64| json!({"region": "eu", "sold": sold}).to_string();
    let excessive = node.request(&target, &[], &body(1000)).await;
    excessive.problem(409, "conflict");
    node.write(&target, &body(sold)).await;
    let repeated = node.request(&target, &[], &body(sold.max(1))).await;
    repeated.problem(409, "conflict");
    node.write(&target, &body(0)).await;
}

#[tokio::test]
async fn floor_holds_in_batches_and_retries() {
    let node = TestCluster::single_node().start_isolated().await;
    let create = async |body| node.request(&format!("PUT {PATH}"), &[], body).await;
    sell(&node, 4).await.problem(404, "not_found");
    create(r#"{"value": -1}"#).await.problem(400, "invalid_request");
    create(r#"{"value": 3, "floor": -2}"#).await.expect(204);
    create(r#"{"value": 3}"#).await.problem(409, "conflict");
    let add = json!({"type": "bounded_counter", "op": "add", "key": "k", "add": -3});
    let batch = json!({"operations": [add, add]}).to_string();
    let rejected = node.request("POST /v1/data/shop/batch", &[], &batch).await;
    assert_eq!(rejected.problem(409, "sold_out")["operation"], 1);
    for _ in 0..2 {
        assert_eq!(sell(&node, 4).await.json(), json!({"value": -1}));
    }
    assert_eq!(
        node.get("eventual", PATH).await.json(),
        json!({"value": -1, "floor": -2})
    );
    let unknown = node
        .request(&format!("POST {PATH}/reclaim"), &[], r#"{"region": "mars"}"#)
        .await;
    unknown.problem(404, "not_found");
    node.request_ok(&format!("DELETE {PATH}"), "").await;
    node.get("eventual", PATH).await.problem(404, "not_found");
}

#[tokio::test]
async fn unreachable_rights_are_not_sold_out() {
    let cluster = start(regions(3)).await;
    cluster[0].set_partitioned("us", true).await;
    sell(&cluster[1], 30).await.expect(200);
    sell(&cluster[0], 101).await.problem(409, "sold_out");
    sell(&cluster[0], 70)
        .await
        .problem_containing(503, "rights_unavailable", "us holds rights");
    cluster[0].set_partitioned("us", false).await;
    sell_the_last(&cluster[0], 70).await;
    cluster.stop().await;
}

#[tokio::test]
async fn new_incarnation_inherits_rights_once_all_regions_respond() {
    let mut cluster = start(regions(1)).await;
    cluster[0].set_partitioned("us", true).await;
    sell(&cluster[0], 10).await.expect(200);
    cluster.stop_node("eu-1").await;
    cluster.start_nodes(&["eu-1"]).await;
    sell_until(&cluster[0], 2, "frozen until eu can reach us").await;
    cluster[0].set_partitioned("us", false).await;
    sell_the_last(&cluster[1], 90).await;
    cluster.stop().await;
}

#[tokio::test]
async fn lost_or_rolled_back_disk_freezes_rights_until_they_are_reclaimed() {
    for is_wiped in [true, false] {
        let mut cluster = start(regions(1)).await;
        let disk = if is_wiped {
            Disk::default()
        } else {
            cluster.disk("eu-1").snapshot()
        };
        cluster.assert_writes_replicate("after the snapshot").await;
        cluster[0].set_partitioned("us", true).await;
        sell(&cluster[0], 10).await.expect(200);
        cluster.stop_node("eu-1").await;
        cluster.replace_disk("eu-1", disk);
        cluster.start_nodes(&["eu-1"]).await;
        // After the rollback, the evidence is in another partition and may not have arrived yet.
        sell_until(&cluster[0], 100, "bounded-counter reclaim").await;
        cluster.converge().await;
        // The evidence of the loss must survive a restart.
        cluster.stop_node("eu-1").await;
        cluster.start_nodes(&["eu-1"]).await;
        sell_until(&cluster[1], 90, "bounded-counter reclaim").await;
        reclaim_from_eu(&cluster[1], 10).await;
        sell_the_last(&cluster[1], 90).await;
        cluster.stop().await;
    }
}

#[tokio::test]
async fn declared_rollback_survives_a_restart_without_writes() {
    let is_declared = Arc::new(AtomicBool::new(false));
    let option = Arc::clone(&is_declared);
    let mut cluster = start(regions(1).ports(move |_, ports| NodePorts {
        new_incarnation: option.swap(false, Ordering::Relaxed),
        ..ports
    }))
    .await;
    let disk = cluster.disk("eu-1").snapshot();
    cluster[0].set_partitioned("us", true).await;
    sell(&cluster[0], 10).await.expect(200);
    bump_incarnation(&*disk.store, Path::new("memory"), cluster[0].now(), None).unwrap();
    is_declared.store(true, Ordering::Relaxed);
    for _ in 0..2 {
        cluster.stop_node("eu-1").await;
        cluster.replace_disk("eu-1", disk.clone());
        cluster.start_nodes(&["eu-1"]).await;
    }
    sell_until(&cluster[0], 100, "bounded-counter reclaim").await;
    reclaim_from_eu(&cluster[0], 10).await;
    sell_the_last(&cluster[0], 90).await;
    cluster.stop().await;
}

#[tokio::test]
async fn declared_rollback_covers_an_incarnation_from_a_fast_clock() {
    let mut fast = Box::pin(regions(1).start()).await;
    let tomorrow = fast[0].now().plus(Duration::from_hours(24));
    fast.stop_node("us-1").await;
    let disk = fast.disk("us-1").clone();
    bump_incarnation(&*disk.store, Path::new("memory"), tomorrow, None).unwrap();
    fast.start_nodes(&["us-1"]).await;
    let writer = fast.node("us-1");
    writer.write("PUT /v1/data/shop/registers/k", "v").await;
    let incarnation = writer.handles().local_replica.replica().incarnation;
    fast.stop().await;

    // Only a region of several nodes derives the declared incarnation from its clock.
    let cluster = Box::pin(regions(3).start()).await;
    let replica = &cluster.node("us-1").handles().local_replica;
    replica.declare_loss(&*disk.store).unwrap();
    assert_eq!(replica.declared_loss(), Some(incarnation));
    cluster.stop().await;
}

#[tokio::test]
async fn departed_regions_rights_are_frozen_with_its_successors() {
    let mut cluster = start(regions(1).region("za", 1)).await;
    change(
        &cluster[1],
        "POST /v1/cluster/regions/za/decommission?successor=eu",
        "",
    )
    .await;
    cluster.stop_node("eu-1").await;
    change(&cluster[0], "POST /v1/cluster/regions/eu/evict?force=true", "").await;
    sell_until(&cluster[0], 150, "bounded-counter reclaim").await;
    assert!(rights(&cluster[0]).await["za"].is_u64());
    reclaim_from_eu(&cluster[0], 0).await;
    sell_the_last(&cluster[0], 150).await;
    cluster.stop().await;
}

#[tokio::test]
async fn removed_counter_leaves_no_rights_for_its_replacement() {
    let cluster = start(regions(1)).await;
    let delete = format!("DELETE {PATH}");
    for removal in [
        &delete,
        "DELETE /v1/data/shop",
        "POST /v1/cluster/erasures?namespace=shop&prefix=k",
    ] {
        cluster[0].write(removal, "").await;
        for node in cluster.nodes() {
            until(async || node.get("eventual", PATH).await.status == 404).await;
        }
        stock(&cluster).await;
        assert_eq!(
            rights(&cluster[0]).await,
            json!({"eu": 50, "us": 50}),
            "{removal}"
        );
    }
    sell_the_last(&cluster[1], 100).await;
    cluster.stop().await;
}

#[tokio::test]
async fn feed_reports_sales_but_not_transfers() {
    let cluster = start(regions(1)).await;
    let mut feed = Replica::default();
    let us = &cluster[1];
    assert_eq!(feed.catch_up(us, "shop").await[0]["floor"], 0);
    sell_the_last(us, 100).await;
    let events = feed.catch_up(us, "shop").await;
    assert!(events.len() == 1 && events[0]["value"] == 0, "{events:?}");
    us.write(&format!("DELETE {PATH}"), "").await;
    assert_eq!(feed.catch_up(us, "shop").await[0]["op"], "delete");
    cluster.stop().await;
}

#[tokio::test]
async fn tenant_over_its_quota_sells_only_its_own_stock() {
    let cluster = start(regions(1)).await;
    let eu = &cluster[0];
    let us = &cluster[1];
    let path = PATH.replace("shop", "acme%2Fshop");
    eu.write(&format!("PUT {path}"), r#"{"value": 8}"#).await;
    eu.write("PUT /v1/data/acme%2F", r#"{"quota_bytes": 1}"#).await;
    for node in cluster.nodes() {
        let target = "POST /v1/data/acme%2Fshop/sets/filler";
        let body = || json!({"add": [node.now().as_millis().to_string()]}).to_string();
        until(async || node.request(target, &[], &body()).await.status == 507).await;
    }
    us.write(&format!("POST {path}"), r#"{"add": -8}"#).await;
    us.api(&format!("POST {path}"), &[], r#"{"add": -1}"#)
        .await
        .problem(409, "sold_out");
    sell_the_last(us, 100).await;
    cluster.stop().await;
}

#[tokio::test]
async fn evicted_region_keeps_its_rights_until_they_are_reclaimed() {
    let mut cluster = start(regions(1)).await;
    cluster.stop_node("eu-1").await;
    change(&cluster[0], "POST /v1/cluster/regions/eu/evict?force=true", "").await;
    sell_until(&cluster[0], 95, "bounded-counter reclaim").await;
    reclaim_from_eu(&cluster[0], 5).await;
    sell_the_last(&cluster[0], 95).await;
    cluster.stop().await;
}

#[tokio::test]
async fn region_that_stops_accepting_writes_gives_up_its_rights() {
    for (target, body) in [
        ("POST /v1/cluster/regions/eu/decommission", ""),
        ("POST /v1/cluster/regions/eu/demote", ""),
        (
            "PUT /v1/data/shop",
            r#"{"home_region": "us", "mode": "home_writes"}"#,
        ),
        (
            "PUT /v1/data/shop",
            r#"{"home_region": "us", "default_consistency": "strong"}"#,
        ),
    ] {
        let cluster = start(regions(1)).await;
        change(&cluster[1], target, body).await;
        sell_the_last(&cluster[1], 100).await;
        cluster.stop().await;
    }
}

#[tokio::test]
async fn exactly_one_concurrent_creation_succeeds() {
    let cluster = Box::pin(regions(3).start()).await;
    cluster.assert_writes_replicate("connected").await;
    let target = format!("PUT {PATH}");
    // The namespace has no home region in the first round.
    for round in 0..2 {
        let mut creations = Vec::new();
        for node in cluster.nodes() {
            creations.push(node.request(&target, &[], r#"{"value": 9}"#));
        }
        let responses = futures_util::future::join_all(creations).await;
        let count = |status: u16| {
            responses
                .iter()
                .filter(|response| response.status == status)
                .count()
        };
        assert_eq!((count(204), count(409)), (1, 3), "round {round}: {responses:?}");
        cluster[round].request_ok(&format!("DELETE {PATH}"), "").await;
    }
    cluster.stop().await;
}
