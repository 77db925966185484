//! Metrics for erasures.

use std::sync::atomic::Ordering;

use atoll_runtime::telemetry::ErasureCounts;

use crate::metrics::page::MetricsPage;

pub(crate) fn render_erasures(page: &mut MetricsPage, counts: &ErasureCounts) {
    page.help("Erasures that have not completed in all regions")
        .gauge("erasures_pending", counts.pending.load(Ordering::Relaxed));
    let oldest_ms = counts.oldest_age_ms.load(Ordering::Relaxed);
    page.help("Time since the oldest pending erasure was requested; 0 if no erasure is pending")
        .gauge("erasure_pending_seconds", oldest_ms as f64 / 1000.0);
    page.help("Rows that this node deleted for erasures")
        .counter("erased_rows", counts.rows.get());
}
