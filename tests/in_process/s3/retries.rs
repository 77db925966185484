//! Tests of SDK retries that arrive after another client has changed the data.

use std::sync::Arc;

use atoll_api::internals::region_of_host;
use atoll_core::model::ids::{Key, Namespace, RegionId, SubKey};
use atoll_core::model::objects::object::version_from_id;
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};

use crate::harness::api_client::{Headers, TestResponse};
use crate::harness::s3_client::{Client, texts};

const VERSION: &str = "x-amz-version-id";

/// Sends an attempt of the SDK call that `target` identifies, and expects a success.
async fn attempt(client: &Client, number: u32, target: &str, extra: Headers<'_>, body: &str) -> TestResponse {
    let request = format!("attempt={number}");
    let mut headers = vec![
        ("amz-sdk-invocation-id", target),
        ("amz-sdk-request", request.as_str()),
    ];
    headers.extend_from_slice(extra);
    let response = client.send(target, &headers, body.to_owned()).await;
    assert!(response.status.is_success(), "{response:?}");
    response
}

async fn start() -> Client {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    attempt(&client, 1, "PUT /photos/k", &[], "first").await;
    client
}

fn tagging(value: &str) -> String {
    format!("<Tagging><TagSet><Tag><Key>k</Key><Value>{value}</Value></Tag></TagSet></Tagging>")
}

