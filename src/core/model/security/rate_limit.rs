//! Request rate limiting with a token bucket whose state is a single timestamp (GCRA, the generic
//! cell rate algorithm of ITU-T I.371).

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::time::Tick;

const SECOND_NANOS: u64 = 1_000_000_000;

/// A per-region request rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// Sustained requests per second.
    rate: NonZeroU32,
    /// Number of requests allowed at once after an idle period.
    burst: NonZeroU32,
}

impl RateLimit {
    /// Creates a limit, or returns `None` (unlimited) if `rate` is 0. A `burst` of 0 defaults to
    /// `rate`.
    #[must_use]
    pub fn new(rate: u32, burst: u32) -> Option<Self> {
        let rate = NonZeroU32::new(rate)?;
        Some(Self {
            rate,
            burst: NonZeroU32::new(burst).unwrap_or(rate),
        })
    }

    /// Returns the sustained number of requests per second.
    #[must_use]
    pub fn rate(self) -> u32 {
        self.rate.get()
    }

    /// Returns the number of requests allowed at once after an idle period.
    #[must_use]
    pub fn burst(self) -> u32 {
        self.burst.get()
    }

    /// Combines two limits by taking the lower rate and the lower burst. `None` means unlimited.
    #[must_use]
    pub fn stricter(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        match (one, other) {
            (Some(one), Some(other)) => Some(Self {
                rate: one.rate.min(other.rate),
                burst: one.burst.min(other.burst),
            }),
            _ => one.or(other),
        }
    }

    /// Takes a token from the token bucket for a request that arrives at `now`. The limit is split
    /// evenly among `nodes` nodes.
    ///
    /// `full_at` is the time at which the bucket will be full again, in nanoseconds on the same
    /// clock as `now`. It is initially 0. Returns the new `full_at` and, if no token was available,
    /// the time until the next token.
    #[must_use]
    pub fn take(self, full_at: u64, now: Tick, nodes: u64) -> (u64, Option<Duration>) {
        let rate = NonZeroU64::from(self.rate);
        // Nanoseconds per token. Rounding to microseconds would allow 10% too much at 300,000
        // requests per second.
        let interval = SECOND_NANOS.saturating_mul(nodes.max(1)) / rate;
        // Time to refill an empty bucket. The bucket holds at least one token, however small this
        // node's share of the burst.
        let refill_time = (SECOND_NANOS * u64::from(self.burst.get()) / rate).max(interval);
        take_token(full_at, now, interval, refill_time)
    }
}

/// Takes a token from a bucket that gains one token every `interval` and refills completely in
/// `refill_time`, both in nanoseconds. `full_at` and the result are as in [`RateLimit::take`].
#[must_use]
pub fn take_token(full_at: u64, now: Tick, interval: u64, refill_time: u64) -> (u64, Option<Duration>) {
    let now = now.as_micros().saturating_mul(1000);
    // Cap the deficit at an empty bucket, in case the clock moved back or the limit changed.
    let deficit = full_at.saturating_sub(now).min(refill_time);
    let next = deficit.saturating_add(interval);
    // `<=`: the last token may be taken.
    if next <= refill_time {
        (now.saturating_add(next), None)
    } else {
        let wait = Duration::from_nanos(next - refill_time);
        (now.saturating_add(deficit), Some(wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Bucket {
        limit: RateLimit,
        nodes: u64,
        full_at: u64,
    }

    fn bucket(rate: u32, burst: u32) -> Bucket {
        Bucket {
            limit: RateLimit::new(rate, burst).unwrap(),
            nodes: 1,
            full_at: 0,
        }
    }

    impl Bucket {
        /// Sends a request at `at_ms`. Returns the wait in milliseconds, or 0 if the request is
        /// admitted.
        fn request(&mut self, at_ms: u64) -> u128 {
            let now = Tick::from_millis(at_ms);
            let (full_at, wait) = self.limit.take(self.full_at, now, self.nodes);
            self.full_at = full_at;
            wait.map_or(0, |wait| wait.as_millis())
        }

        /// Sends requests at `at_ms` until one is rejected, and returns the number admitted.
        fn drain(&mut self, at_ms: u64) -> usize {
            (0..10_000).take_while(|_| self.request(at_ms) == 0).count()
        }
    }

    #[test]
    fn admits_steady_rate_and_rejects_faster() {
        let mut bucket = bucket(10, 1);
        for number in 0..1000 {
            assert_eq!(bucket.request(number * 100), 0, "{number}");
            assert_eq!(bucket.request(number * 100 + 99), 1, "{number}");
        }
    }

    #[test]
    fn admits_burst_then_reports_wait_time() {
        let mut bucket = bucket(10, 5);
        assert_eq!(bucket.drain(0), 5);
        // Rejected requests consume no tokens.
        assert_eq!(
            (bucket.request(0), bucket.request(30), bucket.request(99)),
            (100, 70, 1)
        );
        assert_eq!((bucket.request(100), bucket.request(100)), (0, 100));
        assert_eq!(bucket.drain(350), 2);
        assert_eq!(bucket.drain(3_600_000), 5);
    }

    #[test]
    fn wait_stays_bounded_when_clock_stalls_or_jumps() {
        let hour = 3_600_000;
        let mut bucket = bucket(10, 5);
        assert_eq!(bucket.drain(hour), 5);
        assert!((0..100).all(|_| bucket.request(hour) == 100));
        // The clock jumps backward.
        assert_eq!((bucket.request(0), bucket.request(100)), (100, 0));
        // The clock jumps far forward.
        assert_eq!(bucket.drain(1000 * hour), 5);
        // The wait also stays short after replacing a limit with a much longer refill time.
        let mut changed = Bucket {
            limit: RateLimit::new(1, 1000).unwrap(),
            ..bucket
        };
        let later = 2000 * hour;
        assert_eq!(changed.drain(later), 1000);
        changed.limit = RateLimit::new(10, 1000).unwrap();
        assert_eq!((changed.request(later), changed.request(later + 100)), (100, 0));
    }

    #[test]
    fn nodes_share_limit_with_at_least_one_token_each() {
        let mut shared = Bucket {
            nodes: 4,
            ..bucket(1000, 100)
        };
        assert_eq!((shared.drain(0), shared.request(0)), (25, 4));
        let mut small = Bucket {
            nodes: 3,
            ..bucket(1, 1)
        };
        assert_eq!(
            (small.drain(0), small.request(0), small.request(3000)),
            (1, 3000, 0)
        );
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        let numbers = [0, 1, u64::MAX / 1000, u64::MAX];
        for (rate, burst) in [(1, 1), (1, u32::MAX), (u32::MAX, 1), (u32::MAX, u32::MAX)] {
            let limit = RateLimit::new(rate, burst).unwrap();
            for full_at in numbers {
                for now in numbers.map(Tick::from_micros) {
                    for nodes in numbers {
                        let (_, wait) = limit.take(full_at, now, nodes);
                        assert_ne!(wait, Some(Duration::ZERO));
                    }
                }
            }
        }
    }
}
