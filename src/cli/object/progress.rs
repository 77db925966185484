//! Progress bar for object transfers, with throughput and remaining time. Shown only on a terminal.

use std::io::{self, IsTerminal as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// Refresh interval of the progress bar, short enough to appear responsive.
const INTERVAL: Duration = Duration::from_millis(200);

const KNOWN: &str = "{wide_bar} {percent:>3} %  {bytes} of {total_bytes}, {bytes_per_sec}  {eta} left";
const UNKNOWN: &str = "{spinner} {elapsed}  {bytes}, {bytes_per_sec}";

/// Progress of an object transfer.
pub(super) struct Progress {
    bar: ProgressBar,
    /// Bytes completed.
    done: AtomicU64,
    /// Byte counters of in-flight requests. A failed request drops its counter, so its bytes no
    /// longer count.
    under_way: Mutex<Vec<Weak<AtomicU64>>>,
}

impl Progress {
    /// Creates a bar whose total comes from [`Self::expect`] if `has_sizes` is set, otherwise a
    /// spinner.
    pub(super) fn new(has_sizes: bool) -> Self {
        let bar = match (io::stderr().is_terminal(), has_sizes) {
            (false, _) => ProgressBar::hidden(),
            (true, true) => ProgressBar::new(0),
            (true, false) => ProgressBar::new_spinner(),
        };
        let template = if has_sizes { KNOWN } else { UNKNOWN };
        let style = ProgressStyle::with_template(template);
        bar.set_style(style.expect("the constant templates are valid"));
        Self {
            bar,
            done: AtomicU64::new(0),
            under_way: Mutex::default(),
        }
    }

    /// Adds `bytes` to the expected total.
    pub(super) fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    /// Counts `bytes` as transferred or already present.
    pub(super) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Registers and returns the byte counter for a new request.
    pub(super) fn request(&self) -> Arc<AtomicU64> {
        let passed = Arc::default();
        self.under_way.lock().push(Arc::downgrade(&passed));
        passed
    }

    /// Redraws the bar periodically. Never returns.
    pub(super) async fn follow(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut bytes = self.done.load(Ordering::Relaxed);
            self.under_way.lock().retain(|passed| {
                let passed = passed.upgrade();
                bytes += passed.as_ref().map_or(0, |passed| passed.load(Ordering::Relaxed));
                passed.is_some()
            });
            self.bar.set_position(bytes);
        }
    }

    /// Clears the progress bar.
    pub(super) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_has_failed_does_not_count() {
        let progress = Progress::new(true);
        progress.expect(100);
        progress.add(10);
        let (going, failed) = (progress.request(), progress.request());
        going.store(5, Ordering::Relaxed);
        failed.store(7, Ordering::Relaxed);
        for (held, expected) in [(Some(failed), 22), (None, 15)] {
            let _ = tokio::time::timeout(2 * INTERVAL, progress.follow()).await;
            assert_eq!(progress.bar.position(), expected);
            drop(held);
        }
        Progress::new(false).finish();
    }
}