#[tokio::test(start_paused = true)]
async fn retry_reports_the_version_of_the_first_attempt_after_versioning_changed() {
    let client = Client::start().await;
    for (key, status) in [("a", "Enabled"), ("b", "Suspended"), ("c", "Enabled")] {
        let mut calls = Vec::new();
        for method in ["PUT", "DELETE"] {
            let target = format!("{method} /photos/{key}");
            calls.push((attempt(&client, 1, &target, &[], "").await, target));
        }
        client.set_versioning(status).await;
        for (first, target) in calls {
            let retried = attempt(&client, 2, &target, &[], "").await;
            for name in [VERSION, "x-amz-delete-marker"] {
                assert_eq!(retried.headers.get(name), first.headers.get(name), "{target}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_removes_a_version_that_the_first_attempt_did_not_find() {
    let client = start().await;
    let put = client.put("PUT /photos/k", "second").await;
    let id = SubKey::new(put.header(VERSION)).unwrap();
    let path = format!("/photos/k?versionId={id}");
    client.call(&format!("DELETE {path}")).await.expect(204);
    attempt(&client, 1, &format!("DELETE {path}"), &[], "").await;
    let arrival = Operation::RestoreObject {
        hlc: version_from_id(&id).unwrap().hlc,
        id,
        version: Arc::default(),
    };
    let photos: Namespace = "photos".parse().unwrap();
    let write = WriteRequest::new(
        photos.clone(),
        Key::new("k").unwrap(),
        Precondition::None,
        arrival,
    );
    let request = Request::new(photos, Action::Write(Transaction::single(write)));
    client.0.executor().execute_direct(&request).await.unwrap();
    attempt(&client, 2, &format!("DELETE {path}"), &[], "").await;
    client.call(&format!("GET {path}")).await.expect(404);
}

#[tokio::test(start_paused = true)]
async fn retried_creation_does_not_revive_a_deleted_bucket() {
    let client = start().await;
    attempt(&client, 1, "PUT /videos", &[], "").await;
    client.call("DELETE /videos").await.expect(204);
    attempt(&client, 2, "PUT /videos", &[], "").await;
    client.call("HEAD /videos").await.expect(404);
}

#[tokio::test(start_paused = true)]
async fn retry_returns_the_original_response_after_the_bucket_was_deleted() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let mut calls = Vec::new();
    let mut send = async |target: &str, body: &str| {
        let first = attempt(&client, 1, target, &[], body).await;
        let version = first.header(VERSION).to_owned();
        calls.push((target.to_owned(), body.to_owned(), first));
        version
    };
    let object = send("PUT /photos/k", "data").await;
    send("PUT /photos/k?tagging", &tagging("a")).await;
    let marker = send("DELETE /photos/k", "").await;
    send(&format!("DELETE /photos/k?versionId={marker}"), "").await;
    let list = format!("<Delete><Object><Key>k</Key><VersionId>{object}</VersionId></Object></Delete>");
    send("POST /photos?delete", &list).await;
    send("POST /photos/k?uploads", "").await;
    send("PUT /photos?tagging", &tagging("a")).await;
    send("DELETE /photos?tagging", "").await;
    client.call("DELETE /photos").await.expect(204);
    for (target, body, first) in calls {
        let retried = attempt(&client, 2, &target, &[], &body).await;
        assert_eq!(retried.status, first.status, "{target}");
        assert_eq!(retried.body, first.body, "{target}");
        for name in [VERSION, "etag", "x-amz-delete-marker"] {
            assert_eq!(retried.headers.get(name), first.headers.get(name), "{target}");
        }
        let unapplied = [
            ("amz-sdk-invocation-id", "other"),
            ("amz-sdk-request", "attempt=2"),
        ];
        client.send(&target, &unapplied, body).await.expect(404);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_undo_later_settings() {
    let client = start().await;
    let versioning =
        |status| format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>");
    for (path, first, later) in [
        ("/photos/k?tagging", tagging("a"), tagging("b")),
        ("/photos?tagging", tagging("a"), tagging("b")),
        (
            "/photos?versioning",
            versioning("Suspended"),
            versioning("Enabled"),
        ),
    ] {
        let put = format!("PUT {path}");
        let get = format!("GET {path}");
        attempt(&client, 1, &put, &[], &first).await;
        assert!(client.send(&put, &[], later).await.status.is_success());
        let expected = client.call(&get).await.expect(200);
        attempt(&client, 2, &put, &[], &first).await;
        assert_eq!(client.call(&get).await.body, expected.body);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_returns_the_original_response_after_its_source_changed() {
    let source = [("x-amz-copy-source", "photos/k")];
    for (target, headers, body) in [
        ("PUT /photos/k?tagging", &source[..0], tagging("a")),
        ("PUT /photos/copy", &source[..], String::new()),
    ] {
        let client = start().await;
        let first = attempt(&client, 1, target, headers, &body).await;
        for (change, data) in [("PUT /photos/k", "second"), ("DELETE /photos/k", "")] {
            assert!(client.send(change, &[], data).await.status.is_success());
            let retried = attempt(&client, 2, target, headers, &body).await;
            assert_eq!(
                retried.header(VERSION),
                first.header(VERSION),
                "{target}, {change}"
            );
            assert_eq!(retried.body, first.body, "{target}, {change}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replayed_multipart_requests_include_checksums() {
    const SUM: &str = "ChecksumCRC64NVME";
    let client = start().await;
    let algorithm = [("x-amz-checksum-algorithm", "CRC64NVME")];
    let created = client.send("POST /photos/large?uploads", &algorithm, "").await;
    let upload = format!("/photos/large?uploadId={}", texts(&created, "UploadId")[0]);
    let source = [("x-amz-copy-source", "photos/k")];
    let copy = format!("PUT {upload}&partNumber=1");
    let part = attempt(&client, 1, &copy, &source, "").await;
    let sum = texts(&part, SUM)[0];
    client.call("DELETE /photos/k").await.expect(204);
    assert_eq!(texts(&attempt(&client, 2, &copy, &source, "").await, SUM), [sum]);

    let etag = texts(&part, "ETag")[0];
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    for number in [1, 2] {
        let completed = attempt(&client, number, &format!("POST {upload}"), &[], &parts).await;
        assert_eq!(texts(&completed, SUM), [sum]);
        client.put("PUT /photos/large", "newer").await;
    }
}

#[tokio::test(start_paused = true)]
async fn retry_does_not_delete_a_recreated_bucket() {
    let client = start().await;
    client.call("PUT /other").await.expect(200);
    attempt(&client, 1, "DELETE /other", &[], "").await;
    client.call("HEAD /other").await.expect(404);
    client.call("PUT /other").await.expect(200);
    attempt(&client, 2, "DELETE /other", &[], "").await;
    client.call("HEAD /other").await.expect(200);
}

#[test]
fn only_an_unshared_endpoint_identifies_a_region() {
    let us: RegionId = "us".parse().unwrap();
    let eu: RegionId = "eu".parse().unwrap();
    let urls = [(us, "a:9"), (us, "shared:9"), (eu, "shared:9")]
        .map(|(region, host)| (region, format!("https://{host}")));
    for (host, region) in [("a:9", Some(us)), ("shared:9", None), ("global:9", None)] {
        assert_eq!(region_of_host(&urls, host), region, "{host}");
    }
}
