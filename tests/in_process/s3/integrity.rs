//! Tests that every supplied digest is verified and that malformed requests get a client error.

use std::time::SystemTime;

use atoll_auth::{ANONYMOUS_ID, ANONYMOUS_SECRET};
use atoll_core::model::cluster::FeatureLevel;
use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use futures_util::stream;
use s3s::crypto::{Checksum as _, Crc32, Sha256};

use crate::harness::TestCluster;
use crate::harness::api_client::{Headers, TestResponse};
use crate::harness::s3_client::{Client, assert_s3_error, presigned, texts};

/// CRC32 of `hello`.
const HELLO_CRC32: &str = "NhCmhg==";
/// CRC32 and MD5 of neither `hello` nor an empty body.
const WRONG_CRC32: &str = "AQIDBA==";
const WRONG_MD5: &str = "AQIDBAUGBwgJCgsMDQ4PEA==";
const UNSIGNED_CHUNKS: &str = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";

fn sha256(text: &str) -> String {
    HEXLOWER.encode(&Sha256::checksum(text.as_bytes()))
}

/// Starts an upload with one part, `hello`. Returns the completion target and the part response.
async fn upload(client: &Client, create: Headers<'_>, part: Headers<'_>) -> (String, TestResponse) {
    let created = client.send("POST /photos/k?uploads", create, "").await;
    let id = texts(&created.expect(200), "UploadId")[0].to_owned();
    let target = format!("PUT /photos/k?partNumber=1&uploadId={id}");
    let part = client.send(&target, part, "hello").await.expect(200);
    (format!("POST /photos/k?uploadId={id}"), part)
}

fn complete_body(part: &TestResponse, checksum: &str) -> String {
    let etag = part.header("etag");
    let part = format!("<PartNumber>1</PartNumber><ETag>{etag}</ETag>{checksum}");
    format!("<CompleteMultipartUpload><Part>{part}</Part></CompleteMultipartUpload>")
}

