//! Requests by route, method, level and status, with their latency. Each kind of request has a place in a table, so that
//! counting one is a few additions: no lock, no allocation, nothing hashed.

use std::sync::OnceLock;

use crate::api::{ObservedRequest, RequestKind};
use crate::context::counts::{Counter, Histogram};
use crate::node::metrics_page::{Page, label};

/// In microseconds: from what a read from memory takes to the longest that a client may wait. The deadline of 5 s is the end of a
/// range, so that what has hit it is in the next.
const LATENCIES: [u64; 18] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// HTTP knows statuses from 100 to 999, and this surface gives none from 600 on.
const STATUS_MIN: u16 = 100;
const STATUSES: usize = 500;

/// Requests of one kind.
struct Kind {
    latency: Histogram,
    statuses: Box<[Counter]>,
}

impl Default for Kind {
    fn default() -> Self {
        Self {
            latency: Histogram::new(&LATENCIES),
            statuses: (0..STATUSES).map(|_| Counter::default()).collect(),
        }
    }
}

/// The requests of a node. Kinds that never came take no room.
pub(super) struct RequestTable(Box<[OnceLock<Kind>]>);

impl Default for RequestTable {
    fn default() -> Self {
        Self((0..RequestKind::count()).map(|_| OnceLock::new()).collect())
    }
}

impl RequestTable {
    pub(super) fn note(&self, request: &ObservedRequest) {
        let kind = self.0[request.kind.place()].get_or_init(Kind::default);
        let micros = u64::try_from(request.duration.as_micros()).unwrap_or(u64::MAX);
        kind.latency.note(micros);
        let place = usize::from(request.status.as_u16() - STATUS_MIN);
        if let Some(count) = kind.statuses.get(place) {
            count.note();
        }
    }

    /// Those that came, with their labels.
    fn kinds(&self) -> impl Iterator<Item = (String, &Kind)> {
        let places = self.0.iter().enumerate();
        places.filter_map(|(place, counts)| {
            let (counts, kind) = (counts.get()?, RequestKind::at(place));
            let labels = [
                label("route", kind.route()),
                label("method", kind.method()),
                label("level", kind.level()),
            ];
            Some((labels.concat(), counts))
        })
    }

    pub(super) fn show(&self, page: &mut Page) {
        let answered = self.kinds().flat_map(|(labels, kind)| {
            let statuses = (STATUS_MIN..).zip(kind.statuses.iter());
            let counts = statuses.map(|(status, count)| (status, count.get()));
            let counts = counts.filter(|(_, count)| *count > 0);
            counts.map(move |(status, count)| {
                let status = label("status", &status.to_string());
                (format!("{labels}{status}"), count)
            })
        });
        page.about("Completed HTTP requests")
            .counters("requests", answered);
        let latencies = self.kinds().map(|(labels, kind)| (labels, &kind.latency));
        page.about("HTTP request latency")
            .histograms("request_seconds", 1e6, latencies);
    }
}
