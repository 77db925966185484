//! Tests of API behavior common to all record types: entity tags, preconditions, listings and
//! limits.

use atoll_core::model::limits;
use serde_json::{Value, json};

use crate::harness::api_client::TestServer;

/// Checks entity tags and preconditions on `path`. `write` is the HTTP method that writes the
/// resource, and `absent` is the status of a read while it does not exist.
pub(crate) async fn check_entity_tags(write: &str, path: &str, body: &'static str, absent: u16) {
    let server = TestServer::start().await;
    let send = async |method: &str, name: &str, value: &str| {
        let body = if method == write { body } else { "" };
        let target = format!("{method} /v1/data/shop/{path}");
        server.send(&target, &[(name, value)], body).await
    };
    let assert_rejected = async |method: &str, name: &str, value: &str, tag: Option<&str>| {
        let response = send(method, name, value).await;
        let problem = response.problem(412, "precondition_failed");
        assert_eq!(problem["current_etag"].as_str(), tag, "{method} {name}: {value}");
        assert_eq!(response.header("etag"), tag.unwrap_or_default());
        let mentions_weak_tag = problem["detail"].as_str().unwrap().contains("weak tag");
        assert_eq!(
            mentions_weak_tag,
            name == "If-Match" && value.starts_with("W/"),
            "{value}"
        );
    };
    for method in [write, "DELETE"] {
        assert_rejected(method, "If-Match", "*", None).await;
        assert_rejected(method, "If-Match", "\"x\"", None).await;
    }
    let missing = send("GET", "If-None-Match", "*").await.expect(absent);
    assert_eq!(missing.header("etag"), "");
    let created = send(write, "If-None-Match", "*").await;
    assert!(created.status.is_success(), "{created:?}");
    let tag = created.header("etag");
    let weak = format!("W/{tag}");
    let listed = format!("\"x\", {tag}");
    for (name, value) in [
        ("If-None-Match", "*"),
        ("If-None-Match", tag),
        ("If-None-Match", &weak),
        ("If-None-Match", &listed),
        ("If-Match", "\"x\""),
        ("If-Match", &weak),
    ] {
        for method in [write, "DELETE"] {
            assert_rejected(method, name, value, Some(tag)).await;
        }
    }
    assert_rejected("GET", "If-Match", "\"x\"", Some(tag)).await;
    let read = send("GET", "If-None-Match", "\"x\"").await.expect(200);
    assert_eq!(read.header("etag"), tag);
    send("GET", "If-Match", tag).await.expect(200);
    for value in ["*", tag, &weak, &listed] {
        for method in ["GET", "HEAD"] {
            let unchanged = send(method, "If-None-Match", value).await.expect(304);
            assert!(unchanged.body.is_empty());
            for name in ["etag", "atoll-version", "atoll-consistency"] {
                assert_eq!(unchanged.header(name), read.header(name), "{name}");
            }
        }
    }
    let changed = send(write, "If-Match", &listed).await;
    assert!(changed.status.is_success(), "{changed:?}");
    let tag = changed.header("etag");
    assert_ne!(tag, created.header("etag"));
    assert_rejected("DELETE", "If-Match", created.header("etag"), Some(tag)).await;
    let deleted = send("DELETE", "If-Match", tag).await.expect(204);
    assert_eq!(deleted.header("etag"), "");
    send("GET", "If-None-Match", "*").await.expect(absent);
    assert!(send(write, "If-None-Match", "*").await.status.is_success());
}

