//! Tests of behavior common to all endpoints: paths, errors, panics and the OpenAPI document.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::api::test_client::{REGIONS, TestServer};
use crate::model::change::ConflictPolicy;
use crate::model::limits;
use crate::node::NodeSurface;
use crate::node::kit::{ports_on, surface};
use crate::ports::store::{Durability, Family, Store as _, WriteSet};
use crate::storage::{FailedWrite, MemoryStore};

const MIB: usize = limits::VALUE_BYTES_MAX;
const PUT: &str = "PUT /v1/data/shop/registers/k";
const GET: &str = "GET /v1/data/shop/registers/k";

#[tokio::test(start_paused = true)]
async fn paths_that_do_not_exist_are_problems() {
    let server = TestServer::start().await;
    for path in [
        "/",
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
        let answer = server.call(&format!("GET {path}")).await;
        answer.problem_saying(404, "not_found", "openapi.json");
    }
    assert_eq!(server.observed()[0].kind.route(), "unmatched");
}

#[tokio::test(start_paused = true)]
async fn odd_names_in_paths_are_refused_with_what_and_where() {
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
        let answer = server.call(&format!("GET {path}")).await;
        answer.problem_saying(400, "invalid_request", expected);
    }
}

#[tokio::test(start_paused = true)]
async fn methods_that_do_not_apply_are_told_those_that_do() {
    let server = TestServer::start().await;
    for (target, allow) in [
        ("POST /v1/data", "GET, HEAD"),
        ("DELETE /v1/data/shop", "GET, HEAD, PUT"),
        ("PUT /v1/data/shop/registers", "GET, HEAD"),
        ("POST /v1/data/shop/registers/k", "GET, HEAD, PUT, DELETE"),
        ("PUT /v1/data/shop/counters/k", "GET, HEAD, POST, DELETE"),
        ("DELETE /v1/data/shop/sets/k", "GET, HEAD, POST"),
        ("POST /v1/data/shop/sets/k/m", "GET, HEAD, PUT, DELETE"),
        ("PATCH /v1/data/shop/maps/k", "GET, HEAD, POST"),
        ("GET /v1/cluster/links/eu-west/pause", "POST"),
        ("OPTIONS /health/live", "GET, HEAD"),
        ("BREW /metrics", "GET, HEAD"),
    ] {
        let answer = server.call(target).await;
        answer.problem(405, "method_not_allowed");
        assert_eq!(answer.header("allow"), allow, "{target}");
    }
    assert_eq!(server.observed().last().unwrap().kind.method(), "OTHER");
}

#[tokio::test(start_paused = true)]
async fn what_no_route_asks_for_in_the_query_is_refused_by_name() {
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
        let answer = server.call(target).await;
        answer.problem_saying(400, "invalid_request", "\"x\" is unknown");
    }
}

