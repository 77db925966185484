//! Tests of per-key and per-tenant rate and concurrency limits through the HTTP API.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::AccessRules;
use atoll_core::model::ids::Namespace;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::security::{Principal, RateLimit, Role};
use atoll_core::model::{RequestError, limits};
use atoll_node::NodePorts;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::admission::{NotAdmitted, Queue, ShareKind};
use serde_json::{Value, json};

use crate::api::access::{AuthServer, id_of};
use crate::harness::api_client::{REGIONS, TestServer};

const PUT: &str = "PUT /v1/data/shop/registers/k";

/// Simulates another region forwarding a request that was authenticated with `key`.
async fn forward(node: &AuthServer, key: &str) -> Result<(), RequestError> {
    let shop: Namespace = "shop".parse().unwrap();
    let request = Request {
        principal: Principal::Key(id_of(key)),
        ..Request::new(shop.clone(), Action::Read(Query::Configuration(shop)))
    };
    node.forward(request).await
}

#[tokio::test(start_paused = true)]
async fn key_rate_limit_is_enforced() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=writer&rate=1&burst=3").await;
    let other = node.key("role=reader").await;
    for _ in 0..3 {
        node.send(&key, PUT).await.expect(204);
    }
    // The limit also applies to forbidden requests.
    for target in [PUT, "GET /v1/data", "GET /v1/cluster/keys"] {
        let response = node.send(&key, target).await;
        response.problem_containing(429, "too_many_requests", "atoll key limit");
        assert_eq!(response.header("retry-after"), "1");
    }
    let admissions = &node.server.node.handles().admissions;
    assert_eq!(admissions.rejected(NotAdmitted::Rate), 3);
    // Forwarded requests were already counted in the region that received them.
    assert_eq!(forward(&node, &key).await, Ok(()));
    node.send(&key, "GET /health/live").await.expect(200);
    for key in [&other, &node.login] {
        node.send(key, "GET /v1/data").await.expect(200);
    }
    tokio::time::advance(Duration::from_secs(1)).await;
    node.send(&key, PUT).await.expect(204);
    node.send(&key, PUT).await.problem(429, "too_many_requests");
}

#[tokio::test(start_paused = true)]
async fn key_rate_limit_can_be_changed_and_listed() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=writer&rate=1").await;
    let limit = format!("POST /v1/cluster/keys/{}/limit", id_of(&key));
    let listed_limit = async || -> Value {
        let listed = node.send(&node.login, "GET /v1/cluster/keys").await;
        let listed = listed.expect(200).json();
        json!([listed["keys"][0]["rate"], listed["keys"][0]["burst"]])
    };
    assert_eq!(listed_limit().await, json!([1, 1]));
    node.send(&key, PUT).await.expect(204);
    node.send(&key, PUT).await.problem(429, "too_many_requests");
    let changed = node.send(&node.login, &limit).await.expect(200).json();
    assert_eq!(changed, json!({"id": id_of(&key).to_string(), "revision": 1}));
    assert_eq!(listed_limit().await, json!([null, null]));
    node.send(&key, PUT).await.expect(204);
    let raised = format!("{limit}?rate=500&burst=1000");
    node.send(&node.login, &raised).await.expect(200);
    assert_eq!(listed_limit().await, json!([500, 1000]));
    for query in ["rate=0", "rate=1000001", "burst=5", "rate=5&burst=x"] {
        let response = node.send(&node.login, &format!("{limit}?{query}")).await;
        response.problem(400, "invalid_request");
    }
    let revoke = limit.replace("/limit", "/revoke");
    node.send(&node.login, &revoke).await.expect(200);
    node.send(&node.login, &limit).await.problem(409, "conflict");
}

