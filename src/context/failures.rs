//! Tracks actor failures for `status` and metrics, and restarts background work that panics.
//!
//! Failed partitions are restarted. Only permanent failures are listed, and they remain until the
//! node restarts.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::telemetry::counts::Counter;

/// Maximum number of failures retained. The earliest are the most informative.
const FAILURES_MAX: usize = 16;
/// Delay before restarting a task that panicked. Prevents a busy loop if the task panics every
/// time.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs long-lived work and restarts it after a panic, without affecting other futures in the same
/// task. The work must recover its progress from the store.
pub async fn restart_on_panic<F: Future<Output = ()>>(task: &'static str, start: impl Fn() -> F) {
    loop {
        let result = AssertUnwindSafe(start()).catch_unwind().await;
        let Err(panic) = result else { return };
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let panic = text.unwrap_or("no panic message");
        tracing::error!(task, panic, "background task panicked; restarting it");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// The failures of a node's actors.
#[derive(Debug, Default)]
pub struct Failures {
    permanent: Mutex<Vec<String>>,
    restarts: Counter,
}

impl Failures {
    pub fn record(&self, failure: String) {
        let mut failures = self.permanent.lock();
        if failures.len() < FAILURES_MAX {
            failures.push(failure);
        }
    }

    pub fn all(&self) -> Vec<String> {
        self.permanent.lock().clone()
    }

    /// Records that a failed partition was restarted.
    pub fn record_restart(&self) {
        self.restarts.increment();
    }

    /// Returns the number of partition restarts.
    pub fn restarts(&self) -> u64 {
        self.restarts.get()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn panicking_work_restarts_without_affecting_other_futures() {
        let (attempts, other_runs) = (AtomicU32::new(0), AtomicU32::new(0));
        let failing = restart_on_panic("a test", || async {
            assert!(
                attempts.fetch_add(1, Ordering::SeqCst) == 2,
                "the first two attempts fail"
            );
        });
        let other = restart_on_panic("another one", || async {
            tokio::time::sleep(RESTART_DELAY * 5).await;
            other_runs.fetch_add(1, Ordering::SeqCst);
        });
        tokio::join!(failing, other);
        let counts = [attempts, other_runs].map(AtomicU32::into_inner);
        assert_eq!(counts, [3, 1]);
    }
}
