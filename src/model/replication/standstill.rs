//! Detects changes from a peer that appear to be lost in transit and must be fetched. A link that
//! merely has a backlog eventually delivers the changes of every partition, and fetching them as
//! well would only add to the backlog.

use std::collections::BTreeMap;

use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};

/// Counts of the changes that originated at a peer, across all partitions that this node leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    /// Changes applied locally.
    pub applied: u64,
    /// Changes advertised by the peer but not yet applied.
    pub missing: u64,
}

impl Totals {
    /// Adds one partition, given the version vector advertised by `peer` and the locally applied
    /// vector.
    pub fn add(&mut self, peer: RegionId, told: &VersionVector, applied: &VersionVector) {
        for dot in told.iter().filter(|dot| dot.replica.region == peer) {
            let here = applied.get(&dot.replica);
            self.applied = self.applied.saturating_add(here);
            self.missing = self.missing.saturating_add(dot.seq.saturating_sub(here));
        }
    }
}

/// A partition that is missing changes from the peer and is making no progress.
#[derive(Debug)]
struct Standstill {
    since: Tick,
    /// The peer's changes that were applied when the stall started.
    seen: VersionVector,
    /// Total applied count at which the backlog ahead of the missing changes has drained.
    passed_at: u64,
}

/// Distinguishes partitions whose changes were lost from partitions waiting behind a backlog.
#[derive(Debug, Default)]
pub struct StandstillWatch {
    partitions: BTreeMap<PartitionId, Standstill>,
    totals: Totals,
    /// Time at which any partition last received changes from the peer.
    moved_at: Tick,
}

impl StandstillWatch {
    /// Updates the totals. Call this before checking each partition with
    /// [`StandstillWatch::is_stuck`].
    pub fn look(&mut self, totals: Totals, now: Tick) {
        if totals.applied < self.totals.applied {
            // This node leads fewer partitions than before, so the earlier counts are no longer
            // comparable.
            self.partitions.clear();
        }
        if totals.applied != self.totals.applied {
            self.moved_at = now;
        }
        self.totals = totals;
    }

    /// Resets a partition that is missing no changes or that this node does not lead.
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
        let own = missing
            .iter()
            .map(|dot| dot.seq.saturating_sub(seen.get(&dot.replica)));
        let queue = own.fold(self.totals.missing, u64::saturating_sub);
        let begin = || Standstill {
            since: now,
            seen: seen.clone(),
            passed_at: self.totals.applied.saturating_add(queue),
        };
        let standstill = self.partitions.entry(partition).or_insert_with(begin);
        if standstill.seen != seen {
            *standstill = begin();
        }
        let has_lasted = |since, time| now.millis_since(since) >= time;
        let has_queue = self.totals.applied < standstill.passed_at
            && !has_lasted(self.moved_at, limits::STUCK_AFTER_MS)
            // Cap the wait: the backlog may be lost too, while other changes trickle in.
            && !has_lasted(standstill.since, limits::STUCK_AFTER_MS_MAX);
        has_lasted(standstill.since, limits::STUCK_AFTER_MS) && !has_queue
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
        let mut watch = StandstillWatch::default();
        (0..60).find(|turn| {
            let now = Tick::from_micros(SECOND * 100 + turn * SECOND / 2);
            let applied = turn * rate;
            let missing = missing.saturating_sub(applied).max(5);
            watch.look(Totals { applied, missing }, now);
            watch.is_stuck(P, &[dot(5)], &VersionVector::new(), now)
        })
    }

    #[test]
    fn what_is_alone_and_does_not_come_is_stuck_after_a_while() {
        assert_eq!(stuck_at(5, 0), Some(4));
    }

    #[test]
    fn whoever_has_a_queue_before_it_waits_until_that_has_come() {
        assert_eq!(stuck_at(1000, 100), Some(10));
        assert_eq!(
            stuck_at(10, 100),
            Some(4),
            "later changes overtook the missing changes"
        );
        assert_eq!(stuck_at(1000, 0), Some(4), "the backlog is not draining");
    }

    #[test]
    fn a_queue_that_hardly_moves_is_not_waited_for_as_a_whole() {
        assert_eq!(stuck_at(1_000_000, 1), Some(limits::STUCK_AFTER_MS_MAX / 500));
    }

    #[test]
    fn what_is_lost_does_not_wait_for_itself_while_a_little_comes_elsewhere() {
        let mut watch = StandstillWatch::default();
        let found = (0..60).find(|turn| {
            let now = Tick::from_micros(turn * SECOND / 2);
            let totals = Totals {
                applied: *turn,
                missing: 100_000,
            };
            watch.look(totals, now);
            watch.is_stuck(P, &[dot(100_000)], &VersionVector::new(), now)
        });
        assert_eq!(found, Some(4));
    }

    #[test]
    fn what_comes_in_is_not_stuck() {
        let mut watch = StandstillWatch::default();
        for turn in 0..20 {
            let now = Tick::from_micros(turn * SECOND);
            let totals = Totals {
                applied: turn,
                missing: 1,
            };
            watch.look(totals, now);
            assert!(!watch.is_stuck(P, &[dot(turn + 1)], &vector(turn), now));
        }
    }

    #[test]
    fn whoever_leads_less_begins_anew() {
        let mut watch = StandstillWatch::default();
        let mut look = |second: u64, applied| {
            let now = Tick::from_micros(second * SECOND);
            watch.look(Totals { applied, missing: 10 }, now);
            watch.is_stuck(P, &[dot(5)], &VersionVector::new(), now)
        };
        assert!(!look(10, 1000));
        assert!(!look(13, 100));
        assert!(!look(14, 200));
        assert!(look(15, 300));
    }

    #[test]
    fn totals_count_what_the_peer_has_made_itself() {
        let mut totals = Totals::default();
        totals.add("eu".parse().unwrap(), &vector(7), &vector(3));
        totals.add("us".parse().unwrap(), &vector(7), &vector(3));
        assert_eq!(
            totals,
            Totals {
                applied: 3,
                missing: 4
            }
        );
    }
}
