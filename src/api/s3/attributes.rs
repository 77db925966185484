//! `GetObjectAttributes`: returns an object's size, checksums and parts without its data.

use axum::http::HeaderMap;
use s3s::dto::{
    ETag, GetObjectAttributesInput, GetObjectAttributesOutput, GetObjectAttributesParts, ObjectPart,
    StorageClass,
};
use s3s::{S3Response, S3Result};

use crate::api::s3::call::{Call, key, time, version_id};
use crate::api::s3::checksums;
use crate::api::s3::permissions::Attempt;
use crate::api::s3::reading::{check_conditions, present, shown_id};
use crate::model::limits;
use crate::model::object::ObjectVersion;

pub(super) async fn get(
    call: &Call,
    input: GetObjectAttributesInput,
) -> S3Result<S3Response<GetObjectAttributesOutput>> {
    let (bucket, key) = (call.bucket().await?, key(&input.key)?);
    // As in S3, this also requires `GetObject`, because a checksum reveals the content of a short
    // object.
    let reading = Attempt {
        version: input.version_id.as_deref(),
        ..Attempt::new("GetObject", &bucket.name, Some(&input.key))
    };
    let reading = call.allow(&reading).await?;
    let id = version_id(input.version_id.as_deref())?;
    let found = call.version(&bucket, &key, id.clone()).await?;
    let view = present(&bucket, found, id.is_some())?;
    call.check_found(&reading, (&bucket.name, &key), &view)?;
    check_conditions(call, &view, &HeaderMap::new())?;
    let wanted = input
        .object_attributes
        .iter()
        .flat_map(|names| names.as_str().split(','));
    let wanted: Vec<&str> = wanted.map(str::trim).collect();
    let wants = |name: &str| wanted.contains(&name);
    let version = &view.version;
    let parts = || GetObjectAttributesParts {
        total_parts_count: i32::try_from(version.part_sizes.len()).ok(),
        ..some_parts(version, input.part_number_marker, input.max_parts)
    };
    let has_parts = wants("ObjectParts") && !version.part_sizes.is_empty();
    Ok(S3Response::new(GetObjectAttributesOutput {
        checksum: wants("Checksum").then(|| checksums::shown(&version.checksums)),
        e_tag: wants("ETag").then(|| ETag::Strong(version.etag.clone())),
        last_modified: Some(time(view.written.hlc.wall())),
        object_parts: has_parts.then(parts),
        object_size: i64::try_from(version.size).ok().filter(|_| wants("ObjectSize")),
        storage_class: wants("StorageClass").then(|| StorageClass::from_static(StorageClass::STANDARD)),
        version_id: shown_id(&bucket, &view.id),
        ..GetObjectAttributesOutput::default()
    }))
}

/// Returns up to `most` parts with numbers greater than `after`.
fn some_parts(version: &ObjectVersion, after: Option<i32>, most: Option<i32>) -> GetObjectAttributesParts {
    let after = after.unwrap_or(0).max(0);
    let most = most
        .and_then(|most| usize::try_from(most).ok())
        .unwrap_or(limits::OBJECT_LISTING_MAX);
    let numbered = (1..)
        .zip(&version.part_sizes)
        .filter(|(number, _)| *number > after);
    let parts = numbered.take(most.min(limits::OBJECT_LISTING_MAX));
    let parts: Vec<ObjectPart> = parts
        .map(|(number, size)| {
            let sums = checksums::shown(&checksums::of_part(&version.checksums, number));
            ObjectPart {
                checksum_crc32: sums.checksum_crc32,
                checksum_crc32c: sums.checksum_crc32c,
                checksum_crc64nvme: sums.checksum_crc64nvme,
                checksum_sha1: sums.checksum_sha1,
                checksum_sha256: sums.checksum_sha256,
                part_number: Some(number),
                size: i64::try_from(*size).ok(),
            }
        })
        .collect();
    let last = parts.last().and_then(|part| part.part_number).unwrap_or(after);
    GetObjectAttributesParts {
        is_truncated: Some(usize::try_from(last).is_ok_and(|last| last < version.part_sizes.len())),
        max_parts: i32::try_from(most).ok(),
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
    fn parts_are_shown_in_pages() {
        let version = ObjectVersion {
            part_sizes: vec![5, 5, 2],
            ..ObjectVersion::default()
        };
        let page = some_parts(&version, Some(1), Some(1));
        assert_eq!(
            (page.next_part_number_marker, page.is_truncated),
            (Some(2), Some(true))
        );
        let page = some_parts(&version, Some(2), None);
        assert_eq!((page.parts.unwrap().len(), page.is_truncated), (1, Some(false)));
    }
}
