//! Progress bar for object transfers, with throughput and remaining time. Shown only on a terminal.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use indicatif::ProgressBar;
use parking_lot::Mutex;

use crate::progress::{self, REDRAW_INTERVAL};

const BAR_TEMPLATE: &str = "{wide_bar} {percent:>3} %  {bytes} of {total_bytes}, {bytes_per_sec}  {eta} left";
const SPINNER_TEMPLATE: &str = "{spinner} {elapsed}  {bytes}, {bytes_per_sec}";

/// Whether the size of the data is known before it is transferred.
#[derive(Clone, Copy)]
pub(super) enum TransferSize {
    Known,
    Unknown,
}

/// Progress of an object transfer.
pub(super) struct TransferProgress {
    bar: ProgressBar,
    /// Number of bytes transferred by completed requests, or skipped because the destination
    /// already had them.
    done: AtomicU64,
    /// Byte counters of in-flight requests. When a request fails, its counter is dropped and its
    /// bytes are removed from the displayed progress.
    in_flight: Mutex<Vec<Weak<AtomicU64>>>,
}

impl TransferProgress {
    /// Creates a progress bar if the size is known, and a spinner otherwise. Use
    /// [`Self::add_expected`] to increase the bar's total.
    pub(super) fn new(size: TransferSize) -> Self {
        let bar = match size {
            TransferSize::Known => progress::bar(0, BAR_TEMPLATE),
            TransferSize::Unknown => progress::spinner(SPINNER_TEMPLATE),
        };
        Self {
            bar,
            done: AtomicU64::new(0),
            in_flight: Mutex::default(),
        }
    }

    /// Adds `bytes` to the expected total.
    pub(super) fn add_expected(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    /// Advances the progress by `bytes`, for data that was transferred or that the destination
    /// already had.
    pub(super) fn add(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Registers and returns the byte counter for a new request.
    pub(super) fn track_request(&self) -> Arc<AtomicU64> {
        let transferred = Arc::default();
        self.in_flight.lock().push(Arc::downgrade(&transferred));
        transferred
    }

    /// Redraws the bar periodically. Never returns.
    pub(super) async fn report_periodically(&self) {
        loop {
            tokio::time::sleep(REDRAW_INTERVAL).await;
            let mut bytes = self.done.load(Ordering::Relaxed);
            self.in_flight.lock().retain(|transferred| {
                let transferred = transferred.upgrade();
                bytes += transferred
                    .as_ref()
                    .map_or(0, |transferred| transferred.load(Ordering::Relaxed));
                transferred.is_some()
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
    async fn failed_requests_are_not_counted() {
        let progress = TransferProgress::new(TransferSize::Known);
        progress.add_expected(100);
        progress.add(10);
        let active = progress.track_request();
        let failed = progress.track_request();
        active.store(5, Ordering::Relaxed);
        failed.store(7, Ordering::Relaxed);
        for (held, expected) in [(Some(failed), 22), (None, 15)] {
            let _ = tokio::time::timeout(2 * REDRAW_INTERVAL, progress.report_periodically()).await;
            assert_eq!(progress.bar.position(), expected);
            drop(held);
        }
        TransferProgress::new(TransferSize::Unknown).finish();
    }
}
