//! Which nodes a region has, which of them vote in each group, and the next step from how a group is to how it should be.
//!
//! The nodes of a region stand in the membership of the group of partition 0 ([`REGION_GROUP`]), which all of them are in:
//! a change of it is agreed on like anything else. The leader of every other group follows it, one safe step after the
//! other, and so does a leader that comes after it: there is nothing to remember between the steps.
//!
//! **Copies.** All nodes are in the region's group. In each other group are those that placement names, which vote; a drained node
//! keeps the copies that it would have if it were active, without votes, so that it need not get them again.
//!
//! **Steps.** Nodes that are missing learn first; when they have what the group has, the voters are replaced, by joint
//! consensus; who does not vote any more and is to have no copy is forgotten then, and gives its copy up by itself. The number of
//! voters is that of the replication factor, and a copy more is there before one is given up, so that no step lowers how many losses a
//! partition survives.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::agreement::factor::ReplicationFactor;
use crate::model::agreement::member::MemberId;
use crate::model::agreement::placement::{Placement, PlacementNode};
use crate::model::agreement::voters::Voters;
use crate::model::ids::{NodeId, PartitionCount, PartitionId, Zone};

/// The group whose membership is that of the region.
pub const REGION_GROUP: PartitionId = PartitionId(0);

/// What a node of a region is for. The order of the variants is persisted: append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub enum NodeRole {
    /// It votes and leads where it is placed.
    #[default]
    Active,
    /// It leads nothing, and votes only where there are too few others. It keeps its copies.
    Drained,
    /// It is to have nothing any more.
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

/// What an operator wants of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// It is to take part, or again.
    Add,
    /// See [`NodeRole::Drained`].
    Drain,
    /// It is to have nothing any more.
    Remove {
        /// Also where partitions have fewer copies afterwards than they should.
        fewer_copies: bool,
    },
}

/// Why a node is not changed. Each says what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeNodeError {
    /// It is not one of the region's by configuration.
    #[error(
        "{0} is not listed for this region in the region leader's regions.toml: add it on all \
         nodes and reload the configuration"
    )]
    NotConfigured(NodeId),
    /// It is no member.
    #[error("{0} is not a member of this region: run `atoll node list` to see the members")]
    NotAMember(NodeId),
    /// It was never met.
    #[error("{0} is unreachable: start it with the same regions.toml as the other nodes, then try again")]
    NotReached(NodeId),
    /// Its disk is another one than that of the member with its name.
    #[error(
        "{} is already a member of this region as {member}, whose disk was lost: run `atoll node \
         remove {}` first, then add it again", member.node, member.node
    )]
    OtherIncarnation {
        /// The member.
        member: MemberId,
    },
    /// There would be nobody left.
    #[error("{0} is the only active node in this region: add another node first")]
    LastNode(NodeId),
    /// There would be too few copies.
    #[error(
        "removing {node} would leave this region with {left} nodes for {factor} replicas: add \
         another node first, or pass `--fewer-copies` to accept fewer replicas"
    )]
    FewerCopies {
        /// Which.
        node: NodeId,
        /// How many nodes are left.
        left: usize,
        /// How many copies there should be.
        factor: usize,
    },
    /// Those that are left could not agree on it.
    #[error(
        "without {node}, too few nodes in this region are reachable to form a quorum \
         (unreachable: {}): start them first", .silent.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    TooManySilent {
        /// Which.
        node: NodeId,
        /// Who is not heard.
        silent: BTreeSet<NodeId>,
    },
    /// Another change is under way.
    #[error("another membership change is in progress in this region: try again in a second")]
    UnderWay,
    /// The leader was lost, or the group has failed.
    #[error(
        "the change may or may not have been applied: {0}; run `atoll node list` to check the \
         current membership"
    )]
    Unknown(String),
    /// No leader was asked, since there is none; the text says why, and what to do.
    #[error("{0}")]
    NoLeader(String),
}

/// The members of a group, with their roles where it is that of the region.
pub type Members = BTreeMap<MemberId, NodeRole>;

