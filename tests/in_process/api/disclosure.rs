//! Tests that responses reveal nothing that the caller is not allowed to read.

use std::sync::Arc;
use std::time::Duration;

use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::env::store::StoreError;
use atoll_runtime::supervision::{Activity, Failure, Schedule, Spec};
use atoll_storage::MemoryStore;
use serde_json::json;

use crate::api::access::AuthServer;
use crate::harness::api_client::{Headers, REGIONS, TestResponse, TestServer};

/// Creates an access key whose policy allows only `actions`.
pub(crate) async fn key_allowing(node: &AuthServer, role: &str, actions: &[&str]) -> String {
    let statement = json!({"Effect": "Allow", "Action": actions, "Resource": "*"});
    let body = json!({"policy": {"Statement": statement}}).to_string();
    let target = format!("POST /v1/cluster/keys?name=test&role={role}");
    let created = node.send_body(&node.login, &target, &[], &body).await;
    let created = created.expect(201).json();
    let [id, secret] = ["id", "secret"].map(|name| created[name].as_str().unwrap());
    format!("{id}.{secret}")
}

/// Starts a node where the key `full` of each record type has data, and returns a write-only key.
async fn start() -> (AuthServer, String) {
    let node = AuthServer::start(None).await;
    for (target, body) in [
        ("PUT /v1/data/shop/registers/full", "secret"),
        ("POST /v1/data/shop/counters/full", r#"{"add": 4711}"#),
        ("POST /v1/data/shop/sets/full", r#"{"add": ["a", "b", "c"]}"#),
        ("POST /v1/data/shop/maps/full", r#"{"set": {"a": 1, "b": 2}}"#),
        ("PUT /v1/data/shop/flags/full", r#"{"enabled": true}"#),
    ] {
        let written = node.send_body(&node.login, target, &[], body).await;
        assert!(written.status.is_success(), "{written:?}");
    }
    let key = key_allowing(&node, "writer", &["atoll:PutRecord", "atoll:DeleteRecord"]).await;
    (node, key)
}

/// Returns the parts of a response that could depend on stored data.
fn observable(response: &TestResponse) -> String {
    let names: Vec<_> = response.headers.keys().collect();
    format!(
        "{} {names:?} {:?} {}",
        response.status,
        response.body,
        response.header("etag")
    )
}

#[tokio::test(start_paused = true)]
async fn write_only_responses_do_not_depend_on_stored_data() {
    let (node, key) = start().await;
    let batch = r#"{"operations": [{"type": "counter", "op": "add", "key": "KEY", "add": 0}]}"#;
    let requests: [(&str, Headers<'_>, &str, u16); 14] = [
        ("POST counters/KEY", &[], r#"{"add": 0}"#, 200),
        ("POST batch", &[], batch, 200),
        (
            "POST counters/KEY",
            &[("if-none-match", "*")],
            r#"{"add": 0}"#,
            403,
        ),
        ("PUT sets/KEY/a", &[("if-none-match", "*")], "", 403),
        ("PUT maps/KEY/a", &[("if-match", "*")], "1", 403),
        ("PUT registers/KEY", &[("if-match", "\"0\"")], "", 403),
        ("POST counters/KEY", &[], r#"{"add": 9223372036854775807}"#, 403),
        ("POST sets/KEY", &[], r#"{"add": ["a"]}"#, 200),
        ("POST sets/KEY", &[], r#"{"remove": ["b"]}"#, 200),
        ("DELETE sets/KEY/c", &[], "", 204),
        ("POST maps/KEY", &[], r#"{"remove": ["b"]}"#, 200),
        ("DELETE counters/KEY", &[], "", 204),
        ("DELETE flags/KEY", &[], "", 204),
        ("DELETE registers/KEY", &[], "", 204),
    ];
    for (target, headers, body, status) in requests {
        let mut seen = Vec::new();
        for name in ["full", "empty"] {
            let target = target.replace(' ', " /v1/data/shop/").replace("KEY", name);
            let body = body.replace("KEY", name);
            let response = node.send_body(&key, &target, headers, &body).await;
            // A session token advances only if the removal found something to remove.
            let removes = target.starts_with("DELETE") || body.contains("remove");
            assert!(
                !removes || response.header("atoll-session").is_empty(),
                "{response:?}"
            );
            seen.push(observable(&response.expect(status)));
        }
        assert_eq!(seen[0], seen[1], "{target} {body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_only_key_can_create_registers_without_seeing_entity_tags() {
    let (node, key) = start().await;
    let create = async |name: &str| {
        let target = format!("PUT /v1/data/shop/registers/{name}");
        node.send_body(&key, &target, &[("if-none-match", "*")], "v")
            .await
    };
    let created = create("new").await.expect(204);
    assert!(!created.header("atoll-session").is_empty());
    let read = node.send(&node.login, "GET /v1/data/shop/registers/full").await;
    let rejected = create("full").await.expect(412);
    assert!(
        !observable(&rejected).contains(read.header("atoll-version")),
        "{rejected:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_write_only_key_cannot_confirm_a_guess_by_replaying_a_request() {
    let (node, key) = start().await;
    let put = async |key: &str, id: &str, value: &str| {
        let target = "PUT /v1/data/shop/registers/pin";
        let headers = [("idempotency-key", id)];
        node.send_body(key, target, &headers, value).await
    };
    put(&node.login, "theirs", "1234").await.expect(204);
    for guess in ["1233", "1234"] {
        put(&key, "theirs", guess).await.expect(409);
    }
    put(&key, "own", "1").await.expect(204);
    assert_eq!(put(&key, "own", "1").await.header("idempotent-replayed"), "true");
}

#[tokio::test(start_paused = true)]
async fn configuring_a_namespace_does_not_grant_reading_its_settings() {
    let node = AuthServer::start(None).await;
    let key = key_allowing(&node, "admin", &["atoll:ConfigureNamespace"]).await;
    let configured = node.send(&key, "PUT /v1/data/shop").await.expect(200);
    assert_eq!(configured.json(), json!({}));
}

#[tokio::test(start_paused = true)]
async fn errors_and_probes_do_not_contain_internal_paths() {
    let disk = Arc::new(MemoryStore::new());
    let server = TestServer::start_on(REGIONS, ports_on(&disk), hooks()).await;
    disk.set_read_error(Some(StoreError::Corrupted {
        path: "/srv/atoll".into(),
        detail: "checksum mismatch in /srv/atoll/db/000012.sst".to_owned(),
    }));
    let put = "PUT /v1/data/shop/registers/k";
    for target in [put, put, "GET /health/region", "GET /health/ready"] {
        let response = server.call(target).await;
        assert!(!observable(&response).contains("/srv"), "{response:?}");
    }
    let status = server.call("GET /v1/cluster/status").await;
    assert!(observable(&status).contains("/srv/atoll/db"), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn only_the_worker_list_contains_worker_errors() {
    const ERROR: &str = "cannot read /srv/atoll for acme";
    async fn fail((): (), _: Activity) -> Result<(), Failure> {
        Err(ERROR.into())
    }
    let ports = ports_on(&Arc::default());
    let jobs = ports.supervisor.subtree("jobs");
    let interval = Duration::from_secs(1);
    for key in [1, 2] {
        jobs.spawn_periodic(Spec::new("broken").key(key), Schedule::every(interval), (), fail);
    }
    let node = AuthServer::start_on(None, ports).await;
    tokio::time::sleep(interval * 4).await;

    let reasons = json!(["worker jobs/broken is failing: see `atoll worker list`"]);
    for probe in ["GET /health/ready", "GET /health/region"] {
        let health = node.send("", probe).await.expect(200).json();
        assert_eq!(health, json!({"state": "degraded", "reasons": reasons}));
    }
    let status = node.send(&node.login, "GET /v1/cluster/status").await;
    assert_eq!(status.expect(200).json()["reasons"], reasons);

    let list = "GET /v1/cluster/workers";
    node.send("", list).await.expect(401);
    let listed = node.send(&node.login, list).await.expect(200).json();
    assert_eq!(listed["node"], "us-east-1");
    let worker = &listed["workers"][0];
    assert_eq!(worker["path"], "jobs/broken/1");
    assert_eq!(worker["failing"], true);
    assert_eq!(worker["last_error"]["message"], ERROR);
}
