//! `GetObjectAttributes`: returns an object's size, checksums and parts without its data.

use atoll_core::model::limits;
use atoll_core::model::objects::object::ObjectVersion;
use axum::http::HeaderMap;
use s3s::S3Response;
use s3s::dto::{
    ETag, GetObjectAttributesInput, GetObjectAttributesOutput, GetObjectAttributesParts, ObjectPart,
    StorageClass,
};

use crate::s3::objects::encryption::{Purpose, unlock_for_read};
use crate::s3::objects::reading::check_conditions;
use crate::s3::objects::versions::{require_present, version_id, visible_version_id};
use crate::s3::protocol::checksums;
use crate::s3::protocol::errors::S3Result;
use crate::s3::request::call::{Call, key, time};
use crate::s3::security::permissions::AccessAttempt;

pub(in crate::s3) async fn get(
    call: &Call,
    input: GetObjectAttributesInput,
) -> S3Result<S3Response<GetObjectAttributesOutput>> {
    let bucket = call.bucket().await?;
    let key = key(&input.key)?;
    // As in S3, this also requires `GetObject`, because a checksum reveals the content of a short
    // object.
    let reading = AccessAttempt {
        version: input.version_id.as_deref(),
        ..AccessAttempt::new("GetObject", &bucket.name, Some(&input.key))
    };
    let reading = call.authorize(&reading).await?;
    let id = version_id(&bucket.settings, input.version_id.as_deref())?;
    let found = call.version(&bucket, &key, id.clone()).await?;
    let mut view = require_present(&bucket, found, id.is_some())?;
    call.authorize_version(&reading, (&bucket.name, &key), &view)?;
    unlock_for_read(call, &bucket, &mut view.version, Purpose::Data).await?;
    check_conditions(call, &view, &HeaderMap::new())?;
    let requested: Vec<&str> = input
        .object_attributes
        .iter()
        .flat_map(|names| names.as_str().split(','))
        .map(str::trim)
        .collect();
    let is_requested = |name: &str| requested.contains(&name);
    let version = &view.version;
    let parts = || GetObjectAttributesParts {
        total_parts_count: i32::try_from(version.part_sizes.len()).ok(),
        ..parts_page(version, input.part_number_marker, input.max_parts)
    };
    let has_parts = is_requested("ObjectParts") && !version.part_sizes.is_empty();
    Ok(S3Response::new(GetObjectAttributesOutput {
        checksum: is_requested("Checksum").then(|| checksums::to_dto(&version.checksums)),
        e_tag: is_requested("ETag").then(|| ETag::Strong(version.etag.clone())),
        last_modified: Some(time(view.written.hlc.wall())),
        object_parts: has_parts.then(parts),
        object_size: i64::try_from(version.size)
            .ok()
            .filter(|_| is_requested("ObjectSize")),
        storage_class: is_requested("StorageClass")
            .then(|| StorageClass::from(version.storage().class.to_string())),
        version_id: visible_version_id(&bucket, &view.id),
        ..GetObjectAttributesOutput::default()
    }))
}

/// Returns up to `max_parts` parts with numbers greater than `after`.
fn parts_page(
    version: &ObjectVersion,
    after: Option<i32>,
    max_parts: Option<i32>,
) -> GetObjectAttributesParts {
    let after = after.unwrap_or(0).max(0);
    let max_parts = max_parts
        .and_then(|max_parts| usize::try_from(max_parts).ok())
        .unwrap_or(limits::OBJECT_LISTING_MAX);
    let numbered = (1..)
        .zip(&version.part_sizes)
        .filter(|(number, _)| *number > after);
    let parts = numbered.take(max_parts.min(limits::OBJECT_LISTING_MAX));
    let parts: Vec<ObjectPart> = parts
        .map(|(number, size)| {
            let sums = checksums::to_dto(&checksums::for_part(&version.checksums, number));
            checksums::with_checksums!(
                sums,
                ObjectPart {
                    part_number: Some(number),
                    size: i64::try_from(*size).ok(),
                }
            )
        })
        .collect();
    let last = parts.last().and_then(|part| part.part_number).unwrap_or(after);
    GetObjectAttributesParts {
        is_truncated: Some(usize::try_from(last).is_ok_and(|last| last < version.part_sizes.len())),
        max_parts: i32::try_from(max_parts).ok(),
        next_part_number_marker: Some(last),
        part_number_marker: Some(after),
        parts: Some(parts),
        total_parts_count: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_paginated() {
        let version = ObjectVersion {
            part_sizes: vec![5, 5, 2],
            ..ObjectVersion::default()
        };
        let page = parts_page(&version, Some(1), Some(1));
        assert_eq!(
            (page.next_part_number_marker, page.is_truncated),
            (Some(2), Some(true))
        );
        let page = parts_page(&version, Some(2), None);
        assert_eq!((page.parts.unwrap().len(), page.is_truncated), (1, Some(false)));
    }
}
