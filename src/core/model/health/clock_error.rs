//! Estimates the cluster's time from the clocks of all nodes.
//!
//! Each clock is tracked as an offset from this process's monotonic clock, which wall clock
//! adjustments cannot affect. One-way latency is assumed to be half the round trip, so asymmetric
//! paths cause an error of half the asymmetry.

use std::collections::VecDeque;

use crate::inject_bug;
use crate::model::time::{Tick, WallTime};

/// Number of recent heartbeats from which the best sample is chosen: about 5 s at the default
/// interval.
const WINDOW: usize = 16;

/// Samples of the offset between one node's clock and this process's monotonic clock.
#[derive(Debug, Default)]
pub struct ClockOffsets {
    /// Offset samples, newest last.
    offsets_ms: VecDeque<i64>,
}

impl ClockOffsets {
    /// Records a heartbeat that was sent at `sent_at` and received at `now`.
    pub fn on_heartbeat(&mut self, sent_at: WallTime, now: Tick, round_trip_ms: u64) {
        let one_way_ms = i64::try_from(round_trip_ms / 2).unwrap_or(i64::MAX);
        if self.offsets_ms.len() == WINDOW {
            self.offsets_ms.pop_front();
        }
        self.offsets_ms
            .push_back(clock_offset_ms(sent_at, now).saturating_add(one_way_ms));
    }

    /// Returns how far the node's clock is ahead of the monotonic clock, or `None` if there are no
    /// samples. Delays only reduce a sample, so the largest sample is the most accurate (Cristian
    /// 1989).
    #[must_use]
    pub fn offset_ms(&self) -> Option<i64> {
        inject_bug!(
            TrustDelayedHeartbeat,
            return self.offsets_ms.iter().copied().min()
        );
        self.offsets_ms.iter().copied().max()
    }
}

/// Returns how far the wall clock reading `time` is ahead of the monotonic clock.
#[must_use]
pub fn clock_offset_ms(time: WallTime, now: Tick) -> i64 {
    let millis = |micros: u64| i64::try_from(micros / 1000).unwrap_or(i64::MAX);
    millis(time.as_micros()) - millis(now.as_micros())
}

/// Returns the median clock offset, which is correct if most clocks are, or `None` for empty input.
///
/// For an even count, returns the upper median. Either middle clock could be wrong, but clocks are
/// more often behind than ahead, for example after a suspend or without a battery.
#[must_use]
pub fn median_ms(offsets_ms: impl IntoIterator<Item = i64>) -> Option<i64> {
    let mut offsets: Vec<i64> = offsets_ms.into_iter().collect();
    offsets.sort_unstable();
    offsets.get(offsets.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_minority_of_wrong_clocks() {
        assert_eq!(median_ms([]), None);
        assert_eq!(median_ms([-7]), Some(-7));
        assert_eq!(median_ms([0, 900, 3]), Some(3));
        assert_eq!(median_ms([0, 900, 890]), Some(890), "the other two clocks agree");
        assert_eq!(median_ms([0, i64::MIN, i64::MAX]), Some(0));
    }

    #[test]
    fn even_count_uses_upper_median() {
        assert_eq!(median_ms([0, -7]), Some(0));
        assert_eq!(median_ms([0, 900]), Some(900));
        assert_eq!(median_ms([900, 800, 3, 0]), Some(800));
    }

    #[test]
    fn delayed_heartbeat_is_ignored() {
        let at = |ms: u64| WallTime::from_micros(ms * 1000);
        let mut offsets = ClockOffsets::default();
        assert_eq!(offsets.offset_ms(), None);
        offsets.on_heartbeat(at(1000), Tick::from_millis(540), 80);
        offsets.on_heartbeat(at(1200), Tick::from_millis(5500), 80);
        assert_eq!(offsets.offset_ms(), Some(500));
    }
}
