//! Tests of behavior common to all endpoints: paths, errors, panics and the OpenAPI document.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_node::NodeHooks;
use atoll_node::test_kit::{hooks, ports_on};
use atoll_runtime::env::store::{Durability, Family, Store as _, WriteSet};
use atoll_storage::{FailedWrite, MemoryStore};
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::harness::api_client::{REGIONS, TestServer};

const MIB: usize = limits::VALUE_BYTES_MAX;
const PUT: &str = "PUT /v1/data/shop/registers/k";
const GET: &str = "GET /v1/data/shop/registers/k";

#[tokio::test(start_paused = true)]
async fn unknown_paths_return_404() {
    let server = TestServer::start().await;
    for path in [
        "/index.html",
        "/v1",
        "/v1/data/shop/registers/a/b",
        "/v1/data/shop/registers/a/",
        "/v1/data/shop/",
        "/v1/data/shop/lists/a",
        "//v1/data",
        "/v1//data",
        "/v1/cluster/",
        "/v1/data/shop/%72egisters/a",
        "/health",
        "/metrics/",
    ] {
        let response = server.call(&format!("GET {path}")).await;
        response.problem_containing(404, "not_found", "openapi.json");
    }
    assert_eq!(server.observed()[0].kind.route(), "unmatched");
}

