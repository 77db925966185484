//! Reports version IDs, missing versions and delete markers to clients.

use atoll_core::model::ids::SubKey;
use atoll_core::model::objects::bucket::Versioning;
use atoll_core::model::results::ObjectView;
use axum::http::{HeaderMap, HeaderValue, header};
use s3s::S3ErrorCode;

use crate::s3::protocol::errors::{S3Error, error};
use crate::s3::protocol::headers::{add_header, http_date};
use crate::s3::request::call::{OpenBucket, no_such_key, time};

/// Returns the version ID to report to clients, or `None` if versioning was never enabled on the
/// bucket.
pub(in crate::s3) fn visible_version_id(bucket: &OpenBucket, id: &SubKey) -> Option<String> {
    (bucket.settings.versioning != Versioning::Off).then(|| id.to_string())
}

/// Returns the version if it exists and is not a delete marker.
///
/// # Errors
/// 405 for a delete marker requested by version ID, and 404 otherwise.
pub(in crate::s3) fn require_present(
    bucket: &OpenBucket,
    found: Option<ObjectView>,
    has_version_id: bool,
) -> Result<ObjectView, S3Error> {
    let Some(view) = found else {
        return Err(if has_version_id {
            error(S3ErrorCode::NoSuchVersion, "the specified version does not exist")
        } else {
            no_such_key()
        });
    };
    if !view.version.is_delete_marker {
        return Ok(view);
    }
    let mut headers = HeaderMap::new();
    headers.insert("x-amz-delete-marker", HeaderValue::from_static("true"));
    if let Some(id) = visible_version_id(bucket, &view.id) {
        add_header(&mut headers, "x-amz-version-id", &id);
    }
    let mut err = no_such_key();
    if has_version_id {
        headers.insert(header::ALLOW, HeaderValue::from_static("DELETE"));
        if let Some(modified) = http_date(&time(view.written.hlc.wall())) {
            add_header(&mut headers, "last-modified", &modified);
        }
        let detail = "the specified method is not allowed against a delete marker";
        err = error(S3ErrorCode::MethodNotAllowed, detail);
    }
    err.set_headers(headers);
    Err(err)
}
