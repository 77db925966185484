//! A typed client for the subset of S3 that the CLI uses: buckets, objects and multipart
//! [`uploads`].

mod lock;
mod logging;
mod uploads;
mod website;
mod xml;

use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use atoll_auth::sigv4;
use atoll_core::model::objects::CLASS_HEADER;
use atoll_core::model::objects::object::DATA_HEADER;
use bytes::Bytes;
use derive_more::derive::Display;
use hyper::header::{CONTENT_TYPE, ETAG, HOST, HeaderMap, HeaderName, IF_MATCH, IF_NONE_MATCH, RANGE};
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;

use super::{
    BufferedResponse, Client, ClientError, DescribeOperation, Problem, Request, RequestPath, insert_header,
    retry_after,
};
use crate::client::credentials;
use crate::client::options::{BearerKey, RequestOptions};
use crate::endpoints::BaseUrl;
use crate::limits;
use xml::{BucketsXml, ErrorDocument, VersioningXml};

pub(crate) use logging::Logging;
pub(crate) use website::Website;
pub(crate) use xml::{BucketXml, ObjectsPage, Part, VersioningChange};

/// Start of an S3 error document.
const ERROR_TAG: &[u8] = b"<Error>";

/// Checksum header sent with all uploads. CRC-64/NVME is also the S3 default.
pub(crate) const CHECKSUM: HeaderName = HeaderName::from_static("x-amz-checksum-crc64nvme");

/// Optional counter of bytes transferred, for progress reporting.
pub(crate) type TransferCounter = Option<Arc<AtomicU64>>;

/// An object or key prefix, written as `BUCKET/KEY`.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("{bucket}/{key}")]
pub(crate) struct ObjectName {
    pub(crate) bucket: String,
    /// Empty if the name refers to the whole bucket.
    pub(crate) key: String,
}

impl ObjectName {
    fn path(&self) -> RequestPath {
        RequestPath::for_object(&self.bucket, &self.key)
    }
}

/// Error for a malformed object name.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0:?} is not a valid object name: use BUCKET/KEY")]
pub(crate) struct ObjectNameError(String);

impl FromStr for ObjectName {
    type Err = ObjectNameError;

    /// Parses `BUCKET/KEY` or `s3://BUCKET/KEY`.
    fn from_str(text: &str) -> Result<Self, ObjectNameError> {
        let name = text.strip_prefix("s3://").unwrap_or(text);
        let (bucket, key) = name.split_once('/').unwrap_or((name, ""));
        if bucket.is_empty() {
            return Err(ObjectNameError(text.to_owned()));
        }
        Ok(Self {
            bucket: bucket.to_owned(),
            key: key.to_owned(),
        })
    }
}

/// Parses a bucket name. A request for a name with a slash would modify an object instead.
pub(crate) fn parse_bucket(text: &str) -> Result<String, &'static str> {
    match text.parse() {
        Ok(ObjectName { bucket, key }) if key.is_empty() => Ok(bucket),
        _ => Err("use a bucket name without a key or tenant; the access key determines the tenant"),
    }
}

/// Object metadata returned by `HeadObject`.
#[derive(Debug, Clone)]
pub(crate) struct ObjectHead {
    pub(crate) size: u64,
    pub(crate) etag: String,
    pub(crate) headers: HeaderMap,
}

/// Options for uploading an object.
#[derive(Debug, Clone, Default)]
pub(crate) struct ObjectOptions {
    pub(crate) content_type: Option<String>,
    pub(crate) storage_class: Option<String>,
    /// Write only if the object does not exist in any region.
    pub(crate) if_absent: bool,
}

/// A client for one node's S3 endpoint.
#[derive(Debug, Clone)]
pub(crate) struct S3Client {
    client: Client,
    /// The signing key, or `None` for requests through `/v1/s3`.
    key: Option<BearerKey>,
}

impl S3Client {
    pub(crate) fn new(base: BaseUrl, options: &RequestOptions, key: BearerKey) -> Result<Self, ClientError> {
        if key != BearerKey::anonymous() {
            credentials::warn_if_plaintext(&base);
        }
        let client = Client::without_key(base, options, limits::OBJECT_TIMEOUT)?;
        Ok(Self {
            client,
            key: Some(key),
        })
    }

    /// Creates a client for `/v1/s3` on the HTTP port, for logins that cannot sign S3 requests.
    pub(crate) fn through_gateway(client: Client) -> Self {
        Self { client, key: None }
    }

    /// Returns a client that identifies its request as the AWS SDKs do, so that the server applies
    /// the attempts of `invocation` once. Attempts are numbered from 1.
    pub(crate) fn for_attempt(&self, invocation: &str, number: u32) -> Result<Self, ClientError> {
        let mut s3 = self.clone();
        let headers = &mut s3.client.headers;
        insert_header(headers, "amz-sdk-invocation-id", Some(invocation))?;
        insert_header(headers, "amz-sdk-request", Some(&format!("attempt={number}")))?;
        Ok(s3)
    }

