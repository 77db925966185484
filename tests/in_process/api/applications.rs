//! Tests of the reads and writes that applications combine: many keys, ranges, sizes, increments,
//! sorted sets and TTL changes.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::api_client::{TestResponse, TestServer};

async fn call(server: &TestServer, method: &str, path: &str, body: &Value) -> TestResponse {
    server
        .body(&format!("{method} /v1/data/shop/{path}"), body.to_string())
        .await
}

async fn get(server: &TestServer, path: &str) -> Value {
    server.json(&format!("GET /v1/data/shop/{path}"), "").await
}

async fn post(server: &TestServer, path: &str, body: Value) -> Value {
    call(server, "POST", path, &body).await.expect(200).json()
}

async fn set_ttl(server: &TestServer, path: &str, seconds: Option<u64>) -> u16 {
    let response = call(server, "PATCH", path, &json!({"ttl_seconds": seconds})).await;
    response.status.into()
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

/// Follows the cursors of a listing with two entries per page, and joins the names.
async fn names(server: &TestServer, path: &str, query: &str) -> String {
    let mut found = String::new();
    let mut after = String::new();
    loop {
        let page = get(server, &format!("{path}?limit=2&after={after}&{query}")).await;
        for entry in page["keys"].as_array().or(page["members"].as_array()).unwrap() {
            let name = entry
                .as_str()
                .or(entry["key"].as_str())
                .or(entry["member"].as_str());
            found += name.unwrap();
        }
        let Some(next) = page["next"].as_str() else {
            return found;
        };
        after = next.to_owned();
    }
}

#[tokio::test(start_paused = true)]
async fn one_request_reads_records_of_every_type() {
    let server = TestServer::start().await;
    server
        .body("PUT /v1/data/shop/registers/text?ttl_seconds=60", "hi")
        .await
        .expect(204);
    server
        .body("PUT /v1/data/shop/registers/bytes", vec![0xff])
        .await
        .expect(204);
    post(&server, "counters/c", json!({"add": -3})).await;
    post(
        &server,
        "maps/m",
        json!({"set": {"f": null}, "increment": {"n": 2}}),
    )
    .await;
    post(&server, "sorted_sets/z", json!({"set": {"ann": 1.5}})).await;
    post(&server, "sets/dropped", json!({"add": ["a"]})).await;
    server.call("DELETE /v1/data/shop/sets/dropped").await.expect(204);
    let cases = [
        (
            json!({"type": "register", "key": "text"}),
            true,
            "value",
            json!("hi"),
        ),
        (
            json!({"type": "register", "key": "bytes"}),
            true,
            "value_base64",
            json!("/w=="),
        ),
        (
            json!({"type": "register", "key": "c"}),
            false,
            "value",
            Value::Null,
        ),
        (json!({"type": "counter", "key": "c"}), true, "value", json!(-3)),
        (
            json!({"type": "counter", "key": "text"}),
            false,
            "value",
            json!(0),
        ),
        (
            json!({"type": "map", "key": "m", "field": "f"}),
            true,
            "value",
            Value::Null,
        ),
        (
            json!({"type": "map", "key": "m", "field": "n"}),
            true,
            "value",
            json!(2),
        ),
        (
            json!({"type": "sorted_set", "key": "z", "member": "ann"}),
            true,
            "score",
            json!(1.5),
        ),
        (
            json!({"type": "set", "key": "dropped", "member": "a"}),
            false,
            "etag",
            Value::Null,
        ),
        (
            json!({"type": "register", "key": "text"}),
            true,
            "value",
            json!("hi"),
        ),
    ];
    let records: Vec<&Value> = cases.iter().map(|(record, ..)| record).collect();
    let results = post(&server, "read", json!({"records": records})).await["results"].clone();
    for (index, (record, found, name, value)) in cases.iter().enumerate() {
        assert_eq!(
            (&results[index]["found"], &results[index][name]),
            (&json!(found), value),
            "{record}"
        );
    }
    let single = server.call("GET /v1/data/shop/registers/text").await;
    assert_eq!(results[0]["etag"], single.header("etag"));
    assert!(results[0]["expires_at"].is_string());
}

#[tokio::test(start_paused = true)]
async fn listings_have_bounds_an_order_and_values() {
    let server = TestServer::start().await;
    for (score, name) in ["a", "b", "c", "d", "e"].into_iter().enumerate() {
        post(&server, &format!("counters/{name}"), json!({"add": score + 1})).await;
        post(&server, "sets/s", json!({"add": [name]})).await;
        post(&server, "maps/m", json!({"set": {name: score}})).await;
    }
    for (query, expected) in [
        ("", "abcde"),
        ("reverse=true", "edcba"),
        ("start=b&end=e", "bcd"),
        ("start=b&end=e&reverse=true", "dcb"),
        ("start=c&end=c", ""),
        ("start=bb&reverse=true", "edc"),
    ] {
        assert_eq!(names(&server, "counters", query).await, expected, "{query}");
        assert_eq!(
            names(&server, "counters", &format!("values=true&{query}")).await,
            expected
        );
        assert_eq!(names(&server, "sets/s", query).await, expected, "{query}");
    }
    assert_eq!(
        get(&server, "counters?prefix=d&values=true").await["keys"][0]["value"],
        4
    );
    let fields = server.call("GET /v1/data/shop/maps/m?reverse=true&limit=2").await;
    assert_eq!(fields.body, r#"{"fields":{"e":4,"d":3},"next":"d"}"#);
}

#[tokio::test(start_paused = true)]
async fn sorted_set_is_ordered_by_score_and_then_by_member() {
    let server = TestServer::start().await;
    let scores = json!({"a": 1e300, "b": -0.0, "c": 0, "d": -2.5, "e": 7, "f": 7});
    post(&server, "sorted_sets/z", json!({"set": scores})).await;
    let updated = post(
        &server,
        "sorted_sets/z",
        json!({"increment": {"e": 0.5, "g": -9}, "remove": ["x"]}),
    )
    .await;
    assert_eq!(
        updated,
        json!({"set": 0, "removed": 0, "values": {"e": 7.5, "g": -9}})
    );
    for (query, expected) in [
        ("", "gdbcfea"),
        ("reverse=true", "aefcbdg"),
        ("min=0&max=7", "bcf"),
        ("min=-inf&max=0&reverse=true", "cbdg"),
        ("min=7.1&max=7.2", ""),
        ("by_member=true", "abcdefg"),
    ] {
        assert_eq!(names(&server, "sorted_sets/z", query).await, expected, "{query}");
    }
    assert_eq!(get(&server, "sorted_sets/z?size=true").await, json!({"size": 7}));
    assert_eq!(
        get(&server, "sorted_sets/z/f").await,
        json!({"member": "f", "score": 7})
    );

    // The dropped scores are still stored, but neither count nor affect the ranking.
    server
        .call("DELETE /v1/data/shop/sorted_sets/z")
        .await
        .expect(204);
    post(
        &server,
        "sorted_sets/z",
        json!({"increment": {"a": 1, "e": 2, "g": 3}}),
    )
    .await;
    assert_eq!(names(&server, "sorted_sets/z", "").await, "aeg");
    assert_eq!(names(&server, "sorted_sets/z", "reverse=true&max=2").await, "ea");
    assert_eq!(get(&server, "sorted_sets/z?size=true").await["size"], 3);
    assert_eq!(
        get(&server, "sorted_sets").await["keys"],
        json!([{"key": "z", "size": 3}])
    );
}

#[tokio::test(start_paused = true)]
async fn ttl_can_be_extended_shortened_and_removed() {
    let server = TestServer::start().await;
    let writes = [
        ("PUT", "registers/k", json!(1)),
        ("POST", "counters/k", json!({"add": 1})),
        ("PUT", "flags/k", json!({"enabled": false})),
        ("PUT", "sets/k/m", Value::Null),
        ("PUT", "maps/k/m", json!(1)),
        ("PUT", "sorted_sets/k/m", json!({"score": 1})),
    ];
    for (method, path, body) in writes {
        let read = async || server.call(&format!("GET /v1/data/shop/{path}")).await;
        assert_eq!(set_ttl(&server, path, Some(10)).await, 404, "{path}");
        call(&server, method, &format!("{path}?ttl_seconds=10"), &body).await;
        wait(8).await;
        assert_eq!(set_ttl(&server, path, Some(10)).await, 204, "{path}");
        wait(8).await;
        assert_ne!(read().await.header("atoll-expires-at"), "", "{path}");
        assert_eq!(set_ttl(&server, path, None).await, 204, "{path}");
        wait(60).await;
        let permanent = read().await;
        assert_eq!(permanent.header("atoll-expires-at"), "", "{path}");
        assert_ne!(permanent.header("etag"), "", "{path}");
        assert_eq!(set_ttl(&server, path, Some(1)).await, 204, "{path}");
        wait(1).await;
        assert_eq!(read().await.header("etag"), "", "{path}");
        assert_eq!(set_ttl(&server, path, None).await, 404, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn collection_expires_as_a_whole_and_then_starts_empty() {
    let server = TestServer::start().await;
    let operations = json!([
        {"op": "update", "type": "map", "key": "k", "set": {"a": 1}},
        {"op": "expire", "type": "map", "key": "k", "ttl_seconds": 10},
    ]);
    post(&server, "batch", json!({"operations": operations})).await;
    wait(5).await;
    post(&server, "maps/k", json!({"increment": {"b": 1}})).await;
    let size = get(&server, "maps/k?size=true").await;
    assert_eq!(size["size"], 2);
    assert_eq!(
        size["expires_at"].as_str().unwrap(),
        get(&server, "maps/k").await["expires_at"]
    );
    wait(5).await;
    assert_eq!(get(&server, "maps/k").await, json!({"fields": {}, "next": null}));
    assert_eq!(get(&server, "maps").await["keys"], json!([]));
    assert_eq!(set_ttl(&server, "maps/k", Some(10)).await, 404);
    assert_eq!(
        post(&server, "maps/k", json!({"increment": {"b": 1}})).await["values"]["b"],
        1
    );
    wait(60).await;
    assert_eq!(
        get(&server, "maps/k").await,
        json!({"fields": {"b": 1}, "next": null})
    );
    server.call("DELETE /v1/data/shop/maps/k").await.expect(204);
    assert_eq!(set_ttl(&server, "maps/k", Some(10)).await, 404);
}

#[tokio::test(start_paused = true)]
async fn bad_input_is_rejected_and_changes_nothing() {
    let server = TestServer::start().await;
    post(&server, "maps/m", json!({"set": {"name": "ann", "big": 1e308}})).await;
    let before = server.json("GET /v1/cluster/digest", "").await["root"].clone();
    let too_many = json!({"records": vec![json!({"type": "flag", "key": "k"}); 1001]}).to_string();
    for (target, body, status, text) in [
        (
            "POST sorted_sets/z",
            r#"{"set": {"a": 1, "b": NaN}}"#,
            400,
            "column",
        ),
        (
            "POST sorted_sets/z",
            r#"{"set": {"a": "NaN"}}"#,
            400,
            "not a finite number",
        ),
        (
            "POST sorted_sets/z",
            r#"{"increment": {"a": 1e999}}"#,
            400,
            "not a finite number",
        ),
        (
            "PUT sorted_sets/z/a",
            r#"{"score": null}"#,
            400,
            "not a finite number",
        ),
        ("GET sorted_sets/z?min=NaN", "", 400, "use a number"),
        ("GET sorted_sets/z?min=2&max=1", "", 400, "less than min"),
        ("GET sorted_sets/z?after=ann", "", 400, "previous page"),
        ("GET registers?start=b&end=a", "", 400, "precedes start"),
        ("GET sets?values=true", "", 400, "omit values"),
        ("GET sets/s?size=true&start=a", "", 400, "whole collection"),
        ("POST read", &too_many, 400, "1001 records"),
        (
            "POST read",
            r#"{"records": [{"type": "map", "key": "m"}]}"#,
            400,
            "field is missing",
        ),
        (
            "POST read",
            r#"{"records": [{"type": "object", "key": "m"}]}"#,
            400,
            "use one of",
        ),
        (
            "POST maps/m",
            r#"{"set": {"x": 1}, "increment": {"y": 1, "name": 1}}"#,
            409,
            "not a number",
        ),
        (
            "POST maps/m",
            r#"{"remove": ["name"], "increment": {"big": 1e308}}"#,
            409,
            "out of the range",
        ),
        ("PATCH maps/m", "{}", 400, "ttl_seconds"),
        ("PATCH maps/m", r#"{"ttl_seconds": 0}"#, 400, "use null"),
        (
            "POST batch",
            r#"{"operations": [{"op": "expire", "type": "map", "key": "m"}]}"#,
            400,
            "ttl_seconds",
        ),
    ] {
        let target = target.replacen(' ', " /v1/data/shop/", 1);
        let code = if status == 400 {
            "invalid_request"
        } else {
            "conflict"
        };
        server
            .body(&target, body.to_owned())
            .await
            .problem_containing(status, code, text);
    }
    assert_eq!(server.json("GET /v1/cluster/digest", "").await["root"], before);
}

#[tokio::test(start_paused = true)]
async fn large_values_stay_within_the_limits_of_commits_and_responses() {
    let server = TestServer::start().await;
    let keys: Vec<String> = (10..27).map(|number| format!("{{t}}{number}")).collect();
    for number in 10..27 {
        let put = format!("PUT /v1/data/shop/registers/%7Bt%7D{number}");
        server.body(&put, vec![b'x'; 1024 * 1024]).await.expect(204);
    }
    let expire = |key| json!({"op": "expire", "type": "register", "key": key, "ttl_seconds": 9});
    let batch = json!({"operations": Vec::from_iter(keys[..3].iter().map(expire))});
    call(&server, "POST", "batch", &batch)
        .await
        .problem(413, "too_large");
    let records = Vec::from_iter(keys.iter().map(|key| json!({"type": "register", "key": key})));
    let read = call(&server, "POST", "read", &json!({"records": records})).await;
    read.problem_containing(400, "invalid_request", "fewer records");
    let page = get(&server, "registers?values=true").await;
    assert_eq!(page["next"], "{t}24");
    assert!(page["keys"][0]["expires_at"].is_null());
}
