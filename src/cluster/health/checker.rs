//! Collects health inputs from a node's store, partitions, workers, logs and peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::health::{Condition, HealthInputs, RegionState, Severity};
use atoll_core::model::ids::NodeId;
use atoll_core::model::replication::ResyncProgress;
use atoll_core::model::time::Tick;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{ActivityStatus, Registry};
use atoll_storage::{Database, NodeChunks};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::health::conditions::Conditions;
use crate::health::durability::{DatedSurvey, DurabilityCache, DurabilityReport};
use crate::health::monitor::{DISK_FULL_REASON, DISK_STALLED_REASON, HealthMonitor, HealthReport};
use crate::health::overview::{Leaderless, RegionOverview, join_node_names, overview};
use crate::health::readiness::{Initialization, ReadinessDelay};
use crate::health::scrub::ScrubState;
use crate::health::status::StatusReporter;
use crate::state::link::QUARANTINE;
use crate::state::peer_region::PeerRegion;
use crate::state::{
    Counterparts, GroupTable, LocalReplica, NodeIdentity, NodeTable, PartitionTable, PeerRegions,
    SuspectedFailures,
};

/// Text that follows the name of a failing worker in a health reason.
pub const WORKER_FAILING: &str = " is failing: see `atoll worker list`";

/// Returns the placements whose engine should run on this node but does not, with the reasons.
pub(crate) type PendingPlacements = Box<dyn Fn() -> Vec<(PlacementName, String)> + Send + Sync>;

/// Samples the node and passes the result to the [`HealthMonitor`].
pub struct HealthChecker {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub chunks: Arc<NodeChunks>,
    pub monitor: Arc<HealthMonitor>,
    pub peers: Arc<PeerRegions>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub scrub: Arc<ScrubState>,
    pub conditions: Arc<Conditions>,
    pub durability: DurabilityCache,
    pub workers: Registry,
    /// Empty in a placement engine.
    pub placements: Counterparts<StatusReporter>,
    pub(crate) pending_placements: PendingPlacements,
    /// Returns whether the node has exceeded `auth.max_iam_age_ms`.
    pub(crate) rejects_access_keys: Box<dyn Fn() -> bool + Send + Sync>,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    pub(crate) readiness_delay: Mutex<ReadinessDelay>,
    /// Limit on the total size of the partition logs.
    pub log_retention_bytes: u64,
}

impl HealthChecker {
    /// Samples the node, steps the state machine and returns the result.
    pub fn check(&self) -> HealthReport {
        let now = self.clock.tick();
        for link in self.peers.links() {
            link.start_detection(now);
        }
        self.groups
            .set_full_nodes(&self.monitor.nodes_reporting(DISK_FULL_REASON, now));
        let report = self.monitor.observe(self.identity.region, now, |pause_ms| {
            if let Some(pause_ms) = pause_ms {
                for peer in self.peers.iter() {
                    peer.discount_pause(pause_ms, now);
                }
                self.nodes.discount_pause(pause_ms, now);
                self.durability.on_unreachable(self.identity.node);
            }
            self.gather(now)
        });
        self.groups.set_disk_stalled(report.commit.is_stalled());
        let initialization = Initialization::of(self);
        self.readiness_delay.lock().observe(initialization, now);
        report
    }

    /// Returns the current state of the region's nodes and Raft groups.
    pub fn overview(&self) -> RegionOverview {
        overview(&self.identity, &self.groups, &self.nodes, self.clock.tick())
    }

    /// Returns the redundancy of the region's data as of the latest surveys.
    pub fn durability_report(&self) -> DurabilityReport {
        DurabilityReport::new(self)
    }

    /// Returns the nodes that have detected a loss or have restarted after `start`.
    pub fn losses_since(&self, start: Instant) -> Vec<NodeId> {
        self.conditions.losses.nodes_since(self.identity.node, start)
    }

