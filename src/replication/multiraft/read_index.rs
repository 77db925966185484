//! Linearizable reads on any replica, using the leader's read index (Ongaro 2014, section 6.4).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{FeatureLevels, GroupTable, PartitionTable, PartitionView};
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::inject_bug;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::consensus::{GroupId, RaftIndex};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::partitions::{PartitionSet, SYSTEM_PARTITION};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::wait::{ChangeWaiter, RetryPolicy};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use crate::multiraft::client::NodeClient;
use crate::multiraft::commit_index::CommitIndexQueue;
use crate::multiraft::lagging::{LAG_TIMEOUT, LaggingReplicas, OverdueIndex};
use crate::multiraft::leases::Leases;
use crate::multiraft::router::Router;
use crate::multiraft::running::RunningGroups;
use crate::raft::{Group, GroupRpcError};

/// Brings a local replica up to date with its leader.
pub struct ReadIndex {
    pub(super) local_node: NodeId,
    pub(super) router: Arc<Router>,
    pub(super) client: Arc<NodeClient>,
    pub(super) leases: Arc<Leases>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) commit_indexes: Arc<CommitIndexQueue>,
    pub(super) lagging: Arc<LaggingReplicas>,
    pub(super) levels: Arc<FeatureLevels>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) table: Arc<PartitionTable>,
}

impl ReadIndex {
    /// Waits until `index` is applied locally or this node no longer holds the replica. Callers
    /// must therefore check that the replica exists, both before and after reading from it.
    ///
    /// For the region group, always waits until `index` is applied. Every node needs that replica,
    /// so its readers do not check that it exists.
    pub async fn wait_applied(&self, partition: PartitionId, index: RaftIndex) {
        let is_droppable = partition != SYSTEM_PARTITION;
        if self.may_have_diverged(partition) {
            Box::pin(self.wait_for_incarnation(partition)).await;
        }
        let is_applied = |view: &PartitionView| {
            view.raft_applied >= index || (is_droppable && !self.groups.holds(partition))
        };
        self.table.wait_until(partition, is_applied).await;
    }

    /// Like [`Self::wait_applied`], but marks a follower as lagging if the wait is long.
    async fn wait_for_read_index(&self, partition: PartitionId, index: RaftIndex) {
        let mut applying = std::pin::pin!(self.wait_applied(partition, index));
        while tokio::time::timeout(LAG_TIMEOUT, applying.as_mut())
            .await
            .is_err()
        {
            if let Some(leader @ (node, _)) = self.groups.view(partition).leader
                && node != self.local_node
            {
                self.lagging.insert(partition, OverdueIndex { index, leader });
            }
        }
    }

    /// Returns the selected partitions whose local replica has yet to apply an overdue read index.
    fn lagging_replicas(&self, is_selected: impl Fn(PartitionId) -> bool) -> PartitionSet {
        let lagging = self.lagging.retain(|partition, overdue| {
            self.groups.holds(partition)
                && self.groups.view(partition).leader == Some(overdue.leader)
                && self.applied(partition) < overdue.index
        });
        if lagging.is_empty() {
            return lagging;
        }
        lagging.iter().filter(|id| is_selected(*id)).collect()
    }

    /// Waits until the local replica of a selected partition is [lagging](Self::lagging_replicas).
    pub async fn wait_for_lagging_replicas(
        &self,
        is_selected: impl Fn(PartitionId) -> bool,
    ) -> Box<PartitionSet> {
        let find = || {
            let lagging = self.lagging_replicas(&is_selected);
            (!lagging.is_empty()).then(|| Box::new(lagging))
        };
        self.lagging.added.wait_for(find).await
    }

    /// Returns whether the local replica has yet to apply an entry of its leader's incarnation. Its
    /// indexes may then belong to a history that was rolled back, and prove nothing.
    fn may_have_diverged(&self, partition: PartitionId) -> bool {
        inject_bug!(ReadDivergedReplica, return false);
        let Some((leader, term)) = self.groups.view(partition).leader else {
            return self.groups.is_dropping(partition) && partition == SYSTEM_PARTITION;
        };
        if leader == self.local_node || (partition != SYSTEM_PARTITION && !self.groups.holds(partition)) {
            return false;
        }
        match self.running.of(partition) {
            Some(group) => !group.has_applied_incarnation(term.incarnation()),
            None => self.groups.is_dropping(partition),
        }
    }

