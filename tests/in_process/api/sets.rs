//! Tests of the set endpoints.

use serde_json::json;

use crate::harness::api_client::TestServer;

const POST: &str = "POST /v1/data/shop/sets/k";
const GET: &str = "GET /v1/data/shop/sets/k";

#[tokio::test(start_paused = true)]
async fn sets_add_remove_and_list() {
    let server = TestServer::start().await;
    assert_eq!(server.json(GET, "").await, json!({"members": [], "next": null}));
    for (update, counts, members) in [
        (
            json!({"add": ["b", "a", "b", "é"], "remove": ["x"]}),
            json!({"added": 3, "removed": 0}),
            json!(["a", "b", "é"]),
        ),
        (
            json!({"add": ["a", "c"], "remove": ["b", "b"]}),
            json!({"added": 1, "removed": 1}),
            json!(["a", "c", "é"]),
        ),
        (
            json!({}),
            json!({"added": 0, "removed": 0}),
            json!(["a", "c", "é"]),
        ),
    ] {
        assert_eq!(server.json(POST, update.to_string()).await, counts);
        assert_eq!(server.json(GET, "").await["members"], members);
    }
    // A member that is both added and removed ends up in the set, even if it was absent before.
    let both = json!({"add": ["a", "d"], "remove": ["a", "d"]}).to_string();
    server.json(POST, both).await;
    let members = json!(["a", "c", "d", "é"]);
    assert_eq!(server.json(GET, "").await["members"], members);
    let listed = server.json("GET /v1/data/shop/sets", "").await;
    assert_eq!(listed, json!({"keys": [{"key": "k", "size": 4}], "next": null}));
    let page = server.json(&format!("{GET}?limit=1&after=a"), "").await;
    assert_eq!(page, json!({"members": ["c"], "next": "c"}));
    let response = server.call(&format!("{GET}?prefix=a")).await;
    response.problem(400, "invalid_request");
}

#[tokio::test(start_paused = true)]
async fn single_members_are_put_read_and_deleted() {
    let server = TestServer::start().await;
    let call = async |method: &str| {
        let target = format!("{method} /v1/data/shop/sets/k/a%2Fb");
        server.call(&target).await
    };
    let missing = call("GET").await;
    missing.problem_containing(404, "not_found", "\"k\" has no member \"a/b\"");
    for _ in 0..2 {
        let put = call("PUT").await.expect(204);
        assert!(put.header("atoll-version").ends_with("-us-east"));
    }
    assert_eq!(call("GET").await.expect(200).json(), json!({"member": "a/b"}));
    assert!(call("HEAD").await.expect(200).body.is_empty());
    assert_eq!(server.json(GET, "").await["members"], json!(["a/b"]));
    call("DELETE").await.expect(204);
    let again = call("DELETE").await.expect(204);
    assert_eq!(again.header("atoll-version"), "", "nothing changed");
    call("GET").await.expect(404);
}

#[tokio::test(start_paused = true)]
async fn invalid_bodies_are_rejected() {
    let server = TestServer::start().await;
    let long = json!({"remove": ["m".repeat(1025)]}).to_string();
    for (body, expected) in [
        (r#"{"add": "a"}"#, "line 1"),
        (r#"{"add": [1]}"#, "line 1"),
        (r#"{"adds": ["a"]}"#, "unknown field `adds`"),
        (r#"{"add": ["a", ""]}"#, "add[1]"),
        (&long, "remove[0]"),
        (r#"{"add": ["\ud800"]}"#, "line 1"),
        ("[]", "invalid JSON body"),
        ("", "invalid JSON body"),
    ] {
        let response = server.body(POST, body.to_owned()).await;
        response.problem_containing(400, "invalid_request", expected);
    }
}
