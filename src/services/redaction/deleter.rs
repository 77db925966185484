//! Deletes the values that an erasure's cutoffs cover, in the partitions that this node leads.

use std::sync::Arc;

use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_coordinator::request::Admitter;
use atoll_core::format::keys::RowKey;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::records::RowId;
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::{Operation, Precondition, Transaction, WriteRequest};
use atoll_core::model::services::{Deletion, ErasurePart, ErasureScope, PendingErasure};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::store::Store;
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::Database;
use atoll_storage::partition::{erasable_rows, read_position};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::redaction::records::ErasureRecords;

/// Writes the deletes of the erasures that this region executes.
pub(crate) struct Deleter {
    pub(crate) identity: NodeIdentity,
    pub(crate) database: Database,
    pub(crate) records: Arc<ErasureRecords>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) admitter: Arc<Admitter>,
    /// Indexed by partition ID.
    pub(crate) handles: Arc<[PartitionHandle]>,
}

impl Deleter {
    /// Processes the new cutoffs in the partitions that this node leads, and records the progress.
    /// A failed partition does not hold up the other partitions.
    async fn advance(&self, erasure: &PendingErasure, activity: &Activity) -> Result<(), Failure> {
        let node = self.identity.node;
        let recorded = erasure.deletions.get(&node).cloned().unwrap_or_default();
        let mut deletions = recorded.clone();
        let mut result = Ok(());
        for (done, &partition) in erasure.partitions.iter().enumerate() {
            if !self.groups.leads(partition) {
                continue;
            }
            activity.set_progress(done as u64, Some(erasure.partitions.len() as u64));
            match self.delete_in(erasure, partition).await {
                Ok(None) => {}
                Ok(Some(new)) => {
                    let deletion = deletions.entry(partition).or_default();
                    deletion.regions.extend(new.regions);
                    deletion.through.merge(&new.through);
                    deletion.rows += new.rows;
                    deletion.is_final |= new.is_final;
                }
                Err(error) => result = Err(format!("failed to erase rows in partition {partition}: {error}")),
            }
        }
        if deletions != recorded {
            let parts = [ErasurePart::Deletions(node, deletions)];
            self.records.write(erasure.id, &parts).await?;
        }
        Ok(result?)
    }

    /// Returns `None` if there is no progress to record, for example because no cutoff is ready.
    async fn delete_in(
        &self,
        erasure: &PendingErasure,
        partition: PartitionId,
    ) -> Result<Option<Deletion>, Failure> {
        let database = &self.database;
        let generation = self.groups.replica_generation(partition);
        let applied = || read_position(database.store.as_ref(), partition).map(|position| position.vector);
        let done = erasure.deletion(partition);
        let scope = &erasure.job.scope;
        if done.is_final || generation.is_none() {
            return Ok(None);
        }
        let regions = erasure.deletable(partition, &applied()?);
        let rows = self
            .delete_rows(partition, scope, &erasure.cutoff(partition, &regions))
            .await?;
        // The barrier must also cover the purges that remove the totals of reset counters.
        let cutoff = erasure.cutoff(partition, &erasure.job.regions);
        let has_totals = move |_: &RowId, row: &Row| row.has_erased_totals(&cutoff);
        let is_final = (&done.regions | &regions).is_superset(&erasure.job.regions)
            && !self.records.has_row(partition, scope, has_totals).await?;
        let deletion = Deletion {
            regions,
            // The stored version vector covers every delete that the scans observed.
            through: applied()?,
            rows,
            is_final,
        };
        let is_valid = self.groups.replica_generation(partition) == generation;
        Ok((is_valid && (is_final || !deletion.regions.is_empty())).then_some(deletion))
    }

    /// Returns the number of rows deleted.
    async fn delete_rows(
        &self,
        partition: PartitionId,
        scope: &ErasureScope,
        cutoff: &VersionVector,
    ) -> Result<u64, Failure> {
        let mut rest = Some(RowKey::partition_range(partition));
        let mut deleted = 0;
        while let Some(range) = rest.take().filter(|_| !cutoff.is_empty()) {
            let started = Instant::now();
            let scope = scope.clone();
            let covered = cutoff.clone();
            let is_erased = move |id: &RowId, row: &Row| row.erasure(id.sub_key.as_ref(), &covered).is_some();
            let find = move |store: &dyn Store| erasable_rows(store, &range, &scope, is_erased);
            let rows;
            (rows, rest) = self.database.run(find).await??;
            if rows.is_empty() {
                continue;
            }
            let transaction = Transaction {
                writes: rows.into_iter().map(|row| erase(row, cutoff)).collect(),
                idempotency: None,
                bucket: None,
            };
            let handle = &self.handles[usize::from(partition.0)];
            let admission = self.admitter.admit_unlimited()?;
            let results = handle.write(None, transaction, admission).await?.outcome?;
            let count = results.iter().filter(|result| result.version.is_some()).count() as u64;
            self.counters.erasures.rows.add(count);
            deleted += count;
            Throttle::HALF.pause(started).await;
        }
        Ok(deleted)
    }
}

fn erase(row: RowId, cutoff: &VersionVector) -> WriteRequest {
    let operation = Operation::Erase {
        record_type: row.record.record_type,
        part: row.sub_key,
        cutoff: cutoff.clone(),
    };
    WriteRequest::new(
        row.record.namespace,
        row.record.key,
        Precondition::None,
        operation,
    )
}

#[derive(Clone)]
pub(super) struct DeleteWorker {
    pub(super) deleter: Arc<Deleter>,
    /// Notified while an erasure is pending.
    pub(super) pending: Arc<Notify>,
}

impl Worker for DeleteWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let records = &self.deleter.records;
        let mut result = Ok(());
        let pending = records.pending().map_err(external)?;
        for erasure in &pending.erasures {
            if erasure.executor(&records.regions()) == Some(records.identity.region) {
                result = result.and(self.deleter.advance(erasure, activity).await);
            }
        }
        result.map(|()| Next::Scheduled).map_err(external)
    }

    async fn notified(&mut self) {
        self.pending.notified().await;
    }
}
