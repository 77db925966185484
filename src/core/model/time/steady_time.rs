//! An estimate of the time that one wrong wall clock cannot move (decisions 0100 and 0134).
//!
//! Steady time advances with the monotonic clock and is stored across restarts. It follows a jump
//! of the wall clock only when a second machine confirms the jump. A node without peers cannot
//! distinguish downtime from a wrong clock, so it follows small jumps at once and others after a
//! waiting period. A jump into the far future always needs the waiting period.

use std::time::Duration;

use crate::inject_bug;
use crate::model::objects::lock::DAY;
use crate::model::time::hlc::{WallTime, check_time};
use crate::model::time::tick::Tick;

/// Interval at which a node stores its [`SteadyTimeCheckpoint`].
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);
/// Largest sum of jumps that a node without peers follows at once. Covers the age of the checkpoint
/// and a reboot.
pub const STEP_MAX: Duration = Duration::from_secs(180);
/// Inverse of the drift that does not count toward [`STEP_MAX`]: 500 ppm, the limit of NTP.
const DRIFT_DIVISOR: u32 = 2000;
/// Longest waiting period, in days. The period equals the jump, but lasts at least one day.
const WAIT_DAYS_MAX: u32 = 7;
/// The last part of a waiting period, which an earlier suspension cannot use up. Gives NTP time to
/// correct the clock of a machine that has resumed.
const FINAL_WAIT: Duration = Duration::from_secs(3600);
/// The start of 2026. An earlier steady time comes from a clock that had not been set.
const PLAUSIBLE_FROM: WallTime = WallTime::from_millis(1_767_225_600_000);

/// Returns whether `reading` is so far ahead of `steady` that nodes with correct clocks would
/// reject its timestamps. Timestamps never decrease, so a node must not use such a reading.
#[must_use]
pub fn is_far_future(steady: WallTime, reading: WallTime) -> bool {
    steady >= PLAUSIBLE_FROM && check_time(steady, reading).is_err()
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
    tick: Tick,
    /// The time without the unconfirmed jumps that this process has followed.
    anchor: WallTime,
    /// Whether `anchor` stems only from the local clock, because there was no checkpoint.
    is_assumed: bool,
}

impl SteadyTime {
    /// Starts from a reading that is taken to be correct until a peer's clock is known.
    #[must_use]
    pub fn new(time: WallTime, tick: Tick) -> Self {
        Self {
            is_assumed: true,
            ..Self::accepted(time, tick)
        }
    }

    fn accepted(time: WallTime, tick: Tick) -> Self {
        let waited = Duration::ZERO;
        Self::resume(SteadyTimeCheckpoint { time, waited }, tick)
    }

    /// Continues from the checkpoint of an earlier process.
    #[must_use]
    pub fn resume(checkpoint: SteadyTimeCheckpoint, tick: Tick) -> Self {
        Self {
            checkpoint,
            tick,
            anchor: checkpoint.time,
            is_assumed: false,
        }
    }

