//! Lists, adds, drains and removes the nodes of the region, and detects this node's removal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::CallError;
use atoll_cluster::state::{FencedNodes, GroupTable, NodeTable};
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::format::keys::{meta, raft};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{
    ChangeNodeError, GroupMembers, MemberId, Members, NodeChange, NodeRole, REGION_GROUP,
};
use atoll_core::model::ids::NodeId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::wait::{RetryPolicy, wait_until};
use atoll_storage::Database;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::nodes_view::{NodeState, NodesView, RegionGroupView, RegionNodeView};
use crate::multiraft::read_index::ReadIndex;
use crate::multiraft::router::Router;
use crate::multiraft::running::RunningGroups;
use crate::raft::MembershipChangeError;

/// Timeout for a node change request to the region group's leader.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Slow, because each failure is logged.
const CATCH_UP_RETRY: RetryPolicy = RetryPolicy::every(Duration::from_secs(1));

/// Timeout for querying the region's members. The queried node may need to contact the leader.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Mean number of routine membership checks that the leader serves per check interval.
const CHECKS_PER_INTERVAL: usize = 10;

/// Overall timeout for a node change, including retries.
const CHANGE_DEADLINE: Duration = Duration::from_secs(25);

/// A removal from a placement engine. The global engine has already checked the replica count.
const REMOVE: NodeChange = NodeChange::Remove { fewer_replicas: true };

/// Manages the region's membership, which the region group stores.
pub struct NodeMembership {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) router: Arc<Router>,
    pub(super) client: Arc<NodeClient>,
    pub(super) reads: Arc<ReadIndex>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) nodes: Arc<NodeTable>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) fenced: Arc<FencedNodes>,
    pub(super) database: Database,
    /// Whether this node took part in the bootstrap of the region.
    pub(super) is_initial_member: bool,
}

impl NodeMembership {
    /// Returns the region's nodes and the progress of its groups toward the planned placement.
    pub async fn nodes_view(&self) -> NodesView {
        let groups = self.directory.all_groups().await;
        let now = self.consensus.now();
        let plan;
        let suspected;
        let is_split_pending;
        {
            let state = self.consensus.lock();
            plan = Arc::clone(&state.plan);
            suspected = state.liveness.suspected(now);
            is_split_pending = state.is_split_pending();
        }
        let count = |holds: &dyn Fn(&GroupMembers) -> bool| {
            let found: usize = groups
                .iter()
                .filter(|group| holds(group))
                .map(|members| members.group.partition_count())
                .sum();
            u16::try_from(found).unwrap_or(u16::MAX)
        };
        let view_of = |node: NodeId, member: Option<(MemberId, NodeRole)>| {
            let is_suspected = match member {
                Some((member, _)) => suspected.contains(&member),
                None => self.nodes.is_unresponsive(&node, now),
            };
            RegionNodeView {
                node,
                state: match member.map(|(_, role)| role) {
                    Some(NodeRole::Active) => NodeState::Active,
                    Some(NodeRole::Drained) => NodeState::Drained,
                    Some(NodeRole::Leaving) => NodeState::Leaving,
                    None => NodeState::NotAdded,
                },
                incarnation: member.map(|(member, _)| member.incarnation),
                is_reachable: !is_suspected && self.is_connected(node),
                replicas: member.map_or(0, |(member, _)| count(&|group| group.nodes.contains_key(&member))),
                votes: member.map_or(0, |(member, _)| count(&|group| group.voters.contains(member))),
                leads: count(&|members| self.groups.leader(members.group.first) == Some(node)),
            }
        };
        let members = plan.members().iter();
        let mut nodes: Vec<RegionNodeView> = members
            .map(|(member, role)| view_of(member.node, Some((*member, *role))))
            .collect();
        let known: BTreeSet<NodeId> = nodes.iter().map(|node| node.node).collect();
        let others = self
            .consensus
            .configured
            .keys()
            .filter(|node| !known.contains(node));
        nodes.extend(others.map(|node| view_of(*node, None)));
        nodes.sort_by_key(|node| node.node);
        NodesView {
            region: self.consensus.region,
            replication_factor: self.consensus.factor.get(),
            partitions: self.consensus.partitions.get(),
            settled: count(&|group| !is_split_pending && plan.is_satisfied_by(group)),
            nodes,
            unsettled_placements: Vec::new(),
            groups: groups.iter().map(|members| self.group_view(members)).collect(),
        }
    }

