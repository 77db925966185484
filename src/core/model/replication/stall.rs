//! Detects changes from a peer that appear to be lost in transit and must be fetched. A link that
//! merely has a backlog eventually delivers the changes of every partition, and fetching them as
//! well would only add to the backlog.

use std::collections::BTreeMap;

use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::time::Tick;

/// Counts of the changes that originated at a peer, across all partitions that this node leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerChangeTotals {
    /// Changes applied locally.
    pub applied: u64,
    /// Changes advertised by the peer but not yet applied.
    pub missing: u64,
}

impl PeerChangeTotals {
    /// Adds one partition's applied and missing changes to the totals. The counts come from
    /// comparing the version vector advertised by `peer` with the locally applied version vector.
    pub fn add(&mut self, peer: RegionId, advertised: &VersionVector, applied: &VersionVector) {
        for dot in advertised.iter().filter(|dot| dot.replica.region == peer) {
            let applied_seq = applied.get(&dot.replica);
            self.applied = self.applied.saturating_add(applied_seq);
            self.missing = self.missing.saturating_add(dot.seq.saturating_sub(applied_seq));
        }
    }
}

/// A partition that is missing changes from the peer and is making no progress.
#[derive(Debug)]
struct Stall {
    since: Tick,
    /// The peer's changes that were applied when the stall started.
    seen: VersionVector,
    /// The value that `PeerChangeTotals::applied` will reach once the backlog queued ahead of this
    /// partition's missing changes has been applied.
    drained_at_count: u64,
}

/// Distinguishes partitions whose changes were lost from partitions waiting behind a backlog.
#[derive(Debug, Default)]
pub struct StallDetector {
    partitions: BTreeMap<PartitionId, Stall>,
    totals: PeerChangeTotals,
    /// Time at which any partition last received changes from the peer.
    last_progress_at: Tick,
}

impl StallDetector {
    /// Records the latest counts of applied and missing changes from the peer. Call this before
    /// checking each partition with [`StallDetector::is_stuck`].
    pub fn update(&mut self, totals: PeerChangeTotals, now: Tick) {
        if totals.applied < self.totals.applied {
            // This node leads fewer partitions than before, so the earlier counts are no longer
            // comparable.
            self.partitions.clear();
        }
        if totals.applied != self.totals.applied {
            self.last_progress_at = now;
        }
        self.totals = totals;
    }

    /// Clears the recorded stall of a partition. Call this when no changes are missing, or when
    /// this node does not lead the partition.
    pub fn clear(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
    }

    /// Returns whether the peer's `missing` changes must be fetched: the partition has made no
    /// progress for a while, and no backlog explains the delay.
    #[must_use]
    pub fn is_stuck(
        &mut self,
        partition: PartitionId,
        missing: &[Dot],
        applied: &VersionVector,
        now: Tick,
    ) -> bool {
        if missing.is_empty() {
            self.clear(partition);
            return false;
        }
        let seen: VersionVector = missing
            .iter()
            .map(|dot| Dot {
                replica: dot.replica,
                seq: applied.get(&dot.replica),
            })
            .collect();
        // The backlog excludes this partition's missing changes.
        let partition_missing = missing
            .iter()
            .map(|dot| dot.seq.saturating_sub(seen.get(&dot.replica)));
        let backlog = partition_missing.fold(self.totals.missing, u64::saturating_sub);
        let new_stall = || Stall {
            since: now,
            seen: seen.clone(),
            drained_at_count: self.totals.applied.saturating_add(backlog),
        };
        let stall = self.partitions.entry(partition).or_insert_with(new_stall);
        if stall.seen != seen {
            *stall = new_stall();
        }
        let has_elapsed = |since, time| now.millis_since(since) >= time;
        let has_backlog = self.totals.applied < stall.drained_at_count
            && !has_elapsed(self.last_progress_at, limits::STUCK_AFTER_MS)
            // Cap the wait: the backlog may be lost too, while other changes trickle in.
            && !has_elapsed(stall.since, limits::STUCK_AFTER_MS_MAX);
        has_elapsed(stall.since, limits::STUCK_AFTER_MS) && !has_backlog
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Incarnation, ReplicaId};

    const P: PartitionId = PartitionId(1);
    const SECOND: u64 = 1_000_000;

    fn dot(seq: u64) -> Dot {
        let replica = ReplicaId {
            region: "eu".parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        Dot { replica, seq }
    }

    fn vector(seq: u64) -> VersionVector {
        [dot(seq)].into_iter().collect()
    }

    /// Returns the number of 500 ms polls until a partition missing changes 1 to 5 is stuck.
    /// `missing` is the total across all partitions, and other partitions apply `rate` changes per
    /// poll.
    fn stuck_at(missing: u64, rate: u64) -> Option<u64> {
        let mut detector = StallDetector::default();
        (0..60).find(|step| {
            let now = Tick::from_micros(SECOND * 100 + step * SECOND / 2);
            let applied = step * rate;
            let missing = missing.saturating_sub(applied).max(5);
            detector.update(PeerChangeTotals { applied, missing }, now);
            detector.is_stuck(P, &[dot(5)], &VersionVector::new(), now)
        })
    }

    #[test]
    fn stuck_after_timeout_without_backlog() {
        assert_eq!(stuck_at(5, 0), Some(4));
    }

    #[test]
    fn waits_for_backlog_to_drain() {
        assert_eq!(stuck_at(1000, 100), Some(10));
        assert_eq!(
            stuck_at(10, 100),
            Some(4),
            "later changes overtook the missing changes"
        );
        assert_eq!(stuck_at(1000, 0), Some(4), "the backlog is not draining");
    }

    #[test]
    fn wait_for_slow_backlog_is_capped() {
        assert_eq!(stuck_at(1_000_000, 1), Some(limits::STUCK_AFTER_MS_MAX / 500));
    }

    #[test]
    fn backlog_excludes_stalled_partition() {
        let mut detector = StallDetector::default();
        let found = (0..60).find(|step| {
            let now = Tick::from_micros(step * SECOND / 2);
            let totals = PeerChangeTotals {
                applied: *step,
                missing: 100_000,
            };
            detector.update(totals, now);
            detector.is_stuck(P, &[dot(100_000)], &VersionVector::new(), now)
        });
        assert_eq!(found, Some(4));
    }

    #[test]
    fn progressing_partition_is_not_stuck() {
        let mut detector = StallDetector::default();
        for step in 0..20 {
            let now = Tick::from_micros(step * SECOND);
            let totals = PeerChangeTotals {
                applied: step,
                missing: 1,
            };
            detector.update(totals, now);
            assert!(!detector.is_stuck(P, &[dot(step + 1)], &vector(step), now));
        }
    }

    #[test]
    fn losing_leadership_resets_detection() {
        let mut detector = StallDetector::default();
        let mut poll = |second: u64, applied| {
            let now = Tick::from_micros(second * SECOND);
            detector.update(PeerChangeTotals { applied, missing: 10 }, now);
            detector.is_stuck(P, &[dot(5)], &VersionVector::new(), now)
        };
        assert!(!poll(10, 1000));
        assert!(!poll(13, 100));
        assert!(!poll(14, 200));
        assert!(poll(15, 300));
    }

    #[test]
    fn totals_count_only_changes_originating_at_peer() {
        let mut totals = PeerChangeTotals::default();
        totals.add("eu".parse().unwrap(), &vector(7), &vector(3));
        totals.add("us".parse().unwrap(), &vector(7), &vector(3));
        assert_eq!(
            totals,
            PeerChangeTotals {
                applied: 3,
                missing: 4
            }
        );
    }
}
