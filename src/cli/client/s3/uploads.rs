//! Client methods for multipart uploads.

use atoll_core::model::limits::UPLOAD_PARTS_MAX;
use atoll_core::model::objects::CLASS_HEADER;
use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, ETAG, HeaderName, IF_NONE_MATCH};

use super::xml::{self, CreatedUpload, Part, PartsPage, Uploads};
use super::{CHECKSUM, ObjectName, ObjectOptions, S3Client, TransferCounter};
use crate::client::{ClientError, Request, RequestPath};

const CHECKSUM_TYPE: HeaderName = HeaderName::from_static("x-amz-checksum-type");

impl S3Client {
    /// Returns the IDs of an object's incomplete multipart uploads. Only the first page of the
    /// upload listing is fetched.
    pub(crate) async fn uploads(&self, object: &ObjectName) -> Result<Vec<String>, ClientError> {
        let path = RequestPath::for_object(&object.bucket, "")
            .query("uploads", "")
            .query("encoding-type", "url")
            .query("prefix", &object.key);
        let operation = || format!("list the uploads of {object}");
        let listing: Uploads = self.request_xml(Request::get(path), &operation).await?;
        let uploads = listing
            .upload
            .into_iter()
            .filter(|upload| upload.key == object.key);
        Ok(uploads.map(|upload| upload.upload_id).collect())
    }

    pub(crate) async fn create_upload(
        &self,
        object: &ObjectName,
        options: &ObjectOptions,
    ) -> Result<String, ClientError> {
        let path = object.path().query("uploads", "");
        let mut request = Request::new(Method::POST, path);
        request.set_header(CONTENT_TYPE, options.content_type.as_deref())?;
        request.set_header(CLASS_HEADER, options.storage_class.as_deref())?;
        request.set_header("x-amz-checksum-algorithm", Some("CRC64NVME"))?;
        request.set_header(CHECKSUM_TYPE, Some("FULL_OBJECT"))?;
        let operation = || format!("start the upload of {object}");
        Ok(self
            .request_xml::<CreatedUpload>(request, &operation)
            .await?
            .upload_id)
    }

    /// Lists the parts uploaded so far.
    pub(crate) async fn parts(&self, object: &ObjectName, upload: &str) -> Result<Vec<Part>, ClientError> {
        let mut parts: Vec<Part> = Vec::new();
        loop {
            let last = parts.last().map(|part| part.number.to_string());
            let path = object
                .path()
                .query("uploadId", upload)
                .query_optional("part-number-marker", last.as_deref());
            let operation = || format!("list the parts of {object}");
            let page: PartsPage = self.request_xml(Request::get(path), &operation).await?;
            // Treat an empty page as the last one, even if it is marked as truncated.
            let is_last = !page.is_truncated || page.part.is_empty();
            parts.extend(page.part);
            if is_last || parts.len() >= UPLOAD_PARTS_MAX {
                return Ok(parts);
            }
        }
    }

    /// Uploads a part and returns its entity tag.
    pub(crate) async fn put_part(
        &self,
        object: &ObjectName,
        upload: &str,
        number: u32,
        body: Bytes,
        checksum: &str,
        transferred: TransferCounter,
    ) -> Result<String, ClientError> {
        let path = object
            .path()
            .query("partNumber", &number.to_string())
            .query("uploadId", upload);
        let mut request = Request::new(Method::PUT, path);
        request.set_header(CHECKSUM, Some(checksum))?;
        request.body = body;
        request.transferred = transferred;
        let operation = || format!("put part {number} of {object}");
        let response = self.send(request, &operation).await?;
        response.header(ETAG.as_str()).ok_or_else(|| {
            self.client
                .invalid_response("a part without an entity tag".to_owned(), &operation)
        })
    }

    /// Completes a multipart upload. `checksum` covers the whole object.
    pub(crate) async fn complete_upload(
        &self,
        object: &ObjectName,
        upload: &str,
        parts: &[Part],
        checksum: &str,
        options: &ObjectOptions,
    ) -> Result<(), ClientError> {
        let path = object.path().query("uploadId", upload);
        let mut request = Request::new(Method::POST, path);
        request.set_header(IF_NONE_MATCH, options.if_absent.then_some("*"))?;
        request.set_header(CHECKSUM, Some(checksum))?;
        request.set_header(CHECKSUM_TYPE, Some("FULL_OBJECT"))?;
        request.body = xml::completion(parts).into();
        let operation = || format!("complete the upload of {object}");
        self.send(request, &operation).await?;
        Ok(())
    }
}
