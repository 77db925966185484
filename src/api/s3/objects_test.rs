//! Tests of S3 object behavior that clients rely on and that other stores have gotten wrong.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use s3s::crypto::{Checksum as _, Crc32};

use crate::api::s3::client_test::{
    Client, UNSIGNED, form, refused, send, start_beside_another_region, texts,
};
use crate::api::test_client::Answer;
use crate::auth::STRANGER_ID;
use crate::model::hlc::Hlc;
use crate::model::limits;
use crate::model::object::version_id;
use crate::model::record::Version;
use crate::ports::clock::Clock as _;

/// The entity tag of `hello`.
const HELLO: &str = "\"5d41402abc4b2a76b9719d911017c592\"";

/// Returns the response headers without the request ID.
fn said(answer: &Answer) -> HeaderMap {
    let mut headers = answer.headers.clone();
    assert!(headers.remove("x-amz-request-id").is_some(), "{answer:?}");
    headers
}

#[tokio::test(start_paused = true)]
async fn an_object_comes_back_with_what_was_said_of_it_and_head_says_the_same() {
    let client = Client::start().await;
    let given = [
        ("content-type", "text/plain"),
        ("cache-control", "no-cache"),
        ("x-amz-meta-colour", "blue"),
        ("x-amz-tagging", "a=1"),
    ];
    let put = client.send("PUT /photos/k", &given, "hello").await.expect(200);
    let wants_sums = [("x-amz-checksum-mode", "ENABLED")];
    let got = client.send("GET /photos/k", &wants_sums, "").await.expect(200);
    assert_eq!(got.body, "hello");
    for (name, value) in &given[..3] {
        assert_eq!(got.header(name), *value);
    }
    for (name, value) in [
        ("etag", HELLO),
        ("content-length", "5"),
        ("x-amz-tagging-count", "1"),
        // The server computes a checksum if the client sends none.
        ("x-amz-checksum-crc64nvme", put.header("x-amz-checksum-crc64nvme")),
        ("x-amz-checksum-type", "FULL_OBJECT"),
    ] {
        assert_eq!(got.header(name), value, "{name}");
        assert!(!value.is_empty(), "{name}");
    }
    let head = client.send("HEAD /photos/k", &wants_sums, "").await.expect(200);
    assert!(head.body.is_empty());
    assert_eq!(said(&head), said(&got));

    let target = "GET /photos/k?response-content-type=a%2Fb";
    let other = client.send_signed(target, &[], (UNSIGNED, "")).await;
    assert_eq!(other.header("content-type"), "a/b");
    refused(&client.call(target).await, 400, "InvalidRequest");
    client.put("PUT /photos/empty", "").await;
    let empty = client.call("GET /photos/empty").await.expect(200);
    assert_eq!((empty.header("content-length"), empty.body.len()), ("0", 0));
}

#[tokio::test(start_paused = true)]
async fn a_part_of_an_object_has_no_checksum() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    for (range, body, place) in [
        ("bytes=1-2", "el", "bytes 1-2/5"),
        ("bytes=3-99", "lo", "bytes 3-4/5"),
        ("bytes=-2", "lo", "bytes 3-4/5"),
        ("bytes=0-", "hello", "bytes 0-4/5"),
    ] {
        let headers = [("range", range), ("x-amz-checksum-mode", "ENABLED")];
        let part = client.send("GET /photos/k", &headers, "").await.expect(206);
        assert_eq!(
            (&part.body[..], part.header("content-range")),
            (body.as_bytes(), place)
        );
        assert_eq!(part.header("x-amz-checksum-crc64nvme"), "", "SDKs would check it");
        let head = client.send("HEAD /photos/k", &headers, "").await.expect(206);
        assert_eq!(said(&head), said(&part));
    }
    let behind = client.send("GET /photos/k", &[("range", "bytes=5-")], "").await;
    refused(&behind, 416, "InvalidRange");
    assert_eq!(behind.header("content-range"), "bytes */5");
}

#[tokio::test(start_paused = true)]
async fn a_large_object_is_read_across_its_chunks() {
    let client = Client::start().await;
    let bytes: Vec<u8> = (0..600_000_u32).flat_map(u32::to_le_bytes).collect();
    client.put("PUT /photos/large", bytes.clone()).await;
    let got = client.call("GET /photos/large").await.expect(200);
    assert!(got.body == bytes);
    let range = [("range", "bytes=1048570-1048585")];
    let part = client.send("GET /photos/large", &range, "").await.expect(206);
    assert!(part.body == bytes[1_048_570..1_048_586]);
}

