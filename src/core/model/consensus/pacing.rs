//! Bounds the number of periodic messages that a node sends within its region (decision 0152).

use crate::model::consensus::liveness::HEARTBEAT_INTERVAL_MS;

/// Number of slow heartbeats that a node may send per heartbeat interval, on average. In a region
/// of up to this many nodes, no heartbeat is slow.
const SLOW_HEARTBEATS_PER_INTERVAL: usize = 5;

/// Longest pause that a node may add to the heartbeat interval. A failure is then detected within
/// three seconds, which leaves time for a retry within the default request timeout.
pub const HEARTBEAT_PAUSE_MS_MAX: u64 = 1_900;

/// Returns the pause that is added to the heartbeat interval between two nodes that share no Raft
/// group, in a region of `nodes` nodes.
#[must_use]
pub fn heartbeat_pause_ms(nodes: usize) -> u64 {
    let skipped = nodes.saturating_sub(1) / SLOW_HEARTBEATS_PER_INTERVAL;
    (skipped as u64 * HEARTBEAT_INTERVAL_MS).min(HEARTBEAT_PAUSE_MS_MAX)
}

/// Returns up to `degree` nodes with which `local` gossips, or none if it is not among `nodes`.
///
/// If all nodes pass the same list, the links form a generalized de Bruijn graph (Imase and Itoh
/// 1981). Every node is then the neighbor of at most `degree` nodes, and the number of hops between
/// any two nodes is logarithmic, with `degree` as the base.
#[must_use]
pub fn gossip_neighbors<T: Copy + Eq>(nodes: &[T], local: T, degree: usize) -> Vec<T> {
    let Some(index) = nodes.iter().position(|node| *node == local) else {
        return Vec::new();
    };
    (0..degree.min(nodes.len()))
        .map(|offset| nodes[(index * degree + offset) % nodes.len()])
        .filter(|node| *node != local)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn slow_heartbeats_stay_within_their_budget() {
        assert_eq!(heartbeat_pause_ms(5), 0);
        for nodes in 1..=100 {
            let interval_ms = HEARTBEAT_INTERVAL_MS + heartbeat_pause_ms(nodes);
            assert!(nodes as u64 * 1000 / interval_ms <= 50, "{nodes} nodes");
        }
    }

    #[test]
    fn gossip_reaches_every_node_in_logarithmically_many_hops() {
        for (count, degree, hops) in [(3, 9, 1), (9, 9, 1), (100, 9, 3), (100, 2, 7)] {
            let nodes: Vec<usize> = (0..count).collect();
            for source in [0, count / 2, count - 1] {
                let mut reached = BTreeSet::from([source]);
                for _ in 0..hops {
                    for node in reached.clone() {
                        reached.extend(gossip_neighbors(&nodes, node, degree));
                    }
                }
                assert_eq!(reached.len(), count);
            }
        }
    }
}
