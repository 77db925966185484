//! Tests of the state that placements share with the global engine, and of features in placements.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::AuthKey;
use atoll_cluster::tables::{RecordCodec, SystemRecord};
use atoll_core::config::ObjectsOptions;
use atoll_core::format::access_key;
use atoll_core::model::security::AccessKeyId;
use atoll_services::merge_handlers::samples::CART;
use serde_json::{Value, json};

use crate::harness::api_client::send;
use crate::harness::feeds::Replica;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, check, until, wait_until};

pub(crate) const IN_EU: &[(&str, &str)] = &[("atoll-placement", "eu")];
pub(crate) const BUCKET_IN_EU: &str =
    "<CreateBucketConfiguration><LocationConstraint>eu</LocationConstraint></CreateBucketConfiguration>";
const PLACED: &str = r#"{"placement": "eu"}"#;

/// Returns a builder for a cluster with `auth.key`, which proxied administrative changes require.
pub(crate) fn with_auth_key() -> ClusterBuilder {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(atoll_auth::FILE_NAME);
    AuthKey::create(&path).unwrap();
    let auth_key = AuthKey::load(&path).unwrap().map(Arc::new);
    TestCluster::builder().ports(move |_, mut ports| {
        ports.access.auth_key.clone_from(&auth_key);
        ports
    })
}

pub(crate) fn regions() -> ClusterBuilder {
    with_auth_key().region("de", 1).region("fr", 1).region("us", 1)
}

/// Starts a cluster in which the namespace `users` has the placement `eu`, which excludes `us`.
pub(crate) async fn start(regions: ClusterBuilder) -> TestCluster {
    let cluster = regions.start().await;
    cluster.create_placement("eu", &["de", "fr"]).await;
    cluster[0].write("PUT /v1/data/users", PLACED).await;
    cluster.converge().await;
    cluster
}

/// Pauses or resumes only the placement's link to `fr`.
async fn set_link(node: &ClusterNode, action: &str) {
    node.api(&format!("POST /v1/cluster/links/fr/{action}"), IN_EU, "")
        .await
        .expect(204);
    let peers = Arc::clone(&node.engine("eu").unwrap().handles.peers);
    until(async || peers.connections(&"fr".parse().unwrap()).is_empty() == (action == "pause")).await;
}

