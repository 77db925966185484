//! Drops the replicas of groups that this node no longer belongs to.
//!
//! If the local plan does not assign a partition to this node, the node checks with the partition's
//! leader. If it is not a member, it stops the group so that it acknowledges nothing further, and
//! waits for in-flight writes. It then checks again, because it may have been added back and
//! counted toward a quorum before it stopped. The replica is deleted only if the node is still not
//! a member ([`crate::storage::partition::ReplicaDrop`]).
//!
//! The group is restarted in either case. An empty group must keep running so that a leader can add
//! the node again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::model::consensus::NodeRole;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionSet;
use crate::ports::store::{Durability, Family, StoreError, WriteSet};
use crate::raft::Group;
use crate::region::multi_raft::MultiRaft;
use crate::storage::partition::{ReplicaDrop, SnapshotError};
use crate::wire::keys::raft;
use crate::wire::raft::{StoredVote, decode_vote};

/// Interval between checks for surplus replicas.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of replicas dropped concurrently. Each drop stops a group and causes disk load.
const DROPPING_MAX: usize = 4;
/// Maximum number of attempts to reconfirm with the leader that this node has left a group, before
/// the replica is deleted. Retries are needed because the leader may have changed.
const CONFIRM_ATTEMPTS_MAX: usize = 20;
/// Delay between retries while dropping a replica.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Periodically finds surplus and diverged replicas and stops their groups. Never returns.
pub(super) async fn drop_surplus_replicas(raft: Arc<MultiRaft>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        raft.leave_unwanted().await;
        raft.resolve_divergences().await;
        // Once a group stops, the task that runs it drops the replica.
        let stopping = raft
            .leaving_groups()
            .into_iter()
            .map(|group| async move { group.stop().await });
        join_all(stopping).await;
    }
}

impl MultiRaft {
    /// Returns the partitions that have local data but are not assigned to this node. A node that
    /// is leaving the region or has been removed keeps its data.
    fn surplus(&self) -> PartitionSet {
        let unplanned = {
            let state = self.lock();
            let role = state.plan.members().get(&self.local_id);
            if role.is_none_or(|role| *role == NodeRole::Leaving) {
                return PartitionSet::default();
            }
            state.unplanned()
        };
        let has_data = |partition: &PartitionId| {
            let applied = self
                .context
                .database
                .store
                .get(Family::Raft, &raft::applied(*partition));
            self.context.groups.has_replica(*partition) || applied.is_ok_and(|applied| applied.is_some())
        };
        unplanned.iter().filter(has_data).collect()
    }

    /// Marks surplus replicas to be dropped once their leaders confirm that this node is no longer
    /// a member. At most `DROPPING_MAX` replicas are dropped at a time.
    async fn leave_unwanted(&self) {
        let surplus = self.surplus();
        if surplus.is_empty() {
            return;
        }
        let reports = self.fetch_memberships(surplus).await;
        let to_leave = reports.iter().filter(|report| !report.contains(self.local_id));
        let to_leave: Vec<PartitionId> = match mutation::is_on(Mutation::DropReplicaUnconfirmed) {
            true => surplus.iter().collect(),
            false => to_leave.map(|report| report.partition).collect(),
        };
        let mut state = self.lock();
        let busy = state.groups.iter().filter(|group| group.is_leaving).count();
        for partition in to_leave.into_iter().take(DROPPING_MAX.saturating_sub(busy)) {
            state.groups[usize::from(partition.0)].is_leaving = true;
        }
    }

    /// Returns the running groups that this node is about to leave.
    fn leaving_groups(&self) -> Vec<Group> {
        let partitions = self.context.identity.partitions.ids();
        let leaving = partitions.filter(|partition| self.is_leaving(*partition));
        leaving.filter_map(|partition| self.group(partition)).collect()
    }

    pub(super) fn is_leaving(&self, partition: PartitionId) -> bool {
        self.lock().groups[usize::from(partition.0)].is_leaving
    }

