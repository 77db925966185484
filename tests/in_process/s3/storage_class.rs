//! Tests of storage classes, transitions and restores through the S3 API.

use std::time::Duration;

use atoll_core::model::time::WallTime;

use crate::harness::objects::expire_all;
use crate::harness::s3_client::{Client, assert_s3_error, texts};

const CLASS: &str = "x-amz-storage-class";
const RESTORE: &str = "x-amz-restore";

fn days(count: i32) -> String {
    format!("<RestoreRequest><Days>{count}</Days></RestoreRequest>")
}

#[tokio::test(start_paused = true)]
async fn archived_object_is_readable_only_while_it_is_restored() {
    let client = Client::start().await;
    client
        .send("PUT /photos/k", &[(CLASS, "GLACIER")], "cold")
        .await
        .expect(200);
    client
        .send("PUT /photos/empty", &[(CLASS, "DEEP_ARCHIVE")], "")
        .await
        .expect(200);
    let copy = async || {
        client
            .send("PUT /photos/copy", &[("x-amz-copy-source", "photos/k")], "")
            .await
    };
    for response in [
        client.call("GET /photos/k").await,
        client.call("GET /photos/empty").await,
        copy().await,
    ] {
        assert_s3_error(&response, 403, "InvalidObjectState");
    }
    let head = client.call("HEAD /photos/k").await.expect(200);
    assert_eq!((head.header(CLASS), head.headers.get(RESTORE)), ("GLACIER", None));

    let restore = async |key: &str, body: String| {
        client
            .send(&format!("POST /photos/{key}?restore"), &[], body)
            .await
    };
    assert_s3_error(&restore("k", days(0)).await, 400, "InvalidArgument");
    assert_s3_error(
        &restore("k", "<RestoreRequest/>".to_owned()).await,
        400,
        "MalformedXML",
    );
    assert_s3_error(&restore("absent", days(1)).await, 404, "NoSuchKey");
    restore("k", days(9)).await.expect(202);
    restore("k", days(2)).await.expect(200);
    let restored = client.call("GET /photos/k").await.expect(200);
    let expected = "ongoing-request=\"false\", expiry-date=\"Wed, 18 Jun 2025 00:00:00 GMT\"";
    assert_eq!(
        (restored.header(RESTORE), restored.header(CLASS)),
        (expected, "GLACIER")
    );
    let attributes = [("x-amz-optional-object-attributes", "RestoreStatus")];
    let listing = client.send("GET /photos?list-type=2", &attributes, "").await;
    assert_eq!(texts(&listing, "RestoreExpiryDate"), ["2025-06-18T00:00:00.000Z"]);

    copy().await.expect(200);
    let copied = client.call("GET /photos/copy").await.expect(200);
    assert_eq!(
        (copied.headers.get(CLASS), copied.headers.get(RESTORE)),
        (None, None)
    );
    assert_s3_error(&restore("copy", days(1)).await, 403, "InvalidObjectState");
    client
        .send("PUT /photos/k", &[(CLASS, "GLACIER")], "new")
        .await
        .expect(200);
    assert_s3_error(&client.call("GET /photos/k").await, 403, "InvalidObjectState");
}

#[tokio::test(start_paused = true)]
async fn multipart_upload_keeps_its_class() {
    let client = Client::start().await;
    let created = client
        .send("POST /photos/k?uploads", &[(CLASS, "STANDARD_IA")], "")
        .await;
    let upload = format!("/photos/k?uploadId={}", texts(&created, "UploadId")[0]);
    let part = client.put(&format!("PUT {upload}&partNumber=1"), "part").await;
    for target in [format!("GET {upload}"), "GET /photos?uploads".to_owned()] {
        assert_eq!(
            texts(&client.call(&target).await, "StorageClass"),
            ["STANDARD_IA"]
        );
    }
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part></CompleteMultipartUpload>",
        part.header("etag")
    );
    client
        .send(&format!("POST {upload}"), &[], parts)
        .await
        .expect(200);
    assert_eq!(client.call("HEAD /photos/k").await.header(CLASS), "STANDARD_IA");
}

#[tokio::test(start_paused = true)]
async fn transitions_change_only_the_class_of_versions() {
    let client = Client::start().await;
    client.put("PUT /photos/k", "null").await;
    client.set_versioning("Enabled").await;
    for (key, tags) in [("k", "t=1"), ("k", "t=1"), ("untagged", "")] {
        client
            .send(&format!("PUT /photos/{key}"), &[("x-amz-tagging", tags)], "v")
            .await
            .expect(200);
    }
    let rules = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><And><Tag><Key>t</Key><Value>1</Value></Tag>\
        <ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></And></Filter>\
        <Transition><Days>30</Days><StorageClass>STANDARD_IA</StorageClass></Transition></Rule>\
        <Rule><Status>Enabled</Status><Filter><ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></Filter><NoncurrentVersionTransition>\
        <NoncurrentDays>60</NoncurrentDays><StorageClass>GLACIER</StorageClass></NoncurrentVersionTransition></Rule>\
        </LifecycleConfiguration>";
    client.send("PUT /photos?lifecycle", &[], rules).await.expect(200);
    let before = client.call("GET /photos?versions").await;
    for (day, expected) in [
        (29, ["STANDARD"; 4]),
        (32, ["STANDARD_IA", "STANDARD", "STANDARD", "STANDARD"]),
        (62, ["STANDARD_IA", "GLACIER", "GLACIER", "STANDARD"]),
    ] {
        expire_all(
            &client.0,
            WallTime::from_millis(1_750_000_000_000).plus(Duration::from_secs(day * 86_400)),
        )
        .await;
        let after = client.call("GET /photos?versions").await;
        assert_eq!(texts(&after, "StorageClass"), expected, "day {day}");
        for element in ["VersionId", "IsLatest", "ETag", "LastModified"] {
            assert_eq!(texts(&after, element), texts(&before, element));
        }
    }
    assert_eq!(
        texts(&client.call("GET /photos").await, "StorageClass"),
        ["STANDARD_IA", "STANDARD"]
    );
}
