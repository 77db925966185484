//! Tracks the local replicas that have diverged or are being dropped or rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_core::format::raft::StoredVote;
use atoll_core::model::consensus::{GroupId, Layout, Rebuild};
use atoll_runtime::wait::ChangeNotifier;
use parking_lot::Mutex;

/// The state of a replica that has diverged from its leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Divergence {
    /// The leader whose log conflicts with this replica.
    pub(super) leader: StoredVote,
    /// Whether the replica may be dropped.
    pub(super) is_resolved: bool,
}

/// The progress of dropping or rebuilding one replica.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplicaTeardown {
    /// Whether this node is about to drop its replica.
    pub(super) is_leaving: bool,
    /// Whether the replica is dropped to free a full disk, although this node stays a member.
    pub(super) is_outdated: bool,
    /// Set while this node's replica conflicts with the leader's log.
    pub(super) divergence: Option<Divergence>,
    /// Raft vote of the leader that approved the drop. While set, the replica may be partially
    /// deleted, so the drop must finish before the group starts.
    approved_by: Option<StoredVote>,
    /// A rebuild after a lost quorum, which must finish before the group starts.
    pub(super) rebuild: Option<Arc<Rebuild>>,
    /// Whether this leader is collecting the agreement of diverged nodes to a rebuild.
    pub(super) is_preparing_rebuild: bool,
}

/// The [`ReplicaTeardown`] of each group. Outlives restarts of the groups.
#[derive(Debug)]
pub(super) struct ReplicaTeardowns {
    groups: Mutex<BTreeMap<GroupId, ReplicaTeardown>>,
    changed: ChangeNotifier,
}

impl ReplicaTeardowns {
    pub(super) fn new(layout: Layout) -> Self {
        let groups = layout.groups().map(|group| (group, ReplicaTeardown::default()));
        Self {
            groups: Mutex::new(groups.collect()),
            changed: ChangeNotifier::default(),
        }
    }

    /// Copies each teardown to the group's children, which then complete an interrupted drop.
    pub(super) fn split(&self, layout: Layout) {
        let mut all = self.groups.lock();
        for (parent, teardown) in std::mem::take(&mut *all) {
            all.extend(layout.children(parent).map(|child| (child, teardown.clone())));
        }
        self.changed.notify();
    }

    /// Changes the teardown of a group. Returns `None` if the group has been split.
    pub(super) fn update<T>(
        &self,
        group: GroupId,
        change: impl FnOnce(&mut ReplicaTeardown) -> T,
    ) -> Option<T> {
        let result = self.groups.lock().get_mut(&group).map(change);
        self.changed.notify();
        result
    }

    /// Returns the groups whose replicas are about to be dropped.
    pub(super) fn leaving(&self) -> BTreeSet<GroupId> {
        let all = self.groups.lock();
        let leaving = all.iter().filter(|(_, teardown)| teardown.is_leaving);
        leaving.map(|(group, _)| *group).collect()
    }

    /// Returns the pending rebuild of a group.
    pub(super) fn rebuild(&self, group: GroupId) -> Option<Arc<Rebuild>> {
        self.groups.lock().get(&group)?.rebuild.clone()
    }

    /// Returns whether a rebuild of a group is being prepared or is pending.
    pub(super) fn may_rebuild(&self, group: GroupId) -> bool {
        let all = self.groups.lock();
        all.get(&group)
            .is_some_and(|teardown| teardown.is_preparing_rebuild || teardown.rebuild.is_some())
    }

    /// Ends the preparation of all rebuilds, including the copies that a split has made.
    pub(super) fn end_preparations(&self) {
        for teardown in self.groups.lock().values_mut() {
            teardown.is_preparing_rebuild = false;
        }
    }

    /// Waits until the group has no pending rebuild.
    pub(super) async fn wait_until_rebuilt(&self, group: GroupId) {
        self.changed.wait_until(|| self.rebuild(group).is_none()).await;
    }

