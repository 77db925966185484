//! Exponential backoff for retrying idempotent requests. Deterministic except for [`jitter`].

use std::time::Duration;

use ring::rand::{SecureRandom as _, SystemRandom};

/// Limit on the exponent, which keeps the multiplier from overflowing.
const DOUBLINGS_MAX: u32 = 20;

/// Delay before the first retry. Doubles with each retry.
pub const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
/// Maximum delay between attempts, unless `Retry-After` specifies a longer one.
pub const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// Maximum `Retry-After` delay that the client honors. Larger values are clamped.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

/// Returns the delay before retry number `retry`, counting from zero.
///
/// The backoff doubles with each retry, from [`RETRY_DELAY_MIN`] to
/// [`RETRY_DELAY_MAX`]. The delay is at least the node's `Retry-After` value, which is
/// capped at `RETRY_AFTER_MAX`.
///
/// `jitter` is a random number in `0..1` that spreads out the retries of connections that failed
/// together. It shortens the backoff by up to half and extends `Retry-After` by up to half.
pub fn delay(retry: u32, retry_after: Option<Duration>, jitter: f64) -> Duration {
    debug_assert!((0.0..1.0).contains(&jitter));
    let backoff = RETRY_DELAY_MIN
        .saturating_mul(1 << retry.min(DOUBLINGS_MAX))
        .min(RETRY_DELAY_MAX);
    let backoff = backoff.mul_f64(1.0 - jitter / 2.0);
    let retry_after = retry_after
        .unwrap_or_default()
        .min(RETRY_AFTER_MAX)
        .mul_f64(1.0 + jitter / 2.0);
    backoff.max(retry_after)
}

/// Returns a random number in `0..1`.
pub fn jitter() -> f64 {
    let bits = random() >> (u128::BITS - f64::MANTISSA_DIGITS);
    // 53 bits fit the mantissa, so both conversions are exact.
    bits as f64 / (1u64 << f64::MANTISSA_DIGITS) as f64
}

pub(crate) fn random() -> u128 {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("the operating system provides random numbers");
    u128::from_ne_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit() {
        let delays: Vec<_> = (0..10).map(|retry| delay(retry, None, 0.0)).collect();
        assert_eq!(delays[0], RETRY_DELAY_MIN);
        assert_eq!(delays[1], 2 * delays[0]);
        assert_eq!(*delays.last().unwrap(), RETRY_DELAY_MAX);
        assert_eq!(delay(u32::MAX, None, 0.0), RETRY_DELAY_MAX);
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
        assert_eq!(delay(0, Some(Duration::MAX), 0.0), RETRY_AFTER_MAX);
    }

    #[test]
    fn jitter_is_in_range_and_varies() {
        let numbers: Vec<_> = (0..100).map(|_| jitter()).collect();
        assert!(numbers.iter().all(|number| (0.0..1.0).contains(number)));
        assert!(numbers.windows(2).any(|pair| (pair[0] - pair[1]).abs() > 0.1));
    }
}
