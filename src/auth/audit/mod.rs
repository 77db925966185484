//! The per-node audit log, which records the principal, action, origin and outcome of requests. A
//! dedicated thread writes one JSON line per event to `audit` in the data directory.
//!
//! Admin changes are logged durably before they are executed, and are rejected if they cannot be
//! logged. Other events may be dropped under load, in which case the log records the number
//! dropped. [`verify()`] detects tampering (decision 0035).

mod file;
mod internal;
mod line;
mod tail;
mod throttle;
mod verify;
mod writer;

#[cfg(test)]
mod audit_test;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use atoll_core::config::AuditOptions;
use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::time::WallTime;
use atoll_runtime::supervision::{ThreadExit, spawn_thread};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::AuthKey;
use throttle::{AuditThrottle, QueueShares};
use writer::{AuditPriority, AuditWriter, AuditWriterMessage, QueuedAuditEvent};

pub use line::{AuditCall, AuditLine};
pub use tail::{AuditCursor, AuditPage};
pub use throttle::{ThrottleClient, ThrottleKey};
pub use verify::{AuditReport, read_files, verify};

/// Name of the audit log directory within the data directory.
const AUDIT_DIR: &str = "audit";
/// Timeout for audit log writes. When it expires, the disk is considered hung and the client should
/// try another node.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Callback that returns whether there is enough free disk space to log best-effort audit events.
/// Admin changes are logged regardless.
pub type DiskSpaceCheck = Box<dyn Fn() -> bool + Send>;

/// An error writing or reading the audit log.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AuditError {
    #[error("cannot write the audit log in {path}", path = .dir.display())]
    Write { dir: PathBuf, source: Arc<io::Error> },
    #[error("the audit log is closed because this node is stopping")]
    Closed,
    #[error("the audit log disk has not responded for {} s", WRITE_TIMEOUT.as_secs())]
    TimedOut,
    #[error("cannot read the audit log in {path}", path = .dir.display())]
    Read { dir: PathBuf, source: Arc<io::Error> },
    #[error("there is no audit log in {path}: pass a node's data directory with --data", path = .dir.display())]
    Missing { dir: PathBuf },
}

/// Handle to a node's audit log. Dropping it stops the writer thread.
pub struct AuditLog {
    shared: Arc<Shared>,
    messages: mpsc::Sender<AuditWriterMessage>,
    throttle: Mutex<AuditThrottle>,
    queue_shares: Mutex<QueueShares>,
    exit: ThreadExit,
}

/// State shared with the writer thread.
struct Shared {
    dir: PathBuf,
    node: NodeId,
    settings: Mutex<Settings>,
    logs_data: AtomicBool,
    /// Number of lines that should have been logged but were dropped.
    dropped: AtomicU64,
    /// Number of rejected requests that were left out of the audit log. Logging of rejections is
    /// rate limited to a few per minute.
    skipped: AtomicU64,
    /// Time at which the rate limit last suppressed an audit event. Cleared when the writer reports
    /// the suppressed events while handling a request for the log's head.
    throttled_at: Mutex<Option<WallTime>>,
    /// Number of times that a write failed or that lines were found to be missing from the log.
    failures: AtomicU64,
}

impl Shared {
    /// Returns the counter to increment when a line of this priority is not logged.
    fn drop_counter(&self, priority: AuditPriority) -> &AtomicU64 {
        match priority {
            AuditPriority::Required | AuditPriority::Optional => &self.dropped,
            AuditPriority::Rejection => &self.skipped,
        }
    }
}

#[derive(Clone)]
struct Settings {
    retention: Duration,
    auth_key: Option<Arc<AuthKey>>,
}

