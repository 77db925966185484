//! `ListMultipartUploads` and `ListParts`.

use atoll_core::model::objects::bucket::ObjectListingKind;
use atoll_core::model::results::{ListedObject, UploadPartView};
use futures_util::future::try_join_all;
use s3s::dto::{
    ChecksumAlgorithm, CommonPrefix, ETag, Initiator, ListMultipartUploadsInput, ListMultipartUploadsOutput,
    ListPartsInput, ListPartsOutput, MultipartUpload, Owner, Part,
};
use s3s::{S3ErrorCode, S3Response};

use crate::s3::multipart::uploads::{NO_PART, PartSelection, open, upload_bucket};
use crate::s3::objects::encryption::Protection;
use crate::s3::objects::listing::{self, NameEncoder, PageParams, cursor_after};
use crate::s3::protocol::checksums;
use crate::s3::protocol::errors::S3Result;
use crate::s3::request::call::{Call, OpenBucket, key, time};
use crate::s3::security::acl::{owner, upload_owner};

/// Number of uploads whose owners a listing reads concurrently. Bounds the listing's memory use.
const OWNER_READS_MAX: usize = 64;

/// Builds the `Initiator` element from the upload's owner. Uploads do not record who created them,
/// but some SDKs fail if the element is missing.
fn initiator(owner: Owner) -> Initiator {
    Initiator {
        display_name: owner.display_name,
        id: owner.id,
    }
}

/// Sets the owner of a listed upload. Only with ACLs can it differ from the bucket's owner.
async fn set_owner(call: &Call, bucket: &OpenBucket, name: &str, upload: &mut MultipartUpload) -> S3Result {
    let mut found = owner(&bucket.settings.owner);
    if bucket.settings.acls_enabled() {
        let key = key(name)?;
        let id = upload.upload_id.as_deref().unwrap_or_default();
        let selection = PartSelection {
            after: 0,
            limit: 1,
            part_with_data: NO_PART,
        };
        match Box::pin(open(call, bucket, &key, id, selection)).await {
            Ok((head, _)) => found = upload_owner(&bucket.settings, &head.object),
            // The upload has ended since it was listed.
            Err(err) if *err.code() == S3ErrorCode::NoSuchUpload => {}
            Err(err) => return Err(err),
        }
    }
    upload.initiator = Some(initiator(found.clone()));
    upload.owner = Some(found);
    Ok(())
}

pub(in crate::s3) async fn uploads(
    call: &Call,
    input: ListMultipartUploadsInput,
) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
    let bucket = call.bucket().await?;
    let encoder = NameEncoder::new(input.encoding_type.as_ref())?;
    let limit = listing::limit(input.max_uploads)?;
    let page = PageParams {
        kind: ObjectListingKind::Uploads,
        prefix: input.prefix.as_deref(),
        delimiter: input.delimiter.as_deref(),
        after: cursor_after(input.key_marker.as_deref(), input.upload_id_marker.as_deref()),
        limit,
    };
    let page = listing::read(call, &bucket, page).await?;
    let next = listing::next_cursor(&page);
    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    for entry in page.entries {
        let name = Some(encoder.encode(&entry.position.name));
        match entry.item {
            ListedObject::CommonPrefix => prefixes.push(CommonPrefix { prefix: name }),
            _ if entry
                .position
                .id
                .as_deref()
                .is_some_and(|id| bucket.settings.is_foreign_upload(id)) => {}
            // An upload without a head row has ended, and its leftover parts await cleanup.
            ListedObject::Upload {
                initiated: Some(head),
                class,
            } => {
                let upload = MultipartUpload {
                    initiated: Some(time(head.hlc.wall())),
                    key: name,
                    storage_class: Some(class.to_string().into()),
                    upload_id: entry.position.id,
                    ..MultipartUpload::default()
                };
                uploads.push((entry.position.name, upload));
            }
            ListedObject::Upload { initiated: None, .. } | ListedObject::Version { .. } => {}
        }
    }
    for batch in uploads.chunks_mut(OWNER_READS_MAX) {
        let mut reads = Vec::new();
        for (name, upload) in batch {
            reads.push(set_owner(call, &bucket, name.as_str(), upload));
        }
        try_join_all(reads).await?;
    }
    Ok(S3Response::new(ListMultipartUploadsOutput {
        common_prefixes: Some(prefixes),
        uploads: Some(uploads.into_iter().map(|(_, upload)| upload).collect()),
        delimiter: encoder.encode_optional(input.delimiter.as_deref()),
        encoding_type: encoder.encoding(),
        is_truncated: Some(next.is_some()),
        key_marker: Some(encoder.encode(input.key_marker.as_deref().unwrap_or_default())),
        upload_id_marker: input.upload_id_marker,
        max_uploads: i32::try_from(limit).ok(),
        next_key_marker: encoder.encode_optional(next.as_ref().map(|next| next.name.as_str())),
        next_upload_id_marker: next.and_then(|next| next.id),
        prefix: Some(encoder.encode(input.prefix.as_deref().unwrap_or_default())),
        bucket: Some(input.bucket),
        ..ListMultipartUploadsOutput::default()
    }))
}

pub(in crate::s3) async fn parts(
    call: &Call,
    input: ListPartsInput,
) -> S3Result<S3Response<ListPartsOutput>> {
    let bucket = upload_bucket(call, &input.upload_id).await?;
    let key = key(&input.key)?;
    // Region queries require a limit of at least 1.
    let limit = listing::limit(input.max_parts)?.max(1);
    let after = input
        .part_number_marker
        .and_then(|after| u32::try_from(after).ok())
        .unwrap_or(0);
    let selection = PartSelection {
        after,
        limit,
        part_with_data: NO_PART,
    };
    let (head, mut view) = open(call, &bucket, &key, &input.upload_id, selection).await?;
    Protection::unlock_parts(call, &bucket, &head.object, &mut view.parts).await?;
    let owner = upload_owner(&bucket.settings, &head.object);
    let checksum = checksums::stored(&head.object.checksums);
    Ok(S3Response::new(ListPartsOutput {
        checksum_algorithm: checksum
            .map(|(algorithm, ..)| ChecksumAlgorithm::from(algorithm.name().to_uppercase())),
        checksum_type: checksum.map(|(.., kind)| kind.to_owned().into()),
        is_truncated: Some(view.next.is_some()),
        next_part_number_marker: view.next.and_then(|next| i32::try_from(next).ok()),
        part_number_marker: i32::try_from(after).ok(),
        parts: Some(view.parts.iter().map(part).collect()),
        initiator: Some(initiator(owner.clone())),
        max_parts: i32::try_from(limit).ok(),
        owner: Some(owner),
        storage_class: Some(head.object.storage().class.to_string().into()),
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(input.upload_id),
        ..ListPartsOutput::default()
    }))
}

fn part(view: &UploadPartView) -> Part {
    let sums = checksums::to_dto(&view.part.checksums);
    checksums::with_checksums!(
        sums,
        Part {
            e_tag: Some(ETag::Strong(view.part.etag.clone())),
            last_modified: Some(time(view.written.hlc.wall())),
            part_number: i32::try_from(view.number).ok(),
            size: i64::try_from(view.part.size).ok(),
        }
    )
}
