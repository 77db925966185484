//! The latest survey of the region's redundancy, and the report that all displays derive from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_client::admin::health::HealthProblem;
use atoll_core::format::SurveyResult;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::durability::{DurabilityState, Tally};
use atoll_core::model::health::{Condition, Subject};
use atoll_core::model::ids::NodeId;
use atoll_runtime::env::Clock as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::health::checker::HealthChecker;

/// Bound on the time between two nodes' observations that a third node has returned.
const RETURN_SKEW_MAX: Duration = Duration::from_secs(2);

/// A survey and the time at which it started.
#[derive(Debug, Clone)]
pub struct DatedSurvey {
    pub result: Arc<SurveyResult>,
    pub started_at: Instant,
}

/// One engine's view of its region, which the durability worker keeps current.
#[derive(Debug, Clone, Default)]
pub struct RegionDurabilityView {
    pub survey: Option<DatedSurvey>,
    /// The conditions of the other nodes.
    pub conditions: Vec<(NodeId, Condition)>,
    /// Number of intact backups, if another node writes them.
    pub intact_backups: Option<usize>,
    /// Whether no other reachable node has been running much longer than this node.
    pub is_among_oldest: bool,
}

/// Shared access to a [`RegionDurabilityView`].
#[derive(Debug)]
pub struct DurabilityCache {
    pub created_at: Instant,
    pub view: Mutex<RegionDurabilityView>,
    /// The last time at which each node was unreachable.
    outages: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Default for DurabilityCache {
    fn default() -> Self {
        Self::new()
    }
}

impl DurabilityCache {
    pub fn new() -> Self {
        Self {
            created_at: Instant::now(),
            view: Mutex::default(),
            outages: Mutex::default(),
        }
    }

    pub fn survey(&self) -> Option<DatedSurvey> {
        self.view.lock().survey.clone()
    }

    /// Records that a node is unreachable now.
    pub fn on_unreachable(&self, node: NodeId) {
        self.outages.lock().insert(node, Instant::now());
    }

    /// Returns the nodes that a survey omitted because they were unreachable. Excludes a node that
    /// sent heartbeats but failed to respond, whose copies are probably still unavailable.
    pub(super) fn missed_by(&self, survey: &DatedSurvey) -> BTreeSet<NodeId> {
        let mut outages = self.outages.lock().clone();
        outages.retain(|node, at| {
            !survey.result.nodes.contains(node) && *at + RETURN_SKEW_MAX >= survey.started_at
        });
        outages.into_keys().collect()
    }

    /// Stores a survey, unless it started before the stored survey or before this node. Returns
    /// whether the survey was stored.
    pub fn publish(&self, survey: DatedSurvey) -> bool {
        let mut view = self.view.lock();
        let previous = view
            .survey
            .as_ref()
            .map_or(self.created_at, |previous| previous.started_at);
        let is_newer = survey.started_at >= previous;
        if is_newer {
            view.survey = Some(survey);
        }
        is_newer
    }

