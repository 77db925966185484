//! Collects the progress of a running job.

use std::collections::BTreeMap;
use std::fmt::Display;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::jobs::{JobStatus, Report};

/// Maximum number of listed entries of missing data, which every node stores.
pub(crate) const MISSING_MAX: usize = 100_000;

/// Collects the [`Report`] of a running operation, and the names of missing data with the reasons.
#[derive(Debug)]
pub struct JobProgressTracker {
    report: Mutex<(Report, Instant)>,
    missing: Mutex<BTreeMap<String, String>>,
    /// Replaces the job's message once the operation has repeated a failed step.
    retry_message: Mutex<Option<String>>,
}

impl Default for JobProgressTracker {
    fn default() -> Self {
        Self {
            report: Mutex::new((Report::default(), Instant::now())),
            missing: Mutex::default(),
            retry_message: Mutex::default(),
        }
    }
}

impl JobProgressTracker {
    pub(crate) fn start(&self, phase: &str, total: u64) {
        let (report, started) = &mut *self.report.lock();
        phase.clone_into(&mut report.phase);
        report.done = 0;
        report.total = total;
        report.bytes = 0;
        *started = Instant::now();
    }

    pub(crate) fn advance(&self, done: u64) {
        self.report.lock().0.done += done;
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.report.lock().0.bytes += bytes;
    }

    /// Counts a row, and keeps the first few examples of each outcome.
    pub(crate) fn count(&self, outcome: &str, example: impl FnOnce() -> Option<String>) {
        const EXAMPLES_MAX: u64 = 25;
        let report = &mut self.report.lock().0;
        let count = report.rows.entry(outcome.to_owned()).or_default();
        *count += 1;
        if *count <= EXAMPLES_MAX {
            report.examples.extend(example());
        }
    }

    /// Publishes the error after which a step is repeated. `None` reports that the step has ended.
    pub(crate) fn set_retrying(&self, error: Option<&dyn Display>) {
        *self.retry_message.lock() = Some(error.map(retry_message).unwrap_or_default());
    }

    pub(crate) fn warn(&self, warning: &str) {
        self.count("warning", || Some(format!("warning: {warning}")));
    }

    /// Records data that a restore could not make readable.
    pub(crate) fn add_missing(&self, name: String, reason: &impl ToString) {
        let mut missing = self.missing.lock();
        if missing.len() >= MISSING_MAX || missing.insert(name, reason.to_string()).is_none() {
            self.count("missing", || None);
        }
    }

    /// Returns the number of rows with an outcome.
    pub(crate) fn total(&self, outcome: &str) -> u64 {
        self.report.lock().0.rows.get(outcome).copied().unwrap_or(0)
    }

    /// Describes up to `limit` entries of missing data.
    pub(crate) fn missing(&self, limit: usize) -> Vec<String> {
        let missing = self.missing.lock();
        missing
            .iter()
            .take(limit)
            .map(|(name, reason)| format!("{name}: {reason}"))
            .collect()
    }

    /// Returns `status` with the current progress.
    pub(super) fn update(&self, status: JobStatus) -> JobStatus {
        let message = self.retry_message.lock().clone();
        JobStatus {
            state: status.state,
            message: message.unwrap_or(status.message),
            report: self.report(),
        }
    }

    pub fn report(&self) -> Report {
        let (report, started) = &*self.report.lock();
        Report {
            elapsed: started.elapsed(),
            ..report.clone()
        }
    }
}

pub(crate) fn retry_message(error: &dyn Display) -> String {
    format!("retrying after an error: {error}")
}
