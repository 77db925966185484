//! Measures how far this region lags behind a peer. The lag is 0 when all changes advertised by a
//! responsive peer are applied. An idle stream must not appear to lag, and a dead stream must not
//! appear up to date.

use std::collections::BTreeMap;

use crate::model::causality::VersionVector;
use crate::model::ids::{PartitionId, RegionId, Seq};
use crate::model::time::Tick;

/// Tracks the changes that a peer has advertised and when this region last caught up with them.
#[derive(Debug)]
pub struct LagTracker {
    peer: RegionId,
    /// Changes that originated at the peer, in any incarnation, by partition.
    advertised: BTreeMap<PartitionId, VersionVector>,
    /// Arrival time of the peer's latest report.
    last_report_at: Option<Tick>,
    /// Arrival time and version vectors of a peer report whose changes are not all applied yet.
    /// Once they are applied, the lag is measured from this arrival time. This keeps the lag
    /// meaningful under continuous writes, when some changes are always missing.
    awaited: Option<(Tick, BTreeMap<PartitionId, VersionVector>)>,
    /// The time from which lag is measured. All changes that the peer had advertised by then are
    /// applied.
    caught_up_at: Tick,
    /// Whether this region has caught up at least once.
    has_caught_up: bool,
}

/// Replication lag behind a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lag {
    pub lag_ms: u64,
    /// Number of changes that the peer has advertised and this region has not applied.
    pub changes: u64,
    /// Whether this region has caught up at least once. Until then, `lag_ms` is only the age of the
    /// tracker.
    pub has_caught_up: bool,
}

impl LagTracker {
    /// Creates a lag tracker for `peer`. Until this region first catches up with the peer, lag is
    /// measured from `now`.
    #[must_use]
    pub fn new(peer: RegionId, now: Tick) -> Self {
        Self {
            peer,
            advertised: BTreeMap::new(),
            last_report_at: None,
            awaited: None,
            caught_up_at: now,
            has_caught_up: false,
        }
    }

    /// Records the version vectors reported by the peer. Changes that originated in other regions
    /// are ignored, because this link does not ship them.
    pub fn on_report<'a>(
        &mut self,
        now: Tick,
        vectors: impl Iterator<Item = (PartitionId, &'a VersionVector)>,
    ) {
        for (partition, vector) in vectors {
            let peer_changes: VersionVector = vector
                .iter()
                .filter(|dot| dot.replica.region == self.peer)
                .collect();
            self.advertised.entry(partition).or_default().merge(&peer_changes);
        }
        self.last_report_at = Some(now);
    }

    /// Stops waiting for changes that the peer advertised but lost in a rollback before shipping
    /// them. `leader` is the current version vector of the partition's leader in the peer region.
    pub fn truncate(&mut self, partition: PartitionId, leader: &VersionVector) {
        let awaited = self.awaited.as_mut().map(|(_, vectors)| vectors);
        for vectors in std::iter::once(&mut self.advertised).chain(awaited) {
            if let Some(vector) = vectors.get_mut(&partition) {
                vector.intersect(leader);
            }
        }
    }

    /// Returns the lag at `now`. `missing` counts the changes in a version vector that are not
    /// applied locally. A peer that has not reported for more than `stale_after_ms` may have
    /// unadvertised changes, so the lag grows.
    pub fn measure(
        &mut self,
        now: Tick,
        stale_after_ms: u64,
        missing: impl Fn(PartitionId, &VersionVector) -> u64,
    ) -> Lag {
        let count = |reported: &BTreeMap<PartitionId, VersionVector>| {
            reported
                .iter()
                .map(|(partition, vector)| missing(*partition, vector))
                .fold(0, Seq::saturating_add)
        };
        let changes = count(&self.advertised);
        // A report that is exactly `stale_after_ms` old is still fresh.
        let is_fresh = self
            .last_report_at
            .is_some_and(|at| now.millis_since(at) <= stale_after_ms);
        if changes == 0 {
            self.awaited = None;
            if is_fresh {
                self.record_caught_up(now);
            }
        } else {
            if let Some((at, _)) = self.awaited.take_if(|(_, reported)| count(reported) == 0) {
                self.record_caught_up(at);
            }
            if self.awaited.is_none() {
                self.awaited = self.last_report_at.map(|at| (at, self.advertised.clone()));
            }
        }
        Lag {
            lag_ms: now.millis_since(self.caught_up_at),
            changes,
            has_caught_up: self.has_caught_up,
        }
    }