#[tokio::test(start_paused = true)]
async fn the_level_that_was_met_is_told() {
    let server = TestServer::start().await;
    for (asked, met) in [
        (None, "local_quorum"),
        (Some("local_quorum"), "local_quorum"),
        (Some("eventual"), "eventual"),
    ] {
        let headers: Vec<_> = asked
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
            let answer = server.send(target, &headers, Body::empty()).await;
            assert!(answer.status.is_success(), "{answer:?}");
            assert_eq!(answer.header("atoll-consistency"), met, "{target}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn headers_that_cannot_be_honoured_are_refused_by_name() {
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
            let answer = server.send(PUT, &[(name, *value)], "x").await;
            answer.problem_saying(400, "invalid_request", name);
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
        let answer = server.send(target, &[(name, "-")], "{}").await;
        answer.problem_saying(400, "invalid_request", name);
    }
    let both = [("If-Match", "*"), ("If-None-Match", "\"x\"")];
    let answer = server.send(PUT, &both, "x").await;
    answer.problem_saying(400, "invalid_request", "both");
    server.call(GET).await.expect(404);
    for (name, one, other) in [
        ("Atoll-Consistency", "eventual", "strong"),
        ("Atoll-Timeout-Ms", "5000", "6000"),
        ("Atoll-Priority", "low", "normal"),
        ("Idempotency-Key", "a", "b"),
        ("Content-Type", "a/b", "c/d"),
    ] {
        let answer = server.send(PUT, &[(name, one), (name, other)], "x").await;
        answer.problem_saying(400, "invalid_request", &format!("{name} appears twice"));
        let headers = [(name, one), (name, one)];
        server.send(PUT, &headers, "x").await.expect(204);
    }
}

#[tokio::test(start_paused = true)]
async fn what_the_disk_does_not_take_is_refused_and_reads_go_on() {
    let store = Arc::new(MemoryStore::new());
    let server = TestServer::start_on(REGIONS, ports_on(&store), surface()).await;
    let refused = async |target: &str, committed: Value| {
        let answer = server.body(target, "new").await;
        let problem = answer.problem(503, "unavailable");
        assert_eq!(problem["committed_locally"], committed, "{target}");
        assert_eq!(answer.header("retry-after"), "1", "{target}");
    };
    server.body(PUT, "old").await.expect(204);
    store.set_full(true);
    for target in [
        PUT,
        "DELETE /v1/data/shop/registers/k",
        "PUT /v1/data/shop/sets/k/m",
    ] {
        refused(target, json!(false)).await;
    }
    let answer = server.call("POST /v1/cluster/links/eu-west/pause").await;
    answer.problem(503, "unavailable");
    assert_eq!(server.call(GET).await.expect(200).body, "old");
    store.set_full(false);
    server.body(PUT, "old").await.expect(204);

    store.fail_next_writes(1, FailedWrite::Lost);
    refused(PUT, json!("unknown")).await;
    refused(PUT, json!(false)).await;
    assert_eq!(server.call(GET).await.expect(200).body, "old");
    // Wait for the store to be reopened.
    tokio::time::sleep(Duration::from_millis(2 * limits::STORE_REOPEN_INTERVAL_MS)).await;
    server.body(PUT, "new").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn what_has_changed_on_the_disk_is_an_error_without_its_text() {
    let store = Arc::new(MemoryStore::new());
    let server = TestServer::start_on(REGIONS, ports_on(&store), surface()).await;
    server.body(PUT, "x").await.expect(204);
    // Add an entry to the conflict log.
    server.remote_put("eu-west", "k", ConflictPolicy::Lww, None).await;
    server.call("PUT /v1/data/shop/registers/other").await.expect(204);
    server.call("PUT /v1/data/shop/sets/k/m").await.expect(204);
    server.body("PUT /v1/data/shop/maps/k/f", "1").await.expect(204);
    let mut damage = WriteSet::new();
    for family in [Family::Rows, Family::Names, Family::Losers] {
        let visit = &mut |key: &[u8], _: &[u8]| {
            damage.put(family, key, b"secret");
            ControlFlow::Continue(())
        };
        store.scan(family, b"", &[u8::MAX], visit).unwrap();
    }
    store.write(&[damage], Durability::Synced).unwrap();
    for target in [
        GET,
        "GET /v1/data/shop/registers",
        "GET /v1/data/shop/sets/k/m",
        "GET /v1/data/shop/maps/k",
        "GET /v1/data/shop/maps/k/f",
        "GET /v1/cluster/conflicts",
        PUT,
    ] {
        let answer = server.call(target).await;
        let problem = answer.problem(500, "internal");
        assert!(!problem.to_string().contains("secret"), "{problem}");
        assert_eq!(answer.header("retry-after"), "", "{target}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_not_admitted_is_told_to_come_back() {
    let server = TestServer::start().await;
    let admissions = &server.node.context().admissions;
    let places: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    assert_eq!(places.len(), limits::ADMITTED_REQUESTS_MAX);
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
        let answer = server.call(target).await;
        answer.problem(503, "overloaded");
        assert_eq!(answer.header("retry-after"), "1", "{target}");
    }
    server.call("GET /health/live").await.expect(200);
    server.call("GET /metrics").await.expect(200);
    server.call("GET /v1/cluster/status").await.expect(200);
    server.call("GET /v1/cluster/digest").await.expect(200);
    drop(places);
    server.body(PUT, "x").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn clients_that_announce_bodies_and_send_none_stop_nobody() {
    let server = TestServer::start().await;
    let silent = (0..100).map(|number| {
        let target = ["PUT /v1/data/shop/registers/a", "POST /v1/data/shop/batch"][number % 2];
        let nothing = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
        server.body(target, Body::from_stream(nothing))
    });
    let silent = futures_util::future::join_all(silent);
    tokio::pin!(silent);
    assert!(futures_util::poll!(&mut silent).is_pending());
    assert_eq!(server.node.requests_under_way(), 100);
    let large = vec![b'x'; MIB];
    server
        .body("PUT /v1/data/shop/registers/k", large)
        .await
        .expect(204);
}

#[tokio::test(start_paused = true)]
async fn answers_count_until_their_clients_have_read_them() {
    let server = TestServer::start().await;
    server.body(PUT, vec![b'x'; MIB]).await.expect(204);
    let admission = server.node.context().admissions.admit(0, None).unwrap();
    let value = Bytes::from(vec![b'x'; MIB]);
    let mut unread: Vec<_> = std::iter::from_fn(|| admission.count_answer(value.clone()).ok()).collect();
    drop(admission);
    server.call(GET).await.problem(503, "overloaded");
    // Free capacity for one response, which holds it until the client reads the body.
    unread.pop();
    let request = Request::get("/v1/data/shop/registers/k")
        .body(Body::empty())
        .unwrap();
    let answer = server.node.surface().oneshot(request).await.unwrap();
    assert_eq!(answer.status(), 200);
    server.call(GET).await.problem(503, "overloaded");
    // Small responses and writes are unaffected.
    server.call("GET /v1/data/shop/registers").await.expect(200);
    server
        .body("PUT /v1/data/shop/registers/other", "small")
        .await
        .expect(204);
    server.call("GET /v1/data/shop/registers/other").await.expect(200);
    drop(answer);
    server.call(GET).await.expect(200);
    assert_eq!(server.node.requests_under_way(), 0);
}

#[tokio::test(start_paused = true)]
async fn bytes_outside_ascii_are_refused_with_their_place() {
    let server = TestServer::start().await;
    for target in [
        "GET /v1/data/shop/registers/é",
        "GET /v1/data/shop/registers?after=é",
    ] {
        let answer = server.call(target).await;
        answer.problem_saying(400, "invalid_request", "percent-encoded");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_is_a_problem_without_its_text() {
    let surface = NodeSurface {
        render_metrics: Box::new(|_| -> String { panic!("secret of the node") }),
        ..surface()
    };
    let server = TestServer::start_on(REGIONS, ports_on(&Arc::default()), surface).await;
    let answer = server.call("GET /metrics").await;
    let problem = answer.problem(500, "internal");
    assert!(!problem.to_string().contains("secret"), "{problem}");
    assert_eq!(server.observed()[0].status, 500);
}

#[tokio::test(start_paused = true)]
async fn the_observer_is_told_of_every_request() {
    let server = TestServer::start().await;
    server
        .call("GET /v1/data/shop/registers/some%2Fkey")
        .await
        .expect(404);
    let eventual = [("Atoll-Consistency", "eventual")];
    let answer = server.send("PUT /v1/data/shop/registers/k", &eventual, "x").await;
    answer.expect(204);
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
async fn the_document_covers_headers_and_errors() {
    let server = TestServer::start().await;
    let document = server.json("GET /openapi.json", "").await;
    let put = &document["paths"]["/v1/data/{namespace}/registers/{key}"]["put"];
    let parameters = put["parameters"].as_array().unwrap().iter();
    let parameters: Vec<_> = parameters.map(|given| given["name"].as_str().unwrap()).collect();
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
    let answers = |path: &str, status: &str| document["paths"][path]["get"]["responses"][status].is_object();
    assert!(answers("/v1/data/{namespace}/flags/{key}", "404"));
    assert!(!answers("/v1/data/{namespace}/counters/{key}", "404"), "it is 0");
    assert!(answers("/health/ready", "404"), "with `leaving=404`");
    // Every schema reference resolves.
    let text = document.to_string();
    for reference in text.split("#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
}
