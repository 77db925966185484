//! Tests of session guarantees, staleness bounds and consistency levels, including the errors
//! returned when they cannot be met.

use std::sync::Arc;
use std::time::Duration;

use atoll_node::test_kit::{hooks, ports_on};
use serde_json::json;

use crate::harness::api_client::{REGIONS, TestServer, token};

const PUT: &str = "PUT /v1/data/shop/registers/k";
const GET: &str = "GET /v1/data/shop/registers/k";

#[tokio::test(start_paused = true)]
async fn responses_carry_a_reusable_session_token() {
    let server = TestServer::start().await;
    let written = server.body(PUT, "x").await.expect(204);
    let session = written.header("atoll-session").to_owned();
    assert!(!session.is_empty());
    let read = server
        .send(GET, &[("Atoll-Session", &session)], "")
        .await
        .expect(200);
    assert_eq!(read.header("atoll-session"), session);
    // A 404 also carries a token, because the client has observed the absence.
    let missing = server.send("GET /v1/data/shop/registers/other", &[], "").await;
    assert_ne!(missing.expect(404).header("atoll-session"), "");
}

#[tokio::test(start_paused = true)]
async fn token_of_region_that_is_not_listed_yet_waits() {
    let server = TestServer::start().await;
    let token = token("test", "moon", 1);
    let response = server.send(GET, &[("Atoll-Session", &token)], "").await;
    response.problem_containing(504, "timeout", "changes from moon");
}

