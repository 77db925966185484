//! Drops the replicas of groups that this node no longer belongs to.
//!
//! If the local plan does not assign a group to this node, the node checks with the group's
//! leader. If it is not a member, it stops the group so that it acknowledges nothing further, and
//! waits for in-flight writes. It then checks again, because it may have been added back and
//! counted toward a quorum before it stopped. The replica is deleted only if the node is still not
//! a member ([`atoll_storage::partition::ReplicaDrop`]).
//!
//! The group is restarted in either case. An empty group must keep running so that a leader can add
//! the node again.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::format::keys::raft;
use atoll_core::format::raft::{StoredVote, decode_vote};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, NodeRole};
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::{Durability, Family, StoreError};
use atoll_runtime::supervision::{Activity, Failure};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use atoll_storage::partition::{ReplicaDrop, SnapshotError};
use futures_util::future::join_all;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::divergence::Salvager;
use crate::multiraft::group_partitions::{GroupPartitions, ReplicaOutcome};
use crate::multiraft::outdated::OutdatedReplicas;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::teardowns::ReplicaTeardowns;

/// Maximum number of drops started per pass, to spread the disk load. Drops in progress do not
/// count, so a stuck drop cannot block the others.
const DROPS_PER_PASS_MAX: usize = 2;

/// Maximum number of attempts to reconfirm with the leader that this node has left a group, before
/// the replica is deleted. Retries are needed because the leader may have changed.
const CONFIRM_ATTEMPTS_MAX: usize = 20;

/// Finds and deletes surplus, diverged and outdated replicas.
pub(super) struct ReplicaDropper {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) outdated: Arc<OutdatedReplicas>,
    pub(super) salvager: Arc<Salvager>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) database: Database,
}

impl ReplicaDropper {
    /// Finds surplus and diverged replicas and stops their groups. The runner of each stopped group
    /// then calls [`Self::drop_replica`].
    pub(super) async fn stop_unwanted_groups(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        // These steps mark replicas as leaving, so they must not run concurrently.
        self.leave_unwanted().await;
        self.salvager.resolve_divergences().await;
        Box::pin(self.salvager.unblock_merges()).await;
        Box::pin(self.leave_outdated()).await;
        let leaving = self.running.get_each(&self.teardowns.leaving()).into_iter();
        join_all(leaving.map(|raft| async move { raft.stop().await })).await;
        Ok(())
    }

    /// Returns the groups that have local data but are not assigned to this node. A node that
    /// is leaving the region or has been removed keeps its data.
    fn surplus(&self) -> BTreeSet<GroupId> {
        let unplanned = {
            let state = self.consensus.lock();
            let role = state.plan.members().get(&self.consensus.local_id);
            if state.is_split_pending() || role.is_none_or(|role| *role == NodeRole::Leaving) {
                return BTreeSet::new();
            }
            state.unplanned()
        };
        let leaving = self.teardowns.leaving();
        let staying = unplanned.difference(&leaving).copied();
        staying.filter(|group| self.partitions.has_data(*group)).collect()
    }

    /// Marks surplus replicas to be dropped once their leaders confirm that this node is no longer
    /// a member. A leader that was restored from a snapshot must first merge the replica's changes.
    async fn leave_unwanted(&self) {
        let surplus = self.surplus();
        if surplus.is_empty() {
            return;
        }
        let reports = self.directory.fetch_memberships(&surplus).await;
        let mut to_leave = Vec::new();
        for report in reports {
            if to_leave.len() < DROPS_PER_PASS_MAX
                && !report.contains(self.consensus.local_id)
                && self.salvager.is_merged(report.group, report.vote).await
            {
                to_leave.push(report.group);
            }
        }
        inject_bug!(DropReplicaUnconfirmed, to_leave = surplus.into_iter().collect());
        for group in to_leave.into_iter().take(DROPS_PER_PASS_MAX) {
            self.teardowns
                .update(group, |teardown| teardown.is_leaving = true);
        }
    }

