//! Verifies that a new incarnation has the writes of earlier incarnations, before the region acts
//! as a home region again (decision 0106).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::Conditions;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::{Incarnation, NodeId, PartitionId, RegionId, ReplicaId};
use atoll_core::model::partitions::PartitionScope;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker};
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::cluster::rollback_survey::{RollbackReport, RollbackSurvey};
use crate::consistency::global_quorum::query_region_vectors;
use crate::request::Replicas;

/// Interval between checks for a new incarnation. A check that finds none sends no message.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for all regions to respond. A majority suffices afterward.
const ALL_REGIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for a majority of regions to respond. Allows for a route through several hubs.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the reported changes to arrive before the survey is repeated.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a blocked check affects health. Nodes that start together connect within this time.
const REPORT_DELAY: Duration = Duration::from_secs(4);

/// The partitions that need a verification, with their current incarnations.
type Pending = BTreeMap<PartitionId, Incarnation>;
/// The changes that each partition must apply.
type Wanted = BTreeMap<PartitionId, VersionVector>;

/// The responses of this region's nodes.
#[derive(Default)]
struct NodeReports {
    reports: Vec<RollbackReport>,
    /// The nodes that did not respond and are not being removed.
    unreachable: Vec<NodeId>,
    /// The partitions with a quorum of intact nodes. Such a quorum has every committed write, so no
    /// other evidence is needed.
    intact: BTreeSet<PartitionId>,
    /// The nodes that run Atoll 1.0, which sends no report and verifies nothing.
    outdated: Vec<NodeId>,
}

/// Surveys the nodes and regions that may have writes that this region has lost.
pub(crate) struct RollbackCheck {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) rollback_survey: Arc<RollbackSurvey>,
}

struct CheckWorker {
    check: Arc<RollbackCheck>,
    /// The result of the previous run, and the time at which that result first occurred.
    obstacle: Option<String>,
    since: Instant,
}

impl Worker for CheckWorker {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let obstacle = Box::pin(self.check.verify()).await;
        if obstacle != self.obstacle {
            self.obstacle.clone_from(&obstacle);
            self.since = Instant::now();
        }
        let is_overdue = self.since.elapsed() >= REPORT_DELAY;
        self.check.report(obstacle.filter(|_| is_overdue));
        Box::pin(self.check.confirm_intact()).await;
        Ok(Next::Scheduled)
    }
}

impl RollbackCheck {
    pub(crate) fn start(self: Arc<Self>, supervisor: &Supervisor) {
        let schedule = Schedule::every(POLL_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("rollback-check"), schedule, move || CheckWorker {
            check: Arc::clone(&self),
            obstacle: None,
            since: Instant::now(),
        });
    }

    fn pending(&self) -> Pending {
        let unverified = |id| Some((id, self.local_replica.unverified_incarnation(id)?));
        self.partitions.ids().filter_map(unverified).collect()
    }

    /// Verifies as many partitions as possible. Describes what the remaining partitions wait for.
    async fn verify(&self) -> Option<String> {
        let mut pending = self.pending();
        if pending.is_empty() || !self.local_replica.is_confirmed() {
            return None;
        }
        let nodes = self.survey_nodes().await;
        let mut wanted = self.evaluate(&nodes, &mut pending);
        let is_uncertain = |id: &PartitionId| !nodes.intact.contains(id);
        let mut obstacle = nodes.unreachable.first().map(|node| format!("node {node}"));
        if obstacle.is_none() && pending.keys().any(is_uncertain) {
            let unreachable = self.survey_regions(&mut wanted).await;
            obstacle = unreachable.map(|region| format!("region {region}"));
        }
        pending.retain(|id, _| obstacle.is_none() || !is_uncertain(id));
        let mut waits = Vec::new();
        for (id, incarnation) in pending {
            waits.push(self.catch_up(id, incarnation, wanted.remove(&id).unwrap_or_default()));
        }
        // The next run repeats the survey for the partitions that are still behind.
        let _ = timeout(CATCH_UP_TIMEOUT, join_all(waits)).await;
        let obstacle = obstacle.unwrap_or_else(|| "other replicas".to_owned());
        (!self.pending().is_empty()).then_some(obstacle)
    }

    async fn survey_nodes(&self) -> NodeReports {
        let mut nodes = NodeReports::default();
        let Some(raft) = &self.rollback_survey.raft else {
            return nodes;
        };
        let members = raft.router.region_nodes();
        let staying = raft.router.staying_nodes();
        let queries = broadcast(members, |node| self.rollback_survey.query(raft, node));
        let mut uncertain = BTreeSet::new();
        for (node, response) in queries.all().await {
            if !matches!(&response, Ok(Some(report)) if report.is_intact) {
                uncertain.insert(node);
            }
            match response {
                Ok(Some(report)) => nodes.reports.push(report),
                Ok(None) => nodes.outdated.push(node),
                Err(_) if staying.contains(&node) => nodes.unreachable.push(node),
                Err(_) => {}
            }
        }
        if let Some(needing) = self.groups.partitions_needing(&uncertain) {
            nodes.intact = self.partitions.ids().filter(|id| !needing.contains(id)).collect();
        }
        nodes
    }

