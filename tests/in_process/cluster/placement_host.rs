//! Tests the lifecycle and the connections of placement engines.

use std::time::Duration;

use atoll_cluster::rpc::query_readiness;
use atoll_net::https::http_client;
use atoll_net::https::test_certificate::TestCertificate;
use atoll_runtime::env::DialTarget;
use atoll_runtime::env::store::StoreError;
use atoll_services::admin::ReloadMode;
use axum::body::Body;
use axum::http::Request;
use serde_json::json;

use crate::cluster::workers::start_full_node;
use crate::harness::{ClusterBuilder, ClusterNode, DEADLINE, TestCluster, s3_client, until};

const EU: &str = "/v1/cluster/placements/eu";
const KEY: &str = "/v1/data/shop/registers/k";
const VALUE: &str = "resident-value";

fn regions(ids: &[&str]) -> ClusterBuilder {
    ids.iter()
        .fold(TestCluster::builder(), |builder, id| builder.region(id, 1))
}

/// Creates the placement `eu` with one register, and waits until all members have the register.
async fn place(cluster: &TestCluster, members: &[&str]) {
    cluster.create_placement("eu", members).await;
    let first = &cluster.nodes_of(members[0])[0];
    first.write("PUT /v1/data/shop", r#"{"placement": "eu"}"#).await;
    first.write(&format!("PUT {KEY}"), VALUE).await;
    assert_stored_in(cluster, members).await;
}

async fn assert_stored_in(cluster: &TestCluster, members: &[&str]) {
    cluster.wait_for_placement("eu", members).await;
    for node in cluster.nodes() {
        if members.contains(&node.handles().identity.region.as_str()) {
            until(async || node.disk.contains(VALUE.as_bytes())).await;
        } else {
            assert!(!node.disk.contains(VALUE.as_bytes()), "{}", node.id);
        }
    }
}

async fn change(node: &ClusterNode, method: &str, region: &str) {
    node.api(&format!("{method} {EU}/regions/{region}"), &[], "")
        .await
        .expect(200);
}

async fn write_to_quorum(node: &ClusterNode) {
    let headers = [("atoll-consistency", "global_quorum")];
    node.api(&format!("PUT {KEY}"), &headers, VALUE).await.expect(204);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_moves_as_regions_are_added_removed_and_added_again() {
    let cluster = regions(&["a", "b"]).start().await;
    place(&cluster, &["a"]).await;
    for (from, to) in [("a", "b"), ("b", "a")] {
        change(&cluster[0], "PUT", to).await;
        assert_stored_in(&cluster, &["a", "b"]).await;
        write_to_quorum(&cluster.nodes_of(to)[0]).await;
        let store = std::sync::Arc::downgrade(&cluster.nodes_of(from)[0].disk.placement("eu").unwrap().store);
        change(&cluster[0], "DELETE", from).await;
        assert_stored_in(&cluster, &[to]).await;
        until(async || store.strong_count() == 0).await;
    }
    for (target, text) in [
        (format!("{EU}/regions/a?force=true"), "last copy"),
        (EU.to_owned(), "in use by shop"),
    ] {
        cluster[1]
            .api(&format!("DELETE {target}"), &[], "")
            .await
            .problem_containing(409, "conflict", text);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_founder_waits_for_a_later_member_and_resyncs() {
    let mut cluster = regions(&["a", "b", "c"]).start().await;
    place(&cluster, &["a"]).await;
    change(&cluster[0], "PUT", "b").await;
    assert_stored_in(&cluster, &["a", "b"]).await;
    cluster.stop_node("a-1").await;
    cluster.stop_node("b-1").await;
    cluster.start_new_nodes(&["a-1"]).await;
    let is_confirmed = || {
        cluster[0]
            .engine("eu")
            .is_some_and(|eu| eu.handles.local_replica.is_confirmed())
    };
    until(async || is_confirmed()).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(
        cluster[0]
            .engine("eu")
            .unwrap()
            .handles
            .peers
            .list()
            .is_provisional()
    );
    cluster.start_nodes(&["b-1"]).await;
    assert_stored_in(&cluster, &["a", "b"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_from_before_a_second_member_starts_a_new_incarnation() {
    let mut cluster = regions(&["a", "b"]).start().await;
    place(&cluster, &["a"]).await;
    let snapshot = cluster[0].disk.snapshot();
    change(&cluster[0], "PUT", "b").await;
    assert_stored_in(&cluster, &["a", "b"]).await;
    write_to_quorum(&cluster[0]).await;
    let confirmed_id = |cluster: &TestCluster| {
        let engine = cluster.node("a-1").engine("eu")?;
        let local = &engine.handles.local_replica;
        local.is_confirmed().then(|| local.replica())
    };
    let before = confirmed_id(&cluster).unwrap();
    cluster.stop_node("a-1").await;
    cluster.replace_disk("a-1", snapshot);
    cluster.start_nodes(&["a-1"]).await;
    until(async || confirmed_id(&cluster).is_some()).await;
    assert!(confirmed_id(&cluster).unwrap() > before);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resyncing_region_does_not_report_a_bucket_as_missing() {
    let mut cluster = regions(&["eu", "us"]).start_with_bucket().await;
    cluster.stop_node("eu-1").await;
    cluster.stop_node("us-1").await;
    cluster.start_new_nodes(&["eu-1"]).await;
    let response = s3_client::send(&cluster[0], "GET /photos/k", &[], "").await;
    response.expect(503);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_region_placement_recovers_from_a_lost_region() {
    let mut cluster = regions(&["a", "b", "c"]).start().await;
    place(&cluster, &["a", "b"]).await;
    cluster.stop_node("b-1").await;
    until(async || cluster[0].connections_to("b").is_empty()).await;
    let removal = format!("DELETE {EU}/regions/b");
    let (removed, created) = tokio::join!(
        Box::pin(cluster[0].request(&removal, &[], "")),
        Box::pin(cluster[0].request("PUT /v1/cluster/placements/us", &[], r#"{"regions": ["b"]}"#)),
    );
    removed.problem_containing(503, "unavailable", "--force");
    created.problem_containing(503, "unavailable", "b is unreachable");
    change(&cluster[1], "DELETE", "b?force=true").await;
    cluster.wait_for_placement("eu", &["a"]).await;
    write_to_quorum(&cluster[0]).await;
    // A region that returns deletes its copy.
    cluster.start_nodes(&["b-1"]).await;
    assert_stored_in(&cluster, &["a"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_follows_departures_from_the_cluster() {
    let mut cluster = regions(&["a", "b", "c"]).start().await;
    place(&cluster, &["b", "c"]).await;
    cluster[0]
        .write("POST /v1/cluster/regions/c/decommission", "")
        .await;
    assert_stored_in(&cluster, &["b"]).await;
    until(async || cluster[0].handles().peers.list().has_departed()).await;
    cluster.stop_node("c-1").await;
    cluster.stop_node("b-1").await;
    for action in ["decommission", "evict"] {
        let response = cluster[0]
            .api(&format!("POST /v1/cluster/regions/b/{action}"), &[], "")
            .await;
        response.problem_containing(409, "conflict", "last copy of placement eu");
    }
    cluster[0]
        .write("POST /v1/cluster/regions/b/evict?force=true", "")
        .await;
    assert_eq!(
        cluster[0].request_ok(&format!("GET {EU}"), "").await.json()["regions"],
        json!([])
    );
    change(&cluster[0], "PUT", "a").await;
    cluster[0].write(&format!("POST {EU}/open?force=true"), "").await;
    write_to_quorum(&cluster[0]).await;
    assert_stored_in(&cluster, &["a"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hubs_carry_placements_without_storing_them() {
    let hubs = ["g", "h"];
    let mut cluster = regions(&hubs)
        .spoke("a", 1, &hubs)
        .spoke("b", 1, &hubs)
        .start()
        .await;
    place(&cluster, &["a", "b"]).await;
    let target = format!("PUT {EU}");
    let redirect = |ids: &[&str]| json!({"regions": ids, "transit": "redirect"}).to_string();
    let response = cluster[0].api(&target, &[], &redirect(&["a", "b"])).await;
    response.problem_containing(409, "conflict", "forbids transit");

    // Once transit is forbidden, the spokes use only the hub in the placement.
    change(&cluster[0], "PUT", "h").await;
    assert_stored_in(&cluster, &["a", "b", "h"]).await;
    cluster[0].write(&target, &redirect(&["a", "b", "h"])).await;
    let engine = cluster[0].engine("eu").unwrap();
    let b = "b".parse().unwrap();
    cluster.stop_node("h-1").await;
    until(async || engine.handles.peers.connections(&b).is_empty()).await;
    cluster.start_nodes(&["h-1"]).await;
    until(async || !engine.handles.peers.connections(&b).is_empty()).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outside_region_cannot_connect_to_an_engine() {
    let mut cluster = regions(&["a", "b"]).start().await;
    cluster.create_placement("eu", &["a"]).await;
    cluster.stop_node("b-1").await;
    let target = DialTarget {
        region: "a".parse().unwrap(),
        node: cluster[0].id,
        address: String::new(),
    };
    let outsider = cluster.network.join("b", "b-1");
    let connection = outsider.dial(&target).await.unwrap();
    query_readiness(connection.as_ref(), cluster[0].engine("eu").unwrap().id)
        .await
        .unwrap_err();
    let reason = connection.closed().await.to_string();
    assert!(reason.contains("region b is not in placement eu"), "{reason}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_copy_does_not_stop_the_node() {
    let mut cluster = regions(&["a"]).start().await;
    place(&cluster, &["a"]).await;
    cluster.stop_node("a-1").await;
    let store = cluster.disk("a-1").placement("eu").unwrap().store;
    store.set_read_error(Some(StoreError::Closed));
    cluster.start_nodes(&["a-1"]).await;
    cluster.assert_writes_replicate("global").await;
    assert_eq!(cluster[0].placement_engines().pending().len(), 1);
    store.set_read_error(None);
    assert!(cluster[0].handles().workers.inject_panic("placements/host"));
    cluster[0].wait_for_value(KEY, VALUE).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_continues_once_a_dead_node_is_removed() {
    let mut cluster = TestCluster::builder().region("a", 3).start().await;
    cluster.assert_writes_replicate("before").await;
    cluster.stop_node("a-1").await;
    until(async || {
        let headers = [("atoll-timeout-ms", "1000")];
        let response = cluster[0]
            .request(&format!("PUT {EU}"), &headers, r#"{"regions": ["a"]}"#)
            .await;
        response
            .problem(503, "unavailable")
            .to_string()
            .contains("not usable in a")
    })
    .await;
    cluster[0]
        .write("POST /v1/cluster/nodes/a-1/remove?fewer_replicas=true", "")
        .await;
    place(&cluster, &["a"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_member_of_a_growing_region_starts_an_engine_alone() {
    let mut cluster = TestCluster::builder().region("a", 2).prepare();
    let grown = std::mem::replace(&mut cluster.config, regions(&["a"]).config());
    cluster.start_nodes(&["a-1"]).await;
    cluster.assert_writes_replicate("before").await;
    cluster.stop_node("a-1").await;
    cluster.config = grown;
    cluster.start_nodes(&["a-1"]).await;
    place(&cluster, &["a"]).await;
    cluster.add_node("a-2", async |_| {}).await;
    assert_stored_in(&cluster, &["a"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_and_binding_never_both_succeed() {
    let cluster = regions(&["a", "b", "c"]).start().await;
    for delay_ms in [0, 10, 40] {
        let name = format!("p{delay_ms}");
        cluster.create_placement(&name, &["c"]).await;
        let delete = format!("DELETE /v1/cluster/placements/{name}");
        let bind = async {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let body = json!({"placement": name}).to_string();
            cluster[1]
                .request(&format!("PUT /v1/data/{name}"), &[], &body)
                .await
        };
        let (deleted, bound) = tokio::join!(Box::pin(cluster[0].request(&delete, &[], "")), Box::pin(bind));
        if deleted.status.is_success() {
            assert!(!bound.status.is_success(), "{bound:?}");
            cluster.wait_for_placement(&name, &[]).await;
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_survive_reloads_and_are_deleted_with_their_placement() {
    let certificate = TestCertificate::new();
    let (mut node, config) = Box::pin(start_full_node(&certificate.dir)).await;
    let client = http_client::<Body>(Some(certificate.client_tls()), DEADLINE);
    let url = node.url();
    let send = async |method: &str, path: &str, body: &'static str| {
        let request = Request::builder().method(method).uri(format!("{url}{path}"));
        let request = request
            .header("content-type", "application/json")
            .body(Body::from(body));
        let response = client.request(request.unwrap()).await.unwrap();
        assert!(response.status().is_success(), "{method} {path}: {response:?}");
    };
    let directory = certificate.dir.ca_certificate().with_file_name("data/placements");
    std::fs::create_dir_all(directory.join("unknown-1")).unwrap();
    for path in [EU, "/v1/cluster/placements/spare"] {
        send("PUT", path, r#"{"regions": ["us"]}"#).await;
    }
    send("PUT", "/v1/data/shop", r#"{"placement": "eu"}"#).await;
    send("PUT", KEY, VALUE).await;
    Box::pin(node.reload(&config, ReloadMode::KeepIncarnation))
        .await
        .unwrap();
    until(async || {
        client
            .get(format!("{url}{KEY}").parse().unwrap())
            .await
            .unwrap()
            .status()
            == 200
    })
    .await;
    assert!(directory.join("spare-3").exists());
    send("DELETE", "/v1/cluster/placements/spare", "").await;
    until(async || !directory.join("spare-3").exists()).await;
    Box::pin(node.stop()).await;
    assert!(directory.join("eu-2").exists() && directory.join("unknown-1").exists());
}
