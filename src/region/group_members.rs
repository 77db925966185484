//! Collects authoritative group memberships from the leaders, including for groups that this node
//! does not belong to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::context::views::{NodeState, NodesView, RegionNodeView};
use crate::model::agreement::{GroupMembers, MemberId, Members, NodeRole, REGION_GROUP, Voters};
use crate::model::ids::NodeId;
use crate::model::partition_set::PartitionSet;
use crate::model::raft::RaftNodeId;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupAnswer, GroupRequest, LedGroup};

/// Timeout for querying the memberships of the groups that a node leads.
const TIMEOUT: Duration = Duration::from_secs(1);

impl MultiRaft {
    /// Returns the memberships of the `wanted` groups that this node leads with a valid lease.
    pub(super) async fn led_groups(&self, wanted: PartitionSet) -> Vec<LedGroup> {
        let mut found = Vec::new();
        // A peer may request partitions that do not exist.
        let wanted = wanted.and(&PartitionSet::all(self.context.identity.partitions));
        for partition in wanted
            .iter()
            .filter(|partition| self.context.groups.decides(*partition))
        {
            let Some(group) = self.group(partition) else {
                continue;
            };
            // Check the lease after the read, which proves that no other leader could have changed
            // the membership.
            if let Some(led) = group.led().await
                && self.context.groups.decides_by_lease(partition)
            {
                found.push(led);
            }
        }
        found
    }

    /// Fetches the memberships of the `wanted` groups from their leaders, omitting groups whose
    /// leader does not respond.
    pub(super) async fn ask_groups(&self, wanted: PartitionSet) -> Vec<LedGroup> {
        let mut asked: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
        for partition in wanted.iter() {
            if let Some(leader) = self.context.groups.leader(partition) {
                asked.entry(leader).or_default().insert(partition);
            }
        }
        let asking = asked.into_iter().map(|(node, part)| async move {
            if node == self.own.node {
                return self.led_groups(part).await;
            }
            let request = GroupRequest::Groups(part);
            match self.ask_group(node, REGION_GROUP, &request, TIMEOUT).await {
                Ok(GroupAnswer::Groups(mut groups)) => {
                    groups.retain(|group| part.contains(group.partition));
                    groups
                }
                _ => Vec::new(),
            }
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    /// Returns whether all leaders confirm that `members` have left every group except the region
    /// group.
    pub(super) async fn have_left(&self, members: &BTreeSet<MemberId>) -> bool {
        let mut others = PartitionSet::all(self.context.identity.partitions);
        others.remove(REGION_GROUP);
        let told = self.ask_groups(others).await;
        let is_in = |led: &LedGroup| members.iter().any(|member| led.has(*member));
        told.len() == others.len() && !told.iter().any(is_in)
    }

    /// Returns the region's member nodes according to the local plan.
    #[must_use]
    pub fn region_nodes(&self) -> Vec<NodeId> {
        let state = self.lock();
        state.plan.members().keys().map(|member| member.node).collect()
    }

    /// Returns the membership of every group, falling back to local state if its leader does not
    /// respond.
    async fn all_groups(&self) -> Vec<GroupMembers> {
        let all = PartitionSet::all(self.context.identity.partitions);
        let told = self.ask_groups(all).await;
        let mut groups: Vec<GroupMembers> = {
            let state = self.lock();
            state.groups.iter().map(|group| group.members.clone()).collect()
        };
        for members in told.iter().filter_map(members_of) {
            let place = usize::from(members.partition.0);
            groups[place] = members;
        }
        groups
    }

    /// Returns the region's nodes and the progress of its groups toward the planned placement.
    pub async fn nodes_view(&self) -> NodesView {
        let groups = self.all_groups().await;
        let now = self.now();
        let (plan, gone) = {
            let state = self.lock();
            (Arc::clone(&state.plan), state.liveness.suspected(now))
        };
        let leaders: Vec<Option<NodeId>> = groups
            .iter()
            .map(|group| self.context.groups.leader(group.partition))
            .collect();
        let count = |holds: &dyn Fn(&GroupMembers) -> bool| {
            let found = groups.iter().filter(|group| holds(group)).count();
            u16::try_from(found).unwrap_or(u16::MAX)
        };
        let view_of = |node: NodeId, member: Option<(MemberId, NodeRole)>| {
            let leads = leaders.iter().filter(|leader| **leader == Some(node)).count();
            let is_connected = || {
                let view = self.context.nodes.view(&node, now);
                view.is_some_and(|view| view.down.is_none())
            };
            let silent = member.is_some_and(|(member, _)| gone.contains(&member));
            RegionNodeView {
                node,
                state: match member.map(|(_, role)| role) {
                    Some(NodeRole::Active) => NodeState::Active,
                    Some(NodeRole::Drained) => NodeState::Drained,
                    Some(NodeRole::Leaving) => NodeState::Leaving,
                    None => NodeState::NotAdded,
                },
                incarnation: member.map(|(member, _)| member.incarnation),
                is_reached: node == self.own.node || (!silent && is_connected()),
                copies: member.map_or(0, |(member, _)| count(&|group| group.nodes.contains_key(&member))),
                votes: member.map_or(0, |(member, _)| count(&|group| group.voters.contains(member))),
                leads: u16::try_from(leads).unwrap_or(u16::MAX),
            }
        };
        let members = plan.members().iter();
        let mut nodes: Vec<RegionNodeView> = members
            .map(|(member, role)| view_of(member.node, Some((*member, *role))))
            .collect();
        let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.node).collect();
        let others = self.nodes.keys().filter(|node| !known.contains(node));
        nodes.extend(others.map(|node| view_of(*node, None)));
        nodes.sort_by_key(|node| node.node);
        NodesView {
            region: self.context.identity.region,
            replication_factor: self.factor.get(),
            partitions: self.context.identity.partitions.get(),
            settled: count(&|group| plan.is_reached_by(group)),
            nodes,
        }
    }
}

/// Converts a leader's report into a membership. Returns `None` if its voter sets are invalid.
fn members_of(led: &LedGroup) -> Option<GroupMembers> {
    let members = |set: &BTreeSet<RaftNodeId>| -> BTreeSet<MemberId> {
        set.iter().filter_map(RaftNodeId::member).collect()
    };
    let sets: Vec<BTreeSet<MemberId>> = led.members.voters.iter().map(members).collect();
    let voters = match sets.as_slice() {
        [current] if !current.is_empty() => Voters::new(current.clone()),
        [current, next] if !current.is_empty() && !next.is_empty() => {
            Voters::joint(current.clone(), next.clone())
        }
        _ => return None,
    };
    let nodes = led.members.nodes.iter();
    let nodes: Members = nodes
        .filter_map(|(node, role)| Some((node.member()?, *role)))
        .collect();
    Some(GroupMembers {
        partition: led.partition,
        voters,
        nodes,
    })
}