    async fn wait_for_incarnation(&self, partition: PartitionId) {
        let mut retrier = RetryPolicy::REQUEST.start();
        // The leader is unknown while the group stops to drop a diverged replica.
        while self.may_have_diverged(partition) || self.groups.leader(partition).is_none() {
            retrier.pause().await;
        }
    }

    /// Waits until local reads of the partition reflect every request that completed in the region
    /// before this call. Fails immediately if no quorum is reachable. The caller must apply a
    /// timeout.
    pub async fn catch_up_with_leader(&self, partition: PartitionId) -> Result<(), RequestError> {
        let mut retrier = RetryPolicy::REQUEST.start();
        loop {
            let leader = self.router.leader_of(partition).await?;
            let index = if leader == self.local_node {
                self.read_index(partition).await.ok()
            } else {
                self.fetch_read_index(leader, partition).await
            };
            if let Some(index) = index {
                self.wait_for_read_index(partition, index).await;
                if partition == SYSTEM_PARTITION {
                    self.groups.mark_configurations_current();
                }
                return Ok(());
            }
            retrier.pause().await;
        }
    }

    /// Runs [`Self::catch_up_with_leader`] for `partitions`, with one request per group if the
    /// partitions are in ascending order.
    pub async fn catch_up_with_leaders(&self, partitions: &[PartitionId]) -> Result<(), RequestError> {
        if let [partition] = partitions {
            return self.catch_up_with_leader(*partition).await;
        }
        let layout = self.groups.layout();
        let groups = FuturesUnordered::new();
        let mut rest = partitions;
        while let Some(first) = rest.first() {
            let group = layout.group_of(*first);
            let count = rest.iter().take_while(|id| group.contains(**id)).count();
            let (members, others) = rest.split_at(count);
            groups.push(self.catch_up_with_group(group, members));
            rest = others;
        }
        all_succeed(groups).await
    }

    /// Catches up with some partitions of one group. A partition for which the shared request
    /// returns no index falls back to its own requests.
    async fn catch_up_with_group(
        &self,
        group: GroupId,
        partitions: &[PartitionId],
    ) -> Result<(), RequestError> {
        let mut indexes = BTreeMap::new();
        // The region group has one partition, and therefore always takes the fallback.
        if partitions.len() > 1 && self.levels.active() >= FeatureLevel::V3 {
            let leader = self.router.leader_of(group.first).await?;
            let request = GroupRequest::ReadIndexes(group);
            if leader == self.local_node {
                indexes = self.read_indexes(group).await;
            } else if let Some(GroupResponse::ReadAtEach(found)) =
                self.call_leader(leader, group.first, &request).await
            {
                indexes = found;
            }
        }
        let fallbacks = FuturesUnordered::new();
        for partition in partitions {
            match indexes.get(partition) {
                Some(index) => self.wait_for_read_index(*partition, *index).await,
                None => fallbacks.push(self.catch_up_with_leader(*partition)),
            }
        }
        all_succeed(fallbacks).await
    }

    async fn fetch_read_index(&self, leader: NodeId, partition: PartitionId) -> Option<RaftIndex> {
        match self
            .call_leader(leader, partition, &GroupRequest::ReadIndex)
            .await?
        {
            GroupResponse::ReadAt(index) => Some(index),
            _ => None,
        }
    }

    async fn call_leader(
        &self,
        leader: NodeId,
        partition: PartitionId,
        request: &GroupRequest,
    ) -> Option<GroupResponse> {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let call = self.client.call_group(leader, partition, request, timeout);
        // Stop waiting for a hung leader once it is replaced, so that the read can retry on the new
        // leader.
        self.router.while_leading(partition, leader, call).await?.ok()
    }

    /// Returns the [read index](Self::read_index) of each partition of `group` that this node leads.
    async fn read_indexes(&self, group: GroupId) -> BTreeMap<PartitionId, RaftIndex> {
        // Without a lease, concurrent reads share their confirmation rounds.
        let reads: Vec<_> = group.partitions().map(|id| self.read_index(id)).collect();
        let results = join_all(reads).await;
        group
            .partitions()
            .zip(results)
            .filter_map(|(partition, index)| Some((partition, index.ok()?)))
            .collect()
    }

