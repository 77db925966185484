//! The retry policy of bulk commands: loads, exports and object transfers.

use std::time::Duration;

use atoll_client::node::backoff;

use crate::client::ClientError;
use crate::limits;

/// The remaining retries of one idempotent request.
pub(crate) struct RequestRetries {
    failures: u32,
    failures_max: u32,
    /// Number of further rate-limited attempts that do not count as failures.
    exempt_attempts: u32,
}

impl RequestRetries {
    /// Allows a retry after each of the first `failures_max` transient failures.
    pub(crate) fn new(failures_max: u32) -> Self {
        Self {
            failures: 0,
            failures_max,
            exempt_attempts: 0,
        }
    }

    /// Does not count rate limiting as a failure, so that the command runs at its key's rate limit.
    pub(crate) fn tolerate_rate_limit(self) -> Self {
        Self {
            exempt_attempts: limits::RETRIES_MAX,
            ..self
        }
    }

    /// Returns the number of failures that were retried so far.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failed attempt. Returns the delay before the retry, or `None` if `error` is final.
    pub(crate) fn delay_after(&mut self, error: &ClientError) -> Option<Duration> {
        let step = if error.is_rate_limited() && self.exempt_attempts > 0 {
            self.exempt_attempts -= 1;
            0
        } else if error.is_temporary() && self.failures < self.failures_max {
            self.failures += 1;
            self.failures - 1
        } else {
            return None;
        };
        Some(backoff::delay(step, error.retry_after(), backoff::jitter()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_failures_are_retried_up_to_the_limit() {
        let transient = ClientError::Unreachable {
            endpoint: String::new(),
            reason: String::new(),
        };
        let mut retries = RequestRetries::new(1).tolerate_rate_limit();
        assert!(retries.delay_after(&ClientError::Setup(String::new())).is_none());
        assert!(retries.delay_after(&transient).is_some());
        assert!(retries.delay_after(&transient).is_none());
    }
}
