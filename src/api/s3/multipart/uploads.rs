//! Multipart uploads: creating an upload and uploading parts. One record under the object's key
//! holds a head row with the upload's metadata, and a row for each part.
//!
//! An upload ID encodes the region that initiated the upload. All reads and writes of the upload's
//! rows are routed to that region, so every call observes all earlier calls. Part data is stored in
//! the region that received it. Other regions fetch the data once they have a row that refers to
//! it. A secondary initiates uploads in its primary.

use std::sync::Arc;

use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::objects::object::{CANNED_ACL, ObjectVersion, UPLOAD, upload_id, upload_part};
use atoll_core::model::records::Version;
use atoll_core::model::request::{Operation, Precondition};
use atoll_core::model::results::{UploadPartView, UploadView};
use atoll_objects::{Sealer, Stored, UploadDestination, UploadKind};
use atoll_runtime::env::Clock as _;
use axum::http::StatusCode;
use futures_util::future::{join_all, try_join_all};
use s3s::dto::{
    CopyPartResult, CreateMultipartUploadInput, CreateMultipartUploadOutput, ETag, Range,
    UploadPartCopyInput, UploadPartCopyOutput, UploadPartInput, UploadPartOutput,
};
use s3s::{S3ErrorCode, S3Request, S3Response};

use crate::s3::objects::encryption::{self, Protection, Purpose};
use crate::s3::objects::writing::{Upload, check_version, store, stored_etag};
use crate::s3::objects::{copy, lock, storage_class, tags};
use crate::s3::protocol::checksums::{
    self, Algorithm, BodyDigests, BodyHasher, COMPOSITE, ExpectedDigests, FULL_OBJECT, add_headers, to_stored,
};
use crate::s3::protocol::errors::{
    S3Error, S3Result, custom_error, error, invalid_argument, invalid_request,
};
use crate::s3::protocol::headers::{stored_headers, stored_metadata};
use crate::s3::request::call::{Call, OpenBucket, key, time};
use crate::s3::security::acl;

/// Maximum number of multipart upload rows removed per write. Leaves room to store the completed
/// object in the same write.
const ROWS_PER_REMOVAL_MAX: usize = limits::OPERATIONS_PER_REQUEST_MAX - 2;

const UPLOAD_MISSING: &str = "the specified upload does not exist: it may have been completed or aborted";

/// The part number under which an upload's head row is stored.
pub(in crate::s3) const HEAD_ROW: u32 = 0;

/// Selects no part when reading an upload with the data of one part.
pub(in crate::s3) const NO_PART: u32 = 0;

/// The metadata row of a multipart upload.
pub(in crate::s3) struct UploadHead {
    pub(in crate::s3) written: Version,
    /// The metadata of the object to create.
    pub(in crate::s3) object: Arc<ObjectVersion>,
}

/// Selects up to `limit` parts that follow part number `after`.
pub(in crate::s3) struct PartSelection {
    pub(in crate::s3) after: u32,
    pub(in crate::s3) limit: usize,
    /// The part to return [with its data](ObjectQuery::Upload), or [`NO_PART`].
    pub(in crate::s3) part_with_data: u32,
}

fn no_such_upload(detail: &str) -> S3Error {
    error(S3ErrorCode::NoSuchUpload, detail)
}

/// Converts `NoSuchKey` to `NoSuchUpload`. A conditional write to an upload fails with `NoSuchKey`
/// if the upload's head row no longer exists.
pub(in crate::s3) fn map_missing_upload(err: S3Error) -> S3Error {
    match err.code() {
        S3ErrorCode::NoSuchKey => no_such_upload(UPLOAD_MISSING),
        _ => err,
    }
}

fn new_id(call: &Call, bucket: &OpenBucket) -> String {
    let api = &call.api;
    let now = api.clock.now().as_millis();
    let random = api.entropy.next_u64();
    upload_id(
        now,
        random,
        bucket.settings.id,
        bucket.region.unwrap_or(api.identity.region),
    )
}

/// Returns the row key of a part. Part number 0 addresses the head row, which holds the upload's
/// metadata.
pub(in crate::s3) fn row(id: &str, number: u32) -> Result<SubKey, S3Error> {
    upload_part(id, number).ok_or_else(|| no_such_upload("the specified upload does not exist"))
}

/// Opens the bucket of a multipart upload, and routes its requests to the region that initiated the
/// upload. If that region has left the cluster, any region can serve the upload.
pub(in crate::s3) async fn upload_bucket(call: &Call, id: &str) -> Result<OpenBucket, S3Error> {
    Ok(OpenBucket {
        region: call.api.regions.upload_region(id),
        ..call.bucket().await?
    })
}

