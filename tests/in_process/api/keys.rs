//! Tests of the access key lifecycle through the HTTP API.

use std::time::{Duration, UNIX_EPOCH};

use atoll_cluster::metadata::AccessRules;
use atoll_core::format::access_key::{self, SignedKey};
use atoll_core::model::limits;
use atoll_core::model::samples::access_key;
use atoll_core::model::security::{Grant, KeySecret, Role};
use atoll_runtime::telemetry::Violation;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::api::access::{AuthServer, MAX_IAM_AGE, START_SECONDS, id_of, start_with};
use crate::harness::TestCluster;
use crate::harness::api_client::{REGIONS, TestServer, token};

#[tokio::test(start_paused = true)]
async fn rotation_overlaps_secrets_and_revocation_invalidates_them() {
    let node = AuthServer::start(None).await;
    let first = node.key("role=reader").await;
    let id = first.split('.').next().unwrap();
    let is_accepted = async |key: &str| node.send(key, "GET /v1/data").await.status == 200;
    assert!(is_accepted(&first).await);
    let rotate = format!("POST /v1/cluster/keys/{id}/rotate?overlap_seconds=60");
    let second = node.secret(&rotate, 200).await;
    assert!(is_accepted(&first).await && is_accepted(&second).await);
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(!is_accepted(&first).await && is_accepted(&second).await);
    let third = node.secret(&rotate.replace("=60", "=0"), 200).await;
    assert!(!is_accepted(&second).await && is_accepted(&third).await);

    let listed = node
        .send(&node.login, "GET /v1/cluster/keys")
        .await
        .expect(200)
        .json();
    let expected = json!({
        "id": id, "name": "test", "role": "reader", "tenant": null, "namespaces": null, "rate": null, "burst": null, "revoked": false,
        "revision": 2, "rotated_until": null, "unconfirmed": [{"region": "eu-west", "reached": false, "other_auth_key": false}],
    });
    assert_eq!(listed["keys"], json!([expected]));

    let revoke = format!("POST /v1/cluster/keys/{id}/revoke");
    for _ in 0..2 {
        let revoked = node.send(&node.login, &revoke).await.expect(200).json();
        assert_eq!(revoked, json!({"id": id, "revision": 3}));
    }
    assert!(!is_accepted(&third).await);
    node.send(&node.login, &rotate).await.problem(409, "conflict");
    let listed = node
        .send(&node.login, "GET /v1/cluster/keys")
        .await
        .expect(200)
        .json();
    assert_eq!(listed["keys"][0]["revoked"], true);
    let unknown = revoke.replace(id, "00000000000000000000");
    node.send(&node.login, &unknown).await.problem(404, "not_found");
}

#[tokio::test(start_paused = true)]
async fn forged_records_cannot_escalate_or_restore_a_key() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=reader").await;
    let id = id_of(&key);
    let first = node.record(id);
    let mut escalated = SignedKey::decode(&first).unwrap();
    let mut admin = access_key::decode(&escalated.key).unwrap();
    admin.grant.role = Role::Admin;
    escalated.key = access_key::encode(&admin).into();
    for record in [Some(escalated.encode().into()), None] {
        node.write_remote(id, record).await;
        node.send(&key, "GET /v1/data").await.expect(200);
        node.send(&key, "GET /v1/cluster/keys")
            .await
            .problem(403, "forbidden");
    }

    let revoke = format!("POST /v1/cluster/keys/{id}/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    node.write_remote(id, Some(first.clone())).await;
    node.send(&key, "GET /v1/data")
        .await
        .problem(401, "unauthenticated");
    assert_eq!(node.record(id), first);
    // The node restores the valid record for nodes that start later.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let handles = node.server.node.handles();
    let written = node.auth_key().verify(id, &node.record(id)).unwrap();
    assert!(written.is_revoked && handles.access.keys_to_rewrite().is_empty());
    let mut violations = handles.violations.all();
    assert!(violations.any(|counted| counted == (Violation::ForgedKey, 3)));
}

#[tokio::test(start_paused = true)]
async fn revocation_survives_replay_and_restart() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=admin").await;
    let id = id_of(&key);
    let first = node.record(id);
    let revoke = format!("POST /v1/cluster/keys/{id}/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    node.write_remote(id, Some(first.clone())).await;
    // Restart before the revocation is written back.
    assert_eq!(node.record(id), first);
    let node = node.restarted().await;
    node.send(&key, "GET /v1/data")
        .await
        .problem(401, "unauthenticated");
    tokio::time::sleep(Duration::from_secs(2)).await;
    let written = node.auth_key().verify(id, &node.record(id)).unwrap();
    assert!(written.is_revoked);
}

#[tokio::test(start_paused = true)]
async fn authentication_waits_for_a_new_key_to_replicate() {
    let node = AuthServer::start(None).await;
    let id = atoll_auth::new_key_id();
    let secret = atoll_auth::new_secret();
    let sealed = node.auth_key().seal(id, &secret);
    let created = access_key(
        Grant::for_role(Role::Reader),
        vec![KeySecret { until: None, sealed }],
    );
    let record = node.auth_key().sign(id, &created);
    let arriving = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        node.write_remote(id, Some(record.into())).await;
    };
    let credentials = format!("{id}.{secret}");
    let (response, ()) = tokio::join!(node.send(&credentials, "GET /v1/data"), arriving);
    response.expect(200);
    let started = Instant::now();
    let wrong = format!("{id}.{}", atoll_auth::new_secret());
    node.send(&wrong, "GET /v1/data")
        .await
        .problem(401, "unauthenticated");
    assert!(started.elapsed() >= Duration::from_millis(limits::UNKNOWN_KEY_WAIT_MS_MAX));
}

