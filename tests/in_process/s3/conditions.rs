//! Tests of conditional and range requests against RFC 9110, sections 13 and 14.

use crate::harness::api_client::Headers;
use crate::harness::s3_client::{Client, UNSIGNED, assert_s3_error, texts};

/// Entity tag of `hello`.
const ETAG: &str = "\"5d41402abc4b2a76b9719d911017c592\"";
const WEAK: &str = "W/\"5d41402abc4b2a76b9719d911017c592\"";
const LIST: &str = "\"a\", \"5d41402abc4b2a76b9719d911017c592\"";
const OTHER: &str = "\"a\", \"b\"";
const PAST: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
const FUTURE: &str = "Sat, 06 Nov 2060 08:49:37 GMT";

const MATCH: &str = "if-match";
const NONE_MATCH: &str = "if-none-match";
const MODIFIED: &str = "if-modified-since";
const UNMODIFIED: &str = "if-unmodified-since";

/// Conditions on the object `hello` and the status of a GET with them.
const READS: &[(Headers<'_>, u16)] = &[
    (&[(MODIFIED, "0")], 200),
    (&[(UNMODIFIED, "yesterday")], 200),
    (&[(MODIFIED, FUTURE), (MODIFIED, FUTURE)], 200),
    (&[(MODIFIED, "Sunday, 06-Nov-94 08:49:37 GMT")], 200),
    (&[(MODIFIED, "Saturday, 06-Nov-60 08:49:37 GMT")], 304),
    (&[(MODIFIED, "Sat Nov  6 08:49:37 2060")], 304),
    (&[(UNMODIFIED, "Sunday, 06-Nov-94 08:49:37 GMT")], 412),
    (&[(UNMODIFIED, "Sun Nov  6 08:49:37 1994")], 412),
    (&[(MATCH, LIST)], 200),
    (&[(MATCH, "\"a\""), (MATCH, ETAG)], 200),
    (&[(MATCH, "5d41402abc4b2a76b9719d911017c592")], 200),
    (&[(MATCH, "\"a,*,b\"")], 412),
    (&[(MATCH, OTHER)], 412),
    (&[(MATCH, WEAK)], 412),
    (&[(MATCH, "not a tag")], 412),
    (&[(NONE_MATCH, LIST)], 304),
    (&[(NONE_MATCH, WEAK)], 304),
    (&[(NONE_MATCH, "*")], 304),
    (&[(NONE_MATCH, OTHER)], 200),
    (&[(NONE_MATCH, "not a tag")], 200),
    (&[(MATCH, ETAG), (UNMODIFIED, PAST)], 200),
    (&[(NONE_MATCH, OTHER), (MODIFIED, FUTURE)], 200),
    (&[(NONE_MATCH, ETAG), (UNMODIFIED, PAST)], 412),
];

#[tokio::test(start_paused = true)]
async fn read_conditions_follow_rfc_9110() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    for (headers, status) in READS {
        for target in ["GET /photos/k", "HEAD /photos/k"] {
            let response = client.send(target, headers, "").await;
            assert_eq!(response.status, *status, "{target} {headers:?}");
        }
    }
    let signed = client.send_signed("GET /photos/k", &[(MODIFIED, "0")], (UNSIGNED, ""));
    signed.await.expect(200);
    let attributes = [("x-amz-object-attributes", "ETag"), (MATCH, OTHER)];
    let attributes = client.send("GET /photos/k?attributes", &attributes, "").await;
    assert_s3_error(&attributes, 412, "PreconditionFailed");
}

#[tokio::test(start_paused = true)]
async fn copy_source_conditions_follow_the_same_rules() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let created = client.put("POST /photos/copy?uploads", "").await;
    let part = format!(
        "PUT /photos/copy?partNumber=1&uploadId={}",
        texts(&created, "UploadId")[0]
    );
    for (conditions, status) in READS {
        let names: Vec<String> = conditions
            .iter()
            .map(|(name, _)| format!("x-amz-copy-source-{name}"))
            .collect();
        let mut headers = vec![("x-amz-copy-source", "photos/k")];
        headers.extend(
            names
                .iter()
                .zip(*conditions)
                .map(|(name, (_, value))| (name.as_str(), *value)),
        );
        let expected = if *status == 200 { 200 } else { 412 };
        for target in ["PUT /photos/copy", &part] {
            let response = client.send(target, &headers, "").await;
            assert_eq!(response.status, expected, "{target} {headers:?}");
        }
    }
}

