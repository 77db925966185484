//! Stores the undelivered access log records, so that they survive a restart (decision 0157).
//!
//! Requests only add entries to a queue in memory. A worker passes the queue to the committer, one
//! write set at a time, so logging can neither fill the committer's queue nor delay a request.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::codec;
use atoll_core::format::keys::AccessLogKey;
use atoll_core::model::time::Backoff;
use atoll_runtime::env::store::{Committer, Durability, Family, Store, StoreError, WriteSet, commit};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::s3::access_log::buffer::AccessLogStream;
use crate::s3::access_log::configuration::AccessLogSource;
use crate::s3::state::S3Api;

const ENTRY_FORMAT: u8 = 1;
/// Size at which a write set is complete. Limits how long a backlog delays the writes of clients.
const WRITE_BYTES_MAX: usize = 256 << 10;
/// Maximum number of batches that one write set removes. A full disk accepts only small deletions.
const REMOVALS_MAX: usize = 512;
/// Interval between runs while nothing is queued.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a failed write, which usually means that the disk is full.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// Position of [`AccessLogEntry::Key`], which follows all records.
const KEY_POSITION: u64 = u64::MAX;

/// A stored part of a batch. The variants are in the order of their positions.
#[derive(Debug, Serialize, Deserialize)]
pub enum AccessLogEntry {
    Stream(AccessLogStream),
    Record {
        source: AccessLogSource,
        line: String,
    },
    /// The key of the log object, from the first delivery attempt on.
    Key(String),
}

/// The changes that have yet to reach the store.
#[derive(Default)]
struct Queue {
    entries: BTreeMap<AccessLogKey, Vec<u8>>,
    removed: BTreeSet<u64>,
}

/// The stored copy of an engine's batches, each of which has a random ID.
#[derive(Default)]
pub(super) struct AccessLogJournal {
    queue: Mutex<Queue>,
    changed: Notify,
    /// Held during a write, so that an entry cannot be written after the removal of its batch.
    writing: tokio::sync::Mutex<()>,
}

impl AccessLogJournal {
    /// Returns the entries of each stored batch. Omits the entries that cannot be read.
    pub(super) fn load(store: &dyn Store) -> BTreeMap<u64, Vec<AccessLogEntry>> {
        let mut batches = BTreeMap::<u64, Vec<AccessLogEntry>>::new();
        let mut malformed: u64 = 0;
        let range = AccessLogKey::full_range();
        let scanned = store.scan(Family::Staging, &range.from, &range.to, &mut |key, value| {
            let decoded = AccessLogKey::decode(key).and_then(|key| {
                let entries = batches.entry(key.batch).or_default();
                entries.push(codec::decode_versioned(
                    "an access log entry",
                    ENTRY_FORMAT,
                    value,
                )?);
                Ok(())
            });
            malformed += u64::from(decoded.is_err());
            ControlFlow::Continue(())
        });
        if let Err(error) = scanned {
            tracing::warn!(%error, "failed to read the undelivered access log records");
        }
        if malformed > 0 {
            tracing::warn!(malformed, "discarded malformed access log records");
        }
        batches
    }

    /// Queues an entry. Position 0 is the stream, and the records count from 1.
    pub(super) fn append(&self, batch: u64, position: u64, entry: &AccessLogEntry) {
        let value = codec::encode_versioned(ENTRY_FORMAT, entry);
        let key = AccessLogKey { batch, position };
        self.queue.lock().entries.insert(key, value);
        self.changed.notify_one();
    }

    /// Queues the removal of a batch.
    pub(super) fn remove(&self, batch: u64) {
        let mut queue = self.queue.lock();
        let queued = queue.entries.range(keys_of(batch..=batch));
        let keys: Vec<AccessLogKey> = queued.map(|(key, _)| *key).collect();
        for key in keys {
            queue.entries.remove(&key);
        }
        queue.removed.insert(batch);
        self.changed.notify_one();
    }

