//! The election, lease and membership state of one Raft group on this node.

use std::collections::BTreeSet;

use atoll_core::inject_bug;
use atoll_core::model::consensus::{
    Candidacy, ClosedTimestamp, GroupId, GroupMembers, LeaderEpoch, LogPosition, MemberId, Members,
    MembershipPlan, Term, Voters, lease_holds,
};
use atoll_core::model::time::{Hlc, Tick};

use crate::raft::RaftStatus;

/// State of a group that this node leads.
pub(super) struct LeaderState {
    pub(super) epoch: LeaderEpoch,
    pub(super) closed: ClosedTimestamp,
    /// Time at which this leader last granted the lease to itself.
    pub(super) local_grant_at: Option<Tick>,
    pub(super) since: Tick,
    /// Last time that the lease was valid or a leadership confirmation was scheduled.
    pub(super) confirmed_at: Tick,
    /// Whether a leadership transfer is in progress.
    pub(super) is_transferring: bool,
    /// Whether heartbeats have stopped requesting lease renewals.
    pub(super) is_yielding: bool,
    /// Time since which reachable learners have been catching up.
    pub(super) catching_up_since: Option<Tick>,
}

/// The leader's progress on a membership change.
#[derive(Default)]
pub(super) struct MembershipChange {
    /// Whether a task is executing a step.
    pub(super) is_in_flight: bool,
    /// The intended voter set, recorded before the change is proposed.
    pub(super) voters: Option<BTreeSet<MemberId>>,
}

/// The recovery state of one group on this node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GroupRecoveryState {
    /// Whether recovery has finished. Until it has, the node does not vote, accept entries or grant
    /// leases in the group.
    pub(super) is_finished: bool,
    /// The node rejects candidates whose log ends before this position.
    pub(super) required_log: Option<LogPosition>,
    /// When `required_log` first blocked a vote since the last check of that log.
    pub(super) blocked_since: Option<Tick>,
    /// Time since which every check has found that only a missing voter can have `required_log`.
    pub(super) missing_since: Option<Tick>,
}

/// Per-group state kept outside openraft.
pub(super) struct GroupState {
    pub(super) term: u64,
    /// Membership as reported by openraft.
    pub(super) members: GroupMembers,
    /// Voters that must acknowledge leases and closed timestamps: the current voters and their
    /// intended replacements.
    pub(super) voters: Voters,
    pub(super) change: MembershipChange,
    pub(super) candidacy: Candidacy,
    pub(super) leading: Option<LeaderState>,
    /// Last epoch in which this node started a leadership transfer. A transfer releases the members
    /// from the leases they granted, so this node can no longer rely on a lease in that epoch. Kept
    /// outside `leading`, because a restarted group can resume the epoch.
    yielded: Option<LeaderEpoch>,
    /// Closed timestamp floors that voters sent with their votes for this node, each paired with
    /// the epoch of the election.
    pub(super) voter_floors: Vec<(LeaderEpoch, Hlc)>,
    /// Whether the local replica is surplus: the placement plan does not assign the group to
    /// this node, and this node is not its leader.
    pub(super) is_spare: bool,
    pub(super) recovery: GroupRecoveryState,
}

impl GroupState {
    pub(super) fn new(group: GroupId, local_id: MemberId) -> Self {
        // Placeholder until openraft reports the membership: this node is the only voter, but not a
        // member.
        let voters = Voters::new([local_id].into());
        Self {
            term: 0,
            members: GroupMembers {
                group,
                voters: voters.clone(),
                nodes: Members::new(),
            },
            voters,
            change: MembershipChange::default(),
            candidacy: Candidacy::default(),
            leading: None,
            yielded: None,
            voter_floors: Vec::new(),
            is_spare: false,
            recovery: GroupRecoveryState::default(),
        }
    }

    /// Returns the initial state of a group that results from splitting this stopped group.
    pub(super) fn child(&self, group: GroupId) -> Self {
        Self {
            members: GroupMembers {
                group,
                ..self.members.clone()
            },
            voters: self.members.voters.clone(),
            change: MembershipChange::default(),
            candidacy: Candidacy::default(),
            leading: None,
            voter_floors: self.voter_floors.clone(),
            ..*self
        }
    }

    pub(super) fn id(&self) -> GroupId {
        self.members.group
    }

    /// Returns whether the local log contains a membership. A group without a replica on this node
    /// has none.
    pub(super) fn has_membership(&self) -> bool {
        !self.members.nodes.is_empty()
    }

    /// Returns the epoch in which this node leads the group, if any.
    pub(super) fn led_epoch(&self) -> Option<LeaderEpoch> {
        self.leading.as_ref().map(|leading| leading.epoch)
    }

    /// Records a status from openraft and returns whether [`Self::led_epoch`] changed. `floor` is
    /// this node's closed timestamp floor.
    pub(super) fn on_status_change(&mut self, now: Tick, status: &RaftStatus, floor: Hlc) -> bool {
        self.term = status.term;
        self.members = status.members.clone();
        let epoch = status.leader.filter(|_| status.is_leader);
        let has_changed = epoch != self.led_epoch();
        if has_changed {
            // An intended voter change carries over to a new epoch only through the log.
            self.change.voters = None;
            self.leading = epoch.map(|epoch| LeaderState {
                epoch,
                closed: ClosedTimestamp::new(epoch.leader, floor),
                local_grant_at: None,
                since: now,
                confirmed_at: now,
                is_transferring: false,
                is_yielding: false,
                catching_up_since: None,
            });
            self.on_leader_known();
        }
        self.update_voters();
        has_changed
    }