async fn wait_for_json(node: &ClusterNode, target: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_until(target, async || {
        let body: Value = serde_json::from_slice(&node.api(target, &[], "").await.body).unwrap();
        check(condition(&body), &body).map(|()| body)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_copy_is_not_proxied_away_from_its_destination() {
    let cluster = start(regions()).await;
    let de = cluster.node("de-1");
    let us = cluster.node("us-1");
    de.s3("PUT /placed", &[], BUCKET_IN_EU).await.expect(200);
    us.s3("PUT /global", &[], "").await.expect(200);
    us.s3("PUT /placed/source", &[], "data").await.expect(200);

    let source = ("x-amz-copy-source", "placed/source");
    let conditional = [source, ("if-none-match", "*")];
    us.s3("PUT /global/lock", &conditional, "").await.expect(400);
    us.s3("PUT /global/copy", &[source], "").await.expect(200);
    us.s3("PUT /placed/lock", &conditional, "").await.expect(200);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_quotas_and_rate_limits_are_shared() {
    let cluster = start(regions()).await;
    let de = cluster.node("de-1");
    let key = de
        .request_ok("POST /v1/cluster/keys?name=app&role=writer&tenant=acme", "")
        .await
        .json();
    let id = key["id"].as_str().unwrap();
    let bearer = format!("Bearer {id}.{}", key["secret"].as_str().unwrap());
    let call = async |target: &str| de.api(target, &[("authorization", &bearer)], "").await;

    // A record in the placement's system partition has no effect on the key.
    let engine = de.engine("eu").unwrap();
    let record = access_key::record_of(AccessKeyId::parse(id).unwrap());
    engine
        .coordinator
        .iam
        .write_all(vec![SystemRecord::new(record, RecordCodec::VERSIONED).put(&0)])
        .await
        .unwrap();
    assert!(de.handles().access.keys_to_rewrite().is_empty());
    drop(engine);
    let workers = de
        .api("GET /v1/cluster/workers", IN_EU, "")
        .await
        .expect(200)
        .json()
        .to_string();
    assert!(
        !workers.contains("access-keys") && !workers.contains("oidc-keys"),
        "{workers}"
    );

    de.write("PUT /v1/data/acme%2Fusers", PLACED).await;
    de.write("PUT /v1/data/acme%2F", r#"{"quota_records": 2}"#).await;
    for (key, status) in [("a", 204), ("b", 507)] {
        for namespace in ["users", "shop"] {
            call(&format!("PUT /v1/data/{namespace}/registers/{key}"))
                .await
                .expect(status);
        }
    }
    // A region outside the placement stores only one of the tenant's records.
    cluster
        .node("us-1")
        .write("PUT /v1/data/acme%2Fshop/registers/b", "v")
        .await;

    de.write("PUT /v1/data/acme%2F", r#"{"rate": 1}"#).await;
    until(async || call("GET /v1/data/users/registers/a").await.status == 429).await;
    de.request_ok(&format!("POST /v1/cluster/keys/{id}/revoke"), "")
        .await;
    call("GET /v1/data/users/registers/a").await.expect(401);
    cluster.stop().await;
}

/// A token of another or a deleted container must not block reads (`Azure/azure-cosmos-dotnet-v3#1708`
/// and `#5281`), and must not grow without bounds (`Azure/azure-sdk-for-python#47256`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_session_spans_engines_and_outlives_a_placement() {
    const GLOBAL: &str = "GET /v1/data/shop/registers/k";
    const IN_PLACEMENT: &str = "GET /v1/data/users/registers/k";
    let cluster = start(regions()).await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| cluster.node(name));
    let renew = async |node: &ClusterNode, target: &str, token: &str, status| {
        let response = node.api(target, &[("atoll-session", token)], "").await;
        response.expect(status).header("atoll-session").to_owned()
    };
    let assert_waits = async |node: &ClusterNode, target: &str, token: &str| {
        let headers = [("atoll-session", token), ("atoll-timeout-ms", "200")];
        assert!(node.request(target, &headers, "").await.status.is_server_error());
    };
    de.write("PUT /v1/data/users/registers/first", "v").await;
    fr.wait_for_value("/v1/data/users/registers/first", "v").await;
    set_link(de, "pause").await;
    for region in ["de", "fr"] {
        us.set_partitioned(region, true).await;
    }
    let written = us.request_ok("PUT /v1/data/shop/registers/k", "v").await;
    let token = renew(
        de,
        "PUT /v1/data/users/registers/k",
        written.header("atoll-session"),
        204,
    )
    .await;
    assert_waits(de, GLOBAL, &token).await;
    let token = renew(us, GLOBAL, &token, 200).await;
    assert_waits(fr, IN_PLACEMENT, &token).await;
    set_link(de, "resume").await;
    renew(fr, IN_PLACEMENT, &token, 200).await;
    for region in ["de", "fr"] {
        us.set_partitioned(region, false).await;
    }
    let token = renew(us, IN_PLACEMENT, &token, 200).await;
    let token = renew(de, GLOBAL, &token, 200).await;

    let mut replica = Replica::default();
    replica.catch_up(de, "users").await;
    de.write("DELETE /v1/data/users", "").await;
    de.write("PUT /v1/data/users", r#"{"placement": "global"}"#).await;
    let feed = de
        .api(
            "GET /v1/data/users/changes?follow=false",
            &[("last-event-id", &replica.cursor)],
            "",
        )
        .await;
    feed.problem_containing(400, "invalid_request", "placement");
    de.write("DELETE /v1/cluster/placements/eu", "").await;
    until(async || de.engine("eu").is_none()).await;
    assert!(renew(de, GLOBAL, &token, 200).await.len() < token.len());
    cluster.create_placement("eu", &["fr"]).await;
    fr.write("PUT /v1/data/users", PLACED).await;
    renew(fr, IN_PLACEMENT, &token, 404).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasures_and_conflict_restores_run_in_the_placement() {
    const PUT: &str = "PUT /v1/data/users/registers/secret-key";
    let cluster = start(regions()).await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| cluster.node(name));
    let erase = async |query: &str| {
        let started = us
            .api(&format!("POST /v1/cluster/erasures?{query}"), &[], "")
            .await;
        format!(
            "GET /v1/cluster/erasures/{}",
            started.expect(202).json()["id"].as_str().unwrap()
        )
    };
    de.write("PUT /v1/data/acme%2Fusers", PLACED).await;
    fr.write("PUT /v1/data/acme%2Fusers/registers/k", "secret-value")
        .await;
    us.write("PUT /v1/data/acme%2Fshop/registers/k", "v").await;
    de.wait_for_value("/v1/data/acme%2Fusers/registers/k", "secret-value")
        .await;
    set_link(de, "pause").await;
    de.write(PUT, "secret-value-1").await;
    fr.write(PUT, "secret-value-2").await;

    let tenant = erase("namespace=acme/&all=true").await;
    let status = wait_for_json(us, &tenant, |status| status["regions"][2]["state"] == "complete").await;
    assert!(
        status["state"] == "pending" && status.to_string().contains("placement eu"),
        "{status}"
    );
    set_link(de, "resume").await;

    let restore = async || {
        let listed = wait_for_json(us, "GET /v1/cluster/conflicts?namespace=users", |page| {
            page["conflicts"][0].is_object()
        })
        .await;
        let id = listed["conflicts"][0]["id"].as_str().unwrap();
        us.api(&format!("POST /v1/cluster/conflicts/restore?id={id}"), &[], "")
            .await
    };
    // IDs are specific to a region, and the two requests may be proxied to different regions.
    until(async || restore().await.status == 204).await;
    fr.wait_for_value("/v1/data/users/registers/secret-key", "secret-value-1")
        .await;

    let rejected = us
        .api(
            "POST /v1/cluster/erasures?namespace=acme/&key=secret-key",
            &[],
            "",
        )
        .await;
    rejected.problem_containing(409, "conflict", "each namespace");
    let key = erase("namespace=users&key=secret-key").await;
    for (request, rows) in [(tenant, 2), (key, 1)] {
        let status = wait_for_json(us, &request, |status| status["state"] == "complete").await;
        assert_eq!(status["deleted_rows"], rows, "{status}");
    }
    assert!(!us.disk.contains(b"secret-"));
    assert!(!de.disk.contains(b"secret-value") && !fr.disk.contains(b"secret-value"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handlers_counters_expiration_and_search_work_in_a_placement() {
    const STOCK: &str = "/v1/data/users/bounded_counters/k";
    const LIFECYCLE: &str = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
        <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>";
    let cluster = start(regions()).await;
    let [de, fr, us] = ["de-1", "fr-1", "us-1"].map(|name| cluster.node(name));
    de.write("PUT /v1/data/users/registers/k?ttl_seconds=1", "v")
        .await;

    send(us, "PUT /v1/cluster/handlers/cart", &[], CART)
        .await
        .expect(200);
    de.write(
        "PUT /v1/data/carts",
        r#"{"placement": "eu", "conflict_policy": "custom:cart"}"#,
    )
    .await;
    for cart in [r#"{"tea":2}"#, r#"{"jam":1}"#] {
        de.api("PUT /v1/data/carts/registers/k", &[("atoll-context", "-")], cart)
            .await
            .expect(204);
    }
    for node in [fr, us] {
        node.wait_for_value("/v1/data/carts/registers/k", r#"{"jam":1,"tea":2}"#)
            .await;
        let removed = node.api("DELETE /v1/cluster/handlers/cart", &[], "").await;
        removed.problem_containing(409, "conflict", "carts");
    }

    de.write(&format!("PUT {STOCK}"), r#"{"value": 10}"#).await;
    let shared = wait_for_json(fr, &format!("GET {STOCK}/rights"), |body| {
        !body["rights"]["fr"].is_null()
    })
    .await;
    assert!(shared["rights"]["us"].is_null(), "{shared}");
    us.write(&format!("POST {STOCK}"), r#"{"add": -10}"#).await;
    fr.api(&format!("POST {STOCK}"), &[], r#"{"add": -1}"#)
        .await
        .expect(409);

    de.s3("PUT /photos", &[], BUCKET_IN_EU).await.expect(200);
    de.write("PUT /v1/data/photos", r#"{"search_index": true}"#).await;
    de.s3("PUT /photos/cat", &[], "meow").await.expect(200);
    wait_for_json(us, "GET /v1/data/photos/search?q=size%3E1", |page| {
        json!([page["indexed"], page["objects"][0]["key"]]) == json!([true, "cat"])
    })
    .await;
    assert!(
        de.s3("PUT /photos?lifecycle", &[], LIFECYCLE)
            .await
            .status
            .is_success()
    );
    until(async || {
        let engine = de.engine("eu").unwrap();
        let later = de.now().plus(Duration::from_secs(3 * 86_400));
        let lifecycle = engine.objects.lifecycle(ObjectsOptions::default());
        let _ = Box::pin(lifecycle.expire_at(engine.handles.namespaces.configured(), later, |_, _| {})).await;
        de.s3("GET /photos/cat", &[], "").await.status == 404
    })
    .await;
    until(async || de.get("eventual", "/v1/data/users/registers/k").await.status == 404).await;
    cluster.stop().await;
}
