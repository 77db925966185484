//! The audit log writer thread.
//!
//! Queued lines are written in batches, with one fsync per batch if any line must be durable. When
//! disk space is low, best-effort events such as data requests and rejections are dropped.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use atoll_runtime::supervision::panic_text;
use tokio::sync::{mpsc, oneshot};

use crate::audit::file::{LogFile, expired_files};
use crate::audit::line::AuditCall;
use crate::audit::{AuditError, DiskSpaceCheck, Shared, internal};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// A request to the writer thread.
pub(super) enum AuditWriterMessage {
    /// Appends a line. The sender, if any, is notified once the line is durable.
    Line(
        Box<QueuedAuditEvent>,
        Option<oneshot::Sender<Result<(), AuditError>>>,
    ),
    /// Syncs the log and returns its last line.
    Head(oneshot::Sender<Option<String>>),
}

/// An event waiting to be logged.
pub(super) struct QueuedAuditEvent {
    pub(super) time: WallTime,
    pub(super) call: AuditCall,
    pub(super) outcome: String,
    pub(super) priority: AuditPriority,
}

/// Determines whether a line may be dropped under overload or when disk space is low.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AuditPriority {
    /// The line is always written and synced to disk.
    Required,
    /// The line may be dropped under overload or when disk space is low.
    Optional,
    /// The line records a rejected request and may be dropped. These lines are also rate limited,
    /// because clients can cause any number of rejections.
    Rejection,
}

pub(super) struct AuditWriter {
    shared: Arc<Shared>,
    file_bytes_max: u64,
    has_space: DiskSpaceCheck,
    /// The open log file. `None` after a failure, because the file's state is unknown until it is
    /// reopened.
    log: Option<LogFile>,
    /// Whether the last attempt to open or write the log failed. Used to report only the first of
    /// consecutive failures.
    is_failing: bool,
    /// Time of the last periodic maintenance.
    maintained_at: WallTime,
    /// Number of dropped lines already reported in `audit.dropped` lines.
    dropped_reported: u64,
}

impl AuditWriter {
    pub(super) fn new(shared: Arc<Shared>, file_bytes_max: u64, has_space: DiskSpaceCheck) -> Self {
        Self {
            shared,
            file_bytes_max,
            has_space,
            log: None,
            is_failing: false,
            maintained_at: WallTime::default(),
            dropped_reported: 0,
        }
    }

    /// Processes messages until all senders are dropped.
    pub(super) fn run(&mut self, messages: &mut mpsc::Receiver<AuditWriterMessage>) {
        // Open eagerly so that problems surface at startup rather than during an urgent admin
        // change.
        match catch_panic(|| LogFile::open(&self.shared.dir, self.shared.node)) {
            Ok(log) => self.log = Some(log),
            Err(source) => drop(self.fail(source)),
        }
        let mut batch = Vec::new();
        while messages.blocking_recv_many(&mut batch, limits::AUDIT_BATCH_LINES_MAX) > 0 {
            let dropped_reported = self.dropped_reported;
            let written = catch_panic(|| self.write(&mut batch));
            self.is_failing &= written.is_err();
            let written = written.map_err(|source| {
                self.dropped_reported = dropped_reported;
                self.shared
                    .dropped
                    .fetch_add(batch.len() as u64, Ordering::Relaxed);
                self.fail(source)
            });
            for message in batch.drain(..) {
                // Ignore send errors, since the receiver may have stopped waiting.
                match message {
                    AuditWriterMessage::Line(_, Some(done)) => drop(done.send(written.clone())),
                    AuditWriterMessage::Line(_, None) => {}
                    AuditWriterMessage::Head(sender) => {
                        drop(sender.send(self.log.as_ref().and_then(LogFile::last)));
                    }
                }
            }
        }
    }

    /// Counts a failure, logging only the first of consecutive failures.
    fn fail(&mut self, source: io::Error) -> AuditError {
        self.shared.failures.fetch_add(1, Ordering::Relaxed);
        let dir = self.shared.dir.clone();
        if !self.is_failing {
            tracing::error!(node = %self.shared.node, dir = %dir.display(), error = %source, "cannot write the audit log: this node rejects admin changes until the log is writable");
        }
        self.is_failing = true;
        AuditError::Write {
            dir,
            source: Arc::new(source),
        }
    }

