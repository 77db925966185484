//! Rebuilds a local Raft group that has lost its quorum, with this node as the only voter
//! (decision 0067).

use std::sync::Arc;

use atoll_core::format::keys::raft;
use atoll_core::format::raft::{StoredLogId, encode_log_id};
use atoll_core::model::consensus::{GroupId, LeaderEpoch, RaftIndex, RaftNodeId, Rebuild, Term};
use atoll_runtime::env::store::{Durability, Family, StoreError, WriteSet};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::partition::SnapshotError;
use atoll_storage::{Database, rebuild_group};

use crate::multiraft::consensus::Consensus;
use crate::multiraft::dropping::wait_for_store;
use crate::multiraft::group_partitions::{GroupPartitions, ReplicaOutcome};
use crate::multiraft::group_state::GroupRecoveryState;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::teardowns::ReplicaTeardowns;

/// Schedules and executes rebuilds.
pub(super) struct Rebuilder {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) database: Database,
    /// Held while this node stores or withdraws its agreement to a rebuild on another node.
    pub(super) awaited: tokio::sync::Mutex<()>,
}

impl Rebuilder {
    /// Stops a group so that its runner calls [`Self::run_pending`], and waits until the rebuild is
    /// durable. The caller must apply a timeout. A scheduled rebuild continues after cancellation.
    pub(super) async fn rebuild(&self, group: GroupId, rebuild: Rebuild) -> Result<(), String> {
        let changed = || format!("Raft group {group} has changed since the plan was computed");
        let raft = self.running.get(group).ok_or_else(changed)?;
        let report = raft.report().await.ok_or_else(changed)?;
        if report.last_log.map(|(term, ..)| term) != rebuild.last_term {
            return Err(changed());
        }
        let is_scheduled = self.teardowns.update(group, |teardown| {
            let is_idle = !teardown.is_leaving && teardown.rebuild.is_none();
            if is_idle {
                // The leader from which the replica had diverged is lost.
                teardown.divergence = None;
                teardown.rebuild = Some(Arc::new(rebuild));
            }
            is_idle
        });
        if is_scheduled != Some(true) {
            return Err(changed());
        }
        tokio::spawn(async move { raft.stop().await });
        self.teardowns.wait_until_rebuilt(group).await;
        Ok(())
    }

    /// Keeps a diverged replica from electing another leader while its leader rebuilds the group in
    /// `epoch` (decision 0133).
    pub(super) async fn await_rebuild(&self, group: GroupId, epoch: LeaderEpoch) -> Result<(), String> {
        let leader = RaftNodeId::from(epoch.leader);
        let diverged = self.teardowns.diverged();
        if !diverged
            .iter()
            .any(|(id, vote)| *id == group && vote.leader == leader)
        {
            return Err(format!(
                "the replica of Raft group {group} no longer needs a merge"
            ));
        }
        let awaited = StoredLogId {
            term: Term(epoch.term),
            leader,
            index: RaftIndex::default(),
        };
        let _guard = self.awaited.lock().await;
        self.store_awaited(group, Some(awaited))
            .await
            .map_err(|error| error.to_string())?;
        // This node may have voted for another leader before the write.
        let raft = self.running.get(group).ok_or("the Raft group has stopped")?;
        let report = raft.report().await.ok_or("the Raft group has stopped")?;
        if diverged
            .iter()
            .any(|(id, vote)| *id == group && report.vote > (vote.term, vote.leader))
        {
            return Err(format!("Raft group {group} has a later term"));
        }
        Ok(())
    }

    pub(super) async fn store_awaited(
        &self,
        group: GroupId,
        awaited: Option<StoredLogId>,
    ) -> Result<(), StoreError> {
        let mut set = WriteSet::new();
        set.mark_essential();
        for key in group.partitions().map(raft::awaited_rebuild) {
            match &awaited {
                Some(id) => set.put(Family::Raft, &key, &encode_log_id(id)),
                None => set.delete(Family::Raft, &key),
            }
        }
        let written = self.database.submit(set, Durability::Synced).await;
        written.unwrap_or(Err(StoreError::Closed))
    }

    /// Executes the scheduled rebuild of a stopped group, if there is one.
    ///
    /// # Cancel safety
    /// A canceled call must be repeated before the group starts, or for each child after a split.
    pub(super) async fn run_pending(&self, group: GroupId) {
        let Some(rebuild) = self.teardowns.rebuild(group) else {
            return;
        };
        let region = self.consensus.region;
        self.partitions.leave(group).await;
        wait_for_store(&self.database, region).await;
        let mut retrier = RetryPolicy::STORE.start();
        while let Err(error) = self.write(group, Arc::clone(&rebuild)).await {
            tracing::warn!(%region, %group, %error, "failed to rebuild the Raft group; retrying");
            retrier.pause().await;
            wait_for_store(&self.database, region).await;
        }
        // The new incarnation makes the survey after a restart unnecessary.
        self.consensus.lock().update(group, |group| {
            group.recovery = GroupRecoveryState {
                is_finished: true,
                ..GroupRecoveryState::default()
            };
        });
        self.partitions.resume(group, ReplicaOutcome::Kept).await;
        self.teardowns.update(group, |teardown| teardown.rebuild = None);
        self.partitions.counts().rebuilds.increment();
        tracing::warn!(
            %region, %group, term = rebuild.epoch.term, kept_through = %rebuild.keep_through,
            "rebuilt a Raft group that had lost its quorum, with this node as the only voter"
        );
    }

    async fn write(&self, group: GroupId, rebuild: Arc<Rebuild>) -> Result<(), SnapshotError> {
        let read = self
            .database
            .run(move |store| rebuild_group(store, group, &rebuild));
        if let Some(set) = read.await.map_err(|_| StoreError::Closed)?? {
            let written = self.database.submit(set, Durability::Synced).await;
            written.unwrap_or(Err(StoreError::Closed))?;
        }
        Ok(())
    }
}
