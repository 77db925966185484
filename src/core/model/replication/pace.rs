//! Decides when to ship changes to a peer. A batch has the same overhead on both sides whether it
//! holds one change or a hundred, but waiting for more changes adds latency.

use std::time::Duration;

use crate::model::time::Tick;

/// When to ship the pending changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShipTiming {
    /// Ship all pending changes immediately.
    Now,
    /// Ship the pending changes of one replication lane after this delay. Shipping all lanes at
    /// once would take the same number of batches, but would cause a burst of work on both nodes
    /// that delays local requests.
    NextLaneAfter(Duration),
}

/// Paces the batches sent to one peer.
#[derive(Debug)]
pub struct BatchPacer {
    delay: Duration,
    lane_interval: Duration,
    batch_changes: u64,
    shipped_at: Option<Tick>,
}

impl BatchPacer {
    /// Creates a pacer that delays a change by up to `delay`, unless `batch_changes` changes are
    /// pending. Each of the `lanes` ships once per `delay`.
    #[must_use]
    pub fn new(delay: Duration, lanes: u16, batch_changes: usize) -> Self {
        Self {
            delay,
            lane_interval: delay / u32::from(lanes.max(1)),
            batch_changes: batch_changes as u64,
            shipped_at: None,
        }
    }

    /// Records that a batch was shipped.
    pub fn record_shipped(&mut self, now: Tick) {
        self.shipped_at = Some(now);
    }

    /// Returns whether `waiting` changes fill a batch. Full batches ship immediately.
    #[must_use]
    pub fn is_full(&self, waiting: u64) -> bool {
        waiting >= self.batch_changes
    }

    /// Decides when to ship `waiting` pending changes. `is_idle` means that the peer has
    /// acknowledged everything.
    #[must_use]
    pub fn due(&self, waiting: u64, is_idle: bool, now: Tick) -> ShipTiming {
        let has_elapsed = |time| self.shipped_at.is_none_or(|at| at.plus(time) <= now);
        // Idleness alone is a poor signal. A high-latency link is rarely idle, so an isolated
        // change would wait needlessly. A low-latency link is nearly always idle, so every change
        // would ship alone.
        let is_low_traffic = has_elapsed(self.delay) || (is_idle && has_elapsed(self.lane_interval));
        if is_low_traffic || self.is_full(waiting) {
            ShipTiming::Now
        } else {
            ShipTiming::NextLaneAfter(self.lane_interval)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEXT_LANE: ShipTiming = ShipTiming::NextLaneAfter(Duration::from_micros(2500));

    fn due(waiting: u64, is_idle: bool, micros_since: u64) -> ShipTiming {
        let mut pace = BatchPacer::new(Duration::from_millis(10), 4, 100);
        pace.record_shipped(Tick::from_micros(7));
        pace.due(waiting, is_idle, Tick::from_micros(7 + micros_since))
    }

    #[test]
    fn first_change_ships_immediately() {
        let pace = BatchPacer::new(Duration::from_millis(10), 4, 100);
        assert_eq!(pace.due(1, true, Tick::default()), ShipTiming::Now);
    }

    #[test]
    fn closely_spaced_changes_are_batched() {
        assert_eq!(due(1, false, 9999), NEXT_LANE);
        assert_eq!(due(1, false, 10_000), ShipTiming::Now);
    }

    #[test]
    fn fast_acks_do_not_defeat_batching() {
        assert_eq!(due(1, true, 2499), NEXT_LANE);
        assert_eq!(due(1, true, 2500), ShipTiming::Now);
    }

    #[test]
    fn full_batch_ships_immediately() {
        assert_eq!(due(99, false, 0), NEXT_LANE);
        assert_eq!(due(100, false, 0), ShipTiming::Now);
    }
}
