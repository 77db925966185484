//! Tests that interrupted transfers resume and that only verified downloads replace the
//! destination.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, Response, StatusCode};
use bytes::Bytes;
use parking_lot::Mutex;

use super::checksum::{CRC64NVME, Checksum};
use super::directory::LocalFile;
use super::progress::TransferSize;
use super::transfer::Transfer;
use crate::client::options::{BearerKey, RequestOptions};
use crate::client::s3::{ObjectName, ObjectOptions, S3Client};
use crate::fake_node;

const MIB: usize = 1024 * 1024;

/// A minimal S3 server with a single object.
#[derive(Default)]
struct FakeS3 {
    object: Option<Bytes>,
    /// Parts of the only multipart upload.
    parts: BTreeMap<u32, Bytes>,
    /// Parts and ranges transferred since the test last cleared this list.
    sent: Vec<String>,
}

type Shared = Arc<Mutex<FakeS3>>;

fn checksum(bytes: &[u8]) -> String {
    Checksum::new(CRC64NVME, bytes).to_base64()
}

impl FakeS3 {
    fn respond(&mut self, method: &Method, query: &str, headers: &HeaderMap, body: Bytes) -> Response<Body> {
        let response = Response::builder().header("etag", "\"e\"");
        let xml = |text: String| Response::new(Body::from(format!("<Answer>{text}</Answer>")));
        let number = query
            .strip_prefix("partNumber=")
            .and_then(|rest| rest.split('&').next());
        match (method, number) {
            (&Method::HEAD, _) => match &self.object {
                Some(object) => response
                    .header("content-length", object.len())
                    .header("x-amz-checksum-crc64nvme", checksum(object))
                    .body(Body::empty())
                    .unwrap(),
                None => response
                    .status(StatusCode::NOT_FOUND)
                    .body(Body::empty())
                    .unwrap(),
            },
            (&Method::GET, _) if query.starts_with("uploads") => {
                let has_upload = !self.parts.is_empty();
                let upload = "<Upload><Key>large</Key><UploadId>u</UploadId></Upload>";
                xml(if has_upload {
                    upload.to_owned()
                } else {
                    String::new()
                })
            }
            (&Method::GET, _) if query.starts_with("uploadId") => {
                let parts = self.parts.iter().map(|(number, part)| {
                    let checksum = checksum(part);
                    format!("<Part><PartNumber>{number}</PartNumber><ETag>e</ETag><ChecksumCRC64NVME>{checksum}</ChecksumCRC64NVME></Part>")
                });
                xml(parts.collect())
            }
            (&Method::GET, _) => {
                let range = headers["range"].to_str().unwrap().to_owned();
                let (begin, end) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
                let begin: usize = begin.parse().unwrap();
                let end: usize = end.parse().unwrap();
                self.sent.push(range);
                let object = self.object.as_ref().unwrap().slice(begin..=end);
                response
                    .status(StatusCode::PARTIAL_CONTENT)
                    .body(object.into())
                    .unwrap()
            }
            (&Method::POST, _) if query.starts_with("uploads") => xml("<UploadId>u</UploadId>".to_owned()),
            (&Method::POST, _) => {
                let parts: Vec<&[u8]> = self.parts.values().map(|part| &part[..]).collect();
                let object = parts.concat();
                assert_eq!(headers["x-amz-checksum-crc64nvme"], checksum(&object).as_str());
                self.parts.clear();
                self.object = Some(object.into());
                xml(String::new())
            }
            (_, Some(number)) => {
                self.sent.push(format!("part {number}"));
                self.parts.insert(number.parse().unwrap(), body);
                response.body(Body::empty()).unwrap()
            }
            (_, None) => {
                self.object = Some(body);
                response.body(Body::empty()).unwrap()
            }
        }
    }
}

async fn handle_request(State(fake): State<Shared>, request: Request) -> Response<Body> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    let query = head.uri.query().unwrap_or_default();
    fake.lock().respond(&head.method, query, &head.headers, body)
}

async fn start(fake: &Shared) -> S3Client {
    let router = Router::new()
        .fallback(handle_request)
        .with_state(Arc::clone(fake));
    let url = fake_node::start(router).await;
    S3Client::new(url, &RequestOptions::for_test(), BearerKey::anonymous()).unwrap()
}