/// Conditions on the object `hello` and whether a write with them succeeds.
const WRITES: &[(Headers<'_>, bool)] = &[
    (&[(UNMODIFIED, PAST)], false),
    (&[(UNMODIFIED, "Sunday, 06-Nov-94 08:49:37 GMT")], false),
    (&[(UNMODIFIED, FUTURE)], true),
    (&[(UNMODIFIED, "0")], true),
    (&[(MODIFIED, FUTURE)], true),
    (&[(MATCH, LIST)], true),
    (&[(MATCH, WEAK)], false),
    (&[(MATCH, ETAG), (UNMODIFIED, PAST)], true),
    (&[(NONE_MATCH, "*")], false),
    (&[(NONE_MATCH, "\"*\"")], false),
    (&[(NONE_MATCH, LIST)], false),
    (&[(NONE_MATCH, OTHER)], true),
    (&[(NONE_MATCH, ETAG), (UNMODIFIED, FUTURE)], false),
    (&[(MATCH, ETAG), (NONE_MATCH, OTHER)], true),
    (&[(MATCH, "*"), (NONE_MATCH, OTHER)], true),
    (&[(MATCH, "*"), (NONE_MATCH, LIST)], false),
    (&[(MATCH, ETAG), (NONE_MATCH, "*")], false),
];

#[tokio::test(start_paused = true)]
async fn write_conditions_follow_rfc_9110() {
    let client = Client::start().await;
    client.put("PUT /photos/source", "new").await;
    for (conditions, succeeds) in WRITES {
        let created = client.put("POST /photos/k?uploads", "").await;
        let upload = format!("/photos/k?uploadId={}", texts(&created, "UploadId")[0]);
        client.put(&format!("PUT {upload}&partNumber=1"), "new").await;
        let parts =
            "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber></Part></CompleteMultipartUpload>";
        for (target, extra, body) in [
            ("PUT /photos/k", &[][..], "new"),
            ("PUT /photos/k", &[("x-amz-copy-source", "photos/source")], ""),
            ("DELETE /photos/k", &[], ""),
            (&format!("POST {upload}"), &[], parts),
        ] {
            client.put("PUT /photos/k", "hello").await;
            let response = client.send(target, &[*conditions, extra].concat(), body).await;
            let is_changed = client.call("GET /photos/k").await.body != "hello";
            assert_eq!(is_changed, *succeeds, "{conditions:?} {response:?}");
            assert_eq!(response.status == 412, !succeeds, "{conditions:?} {response:?}");
        }
    }
    // A missing object has no modification date to compare.
    let created = client.send("PUT /photos/missing", &[(UNMODIFIED, PAST)], "");
    created.await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn not_modified_carries_the_caching_headers() {
    let client = Client::start().await;
    let caching = [("cache-control", "max-age=60"), ("expires", FUTURE)];
    client.send("PUT /photos/k", &caching, "hello").await.expect(200);
    let response = client.send("GET /photos/k", &[(NONE_MATCH, ETAG)], "").await;
    let response = response.expect(304);
    for (name, value) in caching {
        assert_eq!(response.header(name), value);
    }
    assert_eq!(response.header("content-type"), "");
}

#[tokio::test(start_paused = true)]
async fn unsupported_ranges_are_ignored() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    for (range, if_range, body) in [
        ("bytes=0-0,2-2", ETAG, "hello"),
        ("bytes=3-1", ETAG, "hello"),
        ("lines=1-2", ETAG, "hello"),
        ("bytes=+1-2", ETAG, "hello"),
        ("Bytes=1-2", ETAG, "el"),
        ("bytes=3-99999999999999999999999", ETAG, "lo"),
        ("bytes=1-2", WEAK, "hello"),
        ("bytes=1-2", "*", "hello"),
        ("bytes=1-2", "\"\u{e9}\"", "hello"),
        ("bytes=9-", PAST, "hello"),
    ] {
        let headers = [("range", range), ("if-range", if_range)];
        let response = client.send("GET /photos/k", &headers, "").await;
        let status = if body == "hello" { 200 } else { 206 };
        assert_eq!(response.expect(status).body, body, "{headers:?}");
    }
}
