//! Tests of the `CopyObject` variants that S3 clients send.

use crate::api::s3::client_test::{Client, refused, texts};

const SOURCE: &str = "x-amz-copy-source";

#[tokio::test(start_paused = true)]
async fn a_copy_onto_itself_is_taken_if_it_asks_for_anything() {
    let client = Client::start().await;
    client.set_versioning("Enabled").await;
    let old = client.put("PUT /photos/k", "old").await;
    client.put("PUT /photos/k", "new").await;
    let copy = async |source: &str, more: (&str, &str)| {
        let headers = [(SOURCE, source), more];
        client.send("PUT /photos/k", &headers, "").await
    };
    let nothing = ("x-amz-metadata-directive", "COPY");
    refused(&copy("photos/k", nothing).await, 400, "InvalidRequest");
    let archived = copy("photos/k", ("x-amz-storage-class", "GLACIER")).await;
    refused(&archived, 501, "NotImplemented");
    for more in [
        ("x-amz-storage-class", "STANDARD"),
        ("x-amz-checksum-algorithm", "SHA256"),
    ] {
        copy("photos/k", more).await.expect(200);
    }
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "new");
    let old = format!("photos/k?versionId={}", old.header("x-amz-version-id"));
    copy(&old, nothing).await.expect(200);
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "old");
}

#[tokio::test(start_paused = true)]
async fn a_copy_gets_the_checksum_that_is_wanted() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "hello").await;
    let wanted = [(SOURCE, "photos/k"), ("x-amz-checksum-algorithm", "SHA256")];
    let sum = "LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=";
    for key in ["copy", "k"] {
        let copied = client.send(&format!("PUT /photos/{key}"), &wanted, "").await;
        assert_eq!(texts(&copied.expect(200), "ChecksumSHA256"), [sum]);
        let wants_sums = [("x-amz-checksum-mode", "ENABLED")];
        let head = client.send(&format!("HEAD /photos/{key}"), &wants_sums, "").await;
        assert_eq!(head.expect(200).header("x-amz-checksum-sha256"), sum);
    }
}

#[tokio::test(start_paused = true)]
async fn the_source_of_a_copy_is_encoded_as_forms_are() {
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