    /// Makes a batch and the key of its object durable. After a crash, the batch is then delivered
    /// with the same key and contents.
    pub(super) async fn seal(
        &self,
        committer: &dyn Committer,
        batch: u64,
        key: &str,
    ) -> Result<(), StoreError> {
        self.append(batch, KEY_POSITION, &AccessLogEntry::Key(key.to_owned()));
        while self.write_entries(committer, batch..=batch).await? {}
        commit(committer, WriteSet::new(), Durability::Synced).await
    }

    /// Writes the queued changes, without an fsync, until the queue is empty.
    pub(super) async fn save(&self, committer: &dyn Committer) -> Result<(), StoreError> {
        while self.save_next(committer).await? {}
        Ok(())
    }

    /// Writes a part of the queued changes, and returns whether there were any. Removals come first,
    /// because they also succeed on a full disk.
    async fn save_next(&self, committer: &dyn Committer) -> Result<bool, StoreError> {
        let has_removed = self.write_removals(committer).await?;
        let has_written = self.write_entries(committer, 0..=u64::MAX).await?;
        Ok(has_removed || has_written)
    }

    /// Writes the first queued entries of `batches`, and returns whether there were any.
    async fn write_entries(
        &self,
        committer: &dyn Committer,
        batches: RangeInclusive<u64>,
    ) -> Result<bool, StoreError> {
        let _writing = self.writing.lock().await;
        let mut set = WriteSet::new();
        let mut keys = Vec::new();
        for (key, value) in self.queue.lock().entries.range(keys_of(batches)) {
            set.put(Family::Staging, &key.encode(), value);
            keys.push(*key);
            if set.size_bytes() >= WRITE_BYTES_MAX {
                break;
            }
        }
        if keys.is_empty() {
            return Ok(false);
        }
        commit(committer, set, Durability::Deferred).await?;
        let mut queue = self.queue.lock();
        for key in keys {
            queue.entries.remove(&key);
        }
        Ok(true)
    }

    /// Deletes some of the removed batches from the store, and returns whether there were any.
    async fn write_removals(&self, committer: &dyn Committer) -> Result<bool, StoreError> {
        let _writing = self.writing.lock().await;
        let batches: Vec<u64> = self
            .queue
            .lock()
            .removed
            .iter()
            .take(REMOVALS_MAX)
            .copied()
            .collect();
        if batches.is_empty() {
            return Ok(false);
        }
        let mut set = WriteSet::new();
        for batch in &batches {
            let range = AccessLogKey::batch_range(*batch);
            set.delete_range(Family::Staging, &range.from, &range.to);
        }
        commit(committer, set, Durability::Deferred).await?;
        let mut queue = self.queue.lock();
        for batch in batches {
            queue.removed.remove(&batch);
        }
        Ok(true)
    }
}

fn keys_of(batches: RangeInclusive<u64>) -> RangeInclusive<AccessLogKey> {
    let first = AccessLogKey {
        batch: *batches.start(),
        position: 0,
    };
    let last = AccessLogKey {
        batch: *batches.end(),
        position: KEY_POSITION,
    };
    first..=last
}

/// Starts the worker that writes the queued changes to the store.
pub(super) fn start(api: Arc<S3Api>, supervisor: &Supervisor) {
    let schedule = Schedule::every(IDLE_INTERVAL).retry(RETRY);
    supervisor.spawn_worker(Spec::new("access-log-journal"), schedule, move || JournalWriter {
        api: Arc::clone(&api),
    });
}

struct JournalWriter {
    api: Arc<S3Api>,
}

impl Worker for JournalWriter {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let journal = &self.api.access_logs.journal;
        // A run writes only a part, because the queue of a busy node is never empty.
        if journal
            .save_next(self.api.committer.as_ref())
            .await
            .map_err(external)?
        {
            journal.changed.notify_one();
        }
        Ok(Next::Scheduled)
    }

    async fn notified(&mut self) {
        self.api.access_logs.journal.changed.notified().await;
    }
}
