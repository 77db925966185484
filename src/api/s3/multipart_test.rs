//! Tests of S3 multipart uploads.

use bytes::Bytes;

use crate::api::s3::client_test::{Client, refused, texts};
use crate::model::limits;

/// An in-progress multipart upload of `photos/k`.
struct Upload {
    client: Client,
    id: String,
}

impl Upload {
    async fn begin() -> Self {
        Self::begin_with(Client::start().await, "CRC64NVME").await
    }

    async fn begin_with(client: Client, algorithm: &str) -> Self {
        let headers = [("content-type", "a/b"), ("x-amz-checksum-algorithm", algorithm)];
        let begun = client.send("POST /photos/k?uploads", &headers, "").await;
        let id = texts(&begun.expect(200), "UploadId")[0].to_owned();
        Self { client, id }
    }

    /// Returns the request target for this upload, with `more` appended to the query.
    fn target(&self, method: &str, more: &str) -> String {
        format!("{method} /photos/k?uploadId={}{more}", self.id)
    }

    /// Uploads a part and returns its entity tag.
    async fn part(&self, number: u32, bytes: Bytes) -> String {
        let target = self.target("PUT", &format!("&partNumber={number}"));
        let sent = self.client.put(&target, bytes).await;
        sent.header("etag").to_owned()
    }
}

