//! Writes to the partitions that this node leads.

use std::sync::Arc;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{PartitionTable, PeerRegions};
use atoll_core::model::RequestError;
use atoll_core::model::ids::Namespace;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::records::idempotency::WriteResult;
use atoll_core::model::request::{Transaction, WriteRejection};
use atoll_core::model::results::QueryResult;
use atoll_core::model::services::ErasureVectors;
use atoll_replication::multiraft::{LeaderWrites, WriteRequirement};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::admission::Admission;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::telemetry::{NodeCounters, WriteTrace};
use tokio::time::timeout_at;

use crate::request::execution::Execution;
use crate::request::locks::LockClock;
use crate::request::lost_writes::LostWrites;
use crate::request::replicas::Replicas;
use crate::request::restore_fence::RestoreFence;

/// Submits transactions to partitions, and waits for pending writes.
pub struct Writer {
    pub clock: Arc<ClusterClock>,
    pub counters: Arc<NodeCounters>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    /// Indexed by partition ID.
    pub handles: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub(crate) leader_writes: Option<Arc<LeaderWrites>>,
    pub(crate) lost_writes: Arc<LostWrites>,
    pub(crate) restore_fence: Arc<RestoreFence>,
    pub replicas: Arc<Replicas>,
}

impl Writer {
    /// Atomically commits a transaction to a partition that this node leads. Returns once the
    /// writes are durable and visible in this region. The request keeps its admission permit until
    /// the writes complete. `stored` is the current generation of the transaction's namespace.
    pub async fn write(
        &self,
        execution: &Execution<'_>,
        transaction: &Transaction,
        stored: &Namespace,
        requirement: WriteRequirement,
    ) -> Result<QueryResult, RequestError> {
        let partition = execution.scope.single_partition();
        if self.lost_writes.may_undo(partition, transaction) {
            Box::pin(self.lost_writes.wait(execution)).await?;
        }
        if let (Some(reads), Some(node)) = (&self.replicas.read_index, execution.request.origin.node)
            && execution.request.needs_local_apply()
        {
            reads.expedite_next_entry(node, partition);
        }
        let mut transaction = transaction.clone();
        transaction.postpone(execution.started_at.elapsed());
        if transaction.is_for_objects() {
            // The forwarding region may have the only copy of the object's data.
            if let Some(region) = execution.request.origin.region
                && (self.peers.is_suspended(&region) || self.peers.list().is_fenced(&region))
            {
                return Err(RequestError::unavailable(format!(
                    "the eviction of region {region} was requested, so nothing was changed: use another region"
                )));
            }
            let lock_clock = LockClock {
                clock: &self.clock,
                peers: &self.peers,
            };
            let is_home = matches!(requirement, WriteRequirement::Home);
            lock_clock.prepare(&self.namespaces, &mut transaction, is_home)?;
        }
        transaction.set_generation(stored);
        transaction.set_policy(execution.policy(&self.namespaces));
        let mut admission = execution.admission.clone();
        let trace = |trace| Box::new(WriteTrace::new(trace, self.clock.now()));
        admission.trace = execution.request.trace.map(trace);
        let restore = RestoreFence::take_job(&mut transaction);
        let written = match (restore, &self.leader_writes) {
            (Some(job), _) => {
                let writing =
                    Box::pin(self.write_for_restore(execution, job, transaction, requirement, admission));
                timeout_at(execution.deadline, writing).await
            }
            // Boxed to keep the future small in single-node regions.
            (None, Some(leader_writes)) => {
                let writing = Box::pin(leader_writes.write(requirement, partition, transaction, admission));
                timeout_at(execution.deadline, writing).await
            }
            // No home check is needed here, because the caller holds the home guard if the write
            // requires it.
            (None, None) => {
                let handle = &self.handles[usize::from(partition.0)];
                timeout_at(execution.deadline, handle.write(None, transaction, admission)).await
            }
        };
        let written = written.map_err(|_| execution.unknown_outcome_error())??;
        if matches!(&written.outcome, Err(batch) if matches!(batch.rejection, WriteRejection::Locked(_))) {
            self.counters.lock_rejections.increment();
        }
        Ok(QueryResult::Written(written))
    }

    /// Commits a write of a restore. After the job has ended, [`Self::settled_vectors`] covers all
    /// of its writes that can ever succeed in this region.
    async fn write_for_restore(
        &self,
        execution: &Execution<'_>,
        job: u64,
        transaction: Transaction,
        requirement: WriteRequirement,
        admission: Admission,
    ) -> Result<WriteResult, RequestError> {
        let partition = execution.scope.single_partition();
        let record = transaction.writes[0].record();
        let check = self
            .restore_fence
            .check(job, record, execution.request.origin.region);
        if let Some(leader_writes) = &self.leader_writes {
            return leader_writes
                .write_if(requirement, partition, transaction, admission, check)
                .await;
        }
        let _in_flight = self.restore_fence.in_flight.read().await;
        check.await?;
        let handle = &self.handles[usize::from(partition.0)];
        handle.write(None, transaction, admission).await
    }

    /// Waits until all writes already received by this region's partition leaders have committed or
    /// failed. Then waits until this node has applied the committed writes.
    pub async fn settle_writes(&self) -> Result<(), RequestError> {
        let Some(leader_writes) = &self.leader_writes else {
            return self.drain().await.map_err(RequestError::unavailable);
        };
        leader_writes
            .drained_vectors(self.partitions.ids().collect())
            .await?;
        self.replicas.catch_up_with_region(PartitionScope::All).await
    }

    /// Returns version vectors that cover every write that this region has acknowledged.
    pub async fn settled_vectors(&self) -> Result<ErasureVectors, RequestError> {
        if self.replicas.is_resyncing() {
            let reason = "this region is resyncing, so nothing was changed: use another region";
            return Err(RequestError::unavailable(reason));
        }
        let vectors = match &self.leader_writes {
            Some(leader_writes) => {
                leader_writes
                    .drained_vectors(self.partitions.ids().collect())
                    .await?
            }
            None => {
                drop(self.restore_fence.in_flight.write().await);
                self.drain().await.map_err(RequestError::unavailable)?;
                self.partitions.vectors()
            }
        };
        Ok(vectors.into_iter().collect())
    }

    /// Like [`Self::settled_vectors`], but fails unless the vectors also cover the writes that a
    /// rollback has left only on other nodes or regions.
    pub async fn verified_vectors(&self) -> Result<ErasureVectors, RequestError> {
        let is_verified = self.lost_writes.wait_until_verified().await;
        let vectors = self.settled_vectors().await?;
        if !is_verified || self.lost_writes.is_unverified(PartitionScope::All) {
            return Err(RequestError::unavailable(
                "other nodes or regions may have writes that this region lost in a restart, so nothing was \
                 changed: start them, remove them if they are lost, or use another region",
            ));
        }
        Ok(vectors)
    }

    /// Waits for all pending writes to finish, including writes whose clients have disconnected.
    /// Returns an error message if the outcome of any write is unknown.
    pub async fn drain(&self) -> Result<(), String> {
        for partition in self.handles.iter() {
            partition.drain().await.map_err(|error| error.to_string())?;
        }
        let partitions = &self.partitions;
        let failure = partitions.ids().find_map(|partition| {
            let reason = partitions.read(partition, |view| view.write_failure.clone())?;
            Some(format!("partition {partition}: {reason}"))
        });
        failure.map_or(Ok(()), Err)
    }
}
