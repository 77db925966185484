//! A node's election, lease and membership state across all Raft groups. Performs no I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_cluster::health::HealthMonitor;
use atoll_core::inject_bug;
use atoll_core::model::consensus::{
    ClosedTimestampFloor, GroupId, Layout, LeaderEpoch, Liveness, MemberId, MembershipPlan, NodeRole,
    REGION_GROUP, SplitLevel, VoterLeases, Voters, gossip_neighbors, heartbeat_pause_ms,
};
use atoll_core::model::ids::{Incarnation, NodeId, PartitionId};
use atoll_core::model::time::{Hlc, Tick};

use crate::multiraft::group_state::GroupState;

/// Time after a split during which a parent's leader still counts as the leader of the children. If
/// that leader has not split by then, the children elect other leaders.
const SPLIT_GRACE_MS: u64 = 3_000;

/// Number of nodes that receive heartbeats at the full rate regardless of the placement. These
/// links spread the latest issued timestamp through the whole region.
const GOSSIP_DEGREE: usize = 2;

/// The heartbeats that another node needs from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pace {
    /// Time to add to the heartbeat interval.
    pub(super) pause_ms: u64,
    pub(super) needs_acknowledgement: bool,
}

impl Pace {
    /// The pace that sustains a lease.
    pub(super) const FULL: Self = Self {
        pause_ms: 0,
        needs_acknowledgement: true,
    };
}

/// The state that [`Consensus`](super::consensus::Consensus) guards.
pub(super) struct State {
    local_id: MemberId,
    pub(super) plan: Arc<MembershipPlan>,
    /// The division of partitions into Raft groups that this node must reach. A split is pending
    /// while the layout of `plan` differs. Groups never merge, so the split level never decreases.
    pub(super) target: Layout,
    /// Time of the last split in this process.
    split_at: Option<Tick>,
    /// Groups that the plan assigns to this node.
    local_replicas: BTreeSet<GroupId>,
    gossip_neighbors: Vec<MemberId>,
    /// Whether a group has stopped since the last tick, which clears its published leader.
    pub(super) has_cleared_leaders: bool,
    pub(super) voter_leases: VoterLeases,
    pub(super) floor: ClosedTimestampFloor,
    pub(super) liveness: Liveness,
    /// The groups of the plan's layout, in ascending order.
    groups: Vec<GroupState>,
}

impl State {
    pub(super) fn new(now: Tick, local_id: MemberId, plan: MembershipPlan, floor: Hlc) -> Self {
        let layout = plan.layout();
        let groups: Vec<_> = layout
            .groups()
            .map(|group| GroupState::new(group, local_id))
            .collect();
        Self {
            local_id,
            local_replicas: planned_replicas(&plan, local_id, &groups),
            target: Layout::new(layout.partitions(), layout.level().max(required_level(&plan))),
            split_at: None,
            gossip_neighbors: neighbors(&plan, local_id),
            has_cleared_leaders: false,
            voter_leases: VoterLeases::new(now),
            floor: ClosedTimestampFloor::new(floor),
            liveness: Liveness::new(local_id, plan.members().keys().copied(), now),
            plan: Arc::new(plan),
            groups,
        }
    }

    /// Replaces the placement plan and the set of monitored peers.
    pub(super) fn set_plan(&mut self, now: Tick, plan: MembershipPlan) {
        self.liveness.set_peers(plan.members().keys().copied(), now);
        self.local_replicas = planned_replicas(&plan, self.local_id, &self.groups);
        self.gossip_neighbors = neighbors(&plan, self.local_id);
        self.plan = Arc::new(plan);
    }

    /// Returns whether the plan is based on a layout that is about to be replaced.
    pub(super) fn is_split_pending(&self) -> bool {
        self.target != self.plan.layout()
    }

    /// Returns whether a membership change or leadership transfer may start in `group`. The region
    /// group never splits, so a failing split does not block it.
    pub(super) fn may_reconfigure(&self, group: &GroupState) -> bool {
        !group.change.is_in_flight && (group.id() == REGION_GROUP || !self.is_split_pending())
    }