#[tokio::test(start_paused = true)]
async fn a_version_that_may_still_come_from_another_region_is_not_said_to_be_deleted() {
    let server = start_beside_another_region().await;
    let written = Version {
        hlc: Hlc::from_wall(server.node.context().clock.now()),
        region: "eu-west".parse().unwrap(),
    };
    let target = format!("DELETE /photos/k?versionId={}", version_id(written));
    let early = send(&server.node, &target, &[], "").await;
    refused(&early, 503, "ServiceUnavailable");
    server.hear(written.hlc.0);
    send(&server.node, &target, &[], "").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn who_has_an_object_is_not_sent_it_again() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let known = client
        .send("GET /photos/k", &[("if-none-match", HELLO)], "")
        .await;
    let known = known.expect(304);
    assert_eq!((known.header("etag"), known.body.len()), (HELLO, 0));
    let other = client.send("GET /photos/k", &[("if-match", "\"x\"")], "").await;
    refused(&other, 412, "PreconditionFailed");
}

#[tokio::test(start_paused = true)]
async fn a_body_in_chunks_is_what_is_in_them_and_the_checksum_behind_it_counts() {
    let client = Client::start().await;
    let headers = [
        ("content-encoding", "gzip,aws-chunked"),
        ("x-amz-decoded-content-length", "5"),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
    ];
    let body = |sum: &str| format!("5\r\nhello\r\n0\r\nx-amz-checksum-crc32:{sum}\r\n\r\n");
    let hash = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";
    for target in ["signed", "not-signed"] {
        let put = async |sum: &str| {
            let address = format!("PUT /photos/{target}");
            match target {
                "signed" => client.send_signed(&address, &headers, (hash, body(sum))).await,
                _ => client.send(&address, &headers, body(sum)).await,
            }
        };
        refused(&put("AAAAAA==").await, 400, "BadDigest");
        let got = client.call(&format!("GET /photos/{target}")).await;
        refused(&got, 404, "NoSuchKey");
        let stored = put("NhCmhg==").await.expect(200);
        assert_eq!(stored.header("x-amz-checksum-crc32"), "NhCmhg==");
        let got = client.call(&format!("GET /photos/{target}")).await.expect(200);
        assert_eq!(
            (&got.body[..], got.header("content-encoding")),
            (&b"hello"[..], "gzip")
        );
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_not_what_was_sent_is_not_stored() {
    let client = Client::start().await;
    for (header, code) in [
        (("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg=="), "BadDigest"),
        (("x-amz-checksum-crc32", "AAAAAA=="), "BadDigest"),
        (("content-md5", "x"), "InvalidDigest"),
    ] {
        let put = client.send("PUT /photos/k", &[header], "hello").await;
        refused(&put, 400, code);
    }
    // The signed payload hash does not match the body.
    let hash = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let put = client.send_signed("PUT /photos/k", &[], (hash, "hello")).await;
    refused(&put, 400, "XAmzContentSHA256Mismatch");
    refused(&client.call("GET /photos/k").await, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn of_many_who_want_a_lock_one_gets_it() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let is_new = [("if-none-match", "*")];
    let takers = (0..5).map(|taker| client.send("PUT /photos/lock", &is_new, taker.to_string()));
    let (won, lost): (Vec<_>, Vec<_>) = join_all(takers)
        .await
        .into_iter()
        .partition(|answer| answer.status == 200);
    assert_eq!(won.len(), 1);
    for answer in &lost {
        refused(answer, 412, "PreconditionFailed");
    }
    // An object hidden by a delete marker counts as missing.
    client.call("DELETE /photos/lock").await.expect(204);
    let again = client.send("PUT /photos/lock", &is_new, "again").await;
    let again = again.expect(200);

    let is_same = [("if-match", again.header("etag"))];
    client
        .send("PUT /photos/lock", &is_same, "mine")
        .await
        .expect(200);
    let late = client.send("PUT /photos/lock", &is_same, "late").await;
    refused(&late, 412, "PreconditionFailed");
    let missing = client.send("PUT /photos/other", &is_same, "").await;
    refused(&missing, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_object_is_hidden_and_its_versions_stay() {
    let client = Client::start().await;
    let id = |answer: &Answer| answer.header("x-amz-version-id").to_owned();
    assert_eq!(
        id(&client.put("PUT /photos/k", "old").await),
        "",
        "objects in an unversioned bucket have no version ID"
    );
    client.set_versioning("Enabled").await;
    let new = id(&client.put("PUT /photos/k", "new").await);
    let deleted = client.call("DELETE /photos/k").await.expect(204);
    assert_eq!(deleted.header("x-amz-delete-marker"), "true");
    let marker = id(&deleted);

    let hidden = client.call("GET /photos/k").await;
    refused(&hidden, 404, "NoSuchKey");
    assert_eq!(hidden.header("x-amz-delete-marker"), "true");
    let itself = client.call(&format!("GET /photos/k?versionId={marker}")).await;
    refused(&itself, 405, "MethodNotAllowed");
    assert!(texts(&client.call("GET /photos").await, "Key").is_empty());
    let listed = client.call("GET /photos?versions").await.expect(200);
    let mut ids = texts(&listed, "VersionId");
    ids.sort_unstable();
    let mut expected = [marker.as_str(), &new, "null"];
    expected.sort_unstable();
    assert_eq!(ids, expected);
    for (version, body) in [("null", "old"), (new.as_str(), "new")] {
        let got = client.call(&format!("GET /photos/k?versionId={version}")).await;
        assert_eq!(got.expect(200).body, body);
    }

    let target = format!("DELETE /photos/k?versionId={marker}");
    let removed = client.call(&target).await.expect(204);
    assert_eq!(removed.header("x-amz-delete-marker"), "true");
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "new");
    // Deleting a missing version succeeds.
    client.call(&target).await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn a_listing_goes_on_where_it_has_ended() {
    let client = Client::start().await;
    for key in ["a/1", "a/2", "b", "c%20d%2B%C3%A9", "e//f", "g"] {
        client.put(&format!("PUT /photos/{key}"), "").await;
    }
    let (mut keys, mut prefixes, mut token) = (Vec::new(), Vec::new(), String::new());
    loop {
        let target = format!("GET /photos?list-type=2&encoding-type=url&delimiter=/&max-keys=2{token}");
        let page = client.call(&target).await.expect(200);
        let count: usize = texts(&page, "KeyCount")[0].parse().unwrap();
        let found = (texts(&page, "Key"), texts(&page, "CommonPrefixes"));
        assert_eq!(found.0.len() + found.1.len(), count);
        keys.extend(found.0.into_iter().map(str::to_owned));
        prefixes.extend(found.1.into_iter().map(str::to_owned));
        match texts(&page, "NextContinuationToken")[..] {
            [next] => token = format!("&continuation-token={next}"),
            _ => break,
        }
    }
    assert_eq!(keys, ["b", "c%20d%2B%C3%A9", "g"]);
    assert_eq!(prefixes, ["<Prefix>a/", "<Prefix>e/"]);

    for (query, expected) in [
        ("list-type=2&start-after=b", vec!["c d+é", "e//f", "g"]),
        (
            "list-type=2&start-after=b&continuation-token=",
            vec!["c d+é", "e//f", "g"],
        ),
        ("marker=e//f", vec!["g"]),
        ("prefix=a/", vec!["a/1", "a/2"]),
        ("max-keys=0", vec![]),
    ] {
        let listed = client.call(&format!("GET /photos?{query}")).await.expect(200);
        assert_eq!(texts(&listed, "Key"), expected, "{query}");
        assert_eq!(texts(&listed, "IsTruncated"), ["false"], "{query}");
    }
    // Clients expect both markers, even after the last version of a key.
    let versions = client.call("GET /photos?versions&max-keys=1").await.expect(200);
    assert_eq!(texts(&versions, "NextKeyMarker"), ["a/1"]);
    assert_eq!(texts(&versions, "NextVersionIdMarker").len(), 1);
    let most = client.call("GET /photos?max-keys=5000").await;
    assert_eq!(texts(&most, "MaxKeys"), ["1000"]);
}

#[tokio::test(start_paused = true)]
async fn many_are_deleted_at_once_if_the_list_is_what_was_sent() {
    let client = Client::start().await;
    for key in ["a%26b", "c", "d"] {
        client.put(&format!("PUT /photos/{key}"), "").await;
    }
    let names = ["a&amp;b", "c", "missing"].map(|name| format!("<Object><Key>{name}</Key></Object>"));
    let list = format!("<Delete>{}</Delete>", names.concat());
    let wrong = [("x-amz-checksum-crc32", "AAAAAA==")];
    let target = "POST /photos?delete";
    refused(&client.send(target, &wrong, list.clone()).await, 400, "BadDigest");
    let sum = STANDARD.encode(Crc32::checksum(list.as_bytes()));
    let right = [("x-amz-checksum-crc32", sum.as_str())];
    let deleted = client.send(target, &right, list).await.expect(200);
    assert_eq!(texts(&deleted, "Key"), ["a&amp;b", "c", "missing"]);
    assert!(texts(&deleted, "Code").is_empty());
    assert_eq!(texts(&client.call("GET /photos").await, "Key"), ["d"]);
}

#[tokio::test(start_paused = true)]
async fn an_object_is_deleted_if_it_is_as_large_and_as_old_as_the_client_says() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let modified = client.call("HEAD /photos/k").await.expect(200);
    let modified = modified.header("last-modified");
    let many = |condition: String| format!("<Delete><Object><Key>k</Key>{condition}</Object></Delete>");
    let other = many("<Size>4</Size>".to_owned());
    let refusals = client.send("POST /photos?delete", &[], other).await.expect(200);
    assert_eq!(texts(&refusals, "Code"), ["PreconditionFailed"]);
    let (size, time) = ("x-amz-if-match-size", "x-amz-if-match-last-modified-time");
    for headers in [
        [(size, "4"), (time, modified)],
        [(size, "5"), (time, "Tue, 01 Jan 2013 00:00:00 GMT")],
    ] {
        let refusal = client.send("DELETE /photos/k", &headers, "").await;
        refused(&refusal, 412, "PreconditionFailed");
    }
    let same = many(format!(
        "<Size>5</Size><LastModifiedTime>{modified}</LastModifiedTime>"
    ));
    let deleted = client.send("POST /photos?delete", &[], same).await.expect(200);
    assert_eq!(texts(&deleted, "Key"), ["k"]);
    // Deleting a missing object succeeds, except with `If-Match`.
    let gone = client.send("DELETE /photos/k", &[(size, "4")], "").await;
    gone.expect(204);
    let gone = client.send("DELETE /photos/k", &[("if-match", HELLO)], "").await;
    refused(&gone, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn a_copy_onto_itself_changes_what_is_said_of_an_object() {
    let client = Client::start().await;
    let colour = "x-amz-meta-colour";
    client
        .send("PUT /photos/k", &[(colour, "red")], "hello")
        .await
        .expect(200);
    let source = ("x-amz-copy-source", "/photos/k");
    let same = client.send("PUT /photos/k", &[source], "").await;
    refused(&same, 400, "InvalidRequest");
    let replace = [source, ("x-amz-metadata-directive", "REPLACE"), (colour, "blue")];
    let copied = client.send("PUT /photos/k", &replace, "").await.expect(200);
    assert_eq!(texts(&copied, "ETag").len(), 1);
    client.send("PUT /photos/copy", &[source], "").await.expect(200);
    for key in ["k", "copy"] {
        let got = client.call(&format!("GET /photos/{key}")).await.expect(200);
        assert_eq!((&got.body[..], got.header(colour)), (&b"hello"[..], "blue"));
    }
    let other = [source, ("x-amz-copy-source-if-match", "\"x\"")];
    let other = client.send("PUT /photos/copy", &other, "").await;
    refused(&other, 412, "PreconditionFailed");
    let missing = [("x-amz-copy-source", "photos/missing")];
    let missing = client.send("PUT /photos/copy", &missing, "").await;
    refused(&missing, 404, "NoSuchKey");
    for header in [
        "x-amz-expected-bucket-owner",
        "x-amz-source-expected-bucket-owner",
    ] {
        for (owner, status) in [(STRANGER_ID, 200), ("ada", 403)] {
            let copied = client
                .send("PUT /photos/copy", &[source, (header, owner)], "")
                .await;
            assert_eq!(copied.status, status, "{header} {owner}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tags_are_changed_without_the_object() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let tagging = "<Tagging><TagSet><Tag><Key>a</Key><Value>1</Value></Tag></TagSet></Tagging>";
    client.put("PUT /photos/k?tagging", tagging).await;
    let tags = client.call("GET /photos/k?tagging").await.expect(200);
    assert_eq!(texts(&tags, "Value"), ["1"]);
    client.call("DELETE /photos/k?tagging").await.expect(204);
    let tags = client.call("GET /photos/k?tagging").await.expect(200);
    assert!(texts(&tags, "Value").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_browser_sends_an_object_in_a_form() {
    let client = Client::start().await;
    let fields = [("key", "form"), ("Content-Type", "text/plain")];
    let headers = [("content-type", "multipart/form-data; boundary=x")];
    for file in ["hello", &"x".repeat(limits::S3_FORM_FIELDS_BYTES_MAX + 1)] {
        let sent = client.send("POST /photos", &headers, form(&fields, file)).await;
        sent.expect(204);
        let got = client.call("GET /photos/form").await.expect(200);
        assert!(got.body == file && got.header("content-type") == "text/plain");
    }
}
