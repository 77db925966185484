//! The audit log of a node: who has asked for what, from where, and what became of it. One line of JSON for each, in the folder `audit` of its
//! data, which only a thread of its own writes.
//!
//! What admins change is on the disk before it is done, and what cannot be logged is not done. Everything else may be left out where there is
//! too much of it, which the log then says. [`verify()`] finds what somebody has changed in the files (decision 0035).

mod file;
mod line;
mod throttle;
mod verify;
mod writer;

#[cfg(test)]
mod audit_test;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::auth::AuthKey;
use crate::config::options::AuditOptions;
use crate::model::hlc::WallTime;
use crate::model::ids::NodeId;
use crate::model::limits;
use throttle::Throttle;
use writer::{Entry, Message, Weight, Writer};

pub use line::{Call, Line};
pub use throttle::{Client, Source};
pub use verify::{AuditReport, read_files, verify};

/// In the data folder of a node.
const FOLDER: &str = "audit";
/// A disk that takes longer hangs, and whoever waits for it should ask another node.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Tells whether the disk has room for what need not be logged.
pub type HasRoom = Box<dyn Fn() -> bool + Send>;

/// Why an audit log does not do what it should.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AuditError {
    #[error("cannot write the audit log in {path}", path = .folder.display())]
    Write { folder: PathBuf, source: Arc<io::Error> },
    #[error("the audit log is closed because this node is stopping")]
    Closed,
    #[error("the audit log disk has not responded for {} s", WAIT_MAX.as_secs())]
    Late,
    #[error("cannot read the audit log in {path}", path = .folder.display())]
    Read { folder: PathBuf, source: Arc<io::Error> },
    #[error("there is no audit log in {path}: pass a node's data directory with --data", path = .folder.display())]
    Missing { folder: PathBuf },
}

/// The log of a node. Dropping it ends its thread.
pub struct AuditLog {
    shared: Arc<Shared>,
    messages: mpsc::Sender<Message>,
    throttle: Mutex<Throttle>,
}

/// What the thread has in common with all others.
struct Shared {
    folder: PathBuf,
    node: NodeId,
    settings: Mutex<Settings>,
    logs_data: AtomicBool,
    /// Lines that are not in the log, and should be.
    dropped: AtomicU64,
    /// Refused requests that are not: it takes a few in each minute.
    skipped: AtomicU64,
    /// Time of the latest throttled request that no `audit.dropped` line covers yet.
    throttled_at: Mutex<Option<WallTime>>,
    /// Times that it could not be written, or had lost lines.
    failures: AtomicU64,
}

impl Shared {
    /// Where a line of this weight is counted that is not in the log.
    fn missing(&self, weight: Weight) -> &AtomicU64 {
        match weight {
            Weight::Needed | Weight::Optional => &self.dropped,
            Weight::Refusal => &self.skipped,
        }
    }
}

#[derive(Clone)]
struct Settings {
    keep: Duration,
    auth_key: Option<Arc<AuthKey>>,
}