    fn write(&mut self, batch: &mut [AuditWriterMessage]) -> io::Result<()> {
        let settings = self.shared.settings.lock().clone();
        let mut log = match self.log.take() {
            Some(log) => log,
            None => LogFile::open(&self.shared.dir, self.shared.node)?,
        };
        log.auth_key = settings.auth_key;
        let has_space = (self.has_space)();
        let mut needs_sync = false;
        let mut omitted = Vec::new();
        let mut expired = Vec::new();
        for message in batch {
            let AuditWriterMessage::Line(entry, _) = message else {
                // Report events suppressed by the rate limit. The head is requested every minute
                // and at shutdown, so they are reported even if no other line follows.
                let throttled_at = self.shared.throttled_at.lock().take_if(|_| has_space);
                if let Some(time) = throttled_at {
                    self.report_dropped(&mut log, time);
                }
                needs_sync = true;
                continue;
            };
            expired.extend(self.run_maintenance(&mut log, entry.time, settings.retention));
            if has_space || entry.priority == AuditPriority::Required {
                needs_sync |= entry.priority == AuditPriority::Required;
                let outcome = std::mem::take(&mut entry.outcome);
                log.add(entry.time, std::mem::take(&mut entry.call), outcome);
            } else {
                omitted.push(entry.priority);
            }
        }
        // The `audit.expired` line must be durable before the files are deleted.
        log.write(needs_sync || !expired.is_empty())?;
        for priority in omitted {
            self.shared.drop_counter(priority).fetch_add(1, Ordering::Relaxed);
        }
        for path in expired {
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove an expired audit log file");
            }
        }
        if let Err(error) = log.rotate(self.file_bytes_max) {
            tracing::warn!(node = %self.shared.node, %error, "cannot rotate the audit log; continuing with the current file");
        }
        self.log = Some(log);
        Ok(())
    }

    /// Adds an `audit.dropped` line if lines were omitted since the previous such line.
    fn report_dropped(&mut self, log: &mut LogFile, now: WallTime) {
        let counters = [&self.shared.dropped, &self.shared.skipped];
        let dropped: u64 = counters.iter().map(|count| count.load(Ordering::Relaxed)).sum();
        if dropped > self.dropped_reported {
            log.add_internal_event(now, internal::DROPPED_ACTION, dropped - self.dropped_reported);
            self.dropped_reported = dropped;
        }
    }

    /// Logs events about the audit log itself and returns the expired files for the caller to
    /// delete.
    ///
    /// An incomplete line left by a crash is reported immediately. Dropped lines are reported at
    /// most once a minute. The check for expired files runs once a day.
    fn run_maintenance(&mut self, log: &mut LogFile, now: WallTime, retention: Duration) -> Vec<PathBuf> {
        let torn_bytes = std::mem::take(&mut log.torn_bytes);
        if torn_bytes > 0 {
            log.add_internal_event(now, internal::TRUNCATE_ACTION, torn_bytes);
        }
        let previous = self.maintained_at;
        // Use the absolute difference, because the clock can be set back.
        if now.as_millis().abs_diff(previous.as_millis()) < MINUTE_MS {
            return Vec::new();
        }
        self.maintained_at = now;
        self.report_dropped(log, now);
        if now.as_millis() / DAY_MS == previous.as_millis() / DAY_MS {
            return Vec::new();
        }
        let keep_micros = u64::try_from(retention.as_micros()).unwrap_or(u64::MAX);
        let oldest = WallTime::from_micros(now.as_micros().saturating_sub(keep_micros));
        let expired = expired_files(&self.shared.dir, &format_wall_time(oldest));
        let expired = expired.unwrap_or_else(|error| {
            tracing::warn!(node = %self.shared.node, %error, "cannot list expired audit log files");
            Vec::new()
        });
        if let Some((last, _)) = expired.last() {
            log.add_internal_event(now, internal::EXPIRED_ACTION, *last);
        }
        expired.into_iter().map(|(_, path)| path).collect()
    }
}

/// Converts a panic into an I/O error. The writer can safely continue, because a failed step drops
/// the open file, and reopening the log performs the same recovery as after a crash.
fn catch_panic<T>(step: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(step)).unwrap_or_else(|panic| {
        let message = format!("the writer panicked: {}", panic_text(&*panic));
        Err(io::Error::other(message))
    })
}
