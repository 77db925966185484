//! Storage classes in requests and responses, and `RestoreObject` (decision 0093).

use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::{CLASS_HEADER, ObjectStorage, RESTORE_HEADER, StorageClass};
use atoll_core::model::request::Operation;
use axum::http::{HeaderMap, StatusCode};
use s3s::dto::{RestoreObjectInput, RestoreObjectOutput, RestoreRequest, RestoreStatus};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::objects::tags;
use crate::s3::protocol::errors::{
    S3Error, S3Result, error, invalid_argument, malformed_xml, not_implemented,
};
use crate::s3::protocol::headers::{add_header, header_text, http_date};
use crate::s3::request::call::{Call, time};

/// Maximum duration of a restore, as in S3.
const RESTORE_DAYS_MAX: u32 = 30_000;

/// Returns the class that a request sets for a new object.
///
/// # Errors
/// 400 if the class is unknown.
pub(in crate::s3) fn requested(headers: &HeaderMap) -> Result<ObjectStorage, S3Error> {
    let name = header_text(headers, CLASS_HEADER).filter(|name| !name.is_empty());
    let class = name.map_or(Ok(StorageClass::Standard), str::parse);
    class.map(ObjectStorage::from).map_err(|_| {
        let detail = "the storage class you specified is not valid: use STANDARD, STANDARD_IA, \
                      ONEZONE_IA, INTELLIGENT_TIERING, GLACIER_IR, GLACIER or DEEP_ARCHIVE";
        error(S3ErrorCode::InvalidStorageClass, detail)
    })
}

/// Checks that a version's data may be read.
///
/// # Errors
/// 403 if the version is archived and not restored.
pub(in crate::s3) fn check_readable(call: &Call, version: &ObjectVersion) -> Result<(), S3Error> {
    let storage = version.storage();
    if storage.is_readable(call.now()) {
        return Ok(());
    }
    let detail = format!(
        "the operation is not valid for the object's storage class {}: restore the object first",
        storage.class
    );
    Err(error(S3ErrorCode::InvalidObjectState, detail))
}

/// Adds the headers that describe a version's class and its restore.
pub(in crate::s3) fn add_headers(call: &Call, version: &ObjectVersion, headers: &mut HeaderMap) {
    let storage = version.storage();
    if storage.class != StorageClass::Standard {
        add_header(headers, CLASS_HEADER, &storage.class.to_string());
    }
    if let Some(date) = storage
        .restore_at(call.now())
        .and_then(|until| http_date(&time(until)))
    {
        add_header(
            headers,
            RESTORE_HEADER,
            &format!("ongoing-request=\"false\", expiry-date=\"{date}\""),
        );
    }
}

/// Returns the `RestoreStatus` of a listed version, if the request selects that attribute.
pub(in crate::s3) fn restore_status(call: &Call, storage: ObjectStorage) -> Option<RestoreStatus> {
    let until = storage.restore_at(call.now())?;
    let attributes = header_text(&call.head.headers, "x-amz-optional-object-attributes")?;
    attributes.contains("RestoreStatus").then(|| RestoreStatus {
        is_restore_in_progress: Some(false),
        restore_expiry_date: Some(time(until)),
    })
}

fn restore_days(request: Option<RestoreRequest>) -> Result<u32, S3Error> {
    let request = request.unwrap_or_default();
    if request.select_parameters.is_some() || request.output_location.is_some() {
        return Err(not_implemented(
            "select requests and output locations are not supported",
        ));
    }
    let days = request
        .days
        .ok_or_else(|| malformed_xml("the request must specify Days"))?;
    let days = u32::try_from(days)
        .ok()
        .filter(|days| (1..=RESTORE_DAYS_MAX).contains(days));
    days.ok_or_else(|| {
        invalid_argument(format!(
            "restoration days should be at least 1, and at most {RESTORE_DAYS_MAX}"
        ))
    })
}

/// Handles `RestoreObject`. The object is readable at once, because the cold store is online. Nodes
/// fetch local replicas in the background, and keep them until the restore expires.
pub(in crate::s3) async fn restore(
    call: &Call,
    input: RestoreObjectInput,
) -> S3Result<S3Response<RestoreObjectOutput>> {
    let bucket = call.bucket().await?;
    let (key, view) = tags::resolve_version(call, &bucket, &input.key, input.version_id.as_deref()).await?;
    let before = view.version.storage();
    let now = call.now();
    if !before.class.is_archive() {
        let detail = format!(
            "restore is not allowed for the object's current storage class {}",
            before.class
        );
        return Err(error(S3ErrorCode::InvalidObjectState, detail));
    }
    let until = call
        .api
        .settings
        .lifecycle_day
        .midnight_after(now, restore_days(input.restore_request)?);
    let change = Operation::SetObjectStorage {
        id: view.id,
        timestamp: view.written,
        storage: ObjectStorage {
            restored_until: Some(until),
            ..before
        },
    };
    tags::update_version(call, &bucket, &key, change).await?;
    let mut response = S3Response::new(RestoreObjectOutput::default());
    if before.restore_at(now).is_none() {
        // s3s ignores the status of this response, so `corrections` applies it.
        response.extensions.insert(StatusCode::ACCEPTED);
    }
    Ok(response)
}
