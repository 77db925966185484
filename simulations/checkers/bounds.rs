//! (i) Resource bounds: no gauge ever exceeds its limit.

use super::analysis::Analysis;
use super::report::Report;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    // The limit is inclusive.
    for gauge in analysis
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