    fn is_connected(&self, node: NodeId) -> bool {
        let view = self.nodes.view(&node, self.consensus.now());
        node == self.consensus.local_node() || view.is_some_and(|view| view.down_reason.is_none())
    }

    fn group_view(&self, members: &GroupMembers) -> RegionGroupView {
        let mut voters = Vec::new();
        let mut learners = Vec::new();
        for member in members.nodes.keys() {
            if members.voters.contains(*member) {
                voters.push(member.node);
            } else {
                learners.push(member.node);
            }
        }
        RegionGroupView {
            group: members.group,
            leader: self.groups.leader(members.group.first),
            voters,
            learners,
        }
    }

    /// Changes a node's role through the region group's leader. The other groups' leaders then
    /// adjust their memberships asynchronously.
    ///
    /// # Errors
    /// Returns [`ChangeNodeError`] if the change is rejected or its outcome is unknown.
    pub async fn change_node(&self, node: NodeId, change: NodeChange) -> Result<(), ChangeNodeError> {
        let changed = tokio::time::timeout(CHANGE_DEADLINE, self.try_change_node(node, change)).await;
        changed.unwrap_or_else(|_| {
            let text = format!("no response within {} s", CHANGE_DEADLINE.as_secs());
            Err(ChangeNodeError::Unknown(text))
        })
    }

    async fn try_change_node(&self, node: NodeId, change: NodeChange) -> Result<(), ChangeNodeError> {
        let mut was_sent = false;
        let mut retrier = RetryPolicy::ADMIN.start();
        loop {
            let leader = self.router.leader_of(SYSTEM_PARTITION).await.map_err(|error| {
                if was_sent {
                    // A node that responded with `NotLeader` may have appended the change before it
                    // was deposed.
                    ChangeNodeError::Unknown("the leader was lost and no new leader is known".to_owned())
                } else {
                    ChangeNodeError::NoLeader(error.to_string())
                }
            })?;
            was_sent = true;
            let changed = if leader == self.consensus.local_node() {
                self.change_node_as_leader(node, change).await
            } else {
                let request = GroupRequest::ChangeNode { node, change };
                let call = self.client.call_node(leader, &request, CHANGE_TIMEOUT);
                let unknown = |error: CallError| ChangeNodeError::Unknown(error.reason);
                match call.await.map_err(unknown)? {
                    GroupResponse::NodeChanged(changed) => Some(changed),
                    GroupResponse::NotLeader(_) => None,
                    _ => {
                        let text = format!("{leader} sent an unexpected response");
                        return Err(ChangeNodeError::Unknown(text));
                    }
                }
            };
            if let Some(changed) = changed {
                return changed;
            }
            retrier.pause().await;
        }
    }

    pub(super) async fn handle_change_node(&self, node: NodeId, change: NodeChange) -> GroupResponse {
        match self.change_node_as_leader(node, change).await {
            Some(changed) => GroupResponse::NodeChanged(changed),
            None => GroupResponse::NotLeader(self.groups.leader(SYSTEM_PARTITION)),
        }
    }

    /// Responds with the region's members if the local view is current: this node either holds the
    /// leader lease or has caught up with the leader.
    pub(super) async fn handle_members(&self) -> GroupResponse {
        let members = match self.running.get(REGION_GROUP) {
            _ if self.groups.leads_group_by_lease(SYSTEM_PARTITION) => {
                self.consensus.lock().plan.members().clone()
            }
            // Read from the group, because the plan lags slightly and a newly added node has none.
            Some(group) if self.reads.catch_up_with_leader(SYSTEM_PARTITION).await.is_ok() => {
                group.status().members.nodes
            }
            _ => Members::new(),
        };
        // A membership that does not include this node is not authoritative.
        if !members.contains_key(&self.consensus.local_id) {
            return GroupResponse::NotLeader(self.groups.leader(SYSTEM_PARTITION));
        }
        GroupResponse::Members(members)
    }