fn list(parts: &[(u32, &str)]) -> String {
    let parts = parts
        .iter()
        .map(|(number, etag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
    format!(
        "<CompleteMultipartUpload>{}</CompleteMultipartUpload>",
        parts.collect::<String>()
    )
}

fn large() -> Bytes {
    vec![b'x'; usize::try_from(limits::UPLOAD_PART_BYTES_MIN).unwrap()].into()
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_completed_once_and_the_answer_can_be_asked_for_again() {
    let upload = Upload::begin().await;
    let client = &upload.client;
    let first = upload.part(1, large()).await;
    let last = upload.part(7, "end".into()).await;
    let parts = client.call(&upload.target("GET", "")).await.expect(200);
    assert_eq!(texts(&parts, "PartNumber"), ["1", "7"]);
    let uploads = client.call("GET /photos?uploads").await.expect(200);
    assert_eq!(texts(&uploads, "UploadId"), [upload.id.as_str()]);
    assert_eq!(
        [&parts, &uploads].map(|page| texts(page, "Initiator").len()),
        [1, 1]
    );
    refused(&client.call("GET /photos/k").await, 404, "NoSuchKey");

    client.set_versioning("Suspended").await;
    let (target, list) = (upload.target("POST", ""), list(&[(1, &first), (7, &last)]));
    let done = client.send(&target, &[], list.clone()).await.expect(200);
    let etag = texts(&done, "ETag")[0].to_owned();
    assert!(etag.contains("-2"), "{etag}");
    assert_eq!(texts(&done, "ChecksumType"), ["FULL_OBJECT"]);
    // Clients retry after a connection failure.
    let again = client.send(&target, &[], list).await.expect(200);
    assert_eq!(texts(&again, "ETag"), [etag.as_str()]);
    let ids = [&done, &again].map(|answer| answer.header("x-amz-version-id"));
    assert_eq!(ids, [""; 2], "versioning is suspended");

    let wants_sums = [("x-amz-checksum-mode", "ENABLED")];
    let head = client.send("HEAD /photos/k", &wants_sums, "").await.expect(200);
    let size = limits::UPLOAD_PART_BYTES_MIN + 3;
    assert_eq!(head.header("content-length"), size.to_string());
    assert_eq!(head.header("content-type"), "a/b");
    assert_eq!(
        head.header("x-amz-upload-id"),
        "",
        "the upload ID is internal metadata"
    );
    let sum = head.header("x-amz-checksum-crc64nvme");
    assert_eq!(texts(&done, "ChecksumCRC64NVME"), [sum]);
    let part = client.call("GET /photos/k?partNumber=2").await.expect(206);
    assert_eq!(
        (&part.body[..], part.header("x-amz-mp-parts-count")),
        (&b"end"[..], "2")
    );
    let sums = texts(&parts, "ChecksumCRC64NVME");
    let part = client.send("GET /photos/k?partNumber=2", &wants_sums, "").await;
    assert_eq!(part.header("x-amz-checksum-crc64nvme"), sums[1]);
    let wants_parts = [("x-amz-object-attributes", "ObjectParts")];
    let told = client.send("GET /photos/k?attributes", &wants_parts, "").await;
    assert_eq!(texts(&told, "ChecksumCRC64NVME"), sums);
    let uploads = client.call("GET /photos?uploads").await.expect(200);
    assert!(texts(&uploads, "UploadId").is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_is_not_right_can_be_put_right() {
    let upload = Upload::begin().await;
    let client = &upload.client;
    let first = upload.part(1, "small".into()).await;
    let last = upload.part(2, "end".into()).await;
    let complete = async |parts: &[(u32, &str)]| {
        let target = upload.target("POST", "");
        client.send(&target, &[], list(parts)).await
    };
    let small = complete(&[(1, &first), (2, &last)]).await;
    refused(&small, 400, "EntityTooSmall");
    refused(
        &complete(&[(2, &last), (1, &first)]).await,
        400,
        "InvalidPartOrder",
    );
    refused(&complete(&[(1, &last)]).await, 400, "InvalidPart");
    refused(&complete(&[]).await, 400, "MalformedXML");
    let many = "<Part/>".repeat(limits::S3_DOCUMENT_TAGS_MAX);
    let many = format!("<CompleteMultipartUpload>{many}</CompleteMultipartUpload>");
    let many = client.send(&upload.target("POST", ""), &[], many).await;
    refused(&many, 400, "MalformedXML");
    complete(&[(2, &last)]).await.expect(200);
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "end");
}

#[tokio::test(start_paused = true)]
async fn what_the_client_says_of_the_checksums_of_parts_is_true() {
    let upload = Upload::begin_with(Client::start().await, "SHA256").await;
    let etag = upload.part(1, "hello".into()).await;
    let complete = async |told: &str| {
        let list = list(&[(1, &etag)]).replace("</Part>", &format!("{told}</Part>"));
        upload.client.send(&upload.target("POST", ""), &[], list).await
    };
    let other = "<ChecksumSHA256>2SmKENGwc1g33EvYXaxkGw887yekfl1TpU8vP1svz/o=</ChecksumSHA256>";
    refused(&complete(other).await, 400, "InvalidPart");
    refused(&complete("").await, 400, "InvalidRequest");
    let its_own = "<ChecksumSHA256>LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=</ChecksumSHA256>";
    complete(its_own).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn an_aborted_upload_is_not_completed_though_another_one_had_the_same_bytes() {
    let first = Upload::begin().await;
    let etag = first.part(1, "hello".into()).await;
    let list = list(&[(1, &etag)]);
    let target = first.target("POST", "");
    first.client.send(&target, &[], list.clone()).await.expect(200);
    let second = Upload::begin_with(first.client, "CRC64NVME").await;
    assert_eq!(second.part(1, "hello".into()).await, etag);
    second.client.call(&second.target("DELETE", "")).await.expect(204);
    let late = second
        .client
        .send(&second.target("POST", ""), &[], list.clone())
        .await;
    refused(&late, 404, "NoSuchUpload");
    second.client.send(&target, &[], list).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn an_aborted_upload_takes_no_parts() {
    let upload = Upload::begin().await;
    let client = &upload.client;
    upload.part(1, "a".into()).await;
    client.put("PUT /photos/source", "hello").await;
    let copy = [
        ("x-amz-copy-source", "/photos/source"),
        ("x-amz-copy-source-range", "bytes=1-2"),
    ];
    let target = upload.target("PUT", "&partNumber=2");
    client.send(&target, &copy, "").await.expect(200);
    let parts = client.call(&upload.target("GET", "")).await.expect(200);
    assert_eq!(texts(&parts, "Size"), ["1", "2"]);

    client.call(&upload.target("DELETE", "")).await.expect(204);
    refused(&client.send(&target, &[], "a").await, 404, "NoSuchUpload");
    let parts = client.call(&upload.target("GET", "")).await;
    refused(&parts, 404, "NoSuchUpload");
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_not_begun_that_could_not_be_completed() {
    let client = Client::start().await;
    let long = "x".repeat(limits::OBJECT_TEXT_BYTES_MAX);
    let headers = [("content-disposition", long.as_str())];
    let begun = client.send("POST /photos/k?uploads", &headers, "").await;
    refused(&begun, 400, "InvalidRequest");
}
