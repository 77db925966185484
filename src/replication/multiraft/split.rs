//! Splits this node's Raft groups as the region grows (decision 0063).
//!
//! A group is equivalent to its children running in lockstep, so each node can replace a group with
//! copies at any time. Nodes at different levels reject each other's Raft RPCs, which Raft treats
//! as message loss. A leader resumes its term in each child, so a split needs no election.

use std::sync::Arc;

use atoll_cluster::state::GroupTable;
use atoll_core::model::consensus::Layout;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker, external};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::partition::SnapshotError;
use atoll_storage::{Database, GroupSplit, read_split_level};
use futures_util::future::join_all;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::dropping::wait_for_store;
use crate::multiraft::runner::GroupRunners;
use crate::multiraft::teardowns::ReplicaTeardowns;

/// The worker that brings the groups to the target layout.
///
/// A run may be interrupted at any point. The split remains pending until the in-memory state has
/// been replaced, so the next run repeats the steps and finds out whether the split was committed.
#[derive(Clone)]
pub(super) struct Splitter {
    pub(super) consensus: Arc<Consensus>,
    pub(super) runners: Arc<GroupRunners>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) database: Database,
}

impl Worker for Splitter {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let from = self.consensus.layout();
        let to = self.consensus.lock().target;
        let result = if from == to {
            Ok(())
        } else {
            self.split(from, to, activity).await
        };
        // Starts the children, or the parents if the split has failed.
        self.runners.spawn_missing().await;
        result.map(|()| Next::Scheduled).map_err(external)
    }

    async fn notified(&mut self) {
        self.consensus.split_needed.notified().await;
    }
}

impl Splitter {
    /// Stops and splits the groups that change. Even after an error, the in-memory layout matches
    /// the stored layout.
    async fn split(&self, from: Layout, to: Layout, activity: &Activity) -> Result<(), SnapshotError> {
        let parents: Vec<_> = from
            .groups()
            .filter(|group| to.group_of(group.first) != *group)
            .collect();
        // A recent checkpoint shortens the copy and the replay.
        join_all(parents.iter().map(|group| self.runners.checkpoint(*group))).await;
        // Keep the groups running while the disk is stalled or failing.
        wait_for_store(&self.database, self.consensus.region).await;
        join_all(parents.iter().map(|group| self.runners.remove(*group))).await;
        wait_for_store(&self.database, self.consensus.region).await;
        let result = self.copy(GroupSplit::new(from, to)).await;
        let stored = match result {
            Ok(()) => to,
            Err(_) => self.stored_layout(activity).await,
        };
        if stored != from {
            self.adopt(stored);
        }
        result
    }

    async fn copy(&self, mut split: GroupSplit) -> Result<(), SnapshotError> {
        loop {
            let read = self.database.run(move |store| (split.step(store), split));
            let step;
            (step, split) = read.await.map_err(|_| StoreError::Closed)?;
            let Some((set, durability)) = step? else {
                return Ok(());
            };
            let written = self.database.submit(set, durability).await;
            written.unwrap_or(Err(StoreError::Closed))?;
        }
    }

    /// Determines the outcome of a failed split. No group may start before then, because the
    /// parents' state may have been deleted.
    async fn stored_layout(&self, activity: &Activity) -> Layout {
        let mut retrier = RetryPolicy::STORE.start();
        loop {
            wait_for_store(&self.database, self.consensus.region).await;
            match read_split_level(self.database.store.as_ref()) {
                Ok(level) => return Layout::new(self.consensus.partitions, level),
                Err(error) => activity.record_error(&external(error)),
            }
            retrier.pause().await;
        }
    }

    /// Replaces the parents' in-memory state. Holding the consensus lock ensures that the children
    /// inherit every lease, including those granted during the copy.
    fn adopt(&self, layout: Layout) {
        self.teardowns.split(layout);
        let mut state = self.consensus.lock();
        let plan = self.consensus.plan(layout, state.plan.members().clone());
        state.split(self.consensus.now(), plan);
        self.groups.set_layout(layout);
        drop(state);
        self.groups.counts.splits.increment();
        let region = self.consensus.region;
        let groups = layout.groups().count();
        tracing::info!(%region, groups, "split this node's Raft groups");
    }
}