    /// Returns a client whose [`Self::head`] also reports in [`DATA_HEADER`] whether the data exists.
    pub(crate) fn checking_data(mut self) -> Result<Self, ClientError> {
        insert_header(&mut self.client.headers, DATA_HEADER, Some("check"))?;
        Ok(self)
    }

    pub(crate) async fn buckets(&self) -> Result<Vec<BucketXml>, ClientError> {
        let request = Request::get(RequestPath::for_object("", ""));
        let listing: BucketsXml = self
            .request_xml(request, &|| "list the buckets".to_owned())
            .await?;
        Ok(listing.buckets.bucket)
    }

    /// Creates a bucket. `location` is a placement, or the region that executes conditional writes.
    pub(crate) async fn create_bucket(&self, name: &str, location: Option<&str>) -> Result<(), ClientError> {
        let mut request = Request::new(Method::PUT, RequestPath::for_object(name, ""));
        request.body = location.map_or_else(String::new, xml::location).into();
        self.send(request, &|| format!("create bucket {name}")).await?;
        Ok(())
    }

    pub(crate) async fn delete_bucket(&self, name: &str) -> Result<(), ClientError> {
        let request = Request::new(Method::DELETE, RequestPath::for_object(name, ""));
        self.send(request, &|| format!("delete bucket {name}")).await?;
        Ok(())
    }

    /// Returns the versioning state of a bucket, or `None` if it was never configured.
    pub(crate) async fn versioning(&self, bucket: &str) -> Result<Option<String>, ClientError> {
        let path = RequestPath::for_object(bucket, "").query("versioning", "");
        let request = Request::get(path);
        let operation = || format!("get the versioning state of {bucket}");
        Ok(self
            .request_xml::<VersioningXml>(request, &operation)
            .await?
            .status)
    }

    pub(crate) async fn set_versioning(
        &self,
        bucket: &str,
        change: VersioningChange,
    ) -> Result<(), ClientError> {
        let path = RequestPath::for_object(bucket, "").query("versioning", "");
        let mut request = Request::new(Method::PUT, path);
        request.body = xml::versioning(change).into();
        let operation = || format!("set the versioning state of {bucket}");
        self.send(request, &operation).await?;
        Ok(())
    }

    /// Replaces the document of a bucket subresource, such as `cors`.
    pub(crate) async fn put_setting(
        &self,
        bucket: &str,
        name: &'static str,
        document: &str,
    ) -> Result<(), ClientError> {
        let mut request = Request::new(Method::PUT, RequestPath::for_object(bucket, "").query(name, ""));
        request.body = document.to_owned().into();
        self.send(request, &|| format!("change the {name} setting of {bucket}"))
            .await?;
        Ok(())
    }

    /// Returns whether a bucket has any object version or delete marker.
    pub(crate) async fn has_versions(&self, bucket: &str) -> Result<bool, ClientError> {
        let path = RequestPath::for_object(bucket, "")
            .query("versions", "")
            .query("max-keys", "1");
        let response = self
            .send(Request::get(path), &|| format!("list {bucket}"))
            .await?;
        let listing = String::from_utf8_lossy(&response.body);
        Ok(listing.contains("<Key>") || listing.contains("<IsTruncated>true"))
    }

    /// Fetches one page of the objects under a prefix. Keys that contain `delimiter` after the
    /// prefix are grouped into common prefixes.
    pub(crate) async fn objects_page(
        &self,
        prefix: &ObjectName,
        delimiter: Option<&str>,
        after: Option<&str>,
    ) -> Result<ObjectsPage, ClientError> {
        let path = RequestPath::for_object(&prefix.bucket, "")
            .query("list-type", "2")
            .query("encoding-type", "url")
            .query("prefix", &prefix.key)
            .query_optional("delimiter", delimiter)
            .query_optional("continuation-token", after);
        let operation = || format!("list {prefix}");
        let page: ObjectsPage = self.request_xml(Request::get(path), &operation).await?;
        if page.next().is_some() && page.next() == after {
            let detail = "the same page was returned twice, so the listing would not end".to_owned();
            return Err(self.client.invalid_response(detail, &operation));
        }
        Ok(page)
    }

