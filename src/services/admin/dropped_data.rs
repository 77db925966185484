//! Deletes the rows and settings of dropped namespaces (decision 0069), and sweeps dropped sets and
//! maps (decision 0070).
//!
//! Each partition leader deletes a namespace's rows with the same replicated changes that clients
//! use. Rows that arrive later from a partitioned region appear in the namespace's usage, which
//! triggers another pass. The resulting tombstones are purged like any others.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, LocalReplica, PartitionTable, PeerRegions};
use atoll_cluster::tables::generation_start_record;
use atoll_coordinator::IamRecords;
use atoll_coordinator::consistency::Cleanup;
use atoll_coordinator::namespaces::{Bindings, store_settings};
use atoll_coordinator::request::{Admitter, Executor};
use atoll_core::format::keys::{KeyRange, RowKey};
use atoll_core::format::values;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::namespaces::deletion_of;
use atoll_core::model::namespaces::usage::Usage;
use atoll_core::model::partitions::{DigestSum, SYSTEM_PARTITION};
use atoll_core::model::records::rows::{DropMarker, Row};
use atoll_core::model::records::{RowId, RowSource as _};
use atoll_core::model::request::{Transaction, WriteRequest};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::store::{Family, Store};
use atoll_runtime::supervision::{
    Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external,
};
use atoll_storage::Database;
use atoll_storage::partition::{PurgeScan, ReadError, StoredRows, scan};
use tokio::time::{Instant, timeout};

use crate::admin::bucket_deletions::BucketDeletions;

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
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) quotas: Arc<Quotas>,
    /// Indexed by partition ID.
    pub(crate) handles: Arc<[PartitionHandle]>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) bindings: Arc<Bindings>,
    pub(crate) iam: Arc<IamRecords>,
    pub(crate) global_iam: Arc<IamRecords>,
}

struct DroppedDataWorker {
    data: Arc<DroppedData>,
    /// The footprint that remained after the last pass over each dropped generation in each
    /// partition. Avoids scanning tombstones that wait to be purged.
    remaining: BTreeMap<(Namespace, PartitionId), u128>,
    /// The digest that each partition had when it was last swept. Avoids reading idle partitions.
    swept: BTreeMap<PartitionId, DigestSum>,
    /// The partitions in the last complete pass over the dropped generations.
    cleaned: Vec<PartitionId>,
    proxy_records: Cleanup,
}

impl DroppedData {
    pub(crate) fn start(self: Arc<Self>, supervisor: &Supervisor) {
        BucketDeletions::start(Arc::clone(&self.executor), supervisor);
        let create = move || DroppedDataWorker {
            data: Arc::clone(&self),
            remaining: BTreeMap::new(),
            swept: BTreeMap::new(),
            cleaned: Vec::new(),
            proxy_records: Cleanup::default(),
        };
        supervisor.spawn_worker(Spec::new("dropped-data"), Schedule::every(POLL_INTERVAL), create);
    }

    /// Returns whether this node may commit to a partition. A region that is joining or leaving the
    /// cluster receives the deletions from the other regions.
    fn may_write(&self, partition: PartitionId) -> bool {
        self.peers.local_state() == Some(MemberState::Active)
            && self.groups.leads(partition)
            && !self.local_replica.delays_writes(partition)
    }

    fn led_partitions(&self) -> Vec<PartitionId> {
        self.partitions
            .ids()
            .filter(|partition| self.may_write(*partition))
            .collect()
    }

    fn usage(&self, stored: &Namespace, partition: PartitionId) -> Usage {
        let usage = self.quotas.usage.partition(partition);
        usage.get(stored).copied().unwrap_or_default()
    }

