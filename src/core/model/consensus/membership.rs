//! Plans the members and voters of each Raft group in a region, and computes the next step toward
//! that plan.
//!
//! The region's node list is the membership of partition 0's group ([`REGION_GROUP`]), so changes
//! to it are committed through Raft. The leader of every other group converges on that list one
//! safe step at a time. No state is kept between steps, so a new leader can continue at any point.
//!
//! **Replicas.** Every node belongs to the region group. Each other group consists of the voters
//! chosen by placement. A drained node keeps, as a learner, the replicas it would hold if it were
//! active, so they need not be copied again.
//!
//! **Steps.** Missing nodes are first added as learners. Once they have caught up, the voters are
//! replaced through joint consensus. Members that need neither a vote nor a replica are then
//! removed, and delete their replicas themselves. The number of voters equals the replication
//! factor, and a new replica is added before an old one is dropped, so no step reduces a
//! partition's fault tolerance.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::consensus::factor::ReplicationFactor;
use crate::model::consensus::layout::{GroupId, Layout, REGION_GROUP};
use crate::model::consensus::member::MemberId;
use crate::model::consensus::replica_assignment::{ReplicaAssignmentNode, place};
use crate::model::consensus::voters::Voters;
use crate::model::ids::{NodeId, Zone};

/// The role of a node in its region. The variant order is persisted, so only append new variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub enum NodeRole {
    /// The node acts as a voter or leader for the partitions assigned to it.
    #[default]
    Active,
    /// Keeps its replicas but does not lead. Votes only if there are too few active nodes.
    Drained,
    /// Is being removed from the region and gives up all its replicas.
    Leaving,
}

impl fmt::Display for NodeRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Drained => "drained",
            Self::Leaving => "leaving",
        })
    }
}

/// A membership change requested by an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Adds the node to the region, or reactivates it.
    Add,
    /// Changes the node's role to [`NodeRole::Drained`].
    Drain,
    /// Removes the node from the region.
    Remove {
        /// Allows the removal even if it leaves partitions under-replicated.
        fewer_replicas: bool,
    },
}

/// A failed membership change. Each message includes the corrective action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeNodeError {
    /// The node is not configured for this region.
    #[error(
        "{0} is not listed for this region in the region leader's regions.toml: add it on all \
         nodes and reload the configuration"
    )]
    NotConfigured(NodeId),
    /// The node is not a member of the region.
    #[error("{0} is not a member of this region: run `atoll node list` to see the members")]
    NotAMember(NodeId),
    /// The node does not respond.
    #[error("{0} is unreachable: start it with the same regions.toml as the other nodes, then try again")]
    Unreachable(NodeId),
    /// The node has a different data directory than the existing member with the same name.
    #[error(
        "{} is already a member of this region as {member}, whose disk was lost: run `atoll node \
         remove {}` first, then add it again", member.node, member.node
    )]
    OtherIncarnation {
        /// The existing member.
        member: MemberId,
    },
    /// The change would leave no active node.
    #[error("{0} is the only active node in this region: add another node first")]
    LastNode(NodeId),
    /// The change would leave fewer nodes than the replication factor.
    #[error(
        "removing {node} would leave this region with {left} nodes for {factor} replicas: add \
         another node first, or pass `--fewer-replicas` to accept fewer replicas"
    )]
    TooFewReplicas {
        /// The node to remove.
        node: NodeId,
        /// Number of remaining nodes.
        left: usize,
        /// The replication factor.
        factor: usize,
    },
    /// The remaining reachable nodes would not form a quorum.
    #[error(
        "without {node}, too few nodes in this region are reachable to form a quorum \
         (unreachable: {}): start them first", .silent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    TooManyUnreachable {
        /// The node to change.
        node: NodeId,
        /// The unreachable nodes.
        silent: BTreeSet<NodeId>,
    },
    /// Another membership change is in progress.
    #[error("another membership change is in progress in this region: try again in a second")]
    InProgress,
    /// The outcome is unknown because leadership was lost or the group failed.
    #[error(
        "the change may or may not have been applied: {0}; run `atoll node list` to check the \
         current membership"
    )]
    Unknown(String),
    /// The request was not sent because there is no leader. The message gives the cause and the
    /// corrective action.
    #[error("{0}")]
    NoLeader(String),
}

