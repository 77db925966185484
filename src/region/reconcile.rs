//! Reconciles the membership of each group with the placement plan. The steps are chosen in
//! [`crate::model::consensus::membership`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::model::consensus::{MemberId, MembershipStep, REGION_GROUP};
use crate::model::ids::PartitionId;
use crate::model::mutation::{self, Mutation};
use crate::raft::{ChangeError, Group};
use crate::region::consensus::Consensus;
use crate::region::directory::GroupDirectory;
use crate::region::group_partitions::GroupPartitions;
use crate::region::running::RunningGroups;

/// Maximum number of groups with learners catching up concurrently. Each may need to send a full
/// snapshot.
const CONCURRENT_CATCH_UPS_MAX: usize = 4;

/// Timeout for one membership step in one group.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Changes the memberships of the groups that this node leads.
pub(super) struct Reconciler {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) partitions: Arc<GroupPartitions>,
}

impl Reconciler {
    /// Returns the next membership steps for the groups that this node leads. Run them with
    /// [`Self::execute_step`].
    pub(super) fn next_membership_steps(&self) -> Vec<(Group, MembershipStep)> {
        let (plan, led) = {
            let state = self.consensus.lock();
            let led = state
                .groups()
                .filter(|group| group.is_active_leader() && !group.change.is_in_flight);
            let led: Vec<_> = led.map(|group| group.members.clone()).collect();
            (Arc::clone(&state.plan), led)
        };
        let (mut pending, mut learning) = (Vec::new(), 0);
        for members in led {
            let group = members.partition;
            let Some(raft) = self.running.get(group) else {
                continue;
            };
            if !self.partitions.is_serving(group) {
                continue;
            }
            let step = plan.next_step(self.consensus.local_id, &members, |member| {
                mutation::is_on(Mutation::PromoteBeforeCatchUp) || raft.is_caught_up(member)
            });
            let is_vote = matches!(step, MembershipStep::SetVoters(_));
            if !is_vote {
                self.consensus.lock().group_mut(group).set_intended_voters(None);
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
                self.set_change_in_flight(group, true);
                pending.push((raft, step));
            }
        }
        pending
    }

    /// Prepares to make `voters` the group's voter set. From now on, this leader's lease and closed
    /// timestamps need a quorum of both the current and the new voters.
    ///
    /// Returns whether a quorum of the new voters has stored all previously closed timestamps. The
    /// voter change must wait until it has.
    fn prepare_voter_change(&self, group: PartitionId, voters: &BTreeSet<MemberId>) -> bool {
        let mut state = self.consensus.lock();
        state.group_mut(group).set_intended_voters(Some(voters.clone()));
        state.group(group).is_closed_timestamp_stored_by(voters)
    }

    fn set_change_in_flight(&self, group: PartitionId, is_in_flight: bool) {
        self.consensus.lock().group_mut(group).change.is_in_flight = is_in_flight;
    }

    /// Executes a membership step. Not cancel safe.
    pub(super) async fn execute_step(self: Arc<Self>, raft: Group, step: MembershipStep) {
        let group = raft.partition();
        let execution = async {
            match &step {
                MembershipStep::AddLearners(members) => raft.add_learners(members.iter().copied()).await,
                MembershipStep::SetVoters(voters) => {
                    if self.prepare_voter_change(group, voters) {
                        raft.set_voters(voters).await
                    } else {
                        // The new voters receive the closed timestamp with the next heartbeats.
                        Ok(())
                    }
                }
                MembershipStep::Remove(members) => {
                    // Remove a node from the region group only after it has left all other groups.
                    if group == REGION_GROUP && !self.directory.have_left(members).await {
                        return Ok(());
                    }
                    raft.remove_learners(members).await
                }
                MembershipStep::None | MembershipStep::WaitFor(_) => Ok(()),
            }
        };
        // Openraft never completes some requests on a deposed leader. The next round observes the
        // outcome.
        let done = tokio::time::timeout(STEP_TIMEOUT, execution).await;
        let done = done.unwrap_or(Err(ChangeError::NotLeader));
        self.set_change_in_flight(group, false);
        if let Err(error) = done {
            let region = self.consensus.region;
            tracing::info!(%region, partition = %group, %error, ?step, "group membership change failed; retrying");
        }
    }
}
