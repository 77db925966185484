//! Request counts and latencies by route, method, consistency level and status. Each request kind
//! has a fixed table slot, so recording a request takes a few additions and no locking, allocation
//! or hashing.

use std::sync::OnceLock;

use atoll_api::{ObservedRequest, RequestKind};
use atoll_cluster::health::RequestTotals;
use atoll_runtime::telemetry::{Counter, Histogram};

use crate::metrics::page::{MetricsPage, label};

/// Latency histogram buckets in microseconds. They range from the duration of an in-memory read to
/// the maximum request timeout. The default 5 s timeout is a bucket boundary, so timed-out requests
/// fall into the next bucket.
const LATENCIES: [u64; 18] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// Lowest status code counted. The API returns only codes from 100 to 599.
const STATUS_MIN: u16 = 100;
const STATUSES: usize = 500;

/// Latency and status counts for one request kind.
struct KindStats {
    latency: Histogram,
    statuses: Box<[Counter]>,
}

impl Default for KindStats {
    fn default() -> Self {
        Self {
            latency: Histogram::new(&LATENCIES),
            statuses: (0..STATUSES).map(|_| Counter::default()).collect(),
        }
    }
}

/// Request statistics of a node, allocated on first use for each request kind.
pub(crate) struct RequestTable(Box<[OnceLock<KindStats>]>);

impl Default for RequestTable {
    fn default() -> Self {
        Self((0..RequestKind::count()).map(|_| OnceLock::new()).collect())
    }
}

impl RequestTable {
    pub(crate) fn record(&self, request: &ObservedRequest) {
        let kind = self.0[request.kind.index()].get_or_init(KindStats::default);
        let micros = u64::try_from(request.duration.as_micros()).unwrap_or(u64::MAX);
        kind.latency.observe(micros);
        let index = usize::from(request.status.as_u16() - STATUS_MIN);
        if let Some(count) = kind.statuses.get(index) {
            count.increment();
        }
    }

    /// Sums the statistics of data and S3 requests.
    pub(crate) fn totals(&self) -> RequestTotals {
        let mut totals = RequestTotals::default();
        for (index, stats) in self.0.iter().enumerate() {
            let Some(stats) = stats.get() else { continue };
            let route = RequestKind::from_index(index).route();
            if matches!(route, "s3" | "website") || route.starts_with("/v1/data") {
                let server_errors = &stats.statuses[usize::from(500 - STATUS_MIN)..];
                totals.errors += server_errors.iter().map(Counter::get).sum::<u64>();
                totals.count += stats.statuses.iter().map(Counter::get).sum::<u64>();
                totals.seconds += stats.latency.sum() as f64 / 1e6;
            }
        }
        totals
    }

    /// Returns the labels and statistics of each request kind seen so far.
    fn kinds(&self) -> impl Iterator<Item = (String, &KindStats)> {
        let slots = self.0.iter().enumerate();
        slots.filter_map(|(index, counts)| {
            let counts = counts.get()?;
            let kind = RequestKind::from_index(index);
            let labels = [
                label("route", kind.route()),
                label("method", kind.method()),
                label("level", kind.level()),
            ];
            Some((labels.concat(), counts))
        })
    }

    pub(crate) fn render(&self, page: &mut MetricsPage) {
        let completed = self.kinds().flat_map(|(labels, kind)| {
            let statuses = (STATUS_MIN..).zip(kind.statuses.iter());
            let counts = statuses
                .map(|(status, count)| (status, count.get()))
                .filter(|(_, count)| *count > 0);
            counts.map(move |(status, count)| {
                let status = label("status", &status.to_string());
                (format!("{labels}{status}"), count)
            })
        });
        page.help("Completed HTTP requests")
            .counters("requests", completed);
        let latencies = self.kinds().map(|(labels, kind)| (labels, &kind.latency));
        page.help("HTTP request latency")
            .histograms("request_seconds", 1e6, latencies);
    }
}
