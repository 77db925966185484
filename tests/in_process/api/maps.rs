//! Tests of the map endpoints.

use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::SubKey;
use atoll_core::model::request::{Action, Operation, Precondition, Transaction, WriteRequest};
use serde_json::json;

use crate::harness::TestCluster;
use crate::harness::api_client::TestServer;
use crate::harness::objects::{key, photos};

const POST: &str = "POST /v1/data/shop/maps/k";
const GET: &str = "GET /v1/data/shop/maps/k";
const PUT_FIELD: &str = "PUT /v1/data/shop/maps/k/f";
const GET_FIELD: &str = "GET /v1/data/shop/maps/k/f";

#[tokio::test(start_paused = true)]
async fn maps_set_remove_and_list() {
    let server = TestServer::start().await;
    assert_eq!(server.json(GET, "").await, json!({"fields": {}, "next": null}));
    for (update, counts, fields) in [
        (
            json!({"set": {"f": {"x": [1, null]}, "g": "a\"b"}, "remove": ["h", "h"]}),
            json!({"set": 2, "removed": 0}),
            json!({"f": {"x": [1, null]}, "g": "a\"b"}),
        ),
        (
            json!({"set": {"f": 1}, "remove": ["g"]}),
            json!({"set": 1, "removed": 1}),
            json!({"f": 1}),
        ),
        (json!({}), json!({"set": 0, "removed": 0}), json!({"f": 1})),
    ] {
        assert_eq!(server.json(POST, update.to_string()).await, counts);
        assert_eq!(server.json(GET, "").await["fields"], fields);
    }
    // A field that is both set and removed remains in the map.
    let both = json!({"set": {"f": 2, "\"\\": 3}, "remove": ["f"]}).to_string();
    server.json(POST, both).await;
    assert_eq!(server.json(GET, "").await["fields"], json!({"\"\\": 3, "f": 2}));
    let page = server.json(&format!("{GET}?limit=1"), "").await;
    assert_eq!(page, json!({"fields": {"\"\\": 3}, "next": "\"\\"}));
    let listed = server.json("GET /v1/data/shop/maps", "").await;
    assert_eq!(listed, json!({"keys": [{"key": "k", "size": 2}], "next": null}));
}

#[tokio::test(start_paused = true)]
async fn values_keep_their_text() {
    let server = TestServer::start().await;
    let long = r#"{"b": 1.0, "a": 1e40, "c": 123456789012345678901234567890, "B": "\u00e9"}"#;
    let missing = server.call(GET_FIELD).await;
    missing.problem_containing(404, "not_found", "no field \"f\"");
    for text in ["null", "true", "0", "\"\"", "[]", "{}", "-0.5e-7", long] {
        let put = server.body(PUT_FIELD, format!(" {text}\n")).await.expect(204);
        let read = server.call(GET_FIELD).await.expect(200);
        assert_eq!(read.body, text);
        assert_eq!(read.header("content-type"), "application/json");
        assert_eq!(read.header("atoll-version"), put.header("atoll-version"));
    }
    let body = format!(r#"{{"set": {{"g/1": {long} }}}}"#);
    server.body(POST, body).await.expect(200);
    let all = server.call(GET).await.expect(200);
    let expected = format!(r#"{{"fields":{{"f":{long},"g/1":{long}}},"next":null}}"#);
    assert_eq!(all.body, expected);
    for _ in 0..2 {
        server.call("DELETE /v1/data/shop/maps/k/f").await.expect(204);
        server.call(GET_FIELD).await.expect(404);
    }
    let other = server.call("GET /v1/data/shop/maps/k/g%2F1").await;
    assert_eq!(other.expect(200).body, long);
}

/// Version 1.0.0 accepted this value, which `serde_json` can no longer hold as a `RawValue`.
#[tokio::test(flavor = "multi_thread")]
async fn stored_value_with_a_reserved_key_is_returned() {
    let cluster = TestCluster::builder().region("eu", 1).start().await;
    let node = &cluster[0];
    let text = r#"{"a":{"$serde_json::private::RawValue":"1"}}"#;
    let update = Operation::UpdateMap {
        set: vec![(SubKey::new("f").unwrap(), text.into())],
        remove: Vec::new(),
    };
    let write = WriteRequest::new(photos(), key("k"), Precondition::None, update);
    let action = Action::Write(Transaction::single(write));
    node.execute(Consistency::LocalQuorum, action).await.unwrap();
    for path in ["maps/k", "maps/k/f", "changes?follow=false&from=snapshot"] {
        let response = node.request_ok(&format!("GET /v1/data/photos/{path}"), "").await;
        let body = String::from_utf8_lossy(&response.body);
        assert!(body.contains(text), "{path}: {body}");
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn invalid_json_is_rejected_with_its_position() {
    let server = TestServer::start().await;
    for text in [
        "", "nul", "{", "'a'", "1 2", "{\"a\":}", "[1,]", "NaN", "01", "\"\n\"",
    ] {
        let response = server.body(PUT_FIELD, text).await;
        let problem = response.problem(400, "invalid_request");
        assert!(problem["line"].is_u64(), "{problem}");
    }
    let response = server.body(PUT_FIELD, b"\"\xff\"".to_vec()).await;
    response.problem(400, "invalid_request");
    for (body, expected) in [
        (r#"{"set": []}"#, "an object of fields"),
        (r#"{"set": {"a": 1, "a": 2}}"#, "given twice"),
        (r#"{"set": {"": 1}}"#, "0 bytes"),
        (r#"{"set": {"a": 1}, "more": 1}"#, "unknown field `more`"),
        (r#"{"remove": {"a": 1}}"#, "line 1"),
        (r#"{"remove": [""]}"#, "remove[0]"),
        (r#"{"set": {"a": }}"#, "line 1"),
    ] {
        let response = server.body(POST, body).await;
        response.problem_containing(400, "invalid_request", expected);
    }
    assert_eq!(server.json(GET, "").await["fields"], json!({}));
}

#[tokio::test(start_paused = true)]
async fn non_interoperable_json_is_rejected_by_every_endpoint() {
    let server = TestServer::start().await;
    let deep = format!("{}{}", "[".repeat(2000), "]".repeat(2000));
    for value in [r#""\ud83d""#, r#"{"a": 1, "a": 2}"#, "-1e999", &deep] {
        let update = format!("{{\"set\":\n {{\"f\": {value}}}}}");
        let operation = format!(r#"{{"op": "update", "type": "map", "key": "k", "set": {{"f": {value}}}}}"#);
        let batch = format!("{{\"operations\":[\n{operation}]}}");
        for (target, body, line) in [
            (PUT_FIELD, format!("\n\n{value}"), 3),
            (POST, update, 2),
            ("POST /v1/data/shop/batch", batch, 2),
        ] {
            let response = server.body(target, body).await;
            response.problem_containing(400, "invalid_request", "field \"f\"");
            let problem = response.problem(400, "invalid_request");
            assert_eq!(problem["line"], line, "{target}: {problem}");
        }
    }
    assert_eq!(server.json(GET, "").await["fields"], json!({}));
}
