//! A node's state across all Raft groups in its region: leadership, elections, leases and closed
//! timestamps. Connects the decision logic in [`crate::model::agreement`] to the clock, the disk
//! and the peers.
//!
//! One lock guards the state and is never held while waiting. This module defines the state and
//! updates it from openraft. Submodules cover [`heartbeats`], [`votes`], [`leases`], partition
//! [`copies`], [`yielding`] leadership and [`unfit`] nodes.

mod copies;
mod heartbeats;
mod leases;
mod unfit;
mod votes;
mod yielding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::context::NodeContext;
use crate::context::group_table::GroupView;
use crate::context::overview::{GroupJudge, Silence};
use crate::model::agreement::{
    Candidacy, ClosedTimestamp, ClosedTimestampFloor, Epoch, GroupMembers, Liveness, MemberId, Members,
    NodeRole, Plan, REGION_GROUP, ReplicationFactor, VotePromises, Voters,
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

/// State of a group that this node leads.
struct Leading {
    epoch: Epoch,
    closed: ClosedTimestamp,
    /// Time at which this leader last granted the lease to itself.
    own_vote_at: Option<Tick>,
    since: Tick,
    /// Last time that the lease was valid or a leadership confirmation was scheduled.
    sure_at: Tick,
    /// Whether a leadership transfer has been attempted. Members are then released, so this leader
    /// has no lease.
    has_yielded: bool,
    /// Whether a leadership transfer is in progress.
    is_handing_over: bool,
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
    leading: Option<Leading>,
    /// Applied index at the last check, if the log had unapplied entries.
    applied_of_more: Option<RaftIndex>,
    /// Closed timestamp floors received with votes for this node, by candidacy.
    told: Vec<(Epoch, Hlc)>,
    /// Whether this node is about to drop its replica.
    pub(super) is_leaving: bool,
    /// Whether this node is neither assigned a replica nor the leader.
    is_spare: bool,
    pub(super) recovery: Recovery,
    /// Set while this node's replica conflicts with the leader's log.
    pub(super) divergence: Option<Divergence>,
}

/// The leader's progress on a membership change.
#[derive(Default)]
pub(super) struct MembershipChange {
    /// Whether a task is executing a step.
    pub(super) is_under_way: bool,
    /// The intended voter set, recorded before the change is proposed.
    pub(super) voters: Option<BTreeSet<MemberId>>,
}

impl GroupState {
    /// Recomputes `voters` after the membership or the intended voters change.
    pub(super) fn update_voters(&mut self) {
        let now = &self.members.voters;
        if !now.is_joint() && self.change.voters.as_ref() == Some(now.latest()) {
            self.change.voters = None;
        }
        self.voters = match &self.change.voters {
            Some(next) if mutation::is_on(Mutation::PromiseByNewVoters) => Voters::new(next.clone()),
            Some(next) => now.and(next),
            None => now.clone(),
        };
    }

    /// Returns whether this node leads the group and is not transferring leadership.
    pub(super) fn is_led(&self) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| !leading.is_handing_over)
    }

    /// Returns whether `voters` could replace the current voters without violating this leader's
    /// closed timestamp.
    pub(super) fn is_promise_kept_by(&self, voters: &BTreeSet<MemberId>) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.closed.is_kept_by(&Voters::new(voters.clone())))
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
    own_copies: PartitionSet,
    promises: VotePromises,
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
    pub own: MemberId,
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
    /// The lowest incarnation that cannot have been in use before this node started.
    pub earliest_incarnation: Incarnation,
    /// Starts a new incarnation even if the other nodes confirm this node's state.
    pub forces_new_incarnation: bool,
}

