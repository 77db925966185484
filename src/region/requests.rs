//! Who leads a partition, writes where this node does, and how far reads must wait.

use std::time::Duration;

use crate::context::admissions::Admission;
use crate::context::errors::RegionError;
use crate::model::agreement::REGION_GROUP;
use crate::model::idempotency::WriteResult;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::raft::RaftIndex;
use crate::model::request::Transaction;
use crate::peers::service::AnswerError;
use crate::raft::NoAnswer;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupAnswer, GroupRequest};

/// How long to wait before somebody else is asked, where nobody leads or the one who was asked does not.
pub(super) const LEADER_PAUSE: Duration = Duration::from_millis(20);

/// What a write relies on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reliance {
    /// Nothing but its partition.
    Partition,
    /// That this region is the home of its namespace.
    Home,
}

impl MultiRaft {
    /// Makes a write of a partition that this node leads.
    pub async fn write(
        &self,
        reliance: Reliance,
        partition: PartitionId,
        transaction: Transaction,
        admission: Admission,
    ) -> Result<WriteResult, RegionError> {
        if self.leader_of(partition).await? != self.own.node {
            return Err(self.not_leader(partition));
        }
        match reliance {
            Reliance::Partition => {
                let handle = &self.partitions[usize::from(partition.0)];
                handle.write(None, transaction, admission).await
            }
            Reliance::Home => self.write_as_home(partition, transaction, admission).await,
        }
    }

    /// Who leads a partition. Waits while nobody does, as long as a majority of its nodes can be heard; the caller bounds the time.
    pub async fn leader_of(&self, partition: PartitionId) -> Result<NodeId, RegionError> {
        loop {
            // What it hears of the others is none of its business any more.
            if let Some(reason) = self.context.groups.expelled() {
                return Err(RegionError::unavailable(reason));
            }
            if let Some(lost) = self.lost_majority(partition) {
                let lost: Vec<String> = lost.iter().map(ToString::to_string).collect();
                return Err(RegionError::unavailable(format!(
                    "this node cannot reach {}: too few nodes in this region remain for a \
                     quorum. Nothing was changed. Service resumes automatically when they return; \
                     until then, use another region or read at eventual consistency",
                    lost.join(" and ")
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

    /// What the future gives, unless another node leads before.
    pub(super) async fn while_leading<T>(
        &self,
        partition: PartitionId,
        leader: NodeId,
        asking: impl Future<Output = T>,
    ) -> Option<T> {
        let deposed = self.context.groups.wait_until(partition, |view| {
            let is_other = view.leader.is_some_and(|(other, _)| other != leader);
            is_other.then_some(())
        });
        tokio::select! {
            biased;
            answer = asking => Some(answer),
            () = deposed => None,
        }
    }

    /// Waits until an entry is applied here, or until this node holds no copy: whoever reads looks whether it does, before and after.
    /// Of the region's group, whose copy every node needs, nobody does.
    pub async fn wait_applied(&self, partition: PartitionId, index: RaftIndex) {
        let may_go = partition != REGION_GROUP;
        // `>=`: so far, or further.
        let is_applied = |view: &crate::context::partition_table::PartitionView| {
            view.raft_applied >= index || (may_go && !self.context.groups.holds(partition))
        };
        self.context.partitions.wait_until(partition, is_applied).await;
    }

    /// Waits until reads of a partition's applied state here show all that was answered anywhere in the region before this
    /// was called; the caller bounds the time. Fails at once when no majority of the group is heard.
    pub async fn catch_up_with_leader(&self, partition: PartitionId) -> Result<(), RegionError> {
        loop {
            let leader = self.leader_of(partition).await?;
            let index = if leader == self.own.node {
                self.read_index(partition).await.ok()
            } else {
                self.ask_read_index(leader, partition).await
            };
            if let Some(index) = index {
                self.wait_applied(partition, index).await;
                if partition == REGION_GROUP {
                    self.context.groups.note_configurations_known();
                }
                return Ok(());
            }
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    async fn ask_read_index(&self, leader: NodeId, partition: PartitionId) -> Option<RaftIndex> {
        let timeout = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
        let asked = self.ask_group(leader, partition, &GroupRequest::ReadIndex, timeout);
        // One that hangs is soon replaced, and would keep the read from asking the next one.
        match self.while_leading(partition, leader, asked).await? {
            Ok(GroupAnswer::ReadAt(index)) => Some(index),
            _ => None,
        }
    }

    /// How far any node of the region can have applied, by the word of this leader, confirmed by a lease or a majority; nothing
    /// where it does not lead. What it has told others to be agreed on they may have shown, though its own disk is slower.
    pub(super) async fn read_index(&self, partition: PartitionId) -> Result<RaftIndex, NoAnswer> {
        let is_serving = self.context.groups.decides(partition);
        let group = self.group(partition).filter(|_| is_serving);
        let group = group.ok_or_else(|| NoAnswer("this node does not lead the partition".to_owned()))?;
        let applied = self.context.partitions.read(partition, |view| view.raft_applied);
        let shown = applied.max(group.told_committed());
        if self.holds_lease(partition) {
            return Ok(shown);
        }
        group.read_index().await
    }

    pub(super) async fn answer_read_index(
        &self,
        from: NodeId,
        partition: PartitionId,
    ) -> Result<GroupAnswer, AnswerError> {
        if self.context.groups.leader(partition) != Some(self.own.node) {
            return Ok(GroupAnswer::NotLeader(self.context.groups.leader(partition)));
        }
        let Ok(index) = self.read_index(partition).await else {
            return Ok(GroupAnswer::NotLeader(None));
        };
        self.hurry(from, partition, index);
        Ok(GroupAnswer::ReadAt(index))
    }
}