/// Reads an in-progress upload and the selected parts.
pub(in crate::s3) async fn open(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    id: &str,
    selection: PartSelection,
) -> Result<(UploadHead, UploadView), S3Error> {
    let query = ObjectQuery::Upload {
        bucket: bucket.name.clone(),
        key: key.clone(),
        id: id.to_owned(),
        after: selection.after,
        limit: selection.limit,
        inline_part: selection.part_with_data,
    };
    if !query.is_bounded() || bucket.settings.is_foreign_upload(id) {
        return Err(no_such_upload(UPLOAD_MISSING));
    }
    let view = call.query(bucket, query).await?.into_upload()?;
    let (written, object) = view
        .initiated
        .clone()
        .ok_or_else(|| no_such_upload(UPLOAD_MISSING))?;
    Ok((UploadHead { written, object }, view))
}

/// Updates the rows of an upload. Returns the entity tag of the row, if exactly one was written.
pub(in crate::s3) async fn write_parts(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    set: Vec<(SubKey, Arc<ObjectVersion>)>,
    remove: Vec<SubKey>,
) -> Result<Option<String>, S3Error> {
    let update = Operation::UpdateUpload { set, remove };
    let written = call.write(bucket, key, vec![(Precondition::None, update)]).await;
    Ok(written?.pop().and_then(|applied| applied.tag))
}

/// Returns the checksum algorithm and checksum type for a new upload.
fn checksum_settings(input: &CreateMultipartUploadInput) -> Result<(Algorithm, &'static str), S3Error> {
    let chosen = Algorithm::from_request(input.checksum_algorithm.as_ref())?;
    let algorithm = chosen.unwrap_or(Algorithm::Crc64Nvme);
    let can_be_composite = algorithm != Algorithm::Crc64Nvme;
    let can_be_full_object = matches!(
        algorithm,
        Algorithm::Crc32 | Algorithm::Crc32c | Algorithm::Crc64Nvme
    );
    let kind = match input.checksum_type.as_ref().map(|kind| kind.as_str()) {
        None if can_be_composite => COMPOSITE,
        Some(COMPOSITE) if can_be_composite => COMPOSITE,
        None | Some(FULL_OBJECT) if can_be_full_object => FULL_OBJECT,
        _ => {
            let detail = "the checksum type is not supported with this checksum algorithm";
            return Err(invalid_request(detail));
        }
    };
    Ok((algorithm, kind))
}

pub(in crate::s3) async fn create(
    call: &Call,
    request: S3Request<CreateMultipartUploadInput>,
) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
    let input = request.input;
    let mut bucket = call.bucket().await?;
    let key = key(&input.key)?;
    let (algorithm, kind) = checksum_settings(&input)?;
    // A node of version 1.0 could not complete the upload, or would drop its checksum.
    if algorithm.requires_level_3() && !Box::pin(call.api.barriers.is_enabled(call.step_timeout())).await {
        return Err(invalid_request(format!(
            "multipart uploads with {} checksums require feature level 3: use CRC32 or SHA256, or \
             upgrade all nodes and run `atoll upgrade finalize`",
            algorithm.name()
        )));
    }
    let tags = tags::from_header(input.tagging.as_deref())?;
    tags::check_new(call, (&bucket, &key), &tags)?;
    let acl_header = acl::for_new_object(call, &bucket, &key, &request.headers)?;
    let lock_header = lock::for_new_object(call, (&bucket, &key), &request.headers)?;
    let protection = Protection::create(call, &bucket, &call.head.headers).await?;
    bucket.region = call.api.regions.new_upload_region(&bucket.name, &key);
    let id = new_id(call, &bucket);
    let upload = (UPLOAD.to_owned(), id.clone());
    let headers = stored_headers(&call.head.headers)
        .into_iter()
        .chain(acl_header)
        .chain(lock_header)
        .chain(storage_class::requested(&call.head.headers)?.to_headers())
        .chain(encryption::policy_headers(&call.head.headers));
    let canned = input
        .acl
        .map(|acl| (CANNED_ACL.to_owned(), acl.as_str().to_owned()));
    let pending = ObjectVersion {
        // The stored outcome includes the entity tag, so a retry receives the original upload ID.
        etag: call.recorded_invocation().map(|_| id.clone()).unwrap_or_default(),
        headers: headers.chain(canned).chain([upload]).collect(),
        metadata: stored_metadata(input.metadata)?,
        tags,
        checksums: to_stored(algorithm, String::new(), kind),
        encryption: protection.encryption.clone(),
        ..ObjectVersion::default()
    };
    // Fail now rather than after all parts are uploaded.
    check_version(&pending)?;
    let head = (row(&id, HEAD_ROW)?, Arc::new(pending));
    let tag = write_parts(call, &bucket, &key, vec![head], Vec::new()).await?;
    let id = tag.filter(|tag| !tag.is_empty()).unwrap_or(id);
    let output = CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(id),
        checksum_type: input.checksum_algorithm.is_some().then(|| kind.to_owned().into()),
        checksum_algorithm: input.checksum_algorithm,
        ..CreateMultipartUploadOutput::default()
    };
    Ok(S3Response::with_headers(output, protection.headers()))
}

