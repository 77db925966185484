//! Tests of TTLs on counters, flags, members and fields, and of dropping sets and maps.

use std::time::Duration;

use atoll_core::model::ids::SubKey;
use atoll_core::model::records::change::Delta;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::api_client::TestServer;

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

async fn get(server: &TestServer, path: &str) -> Value {
    server.json(&format!("GET /v1/data/shop{path}"), "").await
}

async fn post(server: &TestServer, path: &str, body: Value) -> Value {
    server
        .json(&format!("POST /v1/data/shop{path}"), body.to_string())
        .await
}

#[tokio::test(start_paused = true)]
async fn counter_with_a_ttl_is_a_fixed_window() {
    let server = TestServer::start().await;
    let add = async |query: &str| post(&server, &format!("/counters/k{query}"), json!({"add": 1})).await;
    // The counter starts without a TTL, so the next addition must set one.
    assert_eq!(add("").await["value"], 1);
    assert_eq!(add("?ttl_seconds=10").await["value"], 2);
    let read = server.call("GET /v1/data/shop/counters/k").await;
    assert!(
        humantime::parse_rfc3339(read.header("atoll-expires-at")).is_ok(),
        "{read:?}"
    );
    wait(6).await;
    // Later additions neither extend nor clear the TTL.
    assert_eq!(add("?ttl_seconds=10").await["value"], 3);
    assert_eq!(add("").await["value"], 4);
    wait(4).await;
    assert_eq!(get(&server, "/counters/k").await["value"], 0);
    assert_eq!(get(&server, "/counters").await["keys"], json!([]));
    // The expired value is still stored, but the next window does not build on it.
    assert_eq!(add("?ttl_seconds=10").await["value"], 1);
    wait(10).await;
    assert_eq!(add("").await["value"], 1);
    wait(60).await;
    assert_eq!(get(&server, "/counters/k").await["value"], 1);
}

