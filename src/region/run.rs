//! Background tasks for a node's Raft groups. One task per partition runs and restarts its group,
//! and a shared task performs maintenance ten times per second.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::model::consensus::REGION_GROUP;
use crate::model::consensus::liveness::HEARTBEAT_INTERVAL_MS;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::ports::error_chain;
use crate::raft::{Group, GroupNetwork, GroupParts};
use crate::region::dropping::{drop_replica, drop_surplus_replicas};
use crate::region::leadership_transfer::transfer_leadership;
use crate::region::membership::execute_step;
use crate::region::multi_raft::MultiRaft;
use crate::region::node_health;
use crate::region::pauses::propagate_pauses;
use crate::region::recovery::{abandon_required_log, recover};
use crate::region::service::{PartitionMachine, vote_policy};
use crate::wire::group::GroupRequest;

/// Initial delay before restarting a stopped group. Doubles after each failure.
const RESTART_BACKOFF_MIN: Duration = Duration::from_millis(250);
/// Upper limit of the backoff that starts at [`RESTART_BACKOFF_MIN`].
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Number of maintenance loop iterations between membership reconciliation passes.
const STEP_ROUNDS: u64 = 3;
/// Number of maintenance loop iterations between resends of unacknowledged commit indexes (one
/// second).
const COMMIT_RESEND_ROUNDS: u64 = 10;
/// Number of maintenance loop iterations without progress after which a follower requests the
/// commit index from its leader.
const COMMIT_REQUEST_ROUNDS: u64 = 10;
/// Number of maintenance loop iterations between checks of the Raft log sizes (one second).
const TRUNCATE_ROUNDS: u64 = 10;
/// Number of maintenance loop iterations between checks that this node is still a member of the
/// region (five seconds).
const MEMBERSHIP_ROUNDS: u64 = 50;

/// Timeout for a commit index request, and retry delay for the initial configuration sync.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The tasks that keep a node's groups running.
#[derive(Debug)]
pub struct GroupTasks {
    raft: Arc<MultiRaft>,
    tasks: JoinSet<()>,
}

impl GroupTasks {
    /// Starts all groups of a node.
    #[must_use]
    pub fn start(raft: &Arc<MultiRaft>) -> Self {
        let mut tasks = JoinSet::new();
        for handle in raft.partitions.iter() {
            tasks.spawn(run(Arc::clone(raft), handle.partition()));
        }
        tasks.spawn(recover(Arc::clone(raft)));
        tasks.spawn(maintenance_loop(Arc::clone(raft)));
        tasks.spawn(propagate_pauses(Arc::clone(raft)));
        tasks.spawn(node_health::poll_peers(Arc::clone(raft)));
        tasks.spawn(drop_surplus_replicas(Arc::clone(raft)));
        tasks.spawn(sync_configurations(Arc::clone(raft)));
        Self {
            raft: Arc::clone(raft),
            tasks,
        }
    }

    /// Transfers the leadership of this node's groups to other nodes, then stops all groups. Waits
    /// for the transfers only until `deadline`.
    pub async fn stop(mut self, deadline: tokio::time::Instant) {
        let mut transfers = JoinSet::new();
        for (group, next) in self.raft.shutdown_transfers() {
            transfers.spawn(transfer_leadership(Arc::clone(&self.raft), group, next));
        }
        let all_transferred = async { while transfers.join_next().await.is_some() {} };
        if tokio::time::timeout_at(deadline, all_transferred).await.is_err() {
            let region = self.raft.context.identity.region;
            tracing::warn!(%region, "not all leadership transfers finished in time; other nodes will take over \
                 within about a second");
        }
        self.tasks.shutdown().await;
        let mut stopping = JoinSet::new();
        for handle in self.raft.partitions.iter() {
            let partition = handle.partition();
            if let Some(group) = self.raft.group(partition) {
                self.raft.on_group_stopped(partition);
                stopping.spawn(async move { group.stop().await });
            }
        }
        while stopping.join_next().await.is_some() {}
    }
}

async fn maintenance_loop(raft: Arc<MultiRaft>) {
    let mut interval = tokio::time::interval(Duration::from_millis(HEARTBEAT_INTERVAL_MS));
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut rounds: u64 = 0;
    loop {
        interval.tick().await;
        for (group, next) in raft.rebalancing_transfers() {
            tokio::spawn(transfer_leadership(Arc::clone(&raft), group, next));
        }
        raft.resume_restarted_partitions();
        raft.publish_spare_replicas();
        rounds += 1;
        if rounds.is_multiple_of(MEMBERSHIP_ROUNDS) {
            let raft = Arc::clone(&raft);
            tokio::spawn(async move { raft.check_membership().await });
        }
        for partition in raft.context.groups.take_merged().iter() {
            if let Some(group) = raft.group(partition) {
                tokio::spawn(async move { group.truncate_log().await });
            }
        }
        if rounds.is_multiple_of(TRUNCATE_ROUNDS) {
            truncate_large_logs(&raft);
        }
        if rounds.is_multiple_of(COMMIT_RESEND_ROUNDS) {
            for group in raft.groups_needing_commit_resend() {
                group.resend_commit_index().await;
            }
        }
        if rounds.is_multiple_of(COMMIT_REQUEST_ROUNDS) {
            for (partition, leader) in raft.stalled_follower_groups() {
                tokio::spawn(request_commit_index(Arc::clone(&raft), partition, leader));
            }
        }
        if rounds.is_multiple_of(STEP_ROUNDS) {
            for step in raft.next_membership_steps() {
                tokio::spawn(execute_step(Arc::clone(&raft), step));
            }
        }
        for group in raft.blocked_groups() {
            tokio::spawn(abandon_required_log(Arc::clone(&raft), group));
        }
        for group in raft.groups_to_confirm() {
            tokio::spawn(confirm_leadership(Arc::clone(&raft), group));
        }
        for group in raft.tick() {
            // Campaigning waits for the disk, so run it in a separate task.
            tokio::spawn(campaign(Arc::clone(&raft), group));
        }
    }
}

