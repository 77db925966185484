//! Tests of the counter endpoints.

use atoll_core::model::records::change::Delta;
use serde_json::json;

use crate::harness::api_client::TestServer;

const POST: &str = "POST /v1/data/shop/counters/k";
const GET: &str = "GET /v1/data/shop/counters/k";
const KEYS: &str = "GET /v1/data/shop/counters?prefix=k";

#[tokio::test(start_paused = true)]
async fn counters_add_read_and_reset() {
    let server = TestServer::start().await;
    assert_eq!(server.json(GET, "").await, json!({"value": 0}));
    assert_eq!(server.json(POST, r#"{"add": 7}"#).await, json!({"value": 7}));
    // The body is parsed as JSON regardless of its content type.
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let added = server.send(POST, &form, r#" {"add": -10} "#).await.expect(200);
    assert_eq!(added.json(), json!({"value": -3}));
    assert!(added.header("atoll-version").ends_with("-us-east"));
    assert_eq!(server.json(GET, "").await, json!({"value": -3}));
    let listed = json!({"keys": [{"key": "k", "size": 0}], "next": null});
    assert_eq!(server.json(KEYS, "").await, listed);
    for _ in 0..2 {
        server.call("DELETE /v1/data/shop/counters/k").await.expect(204);
        assert_eq!(server.json(GET, "").await, json!({"value": 0}));
        let empty = json!({"keys": [], "next": null});
        assert_eq!(
            server.json(KEYS, "").await,
            empty,
            "a reset counter is not listed"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn non_integer_is_rejected_with_its_position() {
    let server = TestServer::start().await;
    for body in [
        "",
        "{}",
        "null",
        "[1",
        "[1]",
        "7",
        r#"{"add": 1.5}"#,
        r#"{"add": 1.0}"#,
        r#"{"add": 1e2}"#,
        r#"{"add": "1"}"#,
        r#"{"add": null}"#,
        r#"{"add": 9223372036854775808}"#,
        r#"{"add": 1, "by": 2}"#,
        r#"{"add": 1, "add": 2}"#,
        r#"{"add": 1} x"#,
        "{\"add\":\n 1",
        "\u{feff}{\"add\": 1}",
    ] {
        let problem = server.body(POST, body).await.problem(400, "invalid_request");
        let has_position = problem["line"].is_u64() && problem["column"].is_u64();
        assert!(has_position, "{problem}");
    }
    let response = server.body(POST, vec![0xff, 0xfe]).await;
    response.problem(400, "invalid_request");
    assert_eq!(server.json(GET, "").await, json!({"value": 0}));
}

#[tokio::test(start_paused = true)]
async fn an_overflow_is_a_conflict_and_changes_nothing() {
    let server = TestServer::start().await;
    let add_max = format!(r#"{{"add": {}}}"#, i64::MAX);
    for status in [200, 200, 409] {
        server.body(POST, add_max.clone()).await.expect(status);
    }
    let read = server.call(GET).await.expect(200);
    let value = u64::MAX - 1;
    let expected = format!(r#"{{"value":{value},"value_text":"{value}"}}"#);
    assert_eq!(read.body, expected);
    // The sum over several regions can exceed 64 bits.
    for region in ["ap-south", "eu-west", "sa-east", "us-west"] {
        let delta = Delta::CounterTotals {
            increments: u64::MAX,
            decrements: 0,
            is_first: false,
            expiration: None,
        };
        server.remote_change(region, "huge", delta).await;
    }
    let read = server.call("GET /v1/data/shop/counters/huge").await.expect(200);
    let expected = r#"{"value":73786976294838206460,"value_text":"73786976294838206460"}"#;
    assert_eq!(read.body, expected);
}

#[tokio::test(start_paused = true)]
async fn values_beyond_double_precision_are_also_returned_as_text() {
    let server = TestServer::start().await;
    let exact = (1_i64 << 53) - 1;
    for (add, value, text) in [
        (exact, exact, json!(null)),
        (1, exact + 1, json!("9007199254740992")),
        (-2 * exact - 2, -exact - 1, json!("-9007199254740992")),
    ] {
        let batch = format!(r#"{{"operations":[{{"op":"add","type":"counter","key":"b","add":{add}}}]}}"#);
        let added = server.json(POST, format!(r#"{{"add":{add}}}"#)).await;
        let batched = server.json("POST /v1/data/shop/batch", batch).await;
        for response in [&added, &batched["results"][0]] {
            assert_eq!(
                (&response["value"], &response["value_text"]),
                (&json!(value), &text)
            );
        }
    }
}