    /// Marks one replica to be dropped if that frees a full disk.
    async fn leave_outdated(&self) {
        if self.teardowns.leaving().is_empty()
            && let Some(group) = self.outdated.find().await
            && !self.teardowns.is_diverged(group)
        {
            tracing::warn!(%group, "replacing a replica that cannot apply deletes because the disk is full");
            self.teardowns.update(group, |teardown| {
                teardown.is_leaving = true;
                teardown.is_outdated = true;
            });
        }
    }

    /// Confirms with the group's leader that the local replica can be dropped, and returns that
    /// leader's Raft vote. Returns `None` if the replica is still needed or no leader responds.
    async fn confirm_drop(&self, group: GroupId) -> Option<StoredVote> {
        inject_bug!(DropReplicaUnconfirmed, {
            let vote = self.database.store.get(Family::Raft, &raft::vote(group));
            return decode_vote(&vote.ok()??).ok();
        });
        if self.teardowns.update(group, |teardown| teardown.is_outdated)? {
            return Some(self.outdated.superseding(group).await?.vote);
        }
        let mut retrier = RetryPolicy::ADMIN.start();
        for _ in 0..CONFIRM_ATTEMPTS_MAX {
            let reports = self.directory.fetch_memberships(&[group].into()).await;
            if let Some(report) = reports.first() {
                return (!report.contains(self.consensus.local_id)).then_some(report.vote);
            }
            retrier.pause().await;
        }
        None
    }

    /// Drops the replica of a stopped group, unless this node turns out to still be a member.
    ///
    /// # Cancel safety
    /// A canceled call must be repeated before the group starts, or for each child after a split.
    pub(super) async fn drop_replica(&self, group: GroupId) {
        let region = self.consensus.region;
        self.partitions.leave(group).await;
        wait_for_store(&self.database, region).await;
        let leader = self.teardowns.approval(group, self.confirm_drop(group)).await;
        let outcome = if let Some(vote) = leader {
            let mut retrier = RetryPolicy::STORE.start();
            while let Err(error) = self.remove(group, vote).await {
                tracing::warn!(%region, %group, %error, "failed to remove an obsolete replica; retrying");
                retrier.pause().await;
                wait_for_store(&self.database, region).await;
            }
            tracing::info!(%region, %group, "dropped this node's replica of the Raft group");
            ReplicaOutcome::Dropped
        } else {
            ReplicaOutcome::Kept
        };
        self.partitions.resume(group, outcome).await;
        self.teardowns.finish(group);
    }

    /// Deletes a replica. An error may leave it partially deleted, so the call must be retried.
    async fn remove(&self, group: GroupId, leader: StoredVote) -> Result<(), SnapshotError> {
        // The runtime is shutting down.
        let closed = |_| SnapshotError::from(StoreError::Closed);
        let database = &self.database;
        let start = database.run(move |store| ReplicaDrop::start(store, group, leader));
        let (mut dropping, first) = start.await.map_err(closed)??;
        let mut step = Some((first, Durability::Synced));
        while let Some((set, durability)) = step {
            // Unlike the store, the committer can be fenced to block stale writes when the node's
            // components are recreated.
            let written = database.submit(set, durability).await;
            written.unwrap_or(Err(StoreError::Closed))?;
            let read = database.run(move |store| (dropping.step(store), dropping));
            let next;
            (next, dropping) = read.await.map_err(closed)?;
            step = next?;
        }
        Ok(())
    }
}

/// Waits until every write submitted to the committer has succeeded or definitely failed.
pub(super) async fn wait_for_store(database: &Database, region: RegionId) {
    let mut retrier = RetryPolicy::STORE.start();
    while let Err(error) = database.flush().await {
        let error = error_chain(&error);
        tracing::warn!(%region, %error, "a stopped Raft group is waiting for the store to recover");
        retrier.pause().await;
    }
}
