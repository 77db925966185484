//! The totals of a survey, and the conditions that follow from them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::durability::redundancy::{Elsewhere, Redundancy, quantity};
use crate::model::health::{Condition, Severity, Subject};

const LOST: &str = "`atoll status` and `atoll verify` name the objects. Reattach any disks that were \
    removed and run `atoll storage rebuild`, or run `atoll backup restore --lost`. \
    Otherwise, upload the objects again or delete them.";
const UNAVAILABLE: &str = "Start the unreachable nodes and regions, and do not erase their disks. \
    `atoll verify` lists the affected objects.";
const REBUILDING: &str = "Repair is in progress. Run `atoll node check` before you stop or replace a node.";
const BLOCKED: &str = "Start or replace the missing nodes, and add space if disks are full. Run \
    `atoll node check` before you stop or replace another node.";

/// The condition of some data, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum DurabilityState {
    /// All configured copies exist.
    Complete,
    /// Copies are missing, but the data survives another failure.
    Reduced,
    /// There is no current evidence.
    Unknown,
    /// Copies are missing, and another failure can lose data.
    AtRisk,
    /// No reachable node can supply some data.
    Unavailable,
    Lost,
}

impl From<Severity> for DurabilityState {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Notice => Self::Complete,
            Severity::Warning => Self::Reduced,
            Severity::AtRisk => Self::AtRisk,
            Severity::Lost => Self::Lost,
        }
    }
}

/// Numbers of partitions or chunks. The counts from `reduced` to `lost` are disjoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    pub total: u64,
    /// The lowest tolerance. `None` if only the cold store or other regions have the data.
    pub tolerance: Option<usize>,
    pub reduced: u64,
    /// Data that the region has yet to fetch from another region.
    pub remote: u64,
    pub at_risk: u64,
    pub unavailable: u64,
    pub lost: u64,
    /// Data that is being copied or moved within the region.
    pub rebuilding: u64,
}

impl Tally {
    #[must_use]
    pub fn state(&self) -> DurabilityState {
        let counts = [
            (self.lost, DurabilityState::Lost),
            (self.unavailable, DurabilityState::Unavailable),
            (self.at_risk, DurabilityState::AtRisk),
            (self.reduced, DurabilityState::Reduced),
            (self.remote, DurabilityState::Reduced),
        ];
        let worst = counts.into_iter().find(|(count, _)| *count > 0);
        worst.map_or(DurabilityState::Complete, |(_, state)| state)
    }

    /// Returns whether missing copies are being rebuilt, as opposed to complete data being moved.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        self.rebuilding > 0 && (self.reduced > 0 || self.at_risk > 0)
    }

    /// Lowers the tolerance to that of some other data, if that data has one.
    pub fn limit_tolerance(&mut self, other: Option<usize>) {
        self.tolerance = self.tolerance.into_iter().chain(other).min();
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.limit_tolerance(other.tolerance);
        self.total = self.total.saturating_add(other.total);
        self.reduced = self.reduced.saturating_add(other.reduced);
        self.remote = self.remote.saturating_add(other.remote);
        self.at_risk = self.at_risk.saturating_add(other.at_risk);
        self.unavailable = self.unavailable.saturating_add(other.unavailable);
        self.lost = self.lost.saturating_add(other.lost);
        self.rebuilding = self.rebuilding.saturating_add(other.rebuilding);
    }

    fn add(&mut self, data: &Redundancy) {
        self.total += 1;
        match (data.tolerance(), data.elsewhere) {
            (_, Elsewhere::ColdStore) => return,
            (None, Elsewhere::OtherRegion) => {
                self.remote += 1;
                return;
            }
            (None, Elsewhere::Unknown) => self.unavailable += 1,
            (None, Elsewhere::Nowhere) => self.lost += 1,
            (Some(_), _) if !data.is_degraded() => {}
            (Some(0), Elsewhere::Unknown | Elsewhere::Nowhere) => self.at_risk += 1,
            (Some(_), _) => self.reduced += 1,
        }
        self.limit_tolerance(Some(data.tolerance().unwrap_or(0)));
        inject_bug!(
            SettleBeforeRebuild,
            if data.subject != Subject::Rows {
                return;
            }
        );
        self.rebuilding += u64::from(data.is_rebuilding && !data.is_unreadable());
    }
}

/// The totals for one engine in one region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityFindings {
    pub tallies: BTreeMap<Subject, Tally>,
    /// Whether some partition has too few up-to-date voters to accept writes.
    pub has_lost_quorum: bool,
    /// Whether slots of the pack catalog have yet to be copied or rebuilt.
    pub has_pending_slots: bool,
}

impl DurabilityFindings {
    pub fn add(&mut self, data: &Redundancy) {
        self.tallies.entry(data.subject).or_default().add(data);
        let quorum = data.quorum.as_ref();
        self.has_lost_quorum |= quorum.is_some_and(|quorum| quorum.spare(&BTreeSet::new()).is_none());
    }

    /// Returns the worst state of object data, if there is any.
    #[must_use]
    pub fn chunk_state(&self) -> Option<DurabilityState> {
        let chunks = self
            .tallies
            .iter()
            .filter(|(subject, _)| **subject != Subject::Rows);
        chunks.map(|(_, tally)| tally.state()).max()
    }

    /// Returns the number of chunks that only an unreachable node or region may have.
    #[must_use]
    pub fn unavailable_chunks(&self) -> u64 {
        let chunks = self
            .tallies
            .iter()
            .filter(|(subject, _)| **subject != Subject::Rows);
        chunks.map(|(_, tally)| tally.unavailable).sum()
    }

    /// Describes the data that is lost or missing copies.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for (&subject, tally) in &self.tallies {
            // The health checks report a lost quorum directly, and clear it sooner than a survey.
            let is_reported = self.has_lost_quorum || subject == Subject::Rows;
            let risk = if is_reported {
                Severity::Notice
            } else {
                Severity::AtRisk
            };
            let repair = if tally.rebuilding > 0 { REBUILDING } else { BLOCKED };
            for (count, severity, problem, remedy) in [
                (
                    tally.lost,
                    Severity::Lost,
                    "data is lost: no node can supply",
                    LOST,
                ),
                (
                    tally.unavailable,
                    risk,
                    "data is unavailable: no reachable node can supply",
                    UNAVAILABLE,
                ),
                (
                    tally.at_risk,
                    risk,
                    "data is at risk: one more failure can lose",
                    repair,
                ),
                (
                    tally.reduced,
                    Severity::Notice,
                    "redundancy is reduced for",
                    repair,
                ),
            ] {
                conditions.extend((count > 0).then(|| Condition {
                    subject,
                    severity,
                    summary: format!("{problem} {}", quantity(subject, count)),
                    remedy: remedy.to_owned(),
                }));
            }
        }
        conditions
    }
}
