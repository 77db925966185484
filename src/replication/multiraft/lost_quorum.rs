//! Executes `atoll node recover`: surveys the region, fences the lost nodes and rebuilds the groups
//! that have lost their quorum. `atoll_core::model::consensus::lost_quorum` computes the plan.
//!
//! The coordinating node stores no progress. Every step is durable and shows in the next survey, so
//! any survivor can resume an interrupted recovery.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{FencedNodes, GroupTable, LocalReplica, PeerRegions};
use atoll_core::format::group::{GroupRequest, GroupResponse, RecoveryStep};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::consensus::{
    GroupId, LeaderEpoch, Members, REGION_GROUP, RaftIndex, Rebuild, RecoverError, RecoveryPlan,
    RegionSurvey, Term,
};
use atoll_core::model::ids::{Incarnation, NodeId};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::{Clock as _, ClusterClock, Entropy, error_chain};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, timeout};

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::rebuilding::Rebuilder;
use crate::multiraft::recovery::RecoverySurveyor;
use crate::multiraft::running::RunningGroups;
use crate::raft::awaited_rebuild;

/// Timeout for one step on one node. Allows for stopping a group and for several fsyncs.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for a stopped group on a survivor. Healthy nodes stop a group briefly to split it
/// or to drop an obsolete replica.
const GROUP_RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// Recovers the region from the permanent loss of nodes.
pub struct QuorumRecovery {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) surveyor: Arc<RecoverySurveyor>,
    pub(super) rebuilder: Arc<Rebuilder>,
    pub(super) groups: Arc<GroupTable>,
    pub(super) fenced: Arc<FencedNodes>,
    pub(super) local_replica: Arc<LocalReplica>,
    pub(super) database: Database,
    pub(super) peers: Arc<PeerRegions>,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) entropy: Arc<dyn Entropy>,
}