    /// Records the unreachable nodes. Without a quorum, this node may itself be unreachable.
    fn record_outages(&self, failures: &SuspectedFailures) {
        for node in &failures.suspected {
            self.durability.on_unreachable(*node);
        }
        if !failures.without_quorum.is_empty() {
            self.durability.on_unreachable(self.identity.node);
        }
    }

    /// Returns the nodes that a survey omitted as unreachable, and that are reachable again.
    pub fn returned_since(&self, survey: &DatedSurvey) -> BTreeSet<NodeId> {
        let now = self.clock.tick();
        let mut nodes = self.durability.missed_by(survey);
        nodes.retain(|node| {
            let failures = self.groups.unreachable_nodes();
            if *node == self.identity.node {
                return failures.without_quorum.is_empty();
            }
            // A removed node is not suspected either.
            let view = self.nodes.view(node, now);
            !failures.suspected.contains(node)
                && view.is_some_and(|view| view.last_seen_at.is_some())
                && !self.nodes.has_expired_heartbeat(node, now)
        });
        nodes
    }

    /// Describes the findings of a survey. If a node has returned since, the missing copies are
    /// uncertain, but the region stays degraded until another survey confirms them.
    fn survey_conditions(&self, survey: &DatedSurvey) -> Vec<Condition> {
        let mut conditions = survey.result.findings.conditions();
        let returned = self.returned_since(survey);
        if returned.is_empty() {
            return conditions;
        }
        let worst = conditions
            .iter()
            .find(|condition| condition.severity == Severity::AtRisk);
        let pending = worst.map(|condition| Condition {
            subject: condition.subject,
            severity: Severity::Warning,
            summary: format!(
                "the redundancy is unknown: no survey has finished since {} returned",
                join_node_names(&returned)
            ),
            remedy: "A survey starts automatically. Run `atoll node check` before you stop a node."
                .to_owned(),
        });
        conditions.retain(|condition| condition.severity == Severity::Lost);
        conditions.extend(pending);
        conditions
    }

    /// Returns the conditions of this engine, including the findings of the latest survey.
    pub(crate) fn engine_conditions(&self) -> Vec<Condition> {
        let survey = self.durability.survey();
        let surveyed = survey.iter().flat_map(|survey| self.survey_conditions(survey));
        surveyed
            .chain(self.conditions.all())
            .chain(self.conditions.probe())
            .collect()
    }

    /// Returns the conditions of this engine and of the placement engines on this node.
    pub(crate) fn all_conditions(&self) -> Vec<Condition> {
        let mut conditions = self.engine_conditions();
        for (name, engine) in self.placements.running() {
            let placed = engine.checker.engine_conditions().into_iter();
            conditions.extend(placed.map(|condition| condition.in_placement(Some(name))));
        }
        conditions
    }

    /// Returns whether a rolling restart may proceed to the next node. The oldest nodes never wait,
    /// so that a region that restarts as a whole serves requests during a long repair.
    pub fn is_rebuilt(&self) -> bool {
        let engines = self.placements.running();
        let is_among_oldest = self.durability.view.lock().is_among_oldest;
        is_among_oldest
            || (self.durability.is_rebuilt(self.identity.node)
                && !self.conditions.all().iter().any(Condition::is_missing_key)
                && (self.pending_placements)().is_empty()
                && engines.iter().all(|(_, engine)| engine.checker.is_rebuilt()))
    }