#[tokio::test(start_paused = true)]
async fn invalid_path_segments_are_rejected_with_details() {
    let server = TestServer::start().await;
    let long = "k".repeat(1025);
    for (path, expected) in [
        ("/v1/data/shop/registers/", "key is 0 bytes"),
        (
            "/v1/data/shop/registers/%zz",
            "the key in the path has malformed percent-encoding at byte 0: \"%zz\"",
        ),
        (
            "/v1/data/shop/registers/a%2",
            "malformed percent-encoding at byte 1: \"%2\"",
        ),
        ("/v1/data/shop/registers/a%ff", "the key in the path is not UTF-8"),
        ("/v1/data/shop/counters/%", "malformed percent-encoding"),
        ("/v1/data/shop/sets/k/", "member or field is 0 bytes"),
        ("/v1/data/shop/sets//m", "key is 0 bytes"),
        ("/v1/data/shop/sets/k/%zz", "the member in the path"),
        ("/v1/data/shop/maps/k/%ff", "the field in the path"),
        ("/v1/data/", "namespace \"\""),
        ("/v1/data//registers/k", "namespace \"\""),
        ("/v1/data/a/registers/k", "namespace \"a\""),
        ("/v1/data/Shop/registers", "namespace \"Shop\""),
        ("/v1/data/_system/registers/k", "namespace \"_system\""),
        ("/v1/data/%zz/counters/k", "the namespace in the path"),
        (&format!("/v1/data/shop/registers/{long}"), "1025 bytes"),
        (&format!("/v1/data/shop/maps/k/{long}"), "1025 bytes"),
    ] {
        let response = server.call(&format!("GET {path}")).await;
        response.problem_containing(400, "invalid_request", expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_method_returns_the_allow_header() {
    let server = TestServer::start().await;
    for (target, allow) in [
        ("POST /v1/data", "GET, HEAD"),
        ("POST /v1/data/shop", "GET, HEAD, PUT, DELETE"),
        ("PUT /v1/data/shop/registers", "GET, HEAD"),
        ("POST /v1/data/shop/registers/k", "GET, HEAD, PUT, DELETE, PATCH"),
        ("PUT /v1/data/shop/counters/k", "GET, HEAD, POST, DELETE, PATCH"),
        ("PUT /v1/data/shop/sets/k", "GET, HEAD, POST, DELETE, PATCH"),
        ("POST /v1/data/shop/sets/k/m", "GET, HEAD, PUT, DELETE, PATCH"),
        ("PUT /v1/data/shop/maps/k", "GET, HEAD, POST, DELETE, PATCH"),
        ("GET /v1/cluster/links/eu-west/pause", "POST"),
        ("OPTIONS /health/live", "GET, HEAD"),
        ("BREW /metrics", "GET, HEAD"),
    ] {
        let response = server.call(target).await;
        response.problem(405, "method_not_allowed");
        assert_eq!(response.header("allow"), allow, "{target}");
    }
    assert_eq!(server.observed().last().unwrap().kind.method(), "OTHER");
}

#[tokio::test(start_paused = true)]
async fn unknown_query_parameters_are_rejected() {
    let server = TestServer::start().await;
    for target in [
        "GET /v1/data?x=1",
        "GET /v1/data/shop?x=1",
        "PUT /v1/data/shop?x=1",
        "GET /v1/data/shop/registers?x=1",
        "GET /v1/data/shop/registers/k?x=1",
        "PUT /v1/data/shop/registers/k?x=1",
        "DELETE /v1/data/shop/registers/k?x=1",
        "POST /v1/data/shop/counters/k?x=1",
        "GET /v1/data/shop/sets/k?x=1",
        "PUT /v1/data/shop/sets/k/m?x=1",
        "GET /v1/data/shop/maps/k/f?x=1",
        "GET /v1/cluster/status?x=1",
        "GET /v1/cluster/conflicts?x=1",
    ] {
        let response = server.call(target).await;
        response.problem_containing(400, "invalid_request", "\"x\" is unknown");
    }
}

#[tokio::test(start_paused = true)]
async fn response_reports_the_consistency_level() {
    let server = TestServer::start().await;
    for (requested, achieved) in [
        (None, "local_quorum"),
        (Some("local_quorum"), "local_quorum"),
        (Some("eventual"), "eventual"),
    ] {
        let headers: Vec<_> = requested
            .map(|level| ("Atoll-Consistency", level))
            .into_iter()
            .collect();
        for target in [
            "PUT /v1/data/shop/registers/k",
            "GET /v1/data/shop/registers/k",
            "GET /v1/data/shop/registers",
            "GET /v1/data/shop/counters/k",
            "PUT /v1/data/shop/sets/k/m",
            "GET /v1/data/shop",
            "GET /v1/data",
        ] {
            let response = server.send(target, &headers, Body::empty()).await;
            assert!(response.status.is_success(), "{response:?}");
            assert_eq!(response.header("atoll-consistency"), achieved, "{target}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_headers_are_rejected_by_name() {
    let server = TestServer::start().await;
    for (name, values) in [
        ("Atoll-Consistency", &["most", "EVENTUAL", ""][..]),
        ("Atoll-Timeout-Ms", &["0", "60001", "", "-1", "+1", "1.5", "5s"]),
        ("Atoll-Max-Staleness-Ms", &["0", "86400001"]),
        ("Atoll-Priority", &["high"]),
        ("Atoll-Session-Fallback", &["wait"]),
        ("Atoll-Context", &["", "x", "AAAA", "*", "a b"]),
        ("Idempotency-Key", &[""]),
        ("If-Match", &["", "x", "*, \"x\""]),
        ("If-None-Match", &["\"x"]),
        ("Content-Encoding", &["gzip"]),
        ("Content-Range", &["bytes 0-1/2"]),
    ] {
        for value in values {
            let response = server.send(PUT, &[(name, *value)], "x").await;
            response.problem_containing(400, "invalid_request", name);
        }
    }
    for (target, name) in [
        ("POST /v1/data/shop/batch", "Content-Encoding"),
        ("PUT /v1/data/shop", "Content-Encoding"),
        ("PUT /v1/data/shop", "Atoll-Context"),
        ("GET /v1/data/shop/registers", "Atoll-Context"),
        ("POST /v1/data/shop/counters/k", "Atoll-Context"),
        ("PUT /v1/data/shop/sets/k/m", "Atoll-Context"),
        ("POST /v1/data/shop/batch", "Atoll-Context"),
    ] {
        let response = server.send(target, &[(name, "-")], "{}").await;
        response.problem_containing(400, "invalid_request", name);
    }
    let both = [("If-Match", "*"), ("If-None-Match", "\"x\"")];
    let response = server.send(PUT, &both, "x").await;
    response.problem_containing(400, "invalid_request", "both");
    server.call(GET).await.expect(404);
    for (name, one, other) in [
        ("Atoll-Consistency", "eventual", "strong"),
        ("Atoll-Timeout-Ms", "5000", "6000"),
        ("Atoll-Priority", "low", "normal"),
        ("Idempotency-Key", "a", "b"),
        ("Content-Type", "a/b", "c/d"),
    ] {
        let response = server.send(PUT, &[(name, one), (name, other)], "x").await;
        response.problem_containing(400, "invalid_request", &format!("{name} appears twice"));
        let headers = [(name, one), (name, one)];
        server.send(PUT, &headers, "x").await.expect(204);
    }
}

#[tokio::test(start_paused = true)]
async fn disk_failure_rejects_writes_but_not_reads() {
    let store = Arc::new(MemoryStore::new());
    let server = TestServer::start_on(REGIONS, ports_on(&store), hooks()).await;
    let assert_unavailable = async |target: &str, committed: Value| {
        let response = server.body(target, "new").await;
        let problem = response.problem(503, "unavailable");
        assert_eq!(problem["committed_locally"], committed, "{target}");
        assert_eq!(response.header("retry-after"), "1", "{target}");
    };
    server.body(PUT, "old").await.expect(204);
    store.mark_full();
    for target in [
        PUT,
        "DELETE /v1/data/shop/registers/k",
        "PUT /v1/data/shop/sets/k/m",
    ] {
        assert_unavailable(target, json!(false)).await;
    }
    // Link changes use the reserve, because resuming a link releases the logs that filled the disk.
    for action in ["pause", "resume"] {
        let target = format!("POST /v1/cluster/links/eu-west/{action}");
        server.call(&target).await.expect(204);
    }
    assert_eq!(server.call(GET).await.expect(200).body, "old");
    store.clear_full();
    server.body(PUT, "old").await.expect(204);

    store.fail_next_writes(1, FailedWrite::Lost);
    assert_unavailable(PUT, json!("unknown")).await;
    assert_unavailable(PUT, json!(false)).await;
    assert_eq!(server.call(GET).await.expect(200).body, "old");
    // Wait for the store to be reopened.
    tokio::time::sleep(Duration::from_millis(2 * limits::STORE_REOPEN_INTERVAL_MS)).await;
    server.body(PUT, "new").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn corruption_returns_500_without_leaking_data() {
    let store = Arc::new(MemoryStore::new());
    let server = TestServer::start_on(REGIONS, ports_on(&store), hooks()).await;
    server.body(PUT, "x").await.expect(204);
    // Add an entry to the conflict log.
    server.remote_put("eu-west", "k", ConflictPolicy::Lww, None).await;
    server.call("PUT /v1/data/shop/registers/other").await.expect(204);
    server.call("PUT /v1/data/shop/sets/k/m").await.expect(204);
    server.body("PUT /v1/data/shop/maps/k/f", "1").await.expect(204);
    let mut corruption = WriteSet::new();
    for family in [Family::Rows, Family::Names, Family::ConflictLog] {
        let visit = &mut |key: &[u8], _: &[u8]| {
            corruption.put(family, key, b"secret");
            ControlFlow::Continue(())
        };
        store.scan(family, b"", &[u8::MAX], visit).unwrap();
    }
    store.write(&[corruption], Durability::Synced).unwrap();
    for target in [
        GET,
        "GET /v1/data/shop/registers",
        "GET /v1/data/shop/sets/k/m",
        "GET /v1/data/shop/maps/k",
        "GET /v1/data/shop/maps/k/f",
        "GET /v1/cluster/conflicts",
        PUT,
    ] {
        let response = server.call(target).await;
        let problem = response.problem(500, "internal");
        assert!(!problem.to_string().contains("secret"), "{problem}");
        assert_eq!(response.header("retry-after"), "", "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn overload_returns_retry_after() {
    let server = TestServer::start().await;
    let admissions = &server.node.handles().admissions;
    let permits: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    assert_eq!(permits.len(), limits::ADMITTED_REQUESTS_MAX);
    for target in [
        PUT,
        GET,
        "GET /v1/data/shop/registers",
        "DELETE /v1/data/shop/registers/k",
        "POST /v1/data/shop/counters/k",
        "GET /v1/data/shop/counters/k",
        "POST /v1/data/shop/sets/k",
        "GET /v1/data/shop/sets/k/m",
        "PUT /v1/data/shop/maps/k/f",
        "GET /v1/data/shop/maps/k",
        "PUT /v1/data/shop",
        "GET /v1/cluster/conflicts",
    ] {
        let response = server.call(target).await;
        response.problem(503, "overloaded");
        assert_eq!(response.header("retry-after"), "1", "{target}");
    }
    server.call("GET /health/live").await.expect(200);
    server.call("GET /metrics").await.expect(200);
    server.call("GET /v1/cluster/status").await.expect(200);
    server.call("GET /v1/cluster/digest").await.expect(200);
    drop(permits);
    server.body(PUT, "x").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn stalled_request_bodies_do_not_block_other_clients() {
    let server = TestServer::start().await;
    let stalled = (0..100).map(|number| {
        let target = ["PUT /v1/data/shop/registers/a", "POST /v1/data/shop/batch"][number % 2];
        let pending_body = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
        server.body(target, Body::from_stream(pending_body))
    });
    let stalled = futures_util::future::join_all(stalled);
    tokio::pin!(stalled);
    assert!(futures_util::poll!(&mut stalled).is_pending());
    assert_eq!(server.node.requests_in_flight(), 100);
    let large = vec![b'x'; MIB];
    server
        .body("PUT /v1/data/shop/registers/k", large)
        .await
        .expect(204);
}

#[tokio::test(start_paused = true)]
async fn response_memory_is_counted_until_read() {
    let server = TestServer::start().await;
    server.body(PUT, vec![b'x'; MIB]).await.expect(204);
    let admission = server.node.handles().admissions.admit(0, None).unwrap();
    let value = Bytes::from(vec![b'x'; MIB]);
    let mut unread: Vec<_> = std::iter::from_fn(|| admission.count_response(value.clone()).ok()).collect();
    drop(admission);
    server.call(GET).await.problem(503, "overloaded");
    // Free capacity for one response, which holds it until the client reads the body.
    unread.pop();
    let request = Request::get("/v1/data/shop/registers/k")
        .body(Body::empty())
        .unwrap();
    let response = server.node.http_service().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    server.call(GET).await.problem(503, "overloaded");
    // Small responses and writes are unaffected.
    server.call("GET /v1/data/shop/registers").await.expect(200);
    server
        .body("PUT /v1/data/shop/registers/other", "small")
        .await
        .expect(204);
    server.call("GET /v1/data/shop/registers/other").await.expect(200);
    drop(response);
    server.call(GET).await.expect(200);
    assert_eq!(server.node.requests_in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn non_ascii_target_is_rejected() {
    let server = TestServer::start().await;
    for target in [
        "GET /v1/data/shop/registers/é",
        "GET /v1/data/shop/registers?after=é",
    ] {
        let response = server.call(target).await;
        response.problem_containing(400, "invalid_request", "percent-encoded");
    }
}

#[tokio::test(start_paused = true)]
async fn panic_returns_500_without_leaking_its_message() {
    let hooks = NodeHooks {
        render_metrics: Box::new(|_| -> String { panic!("secret of the node") }),
        ..hooks()
    };
    let server = TestServer::start_on(REGIONS, ports_on(&Arc::default()), hooks).await;
    let response = server.call("GET /metrics").await;
    let problem = response.problem(500, "internal");
    assert!(!problem.to_string().contains("secret"), "{problem}");
    assert_eq!(server.observed()[0].status, 500);
}

#[tokio::test(start_paused = true)]
async fn observer_records_every_request() {
    let server = TestServer::start().await;
    server
        .call("GET /v1/data/shop/registers/some%2Fkey")
        .await
        .expect(404);
    let eventual = [("Atoll-Consistency", "eventual")];
    let response = server.send("PUT /v1/data/shop/registers/k", &eventual, "x").await;
    response.expect(204);
    server.call("GET /health/live").await.expect(200);
    let observed = server.observed();
    let observed = observed.iter().map(|request| {
        let kind = request.kind;
        (kind.method(), kind.route(), kind.level(), request.status.as_u16())
    });
    let register = "/v1/data/{namespace}/registers/{key}";
    assert_eq!(
        observed.collect::<Vec<_>>(),
        [
            ("GET", register, "local_quorum", 404),
            ("PUT", register, "eventual", 204),
            ("GET", "/health/live", "none", 200),
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn openapi_document_covers_headers_and_errors() {
    let server = TestServer::start().await;
    let document = server.json("GET /openapi.json", "").await;
    let put = &document["paths"]["/v1/data/{namespace}/registers/{key}"]["put"];
    let parameters: Vec<_> = put["parameters"]
        .as_array()
        .unwrap()
        .iter()
        .map(|parameter| parameter["name"].as_str().unwrap())
        .collect();
    for name in [
        "namespace",
        "key",
        "ttl_seconds",
        "If-Match",
        "Atoll-Context",
        "Idempotency-Key",
    ] {
        assert!(parameters.contains(&name), "{name}");
    }
    for status in ["204", "400", "409", "412", "413", "500", "503", "504"] {
        let headers = &put["responses"][status]["headers"];
        assert!(headers["Atoll-Region"].is_object(), "{status}");
    }
    let documents_status =
        |path: &str, status: &str| document["paths"][path]["get"]["responses"][status].is_object();
    assert!(documents_status("/v1/data/{namespace}/flags/{key}", "404"));
    assert!(
        !documents_status("/v1/data/{namespace}/counters/{key}", "404"),
        "it is 0"
    );
    assert!(documents_status("/health/ready", "404"), "with `leaving=404`");
    // Every schema reference resolves.
    let text = document.to_string();
    for reference in text.split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
}
