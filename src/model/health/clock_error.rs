//! Which time it is, by the clocks of all: each is known by its offset from this process's steady time, which no clock that
//! is set wrong or mended can move. An estimate: half of the round trip is taken for the way here, so paths that differ by
//! direction show as half of their difference.

use std::collections::VecDeque;

use crate::model::hlc::WallTime;
use crate::model::tick::Tick;

/// Heartbeats over which the best one is looked for: 3 s at the default interval.
const WINDOW: usize = 16;

/// The offset of one node's clock from this process's steady time.
#[derive(Debug, Default)]
pub struct ClockOffsets {
    /// In milliseconds, newest last.
    offsets_ms: VecDeque<i64>,
}

impl ClockOffsets {
    /// A heartbeat that was sent at `sent_at` has come `now`.
    pub fn heard(&mut self, sent_at: WallTime, now: Tick, round_trip_ms: u64) {
        let way_ms = i64::try_from(round_trip_ms / 2).unwrap_or(i64::MAX);
        if self.offsets_ms.len() == WINDOW {
            self.offsets_ms.pop_front();
        }
        self.offsets_ms
            .push_back(clock_offset_ms(sent_at, now).saturating_add(way_ms));
    }

    /// How far the node's clock is ahead of the steady time. Whatever held a heartbeat up makes it look older, so the one
    /// that looks newest is nearest to the truth (Cristian 1989). None while there were none.
    #[must_use]
    pub fn offset_ms(&self) -> Option<i64> {
        self.offsets_ms.iter().copied().max()
    }
}

/// How far a clock that shows `time` is ahead of the steady time.
#[must_use]
pub fn clock_offset_ms(time: WallTime, now: Tick) -> i64 {
    let millis = |micros: u64| i64::try_from(micros / 1000).unwrap_or(i64::MAX);
    millis(time.as_micros()) - millis(now.as_micros())
}

/// The middle of clocks, which is right as long as most of them are; none if there are none. Of an even number the later
/// one of the middle two: of two clocks nobody can say which is wrong, but more are late (a machine that slept, a clock
/// without a battery) than early.
#[must_use]
pub fn middle_ms(offsets_ms: impl IntoIterator<Item = i64>) -> Option<i64> {
    let mut offsets: Vec<i64> = offsets_ms.into_iter().collect();
    offsets.sort_unstable();
    offsets.get(offsets.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_of_clocks_is_right_if_most_are() {
        assert_eq!(middle_ms([]), None);
        assert_eq!(middle_ms([-7]), Some(-7));
        assert_eq!(middle_ms([0, 900, 3]), Some(3));
        assert_eq!(middle_ms([0, 900, 890]), Some(890), "the other two clocks agree");
        assert_eq!(middle_ms([0, i64::MIN, i64::MAX]), Some(0));
    }

    #[test]
    fn of_two_clocks_the_later_one_counts() {
        assert_eq!(middle_ms([0, -7]), Some(0));
        assert_eq!(middle_ms([0, 900]), Some(900));
        assert_eq!(middle_ms([900, 800, 3, 0]), Some(800));
    }

    #[test]
    fn a_heartbeat_that_was_held_up_does_not_count() {
        let at = |ms: u64| WallTime::from_micros(ms * 1000);
        let mut offsets = ClockOffsets::default();
        assert_eq!(offsets.offset_ms(), None);
        offsets.heard(at(1000), Tick::from_millis(540), 80);
        offsets.heard(at(1200), Tick::from_millis(5500), 80);
        assert_eq!(offsets.offset_ms(), Some(500));
    }
}
