//! Applies a write once, however often an SDK retries it (decision 0105).
//!
//! All attempts of a call carry the same `amz-sdk-invocation-id`, from which the idempotency keys of
//! its writes are derived. A retry runs like a first attempt, and its write receives the stored
//! outcome. If the retry fails before it writes, for example because the first attempt has removed
//! the multipart upload, [`recover`] builds the response from the stored outcome.

use std::sync::atomic::{AtomicBool, Ordering};

use atoll_coordinator::consistency::{Retry, unknown_outcome};
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Key, Namespace, RegionId, SubKey};
use atoll_core::model::objects::bucket::{Bucket, ObjectQuery, Versioning};
use atoll_core::model::objects::import::client_version_id;
use atoll_core::model::objects::object::parse_version_id;
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency};
use atoll_core::model::request::{Action, Applied, Operation, Precondition, Query, Request, WriteEffect};
use atoll_core::model::results::ObjectView;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Response, StatusCode};
use s3s::dto::{self, Checksum, CopyPartResult, ETag, PutObjectOutput, UploadPartOutput};
use s3s::{S3ErrorCode, S3Response};
use tokio::sync::OnceCell;

use crate::s3::multipart::{completion, uploads};
use crate::s3::objects::copy;
use crate::s3::objects::encryption::{Protection, Purpose};
use crate::s3::objects::writing::{Deleted, Written};
use crate::s3::protocol::checksums::{self, with_checksums};
use crate::s3::protocol::errors::{S3Error, S3Result};
use crate::s3::protocol::headers::header_text;
use crate::s3::request::call::{Call, OpenBucket, time};
use crate::s3::security::guard;
use crate::s3::security::signature::has_v4_header;

/// Headers that are equal in all attempts. They keep different requests apart if a faulty client
/// reuses an invocation ID.
const IDENTIFYING_HEADERS: [&str; 8] = [
    "content-md5",
    "if-match",
    "if-none-match",
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc64nvme",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-decoded-content-length",
];

/// One attempt of an SDK call that changes data.
pub(in crate::s3) struct Invocation {
    id: Fingerprint,
    /// Whether the SDK reports an earlier attempt.
    is_retry: bool,
    /// Whether the attempt has reached its write, which then checks for a stored outcome.
    has_submitted: AtomicBool,
    /// The result of [`Retry::catch_up`], shared by all writes of the attempt.
    missing_regions: OnceCell<Vec<RegionId>>,
}

impl Invocation {
    pub(in crate::s3) fn parse(head: &Parts) -> Option<Self> {
        let text = |name: &str| header_text(&head.headers, name).unwrap_or_default();
        let id = text("amz-sdk-invocation-id");
        if id.is_empty() || head.method.is_safe() {
            return None;
        }
        let line = [id, head.method.as_str(), head.uri.query().unwrap_or_default()];
        let parts: Vec<&[u8]> = line
            .into_iter()
            .chain(IDENTIFYING_HEADERS.map(text))
            .map(str::as_bytes)
            .collect();
        let attempt = text("amz-sdk-request")
            .split(';')
            .find_map(|field| field.trim().strip_prefix("attempt="));
        Some(Self {
            id: Fingerprint::from_parts(&parts),
            is_retry: attempt.is_some_and(|number| number != "1"),
            has_submitted: AtomicBool::new(false),
            missing_regions: OnceCell::new(),
        })
    }

    /// `position` and `step` distinguish several writes of the call to one key.
    fn idempotency(&self, bucket: &Namespace, key: &str, position: usize, step: &str) -> Idempotency {
        let step = format!("{position}/{step}");
        let fingerprint = Fingerprint::from_parts(&[&self.id.0, key.as_bytes(), step.as_bytes()]);
        Idempotency::implicit(bucket.clone(), fingerprint)
    }

    async fn catch_up(&self, call: &Call, retry: &Retry<'_>) -> Vec<RegionId> {
        // `DeleteObjects` has no key in its URL, and needs all partitions.
        let key = Key::new(&call.object_key()).ok();
        let missing = self.missing_regions.get_or_init(|| retry.catch_up(key.as_ref()));
        missing.await.clone()
    }
}