    /// Resets the timers that run while the group has no leader.
    pub(super) fn on_leader_known(&mut self) {
        self.candidacy.on_leader_elected();
        self.recovery.blocked_since = None;
        self.recovery.missing_since = None;
    }

    /// Clears the state that ends with an openraft instance. Returns whether this node was the
    /// leader.
    pub(super) fn on_stopped(&mut self) -> bool {
        self.change.is_in_flight = false;
        self.leading.take().is_some()
    }

    /// Gives up the lease for a leadership transfer. Returns the epoch, or `None` if this node is
    /// not the leader or is already transferring.
    pub(super) fn start_transfer(&mut self) -> Option<LeaderEpoch> {
        let leading = self.leading.as_mut().filter(|leading| !leading.is_transferring)?;
        leading.is_transferring = true;
        self.yielded = Some(leading.epoch);
        Some(leading.epoch)
    }

    /// Returns whether this node leads the group in an epoch in which it has started a transfer.
    pub(super) fn has_yielded(&self) -> bool {
        self.yielded.is_some() && self.yielded == self.led_epoch()
    }

    /// Returns whether this node holds the leader lease. `granted_at` returns the send time of the
    /// last heartbeat that another member acknowledged for a term.
    pub(super) fn has_lease(&self, now: Tick, granted_at: impl Fn(MemberId, Term) -> Option<Tick>) -> bool {
        let Some(leading) = self.leading.as_ref().filter(|_| !self.has_yielded()) else {
            return false;
        };
        lease_holds(now, &self.voters, |member| {
            if member == leading.epoch.leader {
                leading.local_grant_at
            } else {
                granted_at(member, Term(leading.epoch.term))
            }
        })
    }

    /// Sets the voters that are about to replace the current voters. While they are set, the lease
    /// and closed timestamps need a quorum of both sets.
    pub(super) fn set_intended_voters(&mut self, voters: Option<BTreeSet<MemberId>>) {
        if self.change.voters != voters {
            self.change.voters = voters;
            self.update_voters();
        }
    }

    /// Recomputes `voters` after the membership or the intended voters change.
    fn update_voters(&mut self) {
        let current = &self.members.voters;
        if !current.is_joint() && self.change.voters.as_ref() == Some(current.latest()) {
            self.change.voters = None;
        }
        self.voters = match &self.change.voters {
            Some(next) => current.joint_with(next),
            None => current.clone(),
        };
        inject_bug!(
            IgnoreOldVoters,
            if let Some(next) = &self.change.voters {
                self.voters = Voters::new(next.clone());
            }
        );
    }

    /// Returns whether this node leads the group and is not transferring leadership.
    pub(super) fn is_active_leader(&self) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| !leading.is_transferring)
    }

    /// Returns whether a quorum of `voters` has stored this leader's closed timestamp. Only then
    /// can they safely replace the current voters.
    pub(super) fn is_closed_timestamp_stored_by(&self, voters: &BTreeSet<MemberId>) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.closed.is_persisted_by(&Voters::new(voters.clone())))
    }

    /// Returns the voters in order of leadership preference.
    pub(super) fn order(&self, plan: &MembershipPlan) -> Vec<MemberId> {
        let planned = plan.order(self.members.group);
        let voters = &self.members.voters;
        let mut order = planned.to_vec();
        order.retain(|member| voters.contains(*member));
        let others = self.members.nodes.keys();
        order.extend(others.filter(|member| voters.contains(**member) && !planned.contains(member)));
        order
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::ids::PartitionId;
    use atoll_core::model::samples::member;

    use super::*;

    #[test]
    fn yielded_epoch_has_no_lease_after_restart_or_split() {
        let now = Tick::default();
        let leader = member("a");
        let mut group = GroupState::new(
            GroupId {
                first: PartitionId(1),
                last: PartitionId(3),
            },
            leader,
        );
        group.members.voters = Voters::new(["a", "b", "c"].map(member).into());
        let lead = |group: &mut GroupState, term: u64| {
            let status = RaftStatus {
                term,
                leader: Some(LeaderEpoch { term, leader }),
                is_leader: true,
                members: group.members.clone(),
            };
            assert!(group.on_status_change(now, &status, Hlc::ZERO));
        };
        // Both followers have acknowledged a heartbeat, but a `Yield` may release them at any time.
        let has_lease = |group: &GroupState| group.has_lease(now, |_, _| Some(now));
        lead(&mut group, 2);
        assert!(has_lease(&group));
        group.start_transfer().unwrap();
        group.on_stopped();
        lead(&mut group, 2);
        assert!(!has_lease(&group));
        group = group.child(GroupId::single(PartitionId(2)));
        lead(&mut group, 2);
        assert!(!has_lease(&group));
        lead(&mut group, 3);
        assert!(has_lease(&group));
    }
}
