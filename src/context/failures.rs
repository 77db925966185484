//! Tracks actor failures for `status` and metrics, and restarts background work that panics.
//!
//! Failed partitions are restarted. Only permanent failures are listed, and they remain until the
//! node restarts.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::context::counts::Counter;

/// Maximum number of failures retained. The earliest are the most informative.
const FAILURES_MAX: usize = 16;
/// Delay before restarting work that panicked, in case it panics every time.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs long-lived work and restarts it after a panic, without affecting other futures in the same
/// task. The work must recover its progress from the store.
pub async fn keep_going<F: Future<Output = ()>>(what: &'static str, begin: impl Fn() -> F) {
    loop {
        let ended = AssertUnwindSafe(begin()).catch_unwind().await;
        let Err(panic) = ended else { return };
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let panic = text.unwrap_or("no panic message");
        tracing::error!(what, panic, "background task panicked; restarting it");
        tokio::time::sleep(PAUSE).await;
    }
}

/// The failures of a node's actors.
#[derive(Debug, Default)]
pub struct Failures {
    lasting: Mutex<Vec<String>>,
    restarts: Counter,
}

impl Failures {
    pub fn note(&self, failure: String) {
        let mut failures = self.lasting.lock();
        if failures.len() < FAILURES_MAX {
            failures.push(failure);
        }
    }

    pub fn all(&self) -> Vec<String> {
        self.lasting.lock().clone()
    }

    /// Records that a failed partition was restarted.
    pub fn note_restart(&self) {
        self.restarts.note();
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
    async fn work_that_panics_begins_anew_and_what_is_done_beside_it_goes_on() {
        let (begun, beside) = (AtomicU32::new(0), AtomicU32::new(0));
        let failing = keep_going("a test", || async {
            assert!(
                begun.fetch_add(1, Ordering::SeqCst) == 2,
                "the first two attempts fail"
            );
        });
        let other = keep_going("another one", || async {
            tokio::time::sleep(PAUSE * 5).await;
            beside.fetch_add(1, Ordering::SeqCst);
        });
        tokio::join!(failing, other);
        let counts = [begun, beside].map(AtomicU32::into_inner);
        assert_eq!(counts, [3, 1]);
    }
}
