//! A node's state across all Raft groups in its region: leadership, elections, leases and closed
//! timestamps. Connects the decision logic in [`crate::model::consensus`] to the clock, the disk
//! and the peers.
//!
//! One lock guards the state and is never held while waiting. This module defines the state and
//! updates it from openraft. Submodules cover [`heartbeats`], [`votes`], [`leases`], partition
//! [`replicas`], [`yielding`] leadership and [`unhealthy`] nodes.

mod heartbeats;
mod leases;
mod replicas;
mod unhealthy;
mod votes;
mod yielding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::context::NodeContext;
use crate::model::consensus::{
    Candidacy, ClosedTimestamp, ClosedTimestampFloor, Epoch, GroupMembers, Liveness, MemberId, Members,
    NodeRole, Plan, REGION_GROUP, ReplicationFactor, VoterLeases, Voters,
};
use crate::model::hlc::Hlc;
use crate::model::ids::{Incarnation, NodeId, PartitionId, Zone};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionSet;
use crate::model::raft::{RaftIndex, Term};
use crate::model::tick::Tick;
use crate::partition::{Leadership, PartitionHandle, PartitionMessage};
use crate::peers::PeerConnections;
use crate::ports::clock::Clock as _;
use crate::raft::{Group, RaftStatus};
use crate::region::commit_index::CommitIndexQueue;
use crate::region::divergence::Divergence;
use crate::region::recovery::Recovery;
use crate::topology::group_table::{GroupLiveness, GroupView, SuspectedFailures};

/// State of a group that this node leads.
struct LeaderState {
    epoch: Epoch,
    closed: ClosedTimestamp,
    /// Time at which this leader last granted the lease to itself.
    local_grant_at: Option<Tick>,
    since: Tick,
    /// Last time that the lease was valid or a leadership confirmation was scheduled.
    confirmed_at: Tick,
    /// Whether a leadership transfer has been attempted in this epoch. A transfer releases the
    /// members from the leases they granted, so this leader can no longer rely on a lease.
    has_yielded: bool,
    /// Whether a leadership transfer is in progress.
    is_transferring: bool,
    /// Whether heartbeats have stopped requesting lease renewals.
    is_yielding: bool,
}

/// Per-group state kept outside openraft.
pub(super) struct GroupState {
    term: u64,
    /// Membership as reported by openraft.
    pub(super) members: GroupMembers,
    /// Voters that must acknowledge leases and closed timestamps: the current voters and their
    /// intended replacements.
    voters: Voters,
    pub(super) change: MembershipChange,
    candidacy: Candidacy,
    leading: Option<LeaderState>,
    /// Applied index at the last check for stalled followers. `None` if the log had no unapplied
    /// entries at that time.
    applied_at_last_check: Option<RaftIndex>,
    /// Closed timestamp floors that voters sent with their votes for this node, each paired with
    /// the epoch of the election.
    voter_floors: Vec<(Epoch, Hlc)>,
    /// Whether this node is about to drop its replica.
    pub(super) is_leaving: bool,
    /// Whether the local replica is surplus: the placement plan does not assign the partition to
    /// this node, and this node is not its leader.
    is_spare: bool,
    pub(super) recovery: Recovery,
    /// Set while this node's replica conflicts with the leader's log.
    pub(super) divergence: Option<Divergence>,
}

/// The leader's progress on a membership change.
#[derive(Default)]
pub(super) struct MembershipChange {
    /// Whether a task is executing a step.
    pub(super) is_in_flight: bool,
    /// The intended voter set, recorded before the change is proposed.
    pub(super) voters: Option<BTreeSet<MemberId>>,
}

impl GroupState {
    /// Recomputes `voters` after the membership or the intended voters change.
    pub(super) fn update_voters(&mut self) {
        let current = &self.members.voters;
        if !current.is_joint() && self.change.voters.as_ref() == Some(current.latest()) {
            self.change.voters = None;
        }
        self.voters = match &self.change.voters {
            Some(next) if mutation::is_on(Mutation::IgnoreOldVoters) => Voters::new(next.clone()),
            Some(next) => current.joint_with(next),
            None => current.clone(),
        };
    }