/// All Raft groups on a node.
pub struct MultiRaft {
    pub(super) own: MemberId,
    pub(super) initial_members: BTreeSet<MemberId>,
    pub(super) factor: ReplicationFactor,
    pub(super) nodes: BTreeMap<NodeId, Option<Zone>>,
    pub(super) context: Arc<NodeContext>,
    pub(super) partitions: Arc<[PartitionHandle]>,
    /// Connections to the other nodes. Set after construction, because the connection tasks need
    /// this value first.
    pub(super) connections: OnceLock<PeerConnections>,
    /// Pending commit index notifications for the groups that this node leads.
    pub(super) commit_indexes: CommitIndexQueue,
    pub(super) earliest_incarnation: Incarnation,
    pub(super) forces_new_incarnation: bool,
    groups: Vec<RwLock<Option<Group>>>,
    started: Tick,
    /// Result of the last [`Self::look_at_disk`] call.
    disk_hangs: AtomicBool,
    state: Mutex<State>,
    me: Weak<Self>,
}

impl std::fmt::Debug for MultiRaft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MultiRaft({})", self.own)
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
        let voters = Voters::new([parts.own].into());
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
            applied_of_more: None,
            told: Vec::new(),
            is_leaving: false,
            is_spare: false,
            recovery: Recovery::default(),
            divergence: None,
        };
        let partitions = parts.context.identity.partitions;
        let peers: Vec<MemberId> = members.keys().copied().collect();
        let plan = Plan::new(partitions, parts.factor, members, &zones(&parts.nodes));
        let state = State {
            own_copies: copies::copies_of(&plan, parts.own, partitions),
            plan: Arc::new(plan),
            promises: VotePromises::new(now),
            floor: ClosedTimestampFloor::new(parts.floor),
            liveness: Liveness::new(parts.own, peers, now),
            groups: partitions.ids().map(|partition| group(partition.0)).collect(),
        };
        Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            own: parts.own,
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
            disk_hangs: AtomicBool::new(false),
            state: Mutex::new(state),
        })
    }

    /// Sets the peer connections. Must be called before the groups start. Later calls have no
    /// effect.
    pub(crate) fn connect(&self, connections: PeerConnections) {
        let _ = self.connections.set(connections);
        self.context.groups.set_judge(Box::new(Weak::clone(&self.me)));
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
        let mut place = self.groups[usize::from(partition.0)].write();
        *place = group;
    }

    // --- Status updates from openraft

    /// Handles a change in a group's Raft status.
    pub(super) fn take_status(&self, group: &Group, status: &RaftStatus) {
        let (partition, now) = (group.partition(), self.now());
        let mut state = self.lock();
        let floor = state.floor.floor();
        let known = &mut state.groups[usize::from(partition.0)];
        known.term = status.term;
        known.members = status.members.clone();
        let epoch = status.leader.filter(|_| status.is_leader);
        let before = known.leading.as_ref().map(|leading| leading.epoch);
        if epoch != before {
            // An intended voter change carries over to a new epoch only through the log.
            known.change.voters = None;
        }
        known.update_voters();
        if partition == REGION_GROUP {
            self.plan_anew(&mut state, now);
        }
        let known = &mut state.groups[usize::from(partition.0)];
        if epoch == before {
            drop(state);
            if let Some(leader) = status.leader.filter(|_| epoch.is_none()) {
                self.show_leader(partition, leader.leader.node, Term(leader.term));
            }
            return;
        }
        known.leading = epoch.map(|epoch| Leading {
            epoch,
            closed: ClosedTimestamp::new(self.own, floor),
            own_vote_at: None,
            since: now,
            sure_at: now,
            has_yielded: false,
            is_handing_over: false,
            is_yielding: false,
        });
        known.candidacy.led();
        known.recovery.blocked_since = None;
        drop(state);
        self.show_spare();
        self.show_leadership(partition, epoch, status);
        let leadership = epoch.map(|epoch| Leadership {
            epoch,
            floor,
            group: group.clone(),
        });
        self.partitions[usize::from(partition.0)].send(PartitionMessage::Led(leadership));
    }

    /// Recomputes the placement plan if the region's membership has changed.
    fn plan_anew(&self, state: &mut State, now: Tick) {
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
        state.own_copies = copies::copies_of(&plan, self.own, partitions);
        state.plan = Arc::new(plan);
    }

    /// Clears the state of a group that has stopped on this node.
    pub(super) fn ended(&self, partition: PartitionId) {
        self.set_group(partition, None);
        let led = self.lock().groups[usize::from(partition.0)].leading.take();
        self.context
            .groups
            .update(partition, |view| *view = GroupView::default());
        if led.is_some() {
            self.partitions[usize::from(partition.0)].send(PartitionMessage::Led(None));
        }
    }

    /// Publishes that this node has gained or lost leadership of a group.
    fn show_leadership(&self, partition: PartitionId, epoch: Option<Epoch>, status: &RaftStatus) {
        let region = self.context.identity.region;
        let leader = match epoch {
            Some(epoch) => {
                tracing::debug!(%region, %partition, term = epoch.term, "this node leads the partition");
                self.context.groups.counts.elections_won.note();
                Some(epoch)
            }
            None => {
                tracing::debug!(%region, %partition, term = status.term, "this node no longer leads the partition");
                status.leader.filter(|leader| leader.leader != self.own)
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
    fn show_leader(&self, partition: PartitionId, leader: NodeId, term: Term) {
        if leader == self.own.node {
            return;
        }
        let (own, disk_hangs) = (self.own.node, self.does_disk_hang());
        self.context.groups.update(partition, |view| {
            let is_news = view.leader.is_none_or(|(known, since)| {
                if known == own {
                    // Only openraft may end local leadership: a term can have two successive
                    // leaders, and a heartbeat from the first would permanently stop the second
                    // from serving. The exception is a stalled disk, during which openraft reports
                    // nothing.
                    disk_hangs && since < term
                } else {
                    // Ignore a deposed leader from an earlier term.
                    since <= term
                }
            });
            if is_news {
                view.leader = Some((leader, term));
                view.is_serving = false;
            }
        });
    }

    /// Returns the epoch in which this node would campaign next.
    pub(super) fn candidacy(&self, partition: PartitionId) -> Epoch {
        Epoch {
            term: self.lock().groups[usize::from(partition.0)].term + 1,
            leader: self.own,
        }
    }

    /// Returns the unreachable nodes if the group has no reachable quorum, or `None` otherwise.
    pub(super) fn lost_majority(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let now = self.now();
        let state = self.lock();
        let gone = state.liveness.suspected(now);
        let is_heard = state.hears_majority(self.own, partition, &gone);
        (!is_heard).then(|| gone.iter().map(|member| member.node).collect())
    }

    /// Returns the unreachable nodes and the groups that have no quorum without them.
    fn silence(&self) -> Silence {
        let now = self.now();
        let state = self.lock();
        let gone = state.liveness.suspected(now);
        let partitions = self.context.identity.partitions.ids();
        let missing = partitions.filter(|partition| !state.hears_majority(self.own, *partition, &gone));
        Silence {
            without_majority: missing.collect(),
            suspected: gone.iter().map(|member| member.node).collect(),
        }
    }
}

/// Uses `Weak` to avoid a cycle: `MultiRaft` holds the context, which owns the group table.
impl GroupJudge for Weak<MultiRaft> {
    fn holds_lease(&self, partition: PartitionId) -> bool {
        self.upgrade().is_some_and(|raft| raft.holds_lease(partition))
    }

    fn silence(&self) -> Silence {
        self.upgrade().map(|raft| raft.silence()).unwrap_or_default()
    }
}

fn zones(nodes: &BTreeMap<NodeId, Option<Zone>>) -> BTreeMap<NodeId, Zone> {
    let zones = nodes.iter().filter_map(|(node, zone)| Some((*node, (*zone)?)));
    zones.collect()
}
