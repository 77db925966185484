//! Keeps each node's view of the region's redundancy current. The first responding node by name
//! surveys the region, and the other nodes copy the latest result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::DatedSurvey;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::ConditionsVersion;
use atoll_core::format::NodeDurabilityReport;
use atoll_core::inject_bug;
use atoll_core::model::consensus::gossip_neighbors;
use atoll_core::model::durability::{DurabilityState, Tally};
use atoll_core::model::health::{Condition, Subject};
use atoll_core::model::ids::NodeId;
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{
    Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::admin::durability::baseline::SurveyHistory;
use crate::admin::durability::outages::{Outage, clear_postponement, report_postponement};
use crate::admin::durability::surveyor::{DurabilitySurveyor, REFRESH_CHUNKS_MAX};

/// Interval at which nodes exchange their reports, and between surveys while copies are missing.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between surveys while all data is complete.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Limits surveys to 5% of one node's time while all data is complete.
const IDLE_THROTTLE: Throttle = Throttle::new(19);
/// Limits surveys to a third of that time while copies are missing.
const REPAIR_THROTTLE: Throttle = Throttle::new(2);
/// Minimum age of a survey, for each node that it covers, before it is repeated without a new failure.
/// A survey queries every node several times, so this bounds the rate of messages (decision 0152).
const SPACING_PER_NODE: Duration = Duration::from_millis(100);
/// Bound on the error with which nodes date each other's losses and surveys. A survey that follows a
/// loss more closely is repeated, because the nodes may disagree on the order.
pub(super) const DATING_ERROR_MAX: Duration = Duration::from_secs(1);
/// Difference in uptime below which two nodes count as started together.
const START_WINDOW: Duration = Duration::from_secs(10);
/// Number of nodes whose reports are fetched in every exchange, to spread surveys. A survey reaches
/// 9 nodes in one exchange, and a region of any size in three.
const GOSSIP_DEGREE: usize = 9;

/// Another node's report without its survey.
struct CachedReport {
    report: NodeDurabilityReport,
    received_at: Instant,
    /// The version that the node had announced before the report was requested.
    version: Option<ConditionsVersion>,
}

/// The worker that updates the health checks' view of durability.
pub(crate) struct DurabilityMonitor {
    surveyor: Arc<DurabilitySurveyor>,
    reports: Mutex<BTreeMap<NodeId, CachedReport>>,
    /// The responding and the staying members at this node's last survey.
    surveyed: [BTreeSet<NodeId>; 2],
    /// The problems of the region's disks at that survey. A disk that fails takes copies with it.
    disk_problems: Vec<(NodeId, Condition)>,
    /// Limit on the pause after the next survey. An outage can prolong a survey, so the pause at
    /// most doubles.
    pause_max: Duration,
    /// Time of the next survey if all data is complete.
    idle_due: Instant,
    /// Time of the next survey if copies are missing.
    repair_due: Instant,
    history: SurveyHistory,
    outage: Outage,
    /// The worst state of object data in this node's last survey.
    state: Option<DurabilityState>,
}

impl DurabilityMonitor {
    pub(crate) fn start(surveyor: Arc<DurabilitySurveyor>, supervisor: &Supervisor) {
        supervisor.spawn_worker(
            Spec::new("durability"),
            Schedule::every(POLL_INTERVAL),
            move || Self {
                surveyor: Arc::clone(&surveyor),
                reports: Mutex::default(),
                surveyed: Default::default(),
                disk_problems: Vec::new(),
                pause_max: IDLE_INTERVAL,
                idle_due: Instant::now(),
                repair_due: Instant::now(),
                history: SurveyHistory::default(),
                outage: Outage::default(),
                state: None,
            },
        );
    }

    /// Fetches the reports of the gossip neighbors, and the reports that may have changed. Discards
    /// the reports of nodes that do not respond.
    async fn refresh_reports(&self, reachable: &[NodeId]) {
        let inventory = &self.surveyor.inventory;
        let checker = &inventory.health_checker;
        let local = inventory.identity.node;
        let neighbors = gossip_neighbors(reachable, local, GOSSIP_DEGREE);
        let mut cached = std::mem::take(&mut *self.reports.lock());
        let mut reports = BTreeMap::new();
        let mut due = Vec::new();
        for &node in reachable {
            let version = checker.nodes.conditions_version(&node, checker.clock.tick());
            let may_reuse = version.is_some() && !neighbors.contains(&node);
            match cached.remove(&node) {
                Some(report) if may_reuse && report.version == version => {
                    reports.insert(node, report);
                }
                _ if node == local => {}
                _ => due.push((node, version)),
            }
        }
        let sent_at = Instant::now();
        let calls = broadcast(due, |(node, version)| async move {
            let report = inventory.report(node).await?;
            Some((
                node,
                CachedReport {
                    report,
                    received_at: Instant::now(),
                    version,
                },
            ))
        });
        for (node, mut fetched) in calls.responses().await.into_iter().flatten() {
            // Counting from the request overestimates the age, so a copy never replaces its source.
            if let Some((result, age)) = fetched.report.survey.take()
                && let Some(started_at) = sent_at.checked_sub(age)
            {
                self.surveyor.publish(DatedSurvey {
                    result: Arc::new(result),
                    started_at,
                });
            }
            reports.insert(node, fetched);
        }
        *self.reports.lock() = reports;
    }

    /// Collects the reports of the other nodes. Returns the nodes that can survey the region, and
    /// the shortest uptime among them.
    async fn exchange(&self) -> (BTreeSet<NodeId>, Duration) {
        let inventory = &self.surveyor.inventory;
        let cache = inventory.cache();
        let reachable: Vec<NodeId> = inventory.reachable().into_iter().collect();
        self.refresh_reports(&reachable).await;
        let uptime = cache.created_at.elapsed();
        let mut responding = BTreeSet::from([inventory.identity.node]);
        let mut shortest = uptime;
        let mut conditions = Vec::new();
        let mut intact_backups = None;
        let mut is_among_oldest = true;
        for (node, cached) in self.reports.lock().iter() {
            let report = &cached.report;
            let peer_uptime = report.uptime + cached.received_at.elapsed();
            is_among_oldest &= peer_uptime < uptime + START_WINDOW;
            responding.insert(*node);
            intact_backups = intact_backups.or(report.intact_backups);
            shortest = shortest.min(peer_uptime);
            conditions.extend(
                report
                    .conditions
                    .iter()
                    .map(|condition| (*node, condition.clone())),
            );
        }
        is_among_oldest &= responding.len() == reachable.len();
        let is_isolated = responding.len() == 1 && inventory.staying().len() > 1;
        let mut view = cache.view.lock();
        view.conditions = conditions;
        view.intact_backups = intact_backups;
        view.is_among_oldest = is_among_oldest && !is_isolated;
        (responding, shortest)
    }

    /// Keeps receiving the losses of other nodes during a long survey. Returns once another node is
    /// responsible for surveys.
    async fn exchange_while_first(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let (responding, _) = self.exchange().await;
            if responding.first() != Some(&self.surveyor.inventory.identity.node) {
                return;
            }
        }
    }

    /// Returns whether a large region should wait for a surveyed node that has stopped responding.
    fn should_wait(&mut self, responding: &BTreeSet<NodeId>) -> bool {
        let inventory = &self.surveyor.inventory;
        let latest = inventory.cache().survey();
        let result = latest.map(|survey| survey.result).unwrap_or_default();
        let total: u64 = result.findings.tallies.values().map(|tally| tally.total).sum();
        let reachable = inventory.reachable();
        let mut absent = &(&result.nodes & &inventory.staying()) - responding;
        // A node of release 1.0.0 sends no reports.
        absent.retain(|node| inventory.is_supported_by(*node) || !reachable.contains(node));
        if absent.is_empty() || total <= REFRESH_CHUNKS_MAX {
            self.outage.end();
            return false;
        }
        if !self.outage.is_brief() {
            self.history.invalidate();
            return false;
        }
        // The chunks that are written during the outage need a survey as soon as it ends.
        self.idle_due = Instant::now();
        self.repair_due = self.idle_due;
        true
    }

    fn current_disk_problems(&self) -> Vec<(NodeId, Condition)> {
        let inventory = &self.surveyor.inventory;
        let mut conditions = inventory.cache().view.lock().conditions.clone();
        let local = inventory.conditions.all().into_iter();
        conditions.extend(local.map(|condition| (inventory.identity.node, condition)));
        conditions.retain(|(_, condition)| condition.subject == Subject::Disks);
        inject_bug!(SurveyIgnoresDisks, conditions.clear());
        conditions.sort_by_key(|(node, _)| *node);
        conditions
    }

    fn is_due(&self, shortest_uptime: Duration) -> bool {
        let Some(survey) = self.surveyor.inventory.cache().survey() else {
            return true;
        };
        let findings = &survey.result.findings;
        let is_idle = |tally: &Tally| tally.state() == DurabilityState::Complete && tally.rebuilding == 0;
        let inventory = &self.surveyor.inventory;
        let earliest_start = survey
            .started_at
            .checked_sub(DATING_ERROR_MAX)
            .unwrap_or(survey.started_at);
        let has_new_losses = !inventory.health_checker.losses_since(earliest_start).is_empty();
        let is_complete = survey.result.nodes.is_subset(&inventory.staying())
            && !has_new_losses
            && !findings.has_lost_quorum
            && !findings.has_pending_slots
            && findings.tallies.values().all(is_idle);
        let due = if is_complete {
            self.idle_due
        } else {
            self.repair_due
        };
        let age = survey.started_at.elapsed();
        let nodes = u32::try_from(survey.result.nodes.len()).unwrap_or(u32::MAX);
        let may_repeat = has_new_losses || age >= SPACING_PER_NODE * nodes;
        let has_returned = !inventory.health_checker.returned_since(&survey).is_empty();
        (may_repeat && Instant::now() >= due) || shortest_uptime < age || has_returned
    }
}

