//! Tests of the namespace endpoints.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::Problem;
use atoll_coordinator::request::response::Response;
use atoll_core::format::{PeerRequest, TokenCodec, decode_response};
use atoll_core::model::causality::SessionToken;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::namespaces::NamespaceChange;
use atoll_core::model::records::change::{ConflictPolicy, Content};
use atoll_core::model::request::{Action, Request};
use atoll_core::model::security::Principal;
use atoll_core::model::time::Hlc;
use atoll_node::test_kit::{hooks, ports_on};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::harness::api_client::{REGIONS, TestServer, token};

/// Returns the configuration of `shop` without its usage fields.
async fn configuration(server: &TestServer) -> Value {
    let mut found = server.json("GET /v1/data/shop", "").await;
    let fields = found.as_object_mut().unwrap();
    assert!(fields.remove("used_records").is_some() && fields.remove("used_bytes").is_some());
    found
}

#[tokio::test(start_paused = true)]
async fn a_namespace_that_was_never_configured_has_defaults() {
    let server = TestServer::start().await;
    let defaults =
        json!({"conflict_policy": "lww", "home_region": null, "default_consistency": "local_quorum"});
    assert_eq!(configuration(&server).await, defaults);
    assert_eq!(server.json("PUT /v1/data/shop", "{}").await, defaults);
}

