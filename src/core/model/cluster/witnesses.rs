//! Tracks the regions whose copies of a partition count as replicas, and detects when one of those
//! copies is lost (decision 0111).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{Incarnation, NodeId, RegionId};
use crate::model::time::WallTime;

/// Number of consecutive reports that must omit acknowledged changes before they count as lost.
/// The first report on a new connection can be empty.
const REGRESSIONS_MAX: u8 = 3;

/// The current state of another region's copy of a partition.
#[derive(Debug)]
pub struct WitnessReport {
    /// `None` while the partition's leader is unknown.
    pub incarnation: Option<Incarnation>,
    /// The changes that the reachable nodes have applied.
    pub applied: VersionVector,
    /// Whether all nodes of the region are reachable.
    pub is_complete: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Witness {
    incarnation: Option<Incarnation>,
    acknowledged: VersionVector,
    regressions: u8,
}

/// The other regions' copies of one partition. Stored, because an isolated node receives no reports
/// after a restart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witnesses {
    regions: BTreeMap<RegionId, Witness>,
    /// Time at which the rows were last compared with these regions. While it is `None`, a version
    /// without a marker is not necessarily replicated.
    pub verified_at: Option<WallTime>,
    /// The nodes of these regions that have yet to acknowledge that this node has lost chunks.
    pub uninformed: BTreeSet<NodeId>,
}

impl Witnesses {
    /// Applies a report for every other region. Returns whether any region may have lost data.
    pub fn update(&mut self, reports: &BTreeMap<RegionId, WitnessReport>) -> bool {
        let mut has_lost = self.regions.keys().any(|region| !reports.contains_key(region));
        self.regions.retain(|region, _| reports.contains_key(region));
        for (region, report) in reports {
            let witness = self.regions.entry(*region).or_default();
            let has_regressed = report.is_complete && !report.applied.covers_all(&witness.acknowledged);
            witness.regressions = if has_regressed { witness.regressions + 1 } else { 0 };
            let incarnations = witness.incarnation.zip(report.incarnation);
            if witness.regressions >= REGRESSIONS_MAX || incarnations.is_some_and(|(old, new)| old != new) {
                *witness = Witness::default();
                has_lost = true;
            }
            witness.incarnation = report.incarnation.or(witness.incarnation);
            witness.acknowledged.merge(&report.applied);
        }
        if has_lost {
            self.verified_at = None;
        }
        has_lost
    }

    /// Returns the part of the changes up to `last` that another region has, as a sequence number.
    #[must_use]
    pub fn replicated_through(&self, last: Dot) -> u64 {
        let origin = self.regions.get(&last.replica.region);
        if origin.is_some_and(|origin| origin.incarnation == Some(last.replica.incarnation)) {
            return last.seq;
        }
        let acknowledged = self
            .regions
            .values()
            .map(|witness| witness.acknowledged.get(&last.replica));
        acknowledged.max().unwrap_or_default().min(last.seq)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::ReplicaId;

    #[test]
    fn acknowledgments_survive_outages_but_not_losses() {
        let replica = ReplicaId {
            region: "us".parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        let mut witnesses = Witnesses::default();
        for (event, region, incarnation, seq, is_complete, expected) in [
            ("acknowledged", "eu", Some(1), 8, true, (false, 8)),
            ("unreachable", "eu", None, 1, false, (false, 8)),
            ("rolled back", "eu", Some(2), 5, true, (true, 5)),
            ("resyncing", "eu", None, 2, true, (false, 5)),
            ("still resyncing", "eu", None, 2, true, (false, 5)),
            ("wiped", "eu", None, 2, true, (true, 2)),
            ("replaced", "ap", Some(1), 1, true, (true, 1)),
        ] {
            let report = WitnessReport {
                incarnation: incarnation.map(Incarnation),
                applied: [Dot { replica, seq }].into_iter().collect(),
                is_complete,
            };
            let has_lost = witnesses.update(&BTreeMap::from([(region.parse().unwrap(), report)]));
            let through = witnesses.replicated_through(Dot { replica, seq: 9 });
            assert_eq!((has_lost, through), expected, "{event}");
        }
    }
}
