//! Deletes the rows and settings of dropped namespaces (decision 0069).
//!
//! Each partition leader deletes the rows that it has, with the same replicated changes that
//! clients use. Rows that arrive later from a partitioned region appear in the namespace's usage,
//! which triggers another pass. The resulting tombstones are purged like any others.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::quotas::Quotas;
use crate::coordinator::admitter::Admitter;
use crate::model::errors::RegionError;
use crate::model::generations::deletion_of;
use crate::model::ids::{Namespace, PartitionId};
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::record::RecordId;
use crate::model::request::{Transaction, WriteRequest};
use crate::model::usage::Usage;
use crate::partition::PartitionHandle;
use crate::ports::store::{Family, Store};
use crate::storage::Database;
use crate::storage::partition::{ReadError, scan};
use crate::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external};
use crate::topology::group_table::GroupTable;
use crate::wire::keys::row::{KeyRange, RowKey};
use crate::wire::values;

/// Interval between checks for dropped data. It bounds how long a tenant's quota stays in use
/// after a small namespace is dropped.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of rows in one batch. Deleting an object version takes up to three changes, so a
/// batch stays within the limit for one request.
const BATCH_ROWS_MAX: usize = 300;
/// Maximum size of the rows in one batch, other than a single row. The partition has to read them.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Timeout for committing one batch, which allows for a leader election.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves the partition to clients for half of the time. A slow commit does not extend the pause.
const THROTTLE: Throttle = Throttle::HALF.at_most(Duration::from_millis(100));

/// Deletes dropped data from the partitions that this node leads.
pub(crate) struct DroppedData {
    pub(crate) database: Database,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) quotas: Arc<Quotas>,
    /// Indexed by partition ID.
    pub(crate) handles: Arc<[PartitionHandle]>,
    pub(crate) admitter: Arc<Admitter>,
}

struct DroppedDataWorker {
    data: Arc<DroppedData>,
    /// The footprint that remained after the last pass over each dropped generation in each
    /// partition. Avoids scanning tombstones that wait to be purged.
    remaining: BTreeMap<(Namespace, PartitionId), u128>,
}

impl DroppedData {
    pub(crate) fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let create = move || DroppedDataWorker {
            data: Arc::clone(&self),
            remaining: BTreeMap::new(),
        };
        supervisor.spawn_worker(Spec::new("dropped-data"), Schedule::every(POLL_INTERVAL), create);
    }

    fn usage(&self, stored: &Namespace, partition: PartitionId) -> Usage {
        let usage = self.quotas.usage.partition(partition);
        usage.get(stored).copied().unwrap_or_default()
    }

    /// Deletes the dropped records that are stored under `stored` in one partition. In the system
    /// namespace, these are the settings of dropped generations.
    async fn delete(&self, stored: &Namespace, partition: PartitionId) -> Result<(), RegionError> {
        let mut unread = Some(RowKey::namespace_range(partition, stored));
        while let Some(range) = unread {
            let started = Instant::now();
            let (store, namespaces) = (Arc::clone(&self.database.store), Arc::clone(&self.namespaces));
            let reading = self.database.blocking.run(move || {
                let is_dropped = |record: &RecordId| {
                    namespaces.is_dropped(&record.namespace) || namespaces.is_dropped_setting(record)
                };
                next_batch(store.as_ref(), &range, is_dropped)
            });
            let batch = reading
                .await
                .map_err(|error| RegionError::Internal(error.to_string()))??;
            unread = batch.unread;
            if !batch.writes.is_empty() {
                self.commit(partition, batch.writes).await?;
            }
            THROTTLE.pause(started).await;
        }
        Ok(())
    }

    async fn commit(&self, partition: PartitionId, writes: Vec<WriteRequest>) -> Result<(), RegionError> {
        let transaction = Transaction {
            writes,
            idempotency: None,
            bucket: None,
        };
        let handle = &self.handles[usize::from(partition.0)];
        let writing = handle.write(None, transaction, self.admitter.admit_unlimited()?);
        let written = timeout(BATCH_TIMEOUT, writing).await.map_err(|_| {
            RegionError::unavailable(format!(
                "partition {partition} did not commit the deletions in time"
            ))
        })??;
        let outcome = written.outcome.map(drop);
        outcome.map_err(|rejection| RegionError::Internal(rejection.to_string()))
    }

    async fn delete_settings(&self) -> Result<(), RegionError> {
        let is_due = &self.namespaces.has_dropped_settings;
        if !self.groups.leads(SYSTEM_PARTITION) || !is_due.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let deleted = self.delete(&Namespace::system(), SYSTEM_PARTITION).await;
        deleted.inspect_err(|_| is_due.store(true, Ordering::Release))
    }
}

impl Worker for DroppedDataWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let (data, dropped) = (&self.data, self.data.quotas.dropped());
        self.remaining
            .retain(|(stored, _), _| dropped.contains_key(stored));
        let total = dropped
            .values()
            .fold(0, |total, usage| usage.records.saturating_add(total));
        let (mut result, mut done) = (data.delete_settings().await, 0_u64);
        for stored in dropped.keys() {
            let partitions = data.handles.iter().map(PartitionHandle::partition);
            for partition in partitions.filter(|partition| data.groups.leads(*partition)) {
                let (usage, key) = (data.usage(stored, partition), (stored.clone(), partition));
                // Object tags and delete markers can increase the footprint without being data.
                let remaining = self.remaining.get(&key).copied().unwrap_or(0);
                if usage.has_data() || usage.footprint > remaining {
                    // One unavailable partition must not delay the others.
                    if let Err(error) = data.delete(stored, partition).await {
                        result = Err(error);
                        continue;
                    }
                    done = done.saturating_add(usage.records);
                    activity.set_progress(done, Some(total.max(done)));
                }
                self.remaining
                    .insert(key, data.usage(stored, partition).footprint);
            }
        }
        result.map(|()| Next::Scheduled).map_err(external)
    }
}

/// The deletions for consecutive rows.
struct Batch {
    writes: Vec<WriteRequest>,
    /// The rows that follow the batch, if any.
    unread: Option<KeyRange>,
}

fn next_batch(
    store: &dyn Store,
    range: &KeyRange,
    is_dropped: impl Fn(&RecordId) -> bool,
) -> Result<Batch, ReadError> {
    let (mut writes, mut unread, mut rows, mut bytes) = (Vec::new(), None, 0, 0);
    scan(store, Family::Rows, range, |key, value| {
        bytes += key.len() + value.len();
        if rows == BATCH_ROWS_MAX || (rows > 0 && bytes > BATCH_BYTES_MAX) {
            let (from, to) = (key.to_vec(), range.to.clone());
            unread = Some(KeyRange { from, to });
            return Ok(ControlFlow::Break(()));
        }
        rows += 1;
        let id = RowKey::decode(key)?.row;
        if is_dropped(&id.record) {
            let row = values::decode_row(id.record.record_type, value)?;
            writes.extend(deletion_of(id, &row));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Batch { writes, unread })
}