#[tokio::test(start_paused = true)]
async fn omitted_settings_are_kept_and_null_resets() {
    let server = TestServer::start().await;
    let full =
        json!({"conflict_policy": "siblings", "home_region": "us-east", "default_consistency": "eventual"});
    let mut forced = full.clone();
    forced["force"] = true.into();
    let response = server
        .body("PUT /v1/data/shop", forced.to_string())
        .await
        .expect(200);
    assert_eq!(response.json(), full);
    assert_eq!(configuration(&server).await, full);
    let read = server.call("GET /v1/data/shop/counters/k").await.expect(200);
    assert_eq!(read.header("atoll-consistency"), "eventual");
    // Each change, with the expected settings afterward in response field order.
    for (change, expected) in [
        (
            json!({"mode": "home_writes", "force": true}),
            json!(["siblings", "us-east", "home_writes", "eventual"]),
        ),
        (
            json!({"default_consistency": "strong", "force": true}),
            json!(["siblings", "us-east", "home_writes", "strong"]),
        ),
        (
            json!({"conflict_policy": null, "force": true}),
            json!(["lww", "us-east", "home_writes", "strong"]),
        ),
        (
            json!({"mode": null, "home_region": null}),
            json!(["lww", null, null, "strong"]),
        ),
        (json!({}), json!(["lww", null, null, "strong"])),
        (
            json!({"default_consistency": null}),
            json!(["lww", null, null, "local_quorum"]),
        ),
    ] {
        let response = server.json("PUT /v1/data/shop", change.to_string()).await;
        let fields = ["conflict_policy", "home_region", "mode", "default_consistency"];
        assert_eq!(json!(fields.map(|field| &response[field])), expected, "{change}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_configurations_are_rejected() {
    let server = TestServer::start().await;
    for (body, expected) in [
        ("", "invalid JSON body"),
        ("[]x", "invalid JSON body"),
        (r#"{"policy": "lww"}"#, "unknown field `policy`"),
        (r#"{"conflict_policy": "newest"}"#, "\"newest\""),
        (
            r#"{"conflict_policy": "custom:mine"}"#,
            "no handler named \"mine\" is registered",
        ),
        (r#"{"conflict_policy": "custom"}"#, "\"custom\""),
        (r#"{"conflict_policy": 1}"#, "line 1"),
        (r#"{"home_region": "US"}"#, "home_region"),
        (
            r#"{"default_consistency": "quorum"}"#,
            "eventual, local_quorum, global_quorum, strong",
        ),
    ] {
        let response = server.body("PUT /v1/data/shop", body).await;
        response.problem_containing(400, "invalid_request", expected);
    }
    for name in ["a", "Shop", "a_b", "-ab", &"n".repeat(64)] {
        let response = server.body(&format!("PUT /v1/data/{name}"), "{}").await;
        response.problem_containing(400, "invalid_request", "namespace");
    }
}

#[tokio::test(start_paused = true)]
async fn request_can_override_an_unattainable_default_consistency() {
    let server = TestServer::start().await;
    for (level, status, code) in [
        ("global_quorum", 504, "timeout"),
        ("strong", 400, "invalid_request"),
    ] {
        let body = json!({"default_consistency": level, "force": true}).to_string();
        server.body("PUT /v1/data/shop", body).await.expect(200);
        let headers = [("Atoll-Timeout-Ms", "20")];
        let response = server.send("PUT /v1/data/shop/registers/k", &headers, "x").await;
        response.problem(status, code);
        let headers = [("Atoll-Consistency", "local_quorum")];
        let response = server.send("PUT /v1/data/shop/registers/k", &headers, "x").await;
        response.expect(204);
        // The configuration can still be read and corrected.
        server.call("GET /v1/data/shop").await.expect(200);
    }
    let reset = r#"{"default_consistency": null}"#;
    server.body("PUT /v1/data/shop", reset).await.expect(200);
    server.call("GET /v1/data/shop/registers/k").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn listing_excludes_system_namespaces() {
    let server = TestServer::start().await;
    let policy = r#"{"conflict_policy": "lww"}"#;
    server.body("PUT /v1/data/shop", policy).await.expect(200);
    server
        .body("PUT /v1/data/blog/registers/k", "x")
        .await
        .expect(204);
    let listed = server.json("GET /v1/data", "").await;
    let usage = json!([
        {"namespace": "blog", "used_records": 1, "used_bytes": 2},
        {"namespace": "shop", "used_records": 0, "used_bytes": 0},
    ]);
    assert_eq!(listed, json!({"namespaces": ["blog", "shop"], "usage": usage}));
}

#[tokio::test(start_paused = true)]
async fn listing_includes_the_s3_endpoint() {
    for (https, expected) in [("", "http://a:3"), ("[https]", "https://a:3")] {
        let regions = REGIONS.replace(
            "quic = 'a:2'",
            "quic = 'a:2', s3 = 'a:3', s3_listen = '0.0.0.0:4'",
        );
        let regions = format!("{regions}{https}");
        let server = TestServer::start_on(&regions, ports_on(&Arc::default()), hooks()).await;
        assert_eq!(server.json("GET /v1/data", "").await["s3"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn exhausted_quota_rejects_only_writes_that_increase_usage() {
    let server = TestServer::start().await;
    let quota = r#"{"quota_records": 2}"#;
    let set = server.body("PUT /v1/data/shop", quota).await.expect(200).json();
    assert_eq!(
        (&set["quota_records"], &set["quota_bytes"]),
        (&json!(2), &json!(null))
    );
    for key in ["a", "b"] {
        let target = format!("PUT /v1/data/shop/registers/{key}");
        server.body(&target, "12345").await.expect(204);
    }
    let once = [("Idempotency-Key", "once")];
    let rejected = server.send("PUT /v1/data/shop/registers/c", &once, "12345").await;
    rejected.problem_containing(507, "quota_exceeded", "the namespace has used up its quota");
    rejected.problem_containing(507, "quota_exceeded", "2 of 2 records");
    let batch = r#"{"operations": [{"type": "counter", "op": "add", "key": "n", "add": 1}]}"#;
    server
        .body("POST /v1/data/shop/batch", batch)
        .await
        .problem(507, "quota_exceeded");
    let counter = server.json("GET /v1/data/shop/counters/n", "").await;
    assert_eq!(counter["value"], 0);
    // The record quota affects neither other namespaces nor updates to existing records.
    server
        .body("PUT /v1/data/blog/registers/c", "x")
        .await
        .expect(204);
    server
        .body("PUT /v1/data/shop/registers/a", "longer than before")
        .await
        .expect(204);

    server
        .body(
            "PUT /v1/data/shop",
            r#"{"quota_records": null, "quota_bytes": 20}"#,
        )
        .await
        .expect(200);
    let grow = server.body("PUT /v1/data/shop/registers/b", "123456").await;
    grow.problem_containing(507, "quota_exceeded", "of 20 bytes");
    server
        .body("PUT /v1/data/shop/registers/b", "54321")
        .await
        .expect(204);
    // Replicated changes are accepted regardless of the quota.
    let policy = ConflictPolicy::Lww;
    let content = Content {
        content_type: "text/plain".to_owned(),
        payload: vec![7; 1000].into(),
        expires_at: None,
    };
    server.remote_put("eu-west", "far", policy, Some(content)).await;
    for key in ["a", "b", "far"] {
        let target = format!("DELETE /v1/data/shop/registers/{key}");
        server.call(&target).await.expect(204);
    }
    let remaining = server.json("GET /v1/data/shop", "").await;
    assert_eq!(
        (&remaining["used_records"], &remaining["used_bytes"]),
        (&json!(0), &json!(0))
    );
    // The quota rejection was not stored under the idempotency key.
    let again = server.send("PUT /v1/data/shop/registers/c", &once, "12345").await;
    again.expect(204);
}

#[tokio::test(start_paused = true)]
async fn home_writes_mode_requires_a_home_region() {
    let server = TestServer::start().await;
    let response = server.body("PUT /v1/data/shop", r#"{"mode": "all"}"#).await;
    response.problem_containing(400, "invalid_request", "home_writes");
    let response = server
        .body("PUT /v1/data/shop", r#"{"mode": "home_writes"}"#)
        .await;
    response.problem_containing(400, "invalid_request", "needs a home_region");
    let body = r#"{"mode": "home_writes", "home_region": "us-east", "force": true}"#;
    let response = server.body("PUT /v1/data/shop", body).await.expect(200);
    assert_eq!(response.json()["mode"], "home_writes");
}

const FIRST_HOME: &str = r#"{"home_region":"us-east"}"#;

#[tokio::test(start_paused = true)]
async fn forwarded_configuration_change_waits_for_replication() {
    let server = TestServer::start().await;
    server.advance_peer_watermark(1000);
    let sessions = &server.node.coordinator().sessions;
    let other = "eu-west".parse().unwrap();
    let configure = Action::Configure(NamespaceChange::default(), None);
    let request = Request::new("shop".parse().unwrap(), configure);
    // Simulates the other region's response to a change with this timestamp.
    let wait_for = async |timestamp: u64| {
        let session = SessionToken::from_iter([(other, Hlc(timestamp))]);
        let deadline = Instant::now() + Duration::from_millis(30);
        let waiting = sessions.wait_for_configuration(&request, other, &session, deadline);
        waiting.await
    };
    assert_eq!(wait_for(1000).await, Ok(()));
    // A change that does not reach this region is not reported as successful.
    let problem = Problem::from(wait_for(1001).await.unwrap_err());
    let (status, text, _) = problem.into_parts();
    let problem: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (status.as_u16(), &problem["committed_locally"]),
        (504, &json!(true))
    );
    let detail = problem["detail"].as_str().unwrap();
    assert!(
        detail.contains("eu-west changed the namespace configuration"),
        "{detail}"
    );
    assert_eq!(problem["session"], token("test", "eu-west", 1001));
}

#[tokio::test(start_paused = true)]
async fn first_home_requires_force_without_a_majority_of_regions() {
    let server = TestServer::start().await;
    let response = server.body("PUT /v1/data/shop", FIRST_HOME).await;
    response.problem_containing(
        503,
        "unavailable",
        "needs 2 of the 2 regions, but eu-west did not respond",
    );
    assert_eq!(response.problem(503, "unavailable")["committed_locally"], false);
    let unset = server.call("GET /v1/data/shop").await.json();
    assert_eq!(unset["home_region"], json!(null));
    // Without a home region, other settings are changed locally.
    server
        .body("PUT /v1/data/shop", r#"{"default_consistency": "eventual"}"#)
        .await
        .expect(200);
    let forced = r#"{"home_region":"us-east","force":true}"#;
    server.body("PUT /v1/data/shop", forced).await.expect(200);
    // This region is now the home region, so it decides configuration changes.
    server
        .body("PUT /v1/data/shop", r#"{"home_region":"eu-west"}"#)
        .await
        .expect(200);
    let response = server.body("PUT /v1/data/shop", FIRST_HOME).await;
    response.problem_containing(503, "unavailable", "eu-west, the namespace's home region");
    response.problem_containing(503, "unavailable", "\"force\": true");
}

#[tokio::test(start_paused = true)]
async fn configuration_change_is_forwarded_only_once() {
    let server = TestServer::start().await;
    let forced = r#"{"home_region":"eu-west","force":true}"#;
    server.body("PUT /v1/data/shop", forced).await.expect(200);
    let new_home = NamespaceChange {
        home_region: Some(Some("us-east".parse().unwrap())),
        ..NamespaceChange::default()
    };
    let request = Request {
        principal: Principal::Anonymous,
        ..Request::new("shop".parse().unwrap(), Action::Configure(new_home, None))
    };
    let request = PeerRequest::Execute(Box::new(request)).encode();
    let from = PeerNode {
        region: "eu-west".parse().unwrap(),
        node: "eu-west-1".parse().unwrap(),
    };
    let encoded = server.node.handles().peer_handler.execute(from, &request).await;
    let response: Response = decode_response(&encoded.unwrap()).unwrap();
    let error = response.result.unwrap_err().to_string();
    assert!(
        error.contains("its configuration: send the request there"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn configuration_response_extends_the_session_token() {
    let server = TestServer::start().await;
    let seen = token("test", "eu-west", 7);
    let headers = [("Atoll-Session", seen.as_str())];
    let response = server.send("PUT /v1/data/shop", &headers, "{}").await.expect(200);
    let bytes = URL_SAFE_NO_PAD.decode(response.header("atoll-session")).unwrap();
    let codec = TokenCodec::new("test".parse().unwrap());
    let token = codec.decode(&bytes).unwrap();
    assert_eq!(token.timestamp("eu-west".parse().unwrap()), Hlc(7));
    let response = server
        .send("PUT /v1/data/shop", &[("Atoll-Session", "x")], "{}")
        .await;
    response.problem_containing(400, "invalid_request", "not a session token");
}
