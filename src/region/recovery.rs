//! Runs the recovery protocol of [`crate::model::consensus::recovery`] after a start, and reports
//! this node's Raft state to other recovering nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use crate::model::consensus::recovery::{
    LogPosition, REPORT_TIMEOUT_MS, REQUIRED_LOG_TIMEOUT_MS, Rejoin, ReplicaReport, Survey,
};
use crate::model::consensus::{MemberId, REGION_GROUP};
use crate::model::ids::{NodeId, PartitionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partition_set::PartitionSet;
use crate::model::raft::RaftIndex;
use crate::model::tick::Tick;
use crate::raft::Group;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse, NodeReport};

/// Interval between requests for the other nodes' Raft state while any group is still recovering.
const SURVEY_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for requesting one node's Raft state during recovery. An unresponsive node delays every
/// round of requests by this much.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The recovery state of one group on this node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Recovery {
    /// Whether recovery has finished. Until it has, the node does not vote, accept entries or grant
    /// leases in the group.
    pub(super) is_finished: bool,
    /// The node rejects candidates whose log ends before this position.
    pub(super) required_log: Option<LogPosition>,
    /// When `required_log` first blocked a vote in the current election.
    pub(super) blocked_since: Option<Tick>,
}

/// A group that is still recovering.
struct Pending {
    survey: Survey,
    /// Time at which reports from a majority of the voters first became available.
    quorum_at: Option<Tick>,
}

/// Polls the other nodes for their Raft state until every group on this node has recovered.
pub(super) async fn recover(raft: Arc<MultiRaft>) {
    let new = |partition| {
        let (survey, quorum_at) = (Survey::new(raft.local_id), None);
        (partition, Pending { survey, quorum_at })
    };
    let mut pending: BTreeMap<_, _> = raft.context.identity.partitions.ids().map(new).collect();
    let mut restarted = 0;
    while !pending.is_empty() {
        tokio::time::sleep(SURVEY_INTERVAL).await;
        let mut reachable = BTreeSet::new();
        for node in raft.survey(pending.keys().copied().collect()).await {
            reachable.extend(node.reachable);
            for (partition, report) in node.replicas {
                if let Some(group) = pending.get_mut(&partition) {
                    group.survey.insert(node.member, report);
                }
            }
        }
        let decided = pending.iter_mut().filter_map(|(partition, group)| {
            let (rejoin, is_new) = raft.decide(group, &reachable)?;
            let (raft, partition) = (&raft, *partition);
            Some(async move {
                raft.rejoin(partition, rejoin)
                    .await
                    .then_some((partition, is_new))
            })
        });
        let finished = join_all(decided.collect::<Vec<_>>()).await;
        for (partition, is_new) in finished.into_iter().flatten() {
            pending.remove(&partition);
            restarted += usize::from(is_new);
        }
    }
    if restarted > 0 {
        tracing::info!(
            region = %raft.context.identity.region, partitions = restarted,
            "starting a new incarnation: too few running nodes can confirm that this data directory is current"
        );
    }
}

/// Drops the requirement that a candidate must have the longest log reported during recovery,
/// because no such candidate has been elected. Committed entries in that log may be lost, so the
/// group moves to a new incarnation.
pub(super) async fn abandon_required_log(raft: Arc<MultiRaft>, group: Group) {
    let partition = group.partition();
    let Some(report) = raft.replica_report(partition).await else {
        return;
    };
    let mut survey = Survey::new(raft.local_id);
    survey.insert(raft.local_id, report);
    let rejoin = Rejoin {
        required_log: None,
        ..raft.start_incarnation(&survey)
    };
    if raft.rejoin(partition, rejoin).await {
        tracing::warn!(
            region = %raft.context.identity.region, %partition,
            "starting a new incarnation: the node with the longest Raft log has not been elected"
        );
    }
}

impl MultiRaft {
    /// Collects reports on `partitions` from this node and from every node that responds.
    async fn survey(&self, partitions: PartitionSet) -> Vec<NodeReport> {
        let request = &GroupRequest::Survey(partitions);
        let requests = self.context.nodes.ids().map(|node| async move {
            match self.call_group(node, REGION_GROUP, request, SURVEY_TIMEOUT).await {
                Ok(GroupResponse::Surveyed(report)) if report.member.node == node => Some(report),
                _ => None,
            }
        });
        let mut reports: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        reports.push(self.node_report(partitions).await);
        reports
    }

