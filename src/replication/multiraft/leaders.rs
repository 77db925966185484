//! Publishes changes of leadership to the group table and to the partitions.

use std::sync::Arc;

use atoll_cluster::state::GroupView;
use atoll_core::model::consensus::{GroupId, LeaderEpoch, REGION_GROUP, Term};
use atoll_core::model::ids::{NodeId, PartitionId};
use parking_lot::Mutex;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::disk::DiskWatch;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::GroupState;
use crate::multiraft::running::RunningGroups;
use crate::partition::Leadership;
use crate::raft::{Group, RaftStatus};

/// Tracks the leader of each group, and starts and stops this node's service as a leader.
pub(super) struct Leaders {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) disk: Arc<DiskWatch>,
    /// Held while local leadership changes, so that partitions observe the changes in order and
    /// none from a stopped group. Taken before the consensus lock.
    pub(super) transition: Mutex<()>,
}

impl Leaders {
    /// Handles a change in a group's Raft status.
    pub(super) fn on_status_change(&self, raft: &Group, status: &RaftStatus) {
        let _transition = self.transition.lock();
        let group = raft.id();
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        let floor = state.floor.floor();
        let Some(group_state) = state.group_mut(group) else {
            return;
        };
        if group_state.members != status.members {
            self.consensus.members_changed.notify();
        }
        let has_changed = group_state.on_status_change(now, status, floor);
        let epoch = group_state.led_epoch();
        if group == REGION_GROUP {
            self.consensus.update_plan(&mut state, now);
        }
        drop(state);
        if has_changed {
            self.consensus.leadership_changed.notify();
            self.publish_spare_replicas();
            self.publish_leadership(group, epoch, status);
            let leadership = epoch.map(|epoch| Leadership {
                epoch,
                floor,
                group: raft.clone(),
            });
            self.partitions.set_leadership(group, leadership.as_ref());
        } else if let Some(leader) = status.leader.filter(|_| epoch.is_none()) {
            self.publish_leader(group, leader.leader.node, Term(leader.term));
        }
    }

    /// Takes a group out of service on this node. Idempotent.
    pub(super) fn on_group_stopped(&self, group: GroupId) {
        let _transition = self.transition.lock();
        if self.running.remove(group).is_none() {
            return;
        }
        let was_leader = self
            .consensus
            .lock()
            .group_mut(group)
            .is_some_and(GroupState::on_stopped);
        self.partitions
            .update_views(group, |view| *view = GroupView::default());
        self.consensus.lock().has_cleared_leaders = true;
        if was_leader {
            self.partitions.set_leadership(group, None);
        }
    }

    /// Publishes that this node has gained or lost leadership of a group.
    fn publish_leadership(&self, group: GroupId, epoch: Option<LeaderEpoch>, status: &RaftStatus) {
        let region = self.consensus.region;
        let leader = match epoch {
            Some(epoch) => {
                tracing::debug!(%region, %group, term = epoch.term, "this node leads the Raft group");
                self.partitions.counts().elections_won.increment();
                Some(epoch)
            }
            None => {
                tracing::debug!(%region, %group, term = status.term, "this node no longer leads the Raft group");
                status
                    .leader
                    .filter(|leader| leader.leader != self.consensus.local_id)
            }
        };
        self.partitions.update_views(group, |view| {
            *view = GroupView {
                leader: leader.map(|leader| (leader.leader.node, Term(leader.term))),
                ..GroupView::default()
            };
        });
    }

    /// Publishes another node as the leader, as reported by a heartbeat or by openraft. `group` may
    /// belong to another split level.
    pub(super) fn publish_leader(&self, group: GroupId, leader: NodeId, term: Term) {
        if leader == self.consensus.local_node() {
            return;
        }
        let local = self.consensus.local_node();
        let is_isolated = self.disk.is_stalled() || self.partitions.layout().group_of(group.first) != group;
        self.partitions.update_views(group, |view| {
            let should_update = view.leader.is_none_or(|(known, since)| {
                if known == local {
                    // Only openraft may end local leadership: a term can have two successive
                    // leaders, and a heartbeat from the first would permanently stop the second
                    // from serving. The exceptions are a stalled disk and a leader at another split
                    // level, because openraft then reports nothing.
                    is_isolated && since < term
                } else {
                    // Ignore a deposed leader from an earlier term.
                    since <= term
                }
            });
            if should_update {
                view.leader = Some((leader, term));
                view.is_serving = false;
            }
        });
    }

    /// Marks each local replica as spare if it is neither assigned to this node nor led by it.
    /// Reads of a spare replica are routed to other nodes. Such a replica can silently become
    /// stale, because a node is not notified when it is removed from a group.
    pub(super) fn publish_spare_replicas(&self) {
        let mut state = self.consensus.lock();
        // The membership is not known yet.
        if state.plan.members().is_empty() {
            return;
        }
        let unplanned = state.unplanned();
        for group in state.groups_mut() {
            let is_spare = group.id() != REGION_GROUP && unplanned.contains(&group.id());
            if group.is_spare != is_spare {
                group.is_spare = is_spare;
                self.partitions.set_spare(group.id(), is_spare);
            }
        }
    }

    /// Stops accepting new requests as the leader. Returns the epoch, or `None` if this node is not
    /// the leader or is already transferring.
    pub(super) fn start_transfer(&self, group: GroupId) -> Option<LeaderEpoch> {
        let _transition = self.transition.lock();
        let epoch = self.consensus.lock().group_mut(group)?.start_transfer()?;
        self.partitions
            .update_views(group, |view| *view = GroupView::default());
        self.partitions.set_leadership(group, None);
        Some(epoch)
    }

    /// Resumes serving if this node is still the leader in `epoch`.
    pub(super) fn resume(&self, group: GroupId, epoch: LeaderEpoch) {
        let _transition = self.transition.lock();
        // Use the current instance, because the group may have restarted within the epoch.
        let Some(raft) = self.running.get(group) else {
            return;
        };
        let floor = {
            let mut state = self.consensus.lock();
            let floor = state.floor.floor();
            let leading = state.group_mut(group).and_then(|group| group.leading.as_mut());
            let Some(leading) = leading.filter(|leading| leading.epoch == epoch) else {
                return;
            };
            leading.is_transferring = false;
            leading.is_yielding = false;
            floor
        };
        self.partitions.update_views(group, |view| {
            view.leader = Some((self.consensus.local_node(), Term(epoch.term)));
        });
        let leadership = Leadership {
            epoch,
            floor,
            group: raft,
        };
        self.partitions.set_leadership(group, Some(&leadership));
    }

    /// Notifies each restarted partition actor if this node is still the partition's leader.
    pub(super) fn resume_restarted_partitions(&self) {
        for partition in self.partitions.groups.take_restarted() {
            let _transition = self.transition.lock();
            if let Some(leadership) = self.leadership(partition) {
                self.partitions
                    .set_leadership(GroupId::single(partition), Some(&leadership));
            }
        }
    }

    fn leadership(&self, partition: PartitionId) -> Option<Leadership> {
        let group = self.running.of(partition)?;
        let state = self.consensus.lock();
        let epoch = state
            .group(group.id())
            .filter(|group| group.is_active_leader())?
            .led_epoch()?;
        let floor = state.floor.floor();
        Some(Leadership { epoch, floor, group })
    }
}