impl AuditLog {
    /// Goes on with the log in the data folder of a node, or begins it.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn start(data: &Path, node: NodeId, has_room: HasRoom) -> io::Result<Self> {
        Self::start_with_files_of(limits::AUDIT_FILE_BYTES_MAX, data, node, has_room)
    }

    fn start_with_files_of(
        file_bytes_max: u64,
        data: &Path,
        node: NodeId,
        has_room: HasRoom,
    ) -> io::Result<Self> {
        let options = AuditOptions::default();
        let shared = Arc::new(Shared {
            folder: data.join(FOLDER),
            node,
            settings: Mutex::new(Settings {
                keep: options.keep,
                auth_key: None,
            }),
            logs_data: AtomicBool::new(options.data),
            dropped: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
            throttled_at: Mutex::default(),
            failures: AtomicU64::new(0),
        });
        let (messages, received) = mpsc::channel(limits::AUDIT_LINES_WAITING_MAX);
        let writer = Writer::new(Arc::clone(&shared), file_bytes_max, has_room);
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || writer.run(received))?;
        Ok(Self {
            shared,
            messages,
            throttle: Mutex::default(),
        })
    }

    /// From now on it goes by these options, and lines are proven with this key.
    pub fn configure(&self, options: &AuditOptions, auth_key: Option<Arc<AuthKey>>) {
        self.shared.logs_data.store(options.data, Ordering::Relaxed);
        *self.shared.settings.lock() = Settings {
            keep: options.keep,
            auth_key,
        };
    }

    /// Whether requests for data are logged, too.
    pub fn logs_data(&self) -> bool {
        self.shared.logs_data.load(Ordering::Relaxed)
    }

    /// Lines that were left out, since there were too many or the disk was full. Not those of refused requests: anybody can send these.
    pub fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Times that it could not be written, or had lost lines.
    pub fn failures(&self) -> u64 {
        self.shared.failures.load(Ordering::Relaxed)
    }

    /// An admin is about to change something. Returns when that is on the disk.
    ///
    /// # Errors
    /// When it cannot be logged. Then it must not be done.
    pub async fn requested(&self, now: WallTime, call: &Call) -> Result<(), AuditError> {
        let (done, written) = oneshot::channel();
        let entry = entry(now, call.clone(), "requested".to_owned(), Weight::Needed);
        let writing = async {
            let sent = self.messages.send(Message::Line(entry, Some(done))).await;
            sent.map_err(|_| AuditError::Closed)?;
            written.await.unwrap_or(Err(AuditError::Closed))
        };
        timeout(WAIT_MAX, writing).await.unwrap_or_else(|_| {
            self.shared.failures.fetch_add(1, Ordering::Relaxed);
            tracing::error!(node = %self.shared.node, folder = %self.shared.folder.display(), "audit log write timed out: this node rejects admin changes until the disk recovers");
            Err(AuditError::Late)
        })
    }

    /// That was answered.
    pub async fn answered(&self, now: WallTime, call: Call, status: u16) {
        self.send(entry(now, call, status.to_string(), Weight::Needed))
            .await;
    }

    /// Somebody has asked for anything else, and was answered.
    pub fn note(&self, now: WallTime, call: Call, status: u16) {
        self.try_send(entry(now, call, status.to_string(), Weight::Optional));
    }

    /// Records a rejected request, or another event that clients can cause at will, unless its
    /// source has exceeded the rate limit. The limit applies before the queue, so a flood cannot
    /// displace other lines.
    pub fn refused(&self, now: WallTime, call: Call, source: Source) {
        if self.throttle.lock().admit(now, source) {
            self.try_send(entry(now, call, source.status.to_string(), Weight::Refusal));
        } else {
            self.shared.skipped.fetch_add(1, Ordering::Relaxed);
            *self.shared.throttled_at.lock() = Some(now);
        }
    }

    /// The last line, when it is on the disk with all that was logged before. None where there is none, or it cannot be written.
    pub async fn head(&self) -> Option<String> {
        let (tell, told) = oneshot::channel();
        self.messages.send(Message::Head(tell)).await.ok()?;
        told.await.ok().flatten()
    }

    /// Whether the log lacks a line with which it has ended once, as other nodes know: gives its number then. Waits for the disk.
    ///
    /// # Errors
    /// When the files cannot be read.
    pub fn lacks(&self, known: &str) -> io::Result<Option<u64>> {
        let auth_key = self.shared.settings.lock().auth_key.clone();
        let Ok(line) = serde_json::from_str::<Line>(known) else {
            return Ok(None);
        };
        // Every node can write the record. Whoever has none of the cluster's secrets could make it say anything.
        if auth_key.is_some_and(|auth_key| verify::is_proven(&auth_key, known) != Some(true)) {
            return Ok(None);
        }
        let files = file::files(&self.shared.folder)?;
        let behind = files.partition_point(|(first, _)| *first <= line.sequence);
        let Some((_, path)) = behind.checked_sub(1).map(|place| &files[place]) else {
            // It was so long ago that its file is gone.
            return Ok(None);
        };
        let text = fs::read(path)?;
        let has_line = text
            .split(|byte| *byte == b'\n')
            .any(|other| other == known.as_bytes());
        Ok((!has_line).then_some(line.sequence))
    }

    /// Says in the log that it has lost lines, up to this one at least.
    pub async fn note_lost(&self, now: WallTime, sequence: u64) {
        self.shared.failures.fetch_add(1, Ordering::Relaxed);
        let call = Call::of_log("audit.lost", sequence);
        self.send(entry(now, call, "noted".to_owned(), Weight::Needed))
            .await;
    }

    /// Waits for nothing.
    fn try_send(&self, entry: Box<Entry>) {
        let missing = self.shared.missing(entry.weight);
        if self.messages.try_send(Message::Line(entry, None)).is_err() {
            missing.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits for a place, and not for the disk.
    async fn send(&self, entry: Box<Entry>) {
        let sent = timeout(WAIT_MAX, self.messages.send(Message::Line(entry, None))).await;
        if !matches!(sent, Ok(Ok(()))) {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn entry(time: WallTime, mut call: Call, outcome: String, weight: Weight) -> Box<Entry> {
    call.shorten(match weight {
        Weight::Needed | Weight::Optional => limits::AUDIT_TEXT_BYTES_MAX,
        Weight::Refusal => limits::AUDIT_REJECTION_TEXT_BYTES_MAX,
    });
    Box::new(Entry {
        time,
        call,
        outcome,
        weight,
    })
}