    /// Returns the factor by which membership checks may be slowed. Each response lists all members,
    /// so a large region spaces out the checks while the leader's heartbeats list this node.
    pub(super) fn check_slowdown(&self) -> u64 {
        let now = self.consensus.now();
        let leader = self.groups.leader(SYSTEM_PARTITION);
        let state = self.consensus.lock();
        let leader = leader.and_then(|node| state.member(node));
        let is_listed = leader.is_some_and(|leader| state.liveness.is_mutually_reachable(now, leader));
        if is_listed && self.groups.expelled().is_none() {
            state.plan.members().len().div_ceil(CHECKS_PER_INTERVAL) as u64
        } else {
            1
        }
    }

    /// Checks whether this node is still a member of the region. The check is needed because a node
    /// that is removed while offline is never notified. The members it last knew of may also have
    /// left, so every configured node is tried, starting with the last known leader.
    pub(super) async fn check_membership(&self) {
        if let Some(members) = self.confirmed_members().await {
            self.update_removal_status(&members);
        }
    }

    /// Returns the region's members, or `None` if no node can confirm that its view is current.
    async fn confirmed_members(&self) -> Option<Members> {
        if self.groups.leads_group_by_lease(SYSTEM_PARTITION) {
            return Some(self.consensus.lock().plan.members().clone());
        }
        // A leader without a lease queries the other nodes too. If it was replaced and its former
        // voters have left, no Raft message ever deposes it.
        let leader = self
            .groups
            .leader(SYSTEM_PARTITION)
            .filter(|node| *node != self.consensus.local_node());
        let others = self
            .consensus
            .configured
            .keys()
            .copied()
            .filter(|node| *node != self.consensus.local_node() && Some(*node) != leader);
        for node in leader.into_iter().chain(others) {
            let call = self
                .client
                .call_node(node, &GroupRequest::Members, MEMBERS_TIMEOUT);
            if let Ok(GroupResponse::Members(members)) = call.await {
                return Some(members);
            }
        }
        None
    }

    /// Returns whether [`Self::follow`] may have work to do, regardless of which node leads.
    pub fn differs_from(&self, global: &Self) -> bool {
        let members = self.consensus.lock().plan.members().clone();
        let changes = changes_toward(&members, global.consensus.lock().plan.members());
        // The view of a removed node is no longer updated.
        !changes.is_empty()
            || global.groups.expelled().is_some()
            || members.keys().any(|member| self.has_new_directory(member))
    }

    /// Waits until [`Self::differs_from`] returns `true`. Cancel safe.
    pub async fn wait_for_difference(&self, global: &Self) {
        let subscribe = || {
            self.nodes
                .subscribe_handshakes()
                .or(self.consensus.members_changed.subscribe())
                .or(global.consensus.members_changed.subscribe())
        };
        wait_until(subscribe, || self.differs_from(global)).await;
    }

    fn has_new_directory(&self, member: &MemberId) -> bool {
        self.nodes
            .incarnation(&member.node)
            .is_some_and(|running| running > member.incarnation)
    }

    /// On the leader of a placement engine, moves the engine's members one step closer to the
    /// members of the global engine.
    ///
    /// # Errors
    /// Returns the last rejection. A rejected change does not block changes to other nodes.
    pub async fn follow(&self, global: &Self) -> Result<(), ChangeNodeError> {
        if !self.groups.leads_group_by_lease(SYSTEM_PARTITION) {
            return Ok(());
        }
        let members = self.consensus.lock().plan.members().clone();
        let mut changes = changes_toward(&members, global.consensus.lock().plan.members());
        // The local view can be outdated, and is no longer updated on a removed node.
        if !changes.is_empty() || global.groups.expelled().is_some() {
            let confirmed = global.confirmed_members().await;
            changes = confirmed
                .map(|wanted| changes_toward(&members, &wanted))
                .unwrap_or_default();
        }
        // A node that has lost the engine's directory must leave before it can be added again.
        for (member, role) in &members {
            if self.has_new_directory(member) {
                changes.retain(|(node, _)| *node != member.node);
                if *role != NodeRole::Leaving {
                    changes.push((member.node, REMOVE));
                }
            }
        }
        let mut result = Ok(());
        for (node, change) in changes {
            let changed = tokio::time::timeout(CHANGE_TIMEOUT, self.change_node_as_leader(node, change));
            match changed.await {
                Ok(Some(Err(error))) => result = Err(error),
                // The next change must be validated against the new membership.
                _ => break,
            }
        }
        result
    }

