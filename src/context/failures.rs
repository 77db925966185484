//! What has failed. Actors are shown by `status` and metrics: partitions are started again, and only what stays failed is shown
//! until the node is restarted. Work that goes on for ever begins anew by itself.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use parking_lot::Mutex;

use crate::context::counts::Counter;

/// More are not kept: the first ones tell most.
const FAILURES_MAX: usize = 16;
/// Until work begins anew that has panicked: it may do so each time.
const PAUSE: Duration = Duration::from_secs(1);

/// Does what has no end, and begins it anew when it panics: whatever is done beside it in the same task goes on. It must find in the store
/// where it was.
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

    /// A partition that had failed works again.
    pub fn note_restart(&self) {
        self.restarts.note();
    }

    /// How often a partition was started again.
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
