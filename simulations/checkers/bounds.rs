//! (i) Resource bounds: no gauge ever exceeds its limit.

use super::report::Report;
use super::study::Study;

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    // The limit is inclusive.
    for gauge in study
        .evidence
        .gauges
        .iter()
        .filter(|gauge| gauge.value > gauge.limit)
    {
        report.add(format!(
            "{} of {} was {} at {}, over its limit of {}",
            gauge.name, gauge.region, gauge.value, gauge.at, gauge.limit
        ));
    }
}
