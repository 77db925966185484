//! Server-side object copies.
//!
//! Copying an object onto itself reuses its data. Other copies stream through this node, and the
//! destination nodes deduplicate the chunks that they already store.
//!
//! As in S3, a copy is a single-part object. Its entity tag and checksum are recomputed if the
//! source was a multipart upload or if the client requests another checksum algorithm. With SSE-C
//! or SSE-KMS on either side, the data is always rewritten, so no two objects share a data key.

use std::ops::Range;
use std::sync::Arc;

use atoll_core::model::ids::{Key, SubKey};
use atoll_core::model::limits;
use atoll_core::model::objects::import::ImportFlag;
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::sse::Encryption;
use atoll_core::model::request::Precondition;
use atoll_core::model::results::ObjectView;
use atoll_objects::{BodyDigest, Sealer, StoreFailure, Stored, UploadDestination};
use axum::http::{HeaderMap, StatusCode};
use s3s::dto::{
    Checksum, CopyObjectInput, CopyObjectOutput, CopyObjectResult, CopySource, ETag, MetadataDirective,
    TaggingDirective,
};
use s3s::{S3Request, S3Response};

use crate::s3::buckets::lifecycle;
use crate::s3::objects::conditions::RequestPreconditions;
use crate::s3::objects::encryption::{Protection, Purpose};
use crate::s3::objects::reading::open_data;
use crate::s3::objects::versions::version_id;
use crate::s3::objects::writing::{Written, write_version};
use crate::s3::objects::{lock, storage_class, tags, versions};
use crate::s3::protocol::checksums::{self, Algorithm, BodyHasher};
use crate::s3::protocol::errors::{S3Error, S3Result, invalid_argument, invalid_request, not_implemented};
use crate::s3::protocol::headers::{REDIRECT, copy_source, header_text, stored_headers, stored_metadata};
use crate::s3::request::call::{Call, OpenBucket, key, precondition_failed, time};
use crate::s3::request::{retries, routing};
use crate::s3::security::acl;
use crate::s3::security::permissions::AccessAttempt;

/// The source object of a copy.
pub(in crate::s3) struct Source {
    pub(in crate::s3) bucket: OpenBucket,
    pub(in crate::s3) key: Key,
    pub(in crate::s3) view: ObjectView,
    protection: Protection,
    /// Whether the request specified a source version ID.
    has_version_id: bool,
    /// Set if another engine stores the source.
    other_engine: Option<Box<Call>>,
}

impl Source {
    /// Returns the source version ID as reported in responses.
    pub(in crate::s3) fn id(&self) -> Option<String> {
        versions::visible_version_id(&self.bucket, &self.view.id)
    }

    /// Returns the call through which the source is read.
    fn reader<'a>(&'a self, call: &'a Call) -> &'a Call {
        self.other_engine.as_deref().unwrap_or(call)
    }

    /// Returns whether the source has this bucket and key.
    fn is_same_object(&self, bucket: &OpenBucket, key: &Key) -> bool {
        self.bucket.name == bucket.name && self.key == *key
    }
}

