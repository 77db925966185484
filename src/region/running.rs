//! The Raft groups that are currently running on this node.

use parking_lot::RwLock;

use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::partition_set::PartitionSet;
use crate::raft::Group;

/// One slot per group. A [`Group`] refers back to this table through its transport, so the slots
/// must be cleared at shutdown.
pub(super) struct RunningGroups(Vec<RwLock<Option<Group>>>);

impl RunningGroups {
    pub(super) fn new(count: PartitionCount) -> Self {
        Self(count.ids().map(|_| RwLock::new(None)).collect())
    }

    /// Returns the IDs of all groups, including groups that are not running.
    pub(super) fn ids(&self) -> PartitionSet {
        (0..).map(PartitionId).take(self.0.len()).collect()
    }

    /// Returns the local member of a group, if it is running.
    pub(super) fn get(&self, group: PartitionId) -> Option<Group> {
        self.0.get(usize::from(group.0))?.read().clone()
    }

    /// Returns the local members of those `groups` that are running.
    pub(super) fn select(&self, groups: PartitionSet) -> Vec<Group> {
        groups.iter().filter_map(|group| self.get(group)).collect()
    }

    pub(super) fn all(&self) -> Vec<Group> {
        self.select(self.ids())
    }

    pub(super) fn insert(&self, raft: &Group) {
        *self.0[usize::from(raft.partition().0)].write() = Some(raft.clone());
    }

    pub(super) fn remove(&self, group: PartitionId) -> Option<Group> {
        self.0[usize::from(group.0)].write().take()
    }
}
