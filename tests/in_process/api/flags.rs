//! Tests the flag endpoints.

use atoll_core::model::records::change::Delta;
use serde_json::json;

use crate::api::records::check_entity_tags;
use crate::harness::api_client::TestServer;

const PUT: &str = "PUT /v1/data/shop/flags/k";
const GET: &str = "GET /v1/data/shop/flags/k";

#[tokio::test(start_paused = true)]
async fn flags_are_written_read_listed_and_deleted() {
    let server = TestServer::start().await;
    let missing = server.call(GET).await;
    missing.problem_containing(404, "not_found", "no flag \"k\"");
    for enabled in [false, true, true] {
        let state = json!({"enabled": enabled});
        let written = server.body(PUT, state.to_string()).await.expect(204);
        assert!(written.header("atoll-version").ends_with("-us-east"));
        assert_eq!(server.json(GET, "").await, state);
    }
    let listed = server.json("GET /v1/data/shop/flags", "").await;
    assert_eq!(listed, json!({"keys": [{"key": "k", "size": 0}], "next": null}));
    for body in ["", "true", r#"{"enabled": 1}"#, r#"{"enable": true}"#] {
        server.body(PUT, body).await.problem(400, "invalid_request");
    }
    for _ in 0..2 {
        server.call("DELETE /v1/data/shop/flags/k").await.expect(204);
        server.call(GET).await.problem(404, "not_found");
    }
    check_entity_tags("PUT", "flags/k", r#"{"enabled": false}"#, 404).await;
}

#[tokio::test(start_paused = true)]
async fn enable_wins_over_concurrent_disable() {
    let server = TestServer::start().await;
    let both = json!({"operations": [
        {"op": "delete", "type": "flag", "key": "k"},
        {"op": "put", "type": "flag", "key": "k", "enabled": true, "if_none_match": "*"},
    ]});
    server.json("POST /v1/data/shop/batch", both.to_string()).await;
    let disable = Delta::FlagPut { enabled: false };
    server.remote_change("eu-west", "k", disable).await;
    assert_eq!(server.json(GET, "").await, json!({"enabled": true}));
    // A write that has observed both versions supersedes them.
    server.body(PUT, r#"{"enabled": false}"#).await.expect(204);
    assert_eq!(server.json(GET, "").await, json!({"enabled": false}));
}