/// The members of a group. The roles are only meaningful in the region group.
pub type Members = BTreeMap<MemberId, NodeRole>;

/// The target membership of every group in a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipPlan {
    layout: Layout,
    members: Members,
    orders: BTreeMap<GroupId, Vec<MemberId>>,
    /// Members that keep a replica even if they are not voters.
    learners: BTreeMap<GroupId, Vec<MemberId>>,
}

impl MembershipPlan {
    /// Computes the plan for `members`, using the configured `zones`.
    #[must_use]
    pub fn new(
        layout: Layout,
        factor: ReplicationFactor,
        members: Members,
        zones: &BTreeMap<NodeId, Zone>,
    ) -> Self {
        let (placed, spare) = placement_members(&members, factor.get());
        let mut orders = replicas(layout, factor, &placed, zones);
        if !placed.is_empty() {
            // Spare members vote, but lead only if no other member is available.
            for order in orders.values_mut() {
                order.extend(&spare);
            }
        }
        Self {
            layout,
            orders,
            learners: learners(layout, factor, &members, zones),
            members,
        }
    }

    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// All nodes of the region with their roles.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the voters of a group in leader preference order. The result is empty if the group
    /// is not in this plan's layout.
    #[must_use]
    pub fn order(&self, group: GroupId) -> &[MemberId] {
        self.orders.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns the voters and learners that should hold a replica of the group.
    #[must_use]
    pub fn replicas(&self, group: GroupId) -> BTreeSet<MemberId> {
        let learners = self.learners.get(&group).into_iter().flatten();
        self.order(group).iter().chain(learners).copied().collect()
    }

    /// Returns the next membership change that the group's leader should make to match this plan.
    /// `is_caught_up` reports whether a learner has caught up with the leader.
    #[must_use]
    pub fn next_step(
        &self,
        local: MemberId,
        group: &GroupMembers,
        is_caught_up: impl Fn(MemberId) -> bool,
    ) -> MembershipStep {
        let order = self.order(group.group);
        if order.is_empty() {
            return MembershipStep::None;
        }
        let holders = self.replicas(group.group);
        // Stop copying the group to learners that only an earlier plan needed. The members of the
        // region group leave last, because they define the region.
        let learners = group
            .nodes
            .keys()
            .copied()
            .filter(|member| !group.voters.contains(*member));
        let obsolete: BTreeSet<MemberId> = learners
            .filter(|member| *member != local && !holders.contains(member) && !is_caught_up(*member))
            .collect();
        if !obsolete.is_empty() && group.group != REGION_GROUP && !group.voters.is_joint() {
            return MembershipStep::Remove(obsolete);
        }
        let missing: BTreeSet<MemberId> = holders
            .iter()
            .copied()
            .filter(|member| !group.nodes.contains_key(member))
            .collect();
        if !missing.is_empty() {
            return MembershipStep::AddLearners(missing);
        }
        let current = group.voters.latest();
        if group.voters.is_joint() {
            // Complete a pending joint consensus first, even if another leader started it.
            return MembershipStep::SetVoters(current.clone());
        }
        let mut target: BTreeSet<MemberId> = order.iter().copied().collect();
        // The leader remains a voter until it has transferred leadership.
        target.insert(local);
        if *current != target {
            let behind: BTreeSet<MemberId> = target
                .difference(current)
                .copied()
                .filter(|member| !is_caught_up(*member))
                .collect();
            return if behind.is_empty() {
                MembershipStep::SetVoters(target)
            } else {
                MembershipStep::WaitFor(behind)
            };
        }
        let is_wanted = |member: &MemberId| target.contains(member) || holders.contains(member);
        let members = group.nodes.keys().copied();
        let removed: BTreeSet<MemberId> = members.filter(|member| !is_wanted(member)).collect();
        if removed.is_empty() {
            MembershipStep::None
        } else {
            MembershipStep::Remove(removed)
        }
    }

    /// Returns whether the group's membership matches the plan, regardless of which member leads.
    #[must_use]
    pub fn is_satisfied_by(&self, group: &GroupMembers) -> bool {
        let target: BTreeSet<MemberId> = self.order(group.group).iter().copied().collect();
        let nodes: BTreeSet<MemberId> = group.nodes.keys().copied().collect();
        !group.voters.is_joint() && *group.voters.latest() == target && nodes == self.replicas(group.group)
    }
}

/// Places each group on `members`. Every replica list is empty if there are no members.
fn replicas(
    layout: Layout,
    factor: ReplicationFactor,
    members: &[MemberId],
    zones: &BTreeMap<NodeId, Zone>,
) -> BTreeMap<GroupId, Vec<MemberId>> {
    // Only one incarnation of a node is a member at a time. If there were two, the later one would
    // be the reachable one.
    let by_name: BTreeMap<NodeId, MemberId> = members.iter().map(|member| (member.node, *member)).collect();
    let nodes: Vec<ReplicaAssignmentNode> = by_name
        .keys()
        .map(|node| ReplicaAssignmentNode {
            id: *node,
            zone: zones.get(node).copied(),
        })
        .collect();
    let placement = place(layout, factor, &nodes).into_iter();
    placement
        .map(|(group, nodes)| (group, nodes.iter().map(|node| by_name[node]).collect()))
        .collect()
}

/// Returns, for each group, the members that keep a replica even if they are not voters. For the
/// region group, these are all members that are not leaving. For any other group, they are the
/// drained nodes that would hold it if they were active.
fn learners(
    layout: Layout,
    factor: ReplicationFactor,
    members: &Members,
    zones: &BTreeMap<NodeId, Zone>,
) -> BTreeMap<GroupId, Vec<MemberId>> {
    let remaining: Vec<MemberId> = members
        .iter()
        .filter(|(_, role)| **role != NodeRole::Leaving)
        .map(|(member, _)| *member)
        .collect();
    let is_drained = |member: &MemberId| members.get(member) == Some(&NodeRole::Drained);
    let mut learners = if remaining.iter().any(is_drained) {
        replicas(layout, factor, &remaining, zones)
    } else {
        BTreeMap::new()
    };
    for holders in learners.values_mut() {
        holders.retain(is_drained);
    }
    learners.insert(REGION_GROUP, remaining);
    learners
}

/// Returns two lists: the members on which partitions are placed, and any drained members that must
/// also vote to reach the replication factor.
fn placement_members(members: &Members, factor: usize) -> (Vec<MemberId>, Vec<MemberId>) {
    let with_role = |target: NodeRole| {
        let found = members.iter().filter(move |(_, role)| **role == target);
        found.map(|(member, _)| *member).collect::<Vec<_>>()
    };
    let mut active = with_role(NodeRole::Active);
    let mut drained = with_role(NodeRole::Drained);
    if active.is_empty() {
        // Partitions must be placed somewhere, so fall back to the drained nodes.
        active = std::mem::take(&mut drained);
    }
    drained.truncate(factor.saturating_sub(active.len()));
    (active, drained)
}

/// The current membership of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMembers {
    pub group: GroupId,
    pub voters: Voters,
    /// All voters and learners. The roles are only meaningful in the region group.
    pub nodes: Members,
}

/// The next membership action for a group's leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// No action is needed while this node leads the group.
    None,
    /// Add these members as learners.
    AddLearners(BTreeSet<MemberId>),
    /// Wait for these learners to catch up.
    WaitFor(BTreeSet<MemberId>),
    /// Replace the voters with these members.
    SetVoters(BTreeSet<MemberId>),
    /// Remove these members from the group.
    Remove(BTreeSet<MemberId>),
}

#[cfg(test)]
#[path = "membership_test.rs"]
mod tests;
