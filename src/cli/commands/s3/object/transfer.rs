//! Concurrency limits, retries and reporting for object uploads and downloads.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt as _};
use serde::Serialize;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::client::ClientError;
use crate::client::s3::{ObjectName, S3Client};
use crate::client_command::Context;
use crate::commands::s3::object::progress::{TransferProgress, TransferSize};
use crate::error::{CliError, CommandOutcome, note};
use crate::output::ignore_closed_output;
use crate::retry::RequestRetries;
use crate::{args, limits, text};

/// Result of transferring one object.
#[derive(Debug, Serialize)]
pub(super) struct TransferredObject {
    object: String,
    bytes: u64,
    /// Whether the transfer was skipped, normally because the destination was already identical.
    pub(super) is_unchanged: bool,
}

impl TransferredObject {
    pub(super) fn new(object: &ObjectName, bytes: u64) -> Self {
        Self {
            object: object.to_string(),
            bytes,
            is_unchanged: false,
        }
    }

    pub(super) fn unchanged(object: &ObjectName, bytes: u64) -> Self {
        Self {
            is_unchanged: true,
            ..Self::new(object, bytes)
        }
    }
}

/// Object and byte counts for all transfers of one command.
#[derive(Debug, Default)]
struct TransferTotals {
    objects: u64,
    bytes: u64,
    unchanged: u64,
}

impl TransferTotals {
    fn text(&self, elapsed: Duration) -> String {
        let seconds = elapsed.as_secs_f64();
        let rate = self.bytes as f64 / seconds.max(0.001) / 1e6;
        let mut text = format!(
            "{}, {} bytes in {} ({rate:.1} MB/s)",
            text::plural(self.objects, "object"),
            text::count(self.bytes),
            text::milliseconds(seconds * 1000.0)
        );
        if self.unchanged > 0 {
            text.push_str(&format!("; {} more unchanged", text::count(self.unchanged)));
        }
        text
    }
}

/// State shared by all object transfers of a command.
pub(super) struct Transfer<'a> {
    pub(super) s3: &'a S3Client,
    pub(super) progress: TransferProgress,
    /// Maximum number of concurrent requests.
    pub(super) requests: u16,
    permits: Semaphore,
    /// Whether any request has succeeded. Retries are disabled until the first success, so that a
    /// wrong address is reported immediately.
    has_succeeded: AtomicBool,
}

impl<'a> Transfer<'a> {
    pub(super) fn new(s3: &'a S3Client, requests: u16, size: TransferSize) -> Self {
        Self {
            s3,
            progress: TransferProgress::new(size),
            requests,
            permits: Semaphore::new(requests.into()),
            has_succeeded: AtomicBool::new(false),
        }
    }

    /// Waits for a permit to transfer an object. A multipart transfer takes all permits, because it
    /// sends concurrent requests itself. As a result, at most `requests` parts are buffered at a
    /// time.
    pub(super) async fn acquire_permit(&self, bytes: u64) -> SemaphorePermit<'_> {
        let is_small = bytes <= limits::OBJECT_PART_BYTES;
        let permits = if is_small { 1 } else { self.requests };
        let permit = self.permits.acquire_many(permits.into()).await;
        permit.expect("the semaphore is never closed")
    }

    /// Runs a request that transfers `bytes` bytes. Transient failures are retried only after some
    /// request has succeeded. `attempt` must use the client that it receives.
    pub(super) async fn with_retries<T>(
        &self,
        bytes: u64,
        attempt: impl AsyncFn(S3Client, Arc<AtomicU64>) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let invocation = args::random_key();
        let mut retries = RequestRetries::new(limits::RETRIES_DEFAULT);
        loop {
            let s3 = self.s3.for_attempt(&invocation, retries.failures() + 1)?;
            let result = attempt(s3, self.progress.track_request()).await;
            match result {
                Err(error) if self.has_succeeded.load(Ordering::Relaxed) => {
                    let delay = retries.delay_after(&error).ok_or(error)?;
                    tokio::time::sleep(delay).await;
                }
                Err(error) => return Err(error),
                Ok(response) => {
                    self.has_succeeded.store(true, Ordering::Relaxed);
                    self.progress.add(bytes);
                    return Ok(response);
                }
            }
        }
    }

    /// Runs the transfers to completion while showing progress, then prints a summary. The outcome
    /// is negative if there were no transfers.
    pub(super) async fn run(
        &self,
        transfers: impl Stream<Item = Result<TransferredObject, CliError>>,
        context: &mut Context,
    ) -> Result<CommandOutcome, CliError> {
        let started = Instant::now();
        let mut totals = Ok(TransferTotals::default());
        let transferring = async { totals = collect_totals(transfers, context).await };
        tokio::select! {
            () = transferring => {}
            () = self.progress.report_periodically() => {}
        }
        self.progress.finish();
        let totals = totals?;
        if !context.connection.json {
            context.output.line(&totals.text(started.elapsed()))?;
        }
        if totals.objects + totals.unchanged == 0 {
            note("error: found no objects or files under that name");
            return Ok(CommandOutcome::Negative);
        }
        Ok(CommandOutcome::Success)
    }
}

async fn collect_totals(
    transfers: impl Stream<Item = Result<TransferredObject, CliError>>,
    context: &mut Context,
) -> Result<TransferTotals, CliError> {
    let mut totals = TransferTotals::default();
    let mut transfers = pin!(transfers);
    while let Some(transferred) = transfers.next().await {
        let transferred = transferred?;
        ignore_closed_output(context.show_if_json(&transferred))?;
        if transferred.is_unchanged {
            totals.unchanged += 1;
        } else {
            totals.objects += 1;
            totals.bytes += transferred.bytes;
        }
    }
    Ok(totals)
}
