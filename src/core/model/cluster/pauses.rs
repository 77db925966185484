//! Operator decisions to pause or resume links, gossiped between the nodes of a region.
//!
//! Each node keeps the latest decision per peer region, including resumes, as a last-writer-wins
//! register. A new decision has a greater timestamp than any known to the deciding node, so an
//! operator who sees a pause can undo it despite clock skew. Concurrent decisions are ordered by
//! wall time, with the same result on every node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ids::{NodeId, RegionId};
use crate::model::time::WallTime;

/// The time and origin of a pause or resume decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PauseTimestamp {
    /// Wall time on the node that paused or resumed the link. If necessary, it is advanced to be
    /// later than the previous pause or resume.
    pub at: WallTime,
    /// The node that paused or resumed the link. Its ID breaks ties between equal times.
    pub node: NodeId,
}

/// An operator's decision to pause or resume the links to a region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkPause {
    /// Whether traffic to and from the region is suspended.
    pub is_paused: bool,
    /// Orders this decision relative to other decisions.
    pub timestamp: PauseTimestamp,
}

/// The latest known pause or resume decision for each region.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LinkPauses(BTreeMap<RegionId, LinkPause>);

impl LinkPauses {
    /// Restores the persisted decisions.
    #[must_use]
    pub fn new(known: BTreeMap<RegionId, LinkPause>) -> Self {
        Self(known)
    }

    /// Whether the links to a region are paused.
    #[must_use]
    pub fn is_paused(&self, region: &RegionId) -> bool {
        self.0.get(region).is_some_and(|pause| pause.is_paused)
    }

    /// Returns the latest decision for every region that has one.
    #[must_use]
    pub fn all(&self) -> Vec<(RegionId, LinkPause)> {
        self.0.iter().map(|(region, pause)| (*region, *pause)).collect()
    }

    /// Records that an operator paused or resumed the links to `region` through this node. Returns
    /// the timestamped decision.
    pub fn decide(&mut self, region: RegionId, is_paused: bool, now: WallTime, local: NodeId) -> LinkPause {
        let known = self.0.get(&region).map(|pause| pause.timestamp.at);
        let after = known.map_or(now, |known| now.max(WallTime::from_micros(known.as_micros() + 1)));
        let timestamp = PauseTimestamp {
            at: after,
            node: local,
        };
        let pause = LinkPause { is_paused, timestamp };
        self.0.insert(region, pause);
        pause
    }

    /// Merges a decision received from another node. Returns whether it was newer than the known
    /// decision.
    pub fn merge(&mut self, region: RegionId, received: LinkPause) -> bool {
        let is_new = self
            .0
            .get(&region)
            // `<`: the same decision can be received repeatedly.
            .is_none_or(|known| known.timestamp < received.timestamp);
        if is_new {
            self.0.insert(region, received);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(micros: u64) -> WallTime {
        WallTime::from_micros(micros)
    }

    fn node(number: usize) -> NodeId {
        format!("n{number}").parse().unwrap()
    }

    fn eu() -> RegionId {
        "eu".parse().unwrap()
    }

    #[test]
    fn node_with_slow_clock_can_undo_observed_pause() {
        let mut ahead = LinkPauses::default();
        let mut behind = LinkPauses::default();
        let pause = ahead.decide(eu(), true, at(9_000), node(1));
        assert!(behind.merge(eu(), pause) && behind.is_paused(&eu()));
        let resumed = behind.decide(eu(), false, at(20), node(2));
        assert!(ahead.merge(eu(), resumed) && !ahead.is_paused(&eu()));
        // Receiving the old pause again has no effect.
        assert!(!ahead.merge(eu(), pause) && !ahead.is_paused(&eu()));
    }

    #[test]
    fn links_are_not_paused_by_default() {
        assert!(!LinkPauses::default().is_paused(&eu()));
    }

    proptest! {
        /// Interleaves arbitrary decisions and pairwise exchanges, then runs a full exchange.
        #[test]
        fn all_nodes_converge(
            steps in prop::collection::vec((0_usize..3, 0_usize..3, any::<bool>(), 0_u64..100), 0..40),
        ) {
            let mut nodes = vec![LinkPauses::default(); 3];
            let gossip = |nodes: &mut Vec<LinkPauses>, from: usize, to: usize| {
                for (region, pause) in nodes[from].all() {
                    nodes[to].merge(region, pause);
                }
            };
            for (one, other, is_paused, now) in steps {
                if one == other {
                    nodes[one].decide(eu(), is_paused, at(now), node(one));
                } else {
                    gossip(&mut nodes, one, other);
                }
            }
            for (from, to) in [(0, 1), (1, 2), (2, 1), (1, 0)] {
                gossip(&mut nodes, from, to);
            }
            prop_assert_eq!(&nodes[0], &nodes[1]);
            prop_assert_eq!(&nodes[1], &nodes[2]);
        }
    }
}