/// Starts truncating each Raft log that has grown too large relative to its partition's data.
fn truncate_large_logs(raft: &MultiRaft) {
    let partitions = raft.context.partitions.ids();
    for group in partitions.filter_map(|partition| raft.group(partition)) {
        let partition_bytes = || raft.context.quotas.usage.footprint(group.partition());
        if let Some(index) = group.oversized_through(partition_bytes) {
            tokio::spawn(async move { group.truncate_log_through(index).await });
        }
    }
}

/// Brings the local namespace configurations up to date at startup. Waiting until a client needs
/// them would be risky, because the region group may have lost its quorum by then.
async fn sync_configurations(raft: Arc<MultiRaft>) {
    while raft.catch_up_with_leader(REGION_GROUP).await.is_err() {
        tokio::time::sleep(REQUEST_TIMEOUT).await;
    }
}

/// Requests that the leader resend its commit index.
async fn request_commit_index(raft: Arc<MultiRaft>, partition: PartitionId, leader: NodeId) {
    let call = raft.call_group(leader, partition, &GroupRequest::ResendCommitted, REQUEST_TIMEOUT);
    // The request is repeated after a second if still needed.
    let _ = call.await;
}

async fn campaign(raft: Arc<MultiRaft>, group: Group) {
    if group.campaign().await.is_err() {
        raft.on_vote_finished(group.partition(), false);
    }
}

/// Checks with the other members that this node still leads a group for which it has no lease. The
/// node is deposed if a member has a higher vote. If the node gave up its lease in a failed
/// leadership transfer, it steps down so that a newly elected leader can acquire a lease.
async fn confirm_leadership(raft: Arc<MultiRaft>, group: Group) {
    let partition = group.partition();
    // A read index only waits for the first quorum. The lease may also need the slowest member, if
    // it is among the intended voters.
    group.resend_commit_index().await;
    // On error there is no quorum, so an election could not succeed either.
    if group.read_index().await.is_ok()
        && raft.has_yielded(partition)
        && let Some(next) = raft.preferred_successor(partition)
    {
        group.step_down(next).await;
    }
}

async fn run(raft: Arc<MultiRaft>, partition: PartitionId) {
    let region = raft.context.identity.region;
    let mut backoff = RESTART_BACKOFF_MIN;
    loop {
        if raft.is_leaving(partition) {
            drop_replica(&raft, partition).await;
        }
        let since = raft.now();
        let handle = raft.partitions[usize::from(partition.0)].clone();
        let machine = Arc::new(PartitionMachine::new(Arc::clone(&raft.context), handle));
        let failure = match Group::start(parts(&raft, partition, &machine)).await {
            Ok(group) => {
                raft.set_group(partition, Some(group.clone()));
                let failure = watch_status(&raft, &group).await;
                raft.on_group_stopped(partition);
                // The group must stop completely before its replica is dropped.
                while !group.stop().await && raft.is_leaving(partition) {}
                failure
            }
            Err(failure) => failure,
        };
        machine.close();
        if raft.is_leaving(partition) {
            continue;
        }
        tracing::error!(%region, %partition, error = %failure, "Raft group stopped; restarting it");
        raft.context.groups.counts.restarts.increment();
        // Reset the backoff if the group ran for a while.
        if raft.now().duration_since(since) > RESTART_BACKOFF_MAX {
            backoff = RESTART_BACKOFF_MIN;
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(RESTART_BACKOFF_MAX);
        // Openraft must not read the log while a write with an unknown outcome could still appear
        // in it, or it would reuse a log ID.
        while let Err(error) = raft.context.database.flush().await {
            let error = error_chain(&error);
            tracing::warn!(%region, %partition, %error, "Raft group restart is waiting for the store to recover");
            tokio::time::sleep(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS)).await;
        }
    }
}

async fn watch_status(raft: &Arc<MultiRaft>, group: &Group) -> crate::raft::GroupFailure {
    let mut watch = group.watch();
    let mut status = watch.current();
    loop {
        raft.on_status_change(group, &status);
        status = match watch.changed().await {
            Ok(status) => status,
            Err(failure) => return failure,
        };
    }
}

fn parts(raft: &Arc<MultiRaft>, partition: PartitionId, machine: &Arc<PartitionMachine>) -> GroupParts {
    let context = &raft.context;
    GroupParts {
        partition,
        local_id: raft.local_id,
        initial_members: raft.initial_members.clone(),
        store: Arc::clone(&context.database.store),
        committer: Arc::clone(&context.database.committer),
        blocking: context.database.blocking,
        entropy: Arc::clone(&context.entropy),
        network: Arc::<MultiRaft>::clone(raft) as Arc<dyn GroupNetwork>,
        machine: Arc::<PartitionMachine>::clone(machine),
        policy: vote_policy(raft),
        retained_entries: context.raft_entries_retained,
    }
}
