//! Metrics for the supervision tree. Workers that share a name are summed, so the number of series
//! does not depend on the number of partitions or peers.

use atoll_runtime::supervision::{ActivityTotals, Registry};

use crate::metrics::page::{MetricsPage, label};

pub fn render_workers(page: &mut MetricsPage, workers: &Registry) {
    let by_name = &workers.totals();
    let samples = |value: fn(&ActivityTotals) -> u64| {
        by_name
            .iter()
            .map(move |(name, totals)| (label("worker", name), value(totals)))
    };
    page.help("Background workers that have failed repeatedly or permanently")
        .gauges("workers_failing", samples(|totals| totals.failing));
    page.help("Successful runs of background workers")
        .counters("worker_runs", samples(|totals| totals.runs));
    page.help("Errors and panics of background workers, including errors caused by peers or a full disk")
        .counters("worker_errors", samples(|totals| totals.errors));
    page.help("Restarts of background workers after a crash")
        .counters("worker_restarts", samples(|totals| totals.restarts));
    let partitions = by_name.get("partitions/partition");
    page.help("Partition restarts after a failure").counter(
        "partition_restarts",
        partitions.map_or(0, |totals| totals.restarts),
    );
}
