//! Settings and state shared by all connections of a bulk load.

use std::error::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::SetOnce;

use super::progress::Progress;
use super::record::Format;
use super::stats::{Counts, LoadStats, StopReason};
use crate::model::ids::Namespace;

/// Settings for a bulk load.
pub(crate) struct Plan {
    pub(crate) namespace: Namespace,
    /// Input format, or `None` to detect it from the first line.
    pub(crate) format: Option<Format>,
    /// Overrides the content type inferred for each record.
    pub(crate) content_type: Option<String>,
    pub(crate) ttl_seconds: Option<u64>,
    /// Number of concurrent requests.
    pub(crate) connections: u16,
    /// Maximum number of retries per record.
    pub(crate) retries_max: u32,
    /// Number of errors tolerated before the load stops.
    pub(crate) errors_max: u64,
}

/// State shared by all connections of a bulk load.
pub(crate) struct Shared {
    pub(crate) plan: Plan,
    pub(crate) stats: Mutex<LoadStats>,
    pub(crate) progress: Progress,
    /// Setting this value stops the bulk load early. Only the first reason is kept, because later
    /// failures are consequences of the first.
    pub(crate) stop: SetOnce<StopReason>,
}

impl Shared {
    pub(crate) fn new(plan: Plan, input_size_bytes: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            plan,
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
        if errors > self.plan.errors_max {
            let _ = self.stop.set(StopReason::TooManyErrors);
        }
    }
}