#[tokio::test(start_paused = true)]
async fn a_modified_xml_body_is_rejected_by_every_operation() {
    let client = Client::start().await;
    let (complete, _) = upload(&client, &[], &[]).await;
    let subresources = "acl cors lifecycle ownershipControls policy publicAccessBlock tagging versioning";
    let targets = subresources.split(' ').map(|name| format!("PUT /photos?{name}="));
    let others = [
        "PUT /music",
        "PUT /photos/k?acl=",
        "PUT /photos/k?tagging=",
        "POST /photos?delete=",
        &complete,
    ];
    let signed = sha256("<Signed/>");
    for target in targets.chain(others.map(str::to_owned)) {
        for body in ["<Forged/>", ""] {
            let response = client.send_signed(&target, &[], (&signed, body)).await;
            assert_s3_error(&response, 400, "XAmzContentSHA256Mismatch");
            let response = client.send(&target, &[("content-md5", WRONG_MD5)], body).await;
            assert_s3_error(&response, 400, "BadDigest");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_xml_body_in_chunks_is_decoded_and_verified() {
    let client = Client::start().await;
    let document = "<Tagging><TagSet><Tag><Key>a</Key><Value>1</Value></Tag></TagSet></Tagging>";
    let length = document.len().to_string();
    let headers = [
        ("x-amz-decoded-content-length", length.as_str()),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
    ];
    let put = async |hash: &str, sum: &str| {
        let size = document.len();
        let body = format!("{size:x}\r\n{document}\r\n0\r\nx-amz-checksum-crc32:{sum}\r\n\r\n");
        client
            .send_signed("PUT /photos?tagging=", &headers, (hash, body))
            .await
    };
    let sum = STANDARD.encode(Crc32::checksum(document.as_bytes()));
    let unsigned = put("STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER", &sum).await;
    assert_s3_error(&unsigned, 403, "SignatureDoesNotMatch");
    assert_s3_error(&put(UNSIGNED_CHUNKS, WRONG_CRC32).await, 400, "BadDigest");
    let accepted = put(UNSIGNED_CHUNKS, &sum).await;
    assert!(accepted.status.is_success(), "{accepted:?}");
    assert_eq!(texts(&client.call("GET /photos?tagging").await, "Value"), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn no_digest_of_an_object_is_ignored() {
    let client = Client::start().await;
    let chunks = format!("5\r\nhello\r\n0\r\nx-amz-checksum-crc32:{WRONG_CRC32}\r\n\r\n");
    let hash = sha256("other");
    let length = ("x-amz-decoded-content-length", "5");
    let twice = [HELLO_CRC32, WRONG_CRC32].map(|sum| ("x-amz-checksum-crc32", sum));
    let mixed_case = ("x-amz-trailer", "X-Amz-Checksum-Crc32");
    let unknown = ("x-amz-trailer", "x-amz-checksum-sha384");
    let mut accepted = Vec::new();
    for (headers, body, code) in [
        (
            &[("x-amz-content-sha256", &*hash)][..],
            "hello",
            "XAmzContentSHA256Mismatch",
        ),
        (&[("x-amz-checksum-sha384", "AAAA")], "hello", "InvalidRequest"),
        (&twice, "hello", "InvalidRequest"),
        (&[length], &chunks, "MalformedTrailerError"),
        (&[length, mixed_case], &chunks, "BadDigest"),
        (&[length, unknown], "5\r\nhello\r\n0\r\n\r\n", "InvalidRequest"),
    ] {
        let response = client.send("PUT /photos/k", headers, body.to_owned()).await;
        if texts(&response, "Code") != [code] {
            accepted.push(format!("{headers:?}: {response:?}"));
        }
    }
    assert_eq!(accepted, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_checksum_in_a_presigned_url_is_verified() {
    let client = Client::start().await;
    let target = format!(
        "PUT /photos/k?x-amz-checksum-crc32={}",
        HELLO_CRC32.replace('=', "%3D")
    );
    let target = presigned((ANONYMOUS_ID, ANONYMOUS_SECRET), &target, SystemTime::now(), 3600);
    assert_s3_error(&client.send(&target, &[], "other").await, 400, "BadDigest");
    client.put(&target, "hello").await;
}

#[tokio::test(start_paused = true)]
async fn a_truncated_body_is_reported_as_incomplete() {
    let client = Client::start().await;
    let headers = [
        ("x-amz-decoded-content-length", "5"),
        ("x-amz-trailer", "x-amz-checksum-crc32"),
    ];
    for body in ["5\r\nhel", "5\r\nhello\r\n"] {
        let put = client.send_signed("PUT /photos/k", &headers, (UNSIGNED_CHUNKS, body));
        assert_s3_error(&put.await, 400, "IncompleteBody");
    }
    for target in ["PUT /photos/k", "PUT /photos?tagging"] {
        let pieces = [Ok(Bytes::from("<a")), Err(std::io::Error::other("reset"))];
        let body = Body::from_stream(stream::iter(pieces));
        assert_s3_error(&client.send(target, &[], body).await, 400, "IncompleteBody");
    }
}

#[tokio::test(start_paused = true)]
async fn a_composite_checksum_is_accepted_with_and_without_the_part_count() {
    let client = Client::start().await;
    let part_checksum = Sha256::checksum(b"hello");
    let composite = STANDARD.encode(Sha256::checksum(&part_checksum));
    let part_checksum = format!(
        "<ChecksumSHA256>{}</ChecksumSHA256>",
        STANDARD.encode(part_checksum)
    );
    for (suffix, status) in [("", 200), ("-1", 200), ("-2", 400)] {
        let (target, part) = upload(&client, &[("x-amz-checksum-algorithm", "SHA256")], &[]).await;
        let sum = format!("{composite}{suffix}");
        let headers = [("x-amz-checksum-sha256", sum.as_str())];
        let completed = client.send(&target, &headers, complete_body(&part, &part_checksum));
        assert_eq!(completed.await.status, status, "{suffix}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_checksum_in_a_completion_is_verified() {
    let client = Client::start().await;
    let full_crc32 = [
        ("x-amz-checksum-algorithm", "CRC32"),
        ("x-amz-checksum-type", "FULL_OBJECT"),
    ];
    let (target, part) = upload(&client, &full_crc32, &[]).await;
    let body = complete_body(&part, "");
    let right = ("x-amz-checksum-crc32", HELLO_CRC32);
    for headers in [
        &[("x-amz-checksum-crc32c", HELLO_CRC32)][..],
        &[right, ("x-amz-checksum-crc32c", WRONG_CRC32)],
        &[right, ("x-amz-checksum-type", "COMPOSITE")],
    ] {
        assert_s3_error(
            &client.send(&target, headers, body.clone()).await,
            400,
            "BadDigest",
        );
    }
    client.send(&target, &[right], body.clone()).await.expect(200);
    let retry = client.send(&target, &[("x-amz-checksum-crc32", WRONG_CRC32)], body);
    assert_s3_error(&retry.await, 400, "BadDigest");
}

#[tokio::test(start_paused = true)]
async fn a_part_keeps_the_checksum_that_the_client_sent() {
    let client = Client::start().await;
    let (target, part) = upload(&client, &[], &[("x-amz-checksum-crc32", HELLO_CRC32)]).await;
    assert_eq!(part.header("x-amz-checksum-crc32"), HELLO_CRC32);
    let body = |sum: &str| complete_body(&part, &format!("<ChecksumCRC32>{sum}</ChecksumCRC32>"));
    assert_s3_error(
        &client.send(&target, &[], body(WRONG_CRC32)).await,
        400,
        "InvalidPart",
    );
    client.put(&target, body(HELLO_CRC32)).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_subresource_does_not_overwrite_or_delete_its_parent() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    client.put("PUT /music", "").await;
    for (target, status) in [
        ("PUT /photos/k?uploadId=a", 400),
        ("PUT /photos/k?partNumber=1", 400),
        ("PUT /photos/k?renameObject", 501),
        ("PUT /photos/k?encryption", 501),
        ("DELETE /photos/k?acl", 501),
        ("DELETE /music?metadataConfiguration", 501),
        ("DELETE /music?versioning", 501),
        ("PUT /music?abac", 501),
    ] {
        assert_eq!(client.call(target).await.status, status, "{target}");
    }
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "hello");
    client.call("HEAD /music").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn a_location_that_cannot_be_returned_in_a_header_is_rejected() {
    let client = Client::start().await;
    let body = "<CreateBucketConfiguration><LocationConstraint>a\nb</LocationConstraint></CreateBucketConfiguration>";
    let created = client.send("PUT /music", &[], body).await;
    assert_s3_error(&created, 400, "InvalidLocationConstraint");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multipart_uploads_use_only_the_algorithms_of_1_0_until_finalization() {
    let builder = TestCluster::single_node().ports(|_, mut ports| {
        ports.supported_level = FeatureLevel::OLDEST;
        ports
    });
    let cluster = builder.start().await;
    cluster[0].s3("PUT /photos", &[], "").await.expect(200);
    for (algorithm, status) in [("SHA256", 200), ("SHA512", 400), ("MD5", 400), ("XXHASH3", 400)] {
        let headers = [("x-amz-checksum-algorithm", algorithm)];
        let created = cluster[0].s3("POST /photos/k?uploads", &headers, "").await;
        created.expect(status);
    }
    cluster.stop().await;
}
