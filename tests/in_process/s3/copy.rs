//! Tests of the `CopyObject` variants that S3 clients send.

use crate::harness::s3_client::{Client, assert_s3_error, texts};

const SOURCE: &str = "x-amz-copy-source";

#[tokio::test(start_paused = true)]
async fn self_copy_must_request_a_change() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let old = client.put("PUT /photos/k", "old").await;
    client.put("PUT /photos/k", "new").await;
    let copy = async |source: &str, extra: (&str, &str)| {
        let headers = [(SOURCE, source), extra];
        client.send("PUT /photos/k", &headers, "").await
    };
    let no_change = ("x-amz-metadata-directive", "COPY");
    assert_s3_error(&copy("photos/k", no_change).await, 400, "InvalidRequest");
    let unknown = copy("photos/k", ("x-amz-storage-class", "TAPE")).await;
    assert_s3_error(&unknown, 400, "InvalidStorageClass");
    for extra in [
        ("x-amz-storage-class", "STANDARD"),
        ("x-amz-checksum-algorithm", "SHA256"),
    ] {
        copy("photos/k", extra).await.expect(200);
    }
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "new");
    let old = format!("photos/k?versionId={}", old.header("x-amz-version-id"));
    copy(&old, no_change).await.expect(200);
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "old");
}

#[tokio::test(start_paused = true)]
async fn copy_computes_the_requested_checksum() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let headers = [(SOURCE, "photos/k"), ("x-amz-checksum-algorithm", "SHA256")];
    let sum = "LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=";
    for key in ["copy", "k"] {
        let copied = client.send(&format!("PUT /photos/{key}"), &headers, "").await;
        assert_eq!(texts(&copied.expect(200), "ChecksumSHA256"), [sum]);
        let checksum_mode = [("x-amz-checksum-mode", "ENABLED")];
        let head = client
            .send(&format!("HEAD /photos/{key}"), &checksum_mode, "")
            .await;
        assert_eq!(head.expect(200).header("x-amz-checksum-sha256"), sum);
    }
}

#[tokio::test(start_paused = true)]
async fn copy_source_is_form_encoded() {
    let client = Client::start().await;
    for key in ["a%20b", "a+b"] {
        client.put(&format!("PUT /photos/{key}"), key.to_owned()).await;
    }
    for (source, key) in [("a+b", "a%20b"), ("a%20b", "a%20b"), ("a%2Bb", "a+b")] {
        let source = format!("photos/{source}");
        let copied = client.send("PUT /photos/copy", &[(SOURCE, &source)], "").await;
        copied.expect(200);
        let got = client.call("GET /photos/copy").await.expect(200);
        assert_eq!(got.body, key, "{source}");
    }
}
