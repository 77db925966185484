//! Tests of batches on a real node: atomicity, per-operation results and invalid bodies.

use std::fmt::Display;

use atoll_core::model::limits;
use serde_json::{Value, json};

use crate::harness::api_client::TestServer;

const BATCH: &str = "POST /v1/data/shop/batch";

async fn assert_rejected(server: &TestServer, operations: impl Display, expected: &str) {
    let body = format!("{{\"operations\": {operations}}}");
    let response = server.body(BATCH, body).await;
    response.problem_containing(400, "invalid_request", expected);
}

#[tokio::test(start_paused = true)]
async fn batch_applies_all_operations_and_returns_their_results() {
    let server = TestServer::start().await;
    let body = json!({"operations": [
        {"op": "put", "type": "register", "key": "{u}:a", "value": "hello"},
        {"op": "put", "type": "register", "key": "{u}:b", "value_base64": "AAE=", "content_type": "image/x"},
        {"op": "add", "type": "counter", "key": "{u}:n", "add": 3},
        {"op": "add", "type": "counter", "key": "{u}:n", "add": -1},
        {"op": "update", "type": "set", "key": "{u}:s", "add": ["x", "y"], "remove": ["z"]},
        {"op": "update", "type": "map", "key": "{u}:m", "set": {"f": {"z": 1.0}}, "remove": ["g"]},
        {"op": "delete", "type": "register", "key": "{u}:c"},
        {"op": "delete", "type": "counter", "key": "{u}:o"},
        {"op": "update", "type": "set", "key": "{u}:s", "remove": ["z"]},
    ]});
    let response = server.body(BATCH, body.to_string()).await.expect(200);
    let results = response.json()["results"].clone();
    let results = results.as_array().unwrap();
    assert_eq!(results.len(), 9);
    let version = |position: usize| results[position]["version"].as_str().unwrap().to_owned();
    assert_eq!(results[0]["etag"], format!("\"{}\"", version(0)));
    assert_eq!(results[2]["value"], 3);
    assert_eq!(results[3]["value"], 2);
    assert_ne!(results[2]["etag"], results[3]["etag"]);
    assert_eq!(
        results[4].get("etag"),
        None,
        "the operation targets several members"
    );
    for (position, name, count) in [
        (4, "added", 2),
        (4, "removed", 0),
        (5, "set", 1),
        (5, "removed", 0),
    ] {
        assert_eq!(results[position][name], count, "{position} {name}");
    }
    for no_op in &results[6..] {
        assert_eq!(no_op["version"], Value::Null, "there was nothing to remove");
    }
    assert!(version(0) < version(1) && version(1) < version(2));
    assert_eq!(response.header("atoll-version"), version(5));
    for (path, body, content_type) in [
        ("registers/%7Bu%7D:a", &b"hello"[..], "text/plain; charset=utf-8"),
        ("registers/%7Bu%7D:b", &[0, 1], "image/x"),
        ("maps/%7Bu%7D:m/f", br#"{"z":1.0}"#, "application/json"),
    ] {
        let read = server
            .call(&format!("GET /v1/data/shop/{path}"))
            .await
            .expect(200);
        assert_eq!(
            (&read.body[..], read.header("content-type")),
            (body, content_type)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn failed_operation_aborts_the_batch_and_is_identified() {
    let server = TestServer::start().await;
    let old = server.body("PUT /v1/data/shop/registers/%7Bu%7D:a", "old").await;
    let operations = json!([
        {"op": "put", "type": "register", "key": "{u}:a", "value": "new"},
        {"op": "add", "type": "counter", "key": "{u}:n", "add": 3},
        {"op": "update", "type": "set", "key": "{u}:s", "add": ["x"]},
        {"op": "put", "type": "register", "key": "{u}:b", "value": "x", "if_match": "*"},
    ]);
    let body = json!({ "operations": operations }).to_string();
    let response = server.body(BATCH, body).await;
    let problem = response.problem(412, "precondition_failed");
    assert_eq!(problem["operation"], 3);
    assert!(problem["detail"].as_str().unwrap().starts_with("operations[3]: "));
    let read = server.call("GET /v1/data/shop/registers/%7Bu%7D:a").await;
    assert_eq!(
        (&read.body[..], read.header("etag")),
        (&b"old"[..], old.header("etag"))
    );
    let counter = server.json("GET /v1/data/shop/counters/%7Bu%7D:n", "").await;
    assert_eq!(counter["value"], 0);
    let set = server.json("GET /v1/data/shop/sets/%7Bu%7D:s", "").await;
    assert_eq!(set["members"], json!([]));
    assert_eq!(server.json("GET /v1/data/shop/sets", "").await["keys"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn preconditions_observe_earlier_operations() {
    let server = TestServer::start().await;
    let put = |value: &str, condition: &str| {
        let mut put = json!({"op": "put", "type": "register", "key": "k", "value": value});
        put[condition] = "*".into();
        put
    };
    let body = json!({"operations": [put("1", "if_none_match"), put("2", "if_match")]});
    server.body(BATCH, body.to_string()).await.expect(200);
    let body = json!({"operations": [put("1", "if_match"), put("2", "if_none_match")]});
    let response = server.body(BATCH, body.to_string()).await;
    assert_eq!(response.problem(412, "precondition_failed")["operation"], 1);
    let read = server.call("GET /v1/data/shop/registers/k").await.expect(200);
    assert_eq!(read.body, "2");
}

#[tokio::test(start_paused = true)]
async fn keys_from_different_groups_are_rejected() {
    let server = TestServer::start().await;
    let add = |key: &str| json!({"op": "add", "type": "counter", "key": key, "add": 1});
    for (one, other) in [("{u}:a", "{v}:a"), ("a", "b"), ("{}a", "{}b"), ("{u}:a", "u}:a")] {
        let operations = json!([add(one), add(one), add(other)]);
        assert_rejected(&server, operations, "operations[2]: key \"").await;
    }
    let operations = json!([add("{u42}:a"), add("b")]);
    assert_rejected(&server, operations, "as in {u42}:name").await;
    let together = json!({"operations": [add("{u}:a"), add("u"), add("x{u}")]});
    server.body(BATCH, together.to_string()).await.expect(200);
}

/// Invalid operations: the operation and type, additional JSON fields, and the expected error text.
const INVALID_OPERATIONS: [(&str, &str, &str); 22] = [
    ("incr counter", r#","add":1"#, "for a counter, use add or delete"),
    ("put set", "", "for a set, use update"),
    ("put list", "", "use one of register, counter"),
    ("add counter", r#","add":1,"by":1"#, "unknown field `by`"),
    ("add counter", "", "missing field `add`"),
    ("add counter", r#","add":1.5"#, "expected i64"),
    ("add counter", r#","add":1,"context":"-""#, "context"),
    ("put register", "", "value_base64"),
    ("put register", r#","value":"a","value_base64":"YQ==""#, "either"),
    ("put register", r#","value_base64":"!""#, "not valid base64"),
    ("put register", r#","value":"","ttl_seconds":0"#, "ttl_seconds"),
    (
        "put register",
        r#","value":"","content_type":"a\nb""#,
        "content_type",
    ),
    (
        "put register",
        r#","value":"","if_match":"x""#,
        "if_match is malformed",
    ),
    ("put register", r#","value":"","context":"x""#, "context"),
    (
        "delete register",
        r#","if_match":"*","if_none_match":"*""#,
        "both",
    ),
    ("delete register", r#","value":"""#, "unknown field `value`"),
    ("delete counter", r#","if_match":"x""#, "if_match is malformed"),
    (
        "update set",
        r#","add":["a","b"],"if_none_match":"*""#,
        "of a set, but the operation targets 2",
    ),
    ("update set", r#","if_match":"*""#, "the operation targets 0"),
    (
        "update map",
        r#","set":{"a":1},"remove":["b"],"if_match":"*""#,
        "of a map",
    ),
    ("update set", r#","add":[""]"#, "add[0]"),
    ("update map", r#","set":{"":1}"#, "set"),
];

#[tokio::test(start_paused = true)]
async fn invalid_operation_is_identified_and_explained() {
    let server = TestServer::start().await;
    let mut invalid: Vec<(String, &str)> = Vec::new();
    for (op_and_type, fields, expected) in INVALID_OPERATIONS {
        let (op, kind) = op_and_type.split_once(' ').unwrap();
        invalid.push((
            format!(r#"{{"op":"{op}","type":"{kind}","key":"k"{fields}}}"#),
            expected,
        ));
    }
    for (operation, expected) in [
        (r#"{"op":"add","type":"counter","key":"","add":1}"#, "1 to 1024"),
        (r#"{"op":"add","type":"counter","add":1}"#, "missing field `key`"),
        (r#"["put","register","k"]"#, "must be an object"),
        (r#""put""#, "unexpected JSON"),
    ] {
        invalid.push((operation.to_owned(), expected));
    }
    for (operation, expected) in invalid {
        let operations = format!(r#"[{{"op":"delete","type":"counter","key":"k"}},{operation}]"#);
        assert_rejected(&server, &operations, expected).await;
        assert_rejected(&server, &operations, "operations[1]").await;
    }
    for (body, expected) in [
        (r#"{"operations":[]}"#, "at least one"),
        (r#"{"operations":[],"more":1}"#, "unknown field `more`"),
        ("[]", "must be an object"),
        ("", "invalid JSON body"),
    ] {
        let response = server.body(BATCH, body).await;
        response.problem_containing(400, "invalid_request", expected);
    }
    assert!(server.call("GET /v1/data/shop/counters").await.json()["keys"] == json!([]));
}

#[tokio::test(start_paused = true)]
async fn batches_over_the_limits_are_rejected() {
    let server = TestServer::start().await;
    let add = json!({"op": "add", "type": "counter", "key": "k", "add": 1});
    let many = |count: usize| Value::from(vec![add.clone(); count]);
    let limit = limits::OPERATIONS_PER_REQUEST_MAX;
    assert_rejected(&server, many(limit + 1), "limit of 1000").await;
    let members: Vec<String> = (0..limit).map(|number| number.to_string()).collect();
    let set = json!({"op": "update", "type": "set", "key": "k", "add": members});
    assert_rejected(&server, json!([add, set]), "limit of 1000").await;
    let large = |count: usize| {
        let value = "x".repeat(limits::VALUE_BYTES_MAX - 200);
        Value::from(vec![
            json!({"op": "put", "type": "register", "key": "k", "value": value});
            count
        ])
    };
    let value = "x".repeat(limits::VALUE_BYTES_MAX + 1);
    let too_large = json!([{"op": "put", "type": "register", "key": "k", "value": value}]);
    for (operations, expected) in [
        (large(5), "the data to write"),
        (too_large, "operations[0]: the value"),
    ] {
        let body = json!({ "operations": operations }).to_string();
        let response = server.body(BATCH, body).await;
        response.problem_containing(413, "too_large", expected);
    }
    for operations in [large(4), many(limit)] {
        let body = json!({ "operations": operations }).to_string();
        server.body(BATCH, body).await.expect(200);
    }
}

#[tokio::test(start_paused = true)]
async fn members_fields_and_counters_have_preconditions_and_tags() {
    let server = TestServer::start().await;
    let counter = server
        .body("POST /v1/data/shop/counters/k", r#"{"add": 1}"#)
        .await
        .expect(200);
    let tag = counter.header("etag");
    let operations = |tag: &str| {
        json!({"operations": [
            {"op": "update", "type": "set", "key": "k", "add": ["m"], "if_none_match": "*"},
            {"op": "update", "type": "set", "key": "k", "remove": ["m"], "if_match": "*"},
            {"op": "update", "type": "map", "key": "k", "set": {"f": 1}, "if_none_match": "*"},
            {"op": "add", "type": "counter", "key": "k", "add": 1, "if_match": tag},
            {"op": "delete", "type": "counter", "key": "k", "if_match": "*"},
        ]})
        .to_string()
    };
    let rejected = server.body(BATCH, operations("\"other\"")).await;
    let problem = rejected.problem(412, "precondition_failed");
    assert_eq!(
        (&problem["operation"], &problem["current_etag"]),
        (&json!(3), &json!(tag))
    );
    let response = server.json(BATCH, operations(tag)).await;
    let etag = |position: usize| response["results"][position]["etag"].as_str();
    assert!(etag(0).is_some());
    assert_eq!(
        (etag(1), etag(4)),
        (None, None),
        "removed items have no entity tag"
    );
    let read = server.call("GET /v1/data/shop/maps/k/f").await.expect(200);
    assert_eq!(Some(read.header("etag")), etag(2));
    let again = server.body(BATCH, operations(tag)).await;
    assert_eq!(again.problem(412, "precondition_failed")["operation"], 2);
}