    /// Replaces each group with its children in the layout of `plan`. The groups that change must
    /// be stopped.
    pub(super) fn split(&mut self, now: Tick, plan: MembershipPlan) {
        for parent in std::mem::take(&mut self.groups) {
            let children: Vec<_> = plan.layout().children(parent.id()).collect();
            if children == [parent.id()] {
                self.groups.push(parent);
                continue;
            }
            self.liveness.split(parent.id(), &children);
            self.groups
                .extend(children.iter().map(|&child| parent.child(child)));
            inject_bug!(SplitForgetsLeases, continue);
            self.voter_leases.split(parent.id(), &children);
        }
        self.split_at = Some(now);
        // The grace period outlasts the leases, so it would hide their loss from the checkers.
        inject_bug!(SplitForgetsLeases, self.split_at = None);
        self.set_plan(now, plan);
    }

    /// Returns the local groups that need no election while a peer leads `claimed`, which may
    /// belong to another split level.
    pub(super) fn covered_by(&self, now: Tick, claimed: GroupId) -> impl Iterator<Item = GroupId> {
        let is_recent = self
            .split_at
            .is_some_and(|at| now.millis_since(at) < SPLIT_GRACE_MS);
        let start = self
            .groups
            .partition_point(|group| group.id().last < claimed.first);
        let overlapping = self.groups[start..]
            .iter()
            .map(GroupState::id)
            .take_while(move |local| local.first <= claimed.last);
        overlapping.filter(move |local| {
            (local.contains(claimed.first) && local.contains(claimed.last))
                || (is_recent && claimed.contains(local.first))
        })
    }

    /// Returns the state of a group, or `None` if the group is not in the current layout. Peers and
    /// tasks that outlive a split can refer to such groups.
    pub(super) fn group(&self, group: GroupId) -> Option<&GroupState> {
        let index = self.groups.binary_search_by_key(&group, GroupState::id).ok()?;
        Some(&self.groups[index])
    }

    pub(super) fn group_mut(&mut self, group: GroupId) -> Option<&mut GroupState> {
        let index = self.groups.binary_search_by_key(&group, GroupState::id).ok()?;
        Some(&mut self.groups[index])
    }

    /// Changes the state of a group if the group is in the current layout.
    pub(super) fn update(&mut self, group: GroupId, change: impl FnOnce(&mut GroupState)) {
        if let Some(group) = self.group_mut(group) {
            change(group);
        }
    }

    /// Returns the state of the group that replicates `partition`, which must exist.
    pub(super) fn group_of(&self, partition: PartitionId) -> &GroupState {
        &self.groups[self.groups.partition_point(|group| group.id().last < partition)]
    }

    /// Returns the planned voters of a partition in order of leadership preference.
    pub(super) fn planned_voters(&self, partition: PartitionId) -> &[MemberId] {
        self.plan.order(self.group_of(partition).id())
    }

    /// Returns whether the group is in the current layout and has finished recovery.
    pub(super) fn is_recovered(&self, group: GroupId) -> bool {
        self.group(group).is_some_and(|group| group.recovery.is_finished)
    }