    /// Returns whether this node leads the group and is not transferring leadership.
    pub(super) fn is_active_leader(&self) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| !leading.is_transferring)
    }

    /// Returns whether a quorum of `voters` has stored this leader's closed timestamp. Only then
    /// can they safely replace the current voters.
    pub(super) fn is_closed_timestamp_stored_by(&self, voters: &BTreeSet<MemberId>) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.closed.is_persisted_by(&Voters::new(voters.clone())))
    }

    /// Returns the voters in order of leadership preference.
    fn order(&self, plan: &Plan) -> Vec<MemberId> {
        let planned = plan.order(self.members.partition);
        let voters = &self.members.voters;
        let mut order = planned.to_vec();
        order.retain(|member| voters.contains(*member));
        let others = self.members.nodes.keys();
        order.extend(others.filter(|member| voters.contains(**member) && !planned.contains(member)));
        order
    }
}

pub(super) struct State {
    pub(super) plan: Arc<Plan>,
    /// Partitions that the plan assigns to this node.
    local_replicas: PartitionSet,
    promises: VoterLeases,
    floor: ClosedTimestampFloor,
    pub(super) liveness: Liveness,
    pub(super) groups: Vec<GroupState>,
}

impl State {
    /// Returns the member ID of `node`, if it belongs to the region.
    fn member(&self, node: NodeId) -> Option<MemberId> {
        let members = self.plan.members().keys();
        members.copied().find(|member| member.node == node)
    }
}

/// Dependencies and settings of [`MultiRaft`].
pub struct MultiRaftParts {
    pub local_id: MemberId,
    /// Members that bootstrapped the region, including this node. Empty if this node was added
    /// later.
    pub initial_members: BTreeSet<MemberId>,
    /// Target number of voters per partition.
    pub factor: ReplicationFactor,
    /// Configured nodes in the region and their zones.
    pub nodes: BTreeMap<NodeId, Option<Zone>>,
    pub context: Arc<NodeContext>,
    /// Partition handles, indexed by partition ID.
    pub partitions: Arc<[PartitionHandle]>,
    /// Persisted closed timestamp floor.
    pub floor: Hlc,
    /// Lower bound for a new incarnation number. Lower numbers may have been used before this node
    /// started.
    pub earliest_incarnation: Incarnation,
    /// Whether to start a new incarnation even if the other nodes confirm that this node's state is
    /// current.
    pub forces_new_incarnation: bool,
}

/// All Raft groups on a node.
pub struct MultiRaft {
    pub(super) local_id: MemberId,
    pub(super) initial_members: BTreeSet<MemberId>,
    pub(super) factor: ReplicationFactor,
    pub(super) nodes: BTreeMap<NodeId, Option<Zone>>,
    pub(super) context: Arc<NodeContext>,
    pub(super) partitions: Arc<[PartitionHandle]>,
    /// Connections to the other nodes. Set after construction, because the `MultiRaft` must exist
    /// before the connection tasks can use it.
    pub(super) connections: OnceLock<PeerConnections>,
    /// Pending commit index notifications for the groups that this node leads.
    pub(super) commit_indexes: CommitIndexQueue,
    pub(super) earliest_incarnation: Incarnation,
    pub(super) forces_new_incarnation: bool,
    groups: Vec<RwLock<Option<Group>>>,
    started: Tick,
    /// Whether the disk was stalled at the last [`Self::check_disk`] call.
    disk_stalled: AtomicBool,
    state: Mutex<State>,
    me: Weak<Self>,
}

impl std::fmt::Debug for MultiRaft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MultiRaft({})", self.local_id)
    }
}

