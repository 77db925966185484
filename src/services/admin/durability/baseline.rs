//! Decides when a survey of the changed chunks can replace a full survey (decision 0149).
//!
//! A chunk that is not queued was complete after its last change. The chunk is still complete
//! unless a node has lost a copy, has restarted, or has taken over or given up a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_core::format::{SurveyCounts, SurveyRoster, SurveyScope};
use atoll_core::model::health::Subject;
use atoll_core::model::ids::NodeId;
use atoll_core::model::partitions::PartitionSet;
use tokio::time::Instant;

use crate::admin::durability::census::{Census, CensusError};
use crate::admin::durability::inventory::Inventory;
use crate::admin::durability::monitor::DATING_ERROR_MAX;
use crate::admin::durability::outages::Outage;
use crate::admin::durability::shares::{self, Shares};
use crate::admin::durability::surveyor::REFRESH_CHUNKS_MAX;

/// Interval between full surveys for each chunk on a node, so that their average cost is constant.
const INTERVAL_PER_CHUNK_MS: u64 = 50;
/// Maximum interval between full surveys, reached at 48 million chunks per node.
const INTERVAL_MAX: Duration = Duration::from_secs(28 * 24 * 3600);
/// Interval at which the queues are emptied in a region so small that all its surveys are full.
const DRAIN_INTERVAL: Duration = Duration::from_secs(600);

/// The nodes that hold or should hold the region's data.
#[derive(PartialEq, Eq)]
pub(super) struct Layout {
    nodes: [BTreeSet<NodeId>; 4],
    held: Vec<PartitionSet>,
    planned: Vec<BTreeSet<NodeId>>,
}

impl Layout {
    pub(super) fn new(inventory: &Inventory, roster: &SurveyRoster) -> Self {
        let holders = |id| BTreeSet::from_iter(inventory.chunk_replicator.chunk_holders(id));
        Self {
            nodes: [
                &roster.members,
                &roster.sources,
                &roster.staying,
                &roster.receivers,
            ]
            .map(BTreeSet::clone),
            held: roster.partitions.values().map(|replicas| replicas.held).collect(),
            planned: inventory.identity.partitions.ids().map(holders).collect(),
        }
    }
}

/// The evidence about the chunks that are not queued.
struct Baseline {
    /// Start of the full survey.
    started_at: Instant,
    layout: Layout,
    totals: BTreeMap<Subject, u64>,
    /// The tolerances of complete chunks, and the number of dequeued chunks.
    counts: SurveyCounts,
}

impl Baseline {
    /// Returns whether a full survey is due as a scrub, or because the totals are outdated.
    fn is_expired(&self, factor: usize, members: usize) -> bool {
        let replicas = self.totals.values().sum::<u64>().saturating_mul(factor as u64);
        let per_node = replicas / members.max(1) as u64;
        let interval = Duration::from_millis(per_node.saturating_mul(INTERVAL_PER_CHUNK_MS));
        self.started_at.elapsed() >= interval.min(INTERVAL_MAX) || self.counts.dequeued > replicas / 2
    }

    fn precedes_loss(&self, inventory: &Inventory) -> bool {
        let start = self.started_at.checked_sub(DATING_ERROR_MAX);
        start.is_none_or(|start| !inventory.health_checker.losses_since(start).is_empty())
    }

    /// Adds the unchanged chunks to the counts of a survey of changes.
    fn extend(&mut self, changes: &mut SurveyCounts) {
        self.counts.merge(SurveyCounts {
            tolerances: changes.tolerances.clone(),
            dequeued: changes.dequeued,
            ..SurveyCounts::default()
        });
        let tallies = &mut changes.findings.tallies;
        for (subject, total) in &self.totals {
            let tally = tallies.entry(*subject).or_default();
            tally.total = tally.total.max(*total);
        }
        for (subject, tolerance) in &self.counts.tolerances {
            tallies
                .entry(*subject)
                .or_default()
                .limit_tolerance(Some(*tolerance));
        }
    }
}

/// The state that consecutive surveys of one node share. A survey without a history is full.
#[derive(Default)]
pub(super) struct SurveyHistory {
    baseline: Option<Baseline>,
    drained_at: Option<Instant>,
    outage: Outage,
}

impl SurveyHistory {
    /// Forces a full survey.
    pub(super) fn invalidate(&mut self) {
        self.baseline = None;
    }

    pub(super) fn on_full_survey(&mut self, started_at: Instant, layout: Layout, counts: &SurveyCounts) {
        self.outage.end();
        let tallies = counts.findings.tallies.iter();
        let chunks = tallies.filter(|(subject, _)| **subject != Subject::Rows);
        self.baseline = (!counts.has_unqueued).then(|| Baseline {
            started_at,
            layout,
            totals: chunks.map(|(subject, tally)| (*subject, tally.total)).collect(),
            counts: SurveyCounts {
                tolerances: counts.tolerances.clone(),
                ..SurveyCounts::default()
            },
        });
    }

