//! Rejects the writes of a restore that could follow the cutoff of an erasure (decision 0159).

use std::sync::Arc;

use atoll_cluster::tables::iam::{FINISHED_BACKUP_JOBS, PENDING_BACKUP_JOBS, PENDING_ERASURES};
use atoll_core::model::RequestError;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::RecordId;
use atoll_core::model::request::{Precondition, Transaction};
use atoll_core::model::services::ErasurePart;
use atoll_storage::Database;
use tokio::sync::RwLock;

use crate::request::replicas::Replicas;

/// Checks [`Precondition::RestoreRunning`] on the leader of a partition.
pub(crate) struct RestoreFence {
    pub(crate) database: Database,
    pub(crate) replicas: Arc<Replicas>,
    /// In a single-node region, a write holds a read lock from its check until its commit.
    pub(crate) in_flight: Arc<RwLock<()>>,
}

impl RestoreFence {
    /// Removes the precondition from a transaction. Returns the job ID if a restore has sent it.
    pub(crate) fn take_job(transaction: &mut Transaction) -> Option<u64> {
        let mut found = None;
        for write in &mut transaction.writes {
            if let Precondition::RestoreRunning(job) = write.precondition {
                write.precondition = Precondition::None;
                found = Some(job);
            }
        }
        found
    }

    /// Checks a write against all system records that this region committed before the call.
    /// `sender` is the region that has forwarded the write, if any.
    pub(crate) async fn check(
        &self,
        job: u64,
        record: RecordId,
        sender: Option<RegionId>,
    ) -> Result<(), RequestError> {
        let system = PartitionScope::Partition(SYSTEM_PARTITION);
        self.replicas.catch_up_with_region(system).await?;
        let store = self.database.store.as_ref();
        let local = self.replicas.identity.region;
        // The error is transient, because this region may not have received the job yet.
        if PENDING_BACKUP_JOBS.get(store, &job)?.is_none() || FINISHED_BACKUP_JOBS.get(store, &job)?.is_some()
        {
            return Err(RequestError::unavailable(format!(
                "region {local} has no running restore {job:016x}, so nothing was changed"
            )));
        }
        if sender.is_none_or(|sender| sender == local) {
            return Ok(());
        }
        // This region may have recorded its cutoff before it received the job.
        for (id, part) in PENDING_ERASURES.all(store)? {
            if let ErasurePart::Job(erasure) = part
                && !erasure.is_repeat()
                && erasure.scope.covers(&record)
            {
                return Err(RequestError::Conflict(format!(
                    "the pending erasure {id} covers keys that the restore would write: see `atoll erase list`"
                )));
            }
        }
        Ok(())
    }
}
