//! Tests of S3 multipart uploads.

use atoll_core::model::limits;
use bytes::Bytes;

use crate::harness::s3_client::{Client, assert_s3_error, texts};

/// An in-progress multipart upload of `photos/k`.
struct Upload {
    client: Client,
    id: String,
}

impl Upload {
    async fn create() -> Self {
        Self::create_with(Client::start().await, "CRC64NVME").await
    }

    async fn create_with(client: Client, algorithm: &str) -> Self {
        let headers = [("content-type", "a/b"), ("x-amz-checksum-algorithm", algorithm)];
        let created = client.send("POST /photos/k?uploads", &headers, "").await;
        let id = texts(&created.expect(200), "UploadId")[0].to_owned();
        Self { client, id }
    }

    /// Returns the request target for this upload, with `extra_query` appended to the query.
    fn target(&self, method: &str, extra_query: &str) -> String {
        format!("{method} /photos/k?uploadId={}{extra_query}", self.id)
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
async fn completion_is_idempotent() {
    let upload = Upload::create().await;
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
    assert_s3_error(&client.call("GET /photos/k").await, 404, "NoSuchKey");

    client.set_versioning("Suspended").await;
    let target = upload.target("POST", "");
    let list = list(&[(1, &first), (7, &last)]);
    let done = client.send(&target, &[], list.clone()).await.expect(200);
    let etag = texts(&done, "ETag")[0].to_owned();
    assert!(etag.contains("-2"), "{etag}");
    assert_eq!(texts(&done, "ChecksumType"), ["FULL_OBJECT"]);
    // Clients retry after a connection failure.
    let again = client.send(&target, &[], list).await.expect(200);
    assert_eq!(texts(&again, "ETag"), [etag.as_str()]);
    let ids = [&done, &again].map(|response| response.header("x-amz-version-id"));
    assert_eq!(ids, [""; 2], "versioning is suspended");

    let checksum_mode = [("x-amz-checksum-mode", "ENABLED")];
    let head = client
        .send("HEAD /photos/k", &checksum_mode, "")
        .await
        .expect(200);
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
    let part = client
        .send("GET /photos/k?partNumber=2", &checksum_mode, "")
        .await;
    assert_eq!(part.header("x-amz-checksum-crc64nvme"), sums[1]);
    let parts_header = [("x-amz-object-attributes", "ObjectParts")];
    let attributes = client.send("GET /photos/k?attributes", &parts_header, "").await;
    assert_eq!(texts(&attributes, "ChecksumCRC64NVME"), sums);
    let uploads = client.call("GET /photos?uploads").await.expect(200);
    assert!(texts(&uploads, "UploadId").is_empty());
}

#[tokio::test(start_paused = true)]
async fn rejected_completion_can_be_corrected() {
    let upload = Upload::create().await;
    let client = &upload.client;
    let first = upload.part(1, "small".into()).await;
    let last = upload.part(2, "end".into()).await;
    let complete = async |parts: &[(u32, &str)]| {
        let target = upload.target("POST", "");
        client.send(&target, &[], list(parts)).await
    };
    let small = complete(&[(1, &first), (2, &last)]).await;
    assert_s3_error(&small, 400, "EntityTooSmall");
    assert_s3_error(
        &complete(&[(2, &last), (1, &first)]).await,
        400,
        "InvalidPartOrder",
    );
    assert_s3_error(&complete(&[(1, &last)]).await, 400, "InvalidPart");
    assert_s3_error(&complete(&[]).await, 400, "MalformedXML");
    let many = "<Part/>".repeat(limits::S3_DOCUMENT_TAGS_MAX);
    let many = format!("<CompleteMultipartUpload>{many}</CompleteMultipartUpload>");
    let many = client.send(&upload.target("POST", ""), &[], many).await;
    assert_s3_error(&many, 400, "MalformedXML");
    complete(&[(2, &last)]).await.expect(200);
    assert_eq!(client.call("GET /photos/k").await.expect(200).body, "end");
}

#[tokio::test(start_paused = true)]
async fn completion_verifies_part_checksums() {
    let upload = Upload::create_with(Client::start().await, "SHA256").await;
    let etag = upload.part(1, "hello".into()).await;
    let complete = async |checksum: &str| {
        let list = list(&[(1, &etag)]).replace("</Part>", &format!("{checksum}</Part>"));
        upload.client.send(&upload.target("POST", ""), &[], list).await
    };
    let other = "<ChecksumSHA256>2SmKENGwc1g33EvYXaxkGw887yekfl1TpU8vP1svz/o=</ChecksumSHA256>";
    assert_s3_error(&complete(other).await, 400, "InvalidPart");
    assert_s3_error(&complete("").await, 400, "InvalidRequest");
    let correct = "<ChecksumSHA256>LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=</ChecksumSHA256>";
    complete(correct).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn aborted_upload_is_not_mistaken_for_an_identical_completed_upload() {
    let first = Upload::create().await;
    let etag = first.part(1, "hello".into()).await;
    let list = list(&[(1, &etag)]);
    let target = first.target("POST", "");
    first.client.send(&target, &[], list.clone()).await.expect(200);
    let second = Upload::create_with(first.client, "CRC64NVME").await;
    assert_eq!(second.part(1, "hello".into()).await, etag);
    second.client.call(&second.target("DELETE", "")).await.expect(204);
    let late = second
        .client
        .send(&second.target("POST", ""), &[], list.clone())
        .await;
    assert_s3_error(&late, 404, "NoSuchUpload");
    second.client.send(&target, &[], list).await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn aborted_upload_rejects_parts() {
    let upload = Upload::create().await;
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
    assert_s3_error(&client.send(&target, &[], "a").await, 404, "NoSuchUpload");
    let parts = client.call(&upload.target("GET", "")).await;
    assert_s3_error(&parts, 404, "NoSuchUpload");
}

#[tokio::test(start_paused = true)]
async fn oversized_headers_are_rejected_at_upload_creation() {
    let client = Client::start().await;
    let long = "x".repeat(limits::OBJECT_TEXT_BYTES_MAX);
    let headers = [("content-disposition", long.as_str())];
    let created = client.send("POST /photos/k?uploads", &headers, "").await;
    assert_s3_error(&created, 400, "InvalidRequest");
}
