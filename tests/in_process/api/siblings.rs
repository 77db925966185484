//! Tests of registers with siblings through the HTTP API.

use atoll_api::internals::parse_context;
use atoll_core::model::limits;
use atoll_core::model::records::change::{ConflictPolicy, Content};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::harness::api_client::{TestResponse, TestServer};

const GET: &str = "GET /v1/data/shop/registers/k";
const PUT: &str = "PUT /v1/data/shop/registers/k";
const DELETE: &str = "DELETE /v1/data/shop/registers/k";

/// Starts a node whose namespace keeps siblings, and applies the given writes from other regions.
async fn start_with_siblings(others: &[(&str, Option<&'static str>)]) -> TestServer {
    let server = TestServer::start().await;
    let policy = r#"{"conflict_policy":"siblings","force":true}"#;
    server.json("PUT /v1/data/shop", policy).await;
    for (region, text) in others {
        write_remotely(&server, region, *text).await;
    }
    server
}

/// Applies a concurrent write from `region`. A `text` of `None` deletes the register.
async fn write_remotely(server: &TestServer, region: &str, text: Option<&'static str>) {
    let content = text.map(|text| Content {
        content_type: "text/plain".to_owned(),
        payload: Bytes::from_static(text.as_bytes()),
        expires_at: None,
    });
    let policy = ConflictPolicy::Siblings;
    server.remote_put(region, "k", policy, content).await;
}

/// Writes with the causal context from an earlier response.
async fn write_after(server: &TestServer, response: &TestResponse, body: &'static str) -> TestResponse {
    let headers = [("Atoll-Context", response.header("atoll-context"))];
    server.send(PUT, &headers, body).await.expect(204)
}

/// Returns the visible values, highest version first.
async fn visible_values(server: &TestServer) -> Vec<String> {
    let read = server.call(GET).await;
    if read.status != 300 {
        return vec![String::from_utf8(read.expect(200).body.to_vec()).unwrap()];
    }
    let siblings = read.json()["siblings"].as_array().unwrap().clone();
    let decoded = siblings.iter().map(|sibling| {
        let bytes = STANDARD.decode(sibling["value_base64"].as_str().unwrap());
        String::from_utf8(bytes.unwrap()).unwrap()
    });
    decoded.collect()
}

#[tokio::test(start_paused = true)]
async fn siblings_are_returned_and_replaced_using_their_context() {
    let server = start_with_siblings(&[]).await;
    let headers = [("Content-Type", "text/a")];
    server.send(PUT, &headers, "mine").await.expect(204);
    write_remotely(&server, "eu-west", Some("theirs")).await;
    let read = server.call(GET).await.expect(300);
    let response = read.json();
    let siblings = response["siblings"].as_array().unwrap();
    let versions: Vec<_> = siblings
        .iter()
        .map(|sibling| sibling["version"].as_str().unwrap())
        .collect();
    let others = siblings.iter().map(|sibling| {
        let names = ["region", "content_type", "value_base64"];
        names.map(|name| sibling[name].as_str().unwrap().to_owned())
    });
    let expected = [["eu-west", "text/plain", "theirs"], ["us-east", "text/a", "mine"]];
    let expected = expected.map(|[region, content_type, text]| {
        [region.to_owned(), content_type.to_owned(), STANDARD.encode(text)]
    });
    assert_eq!(others.collect::<Vec<_>>(), expected);
    assert_eq!(versions[0], read.header("atoll-version"));
    assert_eq!(response["context"], read.header("atoll-context"));
    let tag = format!("\"{}\"", versions.join("+"));
    assert_eq!(read.header("etag"), tag);
    let unchanged = server.send(GET, &[("If-None-Match", &tag)], "").await;
    unchanged.expect(304);
    let head = server.call("HEAD /v1/data/shop/registers/k").await.expect(300);
    assert_eq!(head.header("content-length"), read.body.len().to_string());

    // A version that the client has not read survives as a sibling of the merged value.
    write_remotely(&server, "ap-south", Some("later")).await;
    let written = write_after(&server, &read, "merged").await;
    assert_eq!(
        written.header("etag"),
        "",
        "the entity tag would cover versions that the client has not read"
    );
    assert_eq!(visible_values(&server).await, ["merged", "later"]);
    let read = server.call(GET).await;
    write_after(&server, &read, "all").await;
    assert_eq!(visible_values(&server).await, ["all"]);
}

#[tokio::test(start_paused = true)]
async fn write_without_context_replaces_all_local_versions() {
    let server = start_with_siblings(&[("eu-west", Some("a")), ("ap-south", Some("b"))]).await;
    server.call(GET).await.expect(300);
    let written = server.body(PUT, "c").await.expect(204);
    let read = server.call(GET).await.expect(200);
    assert_eq!(read.header("etag"), written.header("etag"));
}

#[tokio::test(start_paused = true)]
async fn the_context_covers_a_hidden_delete() {
    let others = [("eu-west", Some("a")), ("ap-south", Some("b")), ("sa-east", None)];
    let server = start_with_siblings(&others).await;
    assert_eq!(visible_values(&server).await.len(), 2);
    let read = server.call(GET).await;
    write_after(&server, &read, "c").await;
    let read = server.call(GET).await.expect(200);
    let remaining = parse_context(read.header("atoll-context")).unwrap();
    assert_eq!(remaining.len(), 1, "the delete is replaced, too");
}

#[tokio::test(start_paused = true)]
async fn writes_with_the_same_context_become_siblings() {
    let server = start_with_siblings(&[]).await;
    let missing = server.call(GET).await.expect(404);
    let created = write_after(&server, &missing, "mine").await;
    write_after(&server, &missing, "yours").await;
    assert_eq!(visible_values(&server).await, ["yours", "mine"]);
    let read = server.call(GET).await;
    let merged = write_after(&server, &read, "ours").await;
    let read = server.call(GET).await.expect(200);
    assert_eq!(merged.header("etag"), read.header("etag"));

    // A write returns a context, so the client can write again without reading.
    let next = write_after(&server, &merged, "ours 2").await;
    assert_eq!(visible_values(&server).await, ["ours 2"]);
    write_after(&server, &created, "late").await;
    assert_eq!(visible_values(&server).await, ["late", "ours 2"]);
    let headers = [("Atoll-Context", next.header("atoll-context"))];
    for has_changed in [true, false] {
        let deleted = server.send(DELETE, &headers, "").await.expect(204);
        assert_eq!(!deleted.header("atoll-version").is_empty(), has_changed);
        assert_eq!(visible_values(&server).await, ["late"]);
    }
}

#[tokio::test(start_paused = true)]
async fn responses_include_a_context_under_the_siblings_policy() {
    for (policy, has_context) in [("siblings", true), ("lww", false)] {
        let server = TestServer::start().await;
        let body = format!(r#"{{"conflict_policy":"{policy}","force":true}}"#);
        server.json("PUT /v1/data/shop", body).await;
        for (method, status) in [
            ("GET", 404),
            ("HEAD", 404),
            ("DELETE", 204),
            ("PUT", 204),
            ("GET", 200),
            ("HEAD", 200),
            ("DELETE", 204),
            ("GET", 404),
        ] {
            let target = format!("{method} /v1/data/shop/registers/k");
            let response = server.call(&target).await.expect(status);
            let context = response.header("atoll-context");
            assert_eq!(!context.is_empty(), has_context, "{policy}: {method} {status}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn equal_siblings_are_collapsed() {
    let server = start_with_siblings(&[("eu-west", Some("same")), ("ap-south", Some("same"))]).await;
    let read = server.call(GET).await.expect(200);
    assert_eq!(read.body, "same");
    let tag = format!("\"{}\"", read.header("atoll-version"));
    assert_eq!(read.header("etag"), tag);
    write_after(&server, &read, "next").await;
    assert_eq!(
        visible_values(&server).await,
        ["next"],
        "the context covers both versions"
    );
}

#[tokio::test(start_paused = true)]
async fn too_many_siblings_are_a_conflict() {
    let server = start_with_siblings(&[("eu-west", Some("a")), ("ap-south", Some("b"))]).await;
    let stale = server.call(GET).await;
    server.body(PUT, "c").await.expect(204);
    let headers = [("Atoll-Context", stale.header("atoll-context"))];
    for number in 1..limits::SIBLINGS_MAX {
        let response = server.send(PUT, &headers, number.to_string()).await;
        response.expect(204);
    }
    let response = server.send(PUT, &headers, "e").await;
    response.problem_containing(409, "conflict", "64 siblings");
}
