//! Estimates when a lagging region will catch up with a peer, based on its recent rate of progress.

use std::collections::VecDeque;

use crate::model::time::Tick;

/// Time window over which the catch-up rate is measured. With a shorter window, the rate would
/// fluctuate with every batch. With a longer window, stalls would take longer to show.
const WINDOW_MS: u64 = 5_000;
/// Minimum time between the oldest and the newest backlog sample before a catch-up rate is
/// estimated.
const SPAN_MS_MIN: u64 = 500;
/// Maximum number of retained samples. Fits one window at four samples per second, plus on-demand
/// samples.
const SAMPLES_MAX: usize = 64;

/// Recent samples of the replication backlog from one peer.
#[derive(Debug, Default)]
pub struct CatchUpRate {
    samples: VecDeque<(Tick, u64)>,
}

impl CatchUpRate {
    /// Records the current backlog.
    pub fn observe(&mut self, now: Tick, behind_changes: u64) {
        // Restart the measurement when a new backlog appears, for example after an outage.
        if self.samples.back().is_none_or(|(_, behind)| *behind == 0) {
            self.samples.clear();
        }
        // `>`: a sample exactly as old as the window is retained.
        while self
            .samples
            .front()
            .is_some_and(|(at, _)| now.millis_since(*at) > WINDOW_MS)
            || self.samples.len() >= SAMPLES_MAX
        {
            self.samples.pop_front();
        }
        self.samples.push_back((now, behind_changes));
    }

    /// Estimates the time until the backlog is cleared, allowing for the new changes that the peer
    /// keeps adding. Returns `None` if there is no backlog, the backlog is not shrinking, or the
    /// samples span too little time.
    #[must_use]
    pub fn remaining_ms(&self, behind_changes: u64) -> Option<u64> {
        let (first_at, first) = self.samples.front()?;
        let (last_at, last) = self.samples.back()?;
        let span_ms = last_at.millis_since(*first_at);
        let applied = first.checked_sub(*last).filter(|applied| *applied > 0)?;
        if behind_changes == 0 || span_ms < SPAN_MS_MIN {
            return None;
        }
        let remaining = u128::from(behind_changes) * u128::from(span_ms) / u128::from(applied);
        u64::try_from(remaining).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    #[test]
    fn estimate_is_backlog_divided_by_rate() {
        let mut rate = CatchUpRate::default();
        rate.observe(at(0), 0);
        for second in 0..=4 {
            rate.observe(at(1000 + second * 1000), 10_000 - second * 500);
        }
        assert_eq!(rate.remaining_ms(8_000), Some(16_000));
        assert_eq!(rate.remaining_ms(0), None);
    }

    #[test]
    fn no_estimate_without_progress() {
        let mut rate = CatchUpRate::default();
        assert_eq!(rate.remaining_ms(7), None);
        for second in 0..10 {
            rate.observe(at(second * 1000), 100 + second);
        }
        assert_eq!(rate.remaining_ms(109), None);
    }

    #[test]
    fn old_samples_expire() {
        let mut rate = CatchUpRate::default();
        rate.observe(at(0), 1000);
        rate.observe(at(1000), 500);
        assert!(rate.remaining_ms(500).is_some());
        for second in 2..10 {
            rate.observe(at(second * 1000), 500);
        }
        assert_eq!(rate.remaining_ms(500), None);
    }
}