/// Writes one part of an in-progress upload.
struct PartWriter {
    bucket: OpenBucket,
    key: Key,
    row: SubKey,
    number: u16,
    protection: Protection,
    algorithm: Algorithm,
    /// Size of the existing part that this write replaces, or zero if the part number is new.
    replaced_bytes: u64,
}

impl PartWriter {
    async fn start(call: &Call, name: &str, id: &str, number: i32) -> Result<Self, S3Error> {
        let number = u16::try_from(number).ok();
        let max = u16::try_from(limits::UPLOAD_PARTS_MAX).unwrap_or(u16::MAX);
        let number = number
            .filter(|number| (1..=max).contains(number))
            .ok_or_else(|| {
                let detail = "part number must be an integer between 1 and 10000, inclusive";
                invalid_argument(detail)
            })?;
        let bucket = upload_bucket(call, id).await?;
        let key = key(name)?;
        let selection = PartSelection {
            after: u32::from(number) - 1,
            limit: 1,
            part_with_data: NO_PART,
        };
        let (head, next) = open(call, &bucket, &key, id, selection).await?;
        let upload = head.object;
        let replaced = next.parts.first().filter(|part| part.number == u32::from(number));
        call.check_upload(&bucket, &key, &upload)?;
        let algorithm = checksums::stored(&upload.checksums).map(|(algorithm, ..)| algorithm);
        let protection = Protection::unlock(call, &bucket, &upload, Purpose::Data).await?;
        Ok(Self {
            bucket,
            key,
            row: row(id, number.into())?,
            number,
            protection,
            algorithm: algorithm.unwrap_or(Algorithm::Crc64Nvme),
            replaced_bytes: replaced.map_or(0, |replaced| replaced.part.size),
        })
    }

    fn sealer(&self) -> Option<Sealer> {
        self.protection.sealer(self.number)
    }

    fn destination(&self, call: &Call) -> UploadDestination<'_> {
        let replaced_bytes = self.replaced_bytes;
        UploadDestination {
            kind: UploadKind::Part { replaced_bytes },
            ..call.destination(&self.bucket, &self.key)
        }
    }

    /// Records a part and returns its entity tag and checksums.
    ///
    /// `supplied` is the checksum algorithm that the client used for this part. If it differs from
    /// the upload's algorithm, both checksums are stored, because the client may send either one to
    /// complete the upload.
    async fn commit(
        self,
        call: &Call,
        stored: Stored,
        mut digests: BodyDigests,
        supplied: Option<Algorithm>,
    ) -> Result<(ETag, Vec<(String, String)>), S3Error> {
        let mut checksums = digests.take_stored(self.algorithm);
        checksums.extend(supplied.and_then(|supplied| digests.take_stored(supplied).into_iter().next()));
        let mut part = ObjectVersion {
            size: stored.size,
            etag: digests.etag(),
            checksums,
            bytes: stored.bytes.clone(),
            ..ObjectVersion::default()
        };
        let checksums = part.checksums.clone();
        self.protection.seal_part(&mut part, &stored);
        let etag = part.etag.clone();
        let set = vec![(self.row, Arc::new(part))];
        // The upload may have been completed or aborted while the body was arriving.
        let write = (
            Precondition::Exists,
            Operation::UpdateUpload {
                set,
                remove: Vec::new(),
            },
        );
        let written = call.write(&self.bucket, &self.key, vec![write]).await;
        let applied = written.map_err(map_missing_upload)?.pop();
        // The data must stay pinned until the record refers to it.
        drop(stored);
        let original = applied.and_then(|applied| applied.tag);
        // The source of a copy can change between attempts.
        let is_copy = call.head.headers.contains_key("x-amz-copy-source");
        if let Some(original) = original.as_ref().filter(|original| is_copy && **original != etag) {
            return Ok((ETag::Strong(original.clone()), Vec::new()));
        }
        Ok((stored_etag(original, etag, &self.protection)?, checksums))
    }
}

