//! Applies a write once, however often an SDK retries it (decision 0105).
//!
//! All attempts of a call carry the same `amz-sdk-invocation-id`, from which the idempotency keys of
//! its writes are derived. A retry runs like a first attempt, and its write receives the stored
//! outcome. If the retry fails before it writes, for example because the first attempt has removed
//! the multipart upload, [`recover`] builds the response from the stored outcome.

use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::StatusCode;
use axum::http::request::Parts;
use s3s::dto::{self, ETag};
use s3s::{S3Error, S3ErrorCode, S3Response, S3Result};
use tokio::sync::OnceCell;

use crate::api::s3::call::{Call, OpenBucket, time};
use crate::api::s3::headers::header_text;
use crate::api::s3::objects::Written;
use crate::coordinator::retries::{Retry, unknown_outcome};
use crate::model::bucket::{ObjectQuery, Versioning};
use crate::model::errors::RegionError;
use crate::model::feature_level::FeatureLevel;
use crate::model::idempotency::{Fingerprint, Idempotency, IdempotencyKey, IdempotencyScope};
use crate::model::ids::{Key, Namespace, RegionId, SubKey};
use crate::model::object::{NULL_VERSION, parse_version_id};
use crate::model::request::{Action, Operation, Precondition, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::Consistency;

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
pub(super) struct Invocation {
    id: Fingerprint,
    /// Whether the SDK reports an earlier attempt.
    pub(super) is_retry: bool,
    /// Whether the attempt has reached its write, which then checks for a stored outcome.
    has_submitted: AtomicBool,
    /// The result of [`Retry::catch_up`], shared by all writes of the attempt.
    missing_regions: OnceCell<Vec<RegionId>>,
}

impl Invocation {
    pub(super) fn parse(head: &Parts) -> Option<Self> {
        let text = |name: &str| header_text(&head.headers, name).unwrap_or_default();
        let id = text("amz-sdk-invocation-id");
        if id.is_empty() || head.method.is_safe() {
            return None;
        }
        let line = [id, head.method.as_str(), head.uri.query().unwrap_or_default()];
        let parts = line.into_iter().chain(IDENTIFYING_HEADERS.map(text));
        let parts: Vec<&[u8]> = parts.map(str::as_bytes).collect();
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

    /// Returns the ID of the bucket that the call creates.
    pub(super) fn bucket_id(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|index| self.id.0[index]))
    }

    /// `position` and `step` distinguish several writes of the call to one key.
    fn idempotency(&self, bucket: &Namespace, key: &Key, position: usize, step: &str) -> Idempotency {
        let step = format!("{position}/{step}");
        let fingerprint = Fingerprint::from_parts(&[&self.id.0, key.as_str().as_bytes(), step.as_bytes()]);
        Idempotency {
            scope: IdempotencyScope {
                namespace: bucket.clone(),
                key: IdempotencyKey::implicit(fingerprint),
            },
            fingerprint,
            pin_to: None,
        }
    }

    async fn catch_up(&self, call: &Call, retry: &Retry<'_>) -> Vec<RegionId> {
        // `DeleteObjects` has no key in its URL, and needs all partitions.
        let key = Key::new(&call.bucket_and_key().1).ok();
        let missing = self.missing_regions.get_or_init(|| retry.catch_up(key.as_ref()));
        missing.await.clone()
    }
}

impl Call {
    /// Returns the invocation if every node supports implicit idempotency keys.
    pub(super) fn recorded_invocation(&self) -> Option<&Invocation> {
        let levels = &self.api.regions.peers.levels;
        self.invocation
            .as_ref()
            .filter(|_| levels.active() >= FeatureLevel::V3)
    }

    fn retry<'a>(&'a self, namespace: &'a Namespace) -> Retry<'a> {
        Retry {
            executor: &self.api.objects.records.executor,
            admission: &self.authorized().admission,
            namespace,
        }
    }

    /// Returns the idempotency key for a transaction of this call.
    pub(super) fn idempotency(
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
                format!("{id}/again")
            }
            [.., (_, Operation::RemoveObjectVersion { id })] => id.to_string(),
            _ => String::new(),
        };
        invocation.has_submitted.store(true, Ordering::Relaxed);
        Some(invocation.idempotency(&bucket.name, key, bucket.position, &step))
    }

    /// Runs [`Retry::prepare`] if this call is a retry.
    pub(super) async fn prepare_retry(&self, request: &Request) -> Result<(), RegionError> {
        let Some(invocation) = self.invocation.as_ref().filter(|invocation| invocation.is_retry) else {
            return Ok(());
        };
        let retry = self.retry(&request.namespace);
        Box::pin(retry.prepare(request, None, invocation.catch_up(self, &retry))).await
    }

    /// Waits until the data that an earlier attempt wrote is as durable as the bucket requires.
    pub(super) async fn confirm_original(
        &self,
        bucket: &Namespace,
        key: &Key,
        written: &Written,
    ) -> S3Result<()> {
        let default = || Consistency::parse(&self.api.namespaces.get(bucket).default_consistency);
        let level = self.level().or_else(default);
        if level != Some(Consistency::GlobalQuorum) {
            return Ok(());
        }
        let id: Option<SubKey> = written.id.as_deref().and_then(parse_version_id);
        let query = ObjectQuery::Version {
            bucket: bucket.clone(),
            key: key.clone(),
            id,
        };
        let mut request = Request::new(bucket.clone(), Action::Read(Query::Objects(query)));
        request.consistency = Some(Consistency::LocalQuorum);
        let objects = &self.api.objects;
        let found = Box::pin(objects.execute(request, &self.authorized().admission)).await;
        let found = found.map_err(|error| error.after_commit("the object was written"))?;
        if let QueryResult::Object(Some(found)) = found {
            let timeout = self.api.settings.write_timeout;
            Box::pin(objects.confirm_replication(bucket, key, &found.version, level, timeout)).await?;
        }
        Ok(())
    }
}

