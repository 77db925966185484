//! Deletes the values that an erasure's cutoffs cover, in the partitions that this node leads.

use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::coordinator::admitter::Admitter;
use crate::erasure::records::ErasureRecords;
use crate::model::erasure::{Deletion, PendingErasure, ErasurePart, ErasureScope};
use crate::model::ids::PartitionId;
use crate::model::record::RowId;
use crate::model::request::{Operation, Precondition, Transaction, WriteRequest};
use crate::model::rows::Row;
use crate::model::vector::VersionVector;
use crate::partition::PartitionHandle;
use crate::ports::store::Store;
use crate::storage::partition::{erasable_rows, read_position};
use crate::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use crate::telemetry::counts::NodeCounters;
use crate::topology::group_table::GroupTable;
use crate::wire::keys::row::RowKey;

/// Writes the deletes of the erasures that this region executes.
pub(crate) struct Deleter {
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
        let node = self.records.identity.node;
        let recorded = erasure.deletions.get(&node).cloned().unwrap_or_default();
        let (mut deletions, mut result) = (recorded.clone(), Ok(()));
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
            self.records.write(erasure.id, &parts, &[]).await?;
        }
        Ok(result?)
    }

    /// Returns `None` if there is no progress to record, for example because no cutoff is ready.
    async fn delete_in(
        &self,
        erasure: &PendingErasure,
        partition: PartitionId,
    ) -> Result<Option<Deletion>, Failure> {
        let (database, generation) = (&self.records.database, self.groups.replica_generation(partition));
        let applied = || read_position(database.store.as_ref(), partition).map(|position| position.vector);
        let (done, scope) = (erasure.deletion(partition), &erasure.job.scope);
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
        let (mut rest, mut deleted) = (Some(RowKey::partition_range(partition)), 0);
        while let Some(range) = rest.take().filter(|_| !cutoff.is_empty()) {
            let (started, scope, covered) = (Instant::now(), scope.clone(), cutoff.clone());
            let is_erased = move |id: &RowId, row: &Row| row.erasure(id.sub_key.as_ref(), &covered).is_some();
            let find = move |store: &dyn Store| erasable_rows(store, &range, &scope, is_erased);
            let rows;
            (rows, rest) = self.records.database.run(find).await??;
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
        let (records, mut result) = (&self.deleter.records, Ok(()));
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