    pub(super) fn groups(&self) -> std::slice::Iter<'_, GroupState> {
        self.groups.iter()
    }

    pub(super) fn groups_mut(&mut self) -> std::slice::IterMut<'_, GroupState> {
        self.groups.iter_mut()
    }

    /// Returns the member ID of `node`, if it belongs to the region.
    pub(super) fn member(&self, node: NodeId) -> Option<MemberId> {
        let lowest = MemberId {
            node,
            incarnation: Incarnation(0),
        };
        let (member, _) = self.plan.members().range(lowest..).next()?;
        (member.node == node).then_some(*member)
    }

    /// Returns the pace of the heartbeats to `node`. Leases and elections involve only the members
    /// of a group, so other nodes need fewer heartbeats.
    pub(super) fn pace(&self, node: NodeId) -> Pace {
        let Some(peer) = self.member(node) else {
            return Pace::FULL;
        };
        let mut is_close = self.gossip_neighbors.contains(&peer);
        for group in self.groups().filter(|group| group.has_membership()) {
            let takes_part = |member: MemberId| {
                // Every node is a learner of the region group.
                if group.id() == REGION_GROUP {
                    group.voters.contains(member) || self.plan.order(REGION_GROUP).contains(&member)
                } else {
                    group.members.nodes.contains_key(&member)
                }
            };
            if takes_part(peer) {
                if group.leading.is_some() {
                    return Pace::FULL;
                }
                is_close |= takes_part(self.local_id);
            }
        }
        Pace {
            pause_ms: if is_close {
                0
            } else {
                heartbeat_pause_ms(self.plan.members().len())
            },
            needs_acknowledgement: false,
        }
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
    pub(super) fn has_reachable_quorum(&self, group: &GroupState, suspected: &BTreeSet<MemberId>) -> bool {
        self.has_quorum_of(group, |member| !suspected.contains(&member))
    }

    /// Like [`Self::has_reachable_quorum`], with a predicate that is called only for the voters.
    pub(super) fn has_quorum_of(&self, group: &GroupState, is_reachable: impl Fn(MemberId) -> bool) -> bool {
        let planned = self.plan.order(group.id());
        if group.members.nodes.contains_key(&self.local_id) || planned.is_empty() {
            return group.voters.reached_by_majority(is_reachable);
        }
        Voters::new(planned.iter().copied().collect()).reached_by_majority(is_reachable)
    }

    /// Returns the groups that are neither assigned to this node nor led by it.
    pub(super) fn unplanned(&self) -> BTreeSet<GroupId> {
        let followed = self.groups().filter(|group| group.leading.is_none());
        followed
            .map(GroupState::id)
            .filter(|group| !self.local_replicas.contains(group))
            .collect()
    }

    /// Releases the lease granted to the leader of `epoch`. On that leader, also stops lease
    /// renewals.
    pub(super) fn release_lease(&mut self, now: Tick, group: GroupId, epoch: LeaderEpoch) {
        let Some(group_state) = self.group_mut(group) else {
            return;
        };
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
        self.voter_leases.release(group, epoch);
    }

    /// Returns the groups in which this node should campaign now, and reserves its vote in each.
    pub(super) fn reserve_campaigns(
        &mut self,
        now: Tick,
        is_disk_unreliable: bool,
        latency_ms: impl Fn() -> u64,
    ) -> Vec<GroupId> {
        let local_id = self.local_id;
        let suspected = self.liveness.suspected(now);
        let mut due = Vec::new();
        for group in &mut self.groups {
            // Most groups of a large region have no replica on this node.
            let is_blocked = group.recovery.blocked_since.is_some() || group.recovery.missing_since.is_some();
            if !group.has_membership() && !is_blocked {
                group.on_leader_known();
                continue;
            }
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
            let candidate = LeaderEpoch {
                term: group.term + 1,
                leader: local_id,
            };
            let is_suspected = |member: MemberId| suspected.contains(&member);
            group.candidacy.set_latency(latency_ms());
            if group.candidacy.is_due(now, local_id, &order, is_suspected)
                && self.voter_leases.try_start_vote(now, group.id(), candidate)
            {
                due.push(group.id());
            }
        }
        due
    }
}

/// Returns the groups that the plan assigns to `member`.
fn planned_replicas(plan: &MembershipPlan, member: MemberId, groups: &[GroupState]) -> BTreeSet<GroupId> {
    let ids = groups.iter().map(GroupState::id);
    ids.filter(|id| plan.replicas(*id).contains(&member)).collect()
}

fn neighbors(plan: &MembershipPlan, local_id: MemberId) -> Vec<MemberId> {
    let members: Vec<MemberId> = plan.members().keys().copied().collect();
    gossip_neighbors(&members, local_id, GOSSIP_DEGREE)
}