    /// Returns whether a survey has included `node`, and has found no repair in progress.
    pub fn is_rebuilt(&self, node: NodeId) -> bool {
        let view = self.view.lock();
        let is_complete = |DatedSurvey { result, .. }: &DatedSurvey| {
            result.nodes.contains(&node)
                && !result.findings.has_lost_quorum
                && !result.findings.tallies.values().any(Tally::is_repairing)
        };
        view.survey.as_ref().is_some_and(is_complete)
    }
}

/// The redundancy of a region's data, including its placements.
#[derive(Debug, Clone)]
pub struct DurabilityReport {
    /// The worst state of any data: `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or
    /// `lost`.
    pub state: DurabilityState,
    /// Number of further nodes that the region can lose without losing data; null if unknown.
    pub failure_tolerance: Option<usize>,
    /// Age of the oldest evidence, in milliseconds.
    pub age_ms: u64,
    /// The members that did not respond to the survey of at least one engine.
    pub absent_nodes: BTreeSet<NodeId>,
    /// One entry for each kind of data in each placement.
    pub data: Vec<DataDurability>,
    /// The problems that any node of the region reports, each with its remedy.
    pub problems: Vec<HealthProblem>,
}

/// The redundancy of one kind of data. Counts are partitions for `rows`, and otherwise chunks.
#[derive(Debug, Clone)]
pub struct DataDurability {
    /// `rows`, `chunks`, `shards`, `cold` or `backups`, or `access` for an unreadable KMS key.
    pub kind: Subject,
    /// The placement; null for the data that the request addresses.
    pub placement: Option<PlacementName>,
    /// `complete`, `reduced`, `unknown`, `at_risk`, `unavailable` or `lost`.
    pub state: DurabilityState,
    /// Number of further nodes that can be lost; null if unknown. For `cold` and `backups`, the
    /// count is in whole stores, and equals the number of intact backups that the region writes.
    pub failure_tolerance: Option<usize>,
    /// Number of surveyed partitions or chunks.
    pub total: u64,
    /// Number that the region is copying, moving or fetching.
    pub rebuilding: u64,
    /// The part of `rebuilding` that only other regions have.
    pub remote: u64,
}

impl DataDurability {
    /// Returns whether the data is in an external store, which node failures do not affect.
    pub fn is_external(&self) -> bool {
        matches!(self.kind, Subject::Cold | Subject::Backups)
    }

    fn new(kind: Subject, placement: Option<PlacementName>, state: DurabilityState) -> Self {
        Self {
            kind,
            placement,
            state,
            failure_tolerance: None,
            total: 0,
            rebuilding: 0,
            remote: 0,
        }
    }
}

/// Returns the number of node failures that all of `data` survives, or `None` if an engine has no
/// valid survey. A worse state can hide `unknown`, but the engine's rows then have no tolerance.
fn lowest_tolerance(data: &[DataDurability]) -> Option<usize> {
    let is_unknown = |data: &DataDurability| {
        data.state == DurabilityState::Unknown
            || (data.kind == Subject::Rows && data.failure_tolerance.is_none())
    };
    if data.iter().any(is_unknown) {
        return None;
    }
    let on_nodes = data.iter().filter(|data| !data.is_external());
    on_nodes.filter_map(|data| data.failure_tolerance).min()
}

impl DurabilityReport {
    /// Combines the latest surveys and the conditions of an engine and its placements.
    pub fn new(checker: &HealthChecker) -> Self {
        let mut report = Self {
            state: DurabilityState::Unknown,
            failure_tolerance: None,
            age_ms: 0,
            absent_nodes: BTreeSet::new(),
            data: Vec::new(),
            problems: Vec::new(),
        };
        report.add_engine(None, checker);
        for (name, engine) in checker.placements.running() {
            report.add_engine(Some(name), &engine.checker);
        }
        for (name, _) in (checker.pending_placements)() {
            report.raise(Subject::Rows, Some(name), DurabilityState::Unknown);
        }
        let states: BTreeSet<_> = report.data.iter().map(|data| data.state).collect();
        report.state = states.last().copied().unwrap_or(DurabilityState::Unknown);
        report.failure_tolerance = lowest_tolerance(&report.data);
        report
    }

    fn add_engine(&mut self, placement: Option<PlacementName>, checker: &HealthChecker) {
        let view = checker.durability.view.lock().clone();
        if let Some(survey) = &view.survey {
            self.add_survey(placement, survey, checker);
        } else {
            self.raise(Subject::Rows, placement, DurabilityState::Unknown);
            // A condition can replace the state of the rows, but does not cover object data.
            self.raise(Subject::Chunks, placement, DurabilityState::Unknown);
        }
        let mut conditions = checker.engine_conditions();
        for (node, mut condition) in view.conditions {
            if !conditions.contains(&condition) {
                condition.summary = format!("{node}: {}", condition.summary);
                conditions.push(condition);
            }
        }
        for condition in conditions {
            if condition.is_missing_key() {
                self.raise(condition.subject, placement, DurabilityState::Unavailable);
            } else if !matches!(
                condition.subject,
                Subject::Disks | Subject::Access | Subject::Network
            ) {
                self.raise(condition.subject, placement, condition.severity.into());
            }
            let Condition { summary, remedy, .. } = condition.in_placement(placement);
            self.problems.push(HealthProblem { summary, remedy });
        }
        self.add_backups(
            placement,
            checker.conditions.intact_backups().or(view.intact_backups),
        );
    }

