//! Collects authoritative group memberships from the leaders, including for groups that this node
//! does not belong to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::model::consensus::{GroupMembers, MemberId, Members, NodeRole, REGION_GROUP, Voters};
use crate::model::ids::NodeId;
use crate::model::partition_set::PartitionSet;
use crate::model::raft::RaftNodeId;
use crate::region::multi_raft::MultiRaft;
use crate::region::nodes_view::{NodeState, NodesView, RegionNodeView};
use crate::wire::group::{GroupRequest, GroupResponse, LedGroup};

/// Timeout for querying the memberships of the groups that a node leads.
const TIMEOUT: Duration = Duration::from_secs(1);

impl MultiRaft {
    /// Returns the memberships of the `wanted` groups that this node leads with a valid lease.
    pub(super) async fn led_groups(&self, wanted: PartitionSet) -> Vec<LedGroup> {
        let mut found = Vec::new();
        // A peer may request partitions that do not exist.
        let wanted = wanted.intersection(&PartitionSet::all(self.context.identity.partitions));
        for partition in wanted
            .iter()
            .filter(|partition| self.context.groups.leads_group(*partition))
        {
            let Some(group) = self.group(partition) else {
                continue;
            };
            // Check the lease after the read, which proves that no other leader could have changed
            // the membership.
            if let Some(report) = group.leader_view().await
                && self.context.groups.leads_group_by_lease(partition)
            {
                found.push(report);
            }
        }
        found
    }

    /// Fetches the memberships of the `wanted` groups from their leaders, omitting groups whose
    /// leader does not respond.
    pub(super) async fn fetch_memberships(&self, wanted: PartitionSet) -> Vec<LedGroup> {
        let mut by_leader: BTreeMap<NodeId, PartitionSet> = BTreeMap::new();
        for partition in wanted.iter() {
            if let Some(leader) = self.context.groups.leader(partition) {
                by_leader.entry(leader).or_default().insert(partition);
            }
        }
        let calls = by_leader.into_iter().map(|(node, part)| async move {
            if node == self.local_id.node {
                return self.led_groups(part).await;
            }
            let request = GroupRequest::Groups(part);
            match self.call_group(node, REGION_GROUP, &request, TIMEOUT).await {
                Ok(GroupResponse::Groups(mut groups)) => {
                    groups.retain(|group| part.contains(group.partition));
                    groups
                }
                _ => Vec::new(),
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns whether all leaders confirm that `members` have left every group except the region
    /// group.
    pub(super) async fn have_left(&self, members: &BTreeSet<MemberId>) -> bool {
        let mut others = PartitionSet::all(self.context.identity.partitions);
        others.remove(REGION_GROUP);
        let reports = self.fetch_memberships(others).await;
        let has_member = |report: &LedGroup| members.iter().any(|member| report.contains(*member));
        reports.len() == others.len() && !reports.iter().any(has_member)
    }

    /// Returns the region's member nodes according to this node's placement plan.
    #[must_use]
    pub fn region_nodes(&self) -> Vec<NodeId> {
        let state = self.lock();
        state.plan.members().keys().map(|member| member.node).collect()
    }

    /// Returns the membership of every group, falling back to local state if its leader does not
    /// respond.
    async fn all_groups(&self) -> Vec<GroupMembers> {
        let all = PartitionSet::all(self.context.identity.partitions);
        let reports = self.fetch_memberships(all).await;
        let mut groups: Vec<GroupMembers> = {
            let state = self.lock();
            state.groups.iter().map(|group| group.members.clone()).collect()
        };
        for members in reports.iter().filter_map(members_from_report) {
            let index = usize::from(members.partition.0);
            groups[index] = members;
        }
        groups
    }

    /// Returns the region's nodes and the progress of its groups toward the planned placement.
    pub async fn nodes_view(&self) -> NodesView {
        let groups = self.all_groups().await;
        let now = self.now();
        let (plan, suspected) = {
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
                view.is_some_and(|view| view.down_reason.is_none())
            };
            let is_suspected = member.is_some_and(|(member, _)| suspected.contains(&member));
            RegionNodeView {
                node,
                state: match member.map(|(_, role)| role) {
                    Some(NodeRole::Active) => NodeState::Active,
                    Some(NodeRole::Drained) => NodeState::Drained,
                    Some(NodeRole::Leaving) => NodeState::Leaving,
                    None => NodeState::NotAdded,
                },
                incarnation: member.map(|(member, _)| member.incarnation),
                is_reachable: node == self.local_id.node || (!is_suspected && is_connected()),
                replicas: member.map_or(0, |(member, _)| count(&|group| group.nodes.contains_key(&member))),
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
            settled: count(&|group| plan.is_satisfied_by(group)),
            nodes,
        }
    }
}

/// Converts a leader's report into a membership. Returns `None` if its voter sets are invalid.
fn members_from_report(report: &LedGroup) -> Option<GroupMembers> {
    let members = |set: &BTreeSet<RaftNodeId>| -> BTreeSet<MemberId> {
        set.iter().filter_map(RaftNodeId::member).collect()
    };
    let sets: Vec<BTreeSet<MemberId>> = report.members.voters.iter().map(members).collect();
    let voters = match sets.as_slice() {
        [current] if !current.is_empty() => Voters::new(current.clone()),
        [current, next] if !current.is_empty() && !next.is_empty() => {
            Voters::joint(current.clone(), next.clone())
        }
        _ => return None,
    };
    let nodes = report.members.nodes.iter();
    let nodes: Members = nodes
        .filter_map(|(node, role)| Some((node.member()?, *role)))
        .collect();
    Some(GroupMembers {
        partition: report.partition,
        voters,
        nodes,
    })
}
