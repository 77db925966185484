//! What one node knows and has promised in all groups of its region, and the decisions around openraft: who leads, who
//! stands for election, what is promised to whom. The decisions themselves are in [`crate::model::agreement`]; here they get
//! the time, the disk and the other nodes.
//!
//! One short lock; nobody waits while it is held. Here is what is known, and what openraft says of it; beside it [`heartbeats`],
//! [`votes`], what [`leases`] allow, [`copies`] of partitions, [`yielding`] to the next leader, and who is [`unfit`] to lead.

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

/// This node leads a group.
struct Leading {
    epoch: Epoch,
    closed: ClosedTimestamp,
    /// When it last promised its own vote to itself.
    own_vote_at: Option<Tick>,
    since: Tick,
    /// When it last had a lease, or was looked after for having none.
    sure_at: Tick,
    /// It hands over, or has tried to. Nobody is bound to it from then on, so that it has no lease either.
    has_yielded: bool,
    /// It does so now.
    is_handing_over: bool,
    /// Nobody is to renew a promise.
    is_yielding: bool,
}

/// What is known of one group, apart from openraft.
pub(super) struct GroupState {
    term: u64,
    /// As openraft has them.
    pub(super) members: GroupMembers,
    /// Who must agree to what this node promises as the leader: the voters, and those that are to take their place.
    voters: Voters,
    pub(super) change: MembershipChange,
    candidacy: Candidacy,
    leading: Option<Leading>,
    /// How far entries were applied, of more, when that was last looked at.
    applied_of_more: Option<RaftIndex>,
    /// Floors that came with votes for this node, and for which candidacy.
    told: Vec<(Epoch, Hlc)>,
    /// This node is no member any more, and is about to give its copy up.
    pub(super) is_leaving: bool,
    /// It is not to have a copy, and does not lead.
    is_spare: bool,
    pub(super) recovery: Recovery,
    /// Set while this node's replica conflicts with the leader's log.
    pub(super) divergence: Option<Divergence>,
}

/// What this leader does about a group's members.
#[derive(Default)]
pub(super) struct MembershipChange {
    /// Somebody is at it.
    pub(super) is_under_way: bool,
    /// The voters that take the place of those before, from when that is intended.
    pub(super) voters: Option<BTreeSet<MemberId>>,
}

impl GroupState {
    /// The members, or what is to become of them, have changed.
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

    /// This node leads the group, and does not hand it over.
    pub(super) fn is_led(&self) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| !leading.is_handing_over)
    }

    /// Whether these voters could decide alone from now on without breaking what this leader has promised.
    pub(super) fn is_promise_kept_by(&self, voters: &BTreeSet<MemberId>) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.closed.is_kept_by(&Voters::new(voters.clone())))
    }

    /// The voters in the order in which they should lead.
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
    /// What this node is to have by it.
    own_copies: PartitionSet,
    promises: VotePromises,
    floor: ClosedTimestampFloor,
    pub(super) liveness: Liveness,
    pub(super) groups: Vec<GroupState>,
}

impl State {
    /// The member of the region on a node.
    fn member(&self, node: NodeId) -> Option<MemberId> {
        let members = self.plan.members().keys();
        members.copied().find(|member| member.node == node)
    }
}

/// What [`MultiRaft`] works with.
pub struct MultiRaftParts {
    /// This node.
    pub own: MemberId,
    /// With whom the region was bootstrapped, this node included; nobody where this node was added later.
    pub initial_members: BTreeSet<MemberId>,
    /// How many voters a partition should have.
    pub factor: ReplicationFactor,
    /// The nodes of the region by configuration, with their zones.
    pub nodes: BTreeMap<NodeId, Option<Zone>>,
    /// The node.
    pub context: Arc<NodeContext>,
    /// Its partitions, in order.
    pub partitions: Arc<[PartitionHandle]>,
    /// The floor as it was stored.
    pub floor: Hlc,
    /// The lowest incarnation that cannot have been in use before this node started.
    pub earliest_incarnation: Incarnation,
    /// Starts a new incarnation even if the other nodes confirm this node's state.
    pub forces_new_incarnation: bool,
}