    /// Returns an object's metadata, or `None` if it does not exist.
    pub(crate) async fn head(&self, object: &ObjectName) -> Result<Option<ObjectHead>, ClientError> {
        let mut request = Request::new(Method::HEAD, object.path());
        request.set_header("x-amz-checksum-mode", Some("ENABLED"))?;
        let operation = || format!("get the metadata of {object}");
        let response = match self.send(request, &operation).await {
            Err(ClientError::Rejected { problem, .. }) if problem.status == 404 => return Ok(None),
            Err(error) => return Err(self.explain_rejected_head(object, error).await),
            Ok(response) => response,
        };
        let size = response
            .header("content-length")
            .and_then(|size| size.parse().ok());
        let (Some(size), Some(etag)) = (size, response.header("etag")) else {
            let detail = "an object without a size or an entity tag".to_owned();
            return Err(self.client.invalid_response(detail, &operation));
        };
        Ok(Some(ObjectHead {
            size,
            etag,
            headers: response.headers,
        }))
    }

    /// Repeats an invalid HEAD request as a GET, whose response has a body with the reason.
    async fn explain_rejected_head(&self, object: &ObjectName, error: ClientError) -> ClientError {
        if !matches!(&error, ClientError::Rejected { problem, .. } if problem.status == 400) {
            return error;
        }
        let first_byte = self.get_range(object, "*", 0..1, None).await;
        first_byte.err().unwrap_or(error)
    }

    /// Reads a byte range of an object. Fails if the object no longer matches `etag`.
    pub(crate) async fn get_range(
        &self,
        object: &ObjectName,
        etag: &str,
        range: Range<u64>,
        transferred: TransferCounter,
    ) -> Result<Bytes, ClientError> {
        let mut request = Request::get(object.path());
        let range_header = format!("bytes={}-{}", range.start, range.end - 1);
        request.set_header(RANGE, Some(&range_header))?;
        request.set_header(IF_MATCH, Some(etag))?;
        request.transferred = transferred;
        let operation = || format!("get {object}");
        let size = range.end - range.start;
        let response = self.send_expecting(request, size, &operation).await?;
        if response.body.len() as u64 != size {
            let detail = format!("{} bytes instead of {size}", response.body.len());
            return Err(self.client.invalid_response(detail, &operation));
        }
        Ok(response.body)
    }

    /// Writes an object and returns its entity tag.
    pub(crate) async fn put(
        &self,
        object: &ObjectName,
        body: Bytes,
        checksum: &str,
        options: &ObjectOptions,
        transferred: TransferCounter,
    ) -> Result<String, ClientError> {
        let mut request = Request::new(Method::PUT, object.path());
        request.set_header(IF_NONE_MATCH, options.if_absent.then_some("*"))?;
        request.set_header(CONTENT_TYPE, options.content_type.as_deref())?;
        request.set_header(CLASS_HEADER, options.storage_class.as_deref())?;
        request.set_header(CHECKSUM, Some(checksum))?;
        request.body = body;
        request.transferred = transferred;
        let response = self.send(request, &|| format!("put {object}")).await?;
        Ok(response.header(ETAG.as_str()).unwrap_or_default())
    }

    /// Copies an object on the server side.
    pub(crate) async fn copy(&self, from: &ObjectName, to: &ObjectName) -> Result<(), ClientError> {
        let mut request = Request::new(Method::PUT, to.path());
        let source = from.path().to_string();
        request.set_header("x-amz-copy-source", Some(&source))?;
        self.send(request, &|| format!("copy {from} to {to}")).await?;
        Ok(())
    }

    /// Makes an archived object readable for `days` days.
    pub(crate) async fn restore(&self, object: &ObjectName, days: u32) -> Result<(), ClientError> {
        let mut request = Request::new(Method::POST, object.path().query("restore", ""));
        request.body = format!("<RestoreRequest><Days>{days}</Days></RestoreRequest>").into();
        self.send(request, &|| format!("restore {object}")).await?;
        Ok(())
    }

    pub(crate) async fn delete(&self, object: &ObjectName) -> Result<(), ClientError> {
        let request = Request::new(Method::DELETE, object.path());
        self.send(request, &|| format!("delete {object}")).await?;
        Ok(())
    }

    /// Deletes the objects of one page of a listing. After an error, some of them may be deleted.
    pub(crate) async fn delete_page(&self, bucket: &str, page: &ObjectsPage) -> Result<(), ClientError> {
        let mut keys = Vec::new();
        for object in &page.contents {
            if xml::can_represent(&object.key) {
                keys.push(object.key.as_str());
            } else {
                let name = ObjectName {
                    bucket: bucket.to_owned(),
                    key: object.key.clone(),
                };
                self.delete(&name).await?;
            }
        }
        if !keys.is_empty() {
            let path = RequestPath::for_object(bucket, "").query("delete", "");
            let mut request = Request::new(Method::POST, path);
            request.body = xml::deletion(&keys).into();
            self.send(request, &|| format!("delete all listed objects from {bucket}"))
                .await?;
        }
        Ok(())
    }

    /// Sends a request and parses the XML response.
    async fn request_xml<T: DeserializeOwned>(
        &self,
        request: Request,
        operation: DescribeOperation<'_>,
    ) -> Result<T, ClientError> {
        let response = self.send(request, operation).await?;
        parse(&response.body).map_err(|error| self.client.invalid_response(error, operation))
    }

