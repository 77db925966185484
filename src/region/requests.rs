//! Leader lookup, writes on the leader, and read indexes.

use std::time::Duration;

use crate::admission::Admission;
use crate::model::consensus::REGION_GROUP;
use crate::model::errors::RegionError;
use crate::model::idempotency::WriteResult;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::raft::RaftIndex;
use crate::model::request::Transaction;
use crate::peers::service::HandlerError;
use crate::raft::GroupRpcError;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse};

/// Delay before retrying when there is no leader or the contacted node is not the leader.
pub(super) const LEADER_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Precondition for executing a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteRequirement {
    /// This node only needs to lead the partition.
    Partition,
    /// This region must also be the namespace's home region.
    Home,
}

impl MultiRaft {
    /// Executes a write to a partition that this node leads.
    pub async fn write(
        &self,
        requirement: WriteRequirement,
        partition: PartitionId,
        transaction: Transaction,
        admission: Admission,
    ) -> Result<WriteResult, RegionError> {
        if self.leader_of(partition).await? != self.local_id.node {
            return Err(self.not_leader(partition));
        }
        match requirement {
            WriteRequirement::Partition => {
                let handle = &self.partitions[usize::from(partition.0)];
                handle.write(None, transaction, admission).await
            }
            WriteRequirement::Home => self.write_as_home(partition, transaction, admission).await,
        }
    }

    /// Returns the partition's leader, waiting for an election as long as a quorum is reachable.
    /// The caller must apply a timeout.
    pub async fn leader_of(&self, partition: PartitionId) -> Result<NodeId, RegionError> {
        loop {
            // A removed node must not act on its view of the region.
            if let Some(reason) = self.context.groups.expelled() {
                return Err(RegionError::unavailable(reason));
            }
            if let Some(unreachable) = self.lost_majority(partition) {
                let unreachable: Vec<String> = unreachable.iter().map(ToString::to_string).collect();
                return Err(RegionError::unavailable(format!(
                    "this node cannot reach {}: too few nodes in this region remain for a \
                     quorum. Nothing was changed. Service resumes automatically when they return; \
                     until then, use another region or read at eventual consistency",
                    unreachable.join(" and ")
                )));
            }
            let known = self
                .context
                .groups
                .wait_until(partition, |view| view.leader.map(|(node, _)| node));
            if let Ok(leader) = tokio::time::timeout(Duration::from_millis(200), known).await {
                return Ok(leader);
            }
        }
    }

    /// Awaits a future, or returns `None` if a node other than `leader` becomes the leader first.
    pub(super) async fn while_leading<T>(
        &self,
        partition: PartitionId,
        leader: NodeId,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let deposed = self.context.groups.wait_until(partition, |view| {
            let is_other = view.leader.is_some_and(|(other, _)| other != leader);
            is_other.then_some(())
        });
        tokio::select! {
            biased;
            output = future => Some(output),
            () = deposed => None,
        }
    }

    /// Waits until `index` is applied locally or this node no longer holds the replica. Callers
    /// must therefore check that the replica exists, both before and after reading from it.
    ///
    /// For the region group, always waits until `index` is applied. Every node needs that replica,
    /// so its readers do not check that it exists.
    pub async fn wait_applied(&self, partition: PartitionId, index: RaftIndex) {
        let is_droppable = partition != REGION_GROUP;
        let is_applied = |view: &crate::topology::partition_table::PartitionView| {
            view.raft_applied >= index || (is_droppable && !self.context.groups.holds(partition))
        };
        self.context.partitions.wait_until(partition, is_applied).await;
    }

    /// Waits until local reads of the partition reflect every request that completed in the region
    /// before this call. Fails immediately if no quorum is reachable. The caller must apply a
    /// timeout.
    pub async fn catch_up_with_leader(&self, partition: PartitionId) -> Result<(), RegionError> {
        loop {
            let leader = self.leader_of(partition).await?;
            let index = if leader == self.local_id.node {
                self.read_index(partition).await.ok()
            } else {
                self.fetch_read_index(leader, partition).await
            };
            if let Some(index) = index {
                self.wait_applied(partition, index).await;
                if partition == REGION_GROUP {
                    self.context.groups.mark_configurations_current();
                }
                return Ok(());
            }
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    async fn fetch_read_index(&self, leader: NodeId, partition: PartitionId) -> Option<RaftIndex> {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let call = self.call_group(leader, partition, &GroupRequest::ReadIndex, timeout);
        // Stop waiting for a hung leader once it is replaced, so that the read can retry on the new
        // leader.
        match self.while_leading(partition, leader, call).await? {
            Ok(GroupResponse::ReadAt(index)) => Some(index),
            _ => None,
        }
    }

    /// Returns the index that must be applied before serving a linearizable read: the highest index
    /// that any node in the region may have applied. Confirms leadership by lease or quorum, and
    /// fails if this node is not the leader.
    ///
    /// The result accounts for commit indexes sent to followers, because a follower may expose
    /// those entries to clients before the leader has applied them.
    pub(super) async fn read_index(&self, partition: PartitionId) -> Result<RaftIndex, GroupRpcError> {
        let is_serving = self.context.groups.leads_group(partition);
        let group = self.group(partition).filter(|_| is_serving);
        let group = group.ok_or_else(|| GroupRpcError("this node does not lead the partition".to_owned()))?;
        let applied = self.context.partitions.read(partition, |view| view.raft_applied);
        let visible = applied.max(group.announced_commit_index());
        if self.holds_lease(partition) {
            return Ok(visible);
        }
        group.read_index().await
    }

    pub(super) async fn handle_read_index(
        &self,
        from: NodeId,
        partition: PartitionId,
    ) -> Result<GroupResponse, HandlerError> {
        if self.context.groups.leader(partition) != Some(self.local_id.node) {
            return Ok(GroupResponse::NotLeader(self.context.groups.leader(partition)));
        }
        let Ok(index) = self.read_index(partition).await else {
            return Ok(GroupResponse::NotLeader(None));
        };
        self.expedite(from, partition, index);
        Ok(GroupResponse::ReadAt(index))
    }
}
