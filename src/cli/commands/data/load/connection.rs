//! Worker for one connection of `atoll load`. Each worker sends its records sequentially and
//! retries transient failures.
//!
//! All attempts for a line share an invocation ID, so the line is applied once (decision 0105).

use std::sync::Arc;
use std::time::Instant;

use atoll_client::node::insert_header;
use atoll_client::node::types::{PutOptions, Receipt, RecordName};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::nodes::LoadNodes;
use super::record::InputRecord;
use super::shared::LoadState;
use super::stats::StopReason;
use crate::args::random_key;
use crate::client::ClientError;
use crate::limits;
use crate::retry::RequestRetries;

/// Value of `Atoll-Retry` before the first response. The node then checks all regions.
const UNKNOWN_REGION: &str = "unknown";

/// State shared by the attempts to write one line.
struct Invocation {
    id: String,
    /// Whether a failed attempt may have been applied.
    is_uncertain: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the line may have been written; last attempt: {0}")]
struct UncertainWrite(ClientError);

/// A queued or in-flight record.
pub(crate) struct LoadJob {
    /// Line number in the input.
    pub(crate) line: u64,
    pub(crate) record: InputRecord,
    /// Permit that counts this record toward the limit on buffered bytes. Released when the job is
    /// dropped.
    #[expect(dead_code, reason = "releases the permit on drop")]
    pub(crate) memory: OwnedSemaphorePermit,
}

/// Worker that sends the records from one queue.
pub(crate) struct LoadWorker {
    pub(super) nodes: Arc<LoadNodes>,
    /// Index of this connection's default node in `nodes`.
    pub(super) node_index: usize,
    /// The region that acknowledged the previous record.
    pub(super) region: Option<String>,
    pub(super) shared: Arc<LoadState>,
}

impl LoadWorker {
    /// Writes queued records until the queue is closed. If the bulk load is stopped early, the
    /// remaining records are counted as unconfirmed.
    pub(crate) async fn run(mut self, mut jobs: mpsc::Receiver<LoadJob>) {
        let shared = &self.shared;
        while let Some(job) = jobs.recv().await {
            let started = Instant::now();
            let mut invocation = Invocation {
                id: random_key(),
                is_uncertain: false,
            };
            let result = self.put_with_retries(&job.record, &mut invocation).await;
            match result {
                Some(Ok(receipt)) => {
                    self.region = receipt.region;
                    let mut stats = shared.stats.lock();
                    stats.record_loaded(started.elapsed(), job.record.value.len());
                }
                Some(Err(error)) => {
                    if matches!(error, ClientError::Unreachable { .. }) {
                        let _ = shared.stop.set(StopReason::NodeUnreachable);
                    }
                    if invocation.is_uncertain {
                        shared.record_error(job.line, &UncertainWrite(error), |counts| counts.failed += 1);
                    } else {
                        shared.record_error(job.line, &error, |counts| counts.failed += 1);
                    }
                }
                None => shared.stats.lock().counts.unconfirmed += 1,
            }
        }
    }

    /// Writes a record with retries. Returns `None` if the bulk load is stopped before the write
    /// completes.
    async fn put_with_retries(
        &self,
        record: &InputRecord,
        invocation: &mut Invocation,
    ) -> Option<Result<Receipt, ClientError>> {
        let shared = &self.shared;
        let mut retries = RequestRetries::new(shared.args.retries).tolerate_rate_limit();
        while !shared.stop.initialized() {
            let result = self.put_unless_stopped(record, invocation).await?;
            invocation.is_uncertain |= result.as_ref().is_err_and(ClientError::may_have_run);
            let Some(delay) = result.as_ref().err().and_then(|error| retries.delay_after(error)) else {
                return Some(result);
            };
            shared.stats.lock().counts.retries += 1;
            // An error only means that the delay has elapsed.
            let _ = tokio::time::timeout(delay, shared.stop.wait()).await;
        }
        None
    }

    /// Makes one attempt to write a record. If the bulk load is stopped during the attempt, waits
    /// up to `STOP_GRACE` for the response and returns `None` if it does not arrive.
    async fn put_unless_stopped(
        &self,
        record: &InputRecord,
        invocation: &Invocation,
    ) -> Option<Result<Receipt, ClientError>> {
        let grace_over = async {
            self.shared.stop.wait().await;
            tokio::time::sleep(limits::STOP_GRACE).await;
        };
        tokio::select! {
            biased;
            result = self.put(record, invocation) => Some(result),
            () = grace_over => None,
        }
    }

    async fn put(&self, record: &InputRecord, invocation: &Invocation) -> Result<Receipt, ClientError> {
        let args = &self.shared.args;
        let name = RecordName {
            namespace: args.namespace.as_str(),
            key: record.key.as_str(),
        };
        let options = PutOptions {
            content_type: Some(args.content_type.as_deref().unwrap_or(record.content_type)),
            ttl_seconds: args.ttl_seconds,
            context: None,
        };
        let mut client = self
            .nodes
            .client(self.node_index, &args.namespace, &record.key)
            .clone();
        insert_header(
            &mut client.headers,
            "atoll-invocation-id",
            Some(invocation.id.as_str()),
        )?;
        if invocation.is_uncertain {
            let earlier = self.region.as_deref().unwrap_or(UNKNOWN_REGION);
            insert_header(&mut client.headers, "atoll-retry", Some(earlier))?;
        }
        let written = if record.is_batch {
            client.idempotent_batch(name, record.value.clone()).await
        } else {
            client.register_put(name, record.value.clone(), &options).await
        };
        let leader = written
            .as_ref()
            .ok()
            .and_then(|receipt| receipt.leader.as_deref());
        // A failed write clears the partition's cached leader. A later response sets it again.
        self.nodes.update_leader(&args.namespace, &record.key, leader);
        written
    }
}