    /// Keeps the baseline of a large region during a brief outage. Otherwise forces a full survey.
    fn postpone(&mut self, baseline: Baseline) -> Result<Option<SurveyCounts>, CensusError> {
        if baseline.totals.values().sum::<u64>() > REFRESH_CHUNKS_MAX && self.outage.is_brief() {
            self.baseline = Some(baseline);
            return Err(CensusError::Postponed);
        }
        Ok(None)
    }

    /// Surveys the queued chunks, and returns the counts for all chunks. Returns `None` if a full
    /// survey is required.
    pub(super) async fn survey_changes(
        &mut self,
        census: &Census<'_>,
        layout: &Layout,
        shares: Option<&Shares>,
    ) -> Result<Option<SurveyCounts>, CensusError> {
        let inventory = census.inventory;
        let members = &census.roster.members;
        let baseline = self.baseline.take();
        let Some(mut baseline) = baseline.filter(|baseline| !baseline.precedes_loss(inventory)) else {
            return Ok(None);
        };
        let [earlier_members, ..] = &baseline.layout.nodes;
        if !earlier_members.is_subset(members) || census.counts.findings.has_lost_quorum {
            return self.postpone(baseline);
        }
        let Some(shares) = shares.filter(|_| baseline.layout == *layout) else {
            return Ok(None);
        };
        let is_drained = self.drained_at.get_or_insert_with(Instant::now).elapsed() < DRAIN_INTERVAL;
        if is_drained && baseline.is_expired(census.factor, members.len()) {
            return Ok(None);
        }
        let recorded = baseline.counts.tolerances.clone();
        let collected = shares::collect(census, shares.clone(), SurveyScope::Changed, recorded).await;
        let Ok(mut counts) = collected else {
            return self.postpone(baseline);
        };
        self.drained_at = Some(Instant::now());
        baseline.extend(&mut counts);
        // The result is dated at this survey's start, so no earlier loss may remain unreported.
        if !inventory.fetch_losses(members).await || counts.has_unqueued {
            return self.postpone(baseline);
        }
        if baseline.precedes_loss(inventory) || baseline.is_expired(census.factor, members.len()) {
            return Ok(None);
        }
        self.baseline = Some(baseline);
        self.outage.end();
        Ok(Some(counts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn baseline_of_a_large_region_survives_only_a_brief_outage() {
        let mut history = SurveyHistory::default();
        for (chunks, outage_secs, is_kept) in
            [(1_000_000, 40, false), (1_000_000, 10, true), (1000, 1, false)]
        {
            let layout = Layout {
                nodes: Default::default(),
                held: Vec::new(),
                planned: Vec::new(),
            };
            let mut counts = SurveyCounts::default();
            counts.findings.tallies.entry(Subject::Chunks).or_default().total = chunks;
            history.on_full_survey(Instant::now(), layout, &counts);
            for _ in 0..outage_secs {
                let Some(baseline) = history.baseline.take() else {
                    break;
                };
                let is_postponed = history.postpone(baseline).is_err();
                assert_eq!(is_postponed, history.baseline.is_some());
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(
                history.baseline.is_some(),
                is_kept,
                "{chunks} chunks, {outage_secs} s"
            );
        }
    }

    #[test]
    fn full_survey_is_due_by_age_by_changes_or_after_a_failure_to_queue() {
        // With three replicas on six nodes, 1,000 chunks are surveyed in full every 25 seconds.
        for (chunks, age_secs, dequeued, has_unqueued, is_full) in [
            (1000, 0, 1500, false, false),
            (1000, 0, 1501, false, true),
            (1000, 25, 0, false, true),
            (10_000, 25, 0, false, false),
            (10_000, 0, 0, true, true),
            (0, 0, 0, false, true),
        ] {
            let layout = Layout {
                nodes: Default::default(),
                held: Vec::new(),
                planned: Vec::new(),
            };
            let mut counts = SurveyCounts {
                dequeued,
                has_unqueued,
                ..SurveyCounts::default()
            };
            counts.findings.tallies.entry(Subject::Chunks).or_default().total = chunks;
            let mut history = SurveyHistory::default();
            history.on_full_survey(Instant::now() - Duration::from_secs(age_secs), layout, &counts);
            let is_due = history.baseline.is_none_or(|mut baseline| {
                baseline.extend(&mut counts);
                baseline.is_expired(3, 6)
            });
            assert_eq!(
                is_due, is_full,
                "{chunks} chunks, {age_secs} s, {dequeued} changes"
            );
        }
    }
}