    /// Stops serving requests if this node was declared lost. Such a node has no connections over
    /// which it could check its membership.
    pub(super) fn check_fence(&self) {
        if self.fenced.contains_local() && self.groups.expelled().is_none() {
            self.update_removal_status(&Members::new());
        }
    }

    fn update_removal_status(&self, members: &Members) {
        let mut is_removed = !members.contains_key(&self.consensus.local_id) || self.fenced.contains_local();
        inject_bug!(ServeRemoved, is_removed = false);
        let was_removed = self.groups.expelled().is_some();
        self.groups.set_expelled(is_removed);
        if is_removed != was_removed {
            self.consensus.members_changed.notify();
        }
        self.persist_removal_status(is_removed);
        if is_removed && !was_removed {
            let region = self.consensus.region;
            tracing::error!(%region, own = %self.consensus.local_id, "this node was removed from its region and no longer serves requests: stop it; \
                 to add it again, first move its data directory aside");
        }
    }

    /// Persists whether this node was removed from the region. After a restart, the node may be
    /// unable to find this out again, because all of its known peers may have left.
    fn persist_removal_status(&self, is_removed: bool) {
        let key = meta::expelled();
        let stored = self.database.store.get(Family::Meta, &key);
        if stored.is_ok_and(|stored| stored.is_some() != is_removed) {
            let mut set = WriteSet::new();
            if is_removed {
                set.put(Family::Meta, &key, &[]);
            } else {
                // Must work on a full disk, or the node would still be marked as removed after a
                // restart.
                set.trim(Family::Meta, &key);
            }
            // The next membership check retries the write if it failed.
            drop(self.database.submit(set, Durability::Synced));
        }
    }

    /// Waits until a newly added node has caught up with the region group. The node receives its
    /// replicas in the background and forwards requests until then.
    pub(super) async fn catch_up(&self) {
        let region = self.consensus.region;
        let applied = self
            .database
            .store
            .get(Family::Raft, &raft::applied(SYSTEM_PARTITION));
        if self.is_initial_member || applied.is_ok_and(|applied| applied.is_some()) {
            return;
        }
        let mut retrier = CATCH_UP_RETRY.start();
        while let Err(error) = self.reads.catch_up_with_leader(SYSTEM_PARTITION).await {
            tracing::info!(%region, %error, "still catching up with the region's membership; retrying");
            retrier.pause().await;
        }
        tracing::info!(%region, "this node is serving requests while it receives its partition replicas");
    }