/// Which nodes of a region have a copy of a partition, besides those that vote for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Copies {
    /// All of them.
    Everywhere,
    /// None but drained ones that would vote if they were active.
    Placed,
}

/// How it is in this version.
pub const COPIES: Copies = Copies::Placed;

/// How the groups of a region should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    members: Members,
    orders: Vec<Vec<MemberId>>,
    /// By partition: who has a copy and no vote.
    learners: Vec<Vec<MemberId>>,
}

impl Plan {
    /// The plan for these members. `zones` are those of the configuration.
    #[must_use]
    pub fn new(
        partitions: PartitionCount,
        factor: ReplicationFactor,
        members: Members,
        zones: &BTreeMap<NodeId, Zone>,
    ) -> Self {
        Self::with(COPIES, partitions, factor, members, zones)
    }

    fn with(
        copies: Copies,
        partitions: PartitionCount,
        factor: ReplicationFactor,
        members: Members,
        zones: &BTreeMap<NodeId, Zone>,
    ) -> Self {
        let (placed, spare) = placed(&members, factor.get());
        let mut orders = replicas(partitions, factor, &placed, zones);
        if !placed.is_empty() {
            // They vote, and lead when nobody else is there.
            for order in &mut orders {
                order.extend(&spare);
            }
        }
        let mut learners = match copies {
            Copies::Everywhere => partitions.ids().map(|_| staying(&members)).collect(),
            Copies::Placed => learners(partitions, factor, &members, zones),
        };
        for (learners, order) in learners.iter_mut().zip(&orders) {
            learners.retain(|member| !order.contains(member));
        }
        Self {
            members,
            orders,
            learners,
        }
    }

    /// All nodes of the region with their roles.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The voters of a partition, in the order in which they should lead it.
    ///
    /// # Panics
    /// When there is no such partition.
    #[must_use]
    pub fn order(&self, partition: PartitionId) -> &[MemberId] {
        &self.orders[usize::from(partition.0)]
    }

    /// Who is to have a copy of a partition, with a vote or without.
    ///
    /// # Panics
    /// When there is no such partition.
    #[must_use]
    pub fn copies(&self, partition: PartitionId) -> BTreeSet<MemberId> {
        let learners = &self.learners[usize::from(partition.0)];
        self.order(partition).iter().chain(learners).copied().collect()
    }

    /// What the leader of a group does next. `is_abreast` says of a member that learns whether it has what the leader has.
    #[must_use]
    pub fn next_step(
        &self,
        own: MemberId,
        group: &GroupMembers,
        is_abreast: impl Fn(MemberId) -> bool,
    ) -> MembershipStep {
        let order = self.order(group.partition);
        if order.is_empty() {
            return MembershipStep::None;
        }
        let copies = self.copies(group.partition);
        let missing: BTreeSet<MemberId> = copies
            .iter()
            .copied()
            .filter(|member| !group.nodes.contains_key(member))
            .collect();
        if !missing.is_empty() {
            return MembershipStep::Learn(missing);
        }
        let now = group.voters.latest();
        if group.voters.is_joint() {
            // What was begun is finished first, whoever has begun it.
            return MembershipStep::Vote(now.clone());
        }
        let mut wanted: BTreeSet<MemberId> = order.iter().copied().collect();
        // Who leads votes until it has handed over.
        wanted.insert(own);
        if *now != wanted {
            let behind: BTreeSet<MemberId> = wanted
                .difference(now)
                .copied()
                .filter(|member| !is_abreast(*member))
                .collect();
            return if behind.is_empty() {
                MembershipStep::Vote(wanted)
            } else {
                MembershipStep::WaitFor(behind)
            };
        }
        let is_wanted = |member: &MemberId| wanted.contains(member) || copies.contains(member);
        let members = group.nodes.keys().copied();
        let forgotten: BTreeSet<MemberId> = members.filter(|member| !is_wanted(member)).collect();
        if forgotten.is_empty() {
            MembershipStep::None
        } else {
            MembershipStep::Forget(forgotten)
        }
    }