pub(in crate::s3) async fn upload(
    call: &Call,
    mut request: S3Request<UploadPartInput>,
) -> S3Result<S3Response<UploadPartOutput>> {
    let body = request.input.body.take();
    let input = &request.input;
    let writer = PartWriter::start(call, &input.key, &input.upload_id, input.part_number).await?;
    let upload = Upload {
        to: writer.destination(call),
        length: input.content_length,
        algorithm: Some(writer.algorithm),
        sealer: writer.sealer(),
    };
    let (stored, digests, _) = store(call, upload, body, &request).await?;
    let supplied = ExpectedDigests::from_headers(&request.headers)?.algorithm();
    let mut headers = writer.protection.headers();
    let (etag, sums) = writer.commit(call, stored, digests, supplied).await?;
    add_headers(&sums, &mut headers);
    headers.remove("x-amz-checksum-type");
    let output = UploadPartOutput {
        e_tag: Some(etag),
        ..UploadPartOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

pub(in crate::s3) async fn upload_copy(
    call: &Call,
    request: S3Request<UploadPartCopyInput>,
) -> S3Result<S3Response<UploadPartCopyOutput>> {
    let input = request.input;
    let writer = PartWriter::start(call, &input.key, &input.upload_id, input.part_number).await?;
    let source = copy::source(call).await?;
    let size = source.view.version.size;
    let range = match &input.copy_source_range {
        None => 0..size,
        Some(text) => match Range::parse(text) {
            // Unlike in a GET, the whole range must be within the object.
            Ok(Range::Int {
                first,
                last: Some(last),
            }) if last < size => first..last + 1,
            Ok(Range::Int { last: Some(_), .. }) => {
                let detail = format!("the range is not within the {size} bytes of the source");
                return Err(custom_error("InvalidRange", StatusCode::BAD_REQUEST, detail));
            }
            _ => {
                let detail = "the x-amz-copy-source-range value must be of the form bytes=first-last";
                return Err(invalid_argument(detail));
            }
        },
    };
    let sums = BodyHasher::new([writer.algorithm]);
    let to = writer.destination(call);
    let headers = writer.protection.headers();
    let (stored, sums) = copy::store_range(call, &source, &to, range, writer.sealer(), sums).await?;
    let (etag, sums) = writer.commit(call, stored, sums.finish(), None).await?;
    let sums = checksums::to_dto(&sums);
    let output = UploadPartCopyOutput {
        copy_part_result: Some(checksums::with_checksums!(
            sums,
            CopyPartResult {
                e_tag: Some(etag),
                last_modified: Some(time(call.now())),
            }
        )),
        copy_source_version_id: source.id(),
        ..UploadPartCopyOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

/// Reads an upload's head row and all of its parts, including the data of part number
/// `part_with_data`. Admission control counts the result like a request body, because the metadata
/// of thousands of parts takes several megabytes.
pub(in crate::s3) async fn all_parts(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    id: &str,
    part_with_data: u32,
) -> Result<(UploadHead, Vec<UploadPartView>), S3Error> {
    let read_page = |after: u32| async move {
        let selection = PartSelection {
            after,
            limit: limits::OBJECT_LISTING_MAX,
            part_with_data,
        };
        let (upload, page) = open(call, bucket, key, id, selection).await?;
        let bytes: usize = page.parts.iter().map(|part| part.part.size_bytes()).sum();
        call.authorized().admission.count_body(bytes)?;
        Ok::<_, S3Error>((upload, page))
    };
    let (upload, first) = read_page(0).await?;
    // The remaining pages are read concurrently, because the upload may be in another region.
    let last_number = limits::UPLOAD_PARTS_MAX as u32;
    let starts = (first.next.unwrap_or(last_number)..last_number).step_by(limits::OBJECT_LISTING_MAX);
    let reads: Vec<_> = starts.map(read_page).collect();
    let mut parts = first.parts;
    for (_, page) in try_join_all(reads).await? {
        // Pages overlap if the part numbers have gaps.
        let after = parts.last().map_or(0, |part| part.number);
        parts.extend(page.parts.into_iter().filter(|part| part.number > after));
    }
    Ok((upload, parts))
}

/// Concurrently removes the remaining batches of rows of an upload that has ended. Ignores errors,
/// because the lifecycle worker removes leftover rows.
pub(in crate::s3) async fn remove_rows(
    call: &Call,
    bucket: &OpenBucket,
    key: &Key,
    batches: Vec<Vec<SubKey>>,
) {
    let mut removals = Vec::new();
    for rows in batches {
        removals.push(write_parts(call, bucket, key, Vec::new(), rows));
    }
    join_all(removals).await;
}

/// Splits an upload's row keys into batches that each fit in one write. The head row is in the
/// first batch, so the first write ends the upload.
pub(in crate::s3) fn rows(id: &str, parts: &[UploadPartView]) -> Result<Vec<Vec<SubKey>>, S3Error> {
    let numbers = std::iter::once(HEAD_ROW).chain(parts.iter().map(|part| part.number));
    let rows: Vec<SubKey> = numbers.map(|number| row(id, number)).collect::<Result<_, _>>()?;
    Ok(rows
        .chunks(ROWS_PER_REMOVAL_MAX)
        .map(<[SubKey]>::to_vec)
        .collect())
}