    /// Adopts the verifications of other nodes, and returns the changes that the nodes have applied.
    /// Keeps only the partitions in `pending` that this node can verify from these reports.
    fn evaluate(&self, nodes: &NodeReports, pending: &mut Pending) -> Wanted {
        let reports = &nodes.reports;
        let is_led_by_older_release = |id| {
            self.groups
                .leader(id)
                .is_some_and(|node| nodes.outdated.contains(&node))
        };
        pending.retain(|id, incarnation| {
            let is_verified = reports
                .iter()
                .any(|report| report.verified.get(id).copied() == Some(*incarnation));
            if is_verified {
                self.local_replica.continuity.mark_verified(*id, *incarnation);
            }
            // Only the leader decides, because a follower's replica may have diverged.
            !is_verified && (self.groups.leads_group(*id) || is_led_by_older_release(*id))
        });
        let mut wanted = Wanted::new();
        for report in reports {
            for (id, vector) in &report.vectors {
                wanted.entry(*id).or_default().merge(vector);
            }
            // Unapplied entries of an earlier incarnation may be among the lost writes.
            for id in report.applying.iter().filter(|id| !nodes.intact.contains(*id)) {
                let Some(&incarnation) = pending.get(id) else {
                    continue;
                };
                let current = ReplicaId {
                    region: self.identity.region,
                    incarnation,
                };
                let vector = report.vectors.iter().find(|(reported, _)| reported == id);
                if vector.is_none_or(|(_, vector)| vector.get(&current) == 0) {
                    pending.remove(id);
                }
            }
        }
        wanted
    }

    /// Adds this region's changes that other regions have applied to `wanted`. Returns an unreachable
    /// region if too few regions have responded.
    async fn survey_regions(&self, wanted: &mut Wanted) -> Option<RegionId> {
        let epoch = self.peers.current();
        let mut queries = broadcast(epoch.voters(), |peer| {
            query_region_vectors(peer, Vec::new(), self.partitions.ids().collect())
        });
        // If the only disk of the region has lost data, any region may have the last copy.
        let needs_all = self.groups.is_single_node() && self.local_replica.continuity.is_suspect();
        let missing_max = if needs_all {
            0
        } else {
            epoch.voters().len().saturating_sub(epoch.remote_quorum())
        };
        let started_at = Instant::now();
        loop {
            let has_enough = queries.pending().count() <= missing_max;
            let limit = if has_enough {
                ALL_REGIONS_TIMEOUT
            } else {
                MAJORITY_TIMEOUT
            };
            let Some((_, vectors)) = queries.next_before(started_at + limit).await else {
                let unreachable = queries.pending().map(|peer| peer.region()).min();
                return unreachable.filter(|_| !has_enough);
            };
            for (id, vector) in vectors {
                let local: VersionVector = vector
                    .iter()
                    .filter(|dot| dot.replica.region == self.identity.region)
                    .collect();
                wanted.entry(id).or_default().merge(&local);
            }
        }
    }

    /// Marks a partition as verified once it has the changes in `wanted`, except for the changes of
    /// the current incarnation.
    async fn catch_up(&self, id: PartitionId, incarnation: Incarnation, wanted: VersionVector) {
        let is_earlier =
            |dot: &Dot| dot.replica.region != self.identity.region || dot.replica.incarnation != incarnation;
        let wanted: VersionVector = wanted.iter().filter(is_earlier).collect();
        let is_leader = self.groups.leads_group(id);
        self.partitions
            .wait_until(id, |view| {
                (view.is_elsewhere && !is_leader) || view.vector.covers_all(&wanted)
            })
            .await;
        self.local_replica.continuity.mark_verified(id, incarnation);
    }

    /// Marks this node as intact once it has caught up with the leaders of verified partitions.
    async fn confirm_intact(&self) {
        let continuity = &self.local_replica.continuity;
        if continuity.is_intact() || !self.pending().is_empty() {
            return;
        }
        let caught_up = timeout(
            MAJORITY_TIMEOUT,
            self.replicas.catch_up_with_region(PartitionScope::All),
        )
        .await;
        if matches!(caught_up, Ok(Ok(()))) && self.pending().is_empty() {
            continuity.mark_intact();
        }
    }

    fn report(&self, obstacle: Option<String>) {
        let is_home = || {
            let namespaces = self.namespaces.configured();
            namespaces.iter().any(|name| {
                self.namespaces.read(name, |config| config.home_region) == Some(self.identity.region)
            })
        };
        let condition = obstacle.filter(|_| is_home()).map(|obstacle| Condition {
            subject: Subject::Rows,
            severity: Severity::Warning,
            summary: format!(
                "strong requests and conditional S3 writes are rejected after a restart, because {obstacle} may have newer writes"
            ),
            remedy: "Start the unreachable nodes or regions, or remove them if they are lost. If no disk was \
                     restored or lost data, run `atoll region resume-homes --force`."
                .to_owned(),
        });
        self.conditions.set("rollback-check", condition);
    }
}