    /// Returns how to rejoin a group and whether that starts a new incarnation, or `None` while
    /// more reports are needed.
    fn decide(&self, group: &mut Pending, reachable: &BTreeSet<NodeId>) -> Option<(Rejoin, bool)> {
        if let Some(rejoin) = group.survey.rejoin().filter(|_| !self.forces_new_incarnation) {
            return Some((rejoin, false));
        }
        if !group.survey.has_quorum() {
            return None;
        }
        let now = self.now();
        let waited_ms = now.millis_since(*group.quorum_at.get_or_insert(now));
        let is_reachable = |voter: MemberId| reachable.contains(&voter.node);
        if waited_ms < REPORT_TIMEOUT_MS && group.survey.missing_voters().any(is_reachable) {
            return None;
        }
        Some((self.start_incarnation(&group.survey), true))
    }

    fn start_incarnation(&self, survey: &Survey) -> Rejoin {
        // One value per process, so that all groups choose the same incarnation.
        survey.start_incarnation(self.earliest_incarnation, self.context.identity.boot_id)
    }

    /// Stores the vote of `rejoin` and lets the node take part in the group. Returns false if the
    /// vote could not be stored yet.
    async fn rejoin(&self, partition: PartitionId, mut rejoin: Rejoin) -> bool {
        let Some(group) = self.group(partition) else {
            return false;
        };
        // Recovery would repair the loss that these two bugs cause, and hide them from the
        // checkers.
        let skipping = [
            Mutation::SkipRecovery,
            Mutation::ForgetVote,
            Mutation::AppendBeforeSync,
        ];
        if skipping.into_iter().any(mutation::is_on) {
            rejoin.required_log = None;
        } else if !group.raise_vote(rejoin.vote).await {
            return false;
        }
        self.lock().groups[usize::from(partition.0)].recovery = Recovery {
            is_finished: true,
            required_log: rejoin.required_log,
            blocked_since: None,
        };
        true
    }

    /// Returns the groups that have been leaderless for too long because no candidate's log reaches
    /// the position required by recovery.
    pub(super) fn blocked_groups(&self) -> Vec<Group> {
        let now = self.now();
        let is_overdue = |since: &mut Tick| now.millis_since(*since) >= REQUIRED_LOG_TIMEOUT_MS;
        let mut state = self.lock();
        let blocked = state.groups.iter_mut().filter_map(|group| {
            group.recovery.blocked_since.take_if(is_overdue)?;
            Some(group.members.partition)
        });
        let blocked: Vec<_> = blocked.collect();
        drop(state);
        blocked.into_iter().filter_map(|id| self.group(id)).collect()
    }

    /// Reports this node's Raft state for `partitions` to a node that is recovering after a
    /// restart.
    pub(super) async fn handle_survey(&self, from: NodeId, partitions: PartitionSet) -> GroupResponse {
        // The node may have lost entries that it acknowledged. Marking it as not up to date makes
        // the leader probe its log even if the group is idle.
        if let Some(member) = self.members().into_iter().find(|member| member.node == from) {
            for group in partitions.iter().filter_map(|partition| self.group(partition)) {
                group.on_commit_notice_result(member, RaftIndex(0), false);
            }
        }
        GroupResponse::Surveyed(self.node_report(partitions).await)
    }

    async fn node_report(&self, partitions: PartitionSet) -> NodeReport {
        let reports = partitions
            .iter()
            .map(|partition| async move { Some((partition, self.replica_report(partition).await?)) });
        NodeReport {
            member: self.local_id,
            replicas: join_all(reports).await.into_iter().flatten().collect(),
            reachable: self.reachable_peers(),
        }
    }

    /// Returns the local replica's state for the recovery protocol, or `None` if the group is not
    /// running on this node.
    async fn replica_report(&self, partition: PartitionId) -> Option<ReplicaReport> {
        let mut report = self.group(partition)?.report().await?;
        let (region, partitions) = (self.context.identity.region, &self.context.partitions);
        let in_vector = partitions.read(partition, |view| view.vector.last_incarnation(region));
        report.last_incarnation = report
            .last_incarnation
            .max(in_vector.unwrap_or(report.last_incarnation));
        Some(report)
    }
}
