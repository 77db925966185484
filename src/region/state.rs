//! A node's election, lease and membership state across all Raft groups. Performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::health::monitor::HealthMonitor;
use crate::model::consensus::{ClosedTimestampFloor, Epoch, Liveness, MemberId, Plan, VoterLeases, Voters};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionCount, PartitionId};
use crate::model::partition_set::PartitionSet;
use crate::model::tick::Tick;
use crate::region::group_state::GroupState;

/// The state that [`Consensus`](super::consensus::Consensus) guards.
pub(super) struct State {
    local_id: MemberId,
    pub(super) plan: Arc<Plan>,
    /// Groups that the plan assigns to this node.
    local_replicas: PartitionSet,
    pub(super) promises: VoterLeases,
    pub(super) floor: ClosedTimestampFloor,
    pub(super) liveness: Liveness,
    groups: Vec<GroupState>,
}

impl State {
    pub(super) fn new(now: Tick, local_id: MemberId, count: PartitionCount, plan: Plan, floor: Hlc) -> Self {
        let groups: Vec<_> = count
            .ids()
            .map(|group| GroupState::new(group, local_id))
            .collect();
        Self {
            local_id,
            local_replicas: planned_replicas(&plan, local_id, &groups),
            promises: VoterLeases::new(now),
            floor: ClosedTimestampFloor::new(floor),
            liveness: Liveness::new(local_id, plan.members().keys().copied(), now),
            plan: Arc::new(plan),
            groups,
        }
    }

    /// Replaces the placement plan and the set of monitored peers.
    pub(super) fn set_plan(&mut self, now: Tick, plan: Plan) {
        self.liveness.set_peers(plan.members().keys().copied(), now);
        self.local_replicas = planned_replicas(&plan, self.local_id, &self.groups);
        self.plan = Arc::new(plan);
    }

    /// Returns the state of a group that may not exist, such as a group named by a peer.
    pub(super) fn find_group(&self, group: PartitionId) -> Option<&GroupState> {
        self.groups.get(usize::from(group.0))
    }

    pub(super) fn group(&self, group: PartitionId) -> &GroupState {
        &self.groups[usize::from(group.0)]
    }

    pub(super) fn group_mut(&mut self, group: PartitionId) -> &mut GroupState {
        &mut self.groups[usize::from(group.0)]
    }

    pub(super) fn groups(&self) -> std::slice::Iter<'_, GroupState> {
        self.groups.iter()
    }

    pub(super) fn groups_mut(&mut self) -> std::slice::IterMut<'_, GroupState> {
        self.groups.iter_mut()
    }

    /// Returns the member ID of `node`, if it belongs to the region.
    pub(super) fn member(&self, node: NodeId) -> Option<MemberId> {
        let members = self.plan.members().keys();
        members.copied().find(|member| member.node == node)
    }

    /// Returns the members that should not lead because they are unreachable or recently reported
    /// being unhealthy.
    pub(super) fn unhealthy_members(&self, now: Tick, health: &HealthMonitor) -> BTreeSet<MemberId> {
        let mut unhealthy = self.liveness.suspected(now);
        let members = self.plan.members().keys().copied();
        unhealthy.extend(members.filter(|member| health.is_unhealthy(&member.node, now)));
        unhealthy
    }

    /// Returns whether a quorum of the group's voters is reachable. Uses the planned voters if this
    /// node is not in the group.
    pub(super) fn has_reachable_quorum(&self, group: PartitionId, suspected: &BTreeSet<MemberId>) -> bool {
        let group_state = self.group(group);
        let planned = self.plan.order(group);
        let is_reachable = |member: MemberId| !suspected.contains(&member);
        if group_state.members.nodes.contains_key(&self.local_id) || planned.is_empty() {
            return group_state.voters.reached_by_majority(is_reachable);
        }
        Voters::new(planned.iter().copied().collect()).reached_by_majority(is_reachable)
    }

    /// Returns the groups that are neither assigned to this node nor led by it.
    pub(super) fn unplanned(&self) -> PartitionSet {
        let followed = self.groups().filter(|group| group.leading.is_none());
        let followed: PartitionSet = followed.map(GroupState::id).collect();
        followed.difference(&self.local_replicas)
    }

    /// Releases the lease granted to the leader of `epoch`. On that leader, also stops lease
    /// renewals.
    pub(super) fn release_lease(&mut self, now: Tick, group: PartitionId, epoch: Epoch) {
        let group_state = self.group_mut(group);
        if let Some(leading) = group_state
            .leading
            .as_mut()
            .filter(|leading| leading.epoch == epoch)
        {
            leading.is_yielding = true;
            leading.local_grant_at = None;
        }
        // The successor campaigns immediately, so the other members delay their campaigns.
        group_state.candidacy.on_leader_elected();
        group_state.candidacy.on_voted(now);
        self.promises.release(group, epoch);
    }

    /// Returns the groups in which this node should campaign now, and reserves its vote in each.
    pub(super) fn reserve_campaigns(&mut self, now: Tick, is_disk_unreliable: bool) -> Vec<PartitionId> {
        let (local_id, suspected) = (self.local_id, self.liveness.suspected(now));
        let mut due = Vec::new();
        for group in &mut self.groups {
            if group.leading.is_some() || !self.liveness.is_leaderless(now, group.id(), &group.voters) {
                group.on_leader_known();
                continue;
            }
            // Learners and nodes without the group's membership do not campaign.
            if !group.members.nodes.contains_key(&local_id) || !group.recovery.is_finished {
                continue;
            }
            let mut order = group.order(&self.plan);
            // A node with an unreliable disk campaigns last, since it would give up leadership
            // again.
            order.sort_by_key(|member| is_disk_unreliable && *member == local_id);
            let candidate = Epoch {
                term: group.term + 1,
                leader: local_id,
            };
            let is_suspected = |member: MemberId| suspected.contains(&member);
            if group.candidacy.is_due(now, local_id, &order, is_suspected)
                && self.promises.try_start_vote(now, group.id(), candidate)
            {
                due.push(group.id());
            }
        }
        due
    }
}

/// Returns the groups that the plan assigns to `member`.
fn planned_replicas(plan: &Plan, member: MemberId, groups: &[GroupState]) -> PartitionSet {
    let ids = groups.iter().map(GroupState::id);
    ids.filter(|id| plan.replicas(*id).contains(&member)).collect()
}
