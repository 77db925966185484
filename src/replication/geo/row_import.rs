//! Imports all rows of a partition from another replica during a resync.
//!
//! Rows are staged as they arrive. When the transfer completes, they are merged into the partition
//! in one step with its version vector. A transfer can be canceled at any point, because the first
//! chunk of the next transfer replaces any staged rows.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{FetchRowsError, RowFetcher, report_corruption};
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PeerRegions};
use atoll_core::format::keys::staging::{ChunkKey, Staged};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::replication::ResyncProgress;
use atoll_runtime::env::store::{Family, Store, StoreError};
use atoll_runtime::env::{Connection, error_chain};
use atoll_runtime::telemetry::{Violation, Violations};
use atoll_runtime::wait::ChangeWaiter;
use atoll_storage::Database;
use atoll_storage::partition::SnapshotError;
use futures_util::future::join;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};

/// Interval between checks for a lost quorum while a partition applies a step.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum ResyncError {
    #[error(transparent)]
    Rows(#[from] FetchRowsError),
    #[error("the partition rejected the rows: {0}")]
    Rejected(String),
    #[error("the peer claims changes up to {0}, which the origin region has not written")]
    Unconfirmed(Dot),
    #[error("the rows may include changes that an eviction has abandoned")]
    Evicted,
}

/// Transfers rows from a source into a local partition.
pub struct RowImporter {
    pub identity: NodeIdentity,
    pub database: Database,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub handles: Arc<[PartitionHandle]>,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    pub violations: Arc<Violations>,
    pub fetcher: RowFetcher,
}

impl RowImporter {
    /// Resyncs one partition and publishes the outcome. `merges` limits concurrent merges.
    pub(super) async fn import(
        &self,
        partition: PartitionId,
        source: RegionId,
        connection: &Arc<dyn Connection>,
        merges: &Semaphore,
    ) -> Result<(), ResyncError> {
        let outcome = self.resync_from(partition, connection, merges).await;
        if let Err(ResyncError::Rows(FetchRowsError::Snapshot(SnapshotError::Inconsistent(_)))) = outcome {
            report_corruption(connection, partition).await;
        }
        self.resync_progress.lock().last_error = outcome.as_ref().err().map(|error| error_chain(error));
        let rows = outcome?;
        self.resync_progress.lock().record_completed(rows);
        tracing::info!(region = %self.identity.region, %partition, %source, rows, "resynced a partition");
        Ok(())
    }

    /// Fetches all rows of a partition and merges them with the local rows. Returns the number of
    /// keys received.
    async fn resync_from(
        &self,
        partition: PartitionId,
        connection: &Arc<dyn Connection>,
        merges: &Semaphore,
    ) -> Result<u64, ResyncError> {
        let mut rows = self.fetcher.request_all(connection, partition).await?;
        let mut number = 0;
        let mut next = rows.next().await?;
        while let Some(chunk) = next {
            self.resync_progress.lock().bytes += chunk.len() as u64;
            // Receive the next chunk while this chunk is written.
            let staged = self.apply_step(partition, ResyncStep::Stage { number, chunk });
            let (staged, received) = join(staged, rows.next()).await;
            staged?;
            next = received?;
            number += 1;
        }
        let source = PeerNode::from(connection.peer());
        self.wait_for_origin_confirmation(source, partition, &rows.vector())
            .await?;
        let _permit = merges.acquire().await;
        // The rows may have been received before their source was evicted.
        let list = self.peers.list();
        if list.is_fenced(&source.region)
            || self.peers.is_suspended(&source.region)
            || rows
                .vector()
                .iter()
                .any(|last| list.is_abandoned(partition, &last))
        {
            return Err(ResyncError::Evicted);
        }
        self.apply_step(partition, ResyncStep::Join).await?;
        Ok(rows.records())
    }

    /// Waits until each reachable origin region confirms that it wrote the changes in `vector`. The
    /// confirmation may arrive after the rows.
    ///
    /// Changes covered by a version vector count as applied, so accepting a false claim would
    /// discard the real changes when they arrive later (decision 0034).
    async fn wait_for_origin_confirmation(
        &self,
        source: PeerNode,
        partition: PartitionId,
        vector: &VersionVector,
    ) -> Result<(), ResyncError> {
        let is_unconfirmed = |last: &Dot| {
            let confirmed_seq = self.local_replica.origin_seq(&last.replica, partition);
            confirmed_seq.is_some_and(|confirmed_seq| confirmed_seq < last.seq)
        };
        let deadline = Instant::now() + Duration::from_millis(limits::RESYNC_TIMEOUT_MS);
        let changes = || self.local_replica.subscribe_to_origins(partition).or_at(deadline);
        let mut waiter = ChangeWaiter::default();
        loop {
            let unconfirmed = vector.iter().find(is_unconfirmed);
            let Some(unconfirmed) = unconfirmed else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                let error = ResyncError::Unconfirmed(unconfirmed);
                self.violations
                    .record(Violation::NonexistentChanges, &source, &error);
                return Err(error);
            }
            waiter.wait(changes).await;
        }
    }

    /// Submits a resync step to the partition and waits until it is applied.
    pub(super) async fn apply_step(
        &self,
        partition: PartitionId,
        step: ResyncStep,
    ) -> Result<(), ResyncError> {
        let (done, mut applied) = oneshot::channel();
        let failed = || ResyncError::Rejected("it failed and is restarting".to_owned());
        let message = PartitionMessage::Maintain(Maintenance::Resync(step), Some(done));
        if !self.handles[usize::from(partition.0)].send(message) {
            return Err(failed());
        }
        loop {
            if let Ok(applied) = timeout(QUORUM_POLL_INTERVAL, &mut applied).await {
                return applied.map_err(|_| failed())?.map_err(ResyncError::Rejected);
            }
            // Without a quorum, this partition would block the rest of the round indefinitely.
            if self
                .groups
                .unreachable_nodes()
                .without_quorum
                .contains(&partition)
            {
                let reason = "its Raft group has no reachable quorum".to_owned();
                return Err(ResyncError::Rejected(reason));
            }
        }
    }

    /// Discards staged rows left by interrupted resyncs on this node or a previous leader.
    pub(super) async fn discard_staged_rows(&self) {
        for partition in self.identity.partitions.ids() {
            if !self.groups.leads_group(partition) {
                continue;
            }
            // A failure is retried in a minute.
            let checking = self.database.run(move |store| has_staged_rows(store, partition));
            if matches!(checking.await, Ok(Ok(true))) {
                let _ = self.apply_step(partition, ResyncStep::Discard).await;
            }
        }
    }
}

/// Returns whether a resync has staged rows. Scans forward, because a backward seek in RocksDB
/// reads the deleted snapshots of all preceding partitions until they have been compacted.
fn has_staged_rows(store: &dyn Store, partition: PartitionId) -> Result<bool, StoreError> {
    let staged = ChunkKey::range(partition, Staged::Rows);
    let mut has_rows = false;
    store.scan(Family::Staging, &staged.from, &staged.to, &mut |_, _| {
        has_rows = true;
        ControlFlow::Break(())
    })?;
    Ok(has_rows)
}
