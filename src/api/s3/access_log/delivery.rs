//! Writes batches of access log records to their target buckets.
//!
//! Deliveries are not S3 requests and produce no records, so logging cannot feed on itself.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::objects::bucket::{Bucket, Versioning};
use atoll_core::model::objects::object::ObjectVersion;
use atoll_core::model::objects::{Cause, EventType, Notification};
use atoll_core::model::records::idempotency::{Fingerprint, Idempotency};
use atoll_core::model::request::{Action, Operation, Precondition, Request, Transaction, WriteRequest};
use atoll_core::model::security::Principal;
use atoll_core::model::time::WallTime;
use atoll_objects::{StoreFailure, UploadDestination, UploadKind};
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::s3::access_log::buffer::{AccessLogBatch, AccessLogStream, BatchSelection};
use crate::s3::access_log::journal;
use crate::s3::objects::encryption::Protection;
use crate::s3::protocol::checksums::{Algorithm, BodyHasher};
use crate::s3::state::S3Api;

/// Interval between runs while no records are buffered.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum duration of one attempt, and therefore of the delay that a target causes for others.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Age at which an undeliverable batch is dropped. Exceeds the longest batching interval by an hour.
const BATCH_AGE_MAX: Duration = Duration::from_secs(2 * 3600);
/// Maximum duration of the flush at shutdown. Leadership transfers need the rest of the time.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum wait for the journal after that flush. Only a stalled disk takes this long.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the workers that store the batches, and deliver them as they become due.
pub(crate) fn start(api: Arc<S3Api>, supervisor: &Supervisor) {
    journal::start(Arc::clone(&api), supervisor);
    let schedule = Schedule::every(IDLE_INTERVAL);
    supervisor.spawn_worker(Spec::new("access-logs"), schedule, move || Deliverer {
        api: Arc::clone(&api),
    });
}

/// Delivers all buffered records before the engine stops. Gives up at the first failure, and leaves
/// the remaining records in the journal.
pub(crate) async fn flush(api: &S3Api, deadline: Instant) {
    let has_records = || api.access_logs.next_due().is_some();
    let flushing = async {
        while has_records() {
            let delivered = deliver_round(api, BatchSelection::All).await;
            if delivered.is_err() {
                break;
            }
        }
    };
    let _ = timeout_at(deadline.min(Instant::now() + FLUSH_TIMEOUT), flushing).await;
    let saving = api.access_logs.journal.save(api.committer.as_ref());
    let saved = timeout_at(deadline.min(Instant::now() + SAVE_TIMEOUT), saving).await;
    if has_records() {
        let is_stored = matches!(saved, Ok(Ok(()))) && api.peers.levels.active() >= FeatureLevel::V3;
        tracing::warn!(node = %api.identity.node, is_stored, "failed to deliver all access log records before stopping; stored records are delivered after the next start");
    }
}

struct Deliverer {
    api: Arc<S3Api>,
}

impl Worker for Deliverer {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        if let Err(error) = deliver_round(&self.api, BatchSelection::Due).await {
            // Run again at once. The idle interval would delay the batches of all other targets.
            self.api.access_logs.notify_changed();
            return Err(external(error));
        }
        let next_due = self.api.access_logs.next_due();
        Ok(next_due.map_or(Next::Scheduled, |due| {
            Next::After(due.saturating_duration_since(Instant::now()))
        }))
    }

    async fn notified(&mut self) {
        self.api.access_logs.changed().await;
    }
}

/// Attempts to deliver one round of batches. Returns an error if any attempt failed temporarily.
async fn deliver_round(api: &S3Api, selection: BatchSelection) -> Result<(), RequestError> {
    let _delivering = api.access_logs.lock_delivery().await;
    let batches = api.access_logs.round(selection);
    let attempts = batches.iter().map(|batch| Box::pin(attempt(api, batch)));
    join_all(attempts).await.into_iter().collect()
}

/// Attempts to deliver a batch, and then removes it or schedules a retry.
async fn attempt(api: &S3Api, batch: &Arc<AccessLogBatch>) -> Result<(), RequestError> {
    let buffer = &api.access_logs;
    let counts = api.access_logs.counts();
    let result = timeout(ATTEMPT_TIMEOUT, Box::pin(deliver(api, batch))).await;
    let result =
        result.unwrap_or_else(|_| Err(RequestError::unavailable("an access log delivery timed out")));
    match result {
        Ok(delivered) => {
            counts.delivered.add(delivered);
            counts.rejected.add(batch.records - delivered);
        }
        Err(RequestError::QuotaExceeded(_)) => counts.over_quota.add(batch.records),
        Err(_) if batch.opened.elapsed() >= BATCH_AGE_MAX => counts.expired.add(batch.records),
        Err(error) => {
            buffer.finish(batch, Some(Instant::now() + RETRY_DELAY));
            return Err(error);
        }
    }
    buffer.finish(batch, None);
    Ok(())
}