#[tokio::test(start_paused = true)]
async fn region_missing_a_key_change_is_listed_as_unconfirmed() {
    let node = AuthServer::start(None).await;
    let create = "POST /v1/cluster/keys?name=test&role=reader";
    let created = node.send(&node.login, create).await.expect(201);
    node.server.advance_peer_watermark(1000);
    let is_unconfirmed = async |session: &str| {
        let headers = [("Atoll-Session", session)];
        let list = "GET /v1/cluster/keys";
        let listed = node.send_body(&node.login, list, &headers, "").await;
        let listed = listed.expect(200).json();
        let regions = listed["keys"][0]["unconfirmed"].as_array().unwrap();
        regions.iter().any(|region| region["region"] == "us-east")
    };
    assert!(!is_unconfirmed(created.header("atoll-session")).await);
    for (timestamp, expected) in [(1000, false), (1001, true)] {
        let remote_session = token("test", "eu-west", timestamp);
        assert_eq!(is_unconfirmed(&remote_session).await, expected, "{timestamp}");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_region_rejects_keys_after_max_iam_age() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=reader").await;
    node.send(&key, "GET /v1/data").await.expect(200);
    let keys_good_for = || node.server.node.handles().authorizer.keys_valid_for().unwrap();
    tokio::time::advance(MAX_IAM_AGE / 2).await;
    assert!((MAX_IAM_AGE / 3..=MAX_IAM_AGE / 2).contains(&keys_good_for()));
    tokio::time::advance(MAX_IAM_AGE / 2 + Duration::from_secs(1)).await;
    assert_eq!(keys_good_for(), Duration::ZERO);
    let response = node.send(&key, "GET /v1/data").await;
    response.problem_containing(503, "unavailable", "max_iam_age_ms");
    let probe = node.send("", "GET /health/region").await.expect(503);
    assert!(String::from_utf8_lossy(&probe.body).contains("max_iam_age_ms"));
    // Operators can still log in with auth.key.
    node.send(&node.login, "GET /v1/data").await.expect(200);
    node.server.advance_peer_watermark(1);
    node.send(&key, "GET /v1/data").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn survivor_of_two_regions_accepts_keys_by_default_and_warns() {
    let rules = AuthServer::start(None)
        .await
        .server
        .node
        .handles()
        .access
        .rules
        .clone();
    let login = rules
        .auth_key
        .as_ref()
        .unwrap()
        .log_in(UNIX_EPOCH + Duration::from_secs(START_SECONDS));
    let max_iam_age = TestCluster::two_regions().config().auth.max_iam_age;
    let server = start_with(REGIONS, AccessRules { max_iam_age, ..rules }).await;
    let node = AuthServer { server, login };
    let key = node.key("role=writer").await;
    let is_reported = async || {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let probe = node.send("", "GET /health/region").await.expect(200);
        String::from_utf8_lossy(&probe.body).contains("may have revoked")
    };
    tokio::time::advance(Duration::from_secs(25 * 3600)).await;
    node.send(&key, "PUT /v1/data/shop/registers/k").await.expect(204);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(is_reported().await);
    node.server.advance_peer_watermark(1);
    assert!(!is_reported().await);
}

#[tokio::test(start_paused = true)]
async fn single_region_ignores_max_iam_age() {
    let (single_region, _) = REGIONS.rsplit_once("[[region]]").unwrap();
    let access = AccessRules {
        max_iam_age: MAX_IAM_AGE,
        ..AccessRules::default()
    };
    let server = start_with(single_region, access).await;
    tokio::time::advance(MAX_IAM_AGE * 2).await;
    assert!(server.node.handles().authorizer.can_validate_keys());
}

#[tokio::test(start_paused = true)]
async fn node_without_auth_key_neither_creates_nor_checks_keys() {
    let server = TestServer::start().await;
    let credentials = [("Authorization", "Bearer of.elsewhere")];
    server.send("GET /v1/data", &credentials, "").await.expect(200);
    let response = server.call("POST /v1/cluster/keys?name=x&role=reader").await;
    response.problem_containing(409, "conflict", "atoll key init");
    let listed: Value = server.json("GET /v1/cluster/keys", "").await;
    assert_eq!(listed, json!({"keys": []}));
}

#[tokio::test(start_paused = true)]
async fn concurrent_key_creations_stop_at_the_tenant_limit() {
    let node = AuthServer::start(None).await;
    let admin = node.key("role=admin&tenant=acme").await;
    let create = |_| node.send(&admin, "POST /v1/cluster/keys?name=app&role=reader");
    let responses = join_all((0..limits::TENANT_KEYS_MAX + 50).map(create)).await;
    let created = responses.iter().filter(|response| response.status.is_success());
    assert_eq!(created.count(), limits::TENANT_KEYS_MAX - 1);
}
