//! (k) Region health does not flap. It improves only after the configured stabilization period,
//! which bounds the transition rate, and an unhealthy region always passes through the recovering
//! state. The wait for convergence separately checks that every region ends up healthy.

use std::time::Duration;

use atoll_core::model::health::RegionState;

use super::analysis::Analysis;
use super::report::Report;
use crate::evidence::HealthHistory;

/// Maximum transitions per stabilization period: one each to recovering, healthy, degraded and
/// unhealthy.
const TRANSITIONS_PER_PERIOD: u128 = 4;
/// Extra transitions allowed for a region that starts empty. It may discover once that it is
/// missing data, enter recovery, and leave it without a stabilization period.
const JOIN_TRANSITIONS: u128 = 2;

pub(crate) fn check(analysis: &Analysis<'_>, report: &mut Report) {
    for history in &analysis.evidence.health {
        check_history(history, report);
    }
}

fn check_history(history: &HealthHistory, report: &mut Report) {
    let region = history.region;
    let stabilization_ms = history.stabilization_ms;
    let period_micros = Duration::from_millis(stabilization_ms).as_micros().max(1);
    let bound =
        JOIN_TRANSITIONS + TRANSITIONS_PER_PERIOD * (history.duration.as_micros() / period_micros + 1);
    // The bound is inclusive.
    if history.transitions.len() as u128 > bound {
        report.add(format!(
            "{region} changed state {} times within {:?}, more than {bound}: {:?}",
            history.transitions.len(),
            history.duration,
            history.transitions
        ));
    }
    for pair in history.transitions.windows(2) {
        let entered = &pair[0];
        let left = &pair[1];
        let stayed_ms = left.at.millis_since(entered.at);
        // For a quarantine, the stabilization period starts at the last rejected timestamp, which
        // may precede the transition.
        let mut reasons = entered.reasons.iter();
        let is_better = match (left.from, left.to) {
            (RegionState::Unhealthy, _) => true,
            (RegionState::Degraded, RegionState::Healthy) => {
                !reasons.any(|reason| reason.contains("quarantined"))
            }
            _ => false,
        };
        if is_better && stayed_ms < stabilization_ms {
            let state = left.from.name();
            report.add(format!(
                "{region} was {state} for only {stayed_ms} ms, less than its stabilization \
                 period of {stabilization_ms} ms: {pair:?}"
            ));
        }
        if left.from == RegionState::Unhealthy && left.to != RegionState::Recovering {
            report.add(format!("{region} skipped the recovering state: {pair:?}"));
        }
        if entered.to != left.from {
            report.add(format!("{region} made an unrecorded state transition: {pair:?}"));
        }
    }
}
