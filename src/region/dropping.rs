//! Copies go that this node has no part in any more.
//!
//! A node that its own plan does not name asks the leader of the partition, who knows. If it is no member, its group stops, so that it
//! acknowledges nothing from then on, and what it has on its way to the disk is waited for. Then it asks once more: it may have been
//! taken in again while it still answered, and others may count on that. Only if it is still no member the copy goes
//! ([`crate::storage::partition::Dropping`]). The group is started again in any case: with what is there, or empty, to hear from its
//! leader if it is ever taken in again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;

use crate::context::NodeContext;
use crate::model::agreement::NodeRole;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionSet;
use crate::partition::supervisor::flush;
use crate::ports::store::{Durability, Family, StoreError, WriteSet};
use crate::raft::Group;
use crate::region::multi_raft::MultiRaft;
use crate::storage::partition::{Dropping, SnapshotError};
use crate::wire::keys::raft;
use crate::wire::raft::{StoredVote, decode_vote};

/// How often a node looks for copies that it should not have.
const INTERVAL: Duration = Duration::from_secs(1);
/// Copies that go at a time: their groups do not run meanwhile, and what is removed is work for the disk.
const DROPPING_MAX: usize = 4;
/// How often the leader is asked for the second time, which may have changed meanwhile.
const ASKED_MAX: usize = 20;
/// Between two of these.
const PAUSE: Duration = Duration::from_millis(100);

/// Looks for copies that should go, for ever.
pub(super) async fn tidy(raft: Arc<MultiRaft>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        raft.leave_unwanted().await;
        raft.resolve_divergences().await;
        // The task that runs such a group goes on from there.
        let stopping = raft
            .leaving()
            .into_iter()
            .map(|group| async move { group.stop().await });
        join_all(stopping).await;
    }
}

impl MultiRaft {
    /// Partitions of which this node has something, and should have nothing by its plan. Who is to leave the region keeps what it has,
    /// and so does who was removed.
    fn surplus(&self) -> PartitionSet {
        let unplanned = {
            let state = self.lock();
            let role = state.plan.members().get(&self.own);
            if role.is_none_or(|role| *role == NodeRole::Leaving) {
                return PartitionSet::default();
            }
            state.unplanned()
        };
        let has_something = |partition: &PartitionId| {
            let applied = self.context.store.get(Family::Raft, &raft::applied(*partition));
            self.context.groups.has_copy(*partition) || applied.is_ok_and(|applied| applied.is_some())
        };
        unplanned.iter().filter(has_something).collect()
    }

    /// Begins to leave groups that do not have this node any more, by the word of their leaders; a few at a time.
    async fn leave_unwanted(&self) {
        let surplus = self.surplus();
        if surplus.is_empty() {
            return;
        }
        let told = self.ask_groups(surplus).await;
        let left = told.iter().filter(|led| !led.has(self.own));
        let left: Vec<PartitionId> = match mutation::is_on(Mutation::DropUnasked) {
            true => surplus.iter().collect(),
            false => left.map(|led| led.partition).collect(),
        };
        let mut state = self.lock();
        let busy = state.groups.iter().filter(|group| group.is_leaving).count();
        for partition in left.into_iter().take(DROPPING_MAX.saturating_sub(busy)) {
            state.groups[usize::from(partition.0)].is_leaving = true;
        }
    }

    /// The groups that this node is about to leave, as far as they run.
    fn leaving(&self) -> Vec<Group> {
        let partitions = self.context.identity.partitions.ids();
        let leaving = partitions.filter(|partition| self.is_leaving(*partition));
        leaving.filter_map(|partition| self.group(partition)).collect()
    }

    /// Whether this node is about to leave a group.
    pub(super) fn is_leaving(&self, partition: PartitionId) -> bool {
        self.lock().groups[usize::from(partition.0)].is_leaving
    }

