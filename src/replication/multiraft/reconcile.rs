//! Reconciles the membership of each group with the placement plan. The steps are chosen in
//! `atoll_core::model::consensus::membership`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, MemberId, MembershipStep, REGION_GROUP};
use atoll_storage::{Database, PackCatalog};

use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::running::RunningGroups;
use crate::raft::{Group, MembershipChangeError};

/// Maximum number of groups with learners catching up concurrently. Each may need to send a full
/// snapshot.
const CONCURRENT_CATCH_UPS_MAX: usize = 2;
/// Time after which a catch-up no longer counts toward the limit, so that a stuck learner cannot
/// block the other groups.
const CATCH_UP_PERMIT_MS: u64 = 30_000;

/// Timeout for one membership step in one group.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Changes the memberships of the groups that this node leads.
pub(super) struct MembershipReconciler {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) directory: Arc<GroupDirectory>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) database: Database,
}

impl MembershipReconciler {
    /// Returns the next membership steps for the groups that this node leads. Run them with
    /// [`Self::execute_step`].
    pub(super) fn next_membership_steps(&self) -> Vec<(Group, MembershipStep)> {
        let state = self.consensus.lock();
        let led: Vec<_> = state
            .groups()
            .filter(|group| group.is_active_leader() && state.may_reconfigure(group))
            .map(|group| group.members.clone())
            .collect();
        let plan = Arc::clone(&state.plan);
        drop(state);
        let mut pending = Vec::new();
        for members in led {
            let group = members.group;
            let Some(raft) = self.running.get(group) else {
                continue;
            };
            if !self.partitions.is_serving(group) {
                continue;
            }
            let step = plan.next_step(self.consensus.local_id, &members, |member| {
                inject_bug!(PromoteBeforeCatchUp, return true);
                raft.is_caught_up(member)
            });
            if self.try_start(group, &step) {
                pending.push((raft, step));
            }
        }
        pending
    }

    /// Records a group's next step, and returns whether the step must be executed now.
    fn try_start(&self, group: GroupId, step: &MembershipStep) -> bool {
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        let others = state.groups().filter(|other| other.id() != group);
        let catch_ups = others
            .filter_map(|other| other.leading.as_ref()?.catching_up_since)
            .filter(|since| now.millis_since(*since) < CATCH_UP_PERMIT_MS);
        let has_permit = catch_ups.count() < CONCURRENT_CATCH_UPS_MAX;
        let is_due = match step {
            MembershipStep::None | MembershipStep::WaitFor(_) => false,
            MembershipStep::AddLearners(_) => has_permit,
            MembershipStep::SetVoters(_) | MembershipStep::Remove(_) => true,
        };
        let is_catching_up = match step {
            MembershipStep::WaitFor(learners) => !learners.is_subset(&state.liveness.suspected(now)),
            MembershipStep::AddLearners(_) => has_permit,
            MembershipStep::None | MembershipStep::SetVoters(_) | MembershipStep::Remove(_) => false,
        };
        let Some(group) = state.group_mut(group) else {
            return false;
        };
        if let Some(leading) = &mut group.leading {
            leading.catching_up_since = is_catching_up.then_some(leading.catching_up_since.unwrap_or(now));
        }
        if !matches!(step, MembershipStep::SetVoters(_)) {
            group.set_intended_voters(None);
        }
        group.change.is_in_flight = is_due;
        is_due
    }

    /// Prepares to make `voters` the group's voter set. From now on, this leader's lease and closed
    /// timestamps need a quorum of both the current and the new voters.
    ///
    /// Returns whether a quorum of the new voters has stored all previously closed timestamps. The
    /// voter change must wait until it has.
    fn prepare_voter_change(&self, group: GroupId, voters: &BTreeSet<MemberId>) -> bool {
        let mut state = self.consensus.lock();
        state.group_mut(group).is_some_and(|group| {
            group.set_intended_voters(Some(voters.clone()));
            self.consensus.members_changed.notify();
            group.is_closed_timestamp_stored_by(voters)
        })
    }

    /// Returns whether a reachable node in `members` still has shards or catalog slots to hand over.
    fn any_member_has_shards(&self, members: &BTreeSet<MemberId>) -> bool {
        let catalog = PackCatalog::local(self.database.store.as_ref());
        let totals = catalog.totals();
        let has_shards = |node| {
            totals.as_ref().map_or(true, |totals| {
                totals.iter().any(|totals| totals.shards.contains_key(node))
            })
        };
        let reachable = self.consensus.reachable_peers();
        members
            .iter()
            .filter(|member| reachable.contains(&member.node))
            .any(|member| has_shards(&member.node) || catalog.slots().depends_on(member.node).unwrap_or(true))
    }

    /// Executes a membership step. Not cancel safe.
    pub(super) async fn execute_step(self: Arc<Self>, raft: Group, step: MembershipStep) {
        let group = raft.id();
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
                    if group == REGION_GROUP
                        && (self.any_member_has_shards(members) || !self.directory.have_left(members).await)
                    {
                        return Ok(());
                    }
                    raft.remove_learners(members).await
                }
                MembershipStep::None | MembershipStep::WaitFor(_) => Ok(()),
            }
        };
        // Openraft never completes some requests on a deposed leader. The next round observes the
        // outcome.
        let done = tokio::time::timeout(STEP_TIMEOUT, execution)
            .await
            .unwrap_or(Err(MembershipChangeError::NotLeader));
        self.consensus
            .lock()
            .update(group, |group| group.change.is_in_flight = false);
        if let Err(error) = done {
            let region = self.consensus.region;
            tracing::info!(%region, %group, %error, ?step, "group membership change failed; retrying");
        }
    }
}
