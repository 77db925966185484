//! Causal stability, which decides when a tombstone can be purged (decision 0068).
//!
//! A change is *stable* in a partition once every member region has reported it as durably applied,
//! and the local replica has applied everything that each region had applied at the time of its
//! report. Every change that arrives afterward causally follows the stable change (Baquero, Almeida
//! and Shoker, 2014). Time plays no part in the decision.

use std::collections::BTreeMap;

use crate::inject_bug;
use crate::model::causality::vector::VersionVector;
use crate::model::ids::{RegionId, ReplicaId};

/// A member region and the version vector that it has durably applied, or `None` if the region is
/// unreachable.
pub type MemberVector = (RegionId, Option<VersionVector>);

/// The stable changes of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Stable {
    /// Covers exactly the stable changes. Empty while a member region is unreachable.
    pub vector: VersionVector,
    /// Regions that are unreachable, or that are behind and have made no progress since the
    /// previous observation.
    pub blocked_by: Vec<RegionId>,
}

/// Returns whether `applied` has changes from other incarnations of the region of `local`, and all
/// of those changes are stable.
#[must_use]
pub fn are_predecessors_stable(local: ReplicaId, applied: &VersionVector, stable: &VersionVector) -> bool {
    let same_region = applied.iter().filter(|dot| dot.replica.region == local.region);
    let mut retired = same_region.filter(|dot| dot.replica != local).peekable();
    retired.peek().is_some() && retired.all(|dot| stable.covers(&dot))
}

/// The reports of one region.
#[derive(Debug, Default)]
struct Reports {
    /// The latest report that the local replica has applied in full.
    applied: VersionVector,
    /// An earlier report that the local replica has yet to apply. A busy partition may never be
    /// caught up with the newest report.
    pending: Option<VersionVector>,
}

impl Reports {
    fn record(&mut self, report: VersionVector, local: &VersionVector) {
        // A region that was restored from a backup reports less than before. Its earlier reports
        // no longer hold, and the changes in them may never arrive.
        if !report.covers_all(&self.applied) {
            self.applied = VersionVector::new();
        }
        self.pending.take_if(|pending| !report.covers_all(pending));
        let mut is_applied = local.covers_all(&report);
        inject_bug!(StabilityFromReports, is_applied = true);
        if is_applied {
            self.applied = report;
            self.pending = None;
            return;
        }
        if let Some(pending) = self.pending.take_if(|pending| local.covers_all(pending)) {
            self.applied = pending;
        }
        self.pending.get_or_insert(report);
    }
}

/// Tracks the stable changes of one partition across observations.
#[derive(Debug, Default)]
pub struct Stability {
    regions: BTreeMap<RegionId, Reports>,
    /// The local version vector at the previous observation.
    local: VersionVector,
}

impl Stability {
    /// Returns the stable changes, given the local version vector and the current report of every
    /// other member region.
    pub fn observe(&mut self, local: &VersionVector, reports: Vec<MemberVector>) -> Stable {
        // Reports count only within one membership, because the remaining regions may have received
        // more changes from a removed region. They also count only for one local replica.
        let has_same_members = reports.len() == self.regions.len()
            && reports
                .iter()
                .all(|(region, _)| self.regions.contains_key(region));
        if !has_same_members || !local.covers_all(&self.local) {
            *self = Self::default();
        }
        let mut stable = Stable {
            vector: local.clone(),
            blocked_by: Vec::new(),
        };
        for (region, report) in reports {
            let known = self.regions.entry(region).or_default();
            let before = known.applied.clone();
            let is_reachable = report.is_some();
            match report {
                Some(report) => known.record(report, local),
                None => {
                    inject_bug!(StabilityWithoutUnreachable, continue);
                    *known = Reports::default();
                }
            }
            if !is_reachable || (known.applied == before && !before.covers_all(&self.local)) {
                stable.blocked_by.push(region);
            }
            stable.vector.intersect(&known.applied);
        }
        self.local.clone_from(local);
        stable
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples::vector;

    type Entries<'a> = &'a [(&'a str, u64)];

    /// Returns the stable changes and the blocking regions, separated by commas.
    fn observe(
        stability: &mut Stability,
        local: Entries<'_>,
        reports: &[(&str, Option<Entries<'_>>)],
    ) -> (VersionVector, String) {
        let reports = reports
            .iter()
            .map(|(region, report)| (region.parse().unwrap(), report.map(vector)));
        let stable = stability.observe(&vector(local), reports.collect());
        let blocked_by: Vec<_> = stable.blocked_by.iter().map(ToString::to_string).collect();
        (stable.vector, blocked_by.join(","))
    }

    #[test]
    fn everything_is_stable_without_other_regions() {
        let found = observe(&mut Stability::default(), &[("a", 3)], &[]);
        assert_eq!(found, (vector(&[("a", 3)]), String::new()));
    }

    #[test]
    fn lagging_region_limits_stability_and_is_named_once_it_stalls() {
        let mut stability = Stability::default();
        for blocked_by in ["", "c"] {
            let found = observe(
                &mut stability,
                &[("a", 3)],
                &[("b", Some(&[("a", 3)])), ("c", Some(&[("a", 2)]))],
            );
            assert_eq!(found, (vector(&[("a", 2)]), blocked_by.to_owned()));
        }
    }

    #[test]
    fn unreachable_region_blocks_until_it_is_removed() {
        let mut stability = Stability::default();
        let all: Entries<'_> = &[("a", 3)];
        observe(&mut stability, all, &[("b", Some(all)), ("c", Some(all))]);
        let found = observe(&mut stability, all, &[("b", Some(all)), ("c", None)]);
        assert_eq!(found, (vector(&[]), "c".to_owned()));
        let found = observe(&mut stability, all, &[("b", Some(all))]);
        assert_eq!(found, (vector(all), String::new()));
    }

    #[test]
    fn report_counts_only_once_its_concurrent_changes_are_applied() {
        let mut stability = Stability::default();
        // The local replica is always one change behind the other region.
        let mut round = |seq| {
            let local = [("a", 1), ("b", seq - 1)];
            observe(&mut stability, &local, &[("b", Some(&[("a", 1), ("b", seq)]))]).0
        };
        assert_eq!(round(2), vector(&[]));
        assert_eq!(round(3), vector(&[("a", 1), ("b", 2)]));
        assert_eq!(round(4), vector(&[("a", 1), ("b", 3)]));
    }

    #[test]
    fn reports_from_before_a_rollback_are_discarded() {
        let mut stability = Stability::default();
        let mut round = |local: Entries<'_>, report: Entries<'_>| {
            observe(&mut stability, local, &[("b", Some(report))]).0
        };
        assert_eq!(round(&[("a", 5)], &[("a", 5)]), vector(&[("a", 5)]));
        assert_eq!(round(&[("a", 5)], &[("a", 5), ("b", 9)]), vector(&[("a", 5)]));
        assert_eq!(round(&[("a", 5)], &[("a", 2), ("c", 1)]), vector(&[]));
        let found = round(&[("a", 5), ("c", 1)], &[("a", 2), ("c", 2)]);
        assert_eq!(found, vector(&[("a", 2), ("c", 1)]));
    }
}
