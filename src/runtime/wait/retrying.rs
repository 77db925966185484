//! Repeats operations whose outcome depends on another node or process.

use std::time::Duration;

use atoll_core::model::limits;
use atoll_core::model::time::Backoff;
use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, timeout};

/// The pace at which an operation is repeated.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy(Backoff);

impl RetryPolicy {
    /// For steps of a client request. The delay adds to the latency of a failover, so it does not
    /// grow. Admission control limits the number of requests that retry.
    pub const REQUEST: Self = Self::every(Duration::from_millis(20));
    /// For operator commands, changes of membership, and queries to a recovering region.
    pub const ADMIN: Self = Self::every(Duration::from_millis(100));
    /// For background jobs and expensive queries.
    pub const BACKGROUND: Self = Self::every(Duration::from_millis(250));
    /// For operations that fail until the store has been reopened.
    pub const STORE: Self = Self::every(Duration::from_millis(limits::STORE_REOPEN_INTERVAL_MS));

    /// Creates a policy with a constant delay.
    pub const fn every(delay: Duration) -> Self {
        Self::exponential(delay, delay)
    }

    /// Creates a policy whose delay doubles from `min` to `max`.
    pub const fn exponential(min: Duration, max: Duration) -> Self {
        Self(Backoff::new(min, max))
    }

    pub const fn start(self) -> Retrier {
        Retrier {
            backoff: self.0,
            failures: 0,
        }
    }
}

/// Delays the attempts of one operation.
#[derive(Debug)]
#[must_use]
pub struct Retrier {
    backoff: Backoff,
    failures: u32,
}

impl Retrier {
    /// Returns the duration of the next pause.
    pub fn next_delay(&self) -> Duration {
        self.backoff.delay(self.failures.saturating_add(1))
    }

    fn on_failure(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.backoff.delay(self.failures)
    }

    /// Waits until the next attempt is due.
    pub async fn pause(&mut self) {
        sleep(self.on_failure()).await;
    }

    /// Like [`Self::pause`], but the last attempt is due at `deadline`. Returns `false` at once if
    /// the deadline has passed.
    pub async fn pause_before(&mut self, deadline: Instant) -> bool {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return false;
        }
        sleep(self.on_failure().min(remaining)).await;
        true
    }

    /// Like [`Self::pause`], but ends early if `change` completes. Use this if either a local or a
    /// remote change can let the next attempt succeed.
    pub fn pause_or(&mut self, change: impl Future<Output = ()>) -> impl Future<Output = ()> {
        // Boxed, because most requests never pause and their futures should stay small.
        Box::pin(timeout(self.on_failure(), change)).map(drop)
    }
}

/// Repeats `attempt` until it succeeds. The caller applies a timeout.
pub async fn retry<T, E, F>(policy: RetryPolicy, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, E>>,
{
    let mut retrier = policy.start();
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        retrier.pause().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;
    use crate::wait::ChangeNotifier;

    const POLICY: RetryPolicy =
        RetryPolicy::exponential(Duration::from_millis(10), Duration::from_millis(30));

    #[tokio::test(start_paused = true)]
    async fn retry_backs_off_until_success() {
        let started_at = Instant::now();
        let mut results = vec![Ok(7), Err(()), Err(()), Err(())];
        assert_eq!(retry(POLICY, || ready(results.pop().unwrap())).await, 7);
        assert_eq!(started_at.elapsed().as_millis(), 10 + 20 + 30);
    }

    #[tokio::test(start_paused = true)]
    async fn last_attempt_is_due_at_the_deadline() {
        let started_at = Instant::now();
        let mut retrier = POLICY.start();
        let mut due_after = Vec::new();
        while retrier.pause_before(started_at + Duration::from_millis(35)).await {
            due_after.push(started_at.elapsed().as_millis());
        }
        assert_eq!(due_after, [10, 30, 35]);
    }

    #[tokio::test(start_paused = true)]
    async fn notification_ends_a_pause() {
        let started_at = Instant::now();
        let notifier = ChangeNotifier::default();
        let mut changes = notifier.subscribe();
        notifier.notify();
        POLICY.start().pause_or(changes.changed()).await;
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }
}