#[tokio::test(start_paused = true)]
async fn every_record_type_supports_entity_tags() {
    check_entity_tags("PUT", "registers/k", "x", 404).await;
    check_entity_tags("POST", "counters/k", r#"{"add": 2}"#, 200).await;
    check_entity_tags("PUT", "sets/k/m", "", 404).await;
    check_entity_tags("PUT", "maps/k/f", "1", 404).await;
}

#[tokio::test(start_paused = true)]
async fn preconditions_on_untagged_resources_are_rejected_with_advice() {
    let server = TestServer::start().await;
    for (target, advice) in [
        ("GET /v1/data", "omit the header"),
        ("PUT /v1/data/shop", "omit the header"),
        ("GET /v1/data/shop/registers", "omit the header"),
        ("GET /v1/data/shop/counters", "omit the header"),
        ("POST /v1/data/shop/sets/k", "sets/{key}/{member}"),
        ("GET /v1/data/shop/maps/k", "maps/{key}/{field}"),
        (
            "POST /v1/data/shop/batch",
            "if_match or if_none_match in the body",
        ),
    ] {
        for name in ["If-Match", "If-None-Match"] {
            let response = server.send(target, &[(name, "*")], "{}").await;
            response.problem_containing(400, "invalid_request", name);
            response.problem_containing(400, "invalid_request", advice);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn listings_page_in_byte_order() {
    let server = TestServer::start().await;
    for key in ["b", "a%2F1", "a%2F2", "c"] {
        let target = format!("PUT /v1/data/shop/registers/{key}");
        let headers = [("Content-Type", "text/plain")];
        server.send(&target, &headers, "12").await.expect(204);
    }
    let list = async |query: &str| {
        let target = format!("GET /v1/data/shop/registers{query}");
        server.json(&target, "").await
    };
    let page = list("?limit=2").await;
    assert_eq!(page["next"], "a/2");
    let first = &page["keys"][0];
    assert!(first["version"].as_str().unwrap().ends_with("-us-east"));
    let version = &first["version"];
    let expected = json!({"key": "a/1", "size": 2, "content_type": "text/plain", "version": version});
    assert_eq!(*first, expected);
    let page = list("?limit=2&after=a%2F2").await;
    assert_eq!(
        (&page["keys"][0]["key"], &page["next"]),
        (&json!("b"), &Value::Null)
    );
    assert_eq!(list("?prefix=x").await, json!({"keys": [], "next": null}));
    for (query, count) in [("?prefix=a/", 2), ("?prefix=&after=", 4), ("?limit=99999999", 4)] {
        assert_eq!(
            list(query).await["keys"].as_array().unwrap().len(),
            count,
            "{query}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn requests_have_limits() {
    let server = TestServer::start().await;
    let max_operations = limits::OPERATIONS_PER_REQUEST_MAX;
    // Members and a key of maximum length still fit in one commit.
    let names: Vec<_> = (0..max_operations)
        .map(|number| format!("{number:0>1024}"))
        .collect();
    let key = "k".repeat(1024);
    let add = json!({"add": names}).to_string();
    let added = server.body(&format!("POST /v1/data/shop/sets/{key}"), add).await;
    assert_eq!(added.expect(200).json()["added"], max_operations);
    let values: serde_json::Map<_, _> = names
        .iter()
        .map(|name| (name.clone(), json!("x".repeat(900))))
        .collect();
    let set = json!({"set": values}).to_string();
    assert!(set.len() <= limits::REQUEST_BODY_BYTES_MAX);
    let set = server.body(&format!("POST /v1/data/shop/maps/{key}"), set).await;
    set.expect(200);
    let too_many = json!({"add": names, "remove": ["x"]}).to_string();
    let response = server.body("POST /v1/data/shop/sets/k", too_many).await;
    response.problem_containing(400, "invalid_request", "limit of 1000");
    let long = " ".repeat(limits::REQUEST_BODY_BYTES_MAX + 1);
    let response = server.body("POST /v1/data/shop/sets/k", long).await;
    response.problem(413, "too_large");

    let text = |bytes: usize| format!("\"{}\"", "x".repeat(bytes - 2));
    for (bytes, status) in [(limits::VALUE_BYTES_MAX, 204), (limits::VALUE_BYTES_MAX + 1, 413)] {
        for path in ["registers/k", "maps/k/f"] {
            let target = format!("PUT /v1/data/shop/{path}");
            let response = server.body(&target, text(bytes)).await.expect(status);
            if status == 413 {
                assert_eq!(
                    response.problem(413, "too_large")["limit_bytes"],
                    limits::VALUE_BYTES_MAX
                );
            }
        }
        let set = format!(r#"{{"set": {{"g": {}}}}}"#, text(bytes));
        let response = server.body("POST /v1/data/shop/maps/k", set).await;
        assert_eq!(response.status.is_success(), status == 204, "{bytes}");
    }
}