/// Returns `mib` MiB of data in which each MiB is distinct.
fn bytes(mib: u8) -> Bytes {
    let parts: Vec<_> = (0..mib).map(|number| vec![number; MIB]).collect();
    parts.concat().into()
}

fn name() -> ObjectName {
    "photos/large".parse().unwrap()
}

#[tokio::test]
async fn upload_resumes_with_the_missing_parts() {
    let fake = Shared::default();
    let s3 = start(&fake).await;
    let bytes = bytes(20);
    let dir = tempfile::tempdir().unwrap();
    let file = LocalFile {
        path: dir.path().join("large"),
        size: bytes.len() as u64,
        object: name(),
    };
    std::fs::write(&file.path, &bytes).unwrap();
    // The second part belongs to a different file.
    let existing_parts = [(1, bytes.slice(..8 * MIB)), (2, Bytes::from_static(b"x"))];
    fake.lock().parts = existing_parts.into();
    let transfer = Transfer::new(&s3, 4, TransferSize::Known);
    let options = ObjectOptions::default();
    assert!(!transfer.put_file(&file, &options).await.unwrap().is_unchanged);
    let mut sent = std::mem::take(&mut fake.lock().sent);
    sent.sort();
    assert_eq!(sent, ["part 2", "part 3"]);
    assert!(fake.lock().object.as_ref() == Some(&bytes));
    assert!(transfer.put_file(&file, &options).await.unwrap().is_unchanged);
    assert!(fake.lock().sent.is_empty());
}

#[tokio::test]
async fn download_resumes_and_is_verified_before_rename() {
    let fake = Shared::default();
    let s3 = start(&fake).await;
    let bytes = bytes(9);
    fake.lock().object = Some(bytes.clone());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("large");
    let partial = dir.path().join("large.e.part");
    std::fs::write(&partial, &bytes[..5 * MIB]).unwrap();
    let head = s3.head(&name()).await.unwrap().unwrap();
    let transfer = Transfer::new(&s3, 4, TransferSize::Known);
    transfer.get_file(&name(), &head, &path).await.unwrap();
    let range = format!("bytes={}-{}", 5 * MIB, 9 * MIB - 1);
    assert_eq!(std::mem::take(&mut fake.lock().sent), [range]);
    assert!(std::fs::read(&path).unwrap() == bytes);
    assert!(
        transfer
            .get_file(&name(), &head, &path)
            .await
            .unwrap()
            .is_unchanged
    );

    // The partial file is not a prefix of the object.
    std::fs::write(&path, "mine").unwrap();
    std::fs::write(&partial, "wrong").unwrap();
    let error = transfer.get_file(&name(), &head, &path).await.unwrap_err();
    assert!(error.to_string().contains("checksum"), "{error}");
    assert_eq!(std::fs::read(&path).unwrap(), b"mine");
    transfer.get_file(&name(), &head, &path).await.unwrap();
    assert!(std::fs::read(&path).unwrap() == bytes);
}

#[tokio::test]
async fn attempts_of_a_request_share_an_invocation_id() {
    type Received = Arc<Mutex<Vec<HeaderMap>>>;
    async fn fail_second(State(received): State<Received>, headers: HeaderMap) -> StatusCode {
        let mut received = received.lock();
        received.push(headers);
        match received.len() {
            2 => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::OK,
        }
    }
    let received = Received::default();
    let router = Router::new()
        .fallback(fail_second)
        .with_state(Arc::clone(&received));
    let url = fake_node::start(router).await;
    let s3 = S3Client::new(url, &RequestOptions::for_test(), BearerKey::anonymous()).unwrap();
    let transfer = Transfer::new(&s3, 1, TransferSize::Unknown);
    for _ in 0..2 {
        transfer
            .with_retries(0, async |s3, _| s3.delete(&name()).await)
            .await
            .unwrap();
    }
    let received = received.lock();
    let ids: Vec<_> = received
        .iter()
        .map(|headers| &headers["amz-sdk-invocation-id"])
        .collect();
    assert!(ids[0] != ids[1] && ids[1] == ids[2], "{ids:?}");
    assert_eq!(received[2]["amz-sdk-request"], "attempt=2");
}
