//! The delay between the attempts of a failing operation.

use std::time::Duration;

/// A delay that doubles with each consecutive failure, up to a maximum.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    min: Duration,
    max: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max }
    }

    /// Returns the delay after `failures` consecutive failures, counted from 1.
    #[must_use]
    pub fn delay(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.min.saturating_mul(factor).min(self.max)
    }

    /// Returns between half and all of [`Self::delay`], so that nodes do not retry in lockstep.
    #[must_use]
    pub fn delay_with_jitter(self, failures: u32, random: u64) -> Duration {
        let half_ms = u64::try_from(self.delay(failures).as_millis()).unwrap_or(u64::MAX) / 2;
        Duration::from_millis(half_ms + random % (half_ms + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

    #[test]
    fn backoff_doubles_up_to_limit() {
        let delays = [1, 2, 4, 5, u32::MAX].map(|failures| BACKOFF.delay(failures).as_millis());
        assert_eq!(delays, [100, 200, 800, 1000, 1000]);
    }

    #[test]
    fn backoff_grows_to_limit_with_jitter() {
        let delays =
            |failures| [0, 49, 50, 500].map(|random| BACKOFF.delay_with_jitter(failures, random).as_millis());
        assert_eq!(delays(1), [50, 99, 100, 91]);
        for failures in [5, 11, 12, u32::MAX] {
            assert_eq!(delays(failures), [500, 549, 550, 1000]);
        }
    }
}
