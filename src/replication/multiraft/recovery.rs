//! Runs the recovery protocol of `atoll_core::model::consensus::recovery` after a start, and reports
//! this node's Raft state to other recovering nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{Continuity, NodeTable};
use atoll_core::format::group::{GroupRequest, GroupResponse, NodeRaftReport};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{
    GroupId, MISSING_VOTER_TIMEOUT_MS, MemberId, REGION_GROUP, REPORT_TIMEOUT_MS, REQUIRED_LOG_CHECK_MS,
    RecoverySurvey, Rejoin, ReplicaReport, RequiredLogStatus,
};
use atoll_core::model::ids::{Incarnation, NodeId};
use atoll_core::model::time::Tick;
use atoll_runtime::supervision::{Activity, Failure};
use atoll_runtime::wait::RetryPolicy;
use futures_util::future::join_all;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::{GroupRecoveryState, GroupState};
use crate::multiraft::running::RunningGroups;
use crate::multiraft::teardowns::ReplicaTeardowns;
use crate::raft::{Group, awaited_rebuild};

/// Timeout for requesting one node's Raft state during recovery. An unresponsive node delays every
/// round of requests by this much.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// Largest region in which a node queries all nodes for all groups, which takes 100 reports.
const FULL_SURVEY_NODES_MAX: usize = 9;
/// Time after which a partial survey extends to all nodes. Covers the slowest heartbeats and an
/// election.
const PARTIAL_SURVEY_MS: u64 = 5_000;

/// The outcome of a group's survey.
struct RejoinDecision {
    rejoin: Rejoin,
    starts_incarnation: bool,
}

/// A group that is still recovering.
struct Pending {
    survey: RecoverySurvey,
    /// Time at which reports from a majority of the voters first became available.
    quorum_at: Option<Tick>,
    since: Tick,
    /// Whether the current round queries only the group's leader and voters (decision 0152).
    is_partial: bool,
}

/// Runs both sides of the survey with which a restarted node rejoins its groups.
pub(super) struct RecoverySurveyor {
    pub(super) teardowns: Arc<ReplicaTeardowns>,
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) nodes: Arc<NodeTable>,
    /// Lower bound for a new incarnation number.
    pub(super) earliest_incarnation: Incarnation,
    pub(super) forces_new_incarnation: bool,
    pub(super) continuity: Arc<Continuity>,
    pub(super) boot_id: u64,
}

impl RecoverySurveyor {
    /// Polls the other nodes for their Raft state until every group on this node has recovered.
    pub(super) async fn recover(self: Arc<Self>, activity: Activity) -> Result<(), Failure> {
        let mut pending = self.pending_groups(BTreeMap::new());
        let mut restarted = 0;
        let mut retrier = RetryPolicy::ADMIN.start();
        while !pending.is_empty() {
            retrier.pause().await;
            let mut reachable = BTreeSet::new();
            let mut responsive = BTreeSet::new();
            let queries = self.next_queries(&mut pending);
            for node in self
                .collect_reports(queries, &pending.keys().copied().collect())
                .await
            {
                reachable.extend(node.reachable);
                responsive.insert(node.member.node);
                for (id, report) in node.replicas {
                    if let Some(group) = pending.get_mut(&id) {
                        group.survey.insert(node.member, report);
                    }
                }
            }
            let decided = pending.iter_mut().filter_map(|(id, group)| {
                let RejoinDecision {
                    rejoin,
                    starts_incarnation,
                } = self.decide(*id, group, &reachable, &responsive)?;
                let id = *id;
                let rejoined = self.rejoin(id, rejoin);
                Some(async move { rejoined.await.then_some((id, starts_incarnation)) })
            });
            let finished = join_all(decided.collect::<Vec<_>>()).await;
            for (id, starts_incarnation) in finished.into_iter().flatten() {
                if starts_incarnation {
                    restarted += id.partition_count();
                }
            }
            pending = self.pending_groups(pending);
            let total = self.consensus.layout().groups().count() as u64;
            activity.set_progress(total - pending.len() as u64, Some(total));
        }
        if restarted > 0 {
            let region = self.consensus.region;
            tracing::info!(
                %region, partitions = restarted,
                "starting a new incarnation: too few running nodes can confirm that this data directory is current"
            );
        }
        Ok(())
    }

    /// Returns a survey for each current group that has not recovered, reusing those in `previous`.
    /// Rejoining a recovered group could depose its leader and start a needless incarnation.
    fn pending_groups(&self, mut previous: BTreeMap<GroupId, Pending>) -> BTreeMap<GroupId, Pending> {
        let now = self.consensus.now();
        let new = |group: &GroupState| {
            let pending = previous.remove(&group.id()).unwrap_or_else(|| Pending {
                survey: RecoverySurvey::new(self.consensus.local_id),
                quorum_at: None,
                since: now,
                is_partial: false,
            });
            (group.id(), pending)
        };
        let state = self.consensus.lock();
        let recovering = state.groups().filter(|group| !group.recovery.is_finished);
        recovering.map(new).collect()
    }

