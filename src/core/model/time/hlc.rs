//! Hybrid logical clock (Kulkarni et al., 2014), built on `uhlc`. Its timestamps track physical
//! time and respect causality.
//!
//! Invariant 9: the timestamps issued by one clock strictly increase, regardless of physical time.
//! A stored version never receives a new timestamp.
//!
//! `uhlc` reads physical time through a function pointer. Here that function returns the caller's
//! `now`, which keeps the model deterministic.

use std::cell::Cell;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uhlc::NTP64;

use crate::model::limits;

const MICROS_PER_SECOND: u64 = 1_000_000;
/// Number of bits of an HLC timestamp that hold the fraction of a second.
const FRACTION_BITS: u32 = 32;
const FRACTION_MASK: u64 = (1 << FRACTION_BITS) - 1;

/// Physical time: microseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct WallTime(u64);

impl WallTime {
    /// Creates a time from microseconds since the Unix epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Creates a time from milliseconds since the Unix epoch.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1000))
    }

    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn as_micros(self) -> u64 {
        self.0
    }

    /// Milliseconds since the Unix epoch, rounded down.
    #[must_use]
    pub fn as_millis(self) -> u64 {
        self.0 / 1000
    }

    /// Returns the milliseconds elapsed since `earlier`, saturating at 0.
    #[must_use]
    pub fn millis_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }

    /// Subtracts `duration`, saturating at the Unix epoch.
    #[must_use]
    pub fn minus(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_sub(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)),
        )
    }

    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)),
        )
    }
}

/// An HLC timestamp in NTP64 format. The upper 32 bits are seconds since the Unix epoch, and the
/// lower 32 bits are the fraction. The lowest bits serve as the logical counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Hlc(pub u64);

impl Hlc {
    /// A value that precedes every issued timestamp.
    pub const ZERO: Self = Self(0);

    /// Converts a physical time to a timestamp. The counter bits are unspecified.
    #[must_use]
    pub fn from_wall(time: WallTime) -> Self {
        let seconds = time.0 / MICROS_PER_SECOND;
        let micros = time.0 % MICROS_PER_SECOND;
        Self((seconds << FRACTION_BITS) | ((micros << FRACTION_BITS) / MICROS_PER_SECOND))
    }

    /// The physical part, in microseconds.
    #[must_use]
    pub fn wall(self) -> WallTime {
        let seconds = self.0 >> FRACTION_BITS;
        let fraction = self.0 & FRACTION_MASK;
        WallTime(
            seconds
                .saturating_mul(MICROS_PER_SECOND)
                .saturating_add((fraction * MICROS_PER_SECOND) >> FRACTION_BITS),
        )
    }

    /// Adds `count` logical steps, saturating on overflow.
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A remote timestamp or incarnation start time is too far in the future to be ordinary clock skew.
/// The data that carried it must not be persisted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a timestamp or incarnation is {ahead_days} days ahead of this node's clock; the limit is {} \
     days, because these values never decrease and overflow in 2106; check the clocks of both \
     regions",
    limits::TIMESTAMP_AHEAD_DAYS_MAX
)]
pub struct DriftError {
    /// Number of whole days ahead of the local clock.
    pub ahead_days: u64,
}

/// Checks whether a remote timestamp can be accepted at `now`. Ordinary clock skew is tolerated,
/// because timestamps only order concurrent writes (decision 0028).
///
/// # Errors
/// Returns [`DriftError`] if the timestamp is at least [`limits::TIMESTAMP_AHEAD_DAYS_MAX`] days
/// ahead.
pub fn check_timestamp(now: WallTime, remote: Hlc) -> Result<(), DriftError> {
    check_time(now, remote.wall())
}

/// Checks a wall time received from another node, such as the start of an incarnation.
///
/// # Errors
/// Fails if the time is too far ahead, using the same limit as [`check_timestamp`].
pub fn check_time(now: WallTime, remote: WallTime) -> Result<(), DriftError> {
    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    let ahead_days = remote.millis_since(now) / DAY_MS;
    // `<`: the limit is exclusive.
    if ahead_days < limits::TIMESTAMP_AHEAD_DAYS_MAX {
        return Ok(());
    }
    Err(DriftError { ahead_days })
}

