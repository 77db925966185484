//! Tests of audit logging for HTTP requests. They use real time because the log runs on a separate
//! thread.

use std::path::Path;
use std::sync::Arc;

use atoll_auth::audit::{AuditLog, read_files};
use atoll_core::config::AuditOptions;
use atoll_core::model::limits;
use atoll_core::model::security::Principal;
use atoll_node::NodePorts;
use atoll_node::test_kit::{hooks, ports_on};
use axum::body::Body;
use bytes::Bytes;
use serde_json::Value;

use crate::api::access::{AuthServer, id_of};
use crate::harness::api_client::{REGIONS, TestServer};

/// Returns ports for a node that writes its audit log under `data`.
pub(crate) fn ports(data: &Path) -> (NodePorts, Arc<AuditLog>) {
    let node = "us-east-1".parse().unwrap();
    let log = Arc::new(AuditLog::start(data, node, Box::new(|| true)).unwrap());
    let ports = NodePorts {
        audit: Some(Arc::clone(&log)),
        ..ports_on(&Arc::default())
    };
    (ports, log)
}

async fn start(data: &Path) -> (TestServer, Arc<AuditLog>) {
    let (ports, log) = ports(data);
    (TestServer::start_on(REGIONS, ports, hooks()).await, log)
}

/// Returns the text logged so far.
pub(crate) async fn text(data: &Path, log: &AuditLog) -> String {
    log.head().await.unwrap();
    let text: Vec<u8> = read_files(data).unwrap().flat_map(Result::unwrap).collect();
    String::from_utf8(text).unwrap()
}

fn field(line: &Value, name: &str) -> String {
    line[name].as_str().unwrap().to_owned()
}

/// Formats a line's action, resource and outcome.
fn summarize(line: &Value) -> String {
    ["action", "resource", "outcome"]
        .map(|name| field(line, name))
        .join(" ")
}

#[tokio::test]
async fn admin_change_is_rejected_when_audit_log_is_unwritable() {
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("audit"), "a file instead of the directory").unwrap();
    let (server, _log) = start(data.path()).await;
    let rejected = server.call("POST /v1/cluster/links/eu-west/pause").await;
    rejected.problem_containing(503, "unavailable", "audit log");
    let status = server.call("GET /v1/cluster/status").await.expect(200).json();
    assert_eq!(status["peers"][0]["link"], "down", "the link must not be paused");
    server
        .body("PUT /v1/data/shop/registers/k", "x")
        .await
        .expect(204);
}

#[tokio::test]
async fn admin_requests_are_always_logged_and_data_requests_when_enabled() {
    let data = tempfile::tempdir().unwrap();
    let (server, log) = start(data.path()).await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let parent = format!("00-{trace}-00f067aa0ba902b7-00");
    let headers = [("X-Forwarded-For", "10.0.0.7"), ("traceparent", parent.as_str())];
    let pause = "POST /v1/cluster/links/eu-west/pause";
    server.send(pause, &headers, "").await.expect(204);
    server.body("PUT /v1/data/sh%6Fp", "{}").await.expect(200);
    // A full token pasted in place of the key ID must not leak into the log.
    let revoke = "POST /v1/cluster/keys/0123456789abcdef0123.secret/revoke";
    server.call(revoke).await.expect(400);
    server.call("GET /v1/cluster/nodes").await.expect(200);
    let put = "PUT /v1/data/shop/sets/a%2fb/m";
    server.call(put).await.expect(204);
    let options = AuditOptions {
        data: true,
        ..AuditOptions::default()
    };
    log.configure(&options, None);
    server.call(put).await.expect(204);
    server.call("GET /health/live").await.expect(200);

    let text = text(data.path(), &log).await;
    assert!(!text.contains("secret"), "{text}");
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(lines.iter().all(|line| line["who"] == "anonymous"), "{text}");
    let summaries: Vec<String> = lines.iter().map(summarize).collect();
    let expected = [
        "link.pause eu-west requested",
        "link.pause eu-west 204",
        "namespace.configure shop requested",
        "namespace.configure shop 200",
        "key.revoke ? requested",
        "key.revoke ? 400",
        "node.list  200",
        "set.put shop/a%2Fb/m 204",
    ];
    assert_eq!(summaries, expected);
    for line in &lines[..2] {
        assert_eq!(
            (field(line, "request"), field(line, "forwarded_for")),
            (trace.to_owned(), "10.0.0.7".to_owned())
        );
    }
    assert_eq!(lines[2]["request"], lines[3]["request"]);
}

