//! Benchmark statistics: response counts, throughput and latency.

use std::collections::BTreeMap;
use std::time::Instant;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::text;

/// Highest latency that the histogram tracks, in nanoseconds (one minute).
const LATENCY_NS_MAX: u64 = 60_000_000_000;

/// Accumulates response counts and latencies.
#[derive(Debug)]
pub(super) struct BenchStats {
    /// Whether a 404 response counts as a miss instead of a failure.
    may_miss: bool,
    latencies: Histogram<u64>,
    /// End of the warm-up. Requests scheduled before this time are not counted.
    measure_from: Instant,
    last_response_at: Instant,
    responses: u64,
    counted: u64,
    statuses: BTreeMap<u16, u64>,
    /// Status and start of the body of the first error response.
    first_failure: Option<String>,
    outstanding: u64,
    unsent: u64,
}

impl BenchStats {
    pub(super) fn new(may_miss: bool) -> Self {
        let latencies = Histogram::new_with_bounds(1000, LATENCY_NS_MAX, 3);
        Self {
            may_miss,
            latencies: latencies.expect("the constant histogram bounds are valid"),
            measure_from: Instant::now(),
            last_response_at: Instant::now(),
            responses: 0,
            counted: 0,
            statuses: BTreeMap::new(),
            first_failure: None,
            outstanding: 0,
            unsent: 0,
        }
    }

    pub(super) fn start(&mut self, measure_from: Instant) {
        self.measure_from = measure_from;
        self.last_response_at = measure_from;
    }

    /// Returns the total number of responses, including the warm-up.
    pub(super) fn responses(&self) -> u64 {
        self.responses
    }

    /// Records the response to a request that was scheduled for `due`.
    pub(super) fn record(&mut self, status: u16, due: Instant, text: impl FnOnce() -> String) {
        self.responses += 1;
        if !self.is_success(status) && self.first_failure.is_none() {
            self.first_failure = Some(format!("{status}: {}", text()));
        }
        if due < self.measure_from {
            return;
        }
        let now = Instant::now();
        self.last_response_at = now;
        self.counted += 1;
        *self.statuses.entry(status).or_default() += 1;
        self.record_latency(due, now);
    }

    /// Records a scheduled request that could not be sent before the run ended. The time until
    /// `end` is a lower bound on its latency.
    pub(super) fn record_unsent(&mut self, due: Instant, end: Instant) {
        self.unsent += 1;
        self.record_latency(due, end);
    }

    fn record_latency(&mut self, due: Instant, at: Instant) {
        let latency = at.saturating_duration_since(due).as_nanos();
        self.latencies
            .saturating_record(u64::try_from(latency).unwrap_or(u64::MAX));
    }

    fn is_success(&self, status: u16) -> bool {
        matches!(status, 200..=399) || (status == 404 && self.may_miss)
    }

    pub(super) fn finish(&mut self, outstanding: u64) {
        self.outstanding = outstanding;
    }

    /// Builds the summary. `client_us` is the total CPU time used by the client, in microseconds.
    pub(super) fn summarize(self, params: BenchParams, client_us: Option<f64>) -> BenchSummary {
        let seconds = self
            .last_response_at
            .duration_since(self.measure_from)
            .as_secs_f64();
        let quantile = |quantile| self.latencies.value_at_quantile(quantile) as f64 / 1e6;
        let failed = self
            .statuses
            .iter()
            .filter(|(status, _)| !self.is_success(**status));
        let missing = self.statuses.get(&404).filter(|_| self.may_miss);
        BenchSummary {
            what: params,
            requests: self.counted,
            failed: failed.map(|(_, count)| count).sum::<u64>() + self.outstanding,
            missing: missing.copied().unwrap_or(0),
            unsent: self.unsent,
            duration_seconds: seconds,
            rate_per_second: if seconds > 0.0 {
                self.counted as f64 / seconds
            } else {
                0.0
            },
            mean_ms: self.latencies.mean() / 1e6,
            p50_ms: quantile(0.5),
            p90_ms: quantile(0.9),
            p99_ms: quantile(0.99),
            p999_ms: quantile(0.999),
            max_ms: self.latencies.max() as f64 / 1e6,
            client_us_per_request: client_us
                .filter(|_| self.responses > 0)
                .map(|us| us / self.responses as f64),
            first_failure: self.first_failure,
        }
    }
}