#[tokio::test(start_paused = true)]
async fn members_fields_and_flags_expire_unless_they_are_rewritten() {
    let server = TestServer::start().await;
    for (path, body) in [
        ("sets/k/a", ""),
        ("maps/k/a", "1"),
        ("flags/k", r#"{"enabled": true}"#),
    ] {
        let read = format!("GET /v1/data/shop/{path}");
        let write = format!("PUT /v1/data/shop/{path}");
        let expiring = format!("{write}?ttl_seconds=5");
        let kind = path.split('/').next().unwrap();
        server.body(&expiring, body).await.expect(204);
        wait(4).await;
        server.body(&expiring, body).await.expect(204);
        wait(4).await;
        assert_ne!(
            server.call(&read).await.expect(200).header("atoll-expires-at"),
            ""
        );
        assert_eq!(get(&server, &format!("/{kind}")).await["keys"][0]["key"], "k");
        wait(1).await;
        server.call(&read).await.expect(404);
        assert_eq!(get(&server, &format!("/{kind}")).await["keys"], json!([]));
        server.send(&write, &[("if-match", "*")], body).await.expect(412);
        server
            .send(&expiring, &[("if-none-match", "*")], body)
            .await
            .expect(204);
        server.body(&write, body).await.expect(204);
        wait(6).await;
        assert_eq!(
            server.call(&read).await.expect(200).header("atoll-expires-at"),
            ""
        );
    }
}

#[tokio::test(start_paused = true)]
async fn pages_and_counts_omit_expired_parts() {
    let server = TestServer::start().await;
    let operations = json!([
        {"type": "set", "op": "update", "key": "{t}a", "add": ["x"], "ttl_seconds": 5},
        {"type": "set", "op": "update", "key": "{t}b", "add": ["x", "y"], "ttl_seconds": 5},
        {"type": "set", "op": "update", "key": "{t}b", "add": ["z"]},
        {"type": "map", "op": "update", "key": "{t}b", "set": {"x": 1}, "ttl_seconds": 5},
        {"type": "map", "op": "update", "key": "{t}b", "set": {"z": 2}},
    ]);
    post(&server, "/batch", json!({"operations": operations})).await;
    for kind in ["sets", "maps"] {
        let expirations = &get(&server, &format!("/{kind}/%7Bt%7Db")).await["expirations"];
        assert!(
            expirations["x"].is_string() && expirations["z"].is_null(),
            "{expirations}"
        );
    }
    wait(5).await;
    assert_eq!(
        get(&server, "/sets/%7Bt%7Db?limit=1").await,
        json!({"members": ["z"], "next": null})
    );
    assert_eq!(
        get(&server, "/maps/%7Bt%7Db").await,
        json!({"fields": {"z": 2}, "next": null})
    );
    let listed = json!({"keys": [{"key": "{t}b", "size": 1}], "next": null});
    assert_eq!(get(&server, "/sets?limit=1").await, listed);
    let updated = post(&server, "/sets/%7Bt%7Db", json!({"add": ["x"], "remove": ["y"]})).await;
    assert_eq!(updated, json!({"added": 1, "removed": 0}));
}

#[tokio::test(start_paused = true)]
async fn invalid_ttls_and_preconditions_on_drops_are_rejected() {
    let server = TestServer::start().await;
    for target in [
        "PUT /v1/data/shop/sets/k/a?ttl_seconds=0",
        "DELETE /v1/data/shop/sets/k?ttl_seconds=1",
    ] {
        server
            .call(target)
            .await
            .problem_containing(400, "invalid_request", "ttl_seconds");
    }
    server
        .send("DELETE /v1/data/shop/sets/k", &[("if-match", "*")], "")
        .await
        .expect(400);
    for (field, value) in [("ttl_seconds", json!(1)), ("if_match", json!("*"))] {
        let batch = json!({"operations": [{"type": "map", "op": "delete", "key": "k", field: value}]});
        let response = server.body("POST /v1/data/shop/batch", batch.to_string()).await;
        response.problem_containing(400, "invalid_request", field);
    }
}

#[tokio::test(start_paused = true)]
async fn drop_is_immediate_works_over_quota_and_keeps_concurrent_additions() {
    let server = TestServer::start().await;
    for first in [0, 1000] {
        let members: Vec<String> = (first..first + 1000).map(|n| n.to_string()).collect();
        post(&server, "/sets/k", json!({"add": members})).await;
    }
    server
        .body("PUT /v1/data/shop", r#"{"quota_bytes": 100}"#)
        .await
        .expect(200);
    server.call("PUT /v1/data/shop/sets/k/new").await.expect(507);

    server.call("DELETE /v1/data/shop/sets/k").await.expect(204);
    assert!(
        get(&server, "").await["used_bytes"].as_u64() > Some(100),
        "the sweep has not run"
    );
    assert_eq!(
        get(&server, "/sets/k").await,
        json!({"members": [], "next": null})
    );
    assert_eq!(get(&server, "/sets").await["keys"], json!([]));
    server.call("GET /v1/data/shop/sets/k/7").await.expect(404);
    let member = SubKey::new("7").unwrap();
    server
        .remote_change("eu-west", "k", Delta::MemberAdd { member })
        .await;
    for _ in 0..2 {
        assert_eq!(get(&server, "/sets/k").await["members"], json!(["7"]));
        assert_eq!(
            get(&server, "/sets").await["keys"],
            json!([{"key": "k", "size": 1}])
        );
        wait(3).await;
    }
    assert_eq!(get(&server, "").await["used_bytes"], 2);
    server.call("PUT /v1/data/shop/sets/k/new").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn batch_replaces_a_whole_map() {
    let server = TestServer::start().await;
    post(&server, "/maps/k", json!({"set": {"a": 1, "b": 2}})).await;
    let operations = json!([
        {"type": "set", "op": "delete", "key": "k"},
        {"type": "map", "op": "delete", "key": "k"},
        {"type": "map", "op": "update", "key": "k", "set": {"b": 3}, "if_none_match": "*"},
    ]);
    let response = post(&server, "/batch", json!({"operations": operations})).await;
    assert!(
        response["results"][0]["version"].is_null(),
        "the set does not exist"
    );
    for _ in 0..2 {
        assert_eq!(get(&server, "/maps/k").await["fields"], json!({"b": 3}));
        wait(3).await;
    }
}
