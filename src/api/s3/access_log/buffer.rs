//! Batches of access log records that await delivery.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::config::ObjectsOptions;
use atoll_core::model::ids::Tenant;
use atoll_runtime::env::store::Store;
use atoll_runtime::telemetry::{AccessLogCounts, NodeCounters};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::s3::access_log::configuration::{AccessLogSource, AccessLogTarget};
use crate::s3::access_log::journal::{AccessLogEntry, AccessLogJournal};

/// Maximum size of one tenant's undelivered records: about 40,000 typical records.
const TENANT_BYTES_MAX: usize = 16 << 20;
/// Total size above which only tenants within [`TENANT_RESERVED_BYTES`] can add records.
const SHARED_BYTES_MAX: usize = 128 << 20;
/// Space that is available to a tenant regardless of the backlog of other tenants.
const TENANT_RESERVED_BYTES: usize = 256 << 10;
/// Maximum number of one tenant's batches per delivery round. Keeps a tenant with many targets from
/// delaying the others.
const ROUND_BATCHES_MAX: usize = 8;

/// The batches that are eligible for a delivery round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchSelection {
    Due,
    /// Includes the batches that are not due yet, for the flush at shutdown.
    All,
}

/// Identifies the records that can share a log object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessLogStream {
    pub(super) target: AccessLogTarget,
    /// `OWNER/REGION/BUCKET/` for partitioned keys.
    pub(super) partition: Option<String>,
    /// The date of the requests as `YYYY-MM-DD`, if keys are partitioned by event time.
    pub(super) date: Option<String>,
}

/// The records of a future log object.
pub(super) struct AccessLogBatch {
    /// The batch's ID in the journal, or `None` if the batch was opened below feature level 3.
    pub(super) id: Option<u64>,
    pub(super) stream: AccessLogStream,
    /// Lines by source bucket. The target's policy can accept some sources and reject others.
    pub(super) lines: BTreeMap<AccessLogSource, String>,
    pub(super) records: u64,
    bytes: usize,
    /// Time of the first record, or of the restart that restored the batch.
    pub(super) opened: Instant,
    /// The object's key, which all attempts share so that a retry cannot duplicate records.
    pub(super) key: OnceLock<String>,
}

impl AccessLogBatch {
    fn new(id: Option<u64>, stream: AccessLogStream) -> Self {
        Self {
            id,
            stream,
            lines: BTreeMap::new(),
            records: 0,
            bytes: 0,
            opened: Instant::now(),
            key: OnceLock::new(),
        }
    }

    /// Rebuilds a batch from its journal entries. Returns `None` if it has no stream or no records.
    fn from_entries(id: u64, entries: Vec<AccessLogEntry>) -> Option<Self> {
        let mut entries = entries.into_iter();
        let AccessLogEntry::Stream(stream) = entries.next()? else {
            return None;
        };
        let mut batch = Self::new(Some(id), stream);
        for entry in entries {
            match entry {
                AccessLogEntry::Stream(_) => return None,
                AccessLogEntry::Record { source, line } => batch.push(source, &line),
                AccessLogEntry::Key(key) => batch.key = OnceLock::from(key),
            }
        }
        (batch.records > 0).then_some(batch)
    }

    fn push(&mut self, source: AccessLogSource, line: &str) {
        self.lines.entry(source).or_default().push_str(line);
        self.records += 1;
        self.bytes += line.len();
    }
}

#[derive(Default)]
struct TenantBatches {
    open: BTreeMap<AccessLogStream, AccessLogBatch>,
    /// Complete batches, each with the time of its next delivery attempt.
    sealed: Vec<(Instant, Arc<AccessLogBatch>)>,
    bytes: usize,
}

#[derive(Default)]
struct State {
    tenants: BTreeMap<Option<Tenant>, TenantBatches>,
    bytes: usize,
}