    /// Returns the inputs for the health state machine, and the clock's offset from the cluster
    /// median in milliseconds.
    fn gather(&self, now: Tick) -> (HealthInputs, i64) {
        let commit = self.monitor.commit_delay(self.database.committer.as_ref(), now);
        let silence_ms = self.peers.timeout_ms();
        let quarantine_ms = u64::try_from(QUARANTINE.as_millis()).unwrap_or(u64::MAX);
        let sample_peer =
            |peer: &Arc<PeerRegion>| peer.health_input(&self.partitions, now, silence_ms, quarantine_ms);
        let mut nodes = self.nodes.views(now);
        nodes.retain(|node| {
            node.last_seen_at
                .is_some_and(|at| now.millis_since(at) <= silence_ms + node.pause_ms)
        });
        self.nodes.set_reachable_count(nodes.len());
        let clock_error_ms = self.clock.synchronize(
            nodes.iter().filter_map(|node| node.clock_offset_ms),
            self.peers
                .iter()
                .filter_map(|peer| peer.clock_offset_ms(now, silence_ms)),
        );
        let limit = u128::from(self.log_retention_bytes).max(1);
        let log_percent = u128::from(self.partitions.log_bytes()) * 100 / limit;
        let is_empty = self
            .partitions
            .ids()
            .all(|partition| self.partitions.read(partition, |view| view.vector.is_empty()));
        let region = self.overview();
        self.record_outages(&region.failures);
        let mut blockers = self.local_blockers();
        blockers.extend(lost_majority(&region.failures));
        let (critical, noncritical): (Vec<_>, Vec<_>) = self
            .workers
            .failing()
            .into_iter()
            .partition(|worker| worker.critical);
        blockers.extend(worker_reasons(&critical));
        let mut warnings = worker_reasons(&noncritical);
        let local = self.identity.region;
        let peers = &self.peers;
        let takeover = peers.takeover.observe(local, peers, &self.partitions, now);
        warnings.extend(takeover.map(str::to_owned));
        warnings.extend(self.placement_warnings());
        let degrading = self
            .all_conditions()
            .into_iter()
            .filter(|condition| condition.severity > Severity::Notice);
        warnings.extend(degrading.map(|condition| condition.summary));
        let inputs = HealthInputs {
            is_empty,
            blockers,
            stalls: self.stalls(now),
            is_lease_missing: self.is_lease_missing(),
            is_object_disk_stalled: self.chunks.stored().is_stalled(),
            warnings,
            commit,
            missing: self.missing_changes(),
            diverged: self
                .forked()
                .or_else(|| self.diverged())
                .or_else(|| self.corruption()),
            resync_progress: self.resync_status(now),
            leaderless: leaderless(&region),
            log_percent: u64::try_from(log_percent).unwrap_or(u64::MAX),
            clock_error_ms: clock_error_ms.unsigned_abs(),
            // A learner affects neither quorums nor the freshness of local data.
            peers: self.peers.voters().iter().map(sample_peer).collect(),
        };
        (inputs, clock_error_ms)
    }