    /// Applies a node change. Returns `None` if this node does not lead the region group.
    async fn change_node_as_leader(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Option<Result<(), ChangeNodeError>> {
        let running = match change {
            _ if node == self.consensus.local_node() => Some(self.consensus.local_id),
            NodeChange::Add => self.client.probe(node).await,
            NodeChange::Drain | NodeChange::Remove { .. } => None,
        };
        let group = self.running.get(REGION_GROUP)?;
        if !self.groups.leads_group(SYSTEM_PARTITION) {
            return None;
        }
        let (member, role) = match self.role_after(node, change, running) {
            Ok(Some(change)) => change,
            Ok(None) => return Some(Ok(())),
            Err(error) => return Some(Err(error)),
        };
        match group.set_roles([(member, role)].into()).await {
            Ok(()) => {
                let region = self.consensus.region;
                tracing::info!(%region, %member, %role, "changed a node's role in the region");
                Some(Ok(()))
            }
            Err(MembershipChangeError::NotLeader) => None,
            Err(MembershipChangeError::InProgress) => Some(Err(ChangeNodeError::InProgress)),
            Err(MembershipChangeError::Rejected(reason)) => Some(Err(ChangeNodeError::Unknown(reason))),
        }
    }

    /// Validates a change and returns the member and its new role, or `None` if it already has that
    /// role. `running` is the node's member ID if the node has just responded.
    fn role_after(
        &self,
        node: NodeId,
        change: NodeChange,
        running: Option<MemberId>,
    ) -> Result<Option<(MemberId, NodeRole)>, ChangeNodeError> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let members = state.plan.members();
        let found = members
            .iter()
            .find(|(member, _)| member.node == node)
            .map(|(member, role)| (*member, *role));
        let (member, wanted) = match (change, found) {
            (NodeChange::Add, _) if !self.consensus.configured.contains_key(&node) => {
                return Err(ChangeNodeError::NotConfigured(node));
            }
            (NodeChange::Add, Some((member, role))) if running.is_some_and(|running| running != member) => {
                // A replacement can be added as soon as the removal of its predecessor completes.
                return Err(match role {
                    NodeRole::Leaving => ChangeNodeError::InProgress,
                    _ => ChangeNodeError::OtherIncarnation { member },
                });
            }
            // A node that is being removed may be permanently lost, and must not receive replicas.
            (NodeChange::Add, Some((_, NodeRole::Leaving))) if running.is_none() => {
                return Err(ChangeNodeError::Unreachable(node));
            }
            (NodeChange::Add, Some((member, _))) => (member, NodeRole::Active),
            (NodeChange::Add, None) => (
                running.ok_or(ChangeNodeError::Unreachable(node))?,
                NodeRole::Active,
            ),
            (NodeChange::Drain | NodeChange::Remove { .. }, None) => {
                return Err(ChangeNodeError::NotAMember(node));
            }
            (NodeChange::Drain, Some((member, _))) => (member, NodeRole::Drained),
            (NodeChange::Remove { .. }, Some((member, _))) => (member, NodeRole::Leaving),
        };
        if found.is_some_and(|(_, role)| role == wanted) {
            return Ok(None);
        }
        if wanted != NodeRole::Active {
            let suspected = state.liveness.suspected(now);
            self.check_safe_without(member, change, members, &suspected)?;
        }
        Ok(Some((member, wanted)))
    }

    fn check_safe_without(
        &self,
        member: MemberId,
        change: NodeChange,
        members: &Members,
        suspected: &BTreeSet<MemberId>,
    ) -> Result<(), ChangeNodeError> {
        let node = member.node;
        let stays = |(other, role): &(&MemberId, &NodeRole)| **other != member && **role != NodeRole::Leaving;
        let remaining: Vec<MemberId> = members.iter().filter(stays).map(|(other, _)| *other).collect();
        if remaining.is_empty() {
            return Err(ChangeNodeError::LastNode(node));
        }
        let factor = self.consensus.factor.get();
        // The failure detector can take seconds to suspect a node whose connection has closed.
        let unreachable: BTreeSet<NodeId> = remaining
            .iter()
            .filter(|other| suspected.contains(other) || !self.is_connected(other.node))
            .map(|other| other.node)
            .collect();
        let voters = remaining.len().min(factor);
        // Even if all unreachable nodes vote in the same group, a quorum must remain.
        if unreachable.len() > (voters - 1) / 2 {
            return Err(ChangeNodeError::TooManyUnreachable {
                node,
                silent: unreachable,
            });
        }
        // An unreachable node no longer counts as a replica.
        if let NodeChange::Remove {
            fewer_replicas: false,
        } = change
            && remaining.len() < factor
            && !suspected.contains(&member)
        {
            return Err(ChangeNodeError::TooFewReplicas {
                node,
                left: remaining.len(),
                factor,
            });
        }
        Ok(())
    }
}

/// Returns the changes that give `members` the roles in `wanted`, with removals last. Nodes are
/// matched by name, because their incarnations differ between engines.
fn changes_toward(members: &Members, wanted: &Members) -> Vec<(NodeId, NodeChange)> {
    let staying = |members: &Members| -> BTreeMap<NodeId, NodeRole> {
        let roles = members.iter().map(|(member, role)| (member.node, *role));
        roles.filter(|(_, role)| *role != NodeRole::Leaving).collect()
    };
    let mut current = staying(members);
    let mut changes = Vec::new();
    for (node, role) in staying(wanted) {
        match current.remove(&node) {
            Some(found) if found == role => {}
            Some(NodeRole::Active) => changes.push((node, NodeChange::Drain)),
            _ => changes.push((node, NodeChange::Add)),
        }
    }
    changes.extend(current.into_keys().map(|node| (node, REMOVE)));
    changes
}
