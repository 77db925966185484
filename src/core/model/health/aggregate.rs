//! Aggregates the health of a multi-node region from the local result and the reports of the other
//! nodes.

use serde::{Deserialize, Serialize};

use crate::model::health::state::RegionState;
use crate::model::ids::NodeId;

/// The result of one node's health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHealth {
    pub state: RegionState,
    /// Reasons why the node is not healthy.
    pub reasons: Vec<String>,
}

/// Returns the region health that this node reports.
///
/// A node that should not receive traffic reports its local state, regardless of the other nodes.
/// Otherwise, any degraded or unhealthy node degrades the region, so that every node reports the
/// problem. Other nodes that are merely recovering are ignored.
#[must_use]
pub fn aggregate(local: NodeHealth, others: &[(NodeId, NodeHealth)]) -> NodeHealth {
    if !local.state.accepts_traffic() {
        return local;
    }
    let mut region = local;
    for (node, health) in others {
        if !matches!(health.state, RegionState::Degraded | RegionState::Unhealthy) {
            continue;
        }
        region.state = RegionState::Degraded;
        for reason in &health.reasons {
            // Report a problem that both nodes observe only once.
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

    fn aggregate_pair(local: NodeHealth, other: NodeHealth) -> NodeHealth {
        aggregate(local, &[("n2".parse().unwrap(), other)])
    }

    #[test]
    fn problem_on_one_node_degrades_region_on_all_nodes() {
        let healthy = health(RegionState::Healthy, None);
        let full = health(RegionState::Unhealthy, Some("the disk is full"));
        let degraded = health(RegionState::Degraded, Some("n2: the disk is full"));
        assert_eq!(aggregate_pair(healthy.clone(), full.clone()), degraded);
        assert_eq!(
            aggregate_pair(full.clone(), healthy.clone()),
            full,
            "an unhealthy node reports its local state"
        );
        let clock = health(RegionState::Degraded, Some("a clock is wrong"));
        assert_eq!(
            aggregate_pair(clock.clone(), clock.clone()),
            clock,
            "duplicate reasons are reported once"
        );
        assert_eq!(aggregate_pair(clock.clone(), healthy.clone()), clock);
        let starting = health(RegionState::Recovering, Some("it has just started"));
        assert_eq!(aggregate_pair(healthy.clone(), starting), healthy);
    }
}