    /// Signs and sends an S3 request that has a small response.
    async fn send(
        &self,
        request: Request,
        operation: DescribeOperation<'_>,
    ) -> Result<BufferedResponse, ClientError> {
        self.send_expecting(request, 0, operation).await
    }

    /// Signs and sends an S3 request whose response has `size` bytes. The timeout grows with the
    /// sizes of the request and the response.
    async fn send_expecting(
        &self,
        mut request: Request,
        size: u64,
        operation: DescribeOperation<'_>,
    ) -> Result<BufferedResponse, ClientError> {
        let base = &self.client.base;
        request.set_header(HOST, Some(&base.authority()))?;
        if let Some(key) = &self.key {
            let payload = if base.is_https() {
                // TLS prevents tampering, and the checksum detects accidental corruption.
                sigv4::UNSIGNED.to_owned()
            } else {
                sigv4::hash(&request.body)
            };
            let target = request.path.to_string();
            let key = key.parts();
            let line = (request.method.as_str(), target.as_str());
            sigv4::sign(line, &mut request.headers, key, &payload, SystemTime::now());
        } else {
            request.path = request.path.under("/v1/s3");
        }
        let seconds = (request.body.len() as u64 + size) / limits::OBJECT_BYTES_PER_SECOND_MIN;
        request.timeout = Some(limits::OBJECT_TIMEOUT + Duration::from_secs(seconds));
        let is_read = request.method == Method::GET;
        let response = self.client.exchange(request, operation).await?;
        // Long-running operations send 200 early to avoid timeouts, and report failures in the
        // body.
        let has_failed_late = || {
            !is_read
                && response
                    .body
                    .windows(ERROR_TAG.len())
                    .any(|window| window == ERROR_TAG)
        };
        if response.status.is_success() && !has_failed_late() {
            return Ok(response);
        }
        Err(ClientError::Rejected {
            operation: operation(),
            problem: problem(response.status, &response.body),
            retry_after: retry_after(&response.headers),
        })
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    let text = std::str::from_utf8(body).map_err(|error| error.to_string())?;
    quick_xml::de::from_str(text).map_err(|error| error.to_string())
}

/// Parses an S3 error response. Responses to HEAD have only a status.
fn problem(status: StatusCode, body: &[u8]) -> Problem {
    if let Ok(xml::FailedDeletes { error: failures }) = parse(body)
        && let Some(first) = failures.first()
    {
        let detail = format!(
            "{} failed, starting with {:?}: {}",
            failures.len(),
            first.key,
            first.message
        );
        return Problem::new(status.as_u16(), first.code.clone(), detail);
    }
    match parse::<ErrorDocument>(body) {
        Ok(document) => Problem::new(status.as_u16(), document.code, document.message),
        Err(_) if body.is_empty() => {
            let reason = status.canonical_reason().unwrap_or_default();
            Problem::new(status.as_u16(), reason.to_owned(), String::new())
        }
        Err(_) => Problem::parse(status.as_u16(), body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_names_cannot_denote_objects() {
        assert_eq!(parse_bucket("s3://reports/").as_deref(), Ok("reports"));
        assert!(parse_bucket("reports/precious").is_err() && parse_bucket("").is_err());
    }

    #[test]
    fn objects_are_named_by_bucket_and_key() {
        for (text, bucket, key) in [
            ("photos/a/b", "photos", "a/b"),
            ("s3://photos/a", "photos", "a"),
            ("photos", "photos", ""),
            ("photos//a", "photos", "/a"),
        ] {
            let name: ObjectName = text.parse().unwrap();
            assert_eq!((name.bucket.as_str(), name.key.as_str()), (bucket, key), "{text}");
        }
        for text in ["", "/a", "s3://"] {
            assert!(text.parse::<ObjectName>().is_err(), "{text}");
        }
    }

    #[test]
    fn s3_errors_show_code_and_message() {
        let body = b"<?xml version=\"1.0\"?>\n<Error><Code>NoSuchKey</Code><Message>there is none</Message><Key>k</Key></Error>";
        let message = |status, body| problem(status, body).to_string();
        assert_eq!(
            message(StatusCode::NOT_FOUND, body),
            "there is none (NoSuchKey, HTTP 404)"
        );
        let partial = b"<DeleteResult><Error><Code>AccessDenied</Code><Key>k</Key></Error></DeleteResult>";
        assert!(message(StatusCode::OK, partial).contains("1 failed, starting with \"k\""));
        assert_eq!(message(StatusCode::FORBIDDEN, b""), "(Forbidden, HTTP 403)");
        assert!(message(StatusCode::BAD_GATEWAY, b"<html>nginx</html>").contains("nginx"));
    }
}
