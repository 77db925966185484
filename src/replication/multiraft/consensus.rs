//! The lock around a node's [`State`].
//!
//! One lock covers all groups, because a heartbeat grants leases in all of them, and a grant must
//! exclude a vote for a rival. The lock is taken before those of the node, health, group and
//! partition tables. While holding it, do not await, send to a partition, submit to the committer
//! or check a lease through the group table, since each of these may need the lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_cluster::state::NodeIdentity;
use atoll_core::model::consensus::{
    Layout, LocalMembership, MemberId, Members, MembershipPlan, NodeRole, REGION_GROUP, ReplicationFactor,
    SplitLevel,
};
use atoll_core::model::ids::{NodeId, PartitionCount, PartitionId, RegionId, Zone};
use atoll_core::model::time::{Hlc, Tick};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::multiraft::state::{State, required_level};

/// The consensus state of this node and the fixed settings of its region. Outlives restarts of
/// workers and groups, which must not lose granted leases or the results of recovery.
pub(super) struct Consensus {
    pub(super) local_id: MemberId,
    pub(super) region: RegionId,
    pub(super) partitions: PartitionCount,
    /// Target number of voters per group.
    pub(super) factor: ReplicationFactor,
    /// Configured nodes in the region and their zones.
    pub(super) configured: BTreeMap<NodeId, Option<Zone>>,
    pub(super) started: Tick,
    /// Notified when the target layout changes.
    pub(super) split_needed: Notify,
    /// Notified when the region's members, a group's voters or this node's removal status change.
    pub(super) members_changed: ChangeNotifier,
    /// Notified when this node gains or loses the leadership of a group.
    pub(super) leadership_changed: ChangeNotifier,
    clock: Arc<ClusterClock>,
    state: Mutex<State>,
}

impl Consensus {
    /// Creates the state of all groups. `floor` is the persisted closed timestamp floor.
    pub(super) fn new(
        identity: &NodeIdentity,
        clock: Arc<ClusterClock>,
        membership: &LocalMembership,
        factor: ReplicationFactor,
        configured: BTreeMap<NodeId, Option<Zone>>,
        floor: Hlc,
        layout: Layout,
    ) -> Self {
        let started = clock.tick();
        let local_id = membership.local;
        let partitions = identity.partitions;
        let members: Members = membership
            .initial_members
            .iter()
            .map(|member| (*member, NodeRole::Active))
            .collect();
        let plan = MembershipPlan::new(layout, factor, members, &zones(&configured));
        Self {
            local_id,
            region: identity.region,
            partitions,
            factor,
            configured,
            started,
            clock,
            split_needed: Notify::new(),
            members_changed: ChangeNotifier::default(),
            leadership_changed: ChangeNotifier::default(),
            state: Mutex::new(State::new(started, local_id, plan, floor)),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn local_node(&self) -> NodeId {
        self.local_id.node
    }

    pub(super) fn now(&self) -> Tick {
        self.clock.tick()
    }

    /// Recomputes the placement plan if the region's membership has changed.
    pub(super) fn update_plan(&self, state: &mut State, now: Tick) {
        let members = &state.group_of(REGION_GROUP.first).members.nodes;
        // The membership is empty until the group's first entry arrives.
        if members.is_empty() || members == state.plan.members() {
            return;
        }
        let listed: Vec<String> = members
            .iter()
            .map(|(member, role)| format!("{member} ({role})"))
            .collect();
        tracing::info!(region = %self.region, "region membership: {}", listed.join(", "));
        let plan = self.plan(state.plan.layout(), members.clone());
        state.set_plan(now, plan);
        self.members_changed.notify();
        let level = required_level(&state.plan);
        self.request_level(state, level);
    }

    pub(super) fn plan(&self, layout: Layout, members: Members) -> MembershipPlan {
        MembershipPlan::new(layout, self.factor, members, &self.zones())
    }

    pub(super) fn zones(&self) -> BTreeMap<NodeId, Zone> {
        zones(&self.configured)
    }

    pub(super) fn layout(&self) -> Layout {
        self.lock().plan.layout()
    }

    /// Schedules a split unless the target layout has already reached `level`.
    pub(super) fn request_level(&self, state: &mut State, level: SplitLevel) {
        let layout = Layout::new(self.partitions, level);
        if layout.level() > state.target.level() {
            state.target = layout;
            self.split_needed.notify_one();
        }
    }

    /// Returns the region's members according to this node's placement plan.
    pub(super) fn members(&self) -> BTreeSet<MemberId> {
        self.lock().plan.members().keys().copied().collect()
    }

    /// Returns the other reachable nodes in the region.
    pub(super) fn reachable_peers(&self) -> Vec<NodeId> {
        let now = self.now();
        let state = self.lock();
        let suspected = state.liveness.suspected(now);
        let members = state.plan.members().keys();
        members
            .filter(|member| **member != self.local_id && !suspected.contains(member))
            .map(|member| member.node)
            .collect()
    }

    /// Subscribes to the changes that can make a node or a quorum unreachable.
    pub(super) fn subscribe_to_failures(&self) -> Subscription {
        let changes = self.members_changed.subscribe();
        let now = self.now();
        let next_suspicion = self.lock().liveness.next_suspicion(now);
        match next_suspicion {
            Some(time) => changes.or_after(time.duration_since(now)),
            None => changes,
        }
    }

    /// Returns the unreachable nodes if the partition's group has no reachable quorum.
    pub(super) fn lost_majority(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let now = self.now();
        let state = self.lock();
        // Every write performs this check, so it must not visit all nodes.
        let is_reachable = |member| !state.liveness.suspects(now, member);
        if state.has_quorum_of(state.group_of(partition), is_reachable) {
            return None;
        }
        let suspected = state.liveness.suspected(now);
        Some(suspected.iter().map(|member| member.node).collect())
    }
}

fn zones(nodes: &BTreeMap<NodeId, Option<Zone>>) -> BTreeMap<NodeId, Zone> {
    let zones = nodes.iter().filter_map(|(node, zone)| Some((*node, (*zone)?)));
    zones.collect()
}
