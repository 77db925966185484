//! Settings and state shared by all connections of a bulk load.

use std::error::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::LoadArgs;
use super::progress::LoadProgress;
use super::stats::{LineCounts, LoadStats, StopReason};

/// State shared by all connections of a bulk load.
pub(crate) struct LoadState {
    pub(crate) args: LoadArgs,
    pub(crate) stats: Mutex<LoadStats>,
    pub(crate) progress: LoadProgress,
    /// Setting this value stops the bulk load early. Only the first reason is kept, because later
    /// failures are consequences of the first.
    pub(crate) stop: SetOnce<StopReason>,
}

impl LoadState {
    pub(crate) fn new(args: LoadArgs, input_size_bytes: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            args,
            stats: Mutex::new(LoadStats::new()),
            progress: LoadProgress::new(input_size_bytes),
            stop: SetOnce::new(),
        })
    }

    /// Counts and reports a line that failed to load. Stops the load if the error limit is
    /// exceeded.
    pub(crate) fn record_error(&self, line: u64, error: &dyn Error, count: impl FnOnce(&mut LineCounts)) {
        let errors = {
            let mut stats = self.stats.lock();
            count(&mut stats.counts);
            stats.counts.errors()
        };
        self.progress.error(&format!("line {line}: {error}"));
        if errors > self.args.errors_max {
            let _ = self.stop.set(StopReason::TooManyErrors);
        }
    }
}
