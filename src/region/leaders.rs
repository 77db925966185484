//! Publishes changes of leadership to the group table and to the partitions.

use std::sync::Arc;

use crate::model::consensus::{Epoch, REGION_GROUP};
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::Term;
use crate::partition::Leadership;
use crate::raft::{Group, RaftStatus};
use crate::region::consensus::Consensus;
use crate::region::disk::DiskWatch;
use crate::region::group_partitions::GroupPartitions;
use crate::region::running::RunningGroups;
use crate::topology::group_table::GroupView;

/// Tracks the leader of each group, and starts and stops this node's service as a leader.
pub(super) struct Leaders {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) disk: Arc<DiskWatch>,
}

impl Leaders {
    /// Handles a change in a group's Raft status.
    pub(super) fn on_status_change(&self, raft: &Group, status: &RaftStatus) {
        let (group, now) = (raft.partition(), self.consensus.now());
        let mut state = self.consensus.lock();
        let floor = state.floor.floor();
        let has_changed = state.group_mut(group).on_status_change(now, status, floor);
        if group == REGION_GROUP {
            self.consensus.update_plan(&mut state, now);
        }
        let epoch = state.group(group).led_epoch();
        drop(state);
        if has_changed {
            self.publish_spare_replicas();
            self.publish_leadership(group, epoch, status);
            let leadership = epoch.map(|epoch| Leadership {
                epoch,
                floor,
                group: raft.clone(),
            });
            self.partitions.set_leadership(group, leadership);
        } else if let Some(leader) = status.leader.filter(|_| epoch.is_none()) {
            self.publish_leader(group, leader.leader.node, Term(leader.term));
        }
    }

    /// Takes a group out of service on this node. Idempotent.
    pub(super) fn on_group_stopped(&self, group: PartitionId) {
        if self.running.remove(group).is_none() {
            return;
        }
        let was_leader = self.consensus.lock().group_mut(group).on_stopped();
        self.partitions
            .update_views(group, |view| *view = GroupView::default());
        if was_leader {
            self.partitions.set_leadership(group, None);
        }
    }

    /// Publishes that this node has gained or lost leadership of a group.
    fn publish_leadership(&self, group: PartitionId, epoch: Option<Epoch>, status: &RaftStatus) {
        let region = self.consensus.region;
        let leader = match epoch {
            Some(epoch) => {
                tracing::debug!(%region, partition = %group, term = epoch.term, "this node leads the partition");
                self.partitions.counts().elections_won.increment();
                Some(epoch)
            }
            None => {
                tracing::debug!(%region, partition = %group, term = status.term, "this node no longer leads the partition");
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

    /// Publishes another node as the leader, as reported by a heartbeat or by openraft.
    pub(super) fn publish_leader(&self, group: PartitionId, leader: NodeId, term: Term) {
        if leader == self.consensus.local_id.node {
            return;
        }
        let (local, is_disk_stalled) = (self.consensus.local_id.node, self.disk.is_stalled());
        self.partitions.update_views(group, |view| {
            let should_update = view.leader.is_none_or(|(known, since)| {
                if known == local {
                    // Only openraft may end local leadership: a term can have two successive
                    // leaders, and a heartbeat from the first would permanently stop the second
                    // from serving. The exception is a stalled disk, during which openraft reports
                    // nothing.
                    is_disk_stalled && since < term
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
            let is_spare = group.id() != REGION_GROUP && unplanned.contains(group.id());
            if std::mem::replace(&mut group.is_spare, is_spare) != is_spare {
                self.partitions.set_spare(group.id(), is_spare);
            }
        }
    }

    /// Stops accepting new requests as the leader. Returns the epoch, or `None` if this node is not
    /// the leader or is already transferring.
    pub(super) fn start_transfer(&self, group: PartitionId) -> Option<Epoch> {
        let epoch = self.consensus.lock().group_mut(group).start_transfer()?;
        self.partitions
            .update_views(group, |view| *view = GroupView::default());
        self.partitions.set_leadership(group, None);
        Some(epoch)
    }

    /// Resumes serving if this node is still the leader in `epoch`.
    pub(super) fn resume(&self, group: PartitionId, epoch: Epoch) {
        // Use the current instance, because the group may have restarted within the epoch.
        let Some(raft) = self.running.get(group) else {
            return;
        };
        let floor = {
            let mut state = self.consensus.lock();
            let floor = state.floor.floor();
            let leading = state.group_mut(group).leading.as_mut();
            let Some(leading) = leading.filter(|leading| leading.epoch == epoch) else {
                return;
            };
            (leading.is_transferring, leading.is_yielding) = (false, false);
            floor
        };
        self.partitions.update_views(group, |view| {
            view.leader = Some((self.consensus.local_id.node, Term(epoch.term)));
        });
        let leadership = Leadership {
            epoch,
            floor,
            group: raft,
        };
        self.partitions.set_leadership(group, Some(leadership));
    }

    /// Notifies each restarted partition actor if this node is still the partition's leader.
    pub(super) fn resume_restarted_partitions(&self) {
        let groups = self.running.ids().iter();
        for group in groups.filter(|group| self.partitions.take_restarted(*group)) {
            let leading = {
                let state = self.consensus.lock();
                let group_state = state.group(group);
                group_state.led_epoch().filter(|_| group_state.is_active_leader())
            };
            if let Some(epoch) = leading {
                self.resume(group, epoch);
            }
        }
    }
}