    /// Deletes the dropped records that are stored under `stored` in one partition. In the system
    /// namespace, these are the settings of dropped generations.
    async fn delete(&self, stored: &Namespace, partition: PartitionId) -> Result<(), RequestError> {
        inject_bug!(KeepDroppedRows, return Ok(()));
        let namespaces = Arc::clone(&self.namespaces);
        let deletion = move |id: RowId, row: &Row| {
            let is_dropped =
                namespaces.is_dropped(&id.record.namespace) || namespaces.is_dropped_setting(&id.record);
            is_dropped.then(|| deletion_of(id, row))?
        };
        self.rewrite(partition, RowKey::namespace_range(partition, stored), deletion)
            .await
    }

    /// Purges the dropped members and fields of a partition, and then their drop markers.
    async fn sweep(&self, partition: PartitionId) -> Result<(), RequestError> {
        let mut markers = PurgeScan::drop_markers(partition);
        loop {
            let reading = self.read(move |store| Ok((markers.next_batch(store)?, markers)));
            let (batch, rest) = reading.await?;
            let Some(batch) = batch else { return Ok(()) };
            markers = rest;
            for id in batch.rows {
                let key = id.clone();
                let row = self
                    .read(move |store| StoredRows { store, partition }.row(&key))
                    .await?;
                let Some(marker) = DropMarker::from_row(row) else {
                    continue;
                };
                let parts = RowKey::parts_range(partition, &id.record, None);
                let last = marker.finish_sweep(id);
                self.rewrite(partition, parts, move |id, row| marker.sweep(id, row))
                    .await?;
                self.commit(partition, vec![last]).await?;
            }
        }
    }

    /// Commits the writes that `plan` returns for the rows in `range`, in batches.
    async fn rewrite(
        &self,
        partition: PartitionId,
        mut range: KeyRange,
        plan: impl Fn(RowId, &Row) -> Option<WriteRequest> + Clone + Send + Sync + 'static,
    ) -> Result<(), RequestError> {
        loop {
            let started = Instant::now();
            let plan = plan.clone();
            let batch = self.read(move |store| next_batch(store, &range, plan)).await?;
            if !batch.writes.is_empty() {
                self.commit(partition, batch.writes).await?;
            }
            let Some(unread) = batch.unread else { return Ok(()) };
            range = unread;
            THROTTLE.pause(started).await;
        }
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Store) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let result = self.database.run(read).await;
        Ok(result.map_err(|error| RequestError::Internal(error.to_string()))??)
    }

    async fn commit(&self, partition: PartitionId, writes: Vec<WriteRequest>) -> Result<(), RequestError> {
        let transaction = Transaction {
            writes,
            idempotency: None,
            bucket: None,
        };
        let handle = &self.handles[usize::from(partition.0)];
        let writing = handle.write(None, transaction, self.admitter.admit_unlimited()?);
        let written = timeout(BATCH_TIMEOUT, writing).await.map_err(|_| {
            RequestError::unavailable(format!(
                "partition {partition} did not commit the deletions in time"
            ))
        })??;
        let outcome = written.outcome.map(drop);
        outcome.map_err(|rejection| RequestError::Internal(rejection.to_string()))
    }

    /// Records the generations that only rows prove. Their drops may have been lost with an evicted
    /// region, and the nodes without those rows must not keep writing to the previous generation.
    async fn record_inferred(&self) -> Result<(), RequestError> {
        if self.peers.local_state() != Some(MemberState::Active) {
            return Ok(());
        }
        for stored in self.namespaces.inferred_generations() {
            let admission = self.admitter.admit_unlimited()?;
            let writing = store_settings(
                vec![generation_start_record(&stored).put(&())],
                None,
                self.executor.subrequests(&admission),
            );
            let timed_out =
                |_| RequestError::unavailable(format!("recording the drop of {stored} timed out"));
            timeout(BATCH_TIMEOUT, writing).await.map_err(timed_out)??;
        }
        Ok(())
    }

    /// Discards the unfinished binding changes of requests that have timed out.
    async fn roll_back_bindings(&self) -> Result<(), RequestError> {
        if !self.namespaces.bindings.is_used() || !self.may_write(SYSTEM_PARTITION) {
            return Ok(());
        }
        let admission = self.admitter.admit_unlimited()?;
        Box::pin(
            self.bindings
                .roll_back_abandoned(self.executor.subrequests(&admission)),
        )
        .await
    }

    async fn delete_settings(&self) -> Result<(), RequestError> {
        let is_due = &self.namespaces.has_dropped_settings;
        if !self.may_write(SYSTEM_PARTITION) {
            return Ok(());
        }
        let was_due = is_due.swap(false, Ordering::AcqRel);
        if !was_due {
            return Ok(());
        }
        let deleted = self.delete(&Namespace::system(), SYSTEM_PARTITION).await;
        deleted.inspect_err(|_| is_due.store(true, Ordering::Release))
    }
}