impl Call {
    /// Returns the ID of the bucket that this attempt creates.
    pub(in crate::s3) fn new_bucket_id(&self) -> u64 {
        let random = self.api.entropy.next_u64();
        let Some(invocation) = &self.invocation else {
            return random;
        };
        let shared = u64::from_le_bytes(std::array::from_fn(|index| invocation.id.0[index]));
        shared ^ (random & Bucket::ATTEMPT_MASK)
    }

    /// Returns the invocation if every node supports implicit idempotency keys.
    pub(in crate::s3) fn recorded_invocation(&self) -> Option<&Invocation> {
        let levels = &self.api.peers.levels;
        self.invocation
            .as_ref()
            .filter(|_| levels.active() >= FeatureLevel::V3)
    }

    fn retry<'a>(&'a self, namespace: &'a Namespace) -> Retry<'a> {
        Retry {
            executor: &self.api.executor,
            admission: &self.authorized().admission,
            namespace,
        }
    }

    /// Returns the idempotency key for a transaction of this call.
    pub(in crate::s3) fn idempotency(
        &self,
        bucket: &OpenBucket,
        key: &Key,
        writes: &[(Precondition, Operation)],
    ) -> Option<Idempotency> {
        let invocation = self.recorded_invocation()?;
        let step = match writes {
            // Handing an upload over and removing its leftover parts are safe to repeat.
            [(Precondition::Matches(_), Operation::UpdateUpload { .. })] => return None,
            [(_, Operation::UpdateUpload { set, .. })] if set.is_empty() => return None,
            // A removal is repeated with a session token if the version has not arrived yet.
            [.., (Precondition::None, Operation::RemoveObjectVersion { id })]
                if !bucket.session.is_empty() =>
            {
                repeated_removal_step(id)
            }
            [.., (_, Operation::RemoveObjectVersion { id })] => client_version_id(id),
            _ => String::new(),
        };
        invocation.has_submitted.store(true, Ordering::Relaxed);
        Some(invocation.idempotency(&bucket.name, key.as_str(), bucket.position, &step))
    }

    /// Returns the idempotency key for this call's change to the settings of `bucket`.
    pub(in crate::s3) fn settings_idempotency(&self, bucket: &Namespace) -> Option<Idempotency> {
        Some(self.recorded_invocation()?.idempotency(bucket, "", 0, ""))
    }

    /// Returns whether the SDK reports an earlier attempt.
    pub(in crate::s3) fn is_retry(&self) -> bool {
        self.invocation
            .as_ref()
            .is_some_and(|invocation| invocation.is_retry)
    }

    /// Limits an error's claim that nothing was changed to this attempt, if the attempt is a retry.
    /// An SDK reports only its last error, and an earlier attempt may have been applied.
    pub(in crate::s3) fn qualify_error(&self, text: &str) -> String {
        if !self.is_retry() {
            return text.to_owned();
        }
        let unknown = "retry had no effect, but an earlier attempt may have been applied";
        text.replace("nothing was changed", &format!("this {unknown}"))
            .replace("Nothing was changed", &format!("This {unknown}"))
    }

    /// Returns this region if no other region can have received an earlier attempt. An SDK sends
    /// all attempts to one host, and a proxy cannot change the host that Version 4 signs.
    fn region_of_earlier_attempts(&self) -> Option<RegionId> {
        let headers = &self.head.headers;
        let is_signed = self.gateway().is_none() && has_v4_header(headers);
        let region = region_of_host(&self.api.settings.s3_urls, header_text(headers, "host")?)?;
        (is_signed && region == self.api.identity.region).then_some(region)
    }

    /// Runs [`Retry::prepare`] if this call is a retry.
    pub(in crate::s3) async fn prepare_retry(&self, request: &Request) -> Result<(), RequestError> {
        let Some(invocation) = self.invocation.as_ref().filter(|invocation| invocation.is_retry) else {
            return Ok(());
        };
        let retry = self.retry(&request.namespace);
        let earlier = self.region_of_earlier_attempts();
        Box::pin(retry.prepare(request, earlier, invocation.catch_up(self, &retry))).await
    }