/// The output of an operation that can be rebuilt from a stored outcome.
pub(super) trait Replay {
    fn replay(call: &Call, written: Written) -> Self;
}

/// Replaces a rejection with the response to an earlier attempt that succeeded.
pub(super) async fn recover<T: Replay>(
    call: &Call,
    result: S3Result<S3Response<T>>,
) -> S3Result<S3Response<T>> {
    let error = match result {
        Err(error) if depends_on_data(&error) => error,
        result => return result,
    };
    let key = call.bucket_and_key().1;
    let written = Box::pin(earlier_success(call, &key, 0)).await?.ok_or(error)?;
    Ok(S3Response::new(T::replay(call, written)))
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

/// Returns the version that an earlier attempt wrote to `key`. See [`OpenBucket::position`].
pub(super) async fn earlier_success(call: &Call, key: &str, position: usize) -> S3Result<Option<Written>> {
    let Some(invocation) = call.recorded_invocation() else {
        return Ok(None);
    };
    let bucket = call.bucket_name()?;
    let settings = call.api.namespaces.get(bucket).bucket;
    let Some((settings, key)) = settings.zip(Key::new(key).ok()) else {
        return Ok(None);
    };
    let retry = call.retry(bucket);
    let missing = match (
        invocation.is_retry,
        invocation.has_submitted.load(Ordering::Relaxed),
    ) {
        (false, true) => return Ok(None),
        (true, false) => invocation.catch_up(call, &retry).await,
        _ => Vec::new(),
    };
    match retry
        .stored_outcome(&key, invocation.idempotency(bucket, &key, position, ""))
        .await
    {
        Ok(Some(Ok(applied))) => {
            let written = Written::new(call, &applied, settings.versioning);
            call.confirm_original(bucket, &key, &written).await?;
            Ok(Some(written))
        }
        Ok(None) if !missing.is_empty() => Err(unknown_outcome(missing[0]).into()),
        Err(error) if invocation.is_retry => Err(error
            .after_commit("an earlier attempt may have been applied")
            .into()),
        _ => Ok(None),
    }
}

impl Replay for dto::PutObjectOutput {
    fn replay(_: &Call, written: Written) -> Self {
        Self {
            e_tag: written.original_etag.map(ETag::Strong),
            version_id: written.id,
            ..Self::default()
        }
    }
}

impl Replay for dto::CopyObjectOutput {
    fn replay(_: &Call, written: Written) -> Self {
        Self {
            copy_object_result: Some(dto::CopyObjectResult {
                e_tag: written.original_etag.map(ETag::Strong),
                last_modified: Some(time(written.at)),
                ..dto::CopyObjectResult::default()
            }),
            version_id: written.id,
            ..Self::default()
        }
    }
}

impl Replay for dto::DeleteObjectOutput {
    fn replay(_: &Call, written: Written) -> Self {
        let is_marker = written.versioning != Versioning::Off;
        Self {
            delete_marker: is_marker.then_some(true),
            version_id: written.id.or_else(|| is_marker.then(|| NULL_VERSION.to_owned())),
            ..Self::default()
        }
    }
}

impl Replay for dto::CompleteMultipartUploadOutput {
    fn replay(call: &Call, written: Written) -> Self {
        let (bucket, key) = call.bucket_and_key();
        Self {
            bucket: Some(bucket),
            key: Some(key),
            location: Some(call.url()),
            e_tag: written.original_etag.map(ETag::Strong),
            version_id: written.id,
            ..Self::default()
        }
    }
}

impl Replay for dto::AbortMultipartUploadOutput {
    fn replay(_: &Call, _: Written) -> Self {
        Self::default()
    }
}

impl Replay for dto::UploadPartOutput {
    fn replay(_: &Call, written: Written) -> Self {
        Self {
            e_tag: written.original_etag.map(ETag::Strong),
            ..Self::default()
        }
    }
}

impl Replay for dto::UploadPartCopyOutput {
    fn replay(_: &Call, written: Written) -> Self {
        Self {
            copy_part_result: Some(dto::CopyPartResult {
                e_tag: written.original_etag.map(ETag::Strong),
                last_modified: Some(time(written.at)),
                ..dto::CopyPartResult::default()
            }),
            ..Self::default()
        }
    }
}