    /// Whether a group is as it should be, whoever leads it.
    #[must_use]
    pub fn is_reached_by(&self, group: &GroupMembers) -> bool {
        let wanted: BTreeSet<MemberId> = self.order(group.partition).iter().copied().collect();
        let nodes: BTreeSet<MemberId> = group.nodes.keys().copied().collect();
        !group.voters.is_joint() && *group.voters.latest() == wanted && nodes == self.copies(group.partition)
    }
}

/// Where placement puts the partitions on these members; nowhere where there are none.
fn replicas(
    partitions: PartitionCount,
    factor: ReplicationFactor,
    members: &[MemberId],
    zones: &BTreeMap<NodeId, Zone>,
) -> Vec<Vec<MemberId>> {
    // One incarnation of a node is a member at a time; were there two, the later one is the one that can be reached.
    let by_name: BTreeMap<NodeId, MemberId> = members.iter().map(|member| (member.node, *member)).collect();
    if by_name.is_empty() {
        return partitions.ids().map(|_| Vec::new()).collect();
    }
    let nodes: Vec<PlacementNode> = by_name
        .keys()
        .map(|node| PlacementNode {
            id: *node,
            zone: zones.get(node).copied(),
        })
        .collect();
    let placement = Placement::new(partitions, factor.at_most(nodes.len()), &nodes);
    let of = |partition| {
        let nodes = placement.replicas(partition).iter();
        nodes.map(|node| by_name[node]).collect()
    };
    partitions.ids().map(of).collect()
}

/// Everybody who is not to leave.
fn staying(members: &Members) -> Vec<MemberId> {
    let staying = members.iter().filter(|(_, role)| **role != NodeRole::Leaving);
    staying.map(|(member, _)| *member).collect()
}

/// Who has copies, also without votes: everybody of the region's group, and drained nodes of what they would have if they were active.
fn learners(
    partitions: PartitionCount,
    factor: ReplicationFactor,
    members: &Members,
    zones: &BTreeMap<NodeId, Zone>,
) -> Vec<Vec<MemberId>> {
    let staying = staying(members);
    let is_drained = |member: &MemberId| members.get(member) == Some(&NodeRole::Drained);
    let mut learners: Vec<Vec<MemberId>> = match staying.iter().any(is_drained) {
        true => replicas(partitions, factor, &staying, zones),
        false => partitions.ids().map(|_| Vec::new()).collect(),
    };
    for copies in &mut learners {
        copies.retain(is_drained);
    }
    learners[usize::from(REGION_GROUP.0)] = staying;
    learners
}

/// Who is to be placed, and who fills up what the factor needs beyond them.
fn placed(members: &Members, factor: usize) -> (Vec<MemberId>, Vec<MemberId>) {
    let with = |wanted: NodeRole| {
        let found = members.iter().filter(move |(_, role)| **role == wanted);
        found.map(|(member, _)| *member).collect::<Vec<_>>()
    };
    let (mut active, mut drained) = (with(NodeRole::Active), with(NodeRole::Drained));
    if active.is_empty() {
        // Somebody must.
        active = std::mem::take(&mut drained);
    }
    drained.truncate(factor.saturating_sub(active.len()));
    (active, drained)
}

/// A group as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMembers {
    /// Which partition's.
    pub partition: PartitionId,
    /// Who votes.
    pub voters: Voters,
    /// All members, voters and those who learn; with the roles of nodes in the group of the region.
    pub nodes: Members,
}

/// What the leader of a group does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Nothing: the group is as it should be, as long as this node leads it.
    None,
    /// Let these learn.
    Learn(BTreeSet<MemberId>),
    /// Wait until these have learned what there is.
    WaitFor(BTreeSet<MemberId>),
    /// These are to vote from now on, and no others.
    Vote(BTreeSet<MemberId>),
    /// These do not belong to the group any more.
    Forget(BTreeSet<MemberId>),
}

#[cfg(test)]
#[path = "membership_test.rs"]
mod tests;
