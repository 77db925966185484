//! Tests of the access key lifecycle through the HTTP API.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::api::access_test::{Guarded, MAX_IAM_AGE, id_of, start_with};
use crate::api::test_client::{REGIONS, TestServer, token};
use crate::auth;
use crate::context::access::AccessRules;
use crate::context::breaches::Breach;
use crate::model::access::{Grant, KeySecret, Role};
use crate::model::limits;
use crate::model::samples_test::access_key;
use crate::wire::access_key::{self, SignedKey};

#[tokio::test(start_paused = true)]
async fn a_key_has_two_secrets_for_a_while_and_none_when_it_is_revoked() {
    let node = Guarded::start(None).await;
    let first = node.key("role=reader").await;
    let id = first.split('.').next().unwrap();
    let is_known = async |key: &str| node.send(key, "GET /v1/data").await.status == 200;
    assert!(is_known(&first).await);
    let rotate = format!("POST /v1/cluster/keys/{id}/rotate?overlap_seconds=60");
    let second = node.secret(&rotate, 200).await;
    assert!(is_known(&first).await && is_known(&second).await);
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(!is_known(&first).await && is_known(&second).await);
    let third = node.secret(&rotate.replace("=60", "=0"), 200).await;
    assert!(!is_known(&second).await && is_known(&third).await);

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
    assert!(!is_known(&third).await);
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
async fn who_writes_records_without_auth_key_neither_raises_a_key_nor_brings_one_back() {
    let node = Guarded::start(None).await;
    let key = node.key("role=reader").await;
    let id = id_of(&key);
    let first = node.record(id);
    let mut raised = SignedKey::decode(&first).unwrap();
    let mut admin = access_key::decode(&raised.key).unwrap();
    admin.grant.role = Role::Admin;
    raised.key = access_key::encode(&admin).into();
    for record in [Some(raised.encode().into()), None] {
        node.write_elsewhere(id, record).await;
        node.send(&key, "GET /v1/data").await.expect(200);
        node.send(&key, "GET /v1/cluster/keys")
            .await
            .problem(403, "forbidden");
    }

    let revoke = format!("POST /v1/cluster/keys/{id}/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    node.write_elsewhere(id, Some(first.clone())).await;
    node.send(&key, "GET /v1/data")
        .await
        .problem(401, "unauthenticated");
    assert_eq!(node.record(id), first);
    // The node restores the valid record for nodes that start later.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let context = node.server.node.context();
    let written = node.auth_key().verify(id, &node.record(id)).unwrap();
    assert!(written.is_revoked && context.access.spoilt().is_empty());
    let mut breaches = context.breaches.all();
    assert!(breaches.any(|counted| counted == (Breach::ForgedKey, 3)));
}

#[tokio::test(start_paused = true)]
async fn a_revoked_key_does_not_come_back_though_all_nodes_are_restarted() {
    let node = Guarded::start(None).await;
    let key = node.key("role=admin").await;
    let id = id_of(&key);
    let first = node.record(id);
    let revoke = format!("POST /v1/cluster/keys/{id}/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    node.write_elsewhere(id, Some(first.clone())).await;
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
async fn a_key_that_was_made_elsewhere_a_moment_ago_is_waited_for() {
    let node = Guarded::start(None).await;
    let (id, secret) = (auth::new_key_id(), auth::new_secret());
    let sealed = node.auth_key().seal(id, &secret);
    let made = access_key(Grant::of(Role::Reader), vec![KeySecret { until: None, sealed }]);
    let record = node.auth_key().sign(id, &made);
    let arriving = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        node.write_elsewhere(id, Some(record.into())).await;
    };
    let shown = format!("{id}.{secret}");
    let (answer, ()) = tokio::join!(node.send(&shown, "GET /v1/data"), arriving);
    answer.expect(200);
    let begun = Instant::now();
    let wrong = format!("{id}.{}", auth::new_secret());
    node.send(&wrong, "GET /v1/data")
        .await
        .problem(401, "unauthenticated");
    assert!(begun.elapsed() >= Duration::from_millis(limits::NEW_KEY_MS_MAX));
}

#[tokio::test(start_paused = true)]
async fn a_region_that_lacks_a_change_of_a_key_says_so() {
    let node = Guarded::start(None).await;
    let make = "POST /v1/cluster/keys?name=test&role=reader";
    let made = node.send(&node.login, make).await.expect(201);
    node.server.hear(1000);
    let is_lacking = async |session: &str| {
        let headers = [("Atoll-Session", session)];
        let list = "GET /v1/cluster/keys";
        let listed = node.send_body(&node.login, list, &headers, "").await;
        let listed = listed.expect(200).json();
        let regions = listed["keys"][0]["unconfirmed"].as_array().unwrap();
        regions.iter().any(|region| region["region"] == "us-east")
    };
    assert!(!is_lacking(made.header("atoll-session")).await);
    for (stamp, expected) in [(1000, false), (1001, true)] {
        let of_other_region = token("test", "eu-west", stamp);
        assert_eq!(is_lacking(&of_other_region).await, expected, "{stamp}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_hears_no_other_one_for_long_goes_by_no_key() {
    let node = Guarded::start(None).await;
    let key = node.key("role=reader").await;
    node.send(&key, "GET /v1/data").await.expect(200);
    let keys_good_for = || node.server.node.context().keys_good_for().unwrap();
    tokio::time::advance(MAX_IAM_AGE / 2).await;
    assert!((MAX_IAM_AGE / 3..=MAX_IAM_AGE / 2).contains(&keys_good_for()));
    tokio::time::advance(MAX_IAM_AGE / 2 + Duration::from_secs(1)).await;
    assert_eq!(keys_good_for(), Duration::ZERO);
    let answer = node.send(&key, "GET /v1/data").await;
    answer.problem_saying(503, "unavailable", "max_iam_age_ms");
    // Operators can still log in with auth.key.
    node.send(&node.login, "GET /v1/data").await.expect(200);
    node.server.hear(1);
    node.send(&key, "GET /v1/data").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn where_no_other_region_is_configured_keys_count_for_ever() {
    let (alone, _) = REGIONS.rsplit_once("[[region]]").unwrap();
    let access = AccessRules {
        max_iam_age: MAX_IAM_AGE,
        ..AccessRules::default()
    };
    let server = start_with(alone, access).await;
    tokio::time::advance(MAX_IAM_AGE * 2).await;
    assert!(server.node.context().knows_keys());
}

#[tokio::test(start_paused = true)]
async fn a_node_without_an_auth_key_makes_no_keys_and_looks_at_none() {
    let server = TestServer::start().await;
    let shown = [("Authorization", "Bearer of.elsewhere")];
    server.send("GET /v1/data", &shown, "").await.expect(200);
    let answer = server.call("POST /v1/cluster/keys?name=x&role=reader").await;
    answer.problem_saying(409, "conflict", "atoll key init");
    let listed: Value = server.json("GET /v1/cluster/keys", "").await;
    assert_eq!(listed, json!({"keys": []}));
}

#[tokio::test(start_paused = true)]
async fn concurrent_key_creations_stop_at_the_tenant_limit() {
    let node = Guarded::start(None).await;
    let admin = node.key("role=admin&tenant=acme").await;
    let create = |_| node.send(&admin, "POST /v1/cluster/keys?name=app&role=reader");
    let responses = join_all((0..limits::TENANT_KEYS_MAX + 50).map(create)).await;
    let created = responses.iter().filter(|response| response.status.is_success());
    assert_eq!(created.count(), limits::TENANT_KEYS_MAX - 1);
}
