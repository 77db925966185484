//! Settings and state shared by all connections of a bulk load.

use std::error::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::LoadArgs;
use super::progress::Progress;
use super::stats::{Counts, LoadStats, StopReason};

/// State shared by all connections of a bulk load.
pub(crate) struct Shared {
    pub(crate) args: LoadArgs,
    pub(crate) stats: Mutex<LoadStats>,
    pub(crate) progress: Progress,
    /// Setting this value stops the bulk load early. Only the first reason is kept, because later
    /// failures are consequences of the first.
    pub(crate) stop: SetOnce<StopReason>,
}

impl Shared {
    pub(crate) fn new(args: LoadArgs, input_size_bytes: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            args,
            stats: Mutex::new(LoadStats::new()),
            progress: Progress::new(input_size_bytes),
            stop: SetOnce::new(),
        })
    }

    /// Counts and reports a line that failed to load. Stops the load if the error limit is
    /// exceeded.
    pub(crate) fn record_error(&self, line: u64, error: &dyn Error, count: impl FnOnce(&mut Counts)) {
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