    /// The vote of the leader who says that this node is no member; none if it is one, or nobody says so.
    async fn told_to_leave(&self, partition: PartitionId) -> Option<StoredVote> {
        // A diverged replica is dropped although the node stays a member.
        let divergence = self.lock().groups[usize::from(partition.0)].divergence.take();
        if let Some(divergence) = divergence.filter(|divergence| divergence.is_resolved) {
            return Some(divergence.leader);
        }
        if mutation::is_on(Mutation::DropUnasked) {
            let vote = self.context.store.get(Family::Raft, &raft::vote(partition));
            return decode_vote(&vote.ok()??).ok();
        }
        for _ in 0..ASKED_MAX {
            let told = self.ask_groups([partition].into_iter().collect()).await;
            if let Some(led) = told.first() {
                return (!led.has(self.own)).then_some(led.vote);
            }
            tokio::time::sleep(PAUSE).await;
        }
        None
    }
}

/// Gives the copy of a partition up whose group does not run any more on this node, unless it is a member after all.
pub(super) async fn give_up(raft: &MultiRaft, partition: PartitionId) {
    let (context, region) = (&raft.context, raft.context.identity.region);
    context.groups.set_going(partition, true);
    // Whoever waits here for something that will not come asks elsewhere.
    context.show_holding(partition);
    let handle = &raft.partitions[usize::from(partition.0)];
    // An actor that has failed for good writes nothing more, either.
    while !handle.leave().await && !handle.is_abandoned() {
        tokio::time::sleep(PAUSE).await;
    }
    wait_for_store(context, partition).await;
    let leader = raft.told_to_leave(partition).await;
    if let Some(vote) = leader {
        while let Err(error) = remove(context, partition, vote).await {
            tracing::warn!(%region, %partition, %error, "failed to remove an obsolete replica; retrying");
            tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
            wait_for_store(context, partition).await;
        }
        tracing::info!(%region, %partition, "dropped this node's replica of the partition");
    }
    while !handle.go_on().await && !handle.is_abandoned() {
        tokio::time::sleep(PAUSE).await;
    }
    if leader.is_some() {
        context.groups.set_held(partition, false);
    }
    context.groups.set_going(partition, false);
    context.show_holding(partition);
    raft.lock().groups[usize::from(partition.0)].is_leaving = false;
}

/// Waits until everything that was handed to the committer has ended, one way or the other.
async fn wait_for_store(context: &NodeContext, partition: PartitionId) {
    while let Err(error) = flush(context).await {
        let region = context.identity.region;
        tracing::warn!(%region, %partition, %error, "replica removal is waiting for the store to recover");
        tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
    }
}

/// Removes a copy. After an error it may be gone in part, and has to be removed again.
async fn remove(
    context: &NodeContext,
    partition: PartitionId,
    leader: StoredVote,
) -> Result<(), SnapshotError> {
    // The runtime stops.
    let ended = |_| SnapshotError::from(StoreError::Closed);
    let store = Arc::clone(&context.store);
    let begun = context
        .blocking
        .run(move || Dropping::begin(store.as_ref(), partition, leader));
    let (mut dropping, first) = begun.await.map_err(ended)??;
    write(context, first, Durability::Synced).await?;
    loop {
        let store = Arc::clone(&context.store);
        let looked = context.blocking.run(move || {
            let step = dropping.step(store.as_ref());
            (dropping, step)
        });
        let step;
        (dropping, step) = looked.await.map_err(ended)?;
        let Some((set, durability)) = step? else {
            return Ok(());
        };
        write(context, set, durability).await?;
    }
}

/// By the committer: what it hands on can be cut off when the parts of the node are made anew.
async fn write(context: &NodeContext, set: WriteSet, durability: Durability) -> Result<(), StoreError> {
    let (done, written) = oneshot::channel();
    let told = Box::new(move |result| drop(done.send(result)));
    context.committer.submit(set, durability, told);
    written.await.unwrap_or(Err(StoreError::Closed))
}
