//! The path from a Raft group to the partitions that it replicates. Each group replicates the one
//! partition that has the same ID.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::catalog::quotas::Quotas;
use crate::model::ids::{Incarnation, NodeId, PartitionId, RegionId};
use crate::model::partition_set::PartitionSet;
use crate::partition::{Leadership, PartitionHandle, PartitionMessage};
use crate::ports::store::{Family, Store};
use crate::telemetry::counts::GroupCounts;
use crate::topology::group_table::{GroupTable, GroupView};
use crate::topology::partition_table::PartitionTable;
use crate::wire::keys::raft;

/// Delay before repeating a request to a partition that is restarting.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Reads and updates partition state by group.
pub(super) struct GroupPartitions {
    pub(super) handles: Arc<[PartitionHandle]>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) quotas: Arc<Quotas>,
    pub(super) store: Arc<dyn Store>,
}

impl GroupPartitions {
    pub(super) fn handle(&self, group: PartitionId) -> &PartitionHandle {
        &self.handles[usize::from(group.0)]
    }

    pub(super) fn counts(&self) -> &GroupCounts {
        &self.groups.counts
    }

    /// Returns the last known leader of the group.
    pub(super) fn leader(&self, group: PartitionId) -> Option<NodeId> {
        self.groups.leader(group)
    }

    /// Returns whether this node leads the group and has applied an entry from its own term.
    pub(super) fn is_serving(&self, group: PartitionId) -> bool {
        self.groups.leads_group(group)
    }

    /// Like [`Self::is_serving`], but also requires a valid lease. Takes the consensus lock.
    pub(super) fn is_serving_by_lease(&self, group: PartitionId) -> bool {
        self.groups.leads_group_by_lease(group)
    }

    pub(super) fn update_views(&self, group: PartitionId, change: impl Fn(&mut GroupView)) {
        self.groups.update(group, change);
    }

    /// Notifies the partition that this node has gained or lost leadership.
    pub(super) fn set_leadership(&self, group: PartitionId, leadership: Option<Leadership>) {
        self.handle(group)
            .send(PartitionMessage::LeadershipChanged(leadership));
    }

    /// Sets whether reads must be routed to other nodes because the replica may be stale.
    pub(super) fn set_spare(&self, group: PartitionId, is_spare: bool) {
        self.groups.set_unassigned(group, is_spare);
        self.table.publish_residency(group, &self.groups);
    }

    /// Returns whether the partition's actor has restarted since the last call.
    pub(super) fn take_restarted(&self, group: PartitionId) -> bool {
        let has_restarted = self.groups.view(group).has_restarted;
        if has_restarted {
            self.groups.update(group, |view| view.has_restarted = false);
        }
        has_restarted
    }

    /// Returns the groups that have merged another region's rows since the last call.
    pub(super) fn take_merged(&self) -> PartitionSet {
        self.groups.take_merged()
    }

    /// Returns the size of the group's data in bytes.
    pub(super) fn footprint(&self, group: PartitionId) -> u64 {
        self.quotas.usage.footprint(group)
    }

    /// Returns the latest incarnation of `region` that has written to the group's data.
    pub(super) fn last_incarnation(&self, group: PartitionId, region: RegionId) -> Option<Incarnation> {
        self.table
            .read(group, |view| view.vector.last_incarnation(region))
    }

    /// Returns whether this node has a complete or partial replica.
    pub(super) fn has_data(&self, group: PartitionId) -> bool {
        let applied = self.store.get(Family::Raft, &raft::applied(group));
        self.groups.has_replica(group) || applied.is_ok_and(|applied| applied.is_some())
    }

    /// Stops reads and writes of the replica, so that it can be dropped. Idempotent.
    pub(super) async fn leave(&self, group: PartitionId) {
        self.groups.set_dropping(group, true);
        // Wake requests waiting on this replica so that they retry on another node.
        self.table.publish_residency(group, &self.groups);
        let handle = self.handle(group);
        // A permanently failed actor has also stopped writing.
        while !handle.leave().await && !handle.is_abandoned() {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Resumes from the stored state after [`Self::leave`].
    pub(super) async fn resume(&self, group: PartitionId, was_dropped: bool) {
        let handle = self.handle(group);
        while !handle.resume().await && !handle.is_abandoned() {
            sleep(RETRY_DELAY).await;
        }
        if was_dropped {
            self.groups.set_held(group, false);
        }
        self.groups.set_dropping(group, false);
        self.table.publish_residency(group, &self.groups);
    }
}
