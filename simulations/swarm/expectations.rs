//! Expected results of the operations that are not plain writes to a key, such as drops and
//! multipart uploads.
//!
//! An expectation lists the operations from which it follows. It applies only if all of them were
//! acknowledged and the ledger has not [excused](super::ledger::Ledger::excuse) their loss.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::time::WallTime;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::ledger::Write;
use super::{Call, Context, Key, Level, Outcome, Property, Reply};
use crate::world::time;

/// Number of attempts of an S3 request, as in the AWS SDKs.
const SDK_ATTEMPTS: u32 = 3;
const SDK_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Number of expectations that are verified concurrently.
const CONCURRENT_READS: usize = 16;

/// A request that changes data, with its result. Clones share the outcome.
#[derive(Clone)]
pub struct Operation {
    /// The reply to the last attempt.
    pub reply: Arc<Reply>,
    /// The true time at which the first attempt was sent.
    pub sent_at: WallTime,
    key: Key,
    /// The regions to which the request may have been forwarded.
    regions: Vec<RegionId>,
    write: Arc<Mutex<Write>>,
}

impl Operation {
    /// Sends a request that concerns `key`. An S3 request is retried as by an AWS SDK.
    pub async fn send(context: &Context, region: RegionId, key: &Key, call: &Call) -> Self {
        let sent = context.now();
        let sent_at = time::true_time();
        let regions = context.regions();
        let invocation = context.rng().below(u64::MAX);
        let mut outcome = Outcome::Rejected;
        let mut attempt = 1;
        let reply = loop {
            let mut call = call.clone();
            if call.is_s3 {
                call = call
                    .header("amz-sdk-invocation-id", invocation)
                    .header("amz-sdk-request", format!("attempt={attempt}"));
            }
            let reply = Box::pin(context.send(region, &call)).await;
            if reply.outcome() != Outcome::Rejected {
                outcome = reply.outcome();
            }
            if !call.is_s3 || attempt == SDK_ATTEMPTS || matches!(reply.status(), Some(..500)) {
                break reply;
            }
            attempt += 1;
            context.sleep(SDK_RETRY_DELAY).await;
        };
        let write = Write {
            value: Some(call.body.clone()),
            region,
            level: Level::Local,
            sent,
            finished: Some(context.now()),
            outcome,
        };
        let operation = Self {
            reply: Arc::new(reply),
            sent_at,
            key: key.clone(),
            regions,
            write: Arc::new(Mutex::new(write)),
        };
        context
            .ledger()
            .expectations
            .operations
            .lock()
            .push(operation.clone());
        operation
    }

    pub fn outcome(&self) -> Outcome {
        self.write.lock().outcome
    }

    /// Returns whether the operation was acknowledged, and must not have been lost.
    pub fn is_durable(&self) -> bool {
        self.outcome() == Outcome::Acknowledged
    }
}

impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({:?})", self.reply.request, self.reply.status())
    }
}

/// An expected property of the converged cluster.
#[derive(Clone)]
pub enum Expected {
    /// The request returns this body.
    Body(Call, Bytes),
    /// The response to the request contains this text.
    Contains(Call, String),
    /// The request succeeds until this true time.
    PresentUntil(Call, WallTime),
    /// The request returns 404.
    Absent(Call),
    /// The operations rule out this observation, which a client has nevertheless made.
    Impossible(String),
}

#[derive(Clone)]
struct Expectation {
    expected: Expected,
    causes: Vec<Operation>,
}

impl Expectation {
    async fn verify(&self, context: &Context) -> Result<(), String> {
        let call = match &self.expected {
            Expected::Body(call, _)
            | Expected::Contains(call, _)
            | Expected::PresentUntil(call, _)
            | Expected::Absent(call) => call,
            Expected::Impossible(observation) => return Err(observation.clone()),
        };
        for region in context.regions() {
            let reply = send_until_settled(context, region, call).await?;
            let problem = match &self.expected {
                Expected::Body(_, body) if reply.body() != *body => "acknowledged data is missing or wrong",
                Expected::PresentUntil(_, end) if !reply.is_success() && time::true_time() < *end => {
                    "data was deleted before its time"
                }
                Expected::Contains(_, text) if !reply.text().contains(text.as_str()) => {
                    "acknowledged data is not listed"
                }
                Expected::Absent(_) if reply.is_success() => "data exists that must be absent",
                _ => continue,
            };
            return Err(format!("{problem}: {reply}"));
        }
        Ok(())
    }
}

/// Repeats a request until it returns 200 or 404.
pub async fn send_until_settled(context: &Context, region: RegionId, call: &Call) -> Result<Reply, String> {
    let attempt = || async move {
        let reply = context.send(region, call).await;
        if reply.status() == Some(404) {
            return Ok(reply);
        }
        reply.success()
    };
    Box::pin(context.eventually(attempt)).await
}

/// Registers an expectation that follows from `causes`. It is verified together with the ledger.
pub fn expect(context: &Context, causes: &[Operation], expected: Expected) {
    let causes = causes.to_vec();
    context
        .ledger()
        .expectations
        .expected
        .lock()
        .push(Expectation { expected, causes });
}

/// The operations and expectations of all activities.
#[derive(Default)]
pub struct Expectations {
    operations: Mutex<Vec<Operation>>,
    expected: Mutex<Vec<Expectation>>,
}

impl Expectations {
    pub(super) fn excuse(&self, may_be_lost: &impl Fn(&Key, &Write) -> bool) {
        for operation in self.operations.lock().iter() {
            let mut write = operation.write.lock();
            for &region in &operation.regions {
                let forwarded = Write {
                    region,
                    ..write.clone()
                };
                if write.outcome == Outcome::Acknowledged && may_be_lost(&operation.key, &forwarded) {
                    write.outcome = Outcome::Unknown;
                }
            }
        }
    }

    pub(super) async fn verify(&self, context: &Context) {
        let mut expected = self.expected.lock().clone();
        expected.retain(|expectation| expectation.causes.iter().all(Operation::is_durable));
        for batch in expected.chunks(CONCURRENT_READS) {
            let mut checks = Vec::new();
            for expectation in batch {
                checks.push(async move {
                    if let Err(detail) = expectation.verify(context).await {
                        context.violation(
                            Property::Safety,
                            format!("{detail}, after {:?}", expectation.causes),
                        );
                    }
                });
            }
            join_all(checks).await;
        }
    }
}