thread_local! {
    static NOW: Cell<NTP64> = const { Cell::new(NTP64(0)) };
}

fn injected_now() -> NTP64 {
    NOW.with(Cell::get)
}

/// Issues the HLC timestamps of one node.
pub struct HybridClock(Mutex<uhlc::HLC>);

impl fmt::Debug for HybridClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HybridClock").finish_non_exhaustive()
    }
}

impl Default for HybridClock {
    fn default() -> Self {
        // Versions use the region instead of this ID, so any value works. A constant avoids
        // randomness.
        let id = uhlc::ID::try_from([1]).expect("one non-zero byte is a valid id");
        let clock = uhlc::HLCBuilder::new().with_id(id).with_clock(injected_now);
        Self(Mutex::new(clock.build()))
    }
}

impl HybridClock {
    /// Advances the clock so that all later timestamps exceed `last`, even if `last` is far in the
    /// future. Used for remote timestamps, closed timestamps and timestamps issued before a
    /// restart.
    pub fn observe(&self, last: Hlc) {
        self.with(NTP64(last.0), |clock| {
            let accepted = clock.update_with_timestamp(&uhlc::Timestamp::new(NTP64(last.0), *clock.get_id()));
            assert!(accepted.is_ok(), "a timestamp is never ahead of itself");
        });
    }

    /// Reserves `count` consecutive timestamps and returns the first. All of them exceed every
    /// timestamp issued or observed before.
    #[must_use]
    pub fn reserve(&self, now: WallTime, count: u64) -> Hlc {
        assert!(count > 0, "a commit has at least one change");
        self.with(NTP64(Hlc::from_wall(now).0), |clock| {
            let first = clock.new_timestamp().get_time().0;
            if count > 1 {
                let last = NTP64(first + count - 1);
                // Set physical time to `last` so that the update passes `uhlc`'s drift check.
                NOW.with(|cell| cell.set(last));
                let accepted = clock.update_with_timestamp(&uhlc::Timestamp::new(last, *clock.get_id()));
                assert!(accepted.is_ok(), "a timestamp is never ahead of itself");
            }
            Hlc(first)
        })
    }

    fn with<T>(&self, now: NTP64, work: impl FnOnce(&uhlc::HLC) -> T) -> T {
        let clock = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        NOW.with(|cell| cell.set(now));
        work(&clock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_increase_when_time_stalls_or_jumps_back() {
        let clock = HybridClock::default();
        let mut last = Hlc::ZERO;
        for now_ms in [5000, 5000, 5000, 1000, 9000, 8999, 0] {
            let timestamp = clock.reserve(WallTime::from_millis(now_ms), 1);
            assert!(timestamp > last);
            last = timestamp;
        }
    }

    #[test]
    fn reserved_range_is_not_reissued() {
        let clock = HybridClock::default();
        let now = WallTime::from_millis(5000);
        let first = clock.reserve(now, 100);
        assert!(clock.reserve(now, 1) > first.plus(99));
    }

    #[test]
    fn timestamps_exceed_observed_future_timestamp() {
        let clock = HybridClock::default();
        let remote = Hlc::from_wall(WallTime::from_millis(60_000));
        clock.observe(remote);
        assert!(clock.reserve(WallTime::from_millis(1000), 1) > remote);
    }

    #[test]
    fn accepts_clock_skew_only_below_drift_limit() {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        let now = WallTime::from_millis(5000);
        let ahead = |ms| check_timestamp(now, Hlc::from_wall(WallTime::from_millis(5001 + ms)));
        assert_eq!(ahead(DAY_MS), Ok(()));
        assert_eq!(ahead((limits::TIMESTAMP_AHEAD_DAYS_MAX - 1) * DAY_MS), Ok(()));
        let ahead_days = limits::TIMESTAMP_AHEAD_DAYS_MAX;
        assert_eq!(ahead(ahead_days * DAY_MS), Err(DriftError { ahead_days }));
    }

    #[test]
    fn wall_time_round_trips_within_a_microsecond() {
        for micros in [0, 1, 999_999, 1_000_000, 1_790_000_000_123_457] {
            let time = WallTime::from_micros(micros);
            assert!(
                Hlc::from_wall(time).wall().as_micros().abs_diff(micros) <= 1,
                "{micros}"
            );
        }
    }
}