    /// Confirms with the group's leader that the local replica can be dropped, and returns that
    /// leader's Raft vote. Returns `None` if the replica is still needed or no leader responds.
    async fn confirm_drop(&self, partition: PartitionId) -> Option<StoredVote> {
        // A diverged replica is dropped although the node stays a member.
        let divergence = self.lock().groups[usize::from(partition.0)].divergence.take();
        if let Some(divergence) = divergence.filter(|divergence| divergence.is_resolved) {
            return Some(divergence.leader);
        }
        if mutation::is_on(Mutation::DropReplicaUnconfirmed) {
            let vote = self
                .context
                .database
                .store
                .get(Family::Raft, &raft::vote(partition));
            return decode_vote(&vote.ok()??).ok();
        }
        for _ in 0..CONFIRM_ATTEMPTS_MAX {
            let reports = self.fetch_memberships([partition].into_iter().collect()).await;
            if let Some(report) = reports.first() {
                return (!report.contains(self.local_id)).then_some(report.vote);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        None
    }
}

/// Drops the replica of a stopped group, unless this node turns out to still be a member.
pub(super) async fn drop_replica(raft: &MultiRaft, partition: PartitionId) {
    let (context, region) = (&raft.context, raft.context.identity.region);
    context.groups.set_dropping(partition, true);
    // Wake requests waiting on this replica so that they retry on another node.
    context.partitions.publish_residency(partition, &context.groups);
    let handle = &raft.partitions[usize::from(partition.0)];
    // A permanently failed actor has also stopped writing.
    while !handle.leave().await && !handle.is_abandoned() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    wait_for_store(context, partition).await;
    let leader = raft.confirm_drop(partition).await;
    if let Some(vote) = leader {
        while let Err(error) = remove(context, partition, vote).await {
            tracing::warn!(%region, %partition, %error, "failed to remove an obsolete replica; retrying");
            tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
            wait_for_store(context, partition).await;
        }
        tracing::info!(%region, %partition, "dropped this node's replica of the partition");
    }
    while !handle.resume().await && !handle.is_abandoned() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if leader.is_some() {
        context.groups.set_held(partition, false);
    }
    context.groups.set_dropping(partition, false);
    context.partitions.publish_residency(partition, &context.groups);
    raft.lock().groups[usize::from(partition.0)].is_leaving = false;
}

/// Waits until every write submitted to the committer has succeeded or definitely failed.
async fn wait_for_store(context: &NodeContext, partition: PartitionId) {
    while let Err(error) = context.database.flush().await {
        let region = context.identity.region;
        tracing::warn!(%region, %partition, %error, "replica removal is waiting for the store to recover");
        tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
    }
}

/// Deletes a replica. An error may leave it partially deleted, so the call must be retried.
async fn remove(
    context: &NodeContext,
    partition: PartitionId,
    leader: StoredVote,
) -> Result<(), SnapshotError> {
    // The runtime is shutting down.
    let closed = |_| SnapshotError::from(StoreError::Closed);
    let store = Arc::clone(&context.database.store);
    let start = context
        .database
        .blocking
        .run(move || ReplicaDrop::start(store.as_ref(), partition, leader));
    let (mut dropping, first) = start.await.map_err(closed)??;
    write(context, first, Durability::Synced).await?;
    loop {
        let store = Arc::clone(&context.database.store);
        let next_step = context.database.blocking.run(move || {
            let step = dropping.step(store.as_ref());
            (dropping, step)
        });
        let step;
        (dropping, step) = next_step.await.map_err(closed)?;
        let Some((set, durability)) = step? else {
            return Ok(());
        };
        write(context, set, durability).await?;
    }
}

/// Writes `set` through the committer instead of directly to the store. Unlike the store, the
/// committer can be fenced to block stale writes when the node's components are recreated.
async fn write(context: &NodeContext, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
    let (done, written) = oneshot::channel();
    let callback = Box::new(move |result| drop(done.send(result)));
    context.database.committer.submit(set, durability, callback);
    written.await.unwrap_or(Err(StoreError::Closed))
}
