//! Tests of S3 object behavior that clients rely on and that other stores have gotten wrong.

use atoll_auth::ANONYMOUS_ID;
use atoll_core::model::limits;
use atoll_core::model::objects::object::version_id;
use atoll_core::model::records::Version;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::Clock as _;
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use s3s::crypto::{Checksum as _, Crc32};

use crate::harness::api_client::TestResponse;
use crate::harness::s3_client::{
    Client, UNSIGNED, assert_s3_error, form, send, start_with_peer_region, texts,
};

/// The entity tag of `hello`.
const HELLO: &str = "\"5d41402abc4b2a76b9719d911017c592\"";

/// Returns the response headers without the request ID.
fn comparable_headers(response: &TestResponse) -> HeaderMap {
    let mut headers = response.headers.clone();
    assert!(headers.remove("x-amz-request-id").is_some(), "{response:?}");
    headers
}

#[tokio::test(start_paused = true)]
async fn get_and_head_return_the_stored_metadata() {
    let client = Client::start().await;
    let given = [
        ("content-type", "text/plain"),
        ("cache-control", "no-cache"),
        ("x-amz-meta-colour", "blue"),
        ("x-amz-tagging", "a=1"),
    ];
    let put = client.send("PUT /photos/k", &given, "hello").await.expect(200);
    let checksum_mode = [("x-amz-checksum-mode", "ENABLED")];
    let got = client.send("GET /photos/k", &checksum_mode, "").await.expect(200);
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
    let head = client
        .send("HEAD /photos/k", &checksum_mode, "")
        .await
        .expect(200);
    assert!(head.body.is_empty());
    assert_eq!(comparable_headers(&head), comparable_headers(&got));

    let target = "GET /photos/k?response-content-type=a%2Fb";
    let other = client.send_signed(target, &[], (UNSIGNED, "")).await;
    assert_eq!(other.header("content-type"), "a/b");
    assert_s3_error(&client.call(target).await, 400, "InvalidRequest");
    client.put("PUT /photos/empty", "").await;
    let empty = client.call("GET /photos/empty").await.expect(200);
    assert_eq!((empty.header("content-length"), empty.body.len()), ("0", 0));
}

#[tokio::test(start_paused = true)]
async fn range_response_has_no_checksum() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    for (range, body, content_range) in [
        ("bytes=1-2", "el", "bytes 1-2/5"),
        ("bytes=3-99", "lo", "bytes 3-4/5"),
        ("bytes=-2", "lo", "bytes 3-4/5"),
        ("bytes=0-", "hello", "bytes 0-4/5"),
    ] {
        let headers = [("range", range), ("x-amz-checksum-mode", "ENABLED")];
        let part = client.send("GET /photos/k", &headers, "").await.expect(206);
        assert_eq!(
            (&part.body[..], part.header("content-range")),
            (body.as_bytes(), content_range)
        );
        assert_eq!(part.header("x-amz-checksum-crc64nvme"), "", "SDKs would check it");
        let head = client.send("HEAD /photos/k", &headers, "").await.expect(206);
        assert_eq!(comparable_headers(&head), comparable_headers(&part));
    }
    let past_end = client.send("GET /photos/k", &[("range", "bytes=5-")], "").await;
    assert_s3_error(&past_end, 416, "InvalidRange");
    assert_eq!(past_end.header("content-range"), "bytes */5");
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
async fn deleting_a_version_fails_while_it_may_still_arrive() {
    let server = start_with_peer_region().await;
    let written = Version {
        hlc: Hlc::from_wall(server.node.handles().clock.now()),
        region: "eu-west".parse().unwrap(),
    };
    let target = format!("DELETE /photos/k?versionId={}", version_id(written));
    let early = send(&server.node, &target, &[], "").await;
    assert_s3_error(&early, 503, "ServiceUnavailable");
    // This node may not have received the addition of a region yet.
    let region = "just-added".parse().unwrap();
    let unknown = format!(
        "DELETE /photos/k?versionId={}",
        version_id(Version { region, ..written })
    );
    send(&server.node, &unknown, &[], "").await.expect(503);
    server.advance_peer_watermark(written.hlc.0);
    send(&server.node, &target, &[], "").await.expect(204);
}

