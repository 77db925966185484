//! Selects the resync source for a partition that log shipping cannot bring up to date, either
//! because the data directory is new or because peers have truncated the required log entries.
//!
//! An empty data directory can mean a new region or a lost disk, and only the peers can distinguish
//! the two. A partition starts empty if every peer also needs a resync, or if a peer has already
//! completed this check and has no changes. An unresponsive region may hold the data.

use crate::model::ids::RegionId;
use crate::model::limits;
use crate::model::tick::Tick;
use crate::model::vector::VersionVector;

/// The state of a partition as reported by a peer region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// The peer holds the partition, with this version vector.
    Has(VersionVector),
    /// The peer also needs a resync of the partition.
    Lacks,
    /// The peer did not respond.
    Silent,
}

/// The decision on how to initialize a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filling {
    /// Merge the rows of this region.
    From(RegionId),
    /// Start empty, because no region has any changes.
    Empty,
    /// Wait for these regions to respond.
    WaitFor(Vec<RegionId>),
}

/// Decides how to initialize a partition for which the region `own` has no data. `told` must
/// contain every other region, nearest first.
#[must_use]
pub fn fill(own: RegionId, told: &[(RegionId, Told)]) -> Filling {
    // Prefer a source with all surviving writes that this region acknowledged, so that they are
    // readable immediately.
    let has = told.iter().filter_map(|(_, told)| match told {
        Told::Has(vector) => Some(vector),
        Told::Lacks | Told::Silent => None,
    });
    let acknowledged = has.flat_map(VersionVector::iter);
    let acknowledged: VersionVector = acknowledged.filter(|dot| dot.replica.region == own).collect();
    let source = best(told, |vector| vector.covers_all(&acknowledged)).or_else(|| best(told, |_| true));
    if let Some(source) = source {
        let has_rows = |told: &Told| matches!(told, Told::Has(vector) if !vector.is_empty());
        // No transfer is needed if the peers started empty and still have no changes.
        return match told.iter().any(|(_, told)| has_rows(told)) {
            true => Filling::From(source),
            false => Filling::Empty,
        };
    }
    let silent = told.iter().filter(|(_, told)| *told == Told::Silent);
    let silent: Vec<RegionId> = silent.map(|(region, _)| *region).collect();
    if silent.is_empty() {
        Filling::Empty
    } else {
        Filling::WaitFor(silent)
    }
}

/// Selects a resync source for changes that every log has truncated. Returns `None` if no reachable
/// region has them.
#[must_use]
pub fn catch_up(told: &[(RegionId, Told)], missing: &VersionVector) -> Option<RegionId> {
    best(told, |vector| vector.covers_all(missing))
}

/// Returns the eligible region with the least lag behind the union of all reported version vectors.
/// If the lag is similar, the nearest region wins.
fn best(told: &[(RegionId, Told)], serves: impl Fn(&VersionVector) -> bool) -> Option<RegionId> {
    let vectors = told.iter().filter_map(|(region, told)| match told {
        Told::Has(vector) => Some((*region, vector)),
        Told::Lacks | Told::Silent => None,
    });
    let vectors: Vec<_> = vectors.collect();
    let mut all = VersionVector::new();
    vectors.iter().for_each(|(_, vector)| all.merge(vector));
    let behind = |vector: &VersionVector| all.changes_beyond(vector) / limits::FILLING_NEAR_CHANGES;
    let serving = vectors.iter().filter(|(_, vector)| serves(vector));
    // The first, and therefore nearest, region wins a tie.
    let best = serving.min_by_key(|(_, vector)| behind(vector));
    best.map(|(region, _)| *region)
}

/// Progress of a region's resync.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FillingProgress {
    /// Number of partitions that currently need a resync.
    pub missing: usize,
    /// Total number of partitions.
    partitions: usize,
    /// Whether some partitions have no data yet, so that this region cannot serve them.
    pub is_new: bool,
    /// The current source region.
    pub source: Option<RegionId>,
    /// The regions that must respond before the resync can proceed.
    pub waits_for: Vec<RegionId>,
    /// The error from the last attempt, if it failed.
    pub last_error: Option<String>,
    /// Total rows received across all resyncs.
    pub rows: u64,
    /// Total bytes received across all resyncs, including incomplete partitions.
    pub bytes: u64,
    /// The resync in progress, or `None` if no partition needs a resync.
    begun: Option<Begun>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Begun {
    at: Tick,
    /// Value of the row counter when this resync started.
    rows: u64,
    bytes: u64,
    /// Number of partitions completed in this resync.
    filled: u64,
}

impl FillingProgress {
    /// Updates the number of partitions that need a resync. `is_new` indicates that some of them
    /// have no data at all.
    pub fn look(&mut self, missing: usize, partitions: usize, is_new: bool, now: Tick) {
        (self.missing, self.partitions, self.is_new) = (missing, partitions, is_new);
        if missing > 0 {
            self.begun.get_or_insert(Begun {
                at: now,
                rows: self.rows,
                bytes: self.bytes,
                filled: 0,
            });
        } else {
            self.begun = None;
            self.source = None;
            self.last_error = None;
            self.waits_for.clear();
        }
    }

