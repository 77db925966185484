//! Which changes of a peer have got lost on their way, as far as it can be told here: they are fetched then. A link with a long
//! queue brings them all, each partition in its turn, and to fetch them too would only make the queue longer.

use std::collections::BTreeMap;

use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};

/// A peer's own changes in all partitions that this node leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Totals {
    /// Changes that are applied here.
    pub applied: u64,
    /// Changes that the peer has told of and that are not.
    pub missing: u64,
}

impl Totals {
    /// Adds a partition: what `peer` has told of it, and what is applied here.
    pub fn add(&mut self, peer: RegionId, told: &VersionVector, applied: &VersionVector) {
        for dot in told.iter().filter(|dot| dot.replica.region == peer) {
            let here = applied.get(&dot.replica);
            self.applied = self.applied.saturating_add(here);
            self.missing = self.missing.saturating_add(dot.seq.saturating_sub(here));
        }
    }
}

/// A partition in which changes of the peer are missing and none comes in.
#[derive(Debug)]
struct Standstill {
    since: Tick,
    /// What was applied of the peer's own then.
    seen: VersionVector,
    /// When so many changes are applied in all partitions, whatever was on its way before those that are missing has come.
    passed_at: u64,
}

/// Tells partitions whose changes have got lost from those that wait for their turn.
#[derive(Debug, Default)]
pub struct StandstillWatch {
    partitions: BTreeMap<PartitionId, Standstill>,
    totals: Totals,
    /// When changes of the peer came in last, in any partition.
    moved_at: Tick,
}

impl StandstillWatch {
    /// Looks at all partitions together; then [`StandstillWatch::is_stuck`] does at each.
    pub fn look(&mut self, totals: Totals, now: Tick) {
        if totals.applied < self.totals.applied {
            // This node leads fewer partitions than before: what was counted then says nothing any more.
            self.partitions.clear();
        }
        if totals.applied != self.totals.applied {
            self.moved_at = now;
        }
        self.totals = totals;
    }

    /// Nothing is missing, or this node does not lead the partition.
    pub fn clear(&mut self, partition: PartitionId) {
        self.partitions.remove(&partition);
    }

    /// Whether what is missing of the peer's own changes does not come by itself any more: for a while none of them has come in,
    /// and there was nothing left for which it could wait.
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
        // It waits for the others, not for itself.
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
        // `>=`: at exactly the limit it counts as stuck.
        let has_lasted = |since, time| now.millis_since(since) >= time;
        let has_queue = self.totals.applied < standstill.passed_at
            && !has_lasted(self.moved_at, limits::STUCK_AFTER_MS)
            // What it waits for may be lost as well, while a little comes elsewhere.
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

    /// Looks each half second while changes 1 to 5 of a partition are missing, and so many in all partitions; `rate` is
    /// applied elsewhere in between. Gives the time at which the partition is stuck, in half seconds.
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