/// The undelivered access log records of one engine on this node.
pub struct AccessLogBuffer {
    interval: Duration,
    object_bytes: usize,
    counters: Arc<NodeCounters>,
    state: Mutex<State>,
    pub(super) journal: AccessLogJournal,
    /// Notified when a batch is opened or becomes full.
    changed: Notify,
    /// Held during a delivery round, so that the final flush does not repeat the worker's writes.
    delivering: tokio::sync::Mutex<()>,
}

impl AccessLogBuffer {
    pub fn new(options: &ObjectsOptions, counters: Arc<NodeCounters>) -> Self {
        Self {
            interval: options.access_log_interval,
            object_bytes: options.access_log_bytes,
            counters,
            state: Mutex::default(),
            journal: AccessLogJournal::default(),
            changed: Notify::new(),
            delivering: tokio::sync::Mutex::default(),
        }
    }

    /// Adds the batches that were undelivered when the engine last stopped. They are due at once.
    pub(crate) fn restore(&self, store: &dyn Store) {
        let stored = AccessLogJournal::load(store);
        let State { tenants, bytes } = &mut *self.state.lock();
        for (id, entries) in stored {
            let Some(batch) = AccessLogBatch::from_entries(id, entries) else {
                self.journal.remove(id);
                continue;
            };
            let tenant = tenants.entry(batch.stream.target.bucket.tenant()).or_default();
            *bytes += batch.bytes;
            tenant.bytes += batch.bytes;
            tenant.sealed.push((Instant::now(), Arc::new(batch)));
            self.changed.notify_one();
        }
    }

    pub(super) fn counts(&self) -> &AccessLogCounts {
        &self.counters.access_logs
    }

    /// Appends a line, or drops it if the tenant's buffer is full. `new_id` returns the
    /// [`AccessLogBatch::id`] of a new batch.
    pub(super) fn push(
        &self,
        stream: &AccessLogStream,
        source: AccessLogSource,
        line: &str,
        new_id: impl FnOnce() -> Option<u64>,
    ) {
        let State { tenants, bytes } = &mut *self.state.lock();
        let tenant = tenants.entry(source.bucket.tenant()).or_default();
        let limit = if *bytes < SHARED_BYTES_MAX {
            TENANT_BYTES_MAX
        } else {
            TENANT_RESERVED_BYTES
        };
        if tenant.bytes + line.len() > limit {
            self.counts().overflowed.increment();
            return;
        }
        *bytes += line.len();
        tenant.bytes += line.len();
        let batch = tenant.open.entry(stream.clone()).or_insert_with(|| {
            self.changed.notify_one();
            let id = new_id();
            if let Some(id) = id {
                self.journal
                    .append(id, 0, &AccessLogEntry::Stream(stream.clone()));
            }
            AccessLogBatch::new(id, stream.clone())
        });
        batch.push(source.clone(), line);
        if let Some(id) = batch.id {
            let line = line.to_owned();
            self.journal
                .append(id, batch.records, &AccessLogEntry::Record { source, line });
        }
        if batch.bytes >= self.object_bytes
            && let Some(full) = tenant.open.remove(stream)
        {
            tenant.sealed.push((Instant::now(), Arc::new(full)));
            self.changed.notify_one();
        }
    }

    /// Returns the batches for one round. The batches stay in the buffer until [`Self::finish`], so
    /// a canceled round loses nothing.
    pub(super) fn round(&self, selection: BatchSelection) -> Vec<Arc<AccessLogBatch>> {
        let is_flush = selection == BatchSelection::All;
        let now = Instant::now();
        let mut round = Vec::new();
        for TenantBatches { open, sealed, .. } in self.state.lock().tenants.values_mut() {
            for (stream, batch) in std::mem::take(open) {
                if is_flush || batch.opened + self.interval <= now {
                    sealed.push((now, Arc::new(batch)));
                } else {
                    open.insert(stream, batch);
                }
            }
            sealed.sort_by_key(|(due, _)| *due);
            let due = sealed.iter().filter(|(due, _)| is_flush || *due <= now);
            round.extend(due.take(ROUND_BATCHES_MAX).map(|(_, batch)| Arc::clone(batch)));
        }
        round
    }

