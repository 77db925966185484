//! Tracks how up to date a partition is relative to each other region. Session tokens wait on the
//! timestamp through which all of that region's changes have been applied. Bounded-staleness reads
//! wait on the local time as of which the partition is known to be up to date.
//!
//! Each heartbeat carries the sender's version vector, its closed timestamp, and the last local
//! tick that it received from this node. A report stays pending until its version vector has been
//! applied locally. Remote clocks are never compared with the local clock.

use std::collections::{BTreeMap, VecDeque};

use crate::model::causality::vector::{Dot, VersionVector};
use crate::model::ids::RegionId;
use crate::model::time::{Hlc, Tick};

/// Progress of a partition as reported in one heartbeat by its leader in another region.
///
/// Each report is valid on its own, regardless of which node sent it. A leader reads the version
/// vector after the closed timestamp, so the version vector covers every commit up to that
/// timestamp. This also holds for a deposed leader, because its successors issue greater timestamps
/// (decision 0018).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoverageReport {
    /// Version vector of the changes that originated in the sending region and had been applied
    /// there.
    pub vector: VersionVector,
    /// Closed timestamp: the region's later commits have greater timestamps. `None` if a commit was
    /// being written to disk.
    pub through: Option<Hlc>,
    /// A reading of this node's monotonic clock, echoed back by the sender. The report was created
    /// after this time. `None` until the sender has received a reading.
    pub after: Option<Tick>,
}

impl CoverageReport {
    /// Returns whether this report comes from a new incarnation of the region that is missing
    /// changes listed in `earlier`. Such changes were lost in a rollback and may never arrive.
    fn abandons(&self, earlier: &Self) -> bool {
        let is_new = |dot: Dot| earlier.vector.get(&dot.replica) == 0;
        !self.vector.covers_all(&earlier.vector) && self.vector.iter().any(is_new)
    }
}

/// Maximum number of progress reports per peer that wait for their changes to be applied. The
/// oldest report is kept along with the newest, because a busy partition might never catch up with
/// the newest.
const PENDING_REPORTS_MAX: usize = 2;

#[derive(Debug, Clone, Default)]
struct Peer {
    through: Hlc,
    after: Option<Tick>,
    idle_after: Option<Tick>,
    pending: VecDeque<CoverageReport>,
}

impl Peer {
    fn apply(&mut self, report: &CoverageReport) {
        self.through = self.through.max(report.through.unwrap_or_default());
        self.after = self.after.max(report.after);
        self.idle_after = self.idle_after.max(report.through.and(report.after));
    }

    fn advance(&mut self, applied: &VersionVector) {
        while self
            .pending
            .front()
            .is_some_and(|report| applied.covers_all(&report.vector))
        {
            if let Some(report) = self.pending.pop_front() {
                self.apply(&report);
            }
        }
    }
}

/// A partition's replication progress relative to every other region.
#[derive(Debug, Clone, Default)]
pub struct Coverage {
    peers: BTreeMap<RegionId, Peer>,
    revision: u64,
}

impl Coverage {
    /// Records a report from `region`. `applied` is the partition's local version vector.
    pub fn on_report(&mut self, region: RegionId, report: CoverageReport, applied: &VersionVector) {
        self.revision += 1;
        let peer = self.peers.entry(region).or_default();
        peer.advance(applied);
        peer.pending.retain(|earlier| !report.abandons(earlier));
        // Apply a covered report immediately instead of queuing it. A lagging node's report is
        // valid, but must not evict a more advanced report from the queue.
        if applied.covers_all(&report.vector) {
            peer.apply(&report);
            return;
        }
        if peer.pending.len() == PENDING_REPORTS_MAX {
            peer.pending.pop_back();
        }
        peer.pending.push_back(report);
    }

    /// Processes the pending progress reports whose changes are all included in the version vector
    /// `applied`.
    pub fn advance(&mut self, applied: &VersionVector) {
        for peer in self.peers.values_mut() {
            let before = peer.after;
            peer.advance(applied);
            if peer.after != before {
                self.revision += 1;
            }
        }
    }

    /// Returns a number that changes whenever [`Self::as_of`] changes for any region.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the highest closed timestamp of `region` through which all its changes have been
    /// applied.
    #[must_use]
    pub fn through(&self, region: RegionId) -> Hlc {
        self.peers
            .get(&region)
            .map(|peer| peer.through)
            .unwrap_or_default()
    }

    /// Returns a local time such that `region` assigned the timestamps of all its unapplied and
    /// future commits after that time.
    #[must_use]
    pub fn idle_as_of(&self, region: RegionId) -> Option<Tick> {
        self.peers.get(&region).and_then(|peer| peer.idle_after)
    }

    /// Returns the local time as of which this partition is up to date with `region`. Every write
    /// that `region` had acknowledged by then has been applied here. Returns `None` if no such time
    /// has been established since startup.
    #[must_use]
    pub fn as_of(&self, region: RegionId) -> Option<Tick> {
        self.peers.get(&region).and_then(|peer| peer.after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::vector::Dot;
    use crate::model::ids::{Incarnation, ReplicaId};

    fn us() -> RegionId {
        "us".parse().unwrap()
    }

    fn vector(seq: u64) -> VersionVector {
        let replica = ReplicaId {
            region: us(),
            incarnation: Incarnation(1),
        };
        VersionVector::from_iter([Dot { replica, seq }])
    }

    fn report(seq: u64, through: u64, after: u64) -> CoverageReport {
        CoverageReport {
            vector: vector(seq),
            through: Some(Hlc(through)),
            after: Some(Tick::from_micros(after)),
        }
    }

    #[test]
    fn closed_timestamp_takes_effect_once_its_vector_is_applied() {
        let mut coverage = Coverage::default();
        coverage.on_report(us(), report(5, 100, 1000), &vector(4));
        assert_eq!((coverage.through(us()), coverage.as_of(us())), (Hlc::ZERO, None));
        coverage.advance(&vector(5));
        assert_eq!(coverage.through(us()), Hlc(100));
        assert_eq!(coverage.as_of(us()), Some(Tick::from_micros(1000)));
    }

    #[test]
    fn constantly_lagging_partition_makes_progress() {
        let mut coverage = Coverage::default();
        for seq in 1..100 {
            coverage.on_report(us(), report(seq, seq * 10, seq), &vector(seq - 1));
        }
        assert!(coverage.through(us()) >= Hlc(970), "{:?}", coverage.through(us()));
    }

    #[test]
    fn stale_report_does_not_evict_pending_report() {
        let mut coverage = Coverage::default();
        coverage.on_report(us(), report(5, 100, 1000), &vector(4));
        coverage.on_report(us(), report(9, 200, 2000), &vector(4));
        // A deposed leader sends a stale report in between.
        coverage.on_report(us(), report(3, 50, 2100), &vector(4));
        assert_eq!(coverage.through(us()), Hlc(50));
        coverage.advance(&vector(9));
        assert_eq!(coverage.through(us()), Hlc(200));
    }

    #[test]
    fn report_from_busy_partition_does_not_regress_coverage() {
        let mut coverage = Coverage::default();
        coverage.on_report(us(), report(5, 100, 1000), &vector(5));
        let busy = CoverageReport {
            through: None,
            ..report(5, 0, 900)
        };
        coverage.on_report(us(), busy, &vector(5));
        assert_eq!(coverage.through(us()), Hlc(100));
        assert_eq!(coverage.as_of(us()), Some(Tick::from_micros(1000)));
    }
}
