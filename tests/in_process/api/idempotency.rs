//! Tests of `Idempotency-Key` on a real node. Retries replay the first outcome, and different
//! requests with the same key are rejected.

use serde_json::json;

use crate::harness::api_client::{Headers, TestServer};

const KEY: Headers<'static> = &[("Idempotency-Key", "order-4711")];
const PUT: &str = "PUT /v1/data/shop/registers/k";
const ADD: &str = "POST /v1/data/shop/counters/k";
const SET: &str = "POST /v1/data/shop/maps/k";

#[tokio::test(start_paused = true)]
async fn retry_replays_the_first_outcome() {
    let server = TestServer::start().await;
    let first = server.send(ADD, KEY, r#"{"add":3}"#).await.expect(200);
    assert_eq!(first.header("idempotent-replayed"), "");
    server.body(ADD, r#"{"add":10}"#).await.expect(200);
    let again = server.send(ADD, KEY, r#"{"add":3}"#).await.expect(200);
    assert_eq!(again.json()["value"], 3);
    assert_eq!(again.header("idempotent-replayed"), "true");
    assert_eq!(again.header("atoll-version"), first.header("atoll-version"));
    let read = server.call("GET /v1/data/shop/counters/k").await.expect(200);
    assert_eq!(read.json()["value"], 13);
}

#[tokio::test(start_paused = true)]
async fn every_write_supports_replay() {
    let server = TestServer::start().await;
    let batch = json!({"operations": [{"op": "add", "type": "counter", "key": "k", "add": 1}]}).to_string();
    for (number, (target, body, status)) in [
        ("PUT /v1/data/shop/registers/k", "x", 204),
        ("DELETE /v1/data/shop/registers/k", "", 204),
        ("POST /v1/data/shop/counters/k", r#"{"add":1}"#, 200),
        ("DELETE /v1/data/shop/counters/k", "", 204),
        ("POST /v1/data/shop/sets/k", r#"{"add":["a"]}"#, 200),
        ("PUT /v1/data/shop/sets/k/m", "", 204),
        ("DELETE /v1/data/shop/sets/k/m", "", 204),
        ("DELETE /v1/data/shop/sets/k/never", "", 204),
        ("POST /v1/data/shop/maps/k", r#"{"set":{"a":1}}"#, 200),
        ("PUT /v1/data/shop/maps/k/f", "1", 204),
        ("DELETE /v1/data/shop/maps/k/f", "", 204),
        ("POST /v1/data/shop/batch", batch.as_str(), 200),
    ]
    .into_iter()
    .enumerate()
    {
        let key = format!("key-{number}");
        let headers: Headers<'_> = &[("Idempotency-Key", &key)];
        let first = server.send(target, headers, body.to_owned()).await.expect(status);
        let again = server.send(target, headers, body.to_owned()).await.expect(status);
        assert_eq!(again.header("idempotent-replayed"), "true", "{target}");
        assert_eq!(first.body, again.body, "{target}");
        for header in ["etag", "atoll-version"] {
            assert_eq!(first.header(header), again.header(header), "{target}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_precondition_is_replayed() {
    let server = TestServer::start().await;
    let headers: Headers<'_> = &[("Idempotency-Key", "one"), ("If-Match", "*")];
    let rejected = server.send(PUT, headers, "x").await;
    rejected.problem(412, "precondition_failed");
    server.body(PUT, "y").await.expect(204);
    let again = server.send(PUT, headers, "x").await;
    again.problem(412, "precondition_failed");
    assert_eq!(again.header("idempotent-replayed"), "true");
}

#[tokio::test(start_paused = true)]
async fn another_request_under_the_same_key_is_a_conflict() {
    let server = TestServer::start().await;
    let send = |target: &'static str, headers: Vec<(&'static str, &'static str)>, body: &'static str| {
        let server = &server;
        async move {
            let mut all = vec![("Idempotency-Key", "one")];
            all.extend(headers);
            server.send(target, &all, body).await
        }
    };
    send(PUT, vec![], "x").await.expect(204);
    for (target, headers, body) in [
        (PUT, vec![], "y"),
        ("DELETE /v1/data/shop/registers/k", vec![], "x"),
        ("PUT /v1/data/shop/registers/k?ttl_seconds=5", vec![], "x"),
        (PUT, vec![("Content-Type", "text/plain")], "x"),
        (PUT, vec![("If-Match", "*")], "x"),
        (PUT, vec![("If-None-Match", "*")], "x"),
    ] {
        send(target, headers, body).await.problem(409, "conflict");
    }
    send(PUT, vec![("Atoll-Timeout-Ms", "900")], "x")
        .await
        .expect(204);
    // Idempotency keys are scoped to a namespace.
    send("PUT /v1/data/other/registers/k", vec![], "y")
        .await
        .expect(204);
}

#[tokio::test(start_paused = true)]
async fn high_precision_numbers_are_distinguished() {
    let server = TestServer::start().await;
    let long = r#"{"set":{"a":"\"1","b":0.12345678901234567890}}"#;
    server.send(SET, KEY, long).await.expect(200);
    let again = server.send(SET, KEY, long).await.expect(200);
    assert_eq!(again.header("idempotent-replayed"), "true");
    let other = long.replace("890}", "891}");
    server.send(SET, KEY, other).await.problem(409, "conflict");
    // Field order is irrelevant as long as the JSON parser rounds no number.
    let headers: Headers<'_> = &[("Idempotency-Key", "two")];
    for body in [
        r#"{"set":{"a":1234567890123456789,"b":"0.12345678901234567890"}}"#,
        r#"{"set":{"b":"0.12345678901234567890","a":1234567890123456789}}"#,
    ] {
        server.send(SET, headers, body).await.expect(200);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_request_does_not_consume_the_key() {
    let server = TestServer::start().await;
    let rejected = server.send(ADD, KEY, r#"{"add":"x"}"#).await;
    rejected.problem(400, "invalid_request");
    server.send(ADD, KEY, r#"{"add":3}"#).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn equivalent_encodings_count_as_one_request() {
    let server = TestServer::start().await;
    let batch = |operation: &str| format!("{{\"operations\":[{{{operation}}}]}}");
    let add = r#""op":"add","type":"counter","key":"c","add":1"#;
    let added = r#" "add": 1, "key":"c", "type":"counter","op":"add""#;
    let add = batch(add);
    let added = batch(added);
    let octets = ("Content-Type", "application/octet-stream");
    let utf8 = "application/json; charset=utf-8";
    let json = "application/json";
    // Requests with the same number are equivalent.
    let requests: [(u8, &str, Headers<'_>, &str); 12] = [
        (1, "PUT /v1/data/shop/registers/a(1)~", &[], "x"),
        (1, "PUT /v1/data/shop/registers/a%281%29%7e", &[octets], "x"),
        (2, "PUT /v1/data/shop/registers/b?ttl_seconds=5", &[], "x"),
        (2, "PUT /v1/data/shop/registers/%62?&ttl%5Fseconds=%35", &[], "x"),
        (3, PUT, &[("If-Match", "\"1\", \"2\"")], "x"),
        (3, PUT, &[("If-Match", "\"2\""), ("If-Match", "\"1\"")], "x"),
        (4, "POST /v1/data/shop/batch", &[], &add),
        (4, "POST /v1/data/shop/batch", &[], &added),
        (5, SET, &[("Content-Type", json)], r#"{"set":{"a":1,"b":[2]}}"#),
        (
            5,
            SET,
            &[("Content-Type", utf8)],
            r#"{ "set": {"b": [2], "a": 1} }"#,
        ),
        (6, "PUT /v1/data/shop/sets/s/m%2Fn", &[], ""),
        (6, "PUT /v1/data/shop/sets/%73/m%2fn", &[], ""),
    ];
    let mut last = 0;
    for (number, target, headers, body) in requests {
        let key = format!("spelling-{number}");
        let mut all = vec![("Idempotency-Key", key.as_str())];
        all.extend(headers);
        let response = server.send(target, &all, body.to_owned()).await;
        let expected = if number == last { "true" } else { "" };
        assert_eq!(response.header("idempotent-replayed"), expected, "{target}");
        last = number;
    }
}
