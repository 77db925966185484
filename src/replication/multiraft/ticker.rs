//! The timer that drives elections and maintenance of all Raft groups, ten times per second.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

use atoll_runtime::supervision::{Activity, Failure, Next, Worker};
use futures_util::FutureExt as _;

use crate::multiraft::elections::LeaderElections;
use crate::multiraft::heartbeats::Heartbeats;
use crate::multiraft::leaders::Leaders;
use crate::multiraft::leases::Leases;
use crate::multiraft::log_upkeep::LogUpkeep;
use crate::multiraft::membership::NodeMembership;
use crate::multiraft::reconcile::MembershipReconciler;
use crate::multiraft::recovery::RecoverySurveyor;
use crate::multiraft::transfers::LeadershipTransfers;
use crate::raft::Group;

/// Number of rounds between membership reconciliation passes.
const STEP_ROUNDS: u64 = 3;
/// Number of rounds between log compactions and checks for missed commit indexes (one second).
const LOG_ROUNDS: u64 = 10;
/// Number of rounds between checks that this node is still a member of the region (five seconds).
const MEMBERSHIP_ROUNDS: u64 = 50;

/// The worker that starts each step when it is due. Steps that wait for the disk or the network run
/// in separate tasks.
#[derive(Clone)]
pub(super) struct Ticker {
    pub(super) transfers: Arc<LeadershipTransfers>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) membership: Arc<NodeMembership>,
    pub(super) reconciler: Arc<MembershipReconciler>,
    pub(super) surveyor: Arc<RecoverySurveyor>,
    pub(super) elections: Arc<LeaderElections>,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) leases: Arc<Leases>,
    pub(super) logs: LogUpkeep,
    pub(super) rounds: u64,
}

impl Worker for Ticker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        if let Some((raft, next)) = self.transfers.next_transfer() {
            let step = Arc::clone(&self.transfers).transfer_leadership(raft.clone(), next);
            spawn_step(activity, raft, step);
        }
        self.leaders.resume_restarted_partitions();
        self.leaders.publish_spare_replicas();
        self.membership.check_fence();
        self.rounds += 1;
        if self
            .rounds
            .is_multiple_of(MEMBERSHIP_ROUNDS * self.membership.check_slowdown())
        {
            let membership = Arc::clone(&self.membership);
            activity.spawn(async move { membership.check_membership().await });
        }
        if self.rounds.is_multiple_of(LOG_ROUNDS) {
            self.logs.compact_logs(activity);
            for raft in self.logs.groups_needing_commit_resend() {
                raft.resend_commit_index().await;
            }
            self.logs.request_commit_indexes(activity);
        }
        if self.rounds.is_multiple_of(STEP_ROUNDS) {
            for (raft, step) in self.reconciler.next_membership_steps() {
                let step = Arc::clone(&self.reconciler).execute_step(raft.clone(), step);
                spawn_step(activity, raft, step);
            }
        }
        for raft in self.surveyor.blocked_groups() {
            let step = Arc::clone(&self.surveyor).check_required_log(raft.clone());
            spawn_step(activity, raft, step);
        }
        for raft in self.elections.groups_to_confirm() {
            let step = Arc::clone(&self.elections).confirm_leadership(raft.clone());
            spawn_step(activity, raft, step);
        }
        self.heartbeats.renew_local_grants();
        self.heartbeats.republish_leaders();
        self.leases.advance_closed_timestamps();
        for raft in self.elections.due_campaigns() {
            let elections = Arc::clone(&self.elections);
            let candidate = raft.clone();
            spawn_step(activity, raft, async move { elections.campaign(candidate).await });
        }
        Ok(Next::Scheduled)
    }
}

/// Spawns a step that is not cancel safe, and therefore continues if the worker restarts.
///
/// A step that panics may leave a vote, transfer or membership change pending forever. The panic
/// therefore restarts the group, which clears all three, and is then reported through the worker.
fn spawn_step(activity: &Activity, raft: Group, step: impl Future<Output = ()> + Send + 'static) {
    let step = AssertUnwindSafe(step.boxed()).catch_unwind();
    let activity = activity.clone();
    tokio::spawn(async move {
        if let Err(panic) = step.await {
            activity.spawn(async move { resume_unwind(panic) });
            raft.stop().await;
        }
    });
}