#[tokio::test]
async fn tenant_is_logged_for_admin_requests_even_when_throttled() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = ports(data.path());
    let node = AuthServer::start_on(None, ports).await;
    let ada = node.key("role=admin&tenant=acme").await;
    let id = id_of(&ada).to_string();
    node.send(&ada, "PUT /v1/data/shop").await.expect(200);
    let limit = format!("POST /v1/cluster/keys/{id}/limit?rate=1");
    node.send(&ada, &limit).await.expect(200);
    while node.send(&ada, "GET /v1/cluster/keys").await.status != 429 {}

    let text = text(data.path(), &log).await;
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .filter(|line: &Value| line["who"] == id)
        .collect();
    assert!(lines.iter().all(|line| line["tenant"] == "acme"), "{text}");
    let summaries: Vec<String> = lines.iter().map(summarize).collect();
    let expected = [
        "namespace.configure shop requested".to_owned(),
        "namespace.configure shop 200".to_owned(),
        format!("key.limit {id} requested"),
        format!("key.limit {id} 200"),
    ];
    assert_eq!(summaries[..4], expected);
    assert_eq!(summaries.last().unwrap(), "key.list  429");
}

#[tokio::test]
async fn tenant_admins_cannot_flood_audit_log() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = ports(data.path());
    let node = AuthServer::start_on(None, ports).await;
    let ada = node.key("role=admin&tenant=acme").await;
    let id = id_of(&ada);
    let handles = node.server.node.handles();
    let usage = handles.access.usage(Principal::Key(id)).unwrap();
    let tenant = usage.tenant().unwrap();
    for is_change in [true, false] {
        let counted = (0..).take_while(|_| {
            handles
                .cluster
                .rate_limiter()
                .count_audited(tenant, is_change)
                .is_ok()
        });
        assert_eq!(counted.count() as u64, limits::TENANT_CHANGES_MAX);
    }
    let change = "PUT /v1/data/shop";
    let rejected = node.send(&ada, change).await;
    rejected.problem_containing(429, "too_many_requests", "your tenant's admins");
    node.send(&node.login, change).await.expect(200);
    // Reads still succeed after the limit is reached.
    for _ in 0..2 * limits::AUDIT_REJECTIONS_PER_MINUTE {
        node.send(&ada, "GET /v1/cluster/keys").await.expect(200);
    }
    let text = text(data.path(), &log).await;
    let id = format!("\"who\":\"{id}\"");
    let lines = text
        .lines()
        .filter(|line| line.contains(&id) && line.contains("key.list"))
        .count();
    assert_eq!(lines, limits::AUDIT_REJECTIONS_PER_MINUTE as usize);
}

#[tokio::test]
async fn logging_of_rejected_requests_is_rate_limited() {
    let data = tempfile::tempdir().unwrap();
    let (server, log) = start(data.path()).await;
    for _ in 0..=limits::AUDIT_REJECTIONS_PER_MINUTE {
        server.call("PUT /v1/data/-").await.expect(400);
    }
    let lines = text(data.path(), &log)
        .await
        .matches("namespace.configure")
        .count();
    assert_eq!(
        (lines, log.dropped()),
        (limits::AUDIT_REJECTIONS_PER_MINUTE as usize, 0)
    );
}