    /// Describes the requests that cannot complete although a quorum is reachable.
    fn stalls(&self, now: Tick) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.monitor.are_requests_stalled() {
            reasons.push("requests are stalled: the leaders or their quorums respond too slowly".to_owned());
        }
        let stalled = self.monitor.nodes_reporting(DISK_STALLED_REASON, now);
        let blocked = self.groups.partitions_needing(&stalled).unwrap_or_default();
        if !stalled.is_empty() && !blocked.is_empty() {
            let nodes = join_node_names(&stalled);
            reasons.push(format!("writes are waiting for the disks of {nodes}"));
        }
        reasons
    }

    fn is_lease_missing(&self) -> bool {
        let mut led = self.groups.led().into_keys();
        led.any(|partition| !self.groups.leads_by_lease(partition))
    }

    /// Returns whether this node rejects some requests for a reason that leaves it `degraded`: a
    /// placement engine has failed, or its region is a secondary without a primary.
    pub fn is_partly_unavailable(&self) -> bool {
        let rejects_writes = |engine: &Self| {
            engine
                .peers
                .takeover
                .rejects_writes(&engine.peers, engine.clock.tick())
        };
        let engines = self.placements.running();
        rejects_writes(self)
            || engines.iter().any(|(_, engine)| rejects_writes(&engine.checker))
            || self.placement_warnings().count() > 0
    }

    /// Describes the failed placement engines. They are only warnings, because the node must keep
    /// receiving requests for all other data.
    fn placement_warnings(&self) -> impl Iterator<Item = String> {
        let pending = (self.pending_placements)()
            .into_iter()
            .map(|(name, reason)| format!("the engine of placement {name} is not running: {reason}"));
        let unhealthy = self
            .placements
            .running()
            .into_iter()
            .filter_map(|(name, engine)| {
                // An engine is fenced briefly before it stops, at the end of a planned removal.
                let is_member = engine.checker.peers.local_state() == Some(MemberState::Active);
                let is_unhealthy = is_member && engine.checker.check().state == RegionState::Unhealthy;
                is_unhealthy.then(|| format!("the engine of placement {name} is unhealthy"))
            });
        pending.chain(unhealthy).chain(self.failover_warnings())
    }

    /// Describes the placements with buckets that wait for an unreachable member. Bucket names are
    /// omitted, because probes are unauthenticated.
    fn failover_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, member) in self.monitor.blocked_failovers(self.clock.tick()) {
            if self
                .peers
                .region(&member)
                .is_some_and(|peer| self.peers.is_down(peer))
            {
                warnings.push(format!(
                    "a bucket in placement {name} cannot fail over without the last writes of {member}"
                ));
            }
        }
        warnings
    }

    /// Describes the progress of a resync, and of this region's admission to the cluster.
    fn resync_status(&self, now: Tick) -> Option<String> {
        let epoch = self.peers.current();
        let progress = self.resync_progress.lock().describe(now);
        let progress = progress.or_else(|| self.startup_status(now).map(str::to_owned));
        match (epoch.join_status(self.identity.region), progress) {
            (Some(status), Some(progress)) if epoch.local_state.is_some() => {
                Some(format!("{status}: {progress}"))
            }
            (status, progress) => status.or(progress),
        }
    }

    /// Describes the startup step that requests are waiting for. Uses the same state as the request
    /// path, because the resync worker publishes its progress only periodically.
    fn startup_status(&self, now: Tick) -> Option<&'static str> {
        if !self.groups.has_current_configurations() {
            return Some("this node has not caught up with its region since it started");
        }
        let is_resynced = self.partitions.ids().all(|id| self.groups.is_resynced(id));
        if !is_resynced {
            return Some("some partitions need a resync from other regions");
        }
        if self.awaits_rollback_check(now) {
            return Some("waiting for confirmation that this region lost no writes in its restart");
        }
        let is_activating = self.peers.levels.expects_activation();
        is_activating.then_some("this node is activating the feature level of its cluster")
    }

    /// Returns whether readiness waits for the check for lost writes.
    fn awaits_rollback_check(&self, now: Tick) -> bool {
        let replica = &self.local_replica;
        let is_verified =
            |id| self.groups.leader(id).is_some() && replica.unverified_incarnation(id).is_none();
        let are_all_verified = || self.partitions.ids().all(is_verified);
        let is_alone = self.groups.is_single_node() && self.peers.voters().is_empty();
        !is_alone && replica.continuity.delays_readiness(now, are_all_verified)
    }

    /// Returns the local failures that keep this node from serving all requests.
    fn local_blockers(&self) -> Vec<String> {
        let mut reasons = BTreeSet::new();
        if (self.rejects_access_keys)() {
            let reason = "all access keys are rejected after an isolation longer than max_iam_age_ms";
            reasons.insert(reason.to_owned());
        }
        reasons.extend(self.peers.list().departure_status(&self.identity.region));
        if let Err(error) = self.database.store.check_writable(0) {
            reasons.insert(format!("writes are rejected, but reads continue: {error}"));
        }
        for partition in self.partitions.ids() {
            self.partitions.read(partition, |view| {
                if let Some(reason) = &view.stopped {
                    reasons.insert(format!("partition {partition} has stopped: {reason}"));
                } else if let Some(reason) = &view.write_failure {
                    reasons.insert(format!("writes are failing: {reason}"));
                }
            });
        }
        reasons.into_iter().collect()
    }

    /// Returns a warning if this region's history has forked. A fork is detected when a peer
    /// reports changes from this region's current incarnation, but this region has no record of
    /// them.
    fn forked(&self) -> Option<String> {
        let table = &self.partitions;
        let peer = table
            .ids()
            .find_map(|id| table.read(id, |view| view.forked_from.first().copied()))?;
        Some(format!(
            "{peer} reports changes from this region that this node has no record of, as happens when a virtual \
             machine resumes from a memory snapshot; {peer} may discard new writes as duplicates. Run \
             `atoll config reload --new-incarnation` against this node, then `atoll scrub --now`"
        ))
    }

    /// Returns a warning if a peer region has applied the same changes as this region but has
    /// different data. The warning names the peer with the most differing partitions.
    fn diverged(&self) -> Option<String> {
        let differing = self
            .peers
            .iter()
            .map(|peer| (peer.region(), peer.differing_partitions()));
        let (region, count) = differing.max_by_key(|(_, count)| *count)?;
        (count > 0).then(|| {
            format!(
                "{count} partitions differ from {region} although both regions have the same \
                 changes: the data has diverged; see `atoll scrub`"
            )
        })
    }

    /// Returns a warning if this node has unrepaired rows that are corrupt or differ from the
    /// partition leader's rows.
    fn corruption(&self) -> Option<String> {
        let corrupt = self.scrub.progress().corrupt.len();
        if corrupt > 0 {
            return Some(format!(
                "{corrupt} partitions have unreadable or corrupt rows that no reachable node has \
                 repaired: see `atoll scrub`"
            ));
        }
        let differing = self.partitions.differing_from_leaders().len();
        (differing > 0).then(|| {
            format!(
                "{differing} partitions on this node differ from their leaders, and no majority of \
                 the region has resolved the difference yet: see `atoll scrub`"
            )
        })
    }

    /// Describes changes that this region is missing and cannot fetch. The region cannot converge
    /// without them.
    fn missing_changes(&self) -> Option<String> {
        let mut missing = Vec::new();
        for partition in self.partitions.ids() {
            self.partitions.read(partition, |view| {
                missing.extend(
                    view.missing
                        .as_ref()
                        .map(|changes| format!("partition {partition} is missing {changes}")),
                );
            });
        }
        let example = missing.first()?;
        let count = missing.len();
        Some(format!(
            "{count} partitions are missing changes that are not in the log of any reachable region \
             ({example}): this region differs from the others until it receives them"
        ))
    }
}