/// Returns the split level for the plan's members that are not leaving.
pub(super) fn required_level(plan: &MembershipPlan) -> SplitLevel {
    let staying = plan.members().values().filter(|role| **role != NodeRole::Leaving);
    SplitLevel::for_nodes(staying.count())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_core::model::consensus::{ReplicationFactor, VOTER_LEASE_MS};
    use atoll_core::model::ids::PartitionCount;
    use atoll_core::model::samples::member;

    use super::*;

    fn plan(level: u8) -> MembershipPlan {
        let layout = Layout::new(PartitionCount::new(64).unwrap(), SplitLevel(level));
        let members = ["a", "b", "c", "d"].map(|name| (member(name), NodeRole::Active));
        MembershipPlan::new(
            layout,
            ReplicationFactor::for_region(None, 3).unwrap(),
            members.into(),
            &BTreeMap::new(),
        )
    }

    /// Returns a state at level 0, one of its groups, and a child of that group.
    fn before_split() -> (State, GroupId, GroupId) {
        let [parent, child] = [0, 1].map(|level| plan(level).layout().group_of(PartitionId(1)));
        (
            State::new(Tick::default(), member("a"), plan(0), Hlc::ZERO),
            parent,
            child,
        )
    }

    #[test]
    fn child_inherits_lease_and_ignores_late_changes_to_parent() {
        let (mut state, parent, child) = before_split();
        let now = Tick::default().plus_millis(VOTER_LEASE_MS);
        let epoch = |term, name| LeaderEpoch {
            term,
            leader: member(name),
        };
        state.update(parent, |group| group.recovery.is_finished = true);
        state
            .voter_leases
            .acknowledge(now, member("b"), &[(parent, 2)].into());
        assert!(state.is_split_pending());
        let may_reconfigure = |group| state.may_reconfigure(state.group(group).unwrap());
        assert!(may_reconfigure(REGION_GROUP) && !may_reconfigure(parent));
        state.split(now, plan(1));
        state.release_lease(now, parent, epoch(2, "b"));
        state.update(parent, |group| group.recovery.is_finished = false);
        assert!(!state.is_split_pending() && state.is_recovered(child));
        assert!(!state.voter_leases.try_start_vote(now, child, epoch(3, "c")));
        assert!(
            state
                .voter_leases
                .try_start_vote(now.plus_millis(VOTER_LEASE_MS), child, epoch(3, "c"))
        );
    }

    #[test]
    fn heartbeats_per_node_are_bounded_among_100_nodes() {
        let ids: Vec<MemberId> = (0..100).map(|number| member(&format!("n{number}"))).collect();
        let plan = MembershipPlan::new(
            Layout::new(
                PartitionCount::new(128).unwrap(),
                SplitLevel::for_nodes(ids.len()),
            ),
            ReplicationFactor::for_region(None, 3).unwrap(),
            ids.iter().map(|id| (*id, NodeRole::Active)).collect(),
            &BTreeMap::new(),
        );
        for &local in ids.iter().step_by(10).chain(plan.order(REGION_GROUP)) {
            let mut state = State::new(Tick::default(), local, plan.clone(), Hlc::ZERO);
            let mut partners = BTreeSet::new();
            for group in state.groups_mut() {
                let replicas = plan.replicas(group.id());
                let voters = plan.order(group.id());
                if replicas.contains(&local) {
                    group.members.nodes = replicas.iter().map(|id| (*id, NodeRole::Active)).collect();
                    group.voters = Voters::new(voters.iter().copied().collect());
                }
                if voters.contains(&local) {
                    partners.extend(voters.iter().copied());
                }
            }
            let frequent: BTreeSet<MemberId> = ids
                .iter()
                .copied()
                .filter(|peer| state.pace(peer.node).pause_ms == 0)
                .collect();
            assert!(frequent.is_superset(&partners));
            // The node itself, and two other voters in each of up to five groups.
            assert!(frequent.len() <= 11 + GOSSIP_DEGREE, "{frequent:?}");
        }
    }

    #[test]
    fn leader_that_does_not_split_delays_elections_only_briefly() {
        let (mut state, parent, child) = before_split();
        let now = Tick::default();
        assert!(state.covered_by(now, child).eq([parent]));
        state.split(now, plan(1));
        assert!(state.covered_by(now, child).eq([child]));
        assert_eq!(state.covered_by(now, parent).count(), 3);
        assert_eq!(
            state.covered_by(now.plus_millis(SPLIT_GRACE_MS), parent).count(),
            0
        );
    }
}
