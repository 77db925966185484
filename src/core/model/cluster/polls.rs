//! Bounds the rate at which a node polls the other nodes of its region (decision 0152).

use std::time::Duration;

use crate::model::ids::NodeId;

/// Number of nodes per second that a region-wide poll may query. Smaller regions are not paced.
const POLLED_NODES_PER_SECOND: usize = 25;
/// Maximum number of nodes that share a part of a bandwidth cap. At five updates per second, each
/// node sends at most 55 queries per second.
const BANDWIDTH_POOL_MAX: usize = 12;

/// Returns the minimum time between two polls of all `nodes` nodes, or zero for a small region.
#[must_use]
pub fn poll_spacing(nodes: usize) -> Duration {
    if nodes <= POLLED_NODES_PER_SECOND {
        return Duration::ZERO;
    }
    Duration::from_millis((nodes * 1000 / POLLED_NODES_PER_SECOND) as u64)
}

/// Returns the other nodes whose unused bandwidth `local` may use. The pools are disjoint if all
/// nodes have the same set of `members`.
#[must_use]
pub fn bandwidth_pool(local: NodeId, mut members: Vec<NodeId>) -> Vec<NodeId> {
    members.push(local);
    members.sort_unstable();
    members.dedup();
    let pools = members.len().div_ceil(BANDWIDTH_POOL_MAX);
    let position = members.partition_point(|node| *node < local);
    let pool = members.into_iter().skip(position % pools).step_by(pools);
    pool.filter(|node| *node != local).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_large_regions_space_their_polls() {
        let spacings = [3, 25, 26, 100].map(|nodes| poll_spacing(nodes).as_millis());
        assert_eq!(spacings, [0, 0, 1040, 4000]);
    }

    #[test]
    fn bandwidth_pools_are_small_and_disjoint() {
        for (size, expected) in [(1, 1), (12, 1), (13, 2), (100, 9)] {
            let members: Vec<NodeId> = (0..size).map(|n| format!("us-{n}").parse().unwrap()).collect();
            let mut pools = BTreeSet::new();
            for node in &members {
                let mut pool = BTreeSet::from_iter(bandwidth_pool(*node, members.clone()));
                assert!(pool.insert(*node) && pool.len() <= BANDWIDTH_POOL_MAX);
                pools.insert(pool);
            }
            assert_eq!((pools.len(), pools.iter().flatten().count()), (expected, size));
        }
    }
}