    /// Waits until the data that an earlier attempt wrote is as durable as the bucket requires.
    pub(in crate::s3) async fn confirm_original(
        &self,
        bucket: &Namespace,
        key: &Key,
        written: &Written,
    ) -> S3Result<()> {
        let default = || Consistency::parse(&self.api.namespaces.get(bucket).default_consistency);
        let level = self.durability_level().or_else(default);
        if level != Some(Consistency::GlobalQuorum) {
            return Ok(());
        }
        let found = self.original_version(bucket, key, written).await;
        if let Some(found) = found.map_err(|error| error.after_commit("the object was written"))? {
            let objects = &self.api.objects;
            let timeout = self.api.settings.write_timeout;
            Box::pin(objects.confirm_replication(bucket, key, &found.version, level, timeout)).await?;
        }
        Ok(())
    }

    /// Reads the version that an earlier attempt wrote. Without versioning, a later write may have
    /// replaced that version.
    async fn original_version(
        &self,
        bucket: &Namespace,
        key: &Key,
        written: &Written,
    ) -> Result<Option<ObjectView>, RequestError> {
        let id: Option<SubKey> = written.id.as_deref().and_then(parse_version_id);
        let query = ObjectQuery::Version {
            bucket: bucket.clone(),
            key: key.clone(),
            id,
        };
        let mut request = Request::new(bucket.clone(), Action::Read(Query::Objects(query)));
        request.consistency = Some(Consistency::LocalQuorum);
        let objects = &self.api.objects;
        let result = Box::pin(objects.execute(request, &self.authorized().admission)).await?;
        result.into_object()
    }
}

fn repeated_removal_step(version: &SubKey) -> String {
    format!("{version}/again")
}

/// Returns the only region that has an S3 endpoint at `host`.
pub fn region_of_host(s3_urls: &[(RegionId, String)], host: &str) -> Option<RegionId> {
    let endpoints = s3_urls
        .iter()
        .filter(|(_, url)| url.rsplit('/').next() == Some(host));
    let mut regions = endpoints.map(|(region, _)| *region);
    let first = regions.next()?;
    regions.all(|region| region == first).then_some(first)
}

/// The output of an operation that can be rebuilt from a stored outcome.
pub(in crate::s3) trait Replay: Default {
    fn replay(_: &Call, _: Written, _: Checksum) -> Self {
        Self::default()
    }
}

/// Builds the response to an earlier attempt that succeeded.
pub(in crate::s3) async fn replay<T: Replay>(call: &Call, written: Written) -> S3Response<T> {
    let (sums, headers) = Box::pin(describe_original(call, &written))
        .await
        .unwrap_or_default();
    S3Response::with_headers(T::replay(call, written, sums), headers)
}

/// Returns the checksum and the encryption headers of the object or part that an earlier attempt
/// wrote, unless it has been removed. Outcomes omit checksums, which are secret for encrypted data.
async fn describe_original(call: &Call, written: &Written) -> Option<(Checksum, HeaderMap)> {
    let key = Key::new(&call.object_key()).ok()?;
    if guard::parameter(&call.head, "partNumber").is_some() {
        let id = guard::parameter(&call.head, "uploadId")?;
        let bucket = uploads::upload_bucket(call, &id).await.ok()?;
        let (upload, mut parts) = uploads::all_parts(call, &bucket, &key, &id, uploads::NO_PART)
            .await
            .ok()?;
        parts.retain(|part| Some(part.written) == written.timestamp);
        let protection = Protection::unlock_parts(call, &bucket, &upload.object, &mut parts)
            .await
            .ok()?;
        return Some((
            checksums::to_dto(&parts.first()?.part.checksums),
            protection.headers(),
        ));
    }
    let name = call.bucket_name().ok()?;
    let found = call.original_version(name, &key, written).await.ok()?;
    let mut view = found.filter(|view| Some(view.written) == written.timestamp)?;
    let bucket = call
        .open(name.clone(), call.authorized().context.clone())
        .await
        .ok()?;
    let protection = Protection::unlock(call, &bucket, &view.version, Purpose::Parts)
        .await
        .ok()?;
    protection.reveal(&mut view.version).ok()?;
    Some((checksums::to_dto(&view.version.checksums), protection.headers()))
}