#[tokio::test(start_paused = true)]
async fn conditional_get_checks_the_etag() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let not_modified = client
        .send("GET /photos/k", &[("if-none-match", HELLO)], "")
        .await;
    let not_modified = not_modified.expect(304);
    assert_eq!((not_modified.header("etag"), not_modified.body.len()), (HELLO, 0));
    let other = client.send("GET /photos/k", &[("if-match", "\"x\"")], "").await;
    assert_s3_error(&other, 412, "PreconditionFailed");
}

#[tokio::test(start_paused = true)]
async fn chunked_body_is_decoded_and_its_trailer_verified() {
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
        assert_s3_error(&put("AAAAAA==").await, 400, "BadDigest");
        let got = client.call(&format!("GET /photos/{target}")).await;
        assert_s3_error(&got, 404, "NoSuchKey");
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
async fn body_with_a_bad_digest_is_not_stored() {
    let client = Client::start().await;
    for (header, code) in [
        (("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg=="), "BadDigest"),
        (("x-amz-checksum-crc32", "AAAAAA=="), "BadDigest"),
        (("content-md5", "x"), "InvalidDigest"),
    ] {
        let put = client.send("PUT /photos/k", &[header], "hello").await;
        assert_s3_error(&put, 400, code);
    }
    // The signed payload hash does not match the body.
    let hash = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let put = client.send_signed("PUT /photos/k", &[], (hash, "hello")).await;
    assert_s3_error(&put, 400, "XAmzContentSHA256Mismatch");
    assert_s3_error(&client.call("GET /photos/k").await, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn exactly_one_concurrent_conditional_put_succeeds() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let if_absent = [("if-none-match", "*")];
    let contenders =
        (0..5).map(|contender| client.send("PUT /photos/lock", &if_absent, contender.to_string()));
    let (won, lost): (Vec<_>, Vec<_>) = join_all(contenders)
        .await
        .into_iter()
        .partition(|response| response.status == 200);
    assert_eq!(won.len(), 1);
    for response in &lost {
        assert_s3_error(response, 412, "PreconditionFailed");
    }
    // An object hidden by a delete marker counts as missing.
    client.call("DELETE /photos/lock").await.expect(204);
    let again = client.send("PUT /photos/lock", &if_absent, "again").await;
    let again = again.expect(200);

    let if_match = [("if-match", again.header("etag"))];
    client
        .send("PUT /photos/lock", &if_match, "mine")
        .await
        .expect(200);
    let late = client.send("PUT /photos/lock", &if_match, "late").await;
    assert_s3_error(&late, 412, "PreconditionFailed");
    let missing = client.send("PUT /photos/other", &if_match, "").await;
    assert_s3_error(&missing, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn delete_marker_hides_the_object_and_keeps_its_versions() {
    let client = Client::start().await;
    let id = |response: &TestResponse| response.header("x-amz-version-id").to_owned();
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
    assert_s3_error(&hidden, 404, "NoSuchKey");
    assert_eq!(hidden.header("x-amz-delete-marker"), "true");
    let marker_response = client.call(&format!("GET /photos/k?versionId={marker}")).await;
    assert_s3_error(&marker_response, 405, "MethodNotAllowed");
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
async fn listing_resumes_after_the_previous_page() {
    let client = Client::start().await;
    for key in ["a/1", "a/2", "b", "c%20d%2B%C3%A9", "e//f", "g"] {
        client.put(&format!("PUT /photos/{key}"), "").await;
    }
    let mut keys = Vec::new();
    let mut prefixes = Vec::new();
    let mut token = String::new();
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
    let capped = client.call("GET /photos?max-keys=5000").await;
    assert_eq!(texts(&capped, "MaxKeys"), ["1000"]);
}

#[tokio::test(start_paused = true)]
async fn delete_objects_verifies_the_body_checksum() {
    let client = Client::start().await;
    for key in ["a%26b", "c", "d"] {
        client.put(&format!("PUT /photos/{key}"), "").await;
    }
    let names = ["a&amp;b", "c", "missing"].map(|name| format!("<Object><Key>{name}</Key></Object>"));
    let list = format!("<Delete>{}</Delete>", names.concat());
    let wrong = [("x-amz-checksum-crc32", "AAAAAA==")];
    let target = "POST /photos?delete";
    assert_s3_error(&client.send(target, &wrong, list.clone()).await, 400, "BadDigest");
    let sum = STANDARD.encode(Crc32::checksum(list.as_bytes()));
    let right = [("x-amz-checksum-crc32", sum.as_str())];
    let deleted = client.send(target, &right, list).await.expect(200);
    assert_eq!(texts(&deleted, "Key"), ["a&amp;b", "c", "missing"]);
    assert!(texts(&deleted, "Code").is_empty());
    assert_eq!(texts(&client.call("GET /photos").await, "Key"), ["d"]);
}

#[tokio::test(start_paused = true)]
async fn conditional_delete_checks_size_and_modification_time() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let modified = client.call("HEAD /photos/k").await.expect(200);
    let modified = modified.header("last-modified");
    let delete_body =
        |condition: String| format!("<Delete><Object><Key>k</Key>{condition}</Object></Delete>");
    let other = delete_body("<Size>4</Size>".to_owned());
    let errors = client.send("POST /photos?delete", &[], other).await.expect(200);
    assert_eq!(texts(&errors, "Code"), ["PreconditionFailed"]);
    let size = "x-amz-if-match-size";
    let time = "x-amz-if-match-last-modified-time";
    for headers in [
        [(size, "4"), (time, modified)],
        [(size, "5"), (time, "Tue, 01 Jan 2013 00:00:00 GMT")],
    ] {
        let rejection = client.send("DELETE /photos/k", &headers, "").await;
        assert_s3_error(&rejection, 412, "PreconditionFailed");
    }
    let same = delete_body(format!(
        "<Size>5</Size><LastModifiedTime>{modified}</LastModifiedTime>"
    ));
    let deleted = client.send("POST /photos?delete", &[], same).await.expect(200);
    assert_eq!(texts(&deleted, "Key"), ["k"]);
    // Deleting a missing object succeeds, except with `If-Match`.
    let gone = client.send("DELETE /photos/k", &[(size, "4")], "").await;
    gone.expect(204);
    let gone = client.send("DELETE /photos/k", &[("if-match", HELLO)], "").await;
    assert_s3_error(&gone, 404, "NoSuchKey");
}

#[tokio::test(start_paused = true)]
async fn self_copy_replaces_metadata() {
    let client = Client::start().await;
    let color = "x-amz-meta-colour";
    client
        .send("PUT /photos/k", &[(color, "red")], "hello")
        .await
        .expect(200);
    let source = ("x-amz-copy-source", "/photos/k");
    let same = client.send("PUT /photos/k", &[source], "").await;
    assert_s3_error(&same, 400, "InvalidRequest");
    let replace = [source, ("x-amz-metadata-directive", "REPLACE"), (color, "blue")];
    let copied = client.send("PUT /photos/k", &replace, "").await.expect(200);
    assert_eq!(texts(&copied, "ETag").len(), 1);
    client.send("PUT /photos/copy", &[source], "").await.expect(200);
    for key in ["k", "copy"] {
        let got = client.call(&format!("GET /photos/{key}")).await.expect(200);
        assert_eq!((&got.body[..], got.header(color)), (&b"hello"[..], "blue"));
    }
    let other = [source, ("x-amz-copy-source-if-match", "\"x\"")];
    let other = client.send("PUT /photos/copy", &other, "").await;
    assert_s3_error(&other, 412, "PreconditionFailed");
    let missing = [("x-amz-copy-source", "photos/missing")];
    let missing = client.send("PUT /photos/copy", &missing, "").await;
    assert_s3_error(&missing, 404, "NoSuchKey");
    for header in [
        "x-amz-expected-bucket-owner",
        "x-amz-source-expected-bucket-owner",
    ] {
        for (owner, status) in [(ANONYMOUS_ID, 200), ("ada", 403)] {
            let copied = client
                .send("PUT /photos/copy", &[source, (header, owner)], "")
                .await;
            assert_eq!(copied.status, status, "{header} {owner}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn tags_can_be_set_and_deleted() {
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
async fn form_upload_stores_the_object() {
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