/// Returns all lines that were logged so far.
pub(crate) async fn lines(data: &Path, log: &AuditLog) -> Vec<Value> {
    let text = text(data, log).await;
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[tokio::test]
async fn denied_data_requests_are_logged_despite_a_flood_of_other_failures() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = ports(data.path());
    let node = AuthServer::start_on(None, ports).await;
    let reader = node.key("role=reader").await;
    let revoked = node.key("role=writer").await;
    let limited = super::disclosure::key_allowing(&node, "writer", &["atoll:GetRecord"]).await;
    let revoke = format!("POST /v1/cluster/keys/{}/revoke", id_of(&revoked));
    node.send(&node.login, &revoke).await.expect(200);
    for _ in 0..200 {
        node.send("", "GET /v1/cluster/keys").await.expect(401);
        node.send(&reader, "PUT /v1/data/shop/registers/noise")
            .await
            .expect(403);
    }
    let put = "PUT /v1/data/shop/registers/k";
    node.send(&revoked, put).await.expect(401);
    node.send(&limited, put).await.expect(403);
    node.send(&reader, "POST /v1/cluster/links/eu-west/pause")
        .await
        .expect(403);

    let lines = lines(data.path(), &log).await;
    for (field, key, expected) in [
        ("claimed_key", &revoked, "register.put shop/k 401"),
        ("who", &limited, "register.put shop/k 403"),
        ("who", &reader, "link.pause eu-west 403"),
    ] {
        let is_expected = |line: &Value| line[field] == id_of(key).to_string() && summarize(line) == expected;
        assert!(lines.iter().any(is_expected), "{expected}: {lines:#?}");
    }
    assert!(lines.len() < 100, "{}", lines.len());
    assert_eq!(lines.last().unwrap()["action"], "audit.dropped");
}

#[tokio::test]
async fn a_client_cannot_hide_a_wrong_secret_by_disconnecting() {
    let data = tempfile::tempdir().unwrap();
    let (ports, log) = ports(data.path());
    let node = AuthServer::start_on(None, ports).await;
    let id = id_of(&node.key("role=reader").await).to_string();
    let guess = format!("{id}.guess");
    let mut request = Box::pin(node.send(&guess, "GET /v1/data"));
    assert!(futures_util::poll!(&mut request).is_pending());
    drop(request);
    let lines = lines(data.path(), &log).await;
    assert_eq!(lines.last().unwrap()["claimed_key"], id);
}

#[tokio::test]
async fn all_forwarded_for_lines_are_logged() {
    let data = tempfile::tempdir().unwrap();
    let (server, log) = start(data.path()).await;
    let forged = "1".repeat(5000);
    let headers = [
        ("x-forwarded-for", forged.as_str()),
        ("x-forwarded-for", "10.0.0.7"),
    ];
    server
        .send("GET /v1/cluster/nodes", &headers, "")
        .await
        .expect(200);
    let logged = field(&lines(data.path(), &log).await[0], "forwarded_for");
    assert!(logged.ends_with("1, 10.0.0.7"), "{logged}");
}

/// Sends a request with a body that never arrives, and drops the request once the body is polled.
pub(crate) async fn disconnect_during_body<F: Future>(send: impl FnOnce(Body) -> F) {
    let (notify, polled) = tokio::sync::oneshot::channel();
    let body = Body::from_stream(futures_util::stream::once(async move {
        let _ = notify.send(());
        std::future::pending::<std::io::Result<Bytes>>().await
    }));
    tokio::select! {
        _ = Box::pin(send(body)) => panic!("the request finished without its body"),
        _ = polled => {}
    }
}

#[tokio::test]
async fn a_write_is_audited_when_its_client_disconnects() {
    let data = tempfile::tempdir().unwrap();
    let (server, log) = start(data.path()).await;
    let options = AuditOptions {
        data: true,
        ..AuditOptions::default()
    };
    log.configure(&options, None);
    disconnect_during_body(|body| server.body("PUT /v1/data/shop/registers/k", body)).await;
    let logged = lines(data.path(), &log).await;
    assert_eq!(summarize(logged.last().unwrap()), "register.put shop/k 499");
}