    /// Returns the groups on which each node should report in the next round. A large region has
    /// about as many groups as nodes, so only the local replicas involve all nodes.
    fn next_queries(&self, pending: &mut BTreeMap<GroupId, Pending>) -> BTreeMap<NodeId, BTreeSet<GroupId>> {
        let now = self.consensus.now();
        let all: BTreeSet<NodeId> = self.nodes.ids().collect();
        // The table omits this node.
        let allows_partial = all.len() >= FULL_SURVEY_NODES_MAX && !self.forces_new_incarnation;
        let mut queries = BTreeMap::<NodeId, BTreeSet<GroupId>>::new();
        for (id, group) in pending {
            let is_local = self
                .consensus
                .lock()
                .group(*id)
                .is_some_and(GroupState::has_membership);
            group.is_partial = allows_partial
                && !is_local
                && *id != REGION_GROUP
                && now.millis_since(group.since) < PARTIAL_SURVEY_MS;
            let sources = if group.is_partial {
                let leader = self.partitions.leader(*id);
                leader
                    .map(|leader| group.survey.sources(leader))
                    .unwrap_or_default()
            } else {
                all.clone()
            };
            for node in sources.intersection(&all) {
                queries.entry(*node).or_default().insert(*id);
            }
        }
        queries
    }

    /// Surveys a group in which no candidate has the longest log reported during recovery. If that
    /// log is gone, lowers the requirement to the longest remaining log. Committed entries may then
    /// be lost, so the group moves to a new incarnation (decision 0161).
    pub(super) async fn check_required_log(self: Arc<Self>, raft: Group) {
        let group = raft.id();
        let mut survey = RecoverySurvey::new(self.consensus.local_id);
        for node in self.survey(&BTreeSet::from([group])).await {
            for (_, report) in node.replicas {
                survey.insert(node.member, report);
            }
        }
        // The new incarnation must follow every incarnation that this node has used.
        if !survey.has_local_report() || !self.is_required_log_lost(group, &survey) {
            return;
        }
        let rejoin = Rejoin {
            required_log: survey.longest_candidate_log(),
            ..self.start_incarnation(&survey)
        };
        if self.rejoin(group, rejoin).await {
            tracing::warn!(
                region = %self.consensus.region, %group,
                "starting a new incarnation: no responding voter can be elected with the longest Raft log; \
                 if a disk was restored, acknowledged writes may be missing: start all nodes of the region"
            );
        }
    }

    /// Records the result of a check, and returns whether to stop waiting for the required log.
    fn is_required_log_lost(&self, group: GroupId, survey: &RecoverySurvey) -> bool {
        let now = self.consensus.now();
        let mut state = self.consensus.lock();
        let Some(group) = state.group_mut(group) else {
            return false;
        };
        match survey.status_of(group.recovery.required_log) {
            RequiredLogStatus::Keep => {
                group.recovery.missing_since = None;
                false
            }
            RequiredLogStatus::Missing => {
                let since = *group.recovery.missing_since.get_or_insert(now);
                now.millis_since(since) >= MISSING_VOTER_TIMEOUT_MS
            }
            RequiredLogStatus::Lost => true,
        }
    }

    /// Collects reports on `groups` from this node and from every node that responds.
    pub(super) async fn survey(&self, groups: &BTreeSet<GroupId>) -> Vec<NodeRaftReport> {
        let queries = self.nodes.ids().map(|node| (node, groups.clone())).collect();
        self.collect_reports(queries, groups).await
    }

    /// Collects the responses to `queries`, and this node's report on `groups`.
    async fn collect_reports(
        &self,
        queries: BTreeMap<NodeId, BTreeSet<GroupId>>,
        groups: &BTreeSet<GroupId>,
    ) -> Vec<NodeRaftReport> {
        let requests = broadcast(queries, |(node, wanted)| async move {
            let request = GroupRequest::Survey(wanted);
            let call = self.client.call_node(node, &request, SURVEY_TIMEOUT);
            match call.await {
                Ok(GroupResponse::Surveyed(report)) if report.member.node == node => Some(report),
                _ => None,
            }
        });
        let mut reports: Vec<_> = requests.responses().await.into_iter().flatten().collect();
        reports.push(self.node_report(groups).await);
        reports
    }