/// Resolves `x-amz-copy-source` and checks that the caller may read the object.
///
/// # Errors
/// 403 if access is denied or the source is archived, 404 if the source does not exist, or 412 if
/// a source precondition fails.
pub(in crate::s3) async fn source(call: &Call) -> Result<Source, S3Error> {
    let headers = &call.head.headers;
    let Some(CopySource::Bucket {
        bucket: bucket_name,
        key: name,
        version_id: id,
    }) = copy_source(headers)
    else {
        return Err(not_implemented(
            "access points are not supported: specify the source as BUCKET/KEY",
        ));
    };
    let tenant_bucket = call.authorized().caller.grant.namespace(&bucket_name);
    let bucket = call.resolve_bucket(tenant_bucket?, &bucket_name);
    let attempt = AccessAttempt {
        version: id.as_deref(),
        ..AccessAttempt::new("GetObject", &bucket, Some(&name))
    };
    let other_engine = routing::source_call(call, &bucket).await?;
    let reader = other_engine.as_deref().unwrap_or(call);
    let context = reader.authorize(&attempt).await?;
    let bucket = reader.open(bucket, context).await?;
    bucket.check_owner(headers.get("x-amz-source-expected-bucket-owner"))?;
    let key = key(&name)?;
    let id = version_id(&bucket.settings, id.as_deref())?;
    let found = reader.version(&bucket, &key, id.clone()).await?;
    if id.is_some() && found.as_ref().is_some_and(|found| found.version.is_delete_marker) {
        let detail = "the copy source is a delete marker: specify another version";
        return Err(invalid_request(detail));
    }
    let mut view = versions::require_present(&bucket, found, id.is_some())?;
    let protection = Protection::unlock(call, &bucket, &view.version, Purpose::CopySource).await?;
    protection.reveal(&mut view.version)?;
    let checked = RequestPreconditions::for_copy_source(call).check(&view);
    // A copy never returns 304, so every failed condition is a 412.
    checked.map_err(|_| precondition_failed())?;
    storage_class::check_readable(call, &view.version)?;
    let version = id.as_ref().map(SubKey::as_str);
    call.audit_object(
        "s3.GetObject",
        (&*bucket_name, key.as_str(), version),
        StatusCode::OK,
    );
    call.log_copy_source(
        &reader.api,
        (&bucket.name, key.as_str(), version),
        view.version.size,
    );
    Ok(Source {
        bucket,
        key,
        view,
        protection,
        has_version_id: id.is_some(),
        other_engine,
    })
}

const SOURCE_TOO_LARGE: &str =
    "the specified copy source is larger than the maximum allowable size for a copy source: 5368709120";

/// Copies a byte range of the source to a destination.
pub(in crate::s3) async fn store_range<D: BodyDigest>(
    call: &Call,
    source: &Source,
    to: &UploadDestination<'_>,
    range: Range<u64>,
    sealer: Option<Sealer>,
    digest: D,
) -> Result<(Stored, D), S3Error> {
    let objects = &call.api.objects;
    let size = range.end - range.start;
    let admission = &call.authorized().admission;
    let object = (&source.bucket, &source.key);
    let bytes = open_data(
        source.reader(call),
        object,
        &source.view,
        &source.protection,
        range,
    )
    .await?;
    let storing = objects.store_sealed(to, Some(size), bytes, sealer, digest, admission);
    storing.await.map_err(|err| match err {
        StoreFailure::Body(err) | StoreFailure::Region(err) => S3Error::from(err),
        StoreFailure::TooLarge => invalid_request(SOURCE_TOO_LARGE),
    })
}

/// An object's system headers and user-defined metadata.
struct CopyMetadata {
    headers: Vec<(String, String)>,
    metadata: Vec<(String, String)>,
}

/// Attributes that the request overrides. All other attributes are copied from the source.
struct CopyOverrides {
    description: Option<CopyMetadata>,
    tags: Option<Vec<(String, String)>>,
    algorithm: Option<Algorithm>,
    /// The website redirect location. Always taken from the request, regardless of the metadata
    /// directive.
    redirect: Option<String>,
    /// Whether the request specifies a storage class. This counts as the change required to copy an
    /// object onto itself, even if the class is unchanged.
    sets_storage_class: bool,
}

impl CopyOverrides {
    fn from_request(headers: &HeaderMap, input: &CopyObjectInput) -> Result<Self, S3Error> {
        let is_replaced = |directive: Option<&str>, replace: &str| match directive {
            None | Some("COPY") => Ok(false),
            Some(requested) if requested == replace => Ok(true),
            Some(_) => Err(invalid_argument("unknown directive: use COPY or REPLACE")),
        };
        let directive = input.metadata_directive.as_ref().map(MetadataDirective::as_str);
        let description = if is_replaced(directive, MetadataDirective::REPLACE)? {
            Some(CopyMetadata {
                headers: stored_headers(headers),
                metadata: stored_metadata(input.metadata.clone())?,
            })
        } else {
            None
        };
        let directive = input.tagging_directive.as_ref().map(TaggingDirective::as_str);
        let tags = if is_replaced(directive, TaggingDirective::REPLACE)? {
            Some(tags::from_header(input.tagging.as_deref())?)
        } else {
            None
        };
        Ok(Self {
            description,
            tags,
            algorithm: Algorithm::from_request(input.checksum_algorithm.as_ref())?,
            redirect: header_text(headers, REDIRECT)
                .filter(|to| !to.is_empty())
                .map(str::to_owned),
            sets_storage_class: input.storage_class.is_some(),
        })
    }