/// Writes the records that the target currently accepts, and returns their number.
async fn deliver(api: &S3Api, batch: &AccessLogBatch) -> Result<u64, RequestError> {
    let target = &batch.stream.target;
    let Some(settings) = target.settings(api) else {
        return Ok(0);
    };
    let accepted = batch
        .lines
        .iter()
        .filter(|(source, _)| target.accepts(api, source));
    let text: String = accepted.map(|(_, lines)| lines.as_str()).collect();
    let records = text.lines().count() as u64;
    let new_key = || object_key(&batch.stream, api.clock.now(), api.entropy.next_u64());
    let key = match Key::new(batch.key.get_or_init(new_key)) {
        Ok(key) if records > 0 => key,
        _ => return Ok(0),
    };
    if let Some(id) = batch.id {
        // Other nodes can store the object while this disk is full. Delivering it without a stored
        // key risks a duplicate after a crash, whereas waiting risks the records.
        let journal = &api.access_logs.journal;
        let _ = journal.seal(api.committer.as_ref(), id, key.as_str()).await;
    }
    let idempotency = batch.id.map(|_| idempotency(&target.bucket, &key));
    put(api, (&target.bucket, &settings), key, text.into(), idempotency).await?;
    Ok(records)
}

/// Returns the implicit idempotency key of a log object, which requires feature level 3. A repeated
/// delivery then adds neither a version nor a notification.
fn idempotency(bucket: &Namespace, key: &Key) -> Idempotency {
    let fingerprint = Fingerprint::from_parts(&[b"access log", key.as_str().as_bytes()]);
    Idempotency::implicit(bucket.clone(), fingerprint)
}

/// Returns the key of a log object that is delivered at `now`, in the format of S3.
fn object_key(stream: &AccessLogStream, now: WallTime, unique: u64) -> String {
    let time = match &stream.date {
        Some(date) => format!("{date}-00-00-00"),
        None => format_wall_time(now)[..19].replace(['T', ':'], "-"),
    };
    let directory = stream.partition.as_ref().map_or_else(String::new, |partition| {
        format!("{partition}{}/", time[..10].replace('-', "/"))
    });
    format!("{}{directory}{time}-{unique:016X}", stream.target.prefix)
}

/// Writes an object subject to the bucket's quota, versioning, encryption and notification rules.
async fn put(
    api: &S3Api,
    (bucket, settings): (&Namespace, &Bucket),
    key: Key,
    body: Bytes,
    idempotency: Option<Idempotency>,
) -> Result<(), RequestError> {
    // The buffer already limits the memory in use, and the flush runs after admission has stopped.
    let admission = api.admitter.admit_unlimited()?;
    let keeps_versions = settings.versioning == Versioning::Enabled;
    let to = UploadDestination {
        bucket,
        key: &key,
        writer: bucket.tenant(),
        kind: UploadKind::Object { keeps_versions },
    };
    let size = body.len() as u64;
    let sums = BodyHasher::new([Algorithm::Crc64Nvme]);
    let body = stream::iter([Ok::<_, Infallible>(body)]);
    let protection = Protection::from_bucket_default(api, (bucket, settings), &admission).await?;
    let stored = api
        .objects
        .store_sealed(
            &to,
            Some(size),
            body,
            protection.object_sealer(),
            sums,
            &admission,
        )
        .await;
    let (stored, sums) = stored.map_err(|failure| match failure {
        StoreFailure::Region(error) => error,
        _ => RequestError::internal("the access log could not be read from memory"),
    })?;
    let mut digests = sums.finish();
    let mut version = ObjectVersion {
        size,
        etag: digests.etag(),
        headers: vec![("content-type".to_owned(), "text/plain".to_owned())],
        checksums: digests.take_stored(Algorithm::Crc64Nvme),
        bytes: stored.bytes.clone(),
        ..ObjectVersion::default()
    };
    protection.seal_object(&mut version, &stored);
    let operation = Operation::PutObject {
        version: Arc::new(version),
        keeps_versions,
    };
    let write = WriteRequest {
        notifications: Notification::matching(settings, &key, EventType::Put, Cause::default),
        ..WriteRequest::new(bucket.clone(), key, Precondition::None, operation)
    };
    // The revision rejects the write if the bucket was re-created or its policy has changed.
    let action = Action::Write(Transaction {
        bucket: Some(settings.revision()),
        idempotency,
        ..Transaction::single(write)
    });
    let request = Request {
        // Uses the bucket's consistency level.
        consistency: None,
        // The write can be forwarded, and other regions reject `Principal::Store`.
        principal: Principal::Operator,
        ..Request::new(bucket.clone(), action)
    };
    let result = Box::pin(api.objects.execute(request, &admission)).await?;
    let written = result.into_written()?;
    match written.outcome {
        Ok(_) => Ok(()),
        Err(rejected) => Err(RequestError::Conflict(rejected.rejection.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::s3::access_log::configuration::AccessLogTarget;

    #[test]
    fn keys_have_the_formats_of_s3() {
        let partition = Some("ada/eu/photos/");
        for (partition, date, expected) in [
            (None, None, "2001-09-09-01-46-40"),
            (partition, None, "ada/eu/photos/2001/09/09/2001-09-09-01-46-40"),
            (
                partition,
                Some("2001-09-08"),
                "ada/eu/photos/2001/09/08/2001-09-08-00-00-00",
            ),
        ] {
            let stream = AccessLogStream {
                target: AccessLogTarget {
                    bucket: "logs".parse().unwrap(),
                    owner: String::new(),
                    prefix: "log/".to_owned(),
                },
                partition: partition.map(str::to_owned),
                date: date.map(str::to_owned),
            };
            let key = object_key(&stream, WallTime::from_millis(1_000_000_000_000), 255);
            assert_eq!(key, format!("log/{expected}-00000000000000FF"));
        }
    }
}