    /// Ends a delivery attempt. Removes the batch unless `retry_at` is set.
    pub(super) fn finish(&self, batch: &Arc<AccessLogBatch>, retry_at: Option<Instant>) {
        let State { tenants, bytes } = &mut *self.state.lock();
        let name = batch.stream.target.bucket.tenant();
        let Some(tenant) = tenants.get_mut(&name) else {
            return;
        };
        tenant.sealed.retain(|(_, other)| !Arc::ptr_eq(other, batch));
        if let Some(due) = retry_at {
            tenant.sealed.push((due, Arc::clone(batch)));
            return;
        }
        if let Some(id) = batch.id {
            self.journal.remove(id);
        }
        *bytes -= batch.bytes;
        tenant.bytes -= batch.bytes;
        if tenant.bytes == 0 {
            tenants.remove(&name);
        }
    }

    /// Returns the time at which the next batch is due, or `None` if the buffer is empty.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let state = self.state.lock();
        let times = state.tenants.values().flat_map(|tenant| {
            let open = tenant.open.values().map(|batch| batch.opened + self.interval);
            open.chain(tenant.sealed.iter().map(|(due, _)| *due))
        });
        times.min()
    }

    /// Wakes the delivery worker.
    pub(super) fn notify_changed(&self) {
        self.changed.notify_one();
    }

    /// Waits until a batch may need delivery.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Excludes other delivery rounds until the guard is dropped.
    pub(super) async fn lock_delivery(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.delivering.lock().await
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::Namespace;

    use super::*;

    fn push(buffer: &AccessLogBuffer, tenant: &str, line: &str) {
        let bucket = Namespace::bucket(Some(tenant.parse().unwrap()), "logs").unwrap();
        let target = AccessLogTarget {
            bucket: bucket.clone(),
            owner: String::new(),
            prefix: String::new(),
        };
        let stream = AccessLogStream {
            target,
            partition: None,
            date: None,
        };
        let owner = String::new();
        buffer.push(&stream, AccessLogSource { bucket, owner }, line, || None);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_is_kept_from_its_interval_until_delivery() {
        let buffer = AccessLogBuffer::new(&ObjectsOptions::default(), Arc::default());
        push(&buffer, "acme", "a\n");
        push(&buffer, "acme", "b\n");
        assert!(buffer.round(BatchSelection::Due).is_empty());
        tokio::time::sleep(buffer.interval).await;
        let batch = buffer.round(BatchSelection::Due).remove(0);
        assert_eq!(batch.records, 2);
        assert_eq!(
            buffer.round(BatchSelection::Due).len(),
            1,
            "a canceled round is repeated"
        );
        buffer.finish(&batch, Some(Instant::now() + Duration::from_secs(1)));
        assert!(buffer.round(BatchSelection::Due).is_empty());
        assert_eq!(buffer.round(BatchSelection::All).len(), 1);
        buffer.finish(&batch, None);
        assert_eq!(buffer.next_due(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn full_tenants_drop_only_their_own_records() {
        let buffer = AccessLogBuffer::new(&ObjectsOptions::default(), Arc::default());
        let line = "x".repeat(TENANT_BYTES_MAX);
        let tenants = SHARED_BYTES_MAX / TENANT_BYTES_MAX;
        for index in 0..tenants {
            push(&buffer, &format!("tenant{index}"), &line);
            push(&buffer, &format!("tenant{index}"), "dropped\n");
        }
        push(&buffer, "acme", "kept\n");
        assert_eq!(buffer.counts().overflowed.get(), tenants as u64);
        assert_eq!(buffer.round(BatchSelection::All).len(), tenants + 1);
    }
}