/// Replaces a rejection with the response to an earlier attempt that succeeded.
pub(in crate::s3) async fn recover<T: Replay>(
    call: &Call,
    result: S3Result<S3Response<T>>,
) -> S3Result<S3Response<T>> {
    let error = match result {
        Err(error) if depends_on_data(&error) => error,
        result => return result,
    };
    let key = call.object_key();
    let written = Box::pin(earlier_success(call, &key)).await?.ok_or(error)?;
    Ok(replay(call, written).await)
}

/// Like [`recover`], for the deletion of an object or of its `version`. See [`OpenBucket::position`].
pub(in crate::s3) async fn recover_delete(
    call: &Call,
    key: &str,
    version: Option<&str>,
    position: usize,
    result: S3Result<Deleted>,
) -> S3Result<Deleted> {
    let error = match result {
        Err(error) if depends_on_data(&error) => error,
        result => return result,
    };
    let Some(id) = version.and_then(|id| SubKey::new(id).ok()) else {
        let applied = Box::pin(stored_success(call, key, position, ""))
            .await?
            .ok_or(error)?;
        return Ok(Written::new(call, &applied, Versioning::Off).into());
    };
    let applied = match Box::pin(stored_success(call, key, position, &repeated_removal_step(&id))).await {
        Ok(Some(applied)) => applied,
        _ => Box::pin(stored_success(call, key, position, id.as_str()))
            .await?
            .ok_or(error)?,
    };
    Ok(Deleted {
        id: Some(id.to_string()),
        is_marker: applied
            .iter()
            .any(|write| write.effect == WriteEffect::DeleteMarkerRemoved),
    })
}

/// Handles a retry that has failed with `NoSuchBucket`. Returns the response to an earlier attempt
/// that changed the bucket's settings, or `None` if no attempt was applied.
///
/// # Errors
/// Reports an unknown outcome if the records of a former bucket may be inaccessible.
pub(in crate::s3) async fn recover_without_bucket(call: &Call) -> S3Result<Option<Response<Body>>> {
    let api = &call.api;
    if let Some(bucket) = call
        .authorized
        .get()
        .and_then(|authorized| authorized.bucket.as_ref())
        && let Some(keyed) = call.settings_idempotency(&api.namespaces.settings_name(bucket))
    {
        let store = &api.settings_store;
        if store.is_retry(Some(&keyed)).await? {
            let mut response = Response::new(Body::empty());
            if call.head.method == Method::DELETE || guard::parameter(&call.head, "policy").is_some() {
                *response.status_mut() = StatusCode::NO_CONTENT;
            }
            return Ok(Some(response));
        }
        // The former bucket can belong to another generation, engine or tenant.
        let was_dropped = keyed.scope.namespace != *bucket;
        if !was_dropped && !api.placements.is_used() && !api.settings.s3_global_names {
            return Ok(None);
        }
    }
    Err(S3Error::from(RequestError::Unavailable {
        reason: "the bucket does not exist, but an earlier attempt of this write may have been applied \
                 before the bucket was removed"
            .to_owned(),
        outcome_unknown: true,
    }))
}

/// Returns whether an earlier attempt, or a write that followed it, can have caused `error`.
fn depends_on_data(error: &S3Error) -> bool {
    let status = error.status_code();
    matches!(
        status,
        Some(StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED)
    ) || *error.code() == S3ErrorCode::InvalidObjectState
        || error.code().as_str() == "QuotaExceeded"
}

/// Returns the version that an earlier attempt wrote to `key`.
pub(in crate::s3) async fn earlier_success(call: &Call, key: &str) -> S3Result<Option<Written>> {
    let Some(applied) = stored_success(call, key, 0, "").await? else {
        return Ok(None);
    };
    let bucket = call.bucket_name()?;
    let Some(settings) = call.api.namespaces.get(bucket).bucket else {
        return Ok(Some(Written::new(call, &applied, Versioning::Enabled)));
    };
    let written = Written::new(call, &applied, settings.versioning);
    let key = Key::new(key)?;
    call.confirm_original(bucket, &key, &written).await?;
    Ok(Some(written))
}

