//! Coalesces the leader reads that precede the rejection of credentials (decision 0137).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Minimum interval between reads. Unauthenticated clients cause at most 100 per second and node.
const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct State {
    /// Sequence number of the last read that has finished.
    finished: u64,
    has_succeeded: bool,
    next_start: Option<Instant>,
}

/// Runs one read at a time, and shares its result among the callers that arrived before its start.
#[derive(Default)]
pub(crate) struct Refreshes {
    started: AtomicU64,
    state: Mutex<State>,
}

impl Refreshes {
    /// Returns the result of `read`, or of another read that started after this call.
    ///
    /// # Cancel safety
    /// The next caller repeats a canceled read after the usual interval.
    pub(super) async fn run(&self, read: impl Future<Output = bool>) -> bool {
        let outdated = self.started.load(Ordering::SeqCst);
        let mut state = self.state.lock().await;
        if state.finished <= outdated {
            if let Some(start) = state.next_start {
                sleep_until(start).await;
            }
            state.next_start = Some(Instant::now() + INTERVAL);
            let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
            state.has_succeeded = read.await;
            state.finished = number;
        }
        state.has_succeeded
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_a_read_share_the_next_read() {
        let refreshes = Refreshes::default();
        let reads = &AtomicU64::new(0);
        let read = || async move {
            tokio::time::sleep(INTERVAL / 10).await;
            reads.fetch_add(1, Ordering::SeqCst) > 0
        };
        let start = Instant::now();
        let results = join_all((0..20).map(|_| refreshes.run(read()))).await;
        assert!(!results[0]);
        assert_eq!(results[1..], [true; 19]);
        assert_eq!(reads.load(Ordering::SeqCst), 2);
        assert!(start.elapsed() >= INTERVAL);
    }
}