#[tokio::test(start_paused = true)]
async fn tenant_keys_share_the_tenant_rate_limit() {
    let node = AuthServer::start(None).await;
    let ada = node.key("role=admin&tenant=acme").await;
    let web = node.key("role=writer&tenant=acme").await;
    let other = node.key("role=writer&tenant=other").await;
    let configure = async |key: &str, namespace: &str, body: &str| {
        let target = format!("PUT /v1/data/{namespace}");
        node.send_body(key, &target, &[], body).await
    };
    let limit = r#"{"rate": 1, "burst": 3}"#;
    let limited = configure(&node.login, "acme%2F", limit).await;
    let limited = limited.expect(200).json();
    assert_eq!(json!([limited["rate"], limited["burst"]]), json!([1, 3]));
    for key in [&ada, &web, &web] {
        node.send(key, "GET /v1/data").await.expect(200);
    }
    for key in [&ada, &web] {
        let response = node.send(key, "GET /v1/data").await;
        response.problem_containing(429, "too_many_requests", "all keys of your tenant together");
        assert!(!format!("{response:?}").contains("acme"), "{response:?}");
    }
    for key in [&other, &node.login] {
        node.send(key, "GET /v1/data").await.expect(200);
    }
    tokio::time::advance(Duration::from_secs(10)).await;
    let lifted = configure(&ada, "%2F", r#"{"rate": null}"#).await;
    lifted.problem(403, "forbidden");
    for (namespace, body) in [("shop", limit), ("acme%2F", r#"{"rate": 0}"#)] {
        let rejected = configure(&node.login, namespace, body).await;
        rejected.problem(400, "invalid_request");
    }
    let lifted = configure(&node.login, "acme%2F", r#"{"rate": null}"#).await;
    lifted.expect(200);
    for _ in 0..5 {
        node.send(&web, PUT).await.expect(204);
    }
}

#[tokio::test(start_paused = true)]
async fn anonymous_clients_share_one_rate_limit() {
    let access = AccessRules {
        anonymous_role: Some(Role::Reader),
        anonymous_limit: RateLimit::new(1, 2),
        ..AccessRules::default()
    };
    let ports = NodePorts {
        access,
        ..ports_on(&Arc::default())
    };
    let server = TestServer::start_on(REGIONS, ports, hooks()).await;
    for _ in 0..2 {
        server.call("GET /v1/data").await.expect(200);
    }
    let response = server.call("GET /v1/data").await;
    response.problem_containing(429, "too_many_requests", "use an access key");
    server.call("GET /metrics").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn stalled_client_cannot_exhaust_admission_permits() {
    let node = AuthServer::start(None).await;
    let key = node.key("role=writer").await;
    let other = node.key("role=writer").await;
    // A completed request releases its permit.
    let get = "GET /v1/data/shop/registers/k";
    node.send(&key, get).await.expect(404);
    let handles = node.server.node.handles();
    let usage = handles.access.usage(Principal::Key(id_of(&key))).unwrap();
    let admitter = &node.server.node.coordinator().admitter;
    let stalled: Vec<_> = std::iter::from_fn(|| admitter.admit(0, Some(&usage)).ok()).collect();
    assert_eq!(stalled.len(), limits::ADMITTED_REQUESTS_MAX / 4);
    let response = node.send(&key, PUT).await;
    response.problem_containing(503, "overloaded", "made with this key");
    assert_eq!(response.header("retry-after"), "1");
    let rejected = forward(&node, &key).await.unwrap_err();
    assert!(matches!(rejected, RequestError::Overloaded(_)), "{rejected}");
    assert_eq!(handles.admissions.rejected(NotAdmitted::Key), 3);
    for key in [&other, &node.login] {
        node.send(key, PUT).await.expect(204);
    }
    drop(stalled);
    node.send(&key, PUT).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn tenant_admin_cannot_change_a_limit_set_by_a_cluster_admin() {
    let node = AuthServer::start(None).await;
    let ada = node.key("role=admin&tenant=acme&rate=100").await;
    let limit = format!("POST /v1/cluster/keys/{}/limit", id_of(&ada));
    let rejected = node.send(&ada, &limit).await;
    rejected.problem_containing(403, "forbidden", "a cluster admin set this key's rate limit");
    node.send(&node.login, &limit).await.expect(200);
    let self_limit = format!("{limit}?rate=5");
    node.send(&ada, &self_limit).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn tenant_keys_share_one_concurrency_limit() {
    let node = AuthServer::start(None).await;
    let keys = [
        node.key("role=admin&tenant=acme").await,
        node.key("role=writer&tenant=acme").await,
    ];
    let other = node.key("role=writer&tenant=other").await;
    let handles = node.server.node.handles();
    let usages: Vec<_> = keys
        .iter()
        .map(|key| Principal::Key(id_of(key)))
        .map(|key| handles.access.usage(key).unwrap())
        .collect();
    let permits = usages
        .iter()
        .cycle()
        .map(|usage| node.server.node.coordinator().admitter.admit(0, Some(usage)));
    let stalled: Vec<_> = permits.map_while(Result::ok).collect();
    assert_eq!(stalled.len(), limits::ADMITTED_REQUESTS_MAX / 4);
    let response = node.send(&keys[1], PUT).await;
    response.problem_containing(503, "overloaded", "made with keys of your tenant");
    let list = "GET /v1/cluster/keys";
    node.send(&keys[0], list).await.problem(503, "overloaded");
    node.send(&node.login, list).await.expect(200);
    node.send(&other, PUT).await.expect(204);
    drop(stalled);
    node.send(&keys[0], PUT).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn slow_tenant_cannot_exhaust_buffer_memory() {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=writer&tenant=acme").await;
    let other = node.key("role=writer&tenant=other").await;
    let admitter = &node.server.node.coordinator().admitter;
    let access = &node.server.node.handles().access;
    let admit = |key: &str| {
        let usage = access.usage(Principal::Key(id_of(key)));
        admitter.admit(0, usage.as_ref()).unwrap()
    };
    let sending = admit(&acme);
    let large = limits::ADMITTED_BYTES_MAX / 16 * 3;
    sending.count_body(large).unwrap();
    let response = admit(&acme).count_response(vec![0; large].into()).unwrap();
    let more = limits::BATCH_BODY_BYTES_MAX;
    let rejected = admit(&acme).count_body(more).unwrap_err();
    assert!(matches!(rejected, RequestError::Overloaded(_)), "{rejected}");
    assert!(admit(&acme).count_response(vec![0; more].into()).is_err());
    admit(&acme).count_body(1).unwrap();
    admit(&other).count_body(large).unwrap();
    drop((sending, response));
    admit(&acme).count_body(large).unwrap();
}

#[tokio::test(start_paused = true)]
async fn tenant_scans_do_not_block_other_tenants() {
    let node = AuthServer::start(None).await;
    let acme = node.key("role=reader&tenant=acme").await;
    let other = node.key("role=reader&tenant=other").await;
    let admitter = &node.server.node.coordinator().admitter;
    let access = &node.server.node.handles().access;
    let usage = access.usage(Principal::Key(id_of(&acme)));
    let admission = admitter.admit(0, usage.as_ref()).unwrap();
    let mut permits = Vec::new();
    for _ in 0..ShareKind::Tenant.of(limits::SCANS_MAX) {
        permits.push(admission.acquire(Queue::Scans).await);
    }
    let list = "GET /v1/data/shop/registers";
    let headers = [("Atoll-Timeout-Ms", "20")];
    let waiting = node.send_body(&acme, list, &headers, "").await;
    waiting.problem(504, "timeout");
    node.send(&other, list).await.expect(200);
    drop(permits);
    node.send(&acme, list).await.expect(200);
}

/// Creates a key in the tenant `acme` whose policy has `count` patterns that match slowly.
async fn key_with_expensive_policy(node: &AuthServer, prefix: &str, count: usize) -> String {
    let patterns = vec![format!("arn:atoll:::{prefix}b"); count];
    let statements = json!([
        {"Effect": "Allow", "Action": "*", "Resource": "*"},
        {"Effect": "Deny", "Action": "*", "Resource": patterns},
    ]);
    let body = json!({"policy": {"Version": "2012-10-17", "Statement": statements}}).to_string();
    let target = "POST /v1/cluster/keys?name=slow&role=writer&tenant=acme";
    let created = node
        .send_body(&node.login, target, &[], &body)
        .await
        .expect(201)
        .json();
    let field = |name: &str| created[name].as_str().unwrap().to_owned();
    format!("{}.{}", field("id"), field("secret"))
}

#[tokio::test(start_paused = true)]
async fn expensive_policies_use_a_bounded_share_of_cpu_time() {
    let node = AuthServer::start(None).await;
    let key = key_with_expensive_policy(&node, &format!("shop/*{}", "a".repeat(500)), 4).await;
    let other = node.key("role=writer&tenant=other").await;
    let expensive = format!("PUT /v1/data/shop/registers/{}", "a".repeat(1000));
    let mut served = 0;
    while node.send(&key, &expensive).await.status == 204 {
        served += 1;
        assert!(served < 40, "policy evaluation is not limited");
    }
    let rejected = node.send(&key, &expensive).await;
    rejected.problem_containing(503, "overloaded", "CPU time");
    node.send(&key, PUT).await.expect(204);
    node.send(&other, &expensive).await.expect(204);
    tokio::time::advance(Duration::from_secs(1)).await;
    node.send(&key, &expensive).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn a_listing_of_namespaces_has_one_policy_budget() {
    let node = AuthServer::start(None).await;
    let key = key_with_expensive_policy(&node, &format!("*{}", "a".repeat(25)), 400).await;
    for number in 0..40 {
        let target = format!("PUT /v1/data/acme%2F{}{number:02}/registers/k", "a".repeat(60));
        node.send(&node.login, &target).await.expect(204);
    }
    let listed = node.send(&key, "GET /v1/data").await.expect(200).json();
    let count = listed["namespaces"].as_array().unwrap().len();
    assert!((1..40).contains(&count), "{count}");
}
