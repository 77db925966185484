//! Tests of merge handlers through the HTTP API.

use std::time::Duration;

use atoll_cluster::metadata::merge_handlers;
use atoll_core::format::merge_handler::{prefix_of, record_of};
use atoll_core::model::limits;
use atoll_core::model::records::MergeFailure;
use atoll_core::model::records::change::{ConflictPolicy, Delta, Replaces};
use atoll_runtime::admission::Queue;
use atoll_services::merge_handlers::samples::{CART, assemble};
use bytes::Bytes;
use serde_json::json;

use crate::api::access::AuthServer;
use crate::harness::api_client::{self, TestResponse, TestServer};
use crate::harness::feeds::parse_events;
use crate::harness::{TestCluster, until};

const GET: &str = "GET /v1/data/shop/registers/k";
const GET_SIBLINGS: &str = "GET /v1/data/shop/registers/k?siblings=true";
const PUT: &str = "PUT /v1/data/shop/registers/k";
const ADD: &str = "PUT /v1/cluster/handlers/cart";
const REMOVE: &str = "DELETE /v1/cluster/handlers/cart";
const MERGED: &str = r#"{"jam":1,"tea":2}"#;

async fn set_policy(server: &TestServer, policy: &str) -> TestResponse {
    let change = json!({"conflict_policy": policy, "force": true});
    server.body("PUT /v1/data/shop", change.to_string()).await
}

async fn add_sibling(server: &TestServer, query: &str, value: &'static str) {
    server
        .send(&format!("{PUT}{query}"), &[("Atoll-Context", "-")], value)
        .await
        .expect(204);
}