    /// Counts the failures of whole stores. The live data is one copy, and each backup is another.
    fn add_backups(&mut self, placement: Option<PlacementName>, intact: Option<usize>) {
        match intact {
            Some(0) => self.raise(Subject::Backups, placement, DurabilityState::Reduced),
            Some(_) => self.raise(Subject::Backups, placement, DurabilityState::Complete),
            None => {}
        }
        for data in &mut self.data {
            if data.placement == placement && data.is_external() && data.state <= DurabilityState::AtRisk {
                data.failure_tolerance = Some(intact.unwrap_or(0));
            }
        }
    }

    fn add_survey(
        &mut self,
        placement: Option<PlacementName>,
        survey: &DatedSurvey,
        checker: &HealthChecker,
    ) {
        let age_ms = u64::try_from(survey.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.age_ms = self.age_ms.max(age_ms);
        self.absent_nodes
            .extend(&survey.result.staying - &survey.result.nodes);
        // A survey that counted copies that have been lost since proves nothing.
        let down = checker.groups.unreachable_nodes().suspected;
        let now = checker.clock.tick();
        // Removing a failed node ends its suspicion, but must not make the survey valid again.
        let is_down = |node: &NodeId| down.contains(node) || checker.nodes.has_expired_heartbeat(node, now);
        let has_returned = !checker.returned_since(survey).is_empty();
        let is_current = !has_returned
            && !survey.result.nodes.iter().any(is_down)
            && checker.losses_since(survey.started_at).is_empty();
        let best = if is_current {
            DurabilityState::Complete
        } else {
            DurabilityState::Unknown
        };
        for (kind, tally) in &survey.result.findings.tallies {
            // The pack catalog counts as a part of the system partition.
            let catalog = u64::from(*kind == Subject::Rows && survey.result.findings.has_pending_slots);
            // A node that has returned may have the copies that the survey did not find.
            let state = if has_returned && tally.lost == 0 {
                DurabilityState::Unknown
            } else {
                tally.state().max(best)
            };
            self.data.push(DataDurability {
                failure_tolerance: tally.tolerance.filter(|_| is_current),
                total: tally.total,
                remote: tally.remote,
                rebuilding: tally.rebuilding.max(catalog).saturating_add(tally.remote),
                ..DataDurability::new(*kind, placement, state)
            });
        }
    }

    /// Makes the state of some data at least as bad as `state`.
    fn raise(&mut self, kind: Subject, placement: Option<PlacementName>, state: DurabilityState) {
        match self
            .data
            .iter_mut()
            .find(|data| data.kind == kind && data.placement == placement)
        {
            Some(data) if state >= DurabilityState::AtRisk => {
                data.state = data.state.max(state);
                data.failure_tolerance = data.failure_tolerance.map(|_| 0);
            }
            Some(data) => data.state = data.state.max(state),
            None => self.data.push(DataDurability::new(kind, placement, state)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_engine_does_not_hide_an_engine_without_a_valid_survey() {
        let rows = |state, failure_tolerance| DataDurability {
            failure_tolerance,
            ..DataDurability::new(Subject::Rows, None, state)
        };
        for tolerance in [Some(0), None] {
            let data = [
                rows(DurabilityState::Complete, Some(2)),
                rows(DurabilityState::AtRisk, tolerance),
            ];
            assert_eq!(lowest_tolerance(&data), tolerance);
        }
    }
}