impl QuorumRecovery {
    /// Plans the recovery from the loss of the `named` nodes, without changing anything. Waits up
    /// to five seconds for groups that are not running on a survivor.
    ///
    /// # Errors
    /// Returns [`RecoverError`] if the recovery is unnecessary or would be unsafe.
    pub async fn plan(&self, named: &BTreeSet<NodeId>) -> Result<RecoveryPlan, RecoverError> {
        let deadline = Instant::now() + GROUP_RESTART_TIMEOUT;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            match self.survey_and_plan(named).await {
                Err(RecoverError::NotRunning { .. }) if Instant::now() < deadline => retrier.pause().await,
                result => return result,
            }
        }
    }

    async fn survey_and_plan(&self, named: &BTreeSet<NodeId>) -> Result<RecoveryPlan, RecoverError> {
        let layout = self.consensus.layout();
        let local_id = self.consensus.local_id;
        let groups = layout.groups().collect();
        // A member that is starting does not report, and other nodes may still suspect it.
        let probes = broadcast(named, |node| self.client.probe(*node)).responses();
        let (reports, running) = join(self.surveyor.survey(&groups), probes).await;
        let members = self.consensus.members();
        let running = running
            .into_iter()
            .flatten()
            .filter(|member| members.contains(member));
        let reachable = reports
            .iter()
            .flat_map(|report| report.reachable.iter().copied())
            .chain(running.map(|member| member.node))
            .collect();
        let reports = reports
            .into_iter()
            .map(|report| (report.member, report.replicas.into_iter().collect()));
        let survey = RegionSurvey {
            layout,
            factor: self.consensus.factor,
            zones: self.consensus.zones(),
            reports: reports.collect(),
            reachable,
            fenced: self.fenced.in_local_region(),
            has_other_regions: !self.peers.is_empty(),
            earliest: self.earliest_incarnation(),
            random: self.entropy.next_u64(),
        };
        let plan = survey.plan(named)?;
        if plan.survivors.contains(&local_id) && self.groups.expelled().is_none() {
            Ok(plan)
        } else {
            Err(RecoverError::NotAMember(local_id.node))
        }
    }

    /// Recovers from the loss of the `named` nodes, and returns the executed plan once all steps are
    /// durable. Elections, resyncs and the removal of the lost nodes continue in the background.
    ///
    /// # Errors
    /// Returns [`RecoverError`]. Nothing was changed unless it is [`RecoverError::Interrupted`].
    pub async fn recover(&self, named: &BTreeSet<NodeId>) -> Result<RecoveryPlan, RecoverError> {
        let first = self.plan(named).await?;
        if named.is_empty() && first.groups.is_empty() {
            // Fencing would declare a loss of writes, although nothing was lost.
            return Ok(first);
        }
        let fence = |node| self.send(node, RecoveryStep::Fence(first.lost.clone()));
        broadcast(&first.survivors, |member| fence(member.node))
            .try_all()
            .await?;
        // Only now are the logs out of reach of the lost nodes. The second survey also detects a
        // concurrent recovery that has changed a group in the middle of the first.
        let plan = self
            .plan(named)
            .await
            .ok()
            .filter(|plan| plan.makes_same_choices(&first))
            .ok_or_else(|| {
                RecoverError::Interrupted(
                    "the region changed while the lost nodes were being fenced".to_owned(),
                )
            })?;
        if plan.groups.iter().all(|group| group.group != REGION_GROUP) {
            self.assign_roles(&plan.roles).await?;
        }
        let rebuilds = plan.groups.iter().map(|group| {
            let step = RecoveryStep::Rebuild(group.group, group.rebuild.clone());
            self.send(group.source.node, step)
        });
        join_all(rebuilds).await.into_iter().collect::<Result<(), _>>()?;
        Ok(plan)
    }

    /// Returns a lower bound for the incarnation of a rebuild. A node that started in the current
    /// second may have chosen the next one.
    fn earliest_incarnation(&self) -> Incarnation {
        let now = Incarnation::starting_at(self.clock.now(), None);
        Incarnation(now.0.saturating_add(2))
    }

    /// Makes this node the only voter of a group that it leads in `term`, if every quorum includes
    /// one of the `diverged` nodes. The group can then commit their merges (decision 0133).
    pub(super) async fn unblock_merges(
        &self,
        group: GroupId,
        term: Term,
        mut diverged: BTreeSet<NodeId>,
    ) -> Result<(), RecoverError> {
        let leader = self.consensus.local_id;
        let Some(raft) = self.running.get(group) else {
            return Ok(());
        };
        let status = raft.status();
        let can_commit = status
            .members
            .voters
            .reached_by_majority(|voter| !diverged.contains(&voter.node));
        if can_commit || !status.is_leader || status.term != term.0 || !self.is_automatic() {
            return Ok(());
        }
        // A node with a surplus replica also requests merges, but has no vote.
        diverged.retain(|node| status.members.nodes.keys().any(|member| member.node == *node));
        let earliest = self.earliest_incarnation();
        let used = term
            .incarnation()
            .skip_if_ahead_of(earliest, self.entropy.next_u64());
        let first = Term::first_of(earliest.max(Incarnation(used.0.saturating_add(1))));
        let rebuild = Rebuild {
            epoch: LeaderEpoch {
                term: first.0,
                leader,
            },
            last_term: Some(term),
            // An elected leader commits its whole log.
            keep_through: RaftIndex::END,
            members: status.members.nodes,
        };
        self.rebuilder
            .teardowns
            .update(group, |teardown| teardown.is_preparing_rebuild = true);
        // The diverged nodes go first. No other leader can be elected without their votes.
        for node in diverged.into_iter().chain([leader.node]) {
            self.send(node, RecoveryStep::Rebuild(group, rebuild.clone()))
                .await?;
        }
        Ok(())
    }

    /// Returns whether all nodes support [`Self::unblock_merges`].
    fn is_automatic(&self) -> bool {
        self.peers.levels.active() >= FeatureLevel::V3
    }

    /// Withdraws this node's agreement to the rebuilds that their leaders have abandoned.
    pub(super) async fn release_abandoned_rebuilds(&self) {
        for raft in self.running.all() {
            let group = raft.id();
            let _guard = self.rebuilder.awaited.lock().await;
            let Ok(Some(awaited)) = awaited_rebuild(self.database.store.as_ref(), group) else {
                continue;
            };
            if raft.has_applied_incarnation(awaited.term.incarnation()) {
                continue;
            }
            let reports = self.surveyor.survey(&[group].into()).await;
            let is_abandoned = reports.iter().any(|node| {
                Some(node.member) == awaited.leader.member()
                    && node
                        .replicas
                        .iter()
                        .any(|(_, replica)| replica.last_log < Some(awaited.rank()))
            });
            if is_abandoned {
                // The next pass repeats a failed write.
                let _ = self.rebuilder.store_awaited(group, None).await;
            }
        }
    }

    /// Changes roles through the leader of the region group, which has a quorum.
    async fn assign_roles(&self, roles: &Members) -> Result<(), RecoverError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            let leader = self
                .groups
                .leader(SYSTEM_PARTITION)
                .unwrap_or(self.consensus.local_node());
            let result = self.send(leader, RecoveryStep::AssignRoles(roles.clone())).await;
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            retrier.pause().await;
        }
    }

    /// Executes a step on `node`, which may be this node.
    async fn send(&self, node: NodeId, step: RecoveryStep) -> Result<(), RecoverError> {
        let result = if node == self.consensus.local_node() {
            self.handle_step(step).await
        } else {
            let request = GroupRequest::Recover(step);
            match self.client.call_node(node, &request, STEP_TIMEOUT).await {
                Ok(GroupResponse::Recovered(result)) => result,
                Ok(_) => Err("the node sent an unexpected response".to_owned()),
                Err(error) => Err(error.reason),
            }
        };
        result.map_err(|reason| RecoverError::Interrupted(format!("a step failed on {node}: {reason}")))
    }

    /// Executes a step on this node. Returns a description of any failure.
    pub async fn handle_step(&self, step: RecoveryStep) -> Result<(), String> {
        let execution = async {
            match step {
                RecoveryStep::Fence(lost) => {
                    let stored = self.fenced.add(self.consensus.region, &lost).await;
                    stored.map_err(|error| error_chain(&error))?;
                    // Any survivor can lead a rebuilt group, and must not spend the lost rights.
                    let replica = Arc::clone(&self.local_replica);
                    let declared = self.database.run(move |store| replica.declare_loss(store)).await;
                    let declared = declared.map_err(|error| error_chain(&error))?;
                    declared.map_err(|error| error_chain(&error))
                }
                RecoveryStep::AssignRoles(roles) => self.assign_roles_as_leader(roles).await,
                RecoveryStep::Rebuild(group, rebuild) if rebuild.epoch.leader != self.consensus.local_id => {
                    self.rebuilder.await_rebuild(group, rebuild.epoch).await
                }
                RecoveryStep::Rebuild(group, rebuild) => self.rebuilder.rebuild(group, rebuild).await,
            }
        };
        let result = timeout(STEP_TIMEOUT, execution).await;
        result.unwrap_or_else(|_| Err(format!("no result within {} s", STEP_TIMEOUT.as_secs())))
    }

    /// Changes all roles in one entry. Otherwise the placement plan could replace one lost voter
    /// with another.
    async fn assign_roles_as_leader(&self, mut roles: Members) -> Result<(), String> {
        let group = self
            .running
            .get(REGION_GROUP)
            .filter(|_| self.groups.leads_group(SYSTEM_PARTITION));
        let group = group.ok_or("it does not lead the Raft group of partition 0")?;
        let members = group.status().members.nodes;
        roles.retain(|member, _| members.contains_key(member));
        if roles.is_empty() {
            return Ok(());
        }
        group.set_roles(roles).await.map_err(|error| error.to_string())
    }
}