    fn record_caught_up(&mut self, at: Tick) {
        self.caught_up_at = self.caught_up_at.max(at);
        self.has_caught_up = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::Dot;
    use crate::model::ids::{Incarnation, ReplicaId};

    const P: PartitionId = PartitionId(0);

    fn vector(region: &str, seq: Seq) -> VersionVector {
        let replica = ReplicaId {
            region: region.parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        [Dot { replica, seq }].into_iter().collect()
    }

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    fn measure(tracker: &mut LagTracker, now_ms: u64, applied: &VersionVector) -> Lag {
        tracker.measure(at(now_ms), 500, |_, reported| reported.changes_beyond(applied))
    }

    #[test]
    fn idle_reachable_peer_has_no_lag() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        let applied = vector("b", 7);
        for now in [1000, 1200, 90_000] {
            tracker.on_report(at(now), [(P, &applied)].into_iter());
            assert_eq!(
                measure(&mut tracker, now + 100, &applied),
                Lag {
                    lag_ms: 0,
                    changes: 0,
                    has_caught_up: true,
                }
            );
        }
    }

    #[test]
    fn lag_counts_from_last_catch_up() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        let applied = vector("b", 7);
        tracker.on_report(at(1000), [(P, &applied)].into_iter());
        measure(&mut tracker, 1000, &applied);
        tracker.on_report(at(1200), [(P, &vector("b", 9))].into_iter());
        assert_eq!(
            measure(&mut tracker, 1300, &applied),
            Lag {
                lag_ms: 300,
                changes: 2,
                has_caught_up: true,
            }
        );
        assert_eq!(
            measure(&mut tracker, 1400, &vector("b", 9)),
            Lag {
                lag_ms: 0,
                changes: 0,
                has_caught_up: true,
            }
        );
    }

    #[test]
    fn lag_is_bounded_under_continuous_writes() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        // One change per millisecond, each applied 500 ms later, so some changes are always
        // missing.
        for now in (1000..60_000).step_by(300) {
            tracker.on_report(at(now), [(P, &vector("b", now))].into_iter());
            let lag = measure(&mut tracker, now, &vector("b", now - 500));
            assert_eq!(lag.changes, 500);
            assert!(
                now < 2000 || lag.has_caught_up && lag.lag_ms < 1000,
                "{lag:?} at {now}"
            );
        }
    }

    #[test]
    fn lag_grows_while_peer_is_unresponsive() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        let applied = vector("b", 7);
        tracker.on_report(at(1000), [(P, &applied)].into_iter());
        measure(&mut tracker, 1000, &applied);
        assert_eq!(measure(&mut tracker, 9000, &applied).lag_ms, 8000);
    }

    #[test]
    fn huge_advertised_seq_does_not_overflow() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        let claim = vector("b", Seq::MAX);
        tracker.on_report(at(1000), [(P, &claim), (PartitionId(1), &claim)].into_iter());
        assert_eq!(
            measure(&mut tracker, 1000, &VersionVector::new()).changes,
            Seq::MAX
        );
    }

    #[test]
    fn ignores_changes_from_other_regions() {
        let mut tracker = LagTracker::new("b".parse().unwrap(), at(0));
        tracker.on_report(at(1000), [(P, &vector("c", 9))].into_iter());
        assert_eq!(measure(&mut tracker, 1000, &VersionVector::new()).changes, 0);
    }
}
