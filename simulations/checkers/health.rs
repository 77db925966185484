//! (k) The state of a region does not flap: it gets better only after it was calm for as long as its configuration says,
//! and so changes only so often; and unhealthy regions recover before they are healthy. That every region is healthy in
//! the end is part of settling.

use std::time::Duration;

use atoll::model::health::RegionState;

use crate::evidence::HealthHistory;

use super::report::Report;
use super::study::Study;

/// States that a calm can bring: from one calm to the next a region becomes recovering or healthy, degraded, and unhealthy
/// once each at most.
const CHANGES_PER_CALM: u128 = 4;
/// A region that begins empty may hear, once, that it lacks something: it recovers, and comes back without a calm.
const CHANGES_OF_JOINING: u128 = 2;

pub(crate) fn check(study: &Study<'_>, report: &mut Report) {
    for history in &study.evidence.health {
        check_history(history, report);
    }
}

fn check_history(history: &HealthHistory, report: &mut Report) {
    let (region, calm_ms) = (history.region, history.calm_ms);
    let calm = Duration::from_millis(calm_ms).as_micros().max(1);
    let bound = CHANGES_OF_JOINING + CHANGES_PER_CALM * (history.lasted.as_micros() / calm + 1);
    // `>`: the bound itself may be reached.
    if history.transitions.len() as u128 > bound {
        report.add(format!(
            "{region} changed state {} times within {:?}, more than {bound}: {:?}",
            history.transitions.len(),
            history.lasted,
            history.transitions
        ));
    }
    for pair in history.transitions.windows(2) {
        let (entered, left) = (&pair[0], &pair[1]);
        let stayed_ms = left.at.millis_since(entered.at);
        // The calm of a quarantine is counted from the last stamp that was refused, which may have been earlier.
        let mut reasons = entered.reasons.iter();
        let is_better = match (left.from, left.to) {
            (RegionState::Unhealthy, _) => true,
            (RegionState::Degraded, RegionState::Healthy) => {
                !reasons.any(|reason| reason.contains("quarantined"))
            }
            _ => false,
        };
        if is_better && stayed_ms < calm_ms {
            let state = left.from.name();
            report.add(format!(
                "{region} was {state} for only {stayed_ms} ms, less than its stabilization \
                 period of {calm_ms} ms: {pair:?}"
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
