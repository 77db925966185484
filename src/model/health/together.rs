//! The state of a region of several nodes: each judges by what it sees, and hears what the others have found.

use serde::{Deserialize, Serialize};

use crate::model::health::state::RegionState;
use crate::model::ids::NodeId;

/// What a node has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHealth {
    /// The state.
    pub state: RegionState,
    /// Why it is not healthy.
    pub reasons: Vec<String>,
}

/// What a node says of its region. Its own trouble comes first: where it does not serve, it must say so, whatever the others do. Trouble
/// of others degrades the region, and is told wherever one asks. That one of them has just started is none.
#[must_use]
pub fn together(own: NodeHealth, others: &[(NodeId, NodeHealth)]) -> NodeHealth {
    if !own.state.takes_traffic() {
        return own;
    }
    let mut region = own;
    for (node, health) in others {
        if !matches!(health.state, RegionState::Degraded | RegionState::Unhealthy) {
            continue;
        }
        region.state = RegionState::Degraded;
        for reason in &health.reasons {
            // What both see is said once.
            if !region.reasons.contains(reason) {
                region.reasons.push(format!("{node}: {reason}"));
            }
        }
    }
    region
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(state: RegionState, reason: Option<&str>) -> NodeHealth {
        NodeHealth {
            state,
            reasons: reason.into_iter().map(str::to_owned).collect(),
        }
    }

    fn seen(own: NodeHealth, other: NodeHealth) -> NodeHealth {
        together(own, &[("n2".parse().unwrap(), other)])
    }

    #[test]
    fn trouble_of_one_node_degrades_the_region_wherever_one_asks() {
        let healthy = health(RegionState::Healthy, None);
        let full = health(RegionState::Unhealthy, Some("the disk is full"));
        let degraded = health(RegionState::Degraded, Some("n2: the disk is full"));
        assert_eq!(seen(healthy.clone(), full.clone()), degraded);
        assert_eq!(
            seen(full.clone(), healthy.clone()),
            full,
            "an unhealthy node reports its local state"
        );
        let clock = health(RegionState::Degraded, Some("a clock is wrong"));
        assert_eq!(
            seen(clock.clone(), clock.clone()),
            clock,
            "duplicate reasons are reported once"
        );
        assert_eq!(seen(clock.clone(), healthy.clone()), clock);
        let starting = health(RegionState::Recovering, Some("it has just started"));
        assert_eq!(seen(healthy.clone(), starting), healthy);
    }
}