    /// Returns how to rejoin a group, or `None` while more reports are needed.
    fn decide(
        &self,
        id: GroupId,
        group: &mut Pending,
        reachable: &BTreeSet<NodeId>,
        responsive: &BTreeSet<NodeId>,
    ) -> Option<RejoinDecision> {
        if group.is_partial {
            return Some(RejoinDecision {
                rejoin: group.survey.rejoin_under(self.partitions.leader(id)?)?,
                starts_incarnation: false,
            });
        }
        if let Some(rejoin) = group.survey.rejoin().filter(|_| !self.forces_new_incarnation) {
            return Some(RejoinDecision {
                rejoin,
                starts_incarnation: false,
            });
        }
        if !group.survey.has_quorum() {
            return None;
        }
        let now = self.consensus.now();
        let waited_ms = now.millis_since(*group.quorum_at.get_or_insert(now));
        let is_suspect = self.continuity.is_suspect() && !self.forces_new_incarnation;
        let timeout_ms = |voter: MemberId| {
            let is_reachable = reachable.contains(&voter.node);
            // A node that sends heartbeats but does not respond is probably only slow.
            if is_suspect || (is_reachable && !responsive.contains(&voter.node)) {
                MISSING_VOTER_TIMEOUT_MS
            } else if is_reachable {
                REPORT_TIMEOUT_MS
            } else {
                0
            }
        };
        if group
            .survey
            .missing_voters()
            .any(|voter| waited_ms < timeout_ms(voter))
        {
            return None;
        }
        Some(RejoinDecision {
            rejoin: self.start_incarnation(&group.survey),
            starts_incarnation: true,
        })
    }

    fn start_incarnation(&self, survey: &RecoverySurvey) -> Rejoin {
        // One value per process, so that all groups choose the same incarnation.
        survey.start_incarnation(self.earliest_incarnation, self.boot_id)
    }

    /// Stores the vote of `rejoin` and lets the node take part in the group. Returns false if the
    /// vote could not be stored yet.
    async fn rejoin(&self, group: GroupId, mut rejoin: Rejoin) -> bool {
        let Some(raft) = self.running.get(group) else {
            return false;
        };
        // Recovery would repair the loss that the last two bugs cause, and hide them from the
        // checkers.
        inject_bug!(SkipRecovery | ForgetVote | AppendBeforeSync, {
            rejoin.required_log = None;
            return self.finish_rejoin(group, &rejoin);
        });
        if !raft.raise_vote(rejoin.vote).await {
            return false;
        }
        self.finish_rejoin(group, &rejoin)
    }

    /// Marks the group as recovered. Returns false if the group no longer exists.
    fn finish_rejoin(&self, group: GroupId, rejoin: &Rejoin) -> bool {
        let mut state = self.consensus.lock();
        let Some(group) = state.group_mut(group) else {
            return false;
        };
        group.recovery = GroupRecoveryState {
            is_finished: true,
            required_log: rejoin.required_log,
            ..GroupRecoveryState::default()
        };
        true
    }

    /// Returns the groups that are due for [`Self::check_required_log`].
    pub(super) fn blocked_groups(&self) -> Vec<Group> {
        let now = self.consensus.now();
        let is_overdue = |since: Tick| now.millis_since(since) >= REQUIRED_LOG_CHECK_MS;
        let mut state = self.consensus.lock();
        let mut blocked = BTreeSet::new();
        for group in state.groups_mut() {
            if group.recovery.blocked_since.is_some_and(is_overdue) {
                group.recovery.blocked_since = None;
                blocked.insert(group.id());
            }
        }
        drop(state);
        self.running.get_each(&blocked)
    }

    /// Reports this node's Raft state for `groups` to a node that is recovering after a restart.
    pub(super) async fn handle_survey(&self, from: NodeId, groups: &BTreeSet<GroupId>) -> GroupResponse {
        // The node may have lost entries that it acknowledged. Marking it as not up to date makes
        // the leader probe its log even if the group is idle.
        let member = self.consensus.lock().member(from);
        if let Some(member) = member {
            for raft in self.running.get_each(groups) {
                raft.mark_member_behind(member);
            }
        }
        GroupResponse::Surveyed(self.node_report(groups).await)
    }

    async fn node_report(&self, groups: &BTreeSet<GroupId>) -> NodeRaftReport {
        let running = self.running.get_each(groups).into_iter();
        let reports =
            running.map(|raft| async move { Some((raft.id(), self.replica_report(raft.id()).await?)) });
        NodeRaftReport {
            member: self.consensus.local_id,
            replicas: join_all(reports).await.into_iter().flatten().collect(),
            reachable: self.consensus.reachable_peers(),
        }
    }

    /// Returns the local replica's state for the recovery protocol, or `None` if the group is not
    /// running on this node.
    async fn replica_report(&self, group: GroupId) -> Option<ReplicaReport> {
        // A report without the rebuild releases the nodes that have agreed to it.
        if self.teardowns.may_rebuild(group) {
            return None;
        }
        let mut report = self.running.get(group)?.report().await?;
        let in_vector = self.partitions.last_incarnation(group, self.consensus.region);
        report.last_incarnation = report
            .last_incarnation
            .max(in_vector.unwrap_or(report.last_incarnation));
        if let Some(awaited) = awaited_rebuild(self.partitions.store.as_ref(), group).ok()? {
            report.last_incarnation = report.last_incarnation.max(awaited.term.incarnation());
            report.dropped_log = report.dropped_log.max(Some(awaited.rank()));
        }
        if self.teardowns.is_diverged(group) {
            report.exclude_from_quorum();
        }
        Some(report)
    }
}
