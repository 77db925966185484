//! Executes individual Raft membership changes. The steps are planned in
//! `atoll_core::model::consensus::membership`.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::format::group::LedGroup;
use atoll_core::model::consensus::{MemberId, Members, NodeRole, RaftNodeId};
use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};

use super::group::Group;
use super::types::epoch_of;
use crate::raft::stored::IntoStored;

/// Reason that a membership change failed or could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MembershipChangeError {
    /// This node is not the leader, or lost leadership. The change may still have taken effect.
    #[error("this node no longer leads the Raft group")]
    NotLeader,
    /// Another change is in progress, so nothing was changed.
    #[error("a membership change is already in progress for the Raft group")]
    InProgress,
    /// The group has stopped or rejected the change.
    #[error("{0}")]
    Rejected(String),
}

impl Group {
    /// Adds nodes as learners. Returns once the change is committed, without waiting for them to
    /// catch up.
    ///
    /// # Errors
    /// Returns [`MembershipChangeError`] if the change cannot be confirmed.
    pub(crate) async fn add_learners(
        &self,
        members: impl IntoIterator<Item = MemberId> + Send,
    ) -> Result<(), MembershipChangeError> {
        let nodes = members
            .into_iter()
            .map(|member| (RaftNodeId::from(member), NodeRole::Active));
        self.change(ChangeMembers::AddNodes(nodes.collect())).await
    }

    /// Replaces the voter set through joint consensus. The new voters must already be voters or
    /// learners. Removed voters become learners.
    ///
    /// # Errors
    /// Returns [`MembershipChangeError`] if the change cannot be confirmed. It may have been partially
    /// applied.
    pub(crate) async fn set_voters(&self, voters: &BTreeSet<MemberId>) -> Result<(), MembershipChangeError> {
        let voters = voters.iter().copied().map(RaftNodeId::from);
        self.change(ChangeMembers::ReplaceAllVoters(voters.collect()))
            .await
    }

    /// Removes learners from the group.
    ///
    /// # Errors
    /// Returns [`MembershipChangeError`] if the change cannot be confirmed.
    pub(crate) async fn remove_learners(
        &self,
        members: &BTreeSet<MemberId>,
    ) -> Result<(), MembershipChangeError> {
        let nodes = members.iter().copied().map(RaftNodeId::from);
        self.change(ChangeMembers::RemoveNodes(nodes.collect())).await
    }

    /// Sets the roles of nodes in one change. A node that is not a member is added as a learner.
    ///
    /// # Errors
    /// Returns [`MembershipChangeError`] if the change cannot be confirmed.
    pub(crate) async fn set_roles(&self, roles: Members) -> Result<(), MembershipChangeError> {
        let nodes = roles
            .into_iter()
            .map(|(member, role)| (RaftNodeId::from(member), role));
        self.change(ChangeMembers::SetNodes(nodes.collect())).await
    }

    /// Returns the group's membership, or `None` if this node is not the leader. The leader may
    /// have been deposed, so check its lease afterward.
    pub(crate) async fn leader_view(&self) -> Option<LedGroup> {
        let state = self.raft.with_raft_state(|state| {
            let members = &state.membership_state;
            let committed = Arc::clone(members.committed());
            let effective = Arc::clone(members.effective());
            (*state.vote_ref(), committed, effective)
        });
        let (vote, committed, effective) = state.await.ok()?;
        let is_local = epoch_of(&vote).is_some_and(|epoch| epoch.leader == self.local_id);
        if !vote.committed || !is_local {
            return None;
        }
        let mut members = effective.membership().into_stored();
        for (node, role) in committed.membership().nodes() {
            members.nodes.entry(*node).or_insert(*role);
        }
        Some(LedGroup {
            group: self.id,
            vote: vote.into_stored(),
            members,
        })
    }

    async fn change(&self, change: ChangeMembers<RaftNodeId, NodeRole>) -> Result<(), MembershipChangeError> {
        // `retain = true` keeps removed voters as learners.
        let changed = self.raft.change_membership(change, true).await;
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(MembershipChangeError::NotLeader)
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) => Err(MembershipChangeError::InProgress),
            Err(error) => Err(MembershipChangeError::Rejected(error.to_string())),
        }
    }
}
