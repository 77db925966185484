//! Successor selection and local state transitions for leadership transfers.

use super::{GroupState, MultiRaft};
use crate::model::consensus::{Epoch, MemberId};
use crate::model::ids::PartitionId;
use crate::model::raft::Term;
use crate::model::tick::Tick;
use crate::partition::{Leadership, PartitionMessage};
use crate::raft::Group;
use crate::topology::group_table::GroupView;

/// Minimum time that this node must have been running, and leading a group, before it transfers the
/// group to its preferred leader.
const STABLE_MS: u64 = 3_000;
/// Maximum number of concurrent rebalancing transfers. Each blocks the group's writes for about
/// half a second.
const CONCURRENT_TRANSFERS_MAX: usize = 4;

impl MultiRaft {
    /// Returns up to `CONCURRENT_TRANSFERS_MAX` groups whose leadership should be transferred, each
    /// with its successor. The successor is a preferred member that has come back online or can
    /// reach more nodes than this node.
    pub(in crate::region) fn rebalancing_transfers(&self) -> Vec<(Group, MemberId)> {
        let now = self.now();
        let is_stable = |since: Tick| now.millis_since(since) >= STABLE_MS;
        if !is_stable(self.started) {
            return Vec::new();
        }
        let state = self.lock();
        // Leadership would flap on a node whose disk is full or stalled.
        let unhealthy = self.unhealthy_members(&state, now);
        let is_busy = |group: &GroupState| {
            group
                .leading
                .as_ref()
                .is_some_and(|leading| leading.is_transferring)
        };
        if state.groups.iter().any(is_busy) {
            return Vec::new();
        }
        let led = (0..).map(PartitionId).zip(&state.groups);
        let led = led.filter(|(_, group)| {
            let leading = group.leading.as_ref();
            leading.is_some_and(|leading| !leading.has_yielded && is_stable(leading.since))
        });
        let next = |partition: PartitionId, group: &GroupState| {
            let order = state.plan.order(partition);
            let next = state.liveness.successor(now, order, &unhealthy);
            next.filter(|next| group.members.voters.contains(*next))
        };
        let wanted: Vec<(PartitionId, MemberId)> = led
            .filter(|(_, group)| !group.change.is_in_flight)
            .filter_map(|(partition, group)| Some((partition, next(partition, group)?)))
            .collect();
        drop(state);
        wanted
            .into_iter()
            .filter_map(|(partition, next)| Some((self.group(partition)?, next)))
            .filter(|(group, next)| group.is_caught_up(*next))
            .take(CONCURRENT_TRANSFERS_MAX)
            .collect()
    }

    /// Returns the groups to transfer before shutdown, each with its successor.
    pub(in crate::region) fn shutdown_transfers(&self) -> Vec<(Group, MemberId)> {
        let now = self.now();
        let state = self.lock();
        let unhealthy = self.unhealthy_members(&state, now);
        let led = (0..).map(PartitionId).zip(&state.groups);
        let led: Vec<(PartitionId, Vec<MemberId>)> = led
            .filter(|(_, group)| group.leading.is_some())
            .map(|(partition, group)| (partition, group.order(&state.plan)))
            .collect();
        drop(state);
        led.into_iter()
            .filter_map(|(partition, order)| {
                let group = self.group(partition)?;
                let mut order = order.into_iter();
                let next = order.find(|next| {
                    *next != self.local_id && !unhealthy.contains(next) && group.is_caught_up(*next)
                })?;
                Some((group, next))
            })
            .collect()
    }

    /// Stops accepting new requests as the leader. Returns the epoch, or `None` if this node is not
    /// the leader or is already transferring.
    pub(in crate::region) fn start_transfer(&self, partition: PartitionId) -> Option<Epoch> {
        let epoch = {
            let mut state = self.lock();
            let leading = state.groups[usize::from(partition.0)].leading.as_mut()?;
            if std::mem::replace(&mut leading.is_transferring, true) {
                return None;
            }
            leading.has_yielded = true;
            leading.epoch
        };
        self.context
            .groups
            .update(partition, |view| *view = GroupView::default());
        self.partitions[usize::from(partition.0)].send(PartitionMessage::LeadershipChanged(None));
        Some(epoch)
    }

    /// Releases the lease granted to the leader of `epoch`. On that leader, also stops lease
    /// renewals.
    pub(in crate::region) fn release_lease(&self, partition: PartitionId, epoch: Epoch) {
        let now = self.now();
        let mut state = self.lock();
        let group = &mut state.groups[usize::from(partition.0)];
        if let Some(leading) = group.leading.as_mut().filter(|leading| leading.epoch == epoch) {
            leading.is_yielding = true;
            leading.local_grant_at = None;
        }
        // The successor campaigns immediately, so the other members delay their campaigns.
        group.candidacy.on_leader_elected();
        group.candidacy.on_voted(now);
        state.promises.release(partition, epoch);
    }

    /// Resumes serving if this node is still the leader in `epoch`.
    pub(in crate::region) fn resume(&self, group: &Group, epoch: Epoch) {
        let partition = group.partition();
        let floor = {
            let mut state = self.lock();
            let floor = state.floor.floor();
            let group_state = &mut state.groups[usize::from(partition.0)];
            let Some(leading) = group_state
                .leading
                .as_mut()
                .filter(|leading| leading.epoch == epoch)
            else {
                return;
            };
            (leading.is_transferring, leading.is_yielding) = (false, false);
            floor
        };
        self.context.groups.update(partition, |view| {
            view.leader = Some((self.local_id.node, Term(epoch.term)));
        });
        let leadership = Leadership {
            epoch,
            floor,
            group: group.clone(),
        };
        self.partitions[usize::from(partition.0)].send(PartitionMessage::LeadershipChanged(Some(leadership)));
    }

    /// Returns the current epoch if this node leads the partition and accepts writes. Such a leader
    /// has applied every entry that was committed before it started serving.
    pub(in crate::region) fn serving_epoch(&self, partition: PartitionId) -> Option<Epoch> {
        let epoch = {
            let state = self.lock();
            let leading = state.groups.get(usize::from(partition.0))?.leading.as_ref()?;
            leading.epoch
        };
        let view = self.context.groups.view(partition);
        let is_serving = view.is_serving && view.leader == Some((self.local_id.node, Term(epoch.term)));
        is_serving.then_some(epoch)
    }

    /// Returns whether this node still leads the group in `epoch`.
    pub(in crate::region) fn leads_in(&self, partition: PartitionId, epoch: Epoch) -> bool {
        let state = self.lock();
        let leading = state.groups[usize::from(partition.0)].leading.as_ref();
        leading.is_some_and(|leading| leading.epoch == epoch)
    }
}