    fn is_empty(&self) -> bool {
        self.description.is_none()
            && self.tags.is_none()
            && self.algorithm.is_none()
            && self.redirect.is_none()
            && !self.sets_storage_class
    }

    /// Builds the metadata of the copy, without its data.
    fn applied_to(self, source: &ObjectView) -> ObjectVersion {
        let version = &source.version;
        let CopyMetadata { headers, metadata } = self.description.unwrap_or_else(|| {
            // The source's ACL is not among these headers.
            let copied = version.visible_headers().filter(|(name, _)| name != REDIRECT);
            let redirect = self.redirect.map(|location| (REDIRECT.to_owned(), location));
            CopyMetadata {
                headers: copied.cloned().chain(redirect).collect(),
                metadata: version.metadata.clone(),
            }
        });
        ObjectVersion {
            size: version.size,
            etag: version.etag.clone(),
            headers,
            metadata,
            checksums: version.checksums.clone(),
            part_sizes: version.part_sizes.clone(),
            tags: self.tags.unwrap_or_else(|| source.tags.clone()),
            ..ObjectVersion::default()
        }
    }
}

/// Opens the destination bucket after checking that the caller may write the copy and set its tags.
/// Copying the source's tags also requires permission to read them.
async fn open_destination(
    call: &Call,
    source: &Source,
    changes: &CopyOverrides,
    key: &Key,
) -> Result<OpenBucket, S3Error> {
    if changes.tags.is_none() && !source.view.tags.is_empty() {
        tags::check_readable(
            source.reader(call),
            (&source.bucket, &source.key),
            &source.view,
            source.has_version_id,
        )?;
    }
    let attempt = AccessAttempt {
        tags: changes.tags.as_deref().unwrap_or(&source.view.tags),
        ..AccessAttempt::new("CopyObject", call.bucket_name()?, Some(key.as_str()))
    };
    let bucket = call.bucket_for(&attempt).await?;
    tags::check_new(call, (&bucket, key), attempt.tags)?;
    Ok(bucket)
}

/// Stores the source's bytes under the key of the copy, and updates the copy's digests if needed.
async fn store(
    call: &Call,
    source: &Source,
    (bucket, key): (&OpenBucket, &Key),
    copy: &mut ObjectVersion,
    requested: Option<Algorithm>,
    protection: &Protection,
) -> Result<Stored, S3Error> {
    let existing = checksums::stored(&copy.checksums).map(|(existing, ..)| existing);
    // An object above the size limit can only be copied onto itself, and then keeps its parts.
    let merges_parts = !copy.part_sizes.is_empty() && copy.size <= limits::OBJECT_UPLOAD_BYTES_MAX;
    let requested = if merges_parts || protection.is_sealed() || source.protection.is_sealed() {
        requested.or(existing).or(Some(Algorithm::Crc64Nvme))
    } else {
        requested.filter(|requested| Some(*requested) != existing)
    };
    let to = call.destination(bucket, key);
    let is_stored = !source.view.version.has_import_flag(ImportFlag::AtSource);
    if requested.is_none() && is_stored && source.is_same_object(bucket, key) {
        let parts = [Arc::clone(&source.view.version)];
        let admission = &call.authorized().admission;
        return Ok(call.api.objects.join(&to, &parts, admission).await?);
    }
    if copy.size > limits::OBJECT_UPLOAD_BYTES_MAX {
        return Err(invalid_request(SOURCE_TOO_LARGE));
    }
    let sums = requested.map(|algorithm| BodyHasher::new([algorithm]));
    let (stored, sums) =
        store_range(call, source, &to, 0..copy.size, protection.object_sealer(), sums).await?;
    if let Some((algorithm, sums)) = requested.zip(sums) {
        let mut digests = sums.finish();
        copy.etag = digests.etag();
        copy.checksums = digests.take_stored(algorithm);
        copy.part_sizes.clear();
    }
    Ok(stored)
}

