//! Collects the progress of a running job.

use std::collections::BTreeMap;
use std::fmt::Display;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::jobs::{JobStatus, Report};

/// Maximum number of listed entries of missing data, which every node stores.
pub(crate) const MISSING_MAX: usize = 100_000;

/// The categories in which a job counts rows. Their names are the keys of [`Report::rows`].
#[derive(Debug, Clone, Copy, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RowOutcome {
    Unchanged,
    Repaired,
    Written,
    Deleted,
    /// A later delete marker was removed.
    Undeleted,
    /// The row was not restored, because it was erased after the restore point.
    SkippedErased,
    Missing,
    Warning,
}

#[derive(Debug)]
struct TimedReport {
    report: Report,
    phase_started_at: Instant,
}

/// Collects the [`Report`] of a running operation, and the names of missing data with the reasons.
#[derive(Debug)]
pub struct JobProgressTracker {
    current: Mutex<TimedReport>,
    missing: Mutex<BTreeMap<String, String>>,
    /// Replaces the job's message once the operation has repeated a failed step.
    retry_message: Mutex<Option<String>>,
}

impl Default for JobProgressTracker {
    fn default() -> Self {
        Self {
            current: Mutex::new(TimedReport {
                report: Report::default(),
                phase_started_at: Instant::now(),
            }),
            missing: Mutex::default(),
            retry_message: Mutex::default(),
        }
    }
}

impl JobProgressTracker {
    pub(crate) fn start(&self, phase: &str, total: u64) {
        let TimedReport {
            report,
            phase_started_at,
        } = &mut *self.current.lock();
        phase.clone_into(&mut report.phase);
        report.done = 0;
        report.total = total;
        report.bytes = 0;
        *phase_started_at = Instant::now();
    }

    pub(crate) fn advance(&self, done: u64) {
        self.current.lock().report.done += done;
    }

    pub(crate) fn add_bytes(&self, bytes: u64) {
        self.current.lock().report.bytes += bytes;
    }

    /// Counts a row, and keeps the first few examples of each outcome.
    pub(crate) fn count(&self, outcome: RowOutcome, example: impl FnOnce() -> Option<String>) {
        const EXAMPLES_MAX: u64 = 25;
        let report = &mut self.current.lock().report;
        let count = report.rows.entry(outcome.to_string()).or_default();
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
        self.count(RowOutcome::Warning, || Some(format!("warning: {warning}")));
    }

    /// Records data that a restore could not make readable.
    pub(crate) fn add_missing(&self, name: String, reason: &impl ToString) {
        let mut missing = self.missing.lock();
        if missing.len() >= MISSING_MAX || missing.insert(name, reason.to_string()).is_none() {
            self.count(RowOutcome::Missing, || None);
        }
    }

    /// Returns the number of rows with an outcome.
    pub(crate) fn total(&self, outcome: RowOutcome) -> u64 {
        self.current
            .lock()
            .report
            .rows
            .get(&outcome.to_string())
            .copied()
            .unwrap_or(0)
    }

    pub(crate) fn has_missing(&self) -> bool {
        self.total(RowOutcome::Missing) > 0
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
        let TimedReport {
            report,
            phase_started_at,
        } = &*self.current.lock();
        Report {
            elapsed: phase_started_at.elapsed(),
            ..report.clone()
        }
    }
}

pub(crate) fn retry_message(error: &dyn Display) -> String {
    format!("retrying after an error: {error}")
}
