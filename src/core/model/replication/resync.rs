//! Selects the resync source for a partition that log shipping cannot bring up to date, either
//! because the data directory is new or because peers have truncated the required log entries.
//!
//! An empty data directory can mean a new region or a lost disk, and only the peers can distinguish
//! the two. A partition starts empty if every peer also needs a resync, or if a peer has already
//! completed this check and has no changes. An unresponsive region may hold the data.

use crate::model::causality::VersionVector;
use crate::model::ids::RegionId;
use crate::model::limits;
use crate::model::time::Tick;

/// The state of a partition as reported by a peer region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerReport {
    /// The peer holds the partition, with this version vector.
    Vector(VersionVector),
    /// The peer also needs a resync of the partition.
    NeedsResync,
    /// The peer did not respond.
    NoResponse,
}

/// The decision on how to initialize a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResyncDecision {
    /// Resync the partition by merging in the rows of the given region.
    From(RegionId),
    /// Start empty, because no region has any changes.
    Empty,
    /// Wait for these regions to respond.
    WaitFor(Vec<RegionId>),
}

/// Decides how to initialize a partition for which the region `local` has no data. `reported` must
/// contain every other region, nearest first.
#[must_use]
pub fn decide_initial_resync(local: RegionId, reported: &[(RegionId, PeerReport)]) -> ResyncDecision {
    // Prefer a source with all surviving writes that this region acknowledged, so that they are
    // readable immediately.
    let vectors = reported.iter().filter_map(|(_, reported)| match reported {
        PeerReport::Vector(vector) => Some(vector),
        PeerReport::NeedsResync | PeerReport::NoResponse => None,
    });
    let acknowledged: VersionVector = vectors
        .flat_map(VersionVector::iter)
        .filter(|dot| dot.replica.region == local)
        .collect();
    let source = best_source(reported, |vector| vector.covers_all(&acknowledged))
        .or_else(|| best_source(reported, |_| true));
    if let Some(source) = source {
        let has_rows =
            |reported: &PeerReport| matches!(reported, PeerReport::Vector(vector) if !vector.is_empty());
        // No transfer is needed if the peers started empty and still have no changes.
        return if reported.iter().any(|(_, reported)| has_rows(reported)) {
            ResyncDecision::From(source)
        } else {
            ResyncDecision::Empty
        };
    }
    let unresponsive: Vec<RegionId> = reported
        .iter()
        .filter(|(_, reported)| *reported == PeerReport::NoResponse)
        .map(|(region, _)| *region)
        .collect();
    if unresponsive.is_empty() {
        ResyncDecision::Empty
    } else {
        ResyncDecision::WaitFor(unresponsive)
    }
}

/// Selects a resync source for changes that every log has truncated. Returns `None` if no reachable
/// region has them.
#[must_use]
pub fn catch_up_source(reported: &[(RegionId, PeerReport)], missing: &VersionVector) -> Option<RegionId> {
    best_source(reported, |vector| vector.covers_all(missing))
}

/// Returns the most up-to-date region that satisfies `is_eligible`. Each region's lag is measured
/// against the union of all reported version vectors. Among regions with similar lag, the nearest
/// wins.
fn best_source(
    reported: &[(RegionId, PeerReport)],
    is_eligible: impl Fn(&VersionVector) -> bool,
) -> Option<RegionId> {
    let vectors: Vec<_> = reported
        .iter()
        .filter_map(|(region, reported)| match reported {
            PeerReport::Vector(vector) => Some((*region, vector)),
            PeerReport::NeedsResync | PeerReport::NoResponse => None,
        })
        .collect();
    let mut all = VersionVector::new();
    vectors.iter().for_each(|(_, vector)| all.merge(vector));
    let behind = |vector: &VersionVector| all.changes_beyond(vector) / limits::RESYNC_SOURCE_LAG_CHANGES_MAX;
    let eligible = vectors.iter().filter(|(_, vector)| is_eligible(vector));
    // The first, and therefore nearest, region wins a tie.
    let best = eligible.min_by_key(|(_, vector)| behind(vector));
    best.map(|(region, _)| *region)
}

/// Progress of a region's resync.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResyncProgress {
    /// Number of partitions that currently need a resync.
    pub missing: usize,
    /// Total number of partitions.
    partitions: usize,
    /// Whether some partitions have no data yet. This region cannot serve those partitions.
    pub is_new: bool,
    /// The current source region.
    pub source: Option<RegionId>,
    /// The regions that must respond before the resync can proceed.
    pub waiting_for: Vec<RegionId>,
    /// The error from the last attempt, if it failed.
    pub last_error: Option<String>,
    /// Total rows received across all resyncs.
    pub rows: u64,
    /// Total bytes received across all resyncs, including incomplete partitions.
    pub bytes: u64,
    /// The resync in progress, or `None` if no partition needs a resync.
    current: Option<ResyncRun>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ResyncRun {
    started_at: Tick,
    /// Value of the row counter when this resync started.
    rows: u64,
    bytes: u64,
    /// Number of partitions completed in this resync.
    completed: u64,
}

impl ResyncProgress {
    /// Updates the number of partitions that need a resync. `is_new` indicates that some of them
    /// have no data at all.
    pub fn update(&mut self, missing: usize, partitions: usize, is_new: bool, now: Tick) {
        self.missing = missing;
        self.partitions = partitions;
        self.is_new = is_new;
        if missing > 0 {
            self.current.get_or_insert(ResyncRun {
                started_at: now,
                rows: self.rows,
                bytes: self.bytes,
                completed: 0,
            });
        } else {
            self.current = None;
            self.source = None;
            self.last_error = None;
            self.waiting_for.clear();
        }
    }