/// All raft groups of a node.
pub struct MultiRaft {
    pub(super) own: MemberId,
    pub(super) initial_members: BTreeSet<MemberId>,
    pub(super) factor: ReplicationFactor,
    pub(super) nodes: BTreeMap<NodeId, Option<Zone>>,
    pub(super) context: Arc<NodeContext>,
    pub(super) partitions: Arc<[PartitionHandle]>,
    /// To the other nodes; set once they are kept, which needs this first.
    pub(super) connections: OnceLock<PeerConnections>,
    /// What other nodes are still to be told of the groups that this one leads.
    pub(super) commit_indexes: CommitIndexQueue,
    pub(super) earliest_incarnation: Incarnation,
    pub(super) forces_new_incarnation: bool,
    groups: Vec<RwLock<Option<Group>>>,
    started: Tick,
    /// What [`Self::look_at_disk`] has found last.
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
    /// The groups of a node that starts. None of them runs yet.
    #[must_use]
    pub fn new(parts: MultiRaftParts) -> Arc<Self> {
        let now = parts.context.clock.tick();
        let members: Members = parts
            .initial_members
            .iter()
            .map(|member| (*member, NodeRole::Active))
            .collect();
        let count = parts.partitions.len();
        // Until openraft says more: this node alone, which is not among them.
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

    /// How other nodes are reached. Before the groups are started; only the first call counts.
    pub(crate) fn connect(&self, connections: PeerConnections) {
        let _ = self.connections.set(connections);
        self.context.groups.set_judge(Box::new(Weak::clone(&self.me)));
    }

    /// This, for a task of its own; none while it is made or dropped.
    pub(super) fn shared(&self) -> Option<Arc<Self>> {
        self.me.upgrade()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn now(&self) -> Tick {
        self.context.clock.tick()
    }

    /// This node's member of a group, while it runs.
    #[must_use]
    pub fn group(&self, partition: PartitionId) -> Option<Group> {
        let group = self.groups.get(usize::from(partition.0))?;
        group.read().clone()
    }

    pub(super) fn set_group(&self, partition: PartitionId, group: Option<Group>) {
        let mut place = self.groups[usize::from(partition.0)].write();
        *place = group;
    }

    // --- what openraft says

    /// The status of a group has changed.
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
            // What another leadership has intended, its log says.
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

    /// Plans for the nodes that the region has now.
    fn plan_anew(&self, state: &mut State, now: Tick) {
        let members = &state.groups[usize::from(REGION_GROUP.0)].members.nodes;
        // Nothing is known before the group's first entry is.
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

    /// A group does not run any more on this node.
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

    /// This node leads a group from now on, or does not any more.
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

    /// Another node says that it leads, or openraft does.
    fn show_leader(&self, partition: PartitionId, leader: NodeId, term: Term) {
        if leader == self.own.node {
            return;
        }
        let (own, disk_hangs) = (self.own.node, self.does_disk_hang());
        self.context.groups.update(partition, |view| {
            let is_news = view.leader.is_none_or(|(known, since)| {
                if known == own {
                    // Openraft says when this node does not lead any more: a term may have two leaders, one after the other, and the word of
                    // the first would keep the second from serving for ever. But it says nothing while the disk hangs.
                    disk_hangs && since < term
                } else {
                    // `<=`: not a leader of an earlier term, which has not noticed.
                    since <= term
                }
            });
            if is_news {
                view.leader = Some((leader, term));
                view.is_serving = false;
            }
        });
    }

    /// The epoch in which this node would stand for election now.
    pub(super) fn candidacy(&self, partition: PartitionId) -> Epoch {
        Epoch {
            term: self.lock().groups[usize::from(partition.0)].term + 1,
            leader: self.own,
        }
    }

    /// Whether this node hears so many others that they could agree without the rest; if not, whom it does not hear.
    pub(super) fn lost_majority(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let now = self.now();
        let state = self.lock();
        let gone = state.liveness.suspected(now);
        let is_heard = state.hears_majority(self.own, partition, &gone);
        (!is_heard).then(|| gone.iter().map(|member| member.node).collect())
    }

    /// Whom this node does not hear, and which groups cannot agree on anything without them.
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

/// Weak: the table is the context's, which this holds.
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
