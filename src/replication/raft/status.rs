//! The local view of a Raft group's status, and subscriptions to its changes.

use std::collections::BTreeSet;

use atoll_core::model::consensus::{GroupMembers, LeaderEpoch, Members, NodeRole, RaftNodeId, Voters};
use openraft::metrics::RaftServerMetrics;
use openraft::{Membership, ServerState};
use tokio::sync::watch;

use super::group::{Group, GroupFailure};
use super::types::epoch_of;

/// The local view of a Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// The term of the latest vote.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<LeaderEpoch>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    pub members: GroupMembers,
}

/// Returns the voters and learners of a membership, with their roles.
pub(super) fn members_of(membership: &Membership<RaftNodeId, NodeRole>) -> Members {
    membership
        .nodes()
        .filter_map(|(node, role)| Some((node.member()?, *role)))
        .collect()
}

impl Group {
    /// Returns the group's current status.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        self.status_from_metrics(&self.raft.server_metrics().borrow())
    }

    fn status_from_metrics(&self, metrics: &RaftServerMetrics<RaftNodeId, NodeRole>) -> RaftStatus {
        let committed = Some(&metrics.vote).filter(|vote| vote.committed);
        let leader = committed.and_then(epoch_of);
        let members = |set: &BTreeSet<RaftNodeId>| set.iter().filter_map(RaftNodeId::member).collect();
        let joint = metrics.membership_config.membership().get_joint_config();
        let voters = match joint.as_slice() {
            [current] => Voters::new(members(current)),
            [current, next, ..] => Voters::joint(members(current), members(next)),
            // No membership entry has arrived yet. Listing this node as the only voter is safe
            // because it is not the leader.
            [] => Voters::new([self.local_id].into()),
        };
        let nodes = members_of(metrics.membership_config.membership());
        RaftStatus {
            term: metrics.vote.leader_id.term,
            leader,
            is_leader: metrics.state == ServerState::Leader
                && leader.is_some_and(|leader| leader.leader == self.local_id),
            members: GroupMembers {
                group: self.id,
                voters,
                nodes,
            },
        }
    }

    /// Subscribes to status changes and to the group stopping.
    #[must_use]
    pub fn watch(&self) -> StatusWatch {
        StatusWatch {
            group: self.clone(),
            metrics: self.raft.server_metrics(),
        }
    }
}

/// Subscription to a group's status.
pub struct StatusWatch {
    group: Group,
    metrics: watch::Receiver<RaftServerMetrics<RaftNodeId, NodeRole>>,
}

impl StatusWatch {
    /// Returns the current status and marks it as seen.
    #[must_use]
    pub fn current(&mut self) -> RaftStatus {
        let metrics = self.metrics.borrow_and_update();
        self.group.status_from_metrics(&metrics)
    }

    /// Waits for the status to change.
    ///
    /// # Errors
    /// Returns [`GroupFailure`] once the group has stopped.
    pub async fn changed(&mut self) -> Result<RaftStatus, GroupFailure> {
        if self.metrics.changed().await.is_ok() {
            return Ok(self.current());
        }
        let state = self.group.raft.metrics().borrow().running_state.clone();
        Err(GroupFailure {
            group: self.group.id,
            reason: state.map_or_else(|error| error.to_string(), |()| "the group was stopped".to_owned()),
        })
    }
}