    /// Records a completed partition and the number of rows received for it.
    pub fn record_completed(&mut self, rows: u64) {
        self.missing = self.missing.saturating_sub(1);
        self.rows += rows;
        if let Some(run) = &mut self.current {
            run.completed += 1;
        }
    }

    /// Returns the number of completed partitions and the total number in the current resync.
    #[must_use]
    pub fn counts(&self) -> Option<(u64, u64)> {
        let completed = self.current?.completed;
        Some((completed, completed + self.missing as u64))
    }

    /// Returns a status message for operators, or `None` if no resync is in progress.
    #[must_use]
    pub fn describe(&self, now: Tick) -> Option<String> {
        let run = self.current?;
        let missing = self.missing;
        let partitions = self.partitions;
        let mut text = format!("{missing} of {partitions} partitions need a resync from other regions");
        if !self.waiting_for.is_empty() {
            let names: Vec<String> = self.waiting_for.iter().map(ToString::to_string).collect();
            text.push_str("; waiting for ");
            text.push_str(&names.join(" and "));
            text.push_str(
                ", which may have the data: start each listed region or resume its link, or \
                 start this node with --start-empty if no region has any data yet",
            );
            return Some(text);
        }
        if let Some(source) = self.source {
            text.push_str("; resyncing from ");
            text.push_str(source.as_str());
        }
        let ms = now.millis_since(run.started_at);
        if run.completed > 0 && ms > 0 {
            let rows = self.rows - run.rows;
            let mib = (self.bytes - run.bytes) >> 20;
            let rate = rows.saturating_mul(1000) / ms;
            let remaining_s = ms.saturating_mul(missing as u64) / run.completed / 1000;
            text.push_str(&format!(
                ": {rows} rows and {mib} MiB so far, {rate} rows/s, about {remaining_s} s left"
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
    use crate::model::causality::Dot;
    use crate::model::ids::{Incarnation, ReplicaId};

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

    fn report(seq: u64) -> PeerReport {
        PeerReport::Vector(vector(seq))
    }

    #[test]
    fn partition_starts_empty_only_if_no_peer_has_data() {
        let a = region("a");
        let b = region("b");
        let decide =
            |report_a, report_b| super::decide_initial_resync(region("own"), &[(a, report_a), (b, report_b)]);
        assert_eq!(
            decide(PeerReport::NeedsResync, PeerReport::NeedsResync),
            ResyncDecision::Empty
        );
        assert_eq!(
            decide(PeerReport::NeedsResync, PeerReport::NoResponse),
            ResyncDecision::WaitFor(vec![b])
        );
        assert_eq!(
            decide(PeerReport::NoResponse, PeerReport::NoResponse),
            ResyncDecision::WaitFor(vec![a, b])
        );
        assert_eq!(
            decide(PeerReport::NoResponse, report(0)),
            ResyncDecision::Empty,
            "b has already queried a"
        );
        assert_eq!(
            decide(report(0), report(1)),
            ResyncDecision::From(a),
            "b's changes arrive through log shipping"
        );
        let without_peers = super::decide_initial_resync(region("own"), &[]);
        assert_eq!(without_peers, ResyncDecision::Empty, "there is no other region");
    }

    #[test]
    fn prefers_nearest_source_unless_far_behind() {
        let a = region("a");
        let b = region("b");
        let near = limits::RESYNC_SOURCE_LAG_CHANGES_MAX;
        let decide = |reported: &[_]| super::decide_initial_resync(region("own"), reported);
        assert_eq!(
            decide(&[(a, report(5)), (b, report(near))]),
            ResyncDecision::From(a)
        );
        assert_eq!(
            decide(&[(a, report(5)), (b, report(near * 2))]),
            ResyncDecision::From(b)
        );
        // The nearest region is also skipped if it is missing writes that this region acknowledged.
        let reported = [(a, report(5)), (b, report(6))];
        assert_eq!(
            super::decide_initial_resync(region("x"), &reported),
            ResyncDecision::From(b)
        );
    }

    #[test]
    fn source_must_cover_truncated_changes() {
        let a = region("a");
        let b = region("b");
        let reported = [(a, report(5)), (b, report(7))];
        assert_eq!(catch_up_source(&reported, &vector(5)), Some(a));
        assert_eq!(catch_up_source(&reported, &vector(6)), Some(b));
        assert_eq!(catch_up_source(&reported, &vector(8)), None);
    }

    #[test]
    fn progress_reports_volume_rate_and_time_remaining() {
        let mut progress = ResyncProgress::default();
        let at = Tick::from_millis;
        progress.update(64, 64, true, at(1000));
        progress.waiting_for = vec![region("eu"), region("us")];
        assert!(
            progress
                .describe(at(2000))
                .unwrap()
                .contains("waiting for eu and us")
        );
        progress.waiting_for.clear();
        progress.source = Some(region("eu"));
        (0..16).for_each(|_| progress.record_completed(6_250));
        progress.bytes = 50 << 20;
        assert_eq!(
            progress.describe(at(3000)).unwrap(),
            "48 of 64 partitions need a resync from other regions; resyncing from eu: 100000 \
             rows and 50 MiB so far, 50000 rows/s, about 6 s left"
        );
        progress.update(0, 64, false, at(9000));
        assert_eq!(progress.describe(at(9000)), None);
        assert_eq!(progress.rows, 100_000, "the total is retained for metrics");
    }
}
