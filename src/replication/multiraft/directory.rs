//! Collects authoritative group memberships from the leaders, including for groups that this node
//! does not belong to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_core::format::group::{GroupRequest, GroupResponse, LedGroup};
use atoll_core::model::consensus::{
    GroupId, GroupMembers, MemberId, Members, REGION_GROUP, RaftNodeId, Voters,
};
use atoll_core::model::ids::NodeId;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::GroupState;
use crate::multiraft::leases::Leases;
use crate::multiraft::running::RunningGroups;

/// Timeout for querying the memberships of the groups that a node leads.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Queries and reports the memberships of groups.
pub(super) struct GroupDirectory {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) leases: Arc<Leases>,
    pub(super) client: Arc<NodeClient>,
    pub(super) partitions: Arc<GroupPartitions>,
}

impl GroupDirectory {
    /// Returns the memberships of the `wanted` groups that this node leads with a valid lease.
    pub(super) async fn led_groups(&self, wanted: &BTreeSet<GroupId>) -> Vec<LedGroup> {
        let mut found = Vec::new();
        for raft in self.running.get_each(wanted) {
            let group = raft.id();
            if !self.partitions.is_serving(group) {
                continue;
            }
            // Check the lease after the read, which proves that no other leader could have changed
            // the membership.
            if let Some(report) = raft.leader_view().await
                && self.partitions.is_serving(group)
                && self.leases.holds_group_lease(group)
            {
                found.push(report);
            }
        }
        found
    }

    /// Fetches the memberships of the `wanted` groups from their leaders, omitting groups whose
    /// leader does not respond.
    pub(super) async fn fetch_memberships(&self, wanted: &BTreeSet<GroupId>) -> Vec<LedGroup> {
        let mut by_leader: BTreeMap<NodeId, BTreeSet<GroupId>> = BTreeMap::new();
        for &group in wanted {
            if let Some(leader) = self.partitions.leader(group) {
                by_leader.entry(leader).or_default().insert(group);
            }
        }
        let calls = broadcast(by_leader, |(node, part)| async move {
            if node == self.consensus.local_node() {
                return self.led_groups(&part).await;
            }
            let request = GroupRequest::Groups(part.clone());
            let call = self.client.call_node(node, &request, TIMEOUT);
            match call.await {
                Ok(GroupResponse::Groups(mut groups)) => {
                    groups.retain(|report| part.contains(&report.group));
                    groups
                }
                _ => Vec::new(),
            }
        });
        calls.responses().await.into_iter().flatten().collect()
    }

    /// Returns whether all leaders confirm that `members` have left every group except the region
    /// group.
    pub(super) async fn have_left(&self, members: &BTreeSet<MemberId>) -> bool {
        let mut others: BTreeSet<_> = self.consensus.layout().groups().collect();
        others.remove(&REGION_GROUP);
        let reports = self.fetch_memberships(&others).await;
        let has_member = |report: &LedGroup| members.iter().any(|member| report.contains(*member));
        reports.len() == others.len() && !reports.iter().any(has_member)
    }

    /// Returns the membership of every group, falling back to local state if its leader does not
    /// respond.
    pub(super) async fn all_groups(&self) -> Vec<GroupMembers> {
        let all = self.consensus.layout().groups().collect();
        let reports = self.fetch_memberships(&all).await;
        let members = |group: &GroupState| {
            let report = reports.iter().find(|report| report.group == group.id());
            let reported = report.and_then(members_from_report);
            reported.unwrap_or_else(|| group.members.clone())
        };
        self.consensus.lock().groups().map(members).collect()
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
    let nodes: Members = report
        .members
        .nodes
        .iter()
        .filter_map(|(node, role)| Some((node.member()?, *role)))
        .collect();
    Some(GroupMembers {
        group: report.group,
        voters,
        nodes,
    })
}
