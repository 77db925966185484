//! Applies operator changes to the region's nodes and reconciles each group's membership with them.
//! The decisions are made in [`crate::model::consensus::membership`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::consensus::{
    ChangeNodeError, MemberId, Members, MembershipStep, NodeChange, NodeRole, REGION_GROUP,
};
use crate::model::ids::{NodeId, PartitionId};
use crate::model::mutation::{self, Mutation};
use crate::peers::CallError;
use crate::ports::store::{Durability, Family, StoreError, WriteSet};
use crate::raft::{ChangeError, Group};
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse};
use crate::wire::keys::{meta, raft};

/// Maximum number of groups with learners catching up concurrently. Each may need to send a full
/// snapshot.
const CONCURRENT_CATCH_UPS_MAX: usize = 4;
/// Timeout for a node change request to the region group's leader.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for querying the region's members. The queried node may need to contact the leader.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one membership step in one group.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Overall timeout for a node change, including retries.
const CHANGE_DEADLINE: Duration = Duration::from_secs(25);
/// Delay before retrying with the next leader.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A membership step that is ready to run in a group that this node leads.
pub(super) struct PendingStep {
    group: Group,
    step: MembershipStep,
}

impl MultiRaft {
    /// Returns all members of a group.
    pub(super) fn members_of(&self, partition: PartitionId) -> Vec<MemberId> {
        let state = self.lock();
        let members = &state.groups[usize::from(partition.0)].members;
        members.nodes.keys().copied().collect()
    }

    /// Returns the next membership steps for the groups that this node leads. Run them with
    /// [`execute_step`].
    pub(super) fn next_membership_steps(&self) -> Vec<PendingStep> {
        let (plan, led) = {
            let state = self.lock();
            let led = state
                .groups
                .iter()
                .filter(|group| group.is_active_leader() && !group.change.is_in_flight);
            let led: Vec<_> = led.map(|group| group.members.clone()).collect();
            (Arc::clone(&state.plan), led)
        };
        let (mut pending, mut learning) = (Vec::new(), 0);
        for members in led {
            let partition = members.partition;
            let Some(group) = self.group(partition) else {
                continue;
            };
            if !self.context.groups.leads_group(partition) {
                continue;
            }
            let step = plan.next_step(self.local_id, &members, |member| {
                mutation::is_on(Mutation::PromoteBeforeCatchUp) || group.is_caught_up(member)
            });
            let is_vote = matches!(step, MembershipStep::SetVoters(_));
            if !is_vote {
                self.set_intended_voters(partition, None);
            }
            let is_due = match &step {
                MembershipStep::None => false,
                MembershipStep::WaitFor(_) => {
                    learning += 1;
                    false
                }
                MembershipStep::AddLearners(_) if learning < CONCURRENT_CATCH_UPS_MAX => {
                    learning += 1;
                    true
                }
                MembershipStep::AddLearners(_) => false,
                MembershipStep::SetVoters(_) | MembershipStep::Remove(_) => true,
            };
            if is_due {
                self.set_change_in_flight(partition, true);
                pending.push(PendingStep { group, step });
            }
        }
        pending
    }

    fn set_intended_voters(&self, partition: PartitionId, voters: Option<BTreeSet<MemberId>>) {
        let mut state = self.lock();
        let group = &mut state.groups[usize::from(partition.0)];
        if group.change.voters != voters {
            group.change.voters = voters;
            group.update_voters();
        }
    }

    /// Prepares to make `voters` the group's voter set. From now on, this leader's lease and closed
    /// timestamps need a quorum of both the current and the new voters.
    ///
    /// Returns whether a quorum of the new voters has stored all previously closed timestamps. The
    /// voter change must wait until it has.
    fn prepare_voter_change(&self, partition: PartitionId, voters: &BTreeSet<MemberId>) -> bool {
        self.set_intended_voters(partition, Some(voters.clone()));
        self.lock().groups[usize::from(partition.0)].is_closed_timestamp_stored_by(voters)
    }

    fn set_change_in_flight(&self, partition: PartitionId, is_in_flight: bool) {
        self.lock().groups[usize::from(partition.0)].change.is_in_flight = is_in_flight;
    }