impl Worker for DurabilityMonitor {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let inventory = &self.surveyor.inventory;
        if inventory.groups.expelled().is_some() {
            inventory.cache().view.lock().survey = None;
            return Ok(Next::Scheduled);
        }
        let (responding, shortest_uptime) = self.exchange().await;
        if self.should_wait(&responding) {
            report_postponement(&self.surveyor.inventory);
            return Ok(Next::Scheduled);
        }
        let inventory = &self.surveyor.inventory;
        let members = [inventory.reachable(), inventory.staying()];
        let disk_problems = self.current_disk_problems();
        let has_changed = members != self.surveyed || disk_problems != self.disk_problems;
        let is_first = responding.first() == Some(&inventory.identity.node);
        // Another survey may have found a problem, and failed to queue the affected chunks.
        let latest_state = inventory
            .cache()
            .survey()
            .and_then(|survey| survey.result.findings.chunk_state());
        // The history itself compares the members with those of its full survey.
        if disk_problems != self.disk_problems || !is_first || latest_state > self.state {
            self.history.invalidate();
        }
        if is_first && (has_changed || self.is_due(shortest_uptime)) {
            let started = Instant::now();
            let mut history = std::mem::take(&mut self.history);
            let (result, _) = tokio::select! {
                biased;
                surveyed = self.surveyor.survey_with(None, &mut history) => surveyed.map_err(external)?,
                () = Box::pin(self.exchange_while_first()) => return Ok(Next::Scheduled),
            };
            // The survey of a small region is slow only if it waits, which needs no throttling.
            let total: u64 = result.findings.tallies.values().map(|tally| tally.total).sum();
            if total <= REFRESH_CHUNKS_MAX {
                self.pause_max = IDLE_INTERVAL;
            }
            self.history = history;
            self.state = result.findings.chunk_state();
            self.surveyed = members;
            self.disk_problems = disk_problems;
            let idle_pause = IDLE_THROTTLE
                .at_most(self.pause_max)
                .delay(started)
                .max(IDLE_INTERVAL);
            self.idle_due = Instant::now() + idle_pause;
            self.repair_due = Instant::now() + REPAIR_THROTTLE.at_most(self.pause_max).delay(started);
            self.pause_max = 2 * idle_pause;
        }
        clear_postponement(&self.surveyor.inventory);
        Ok(Next::Scheduled)
    }
}
