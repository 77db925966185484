//! Running statistics and final summary of a bulk load.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::text;

/// Highest latency that the histogram tracks. Higher values are clamped. Large enough to cover the
/// retries of one record.
const LATENCY_MICROS_MAX: u64 = 3_600_000_000;

/// Counts of input lines by outcome.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct LineCounts {
    pub(crate) loaded: u64,
    /// Records that were rejected or ran out of retries.
    pub(crate) failed: u64,
    /// Lines that could not be parsed.
    pub(crate) malformed: u64,
    /// Records that were unsent or unacknowledged when the load was stopped.
    pub(crate) unconfirmed: u64,
    pub(crate) retries: u64,
    pub(crate) value_bytes: u64,
}

/// Statistics of a bulk load in progress.
pub(crate) struct LoadStats {
    pub(crate) counts: LineCounts,
    pub(crate) input_bytes: u64,
    latencies: Histogram<u64>,
}

/// Reason why a load stopped before the end of its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StopReason {
    /// The user pressed Ctrl-C.
    Interrupted,
    TooManyErrors,
    /// A node was still unreachable after all retries of a record, so later records would also
    /// fail.
    NodeUnreachable,
    InputFailed,
}

/// The result of a load. Latencies are from a record's first attempt to its acknowledgement,
/// retries included.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct LoadSummary {
    #[serde(flatten)]
    pub(crate) counts: LineCounts,
    pub(crate) duration_seconds: f64,
    pub(crate) rate_per_second: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
    pub(crate) stopped: Option<StopReason>,
}

impl LineCounts {
    /// Returns the number of failed and malformed lines.
    pub(crate) fn errors(&self) -> u64 {
        self.failed + self.malformed
    }
}

impl LoadStats {
    pub(crate) fn new() -> Self {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MICROS_MAX, 3);
        Self {
            counts: LineCounts::default(),
            input_bytes: 0,
            latencies: latencies.expect("the constant histogram bounds are valid"),
        }
    }

    /// Counts an acknowledged record. `latency` is measured from the first attempt.
    pub(crate) fn record_loaded(&mut self, latency: Duration, value_bytes: usize) {
        self.counts.loaded += 1;
        self.counts.value_bytes += value_bytes as u64;
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.latencies.saturating_record(micros);
    }

    /// Builds the summary of a load that ran for `duration`.
    pub(crate) fn summarize(&self, duration: Duration, stopped: Option<StopReason>) -> LoadSummary {
        let milliseconds = |micros: u64| micros as f64 / 1000.0;
        let quantile = |quantile| milliseconds(self.latencies.value_at_quantile(quantile));
        let seconds = duration.as_secs_f64();
        LoadSummary {
            counts: self.counts,
            duration_seconds: seconds,
            rate_per_second: if seconds > 0.0 {
                self.counts.loaded as f64 / seconds
            } else {
                0.0
            },
            p50_ms: quantile(0.5),
            p99_ms: quantile(0.99),
            max_ms: milliseconds(self.latencies.max()),
            stopped,
        }
    }
}

impl LoadSummary {
    /// Whether every line of the input is in the store.
    pub(crate) fn is_complete(&self) -> bool {
        self.counts.errors() == 0 && self.counts.unconfirmed == 0 && self.stopped.is_none()
    }

    /// Formats the summary as human-readable lines.
    pub(crate) fn lines(&self) -> Vec<String> {
        let counts = &self.counts;
        let mut lines = vec![format!(
            "loaded    {} in {} ({:.0}/s)",
            text::plural(counts.loaded, "record"),
            text::milliseconds((self.duration_seconds * 1000.0).round()),
            self.rate_per_second
        )];
        if counts.loaded > 0 {
            let [p50, p99, max] = [self.p50_ms, self.p99_ms, self.max_ms].map(text::milliseconds);
            lines.push(format!("latency   p50 {p50}, p99 {p99}, max {max}"));
        }
        for (name, number, meaning) in [
            ("retries", counts.retries, "repeated attempts"),
            ("failed", counts.failed, "rejected by the node, or out of retries"),
            ("malformed", counts.malformed, "not a record"),
            (
                "stopped",
                counts.unconfirmed,
                "read but not confirmed; load the input again",
            ),
        ] {
            if number > 0 {
                lines.push(format!("{name:<9} {} {meaning}", text::count(number)));
            }
        }
        let stopped = self.stopped.map(|reason| match reason {
            StopReason::Interrupted => "interrupted: the rest of the input was not read",
            StopReason::TooManyErrors => "too many errors: the rest of the input was not read",
            StopReason::NodeUnreachable => {
                "the node is no longer reachable: the rest of the input was not read"
            }
            StopReason::InputFailed => "the input could not be read completely",
        });
        lines.extend(stopped.map(str::to_owned));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_reports_counts_rate_and_latency() {
        let mut stats = LoadStats::new();
        for ms in 1..=100 {
            stats.record_loaded(Duration::from_millis(ms), 10);
        }
        let summary = stats.summarize(Duration::from_secs(4), None);
        assert_eq!((summary.counts.loaded, summary.counts.value_bytes), (100, 1000));
        assert!((summary.rate_per_second - 25.0).abs() < 1e-9);
        assert!((summary.p50_ms - 50.0).abs() < 0.1, "{}", summary.p50_ms);
        assert!((summary.p99_ms - 99.0).abs() < 0.1, "{}", summary.p99_ms);
        assert!(summary.is_complete());
        assert_eq!(summary.lines()[0], "loaded    100 records in 4.0 s (25/s)");
        stats.counts.malformed = 1;
        assert!(!stats.summarize(Duration::from_secs(4), None).is_complete());
    }

    #[test]
    fn empty_load_is_complete_unless_stopped() {
        let summary = LoadStats::new().summarize(Duration::ZERO, None);
        assert!(summary.is_complete());
        assert_eq!(summary.lines(), ["loaded    0 records in 0 ms (0/s)"]);
        let summary = LoadStats::new().summarize(Duration::ZERO, Some(StopReason::Interrupted));
        assert!(!summary.is_complete());
        assert_eq!(serde_json::to_value(&summary).unwrap()["stopped"], "interrupted");
    }
}