    // --- Operator requests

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
        loop {
            let leader = self
                .leader_of(REGION_GROUP)
                .await
                .map_err(|error| match was_sent {
                    // A node that responded with `NotLeader` may have appended the change before it
                    // was deposed.
                    true => {
                        ChangeNodeError::Unknown("the leader was lost and no new leader is known".to_owned())
                    }
                    false => ChangeNodeError::NoLeader(error.to_string()),
                })?;
            was_sent = true;
            let changed = if leader == self.local_id.node {
                self.change_node_as_leader(node, change).await
            } else {
                let request = GroupRequest::ChangeNode { node, change };
                let call = self.call_group(leader, REGION_GROUP, &request, CHANGE_TIMEOUT);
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
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    pub(super) async fn handle_change_node(&self, node: NodeId, change: NodeChange) -> GroupResponse {
        match self.change_node_as_leader(node, change).await {
            Some(changed) => GroupResponse::NodeChanged(changed),
            None => GroupResponse::NotLeader(self.context.groups.leader(REGION_GROUP)),
        }
    }

    /// Responds with the region's members if the local view is current: this node either holds the
    /// leader lease or has caught up with the leader.
    pub(super) async fn handle_members(&self) -> GroupResponse {
        let members = match self.group(REGION_GROUP) {
            _ if self.context.groups.leads_group_by_lease(REGION_GROUP) => self.lock().plan.members().clone(),
            // Read from the group, because the plan lags slightly and a newly added node has none.
            Some(group) if self.catch_up_with_leader(REGION_GROUP).await.is_ok() => {
                group.status().members.nodes
            }
            _ => Members::new(),
        };
        // A membership that does not include this node is not authoritative.
        if !members.contains_key(&self.local_id) {
            return GroupResponse::NotLeader(self.context.groups.leader(REGION_GROUP));
        }
        GroupResponse::Members(members)
    }

    /// Checks whether this node is still a member of the region. The check is needed because a node
    /// that is removed while offline is never notified. The members it last knew of may also have
    /// left, so every configured node is tried, starting with the last known leader.
    pub(super) async fn check_membership(&self) {
        let leader = self.context.groups.leader(REGION_GROUP);
        if leader == Some(self.local_id.node) {
            if self.context.groups.leads_group_by_lease(REGION_GROUP) {
                let members = self.lock().plan.members().clone();
                self.update_removal_status(&members);
            }
            return;
        }
        let others = self.nodes.keys().copied();
        let others = others.filter(|node| *node != self.local_id.node && Some(*node) != leader);
        for node in leader.into_iter().chain(others) {
            let call = self.call_group(node, REGION_GROUP, &GroupRequest::Members, MEMBERS_TIMEOUT);
            if let Ok(GroupResponse::Members(members)) = call.await {
                self.update_removal_status(&members);
                return;
            }
        }
    }

    fn update_removal_status(&self, members: &Members) {
        let is_removed = !members.contains_key(&self.local_id) && !mutation::is_on(Mutation::ServeRemoved);
        let was_removed = self.context.groups.expelled().is_some();
        self.context.groups.set_expelled(is_removed);
        self.persist_removal_status(is_removed);
        if is_removed && !was_removed {
            let region = self.context.identity.region;
            tracing::error!(%region, own = %self.local_id, "this node was removed from its region and no longer serves requests: stop it; \
                 to add it again, first empty its data directory");
        }
    }

    /// Persists whether this node was removed from the region. After a restart, the node may be
    /// unable to find this out again, because all of its known peers may have left.
    fn persist_removal_status(&self, is_removed: bool) {
        let key = meta::expelled();
        let stored = self.context.database.store.get(Family::Meta, &key);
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
            let done = Box::new(|_: Result<(), StoreError>| ());
            self.context
                .database
                .committer
                .submit(set, Durability::Synced, done);
        }
    }

    /// Waits until a newly added node has caught up with the region group. The node receives its
    /// replicas in the background and forwards requests until then.
    pub async fn catch_up(&self) {
        let region = self.context.identity.region;
        let applied = self
            .context
            .database
            .store
            .get(Family::Raft, &raft::applied(REGION_GROUP));
        if !self.initial_members.is_empty() || applied.is_ok_and(|applied| applied.is_some()) {
            return;
        }
        while let Err(error) = self.catch_up_with_leader(REGION_GROUP).await {
            tracing::info!(%region, %error, "still catching up with the region's membership; retrying");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        tracing::info!(%region, "this node is serving requests while it receives its partition replicas");
    }

    /// Applies a node change. Returns `None` if this node does not lead the region group.
    async fn change_node_as_leader(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Option<Result<(), ChangeNodeError>> {
        let group = self.group(REGION_GROUP)?;
        if !self.context.groups.leads_group(REGION_GROUP) {
            return None;
        }
        let (member, role) = match self.role_after(node, change) {
            Ok(Some(change)) => change,
            Ok(None) => return Some(Ok(())),
            Err(error) => return Some(Err(error)),
        };
        match group.set_role(member, role).await {
            Ok(()) => {
                let region = self.context.identity.region;
                tracing::info!(%region, %member, %role, "changed a node's role in the region");
                Some(Ok(()))
            }
            Err(ChangeError::NotLeader) => None,
            Err(ChangeError::InProgress) => Some(Err(ChangeNodeError::InProgress)),
            Err(ChangeError::Rejected(reason)) => Some(Err(ChangeNodeError::Unknown(reason))),
        }
    }

    /// Validates a change and returns the member and its new role, or `None` if it already has that
    /// role.
    fn role_after(
        &self,
        node: NodeId,
        change: NodeChange,
    ) -> Result<Option<(MemberId, NodeRole)>, ChangeNodeError> {
        let observed_incarnation = if node == self.local_id.node {
            Some(self.local_id.incarnation)
        } else {
            self.context.nodes.incarnation(&node)
        };
        let now = self.now();
        let state = self.lock();
        let members = state.plan.members();
        let found = members.iter().find(|(member, _)| member.node == node);
        let found = found.map(|(member, role)| (*member, *role));
        let (member, wanted) = match (change, found) {
            (NodeChange::Add, _) if !self.nodes.contains_key(&node) => {
                return Err(ChangeNodeError::NotConfigured(node));
            }
            (NodeChange::Add, Some((member, _)))
                if observed_incarnation
                    .is_some_and(|observed_incarnation| observed_incarnation != member.incarnation) =>
            {
                return Err(ChangeNodeError::OtherIncarnation { member });
            }
            (NodeChange::Add, Some((member, _))) => (member, NodeRole::Active),
            (NodeChange::Add, None) => {
                let incarnation = observed_incarnation.ok_or(ChangeNodeError::Unreachable(node))?;
                (MemberId { node, incarnation }, NodeRole::Active)
            }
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
        let factor = self.factor.get();
        let unreachable: BTreeSet<NodeId> = remaining
            .iter()
            .filter(|other| suspected.contains(other))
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
            let remaining = remaining.len();
            return Err(ChangeNodeError::TooFewReplicas {
                node,
                left: remaining,
                factor,
            });
        }
        Ok(())
    }
}

/// Executes a membership step.
pub(super) async fn execute_step(raft: Arc<MultiRaft>, pending: PendingStep) {
    let PendingStep { group, step } = pending;
    let partition = group.partition();
    let execution = async {
        match &step {
            MembershipStep::AddLearners(members) => group.add_learners(members.iter().copied()).await,
            MembershipStep::SetVoters(voters) => {
                if raft.prepare_voter_change(partition, voters) {
                    group.set_voters(voters).await
                } else {
                    // The new voters receive the closed timestamp with the next heartbeats.
                    Ok(())
                }
            }
            MembershipStep::Remove(members) => {
                // Remove a node from the region group only after it has left all other groups.
                if partition == REGION_GROUP && !raft.have_left(members).await {
                    return Ok(());
                }
                group.remove_learners(members).await
            }
            MembershipStep::None | MembershipStep::WaitFor(_) => Ok(()),
        }
    };
    // Openraft never completes some requests on a deposed leader. The next round observes the
    // outcome.
    let done = tokio::time::timeout(STEP_TIMEOUT, execution).await;
    let done = done.unwrap_or(Err(ChangeError::NotLeader));
    raft.set_change_in_flight(partition, false);
    if let Err(error) = done {
        let region = raft.context.identity.region;
        tracing::info!(%region, %partition, %error, ?step, "group membership change failed; retrying");
    }
}
