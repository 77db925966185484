//! Exponential backoff for retrying idempotent requests. Deterministic except for [`jitter`].

use std::time::Duration;

use crate::cli::limits;
use crate::ports::entropy::{Entropy as _, SystemEntropy};

/// Returns the delay before retry number `retry`, counting from zero.
///
/// The backoff doubles with each retry, from [`limits::RETRY_DELAY_MIN`] to
/// [`limits::RETRY_DELAY_MAX`]. The delay is at least the node's `Retry-After` value, which is
/// capped at `RETRY_AFTER_MAX`.
///
/// `jitter` is a random number in `0..1` that spreads out the retries of connections that failed
/// together. It shortens the backoff by up to half and extends `Retry-After` by up to half.
pub(crate) fn delay(retry: u32, retry_after: Option<Duration>, jitter: f64) -> Duration {
    debug_assert!((0.0..1.0).contains(&jitter));
    let backoff = limits::RETRY_DELAY_MIN
        .saturating_mul(1 << retry.min(20))
        .min(limits::RETRY_DELAY_MAX);
    let backoff = backoff.mul_f64(1.0 - jitter / 2.0);
    let retry_after = retry_after
        .unwrap_or_default()
        .min(limits::RETRY_AFTER_MAX)
        .mul_f64(1.0 + jitter / 2.0);
    backoff.max(retry_after)
}

/// Returns a random number in `0..1`.
pub(crate) fn jitter() -> f64 {
    let bits = SystemEntropy.next_u64() >> 11;
    // 53 bits fit the mantissa, so both conversions are exact.
    bits as f64 / (1u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let delays: Vec<_> = (0..limits::RETRIES_DEFAULT)
            .map(|retry| delay(retry, None, 0.0))
            .collect();
        assert_eq!(delays[0], limits::RETRY_DELAY_MIN);
        assert_eq!(delays[1], 2 * delays[0]);
        assert_eq!(*delays.last().unwrap(), limits::RETRY_DELAY_MAX);
        assert_eq!(delay(u32::MAX, None, 0.0), limits::RETRY_DELAY_MAX);
        let total: Duration = delays.iter().sum();
        assert!(
            total > Duration::from_secs(15),
            "total backoff is shorter than a node restart: {total:?}"
        );
    }

    #[test]
    fn retry_after_is_honored_and_capped() {
        let second = Duration::from_secs(1);
        assert_eq!(delay(0, Some(second), 0.0), second);
        assert!(delay(0, Some(second), 0.9) > second);
        assert_eq!(delay(0, Some(Duration::MAX), 0.0), limits::RETRY_AFTER_MAX);
    }

    #[test]
    fn jitter_is_in_range_and_varies() {
        let numbers: Vec<_> = (0..100).map(|_| jitter()).collect();
        assert!(numbers.iter().all(|number| (0.0..1.0).contains(number)));
        assert!(numbers.windows(2).any(|pair| (pair[0] - pair[1]).abs() > 0.1));
    }
}
