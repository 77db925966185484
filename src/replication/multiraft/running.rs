//! The Raft groups that are currently running on this node.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::consensus::GroupId;
use atoll_core::model::ids::PartitionId;
use parking_lot::RwLock;

use crate::raft::Group;

/// The running groups, keyed by their last partition. A [`Group`] refers back to this table through
/// its transport, so the table must be cleared at shutdown.
#[derive(Default)]
pub(super) struct RunningGroups(RwLock<BTreeMap<PartitionId, Group>>);

impl RunningGroups {
    /// Returns the local member of a group, if exactly that group is running.
    pub(super) fn get(&self, group: GroupId) -> Option<Group> {
        self.of(group.last).filter(|raft| raft.id() == group)
    }

    /// Returns the local member of the group that replicates `partition`, if it is running.
    pub(super) fn of(&self, partition: PartitionId) -> Option<Group> {
        let groups = self.0.read();
        let (_, raft) = groups.range(partition..).next()?;
        raft.id().contains(partition).then(|| raft.clone())
    }

    /// Returns the local members of those `groups` that are running.
    pub(super) fn get_each(&self, groups: &BTreeSet<GroupId>) -> Vec<Group> {
        groups.iter().filter_map(|group| self.get(*group)).collect()
    }

    pub(super) fn all(&self) -> Vec<Group> {
        self.0.read().values().cloned().collect()
    }

    pub(super) fn insert(&self, raft: &Group) {
        self.0.write().insert(raft.id().last, raft.clone());
    }

    pub(super) fn remove(&self, group: GroupId) -> Option<Group> {
        let mut groups = self.0.write();
        groups.get(&group.last).filter(|raft| raft.id() == group)?;
        groups.remove(&group.last)
    }
}
