//! `DeleteObjects`. The keys are authorized in order and deleted concurrently, so that their round
//! trips to other regions overlap (decision 0104).

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use atoll_core::model::request::Precondition;
use atoll_runtime::admission::{Permit, Queue};
use axum::http::StatusCode;
use s3s::dto::{
    DeleteObjectsInput, DeleteObjectsOutput, DeletedObject, Error as FailedObject, ObjectIdentifier,
};
use s3s::{S3ErrorCode, S3Response};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::s3::objects::conditions::DeleteConditions;
use crate::s3::objects::versions::version_id;
use crate::s3::objects::writing::{Deleted, delete_one};
use crate::s3::protocol::errors::{S3Error, S3Result, error, malformed_xml};
use crate::s3::request::call::{Call, OpenBucket, no_such_bucket};
use crate::s3::request::retries::recover_delete;
use crate::s3::security::permissions::AccessAttempt;

/// Time that each key adds to the write timeout. The largest request can cross a link that packet
/// loss limits to 20 KB/s, and still ends before the 60 s after which SDKs disconnect.
const TIME_PER_KEY: Duration = Duration::from_millis(30);

/// Permission to have one key in flight.
enum Slot {
    /// Every request has one slot, so that a stalled bucket cannot block deletes in other buckets.
    Reserved {
        _guard: OwnedMutexGuard<()>,
    },
    Pooled {
        _permit: Permit,
    },
}

/// An authorized delete that can start.
struct Admitted {
    /// `None` for a retry whose bucket is missing.
    bucket: Option<OpenBucket>,
    id: Option<SubKey>,
    slot: Slot,
}

/// A `DeleteObjects` request that is starting its deletes.
struct BulkDelete<'a> {
    call: &'a Call,
    bucket_name: &'a str,
    reserved_slot: Arc<Mutex<()>>,
    /// No delete starts after this time.
    deadline: Instant,
}

impl BulkDelete<'_> {
    /// Waits for a slot, then authorizes and audits the deletion of `object`.
    async fn admit(&self, object: &ObjectIdentifier) -> S3Result<Admitted> {
        let call = self.call;
        let slot = tokio::select! {
            biased;
            () = sleep_until(self.deadline) => {
                let detail = "this attempt timed out before it started to delete the key: try again";
                return Err(error(S3ErrorCode::SlowDown, detail));
            }
            guard = Arc::clone(&self.reserved_slot).lock_owned() => Slot::Reserved { _guard: guard },
            permit = call.authorized().admission.acquire(Queue::BulkDeletes) => Slot::Pooled { _permit: permit },
        };
        let key = object.key.as_str();
        let version = object.version_id.as_deref();
        let attempt = AccessAttempt {
            version,
            ..AccessAttempt::new("DeleteObjects", call.bucket_name()?, Some(key))
        };
        let bucket = match call.bucket_for(&attempt).await {
            Err(err) if call.is_retry() && is_missing_bucket(&err) => None,
            opened => Some(opened?),
        };
        let settings = bucket
            .as_ref()
            .map(|bucket| Arc::clone(&bucket.settings))
            .unwrap_or_default();
        let id = version_id(&settings, version)?;
        // Logged first, because a delete can take effect after a timeout or a disconnect.
        call.audit_object(
            "s3.DeleteObject",
            (self.bucket_name, key, version),
            StatusCode::ACCEPTED,
        );
        Ok(Admitted { bucket, id, slot })
    }
}

/// Handles `DeleteObjects`. Reports each key individually, in the order of the request.
pub(in crate::s3) async fn delete(
    call: &Arc<Call>,
    input: DeleteObjectsInput,
) -> S3Result<S3Response<DeleteObjectsOutput>> {
    let objects = input.delete.objects;
    if !(1..=limits::OBJECT_LISTING_MAX).contains(&objects.len()) {
        return Err(malformed_xml("the request must list between 1 and 1000 objects"));
    }
    let timeout = call.api.settings.write_timeout + TIME_PER_KEY * objects.len() as u32;
    let request = BulkDelete {
        call,
        bucket_name: &input.bucket,
        reserved_slot: Arc::default(),
        deadline: *call.bulk_deadline.get_or_init(|| Instant::now() + timeout),
    };
    // A disconnect drops the set, which cancels the deletes that have not been submitted.
    let mut tasks = JoinSet::new();
    let mut outcomes = Vec::with_capacity(objects.len());
    for (position, object) in objects.into_iter().enumerate() {
        match request.admit(&object).await {
            Ok(admitted) => {
                let call = Arc::clone(call);
                tasks.spawn(async move {
                    // Boxed, because a finished task keeps its memory until it is joined.
                    let outcome = Box::pin(execute(&call, &object, position, admitted)).await;
                    (position, object, outcome)
                });
            }
            Err(err) => {
                call.log_batch_delete(&object.key, object.version_id.as_deref(), Some(&err));
                if is_missing_bucket(&err) && tasks.is_empty() {
                    return Err(err);
                }
                outcomes.push((position, object, Err(err)));
            }
        }
    }
    outcomes.extend(tasks.join_all().await);
    if outcomes
        .iter()
        .all(|(.., outcome)| outcome.as_ref().is_err_and(is_missing_bucket))
    {
        return Err(no_such_bucket());
    }
    outcomes.sort_unstable_by_key(|(position, ..)| *position);
    let mut output = DeleteObjectsOutput::default();
    for (_, object, outcome) in outcomes {
        if outcome.is_err() || input.delete.quiet != Some(true) {
            report(call, &mut output, object, outcome);
        }
    }
    Ok(S3Response::new(output))
}

fn is_missing_bucket(error: &S3Error) -> bool {
    *error.code() == S3ErrorCode::NoSuchBucket
}

async fn execute(
    call: &Call,
    object: &ObjectIdentifier,
    position: usize,
    admitted: Admitted,
) -> S3Result<Deleted> {
    let Admitted { bucket, id, slot } = admitted;
    let expected = DeleteConditions {
        condition: match object.e_tag.clone() {
            None => Precondition::None,
            Some(tag) if tag.value() == "*" => Precondition::Exists,
            Some(tag) => Precondition::Matches(tag.into_strong().into_iter().collect()),
        },
        size: object.size,
        modified: object.last_modified_time.clone(),
    };
    let result = match bucket {
        Some(bucket) => delete_one(call, OpenBucket { position, ..bucket }, &object.key, id, expected).await,
        None => Err(no_such_bucket()),
    };
    let outcome = recover_delete(call, &object.key, object.version_id.as_deref(), position, result).await;
    drop(slot);
    call.log_batch_delete(&object.key, object.version_id.as_deref(), outcome.as_ref().err());
    outcome
}

fn report(
    call: &Call,
    output: &mut DeleteObjectsOutput,
    object: ObjectIdentifier,
    outcome: S3Result<Deleted>,
) {
    match outcome {
        Ok(deleted) => output.deleted.get_or_insert_default().push(DeletedObject {
            delete_marker: deleted.is_marker.then_some(true),
            delete_marker_version_id: deleted.id.filter(|_| deleted.is_marker),
            version_id: object.version_id,
            key: Some(object.key),
        }),
        Err(err) => output.errors.get_or_insert_default().push(FailedObject {
            code: Some(err.code().as_str().to_owned()),
            message: err.message().map(|message| call.qualify_error(message)),
            key: Some(object.key),
            version_id: object.version_id,
        }),
    }
}