impl AuditLog {
    /// Starts the writer thread, which opens or creates the log in the data directory.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(data_dir: &Path, node: NodeId, has_space: DiskSpaceCheck) -> io::Result<Self> {
        Self::start_with_file_size(limits::AUDIT_FILE_BYTES_MAX, data_dir, node, has_space)
    }

    fn start_with_file_size(
        file_bytes_max: u64,
        data_dir: &Path,
        node: NodeId,
        has_space: DiskSpaceCheck,
    ) -> io::Result<Self> {
        let options = AuditOptions::default();
        let shared = Arc::new(Shared {
            dir: data_dir.join(AUDIT_DIR),
            node,
            settings: Mutex::new(Settings {
                retention: options.retention,
                auth_key: None,
            }),
            logs_data: AtomicBool::new(options.data),
            dropped: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            throttled_at: Mutex::default(),
            failures: AtomicU64::new(0),
        });
        let (messages, mut receiver) = mpsc::channel(limits::AUDIT_LINES_QUEUED_MAX);
        let mut writer = AuditWriter::new(Arc::clone(&shared), file_bytes_max, has_space);
        let (_, exit) = spawn_thread("audit", move || writer.run(&mut receiver))?;
        Ok(Self {
            shared,
            messages,
            throttle: Mutex::default(),
            queue_shares: Mutex::default(),
            exit,
        })
    }

    /// Returns the signal through which a supervisor watches the writer thread.
    pub fn thread_exit(&self) -> ThreadExit {
        self.exit.clone()
    }

    /// Updates the options and the key used to authenticate subsequent lines.
    pub fn configure(&self, options: &AuditOptions, auth_key: Option<Arc<AuthKey>>) {
        self.shared.logs_data.store(options.data, Ordering::Relaxed);
        *self.shared.settings.lock() = Settings {
            retention: options.retention,
            auth_key,
        };
    }

    /// Returns whether data requests are logged.
    pub fn logs_data(&self) -> bool {
        self.shared.logs_data.load(Ordering::Relaxed)
    }

    /// Returns the number of lines dropped due to overload or a full disk. Excludes rejected
    /// requests, which any client can generate.
    pub fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Returns the number of times that a write failed or that lines were found to be missing from
    /// the log.
    pub fn failures(&self) -> u64 {
        self.shared.failures.load(Ordering::Relaxed)
    }

    /// Records an admin change before it is executed, and waits until the line is durable.
    ///
    /// # Errors
    /// Fails if the line cannot be written in time. The caller must then not execute the change.
    pub async fn record_intent(&self, now: WallTime, call: &AuditCall) -> Result<(), AuditError> {
        let (done, written) = oneshot::channel();
        let entry = entry(now, call.clone(), "requested".to_owned(), AuditPriority::Required);
        let writing = async {
            let sent = self
                .messages
                .send(AuditWriterMessage::Line(entry, Some(done)))
                .await;
            sent.map_err(|_| AuditError::Closed)?;
            written.await.unwrap_or(Err(AuditError::Closed))
        };
        timeout(WRITE_TIMEOUT, writing).await.unwrap_or_else(|_| {
            self.shared.failures.fetch_add(1, Ordering::Relaxed);
            tracing::error!(node = %self.shared.node, dir = %self.shared.dir.display(), "audit log write timed out: this node rejects admin changes until the disk recovers");
            Err(AuditError::TimedOut)
        })
    }

    /// Records the outcome of an admin change.
    pub async fn record_outcome(&self, now: WallTime, call: AuditCall, status: u16) {
        self.send(entry(now, call, status.to_string(), AuditPriority::Required))
            .await;
    }

    /// Records a completed request on a best-effort basis.
    pub fn record_optional(&self, now: WallTime, call: AuditCall, status: u16) {
        if self.queue_shares.lock().admit(&call, self.messages.capacity()) {
            self.try_send(entry(now, call, status.to_string(), AuditPriority::Optional));
        } else {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records a rejected request, or another event that clients can trigger at will. The event is
    /// skipped if its source has exceeded the rate limit. The limit is checked before the event is
    /// queued, so a flood of rejections cannot crowd out other events.
    pub fn record_rejection(&self, now: WallTime, call: AuditCall, source: ThrottleKey) {
        if self.throttle.lock().admit(now, source) {
            self.try_send(entry(
                now,
                call,
                source.status.to_string(),
                AuditPriority::Rejection,
            ));
        } else {
            self.shared.skipped.fetch_add(1, Ordering::Relaxed);
            *self.shared.throttled_at.lock() = Some(now);
        }
    }

    /// Syncs the log and returns its head, or `None` if the log is empty or cannot be written.
    ///
    /// The head has the format of a line, with the last line's sequence number and, in `previous`,
    /// its hash. The head omits the request, whose key may be confined to a placement.
    pub async fn head(&self) -> Option<String> {
        let (sender, receiver) = oneshot::channel();
        self.messages.send(AuditWriterMessage::Head(sender)).await.ok()?;
        let text = receiver.await.ok()??;
        let last: AuditLine = serde_json::from_str(&text).ok()?;
        let head = AuditLine {
            call: AuditCall::internal_event(internal::HEAD_ACTION, last.sequence),
            outcome: internal::OUTCOME.to_owned(),
            previous: line::hash(text.as_bytes()),
            ..last
        };
        let auth_key = self.shared.settings.lock().auth_key.clone();
        Some(head.seal(auth_key.as_deref()))
    }

    /// Returns up to `limit` matching lines that precede `before`. The scan is bounded, so a page
    /// can be short or empty although older lines match. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the files cannot be read.
    pub fn read_page(
        &self,
        before: AuditCursor,
        limit: usize,
        matches: impl Fn(&AuditLine) -> bool,
    ) -> io::Result<AuditPage> {
        tail::read(&self.shared.dir, before, limit, matches)
    }

    /// Checks that the log still contains the line of a head that this node previously published.
    /// Returns the line's sequence number if the line is missing. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the files cannot be read.
    pub fn find_missing_head(&self, head: &str) -> io::Result<Option<u64>> {
        let auth_key = self.shared.settings.lock().auth_key.clone();
        let Ok(line) = serde_json::from_str::<AuditLine>(head) else {
            return Ok(None);
        };
        // Any node can write the head record, even without `auth.key`, so an unauthenticated head
        // may be forged.
        if auth_key.is_some_and(|auth_key| verify::verify_proof(&auth_key, head) != Some(true)) {
            return Ok(None);
        }
        let files = file::files(&self.shared.dir)?;
        let end = files.partition_point(|(first, _)| *first <= line.sequence);
        let Some((_, path)) = end.checked_sub(1).map(|index| &files[index]) else {
            // The file that held this line has expired.
            return Ok(None);
        };
        let text = fs::read(path)?;
        let start = format!("{{\"sequence\":{},", line.sequence);
        let has_line = text
            .split(|byte| *byte == b'\n')
            .any(|other| other.starts_with(start.as_bytes()) && line::hash(other) == line.previous);
        Ok((!has_line).then_some(line.sequence))
    }

    /// Records an `audit.lost` event, which reports that lines are missing from the log. `sequence`
    /// is the last line known to be missing.
    pub async fn record_lost(&self, now: WallTime, sequence: u64) {
        self.shared.failures.fetch_add(1, Ordering::Relaxed);
        let call = AuditCall::internal_event(internal::LOST_ACTION, sequence);
        self.send(entry(
            now,
            call,
            internal::OUTCOME.to_owned(),
            AuditPriority::Required,
        ))
        .await;
    }

    /// Enqueues an entry without waiting, dropping it if the queue is full.
    fn try_send(&self, entry: Box<QueuedAuditEvent>) {
        let counter = self.shared.drop_counter(entry.priority);
        if self
            .messages
            .try_send(AuditWriterMessage::Line(entry, None))
            .is_err()
        {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Enqueues an entry. Waits for queue capacity, but not for the write.
    async fn send(&self, entry: Box<QueuedAuditEvent>) {
        let sent = timeout(
            WRITE_TIMEOUT,
            self.messages.send(AuditWriterMessage::Line(entry, None)),
        )
        .await;
        if !matches!(sent, Ok(Ok(()))) {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn entry(
    time: WallTime,
    mut call: AuditCall,
    outcome: String,
    priority: AuditPriority,
) -> Box<QueuedAuditEvent> {
    call.truncate_fields(match priority {
        AuditPriority::Required | AuditPriority::Optional => limits::AUDIT_TEXT_BYTES_MAX,
        AuditPriority::Rejection => limits::AUDIT_REJECTION_TEXT_BYTES_MAX,
    });
    Box::new(QueuedAuditEvent {
        time,
        call,
        outcome,
        priority,
    })
}