    /// Returns the index that must be applied before serving a linearizable read: the highest index
    /// that any node in the region may have applied. Confirms leadership by lease or quorum, and
    /// fails if this node is not the leader.
    ///
    /// The result accounts for commit indexes sent to followers, because a follower may expose
    /// those entries to clients before the leader has applied them. It is the index of an entry
    /// that concerns the partition, because other entries do not advance its applied index.
    pub(super) async fn read_index(&self, partition: PartitionId) -> Result<RaftIndex, GroupRpcError> {
        let is_serving = self.groups.leads_group(partition);
        let group = self
            .running
            .of(partition)
            .filter(|_| is_serving)
            .ok_or_else(|| GroupRpcError("this node does not lead the partition".to_owned()))?;
        // Read the index before checking the lease, so that the lease covers the read.
        let mut index = group.announced_commit_index();
        if !self.leases.holds_lease(partition) {
            index = Box::pin(self.confirm_without_lease(&group, partition)).await?;
        }
        let dispatched = group.wait_dispatched(partition, index).await?;
        Ok(dispatched.max(self.applied(partition)))
    }

    /// Obtains a read index from a quorum, or from the lease if the lease returns first. Fails early
    /// if another node leads or too few nodes are reachable.
    async fn confirm_without_lease(
        &self,
        group: &Group,
        partition: PartitionId,
    ) -> Result<RaftIndex, GroupRpcError> {
        let leader = self.groups.view(partition).leader;
        let mut round = std::pin::pin!(group.read_index());
        let subscribe = || self.router.subscribe().or(self.leases.subscribe_to_grants());
        let mut waiter = ChangeWaiter::default();
        loop {
            tokio::select! {
                biased;
                confirmed = round.as_mut() => return confirmed,
                () = waiter.wait(subscribe) => {}
            }
            let has_quorum = self.router.has_reachable_quorum(partition);
            let view = self.groups.view(partition);
            if !has_quorum || !view.is_serving || view.leader != leader {
                return Err(GroupRpcError("the leadership changed during the read".to_owned()));
            }
            let announced = group.announced_commit_index();
            if self.leases.holds_lease(partition) {
                return Ok(announced);
            }
        }
    }

    fn applied(&self, partition: PartitionId) -> RaftIndex {
        self.table.read(partition, |view| view.raft_applied)
    }

    fn group_of(&self, partition: PartitionId) -> GroupId {
        self.groups.layout().group_of(partition)
    }

    pub(super) async fn handle_read_index(&self, from: NodeId, partition: PartitionId) -> GroupResponse {
        if self.groups.leader(partition) != Some(self.local_node) {
            return GroupResponse::NotLeader(self.groups.leader(partition));
        }
        let Ok(index) = self.read_index(partition).await else {
            return GroupResponse::NotLeader(None);
        };
        self.expedite(from, partition, index);
        GroupResponse::ReadAt(index)
    }

    pub(super) async fn handle_read_indexes(
        &self,
        from: NodeId,
        partition: PartitionId,
        group: GroupId,
    ) -> GroupResponse {
        // The two nodes have different groups during a split.
        if self.group_of(partition) != group || self.groups.leader(partition) != Some(self.local_node) {
            return GroupResponse::ReadAtEach(BTreeMap::new());
        }
        let indexes = self.read_indexes(group).await;
        for (partition, index) in &indexes {
            self.expedite(from, *partition, *index);
        }
        GroupResponse::ReadAtEach(indexes)
    }

    /// Replicates the next entry of the partition's group to `node` without batching delays. Used
    /// when that node has forwarded a write and will wait until it has applied the write locally.
    pub fn expedite_next_entry(&self, node: NodeId, partition: PartitionId) {
        if let Some(group) = self.running.of(partition) {
            self.expedite(node, partition, RaftIndex(group.dispatched_index().0 + 1));
        }
    }

    /// Replicates the entry at `index` to `node` without batching delays, because that node is
    /// about to wait for it. Called on the group's leader.
    pub fn expedite(&self, node: NodeId, partition: PartitionId, index: RaftIndex) {
        self.commit_indexes
            .expedite(node, self.group_of(partition), index);
    }
}

/// Waits for all futures, or for the first error.
async fn all_succeed(
    mut futures: FuturesUnordered<impl Future<Output = Result<(), RequestError>>>,
) -> Result<(), RequestError> {
    while let Some(result) = futures.next().await {
        result?;
    }
    Ok(())
}