/// Returns the results of an earlier attempt's write to `key`. They outlive a `DeleteBucket`.
async fn stored_success(
    call: &Call,
    key: &str,
    position: usize,
    step: &str,
) -> S3Result<Option<Vec<Applied>>> {
    let Some((invocation, key)) = call.recorded_invocation().zip(Key::new(key).ok()) else {
        return Ok(None);
    };
    let bucket = call.bucket_name()?;
    if !invocation.is_retry && call.api.namespaces.read(bucket, |config| config.bucket.is_none()) {
        return Ok(None);
    }
    let retry = call.retry(bucket);
    let has_submitted = invocation.has_submitted.load(Ordering::Relaxed);
    if has_submitted && !invocation.is_retry {
        return Ok(None);
    }
    let missing = if invocation.is_retry && !has_submitted {
        invocation.catch_up(call, &retry).await
    } else {
        Vec::new()
    };
    match retry
        .stored_outcome(&key, invocation.idempotency(bucket, key.as_str(), position, step))
        .await
    {
        Ok(Some(Ok(applied))) => Ok(Some(applied)),
        Ok(None) if !missing.is_empty() => Err(unknown_outcome(missing[0]).into()),
        Err(error) if invocation.is_retry => Err(error
            .after_commit("an earlier attempt may have been applied")
            .into()),
        _ => Ok(None),
    }
}

/// Returns the visible ID of the version whose tags an earlier attempt changed.
pub(in crate::s3) fn updated_version_id(written: Written) -> Option<String> {
    let is_versioned = written.versioning != Versioning::Off;
    written.original_etag.filter(|_| is_versioned)
}

impl Replay for PutObjectOutput {
    fn replay(_: &Call, written: Written, sums: Checksum) -> Self {
        with_checksums!(
            sums,
            PutObjectOutput {
                checksum_type: sums.checksum_type,
                e_tag: written.original_etag.map(ETag::Strong),
                version_id: written.id,
                ..Self::default()
            }
        )
    }
}

impl Replay for dto::CopyObjectOutput {
    fn replay(_: &Call, mut written: Written, sums: Checksum) -> Self {
        let etag = written.original_etag.take().unwrap_or_default();
        Self {
            copy_object_result: Some(copy::copy_result(&written, etag, sums)),
            version_id: written.id,
            ..Self::default()
        }
    }
}

impl Replay for dto::CreateMultipartUploadOutput {
    fn replay(call: &Call, written: Written, _: Checksum) -> Self {
        let (bucket, key) = call.bucket_and_key();
        Self {
            bucket: Some(bucket),
            key: Some(key),
            upload_id: written.original_etag,
            ..Self::default()
        }
    }
}

impl Replay for dto::CompleteMultipartUploadOutput {
    fn replay(call: &Call, written: Written, sums: Checksum) -> Self {
        Self {
            version_id: written.id,
            ..completion::completion_output(call, written.original_etag.unwrap_or_default(), sums)
        }
    }
}

impl Replay for UploadPartOutput {
    fn replay(_: &Call, written: Written, sums: Checksum) -> Self {
        with_checksums!(
            sums,
            UploadPartOutput {
                e_tag: written.original_etag.map(ETag::Strong),
                ..Self::default()
            }
        )
    }
}

impl Replay for dto::UploadPartCopyOutput {
    fn replay(_: &Call, written: Written, sums: Checksum) -> Self {
        let result = with_checksums!(
            sums,
            CopyPartResult {
                e_tag: written.original_etag.map(ETag::Strong),
                last_modified: Some(time(written.at)),
            }
        );
        Self {
            copy_part_result: Some(result),
            ..Self::default()
        }
    }
}

impl Replay for dto::PutObjectTaggingOutput {
    fn replay(_: &Call, written: Written, _: Checksum) -> Self {
        Self {
            version_id: updated_version_id(written),
        }
    }
}

impl Replay for dto::DeleteObjectTaggingOutput {
    fn replay(_: &Call, written: Written, _: Checksum) -> Self {
        Self {
            version_id: updated_version_id(written),
        }
    }
}

impl Replay for dto::AbortMultipartUploadOutput {}
impl Replay for dto::PutObjectAclOutput {}
impl Replay for dto::PutObjectLegalHoldOutput {}
impl Replay for dto::PutObjectRetentionOutput {}
impl Replay for dto::RestoreObjectOutput {}