    /// Advances to `tick`, at which the upper median of the known clocks shows `reading`.
    /// `confirmed` is the latest time that two machines have reached, or `None` without peers.
    pub fn observe(&mut self, reading: WallTime, tick: Tick, confirmed: Option<WallTime>) {
        let mut elapsed = tick.duration_since(self.tick);
        inject_bug!(
            SteadyTimeOmitsSuspension,
            elapsed = elapsed.min(CHECKPOINT_INTERVAL)
        );
        let time = self.checkpoint.time.plus(elapsed);
        let expected = self.anchor.plus(elapsed);
        // Machines that agree on the far future may share a faulty time server.
        if let Some(confirmed) = confirmed.filter(|confirmed| !is_far_future(time, *confirmed)) {
            // A peer that is ten years behind has an unset clock, which refutes nothing.
            let reached = if self.is_assumed && check_time(confirmed, expected).is_ok() {
                confirmed
            } else {
                confirmed.max(expected)
            };
            // At least two clocks have not passed the upper median, so it confirms a jump back.
            *self = Self::accepted(reached.min(reading), tick);
            return;
        }
        let drift = elapsed / DRIFT_DIVISOR;
        self.anchor = time.clamp(expected.minus(drift), expected.plus(drift));
        inject_bug!(AccumulateClockSteps, self.anchor = time);
        self.tick = tick;
        let jump = Duration::from_micros(self.anchor.as_micros().abs_diff(reading.as_micros()));
        let period = jump.clamp(DAY, DAY * WAIT_DAYS_MAX);
        let final_wait_start = period.saturating_sub(FINAL_WAIT);
        let mut waited = self.checkpoint.waited.saturating_add(elapsed);
        if self.checkpoint.waited < final_wait_start {
            waited = waited.min(final_wait_start);
        }
        if jump <= STEP_MAX {
            self.checkpoint = SteadyTimeCheckpoint {
                time: reading,
                waited: Duration::ZERO,
            };
        } else if waited >= period {
            *self = Self::accepted(reading, tick);
        } else {
            self.checkpoint = SteadyTimeCheckpoint { time, waited };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: WallTime = WallTime::from_millis(86_400_000_000);

    #[test]
    fn lone_node_follows_a_large_jump_only_after_waiting() {
        for (jump, days, is_followed) in [
            (STEP_MAX, 0, true),
            (DAY / 24, 0, false),
            (DAY / 24, 1, true),
            (DAY * 365, 6, false),
            (DAY * 365, 7, true),
        ] {
            let real = START.plus(DAY * days);
            for reading in [real.plus(jump), real.minus(jump)] {
                let mut steady = SteadyTime::new(START, Tick::default());
                for hour in 0..=24 * days {
                    let elapsed = DAY / 24 * hour;
                    steady.observe(
                        reading.minus(DAY * days).plus(elapsed),
                        Tick::default().plus(elapsed),
                        None,
                    );
                }
                let expected = if is_followed { reading } else { real };
                assert_eq!(steady.checkpoint.time, expected, "{jump:?} {days}");
            }
        }
    }

    #[test]
    fn suspension_does_not_complete_the_waiting_period() {
        let mut steady = SteadyTime::new(START, Tick::default());
        steady.observe(START.plus(DAY * 365), Tick::default().plus(DAY * 30), None);
        assert_eq!(steady.checkpoint.time, START.plus(DAY * 30));
    }

    #[test]
    fn small_jumps_do_not_accumulate() {
        for shift in [WallTime::plus, WallTime::minus] {
            let mut steady = SteadyTime::new(START, Tick::default());
            for steps in 1..10 {
                steady.observe(shift(START, STEP_MAX * steps), Tick::default(), None);
                assert_eq!(steady.checkpoint.time, shift(START, STEP_MAX));
            }
            steady.observe(START, Tick::default(), None);
            assert_eq!(steady.checkpoint.time, START);
        }
    }

    #[test]
    fn peer_corrects_a_clock_that_was_fast_at_startup() {
        let fast = START.plus(STEP_MAX);
        let tick = Tick::default();
        for mut steady in [SteadyTime::new(fast, tick), SteadyTime::accepted(START, tick)] {
            steady.observe(fast, tick, None);
            steady.observe(fast, tick, Some(START));
            assert_eq!(steady.checkpoint.time, START);
        }
    }

    #[test]
    fn node_with_a_peer_moves_only_as_far_as_both_clocks() {
        let real = START.plus(DAY * 30);
        for (earlier, later, expected) in [
            (real, real.plus(STEP_MAX), real),
            (real.minus(DAY), real.plus(DAY), real),
            (real.plus(DAY), real.plus(DAY * 2), real.plus(DAY)),
            (real.minus(DAY * 2), real.minus(DAY), real.minus(DAY)),
        ] {
            let mut steady = SteadyTime::accepted(START, Tick::default());
            steady.observe(later, Tick::default().plus(DAY * 30), Some(earlier));
            assert_eq!(steady.checkpoint.time, expected);
        }
    }
}
