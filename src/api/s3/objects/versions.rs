//! Parses version IDs, and reports versions, missing versions and delete markers to clients.

use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::objects::bucket::{Bucket, ObjectQuery, Versioning};
use atoll_core::model::objects::import::{client_version_id, imported_id};
use atoll_core::model::objects::object::{NULL_VERSION, parse_version_id};
use atoll_core::model::results::ObjectView;
use atoll_core::model::time::Hlc;
use axum::http::{HeaderMap, HeaderValue, header};
use s3s::S3ErrorCode;

use crate::s3::import::ReadThrough;
use crate::s3::protocol::errors::{S3Error, error, invalid_argument};
use crate::s3::protocol::headers::{add_header, http_date};
use crate::s3::request::call::{Call, OpenBucket, no_such_key, time};

/// Parses an optional version ID. A bucket with imported versions also accepts the IDs of other stores.
///
/// # Errors
/// 400 if the ID is invalid.
pub(in crate::s3) fn version_id(settings: &Bucket, text: Option<&str>) -> Result<Option<SubKey>, S3Error> {
    let Some(text) = text else { return Ok(None) };
    let foreign = || {
        SubKey::new(text)
            .ok()
            .filter(|_| settings.has_imported_versions())
    };
    parse_version_id(text)
        .or_else(foreign)
        .map(Some)
        .ok_or_else(invalid_version_id)
}

fn invalid_version_id() -> S3Error {
    invalid_argument("invalid version id specified")
}

/// Returns the sub-key of a version that may be imported, and whether it is known to be a delete marker.
pub(super) async fn locate(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    id: &SubKey,
) -> Result<(SubKey, bool), S3Error> {
    // A sub-key with a forged position would exclude a version without checking its lock.
    let id = &SubKey::new(&client_version_id(id)).map_err(|_| invalid_version_id())?;
    if id.as_str() == NULL_VERSION {
        return Ok((id.clone(), false));
    }
    let query = ObjectQuery::Version {
        bucket: bucket.name.clone(),
        key: key.clone(),
        id: Some(id.clone()),
    };
    if let Some(found) = call.query(bucket, query).await?.into_object()? {
        return Ok((found.id, found.version.is_delete_marker));
    }
    if let Some(source) = ReadThrough::open(call, bucket)?
        && let Some(found) = source.locate(key, id).await?
    {
        return Ok(found);
    }
    // A later run can find an unknown version in the source, so its delete must still be recorded.
    let unknown = parse_version_id(id.as_str()).or_else(|| imported_id(Hlc::ZERO, id.as_str()));
    Ok((unknown.ok_or_else(invalid_version_id)?, false))
}

/// Returns the version ID to report to clients, or `None` if versioning was never enabled on the
/// bucket.
pub(in crate::s3) fn visible_version_id(bucket: &OpenBucket, id: &SubKey) -> Option<String> {
    (bucket.settings.versioning != Versioning::Off).then(|| client_version_id(id))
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