/// Benchmark parameters reported with the results.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct BenchParams {
    pub(super) mix: &'static str,
    pub(super) connections: u16,
    pub(super) value_bytes: usize,
    /// Target requests per second for an open-loop run, or `None` for a closed-loop run. Open-loop
    /// runs measure latency from the scheduled send time.
    pub(super) rate_wanted: Option<f64>,
}

/// Results of a benchmark run.
#[derive(Debug, Clone, Serialize)]
pub(super) struct BenchSummary {
    #[serde(flatten)]
    what: BenchParams,
    requests: u64,
    failed: u64,
    /// Reads of nonexistent keys.
    missing: u64,
    /// Requests that an open-loop run scheduled but never sent because all connections were busy.
    unsent: u64,
    duration_seconds: f64,
    rate_per_second: f64,
    mean_ms: f64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
    /// Client CPU time per request, in microseconds.
    client_us_per_request: Option<f64>,
    /// The first error response.
    first_failure: Option<String>,
}

impl BenchSummary {
    /// Returns whether no request failed. Warm-up failures count only if nothing was measured.
    pub(super) fn is_success(&self) -> bool {
        self.failed == 0 && (self.requests > 0 || self.first_failure.is_none())
    }

    /// Formats the summary as human-readable lines.
    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{:<9} {} in {:.1} s ({:.0}/s)",
            self.what.mix,
            text::plural(self.requests, "request"),
            self.duration_seconds,
            self.rate_per_second
        )];
        let latencies = [self.p50_ms, self.p90_ms, self.p99_ms, self.p999_ms, self.max_ms];
        let [p50, p90, p99, p999, max] = latencies.map(|ms| format!("{ms:.2}"));
        lines.push(format!(
            "latency   p50 {p50}, p90 {p90}, p99 {p99}, p99.9 {p999}, max {max} ms"
        ));
        if let Some(us) = self.client_us_per_request {
            lines.push(format!("client    {us:.1} µs of CPU time per request"));
        }
        let mut count = |name: &str, number: u64, meaning: &str| {
            if number > 0 {
                lines.push(format!("{name:<9} {} {meaning}", text::count(number)));
            }
        };
        count("missing", self.missing, "reads of keys that do not exist");
        count(
            "unsent",
            self.unsent,
            "scheduled, but all connections were busy until the run ended",
        );
        count("failed", self.failed, "rejected or received no response");
        if let Some(failure) = &self.first_failure {
            lines.push(format!("first     {}", text::escape(failure)));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PARAMS: BenchParams = BenchParams {
        mix: "put",
        connections: 1,
        value_bytes: 1,
        rate_wanted: None,
    };

    #[test]
    fn warm_up_requests_are_not_counted() {
        let mut stats = BenchStats::new(true);
        let start = Instant::now();
        stats.start(start + Duration::from_secs(1));
        stats.record(204, start, String::new);
        stats.record(503, start + Duration::from_secs(2), || "busy".to_owned());
        stats.record(404, start + Duration::from_secs(2), String::new);
        assert_eq!(stats.responses(), 3);
        let summary = stats.summarize(PARAMS, Some(30.0));
        assert_eq!((summary.requests, summary.failed, summary.missing), (2, 1, 1));
        assert_eq!(summary.first_failure.as_deref(), Some("503: busy"));
        assert_eq!(summary.client_us_per_request, Some(10.0));
    }

    #[test]
    fn warm_up_failure_fails_a_run_without_measurements() {
        let mut stats = BenchStats::new(false);
        let start = Instant::now();
        stats.start(start + Duration::from_secs(1));
        stats.record(404, start, String::new);
        assert!(!stats.summarize(PARAMS, None).is_success());
    }

    #[test]
    fn not_found_counts_as_failure_for_writes() {
        let mut stats = BenchStats::new(false);
        stats.record(404, Instant::now(), || "NoSuchBucket".to_owned());
        let summary = stats.summarize(PARAMS, None);
        assert_eq!((summary.failed, summary.missing), (1, 0));
        assert_eq!(summary.first_failure.as_deref(), Some("404: NoSuchBucket"));
    }

    #[test]
    fn unsent_request_latency_extends_to_end_of_run() {
        let mut stats = BenchStats::new(false);
        let start = Instant::now();
        stats.record_unsent(start, start + Duration::from_secs(3));
        let summary = stats.summarize(PARAMS, None);
        assert!((summary.p50_ms - 3000.0).abs() < 10.0);
        assert!(summary.lines().iter().any(|line| line.starts_with("unsent")));
    }
}