/// Starts a node with two conflicting carts under the example handler.
async fn start_with_conflict() -> TestServer {
    let server = TestServer::start().await;
    server.json(ADD, CART).await;
    let settings = set_policy(&server, "custom:cart").await.expect(200).json();
    assert_eq!(settings["conflict_policy"], "custom:cart");
    add_sibling(&server, "", r#"{"tea":2}"#).await;
    add_sibling(&server, "", r#"{"tea":1,"jam":1}"#).await;
    server
}

#[tokio::test(start_paused = true)]
async fn write_with_context_replaces_exactly_the_merged_siblings() {
    let server = start_with_conflict().await;
    let read = server.call(GET).await.expect(200);
    assert_eq!(read.body, MERGED);
    assert_eq!(read.header("atoll-merged-by"), "cart");
    let siblings = server.call(GET_SIBLINGS).await.expect(300).json();
    assert_eq!(siblings["context"], read.header("atoll-context"));

    add_sibling(&server, "", r#"{"egg":6}"#).await;
    let context = [("Atoll-Context", read.header("atoll-context"))];
    server.send(PUT, &context, r#"{"jam":1}"#).await.expect(204);
    let read = server.call(GET).await.expect(200);
    assert_eq!(read.body, r#"{"egg":6,"jam":1}"#);
    server
        .send(PUT, &[("If-Match", read.header("etag"))], "{}")
        .await
        .expect(204);
    assert_eq!(server.call(GET_SIBLINGS).await.expect(200).body, "{}");
}

#[tokio::test(start_paused = true)]
async fn faulty_or_missing_handler_returns_the_siblings_until_it_is_replaced() {
    let server = start_with_conflict().await;
    let siblings = server.call(GET_SIBLINGS).await.json();
    server
        .body(ADD, "junk")
        .await
        .problem_containing(400, "invalid_request", "binary format");
    server
        .call(REMOVE)
        .await
        .problem_containing(409, "conflict", "shop");
    assert_eq!(server.call(GET).await.body, MERGED);

    server.json(ADD, assemble("", "unreachable")).await;
    let failed = server.call(GET).await.expect(300).json();
    assert_eq!(failed["merge_error"]["reason"], "trap");
    assert_eq!(failed["siblings"], siblings["siblings"]);
    assert_eq!(
        server.node.handles().counters.merge_failures[MergeFailure::Trap as usize].get(),
        1
    );

    // Another region removes the handler before it has received the policy.
    let record = record_of(&prefix_of(None), "cart".parse().unwrap());
    let removal = Delta::Register {
        policy: ConflictPolicy::Lww,
        replaces: Replaces::Seen,
        content: None,
    };
    server.remote_change_to("eu-west", record, removal, true).await;
    assert_eq!(
        server.call(GET).await.json()["merge_error"]["reason"],
        "missing_handler"
    );
    server.json(ADD, CART).await;
    assert_eq!(server.call(GET).await.body, MERGED);
}

#[tokio::test(start_paused = true)]
async fn handler_can_change_while_the_namespace_has_data() {
    let server = start_with_conflict().await;
    let cached = server.call(GET).await;
    set_policy(&server, "custom:json-merge").await.expect(200);
    let revalidated = server
        .send(GET, &[("If-None-Match", cached.header("etag"))], "")
        .await;
    assert_eq!(revalidated.expect(200).body, r#"{"jam":1,"tea":1}"#);
    set_policy(&server, "lww").await.expect(409);
    set_policy(&server, "siblings").await.expect(200);
    server.call(GET).await.expect(300);
    server.call(REMOVE).await.expect(204);
    server.call(REMOVE).await.expect(404);
    set_policy(&server, "custom:cart").await.expect(400);
}

/// Covers riak-python-client#269 and couchbase-lite-c#741, in which tombstones caused conflicts.
#[tokio::test(start_paused = true)]
async fn deleted_and_expired_versions_never_reach_the_handler() {
    let server = TestServer::start().await;
    set_policy(&server, "custom:max").await.expect(200);
    add_sibling(&server, "?ttl_seconds=60", "1").await;
    let longest = server.call(GET).await;
    add_sibling(&server, "?ttl_seconds=5", "2").await;
    server
        .remote_put("eu-west", "k", ConflictPolicy::Custom, None)
        .await;
    let merged = server.call(GET).await.expect(200);
    assert_eq!(merged.body, "2");
    assert_eq!(
        merged.header("atoll-expires-at"),
        longest.header("atoll-expires-at")
    );
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(server.call(GET).await.body, "1");
    server.call("DELETE /v1/data/shop/registers/k").await.expect(204);
    server
        .remote_put("eu-west", "k", ConflictPolicy::Custom, None)
        .await;
    server.call(GET).await.expect(404);
    assert_eq!(server.node.handles().counters.merges.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn exhausted_pool_rejects_only_reads_that_need_a_merge() {
    let server = start_with_conflict().await;
    let admission = server.node.handles().admissions.admit(0, None).unwrap();
    let _permits = admission.acquire_many(Queue::Merges, limits::MERGES_MAX).await;
    server
        .call(GET)
        .await
        .problem_containing(503, "overloaded", "merges");
    server.call(GET_SIBLINGS).await.expect(300);
}

#[tokio::test(start_paused = true)]
async fn handlers_are_scoped_to_limited_by_and_dropped_with_their_tenant() {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=admin&tenant=acme").await;
    let other = node.key("role=admin&tenant=other").await;
    let add = async |key: &str, name: &str, module: &[u8]| {
        // Stays below the rate limit for administrative changes.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let target = format!("PUT /v1/cluster/handlers/{name}");
        let bearer = format!("Bearer {key}");
        node.server
            .send(
                &target,
                &[("Authorization", &bearer)],
                Bytes::copy_from_slice(module),
            )
            .await
    };
    // This name must not be mistaken for the record that drops the tenant.
    add(&acme, "dropped", CART).await.expect(200);
    add(&acme, "max", CART).await.expect(400);
    add(&other, "dropped?tenant=acme", CART).await.expect(400);
    for (key, status) in [(&acme, 200), (&other, 400), (&node.login, 400)] {
        let policy = r#"{"conflict_policy":"custom:dropped","force":true}"#;
        node.send_body(key, "PUT /v1/data/shop", &[], policy)
            .await
            .expect(status);
    }
    let list = "GET /v1/cluster/handlers?tenant=acme";
    let listed = node.restarted().await.send(&node.login, list).await.json();
    assert_eq!(listed["modules"][0]["namespaces"], json!(["shop"]));

    node.send_body(&node.login, "PUT /v1/data/acme%2F", &[], r#"{"quota_bytes":1}"#)
        .await
        .expect(200);
    let large = assemble(&format!("(data \"{}\")", "x".repeat(600_000)), "unreachable");
    add(&acme, "large", &large).await.expect(200);
    add(&acme, "second", &large)
        .await
        .problem_containing(409, "conflict", "quota");
    for number in 2..limits::HANDLERS_MAX {
        add(&acme, &number.to_string(), CART).await.expect(200);
    }
    add(&acme, "extra", CART)
        .await
        .problem_containing(409, "conflict", "per tenant");
    add(&acme, "large", CART).await.expect(200);
    add(&other, "extra", CART).await.expect(200);

    node.send(&node.login, "DELETE /v1/data/acme%2F")
        .await
        .expect(204);
    assert_eq!(node.send(&node.login, list).await.json()["modules"], json!([]));
    add(&node.login, "new?tenant=acme", CART).await.expect(200);
    let store = node.server.node.handles().database.store.as_ref();
    until(async || merge_handlers::list(store, "").unwrap().len() == 2).await;
}

#[tokio::test]
async fn resyncing_region_never_returns_unmerged_siblings() {
    let mut cluster = Box::pin(TestCluster::builder().region("eu", 1).region("us", 1).start()).await;
    cluster.assert_writes_replicate("connected").await;
    let eu = &cluster[0];
    api_client::send(eu, ADD, &[], CART).await.expect(200);
    eu.write("PUT /v1/data/shop", r#"{"conflict_policy":"custom:cart"}"#)
        .await;
    for value in [r#"{"tea":2}"#, r#"{"tea":1,"jam":1}"#] {
        eu.api(PUT, &[("Atoll-Context", "-")], value).await.expect(204);
    }
    cluster.stop_node("us-1").await;
    cluster.start_new_nodes(&["us-1"]).await;
    for _ in 0..2 {
        assert_eq!(cluster[1].api(GET, &[], "").await.expect(200).body, MERGED);
        cluster.converge().await;
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn feeds_and_erasures_cover_every_sibling() {
    let server = start_with_conflict().await;
    let feed = server
        .call("GET /v1/data/shop/changes?follow=false&from=snapshot")
        .await;
    let events = parse_events(&feed.body);
    assert!(
        events.iter().any(|event| event["siblings"][1].is_object()),
        "{events:?}"
    );
    server.reach_peer();
    server
        .call("POST /v1/cluster/erasures?namespace=shop&prefix=k")
        .await
        .expect(202);
    until(async || server.call(GET).await.status == 404).await;
}