#[tokio::test(start_paused = true)]
async fn invalid_and_foreign_tokens_are_rejected() {
    let server = TestServer::start().await;
    for (token, expected) in [
        ("x".to_owned(), "not a session token"),
        (token("other", "us-east", 1), "another cluster"),
        (token("test", "us-east", u64::MAX), "years ahead"),
    ] {
        for target in [PUT, GET, "GET /v1/data/shop/registers"] {
            let response = server.send(target, &[("Atoll-Session", &token)], "x").await;
            response.problem_containing(400, "invalid_request", expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unmet_session_times_out_without_writing() {
    let server = TestServer::start().await;
    server.advance_peer_watermark(1000);
    let ahead = token("test", "eu-west", 1001);
    let behind = token("test", "eu-west", 1000);
    let headers = [("Atoll-Session", ahead.as_str()), ("Atoll-Timeout-Ms", "30")];
    let response = server.send(PUT, &headers, "x").await;
    response.problem_containing(504, "timeout", "eu-west");
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&response.body).unwrap()["committed_locally"],
        false
    );
    server.call(GET).await.expect(404);
    // Tokens are unsigned, so their claims about this region's changes are verified too.
    let forged = token("test", "us-east", 1_000_000);
    let headers_forged = [
        ("Atoll-Session", forged.as_str()),
        ("Atoll-Session-Fallback", "forward"),
        ("Atoll-Timeout-Ms", "300"),
    ];
    let response = server.send(PUT, &headers_forged, "x").await;
    response.problem_containing(504, "timeout", "us-east");
    server
        .send(GET, &[("Atoll-Session", &behind)], "")
        .await
        .expect(404);
    // The fallback forwards to a region that has the changes, which is unreachable in this test.
    let headers = [
        ("Atoll-Session", ahead.as_str()),
        ("Atoll-Session-Fallback", "forward"),
    ];
    let response = server.send(GET, &headers, "").await;
    response.problem_containing(503, "unavailable", "cannot be reached");
}

#[tokio::test(start_paused = true)]
async fn session_wait_holds_an_admission_permit() {
    let server = TestServer::start().await;
    let token = token("test", "eu-west", 1001);
    let headers = [("Atoll-Session", token.as_str())];
    let waiting = server.send("GET /v1/data/shop/registers/k", &headers, "");
    tokio::pin!(waiting);
    assert!(futures_util::poll!(&mut waiting).is_pending());
    assert_eq!(server.node.requests_in_flight(), 1);
}

/// Advances the other region's watermark and then advances the clock by 40 ms.
async fn make_40_ms_stale(server: &TestServer) {
    server.advance_peer_watermark(1000);
    tokio::time::advance(Duration::from_millis(40)).await;
}

#[tokio::test(start_paused = true)]
async fn reads_report_staleness_and_enforce_the_bound() {
    let server = TestServer::start().await;
    server.body(PUT, "x").await.expect(204);
    let unknown = server.call(GET).await.expect(200);
    assert_eq!(
        unknown.header("atoll-staleness-ms"),
        "",
        "no peer has reported yet"
    );
    make_40_ms_stale(&server).await;
    let read = server.call(GET).await.expect(200);
    assert_eq!(read.header("atoll-staleness-ms"), "41", "rounded up");
    server
        .send(GET, &[("Atoll-Max-Staleness-Ms", "41")], "")
        .await
        .expect(200);
    let headers = [("Atoll-Max-Staleness-Ms", "40"), ("Atoll-Timeout-Ms", "20")];
    let response = server.send(GET, &headers, "").await;
    response.problem_containing(
        503,
        "unavailable",
        "staler than the 40 ms allowed by Atoll-Max-Staleness-Ms",
    );
}

#[tokio::test(start_paused = true)]
async fn configured_staleness_bound_is_the_default() {
    let regions = format!("{REGIONS}\n[http]\nmax_staleness_ms = 40\n");
    let server = TestServer::start_on(&regions, ports_on(&Arc::default()), hooks()).await;
    server.body(PUT, "x").await.expect(204);
    let short_timeout = [("Atoll-Timeout-Ms", "20")];
    make_40_ms_stale(&server).await;
    let response = server.send(GET, &short_timeout, "").await;
    response.problem_containing(503, "unavailable", "allowed by this region's max_staleness_ms");
    make_40_ms_stale(&server).await;
    let longer = [("Atoll-Max-Staleness-Ms", "41"), ("Atoll-Timeout-Ms", "20")];
    server.send(GET, &longer, "").await.expect(200);
    server.advance_peer_watermark(1000);
    server.send(GET, &short_timeout, "").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn quorum_timeout_reports_the_local_commit() {
    let server = TestServer::start().await;
    let headers = [("Atoll-Consistency", "global_quorum"), ("Atoll-Timeout-Ms", "30")];
    let problem = server.send(PUT, &headers, "x").await.problem(504, "timeout");
    assert_eq!(problem["committed_locally"], true);
    assert!(problem["version"].as_str().unwrap().ends_with("-us-east"));
    let session = problem["session"].as_str().unwrap().to_owned();
    server
        .send(GET, &[("Atoll-Session", &session)], "")
        .await
        .expect(200);
    let problem = server.send(GET, &headers, "").await.problem(504, "timeout");
    assert_eq!(problem["committed_locally"], false);
}

#[tokio::test(start_paused = true)]
async fn preconditions_are_rejected_at_global_quorum() {
    let server = TestServer::start().await;
    for condition in ["If-Match", "If-None-Match"] {
        let headers = [("Atoll-Consistency", "global_quorum"), (condition, "*")];
        for (target, body) in [
            (PUT, "x"),
            ("PUT /v1/data/shop/sets/k/m", ""),
            ("DELETE /v1/data/shop/maps/k/f", ""),
            ("POST /v1/data/shop/counters/k", r#"{"add":1}"#),
        ] {
            let response = server.send(target, &headers, body).await;
            response.problem_containing(400, "invalid_request", "use strong");
        }
    }
    let body = r#"{"operations":[{"op":"add","type":"counter","key":"k","add":1,"if_match":"*"}]}"#;
    let headers = [("Atoll-Consistency", "global_quorum")];
    let response = server.send("POST /v1/data/shop/batch", &headers, body).await;
    response.problem_containing(400, "invalid_request", "use strong");
}

#[tokio::test(start_paused = true)]
async fn strong_consistency_requires_a_reachable_home_region() {
    let server = TestServer::start().await;
    let strong = [("Atoll-Consistency", "strong")];
    for target in [PUT, GET] {
        let response = server.send(target, &strong, "x").await;
        response.problem_containing(400, "invalid_request", "no home region");
    }
    let home_config = |home: &str| json!({"home_region": home, "force": true}).to_string();
    server
        .body("PUT /v1/data/shop", home_config("us-east"))
        .await
        .expect(200);
    let response = server.send(PUT, &strong, "x").await.expect(204);
    assert_eq!(response.header("atoll-consistency"), "strong");
    let create = [strong[0], ("If-None-Match", "*")];
    let member = "PUT /v1/data/shop/sets/k/m";
    server.send(member, &create, "").await.expect(204);
    server
        .send(member, &create, "")
        .await
        .problem(412, "precondition_failed");
    // If the home region is unreachable, the write does not fall back to this region.
    server
        .body("PUT /v1/data/shop", home_config("eu-west"))
        .await
        .expect(200);
    let response = server.send(PUT, &strong, "y").await;
    response.problem_containing(503, "unavailable", "eu-west");
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&response.body).unwrap()["committed_locally"],
        false
    );
    assert_eq!(server.call(GET).await.expect(200).body, "x");
}

#[tokio::test(start_paused = true)]
async fn home_writes_are_never_executed_in_another_region() {
    let server = TestServer::start().await;
    let body = json!({"home_region": "eu-west", "mode": "home_writes", "force": true}).to_string();
    server.body("PUT /v1/data/shop", body).await.expect(200);
    for target in [
        PUT,
        "DELETE /v1/data/shop/registers/k",
        "PUT /v1/data/shop/sets/k/m",
    ] {
        server
            .send(target, &[("Atoll-Consistency", "eventual")], "")
            .await
            .problem_containing(503, "unavailable", "eu-west");
    }
    server.call(GET).await.expect(404);
}