/// Returns one reason per name for the workers in `failing`. Errors are
/// omitted, because they can contain tenant data and probes are unauthenticated.
fn worker_reasons(failing: &[ActivityStatus]) -> Vec<String> {
    let reasons: BTreeSet<_> = failing
        .iter()
        .map(|worker| format!("worker {}{WORKER_FAILING}", worker.name))
        .collect();
    reasons.into_iter().collect()
}

/// Describes the unreachable nodes if they leave any partition without a quorum.
fn lost_majority(silence: &SuspectedFailures) -> Option<String> {
    let count = silence.without_quorum.len();
    (count > 0).then(|| {
        format!(
            "this node cannot reach {}: {count} partitions have lost quorum, so they reject \
             writes and serve only eventual reads",
            join_node_names(&silence.suspected)
        )
    })
}

/// Describes the partitions that have a quorum but no leader.
fn leaderless(region: &RegionOverview) -> Option<String> {
    let is_electing = |group: &&Leaderless| {
        let has_quorum = |partition| !region.failures.without_quorum.contains(partition);
        group.partitions.iter().all(has_quorum)
    };
    let reasons: Vec<String> = region
        .leaderless
        .iter()
        .filter(is_electing)
        .map(|group| {
            let count = group.partitions.len();
            format!("{count} partitions have no leader: {}", group.reason)
        })
        .collect();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}