    /// Records a completed partition and the number of rows received for it.
    pub fn note_filled(&mut self, rows: u64) {
        self.missing = self.missing.saturating_sub(1);
        self.rows += rows;
        if let Some(begun) = &mut self.begun {
            begun.filled += 1;
        }
    }

    /// Returns a status message for operators, or `None` if no resync is in progress.
    #[must_use]
    pub fn describe(&self, now: Tick) -> Option<String> {
        let begun = self.begun?;
        let (missing, partitions) = (self.missing, self.partitions);
        let mut text = format!("{missing} of {partitions} partitions need a resync from other regions");
        if !self.waits_for.is_empty() {
            let names: Vec<String> = self.waits_for.iter().map(ToString::to_string).collect();
            text.push_str("; waiting for ");
            text.push_str(&names.join(" and "));
            text.push_str(
                ", which may have the data: start each listed region or resume its link, or \
                 start this node with --begin-empty if no region has any data yet",
            );
            return Some(text);
        }
        if let Some(source) = self.source {
            text.push_str("; resyncing from ");
            text.push_str(source.as_str());
        }
        let ms = now.millis_since(begun.at);
        if begun.filled > 0 && ms > 0 {
            let (rows, mib) = (self.rows - begun.rows, (self.bytes - begun.bytes) >> 20);
            let rate = rows.saturating_mul(1000) / ms;
            let left_s = ms.saturating_mul(missing as u64) / begun.filled / 1000;
            text.push_str(&format!(
                ": {rows} rows and {mib} MiB so far, {rate} rows/s, about {left_s} s left"
            ));
        }
        if let Some(error) = &self.last_error {
            text.push_str("; the last attempt has failed: ");
            text.push_str(error);
        }
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Incarnation, ReplicaId};
    use crate::model::vector::Dot;

    fn region(name: &str) -> RegionId {
        name.parse().unwrap()
    }

    fn vector(seq: u64) -> VersionVector {
        let replica = ReplicaId {
            region: region("x"),
            incarnation: Incarnation::FIRST,
        };
        [Dot { replica, seq }].into_iter().collect()
    }

    fn has(seq: u64) -> Told {
        Told::Has(vector(seq))
    }

    #[test]
    fn a_partition_begins_empty_only_when_every_other_region_says_that_it_has_nothing() {
        let (a, b) = (region("a"), region("b"));
        let fill = |of_a, of_b| super::fill(region("own"), &[(a, of_a), (b, of_b)]);
        assert_eq!(fill(Told::Lacks, Told::Lacks), Filling::Empty);
        assert_eq!(fill(Told::Lacks, Told::Silent), Filling::WaitFor(vec![b]));
        assert_eq!(fill(Told::Silent, Told::Silent), Filling::WaitFor(vec![a, b]));
        assert_eq!(
            fill(Told::Silent, has(0)),
            Filling::Empty,
            "b has already queried a"
        );
        assert_eq!(
            fill(has(0), has(1)),
            Filling::From(a),
            "b's changes arrive through log shipping"
        );
        let nobody = super::fill(region("own"), &[]);
        assert_eq!(nobody, Filling::Empty, "there is no other region");
    }

    #[test]
    fn the_nearest_region_gives_unless_it_is_far_behind_another() {
        let (a, b) = (region("a"), region("b"));
        let near = limits::FILLING_NEAR_CHANGES;
        let fill = |told: &[_]| super::fill(region("own"), told);
        assert_eq!(fill(&[(a, has(5)), (b, has(near))]), Filling::From(a));
        assert_eq!(fill(&[(a, has(5)), (b, has(near * 2))]), Filling::From(b));
        // The nearest region is also skipped if it is missing writes that this region acknowledged.
        let told = [(a, has(5)), (b, has(6))];
        assert_eq!(super::fill(region("x"), &told), Filling::From(b));
    }

    #[test]
    fn what_logs_have_forgotten_comes_from_a_region_that_has_it() {
        let (a, b) = (region("a"), region("b"));
        let told = [(a, has(5)), (b, has(7))];
        assert_eq!(catch_up(&told, &vector(5)), Some(a));
        assert_eq!(catch_up(&told, &vector(6)), Some(b));
        assert_eq!(catch_up(&told, &vector(8)), None);
    }

    #[test]
    fn progress_says_how_much_has_come_how_fast_and_when_it_will_be_done() {
        let (mut progress, at) = (FillingProgress::default(), Tick::from_millis);
        progress.look(64, 64, true, at(1000));
        progress.waits_for = vec![region("eu"), region("us")];
        assert!(
            progress
                .describe(at(2000))
                .unwrap()
                .contains("waiting for eu and us")
        );
        progress.waits_for.clear();
        progress.source = Some(region("eu"));
        (0..16).for_each(|_| progress.note_filled(6_250));
        progress.bytes = 50 << 20;
        assert_eq!(
            progress.describe(at(3000)).unwrap(),
            "48 of 64 partitions need a resync from other regions; resyncing from eu: 100000 \
             rows and 50 MiB so far, 50000 rows/s, about 6 s left"
        );
        progress.look(0, 64, false, at(9000));
        assert_eq!(progress.describe(at(9000)), None);
        assert_eq!(progress.rows, 100_000, "the total is retained for metrics");
    }
}
