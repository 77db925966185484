//! Decides when to ship changes to a peer. A batch has the same overhead on both sides whether it
//! holds one change or a hundred, but waiting for more changes adds latency.

use std::time::Duration;

use crate::model::tick::Tick;

/// When to ship the pending changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Ship all pending changes immediately.
    Now,
    /// Ship one lane after this delay. Shipping all lanes at once would take the same number of
    /// batches, but would cause a burst of work on both sides that delays local requests.
    Turn(Duration),
}

/// Paces the batches sent to one peer.
#[derive(Debug)]
pub struct Pace {
    delay: Duration,
    turn: Duration,
    batch_changes: u64,
    shipped_at: Option<Tick>,
}

impl Pace {
    /// Creates a pacer that delays a change by up to `delay`, unless `batch_changes` changes are
    /// pending. Each of the `lanes` ships once per `delay`.
    #[must_use]
    pub fn new(delay: Duration, lanes: u16, batch_changes: usize) -> Self {
        Self {
            delay,
            turn: delay / u32::from(lanes.max(1)),
            batch_changes: batch_changes as u64,
            shipped_at: None,
        }
    }

    /// Records that a batch was shipped.
    pub fn note_shipped(&mut self, now: Tick) {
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
    pub fn due(&self, waiting: u64, is_idle: bool, now: Tick) -> Due {
        let has_rested = |time| self.shipped_at.is_none_or(|at| at.plus(time) <= now);
        // Idleness alone is a poor signal. A high-latency link is rarely idle, so an isolated
        // change would wait needlessly. A low-latency link is nearly always idle, so every change
        // would ship alone.
        let is_rare = has_rested(self.delay) || (is_idle && has_rested(self.turn));
        if is_rare || self.is_full(waiting) {
            Due::Now
        } else {
            Due::Turn(self.turn)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TURN: Due = Due::Turn(Duration::from_micros(2500));

    fn due(waiting: u64, is_idle: bool, micros_since: u64) -> Due {
        let mut pace = Pace::new(Duration::from_millis(10), 4, 100);
        pace.note_shipped(Tick::from_micros(7));
        pace.due(waiting, is_idle, Tick::from_micros(7 + micros_since))
    }

    #[test]
    fn the_first_change_goes_at_once() {
        let pace = Pace::new(Duration::from_millis(10), 4, 100);
        assert_eq!(pace.due(1, true, Tick::default()), Due::Now);
    }

    #[test]
    fn a_change_close_to_another_waits_for_more() {
        assert_eq!(due(1, false, 9999), TURN);
        assert_eq!(due(1, false, 10_000), Due::Now);
    }

    #[test]
    fn what_is_acknowledged_at_once_does_not_make_each_change_go_alone() {
        assert_eq!(due(1, true, 2499), TURN);
        assert_eq!(due(1, true, 2500), Due::Now);
    }

    #[test]
    fn a_full_batch_waits_for_nothing() {
        assert_eq!(due(99, false, 0), TURN);
        assert_eq!(due(100, false, 0), Due::Now);
    }
}
