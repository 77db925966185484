//! Tests of the register endpoints.

use std::time::Duration;

use serde_json::Value;

use crate::harness::api_client::TestServer;

const PUT: &str = "PUT /v1/data/shop/registers/k";
const GET: &str = "GET /v1/data/shop/registers/k";
const HEAD: &str = "HEAD /v1/data/shop/registers/k";
const DELETE: &str = "DELETE /v1/data/shop/registers/k";

#[tokio::test(start_paused = true)]
async fn register_round_trips() {
    let server = TestServer::start().await;
    let headers = [("Content-Type", "text/plain; charset=utf-8")];
    let written = server.send(PUT, &headers, "héllo").await.expect(204);
    assert!(written.body.is_empty());
    let version = written.header("atoll-version");
    assert!(version.ends_with("-us-east"), "{version}");

    let read = server.call(GET).await.expect(200);
    let head = server.call(HEAD).await.expect(200);
    assert_eq!(read.body, "héllo");
    assert!(head.body.is_empty());
    assert_eq!(head.header("content-length"), "6");
    for (name, value) in [
        ("content-type", "text/plain; charset=utf-8"),
        ("x-content-type-options", "nosniff"),
        // Caches must revalidate on every use.
        ("cache-control", "no-cache, no-transform"),
        ("atoll-version", version),
        ("etag", &format!("\"{version}\"")),
    ] {
        assert_eq!((read.header(name), head.header(name)), (value, value), "{name}");
    }

    let deleted = server.call(DELETE).await.expect(204);
    assert!(deleted.header("atoll-version") > version);
    server.call(GET).await.problem(404, "not_found");
    assert!(server.call(HEAD).await.expect(404).body.is_empty());
    server.call(DELETE).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn keys_are_compared_after_percent_decoding() {
    let server = TestServer::start().await;
    let long = "k".repeat(1024);
    let keys = [
        "a%2Fb",
        "a",
        "%00",
        "%25",
        "%20",
        "a+b",
        "%F0%9F%8C%8A",
        "..",
        "%2e",
        &long,
    ];
    for key in keys {
        let target = format!("PUT /v1/data/shop/registers/{key}");
        server.body(&target, key.to_owned()).await.expect(204);
    }
    let read = server.call("GET /v1/data/shop/registers/a%2fb").await.expect(200);
    assert_eq!(read.body, "a%2Fb");
    let listed = server.json("GET /v1/data/shop/registers", "").await;
    let listed = listed["keys"].as_array().unwrap().iter();
    let listed: Vec<_> = listed.map(|listed| listed["key"].as_str().unwrap()).collect();
    assert_eq!(
        listed,
        ["\0", " ", "%", ".", "..", "a", "a+b", "a/b", &long, "🌊"]
    );
}

#[tokio::test(start_paused = true)]
async fn content_types_are_kept_within_limits() {
    let server = TestServer::start().await;
    let longest = "x".repeat(256);
    let given = [("Content-Type", longest.as_str())];
    for (headers, stored) in [
        (&given[..0], "application/octet-stream"),
        (&given[..], longest.as_str()),
    ] {
        server.send(PUT, headers, "").await.expect(204);
        let read = server.call(GET).await.expect(200);
        assert_eq!(read.header("content-type"), stored);
        assert!(read.body.is_empty());
    }
    for (value, expected) in [("x".repeat(257), "257 bytes"), ("é".to_owned(), "Content-Type")] {
        let response = server.send(PUT, &[("Content-Type", &value)], "").await;
        response.problem_containing(400, "invalid_request", expected);
    }
}

#[tokio::test(start_paused = true)]
async fn registers_expire_after_their_ttl() {
    let server = TestServer::start().await;
    let with_ttl = |ttl: &str| format!("{PUT}?ttl_seconds={ttl}");
    server.body(&with_ttl("10"), "x").await.expect(204);
    tokio::time::advance(Duration::from_millis(9_999)).await;
    server.call(GET).await.expect(200);
    tokio::time::advance(Duration::from_millis(1)).await;
    server.call(GET).await.expect(404);
    let created = server
        .send(&with_ttl("315360000"), &[("If-None-Match", "*")], "y")
        .await;
    created.expect(204);
    for bad in ["0", "315360001", "-1", "1.5", "", "x"] {
        let response = server.body(&with_ttl(bad), "x").await;
        response.problem_containing(400, "invalid_request", "ttl_seconds");
    }
}

#[tokio::test(start_paused = true)]
async fn timed_out_write_has_an_unknown_outcome() {
    let server = TestServer::start_with_hung_disk().await;
    for (target, body) in [
        (PUT, "x"),
        (DELETE, ""),
        ("POST /v1/data/shop/counters/k", r#"{"add":1}"#),
    ] {
        let response = server.send(target, &[("Atoll-Timeout-Ms", "20")], body).await;
        let problem = response.problem(504, "timeout");
        assert_eq!(problem["committed_locally"], "unknown");
        assert_eq!(
            (&problem["version"], &problem["session"]),
            (&Value::Null, &Value::Null)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_page_is_served_in_a_sandbox() {
    let server = TestServer::start().await;
    for content_type in ["text/html", "image/svg+xml"] {
        let headers = [("content-type", content_type)];
        let put = server.send("PUT /v1/data/shop/registers/k", &headers, "<script>");
        put.await.expect(204);
        for path in [
            "data/shop/registers/k",
            "data/shop/registers",
            "cluster/conflicts",
        ] {
            let got = server.call(&format!("GET /v1/{path}")).await.expect(200);
            assert_eq!(got.header("content-security-policy"), "sandbox", "{path}");
            assert_eq!(got.header("x-content-type-options"), "nosniff", "{path}");
        }
    }
}
