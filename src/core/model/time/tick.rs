//! Monotonic time for timeouts, backoff and failure detection. Ticks are never persisted, sent or
//! compared with [`crate::model::time::hlc::WallTime`], so setting the wall clock back cannot stall a
//! timer.

use std::time::Duration;

/// A monotonic instant, in microseconds since an arbitrary per-process epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Tick(u64);

impl Tick {
    /// Creates a tick from microseconds since the process epoch.
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    /// Creates a tick from milliseconds since the process epoch.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1000))
    }

    /// Returns the microseconds since the process epoch.
    #[must_use]
    pub fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the milliseconds elapsed since `earlier`, saturating at 0.
    #[must_use]
    pub fn millis_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0) / 1000
    }

    /// Adds `millis` milliseconds, saturating on overflow.
    #[must_use]
    pub const fn plus_millis(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis.saturating_mul(1000)))
    }

    /// Subtracts `millis` milliseconds, saturating at the process epoch.
    #[must_use]
    pub(crate) const fn minus_millis(self, millis: u64) -> Self {
        Self(self.0.saturating_sub(millis.saturating_mul(1000)))
    }

    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)),
        )
    }

    /// Returns the time from `now` until this tick, or zero if the tick has passed.
    #[must_use]
    pub fn duration_since(self, now: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(now.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_never_negative() {
        let early = Tick::from_millis(1);
        let late = Tick::from_millis(5);
        assert_eq!(late.millis_since(early), 4);
        assert_eq!(early.millis_since(late), 0);
        assert_eq!(late.duration_since(early), Duration::from_millis(4));
        assert_eq!(early.duration_since(late), Duration::ZERO);
        assert_eq!(early.plus(Duration::from_millis(4)), late);
    }
}
