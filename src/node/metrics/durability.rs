//! Metrics for the redundancy of the region's data, and for the conditions that components report.

use std::collections::BTreeMap;

use atoll_cluster::health::{DataDurability, HealthChecker};
use atoll_core::model::durability::DurabilityState;
use atoll_core::model::health::{Severity, Subject};

use crate::metrics::page::{MetricsPage, label};

/// Renders the values of one engine. All nodes of a region report the same survey.
pub(crate) fn render_durability(page: &mut MetricsPage, checker: &HealthChecker) {
    let mut report = checker.durability_report();
    report.data.retain(|data| data.placement.is_none());
    let by_kind = |value: fn(&DataDurability) -> Option<i64>| {
        let kinds = report.data.iter();
        kinds.filter_map(move |data| Some((label("kind", &data.kind.to_string()), value(data)?)))
    };
    page.help("Further failures that the data survives, in stores for cold data and backups and otherwise in nodes; -1 if unknown")
        .gauges(
            "durability_failure_tolerance",
            by_kind(|data| match data.state {
                DurabilityState::Unknown => Some(-1),
                _ => data.failure_tolerance?.try_into().ok(),
            }),
        );
    page.help(
        "State of the region's data: 0 complete, 1 reduced, 2 unknown, 3 at risk, 4 unavailable, 5 lost",
    )
    .gauges("durability_state", by_kind(|data| Some(data.state as i64)));
    page.help("Partitions or chunks that the region is copying, moving or fetching")
        .gauges(
            "durability_rebuilding",
            by_kind(|data| data.rebuilding.try_into().ok()),
        );
    page.help("Age of the survey from which the durability metrics are derived")
        .gauge("durability_age_seconds", report.age_ms as f64 / 1000.0);
    // One series always exists, so that dashboards can distinguish zero from a missing metric.
    let mut counts = BTreeMap::from([((Subject::Disks, Severity::Warning), 0_u64)]);
    for condition in checker.conditions.all() {
        *counts.entry((condition.subject, condition.severity)).or_default() += 1;
    }
    let samples = counts.into_iter().map(|((subject, severity), count)| {
        (
            label("subject", &subject.to_string()) + &label("severity", &severity.to_string()),
            count,
        )
    });
    page.help("Problems that this node's components report, which `atoll status` describes")
        .gauges("health_conditions", samples);
}