impl Worker for DroppedDataWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let rolled_back = self.data.roll_back_bindings().await;
        let swept = rolled_back.and(self.sweep_collections().await);
        let mut result = swept.and(self.delete_namespaces(activity).await);
        if self.data.may_write(SYSTEM_PARTITION) {
            let cleaning = self.proxy_records.run(&self.data.iam, &self.data.global_iam);
            result = result.and(Box::pin(cleaning).await);
        }
        result.map(|()| Next::Scheduled).map_err(external)
    }
}

impl DroppedDataWorker {
    async fn sweep_collections(&mut self) -> Result<(), RequestError> {
        let data = &self.data;
        let mut result = Ok(());
        for partition in data.led_partitions() {
            let digest = data.partitions.read(partition, |view| view.digest_root);
            if self.swept.get(&partition) != Some(&digest) {
                match data.sweep(partition).await {
                    Ok(()) => _ = self.swept.insert(partition, digest),
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    async fn delete_namespaces(&mut self, activity: &Activity) -> Result<(), RequestError> {
        let data = &self.data;
        data.record_inferred().await?;
        let mut result = data.delete_settings().await;
        let led = data.led_partitions();
        let has_new_rows = data.namespaces.has_dropped_rows.swap(false, Ordering::AcqRel);
        if !has_new_rows && led == self.cleaned {
            return result;
        }
        self.cleaned.clear();
        let dropped = data.quotas.dropped();
        let mut done = 0_u64;
        self.remaining
            .retain(|(stored, _), _| dropped.contains_key(stored));
        let total = dropped
            .values()
            .fold(0, |total, usage| usage.records.saturating_add(total));
        for stored in dropped.keys() {
            for partition in led.iter().copied() {
                let usage = data.usage(stored, partition);
                let key = (stored.clone(), partition);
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
                match data.usage(stored, partition).footprint {
                    0 => self.remaining.remove(&key),
                    footprint => self.remaining.insert(key, footprint),
                };
            }
        }
        result?;
        self.cleaned = led;
        Ok(())
    }
}

/// The writes for consecutive rows.
struct Batch {
    writes: Vec<WriteRequest>,
    /// The rows that follow the batch, if any.
    unread: Option<KeyRange>,
}

fn next_batch(
    store: &dyn Store,
    range: &KeyRange,
    plan: impl Fn(RowId, &Row) -> Option<WriteRequest>,
) -> Result<Batch, ReadError> {
    let mut writes = Vec::new();
    let mut unread = None;
    let mut rows = 0;
    let mut bytes = 0;
    scan(store, Family::Rows, range, |key, value| {
        bytes += key.len() + value.len();
        if rows == BATCH_ROWS_MAX || (rows > 0 && bytes > BATCH_BYTES_MAX) {
            let from = key.to_vec();
            let to = range.to.clone();
            unread = Some(KeyRange { from, to });
            return Ok(ControlFlow::Break(()));
        }
        rows += 1;
        let id = RowKey::decode(key)?.row;
        let row = values::decode_row(id.record.record_type, value)?;
        writes.extend(plan(id, &row));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Batch { writes, unread })
}
