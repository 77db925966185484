//! The path from a Raft group to the partitions that it replicates.

use std::sync::Arc;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::state::{GroupTable, GroupView, PartitionTable};
use atoll_core::format::keys::{raft, staging};
use atoll_core::model::consensus::{GroupId, Layout};
use atoll_core::model::ids::{Incarnation, NodeId, RegionId};
use atoll_runtime::env::store::{Family, Store};
use atoll_runtime::telemetry::GroupCounts;
use atoll_runtime::wait::RetryPolicy;
use futures_util::future::join_all;

use crate::partition::{Leadership, PartitionHandle, PartitionMessage};

/// The state of a replica after its group was stopped for a drop or a rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaOutcome {
    Kept,
    Dropped,
}

/// Reads and updates partition state by group.
pub(super) struct GroupPartitions {
    pub(super) handles: Arc<[PartitionHandle]>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) store: Arc<dyn Store>,
}

impl GroupPartitions {
    pub(super) fn handles(&self, group: GroupId) -> &[PartitionHandle] {
        &self.handles[usize::from(group.first.0)..=usize::from(group.last.0)]
    }

    pub(super) fn layout(&self) -> Layout {
        self.groups.layout()
    }

    pub(super) fn counts(&self) -> &GroupCounts {
        &self.groups.counts
    }

    /// Returns the last known leader of the group.
    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.leader(group.first)
    }

    /// Returns whether this node leads the group and has committed an entry from its own term. One
    /// serving partition proves both.
    pub(super) fn is_serving(&self, group: GroupId) -> bool {
        group
            .partitions()
            .any(|partition| self.groups.leads_group(partition))
    }

    /// Returns whether a partition of the group has stopped.
    pub(super) fn has_stopped_partition(&self, group: GroupId) -> bool {
        group
            .partitions()
            .any(|partition| self.table.read(partition, |view| view.stopped.is_some()))
    }

    pub(super) fn update_views(&self, group: GroupId, change: impl Fn(&mut GroupView)) {
        self.groups.update_all(group, change);
    }

    /// Notifies the partitions that this node has gained or lost leadership.
    pub(super) fn set_leadership(&self, group: GroupId, leadership: Option<&Leadership>) {
        for handle in self.handles(group) {
            handle.send(PartitionMessage::LeadershipChanged(leadership.cloned()));
        }
    }

    /// Sets whether reads must be routed to other nodes because the replica may be stale.
    pub(super) fn set_spare(&self, group: GroupId, is_spare: bool) {
        for partition in group.partitions() {
            self.groups.set_unassigned(partition, is_spare);
            self.table.publish_residency(partition, &self.groups);
        }
    }

    /// Returns the size of the group's data in bytes.
    pub(super) fn footprint(&self, group: GroupId) -> u64 {
        group
            .partitions()
            .map(|partition| self.quotas.usage.footprint(partition))
            .sum()
    }

    /// Returns the latest incarnation of `region` that has written to the group's data.
    pub(super) fn last_incarnation(&self, group: GroupId, region: RegionId) -> Option<Incarnation> {
        let last = |partition| {
            self.table
                .read(partition, |view| view.vector.last_incarnation(region))
        };
        group.partitions().filter_map(last).max()
    }

    /// Returns whether this node has a complete or partial replica.
    pub(super) fn has_data(&self, group: GroupId) -> bool {
        group.partitions().any(|partition| {
            let applied = self.store.get(Family::Raft, &raft::applied(partition));
            let staged = self.store.get(Family::Staging, &staging::progress(partition));
            self.groups.has_replica(partition)
                || matches!(applied, Ok(Some(_)))
                || matches!(staged, Ok(Some(_)))
        })
    }

    /// Stops reads and writes of the replica, so that it can be dropped. Idempotent.
    pub(super) async fn leave(&self, group: GroupId) {
        join_all(self.handles(group).iter().map(|handle| async move {
            self.groups.start_dropping(handle.partition());
            // Wake requests waiting on this replica so that they retry on another node.
            self.table.publish_residency(handle.partition(), &self.groups);
            let mut retrier = RetryPolicy::ADMIN.start();
            // A suspended actor has also stopped writing.
            while !handle.leave().await && !handle.is_suspended() {
                retrier.pause().await;
            }
        }))
        .await;
    }

    /// Resumes from the stored state after [`Self::leave`].
    pub(super) async fn resume(&self, group: GroupId, outcome: ReplicaOutcome) {
        join_all(self.handles(group).iter().map(|handle| async move {
            let mut retrier = RetryPolicy::ADMIN.start();
            while !handle.resume().await && !handle.is_suspended() {
                retrier.pause().await;
            }
            let partition = handle.partition();
            if outcome == ReplicaOutcome::Dropped {
                self.groups.mark_incomplete(partition);
            }
            self.groups.stop_dropping(partition);
            self.table.publish_residency(partition, &self.groups);
        }))
        .await;
    }
}