impl MultiRaft {
    /// Creates the state for all groups without starting them.
    #[must_use]
    pub fn new(parts: MultiRaftParts) -> Arc<Self> {
        let now = parts.context.clock.tick();
        let members: Members = parts
            .initial_members
            .iter()
            .map(|member| (*member, NodeRole::Active))
            .collect();
        let count = parts.partitions.len();
        // Placeholder until openraft reports the membership: this node is the only voter, but not a
        // member.
        let voters = Voters::new([parts.local_id].into());
        let group = |partition| GroupState {
            term: 0,
            members: GroupMembers {
                partition: PartitionId(partition),
                voters: voters.clone(),
                nodes: Members::new(),
            },
            voters: voters.clone(),
            change: MembershipChange::default(),
            candidacy: Candidacy::default(),
            leading: None,
            applied_at_last_check: None,
            voter_floors: Vec::new(),
            is_leaving: false,
            is_spare: false,
            recovery: Recovery::default(),
            divergence: None,
        };
        let partitions = parts.context.identity.partitions;
        let peers: Vec<MemberId> = members.keys().copied().collect();
        let plan = Plan::new(partitions, parts.factor, members, &zones(&parts.nodes));
        let state = State {
            local_replicas: replicas::planned_replicas(&plan, parts.local_id, partitions),
            plan: Arc::new(plan),
            promises: VoterLeases::new(now),
            floor: ClosedTimestampFloor::new(parts.floor),
            liveness: Liveness::new(parts.local_id, peers, now),
            groups: partitions.ids().map(|partition| group(partition.0)).collect(),
        };
        Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            local_id: parts.local_id,
            initial_members: parts.initial_members,
            factor: parts.factor,
            nodes: parts.nodes,
            context: parts.context,
            partitions: parts.partitions,
            connections: OnceLock::new(),
            commit_indexes: CommitIndexQueue::default(),
            groups: (0..count).map(|_| RwLock::new(None)).collect(),
            earliest_incarnation: parts.earliest_incarnation,
            forces_new_incarnation: parts.forces_new_incarnation,
            started: now,
            disk_stalled: AtomicBool::new(false),
            state: Mutex::new(state),
        })
    }

    /// Sets the peer connections. Must be called before the groups start. Later calls have no
    /// effect.
    pub(crate) fn connect(&self, connections: PeerConnections) {
        let _ = self.connections.set(connections);
        self.context.groups.set_oracle(Box::new(Weak::clone(&self.me)));
    }

    /// Returns an `Arc` to `self` for spawning tasks, or `None` during construction or drop.
    pub(super) fn shared(&self) -> Option<Arc<Self>> {
        self.me.upgrade()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn now(&self) -> Tick {
        self.context.clock.tick()
    }

    /// Returns the local member of a group, if it is running.
    #[must_use]
    pub fn group(&self, partition: PartitionId) -> Option<Group> {
        let group = self.groups.get(usize::from(partition.0))?;
        group.read().clone()
    }

    pub(super) fn set_group(&self, partition: PartitionId, group: Option<Group>) {
        let mut slot = self.groups[usize::from(partition.0)].write();
        *slot = group;
    }

    // --- Status updates from openraft

    /// Handles a change in a group's Raft status.
    pub(super) fn on_status_change(&self, group: &Group, status: &RaftStatus) {
        let (partition, now) = (group.partition(), self.now());
        let mut state = self.lock();
        let floor = state.floor.floor();
        let group_state = &mut state.groups[usize::from(partition.0)];
        group_state.term = status.term;
        group_state.members = status.members.clone();
        let epoch = status.leader.filter(|_| status.is_leader);
        let before = group_state.leading.as_ref().map(|leading| leading.epoch);
        if epoch != before {
            // An intended voter change carries over to a new epoch only through the log.
            group_state.change.voters = None;
        }
        group_state.update_voters();
        if partition == REGION_GROUP {
            self.update_plan(&mut state, now);
        }
        let group_state = &mut state.groups[usize::from(partition.0)];
        if epoch == before {
            drop(state);
            if let Some(leader) = status.leader.filter(|_| epoch.is_none()) {
                self.publish_leader(partition, leader.leader.node, Term(leader.term));
            }
            return;
        }
        group_state.leading = epoch.map(|epoch| LeaderState {
            epoch,
            closed: ClosedTimestamp::new(self.local_id, floor),
            local_grant_at: None,
            since: now,
            confirmed_at: now,
            has_yielded: false,
            is_transferring: false,
            is_yielding: false,
        });
        group_state.candidacy.on_leader_elected();
        group_state.recovery.blocked_since = None;
        drop(state);
        self.publish_spare_replicas();
        self.publish_leadership(partition, epoch, status);
        let leadership = epoch.map(|epoch| Leadership {
            epoch,
            floor,
            group: group.clone(),
        });
        self.partitions[usize::from(partition.0)].send(PartitionMessage::LeadershipChanged(leadership));
    }

    /// Recomputes the placement plan if the region's membership has changed.
    fn update_plan(&self, state: &mut State, now: Tick) {
        let members = &state.groups[usize::from(REGION_GROUP.0)].members.nodes;
        // The membership is empty until the group's first entry arrives.
        if members.is_empty() || members == state.plan.members() {
            return;
        }
        let members = members.clone();
        state.liveness.set_peers(members.keys().copied(), now);
        let region = self.context.identity.region;
        let listed: Vec<String> = members
            .iter()
            .map(|(member, role)| format!("{member} ({role})"))
            .collect();
        tracing::info!(%region, "region membership: {}", listed.join(", "));
        let partitions = self.context.identity.partitions;
        let plan = Plan::new(partitions, self.factor, members, &zones(&self.nodes));
        state.local_replicas = replicas::planned_replicas(&plan, self.local_id, partitions);
        state.plan = Arc::new(plan);
    }

    /// Clears the state of a group that has stopped on this node.
    pub(super) fn on_group_stopped(&self, partition: PartitionId) {
        self.set_group(partition, None);
        let led = self.lock().groups[usize::from(partition.0)].leading.take();
        self.context
            .groups
            .update(partition, |view| *view = GroupView::default());
        if led.is_some() {
            self.partitions[usize::from(partition.0)].send(PartitionMessage::LeadershipChanged(None));
        }
    }

    /// Publishes that this node has gained or lost leadership of a group.
    fn publish_leadership(&self, partition: PartitionId, epoch: Option<Epoch>, status: &RaftStatus) {
        let region = self.context.identity.region;
        let leader = match epoch {
            Some(epoch) => {
                tracing::debug!(%region, %partition, term = epoch.term, "this node leads the partition");
                self.context.groups.counts.elections_won.increment();
                Some(epoch)
            }
            None => {
                tracing::debug!(%region, %partition, term = status.term, "this node no longer leads the partition");
                status.leader.filter(|leader| leader.leader != self.local_id)
            }
        };
        self.context.groups.update(partition, |view| {
            *view = GroupView {
                leader: leader.map(|leader| (leader.leader.node, Term(leader.term))),
                ..GroupView::default()
            };
        });
    }

    /// Publishes another node as the leader, as reported by a heartbeat or by openraft.
    fn publish_leader(&self, partition: PartitionId, leader: NodeId, term: Term) {
        if leader == self.local_id.node {
            return;
        }
        let (local, is_disk_stalled) = (self.local_id.node, self.is_disk_stalled());
        self.context.groups.update(partition, |view| {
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

    /// Returns the epoch in which this node would campaign next.
    pub(super) fn next_candidate_epoch(&self, partition: PartitionId) -> Epoch {
        Epoch {
            term: self.lock().groups[usize::from(partition.0)].term + 1,
            leader: self.local_id,
        }
    }

    /// Returns the unreachable nodes if the group has no reachable quorum, or `None` otherwise.
    pub(super) fn lost_majority(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let now = self.now();
        let state = self.lock();
        let suspected = state.liveness.suspected(now);
        let has_quorum = state.has_reachable_quorum(self.local_id, partition, &suspected);
        (!has_quorum).then(|| suspected.iter().map(|member| member.node).collect())
    }

    /// Returns the unreachable nodes and the groups that have no quorum without them.
    fn reachability(&self) -> SuspectedFailures {
        let now = self.now();
        let state = self.lock();
        let suspected = state.liveness.suspected(now);
        let partitions = self.context.identity.partitions.ids();
        let missing =
            partitions.filter(|partition| !state.has_reachable_quorum(self.local_id, *partition, &suspected));
        SuspectedFailures {
            without_quorum: missing.collect(),
            suspected: suspected.iter().map(|member| member.node).collect(),
        }
    }
}

/// Uses `Weak` to avoid a cycle: `MultiRaft` holds the context, which owns the group table.
impl GroupLiveness for Weak<MultiRaft> {
    fn holds_lease(&self, partition: PartitionId) -> bool {
        self.upgrade().is_some_and(|raft| raft.holds_lease(partition))
    }

    fn suspected_failures(&self) -> SuspectedFailures {
        self.upgrade().map(|raft| raft.reachability()).unwrap_or_default()
    }
}

fn zones(nodes: &BTreeMap<NodeId, Option<Zone>>) -> BTreeMap<NodeId, Zone> {
    let zones = nodes.iter().filter_map(|(node, zone)| Some((*node, (*zone)?)));
    zones.collect()
}
