//! Replicas assigned to this node, and quorum reachability per partition.

use std::collections::BTreeSet;

use super::{MultiRaft, State};
use crate::model::consensus::{MemberId, Plan, REGION_GROUP, Voters};
use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::partition_set::PartitionSet;

/// Returns the partitions that the plan assigns to a member.
pub(super) fn planned_replicas(plan: &Plan, local_id: MemberId, partitions: PartitionCount) -> PartitionSet {
    let partitions = partitions.ids();
    partitions
        .filter(|partition| plan.replicas(*partition).contains(&local_id))
        .collect()
}

impl State {
    /// Returns whether a quorum of the group's voters is reachable. Uses the planned voters if this
    /// node is not in the group.
    pub(super) fn has_reachable_quorum(
        &self,
        local_id: MemberId,
        partition: PartitionId,
        suspected: &BTreeSet<MemberId>,
    ) -> bool {
        let group = &self.groups[usize::from(partition.0)];
        let planned = self.plan.order(partition);
        let is_reachable = |member: MemberId| !suspected.contains(&member);
        if group.members.nodes.contains_key(&local_id) || planned.is_empty() {
            return group.voters.reached_by_majority(is_reachable);
        }
        Voters::new(planned.iter().copied().collect()).reached_by_majority(is_reachable)
    }

    /// Returns the partitions that are not assigned to this node, excluding those it leads or is
    /// already leaving.
    pub(in crate::region) fn unplanned(&self) -> PartitionSet {
        let groups = self.groups.iter().filter(|group| {
            let partition = group.members.partition;
            group.leading.is_none() && !group.is_leaving && !self.local_replicas.contains(partition)
        });
        groups.map(|group| group.members.partition).collect()
    }
}

impl MultiRaft {
    /// Marks each local replica as spare if it is neither assigned to this node nor led by it.
    /// Reads of a spare replica are routed to other nodes. Such a replica can silently become
    /// stale, because a node is not notified when it is removed from a group.
    pub(in crate::region) fn publish_spare_replicas(&self) {
        let mut state = self.lock();
        let State {
            plan,
            local_replicas,
            groups,
            ..
        } = &mut *state;
        // The membership is not known yet.
        if plan.members().is_empty() {
            return;
        }
        for group in groups {
            let partition = group.members.partition;
            let is_spare =
                partition != REGION_GROUP && group.leading.is_none() && !local_replicas.contains(partition);
            if std::mem::replace(&mut group.is_spare, is_spare) != is_spare {
                self.context.groups.set_unassigned(partition, is_spare);
                self.context
                    .partitions
                    .publish_residency(partition, &self.context.groups);
            }
        }
    }
}