/// Returns the precondition for writing the copy.
async fn write_condition(
    call: &Call,
    source: &Source,
    bucket: &OpenBucket,
    key: &Key,
) -> Result<Precondition, S3Error> {
    let conditions = RequestPreconditions::for_target(call, &call.head.headers);
    let condition = conditions.for_write(call, (bucket, key), None).await?;
    if condition != Precondition::None || !source.is_same_object(bucket, key) || source.has_version_id {
        return Ok(condition);
    }
    // The copy must not bring back the source after a concurrent write or delete.
    Ok(if RequestPreconditions::for_copy_source(call).is_empty() {
        Precondition::CurrentIs(source.view.written)
    } else {
        Precondition::Matches(vec![source.view.version.etag.clone()])
    })
}

/// Describes a stored copy.
pub(in crate::s3) fn copy_result(written: &Written, etag: String, sums: Checksum) -> CopyObjectResult {
    checksums::with_checksums!(
        sums,
        CopyObjectResult {
            checksum_type: sums.checksum_type,
            e_tag: Some(ETag::Strong(etag)),
            last_modified: Some(time(written.at)),
        }
    )
}

pub(in crate::s3) async fn copy(
    call: &Call,
    request: S3Request<CopyObjectInput>,
) -> S3Result<S3Response<CopyObjectOutput>> {
    let input = &request.input;
    let key = key(&input.key)?;
    let changes = CopyOverrides::from_request(&call.head.headers, input)?;
    let source = source(call).await?;
    let bucket = open_destination(call, &source, &changes, &key).await?;
    let lock_header = lock::for_new_object(call, (&bucket, &key), &request.headers)?;
    let protection = Protection::create(call, &bucket, &call.head.headers).await?;
    let is_plain = [&protection, &source.protection]
        .iter()
        .all(|side| side.encryption == Encryption::None);
    let is_unchanged = changes.is_empty() && is_plain && lock_header.is_none();
    if source.is_same_object(&bucket, &key) && is_unchanged && !source.has_version_id {
        let detail = "this copy request is illegal because it is trying to copy an object to itself without changing the object's metadata, tags, storage class, checksum or encryption";
        return Err(invalid_request(detail));
    }
    let acl_header = acl::for_new_object(call, &bucket, &key, &request.headers)?;
    let condition = write_condition(call, &source, &bucket, &key).await?;
    let algorithm = changes.algorithm;
    let mut version = changes.applied_to(&source.view);
    version.headers.extend(acl_header.into_iter().chain(lock_header));
    version.set_storage(storage_class::requested(&call.head.headers)?);
    let target = (&bucket, &key);
    let stored = store(call, &source, target, &mut version, algorithm, &protection).await?;
    version.bytes = stored.bytes.clone();
    let sums = checksums::to_dto(&version.checksums);
    protection.seal_object(&mut version, &stored);
    let etag = version.etag.clone();
    let object = (key.as_str(), version.size, &version.tags[..]);
    let expiration = lifecycle::expiration_header(&bucket, object, call.now());
    let written = write_version(call, &bucket, &key, version, condition, None).await?;
    // The data must stay pinned until the record refers to it.
    drop(stored);
    // An earlier attempt may have copied another version of the source.
    if written
        .original_etag
        .as_ref()
        .is_some_and(|original| *original != etag)
    {
        return Ok(Box::pin(retries::replay(call, written)).await);
    }
    let output = CopyObjectOutput {
        copy_object_result: Some(copy_result(&written, etag, sums)),
        copy_source_version_id: source.id(),
        expiration,
        version_id: written.id,
        ..CopyObjectOutput::default()
    };
    Ok(S3Response::with_headers(output, protection.headers()))
}
