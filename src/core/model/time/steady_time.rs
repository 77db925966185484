//! An estimate of the time that one wrong wall clock cannot move (decision 0100).
//!
//! Steady time advances with the monotonic clock and is stored across restarts. It follows a jump
//! of the wall clock only when a second machine confirms the jump. A node without peers cannot
//! distinguish downtime from a wrong clock, so it follows a jump after a waiting period. A
//! jump into the far future always needs the waiting period.

use std::time::Duration;

use crate::model::objects::lock::DAY;
use crate::model::time::hlc::{WallTime, check_time};
use crate::model::time::tick::Tick;

/// Interval at which a node stores its [`SteadyTimeCheckpoint`].
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// Largest jump that needs no confirmation. Covers the age of the checkpoint and a reboot.
pub const STEP_MAX: Duration = Duration::from_secs(180);
/// Longest waiting period, in days. The period equals the jump, but lasts at least one day.
const WAIT_DAYS_MAX: u32 = 7;
/// The start of 2026. An earlier steady time comes from a clock that had not been set.
const PLAUSIBLE_FROM: WallTime = WallTime::from_millis(1_767_225_600_000);

/// Returns whether `reading` is so far ahead of `steady` that nodes with correct clocks would
/// reject its timestamps. Timestamps never decrease, so a node must not use such a reading.
#[must_use]
pub fn is_far_future(steady: WallTime, reading: WallTime) -> bool {
    steady >= PLAUSIBLE_FROM && check_time(steady, reading).is_err()
}

/// The support that a wall clock reading has among the known clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// At least two machines agree on the reading.
    Confirmed,
    /// No other machine's clock is known.
    Alone,
    /// All other known clocks differ from the reading.
    Disputed,
}

/// The state that survives a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SteadyTimeCheckpoint {
    pub time: WallTime,
    /// Running time for which the wall clock has differed from `time`.
    pub waited: Duration,
}

/// A [`SteadyTimeCheckpoint`] that advances with monotonic time.
#[derive(Debug, Clone, Copy)]
pub struct SteadyTime {
    pub checkpoint: SteadyTimeCheckpoint,
    /// The monotonic time to which the checkpoint applies.
    pub tick: Tick,
}

impl SteadyTime {
    /// Starts from a reading that is taken to be correct.
    #[must_use]
    pub fn new(time: WallTime, tick: Tick) -> Self {
        let waited = Duration::ZERO;
        Self {
            checkpoint: SteadyTimeCheckpoint { time, waited },
            tick,
        }
    }

    /// Advances to `tick`, at which the wall clock shows `reading`.
    pub fn observe(&mut self, reading: WallTime, tick: Tick, support: Support) {
        let elapsed = tick.duration_since(self.tick);
        let time = self.checkpoint.time.plus(elapsed);
        let jump = Duration::from_micros(time.as_micros().abs_diff(reading.as_micros()));
        let support = match support {
            // The machines may share a faulty time server.
            Support::Confirmed if is_far_future(time, reading) => Support::Alone,
            other => other,
        };
        let waited = match support {
            Support::Alone => self.checkpoint.waited.saturating_add(elapsed),
            Support::Confirmed | Support::Disputed => Duration::ZERO,
        };
        let has_waited = waited >= jump.clamp(DAY, DAY * WAIT_DAYS_MAX);
        *self = if jump <= STEP_MAX || support == Support::Confirmed || has_waited {
            Self::new(reading, tick)
        } else {
            Self {
                checkpoint: SteadyTimeCheckpoint { time, waited },
                tick,
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jump_is_followed_only_after_confirmation_or_waiting() {
        let start = WallTime::default().plus(DAY * 1000);
        for (jump, support, days, is_followed) in [
            (STEP_MAX, Support::Alone, 0, true),
            (DAY / 24, Support::Alone, 0, false),
            (DAY / 24, Support::Alone, 1, true),
            (DAY * 365, Support::Alone, 6, false),
            (DAY * 365, Support::Alone, 7, true),
            (DAY * 365, Support::Disputed, 30, false),
            (DAY * 365, Support::Confirmed, 0, true),
        ] {
            let real = start.plus(DAY * days);
            for reading in [real.plus(jump), real.minus(jump)] {
                let mut steady = SteadyTime::new(start, Tick::default());
                steady.observe(reading, Tick::default().plus(DAY * days), support);
                let expected = if is_followed { reading } else { real };
                assert_eq!(steady.checkpoint.time, expected, "{jump:?} {support:?} {days}");
            }
        }
    }
}