    /// Returns the diverged replicas that are not being dropped yet, each with its leader.
    pub(super) fn diverged(&self) -> Vec<(GroupId, StoredVote)> {
        let all = self.groups.lock();
        let staying = all.iter().filter(|(_, teardown)| !teardown.is_leaving);
        let diverged = staying.filter_map(|(group, teardown)| Some((*group, teardown.divergence?.leader)));
        diverged.collect()
    }

    /// Returns whether the replica of a group is among [`Self::diverged`].
    pub(super) fn is_diverged(&self, group: GroupId) -> bool {
        self.diverged().iter().any(|(diverged, _)| *diverged == group)
    }

    /// Returns whether the replica has diverged from `leader`, or is being dropped after a divergence.
    pub(super) fn awaits_replacement(&self, group: GroupId, leader: StoredVote) -> bool {
        let divergence = self
            .groups
            .lock()
            .get(&group)
            .and_then(|teardown| teardown.divergence);
        divergence.is_some_and(|known| known.is_resolved || known.leader == leader)
    }

    /// Records that the log of `leader` conflicts with the local replica.
    pub(super) fn on_diverged(&self, group: GroupId, leader: StoredVote) {
        self.update(group, |ReplicaTeardown { divergence, .. }| {
            if divergence.is_none_or(|known| known.leader != leader && !known.is_resolved) {
                *divergence = Some(Divergence {
                    leader,
                    is_resolved: false,
                });
            }
        });
    }

    /// Returns the vote of the leader that approved dropping the replica, or `None` if the replica
    /// must be kept. Awaits `request` unless the drop is already approved. An approval lasts until
    /// [`Self::finish`], so an interrupted drop is always completed.
    pub(super) async fn approval(
        &self,
        group: GroupId,
        request: impl Future<Output = Option<StoredVote>>,
    ) -> Option<StoredVote> {
        let mut leader = self.update(group, |teardown| {
            // A diverged replica is dropped although the node stays a member.
            let resolved = teardown.divergence.take().filter(|found| found.is_resolved);
            teardown.approved_by.or(resolved.map(|found| found.leader))
        })?;
        if leader.is_none() {
            leader = request.await;
        }
        self.update(group, |teardown| teardown.approved_by = leader);
        leader
    }

    /// Records that a drop has been completed or canceled.
    pub(super) fn finish(&self, group: GroupId) {
        self.update(group, |teardown| {
            teardown.is_leaving = false;
            teardown.approved_by = None;
            teardown.is_outdated = false;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use atoll_core::model::consensus::{SplitLevel, Term};
    use atoll_core::model::ids::{PartitionCount, PartitionId};
    use atoll_core::model::samples::member;

    use super::*;

    #[tokio::test]
    async fn interrupted_drop_stays_approved_until_it_finishes() {
        let layouts = [0, 1].map(|level| Layout::new(PartitionCount::new(64).unwrap(), SplitLevel(level)));
        let [group, child] = layouts.map(|layout| layout.group_of(PartitionId(1)));
        let leader = StoredVote {
            term: Term(2),
            leader: member("a").into(),
            is_committed: true,
        };
        for has_diverged in [false, true] {
            let teardowns = ReplicaTeardowns::new(layouts[0]);
            if has_diverged {
                teardowns.on_diverged(group, leader);
                assert!(teardowns.awaits_replacement(group, leader));
                teardowns.update(group, |found| {
                    found.divergence.as_mut().unwrap().is_resolved = true;
                });
            }
            let response = (!has_diverged).then_some(leader);
            assert_eq!(teardowns.approval(group, ready(response)).await, Some(leader));
            assert_eq!(teardowns.approval(group, ready(None)).await, Some(leader));
            teardowns.split(layouts[1]);
            teardowns.finish(group);
            assert_eq!(teardowns.approval(child, ready(None)).await, Some(leader));
            teardowns.finish(child);
            assert_eq!(teardowns.approval(child, ready(None)).await, None);
        }
    }
}
