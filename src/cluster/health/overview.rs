//! A read-only summary of the region's nodes and Raft groups, for `status`, health checks and
//! metrics.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::time::Tick;
use serde::{Deserialize, Serialize};

use crate::state::{GroupTable, NodeIdentity, NodeTable, SuspectedFailures};

/// Reachability of a node from the observing node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum NodeReachability {
    /// The node is reachable, or is the observing node.
    Up,
    /// The node has been unreachable long enough for its partitions to fail over.
    Suspected,
    /// The node sends no heartbeats but is not suspected, for example because it is not a member.
    Unknown,
}

impl NodeReachability {
    /// Returns the name used in API responses.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Status of a node as observed by a node in the same region.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegionNodeStatus {
    pub node: NodeId,
    pub reach: NodeReachability,
    /// Time since the last heartbeat. 0 for the observing node, `None` if no heartbeat has arrived.
    pub silent_ms: Option<u64>,
    /// Number of partitions that the node is known to lead.
    pub partitions_led: usize,
    /// Round-trip time. `None` for the observing node and while disconnected.
    pub rtt_ms: Option<f64>,
    /// The reason why there is no connection to the node.
    pub last_error: Option<String>,
}

/// A group of leaderless partitions and their common cause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaderless {
    pub reason: String,
    /// The affected partitions, sorted.
    pub partitions: Vec<PartitionId>,
}

/// A region's state as observed by one of its nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct RegionOverview {
    /// All nodes in the region, sorted by ID.
    pub nodes: Vec<RegionNodeStatus>,
    /// Partitions without a leader. Empty in a healthy region.
    pub leaderless: Vec<Leaderless>,
    /// Unreachable nodes and the partitions that have no quorum without them.
    pub failures: SuspectedFailures,
}

/// Builds an overview of the local region.
pub(crate) fn overview(
    identity: &NodeIdentity,
    groups: &GroupTable,
    table: &NodeTable,
    now: Tick,
) -> RegionOverview {
    let failures = groups.unreachable_nodes();
    let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut leaderless: BTreeMap<String, Vec<PartitionId>> = BTreeMap::new();
    for partition in identity.partitions.ids() {
        let leader = groups.leader(partition);
        match leaderless_reason(&failures, partition, leader) {
            Some(reason) => leaderless.entry(reason).or_default().push(partition),
            None => *led.entry(leader.unwrap_or(identity.node)).or_default() += 1,
        }
    }
    RegionOverview {
        nodes: nodes(identity.node, table, now, &failures, &led),
        leaderless: leaderless
            .into_iter()
            .map(|(reason, partitions)| Leaderless { reason, partitions })
            .collect(),
        failures,
    }
}

fn leaderless_reason(
    failures: &SuspectedFailures,
    partition: PartitionId,
    leader: Option<NodeId>,
) -> Option<String> {
    if failures.without_quorum.contains(&partition) {
        return Some(format!(
            "too few reachable nodes for a quorum: cannot reach {}",
            join_node_names(&failures.suspected)
        ));
    }
    match leader {
        None => Some("no known leader: an election is in progress".to_owned()),
        Some(leader) if failures.suspected.contains(&leader) => Some(format!(
            "previous leader {leader} is unreachable: an election is in progress"
        )),
        Some(_) => None,
    }
}

/// Joins node names for display.
pub(crate) fn join_node_names(nodes: &BTreeSet<NodeId>) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    names.join(" and ")
}

fn nodes(
    local: NodeId,
    table: &NodeTable,
    now: Tick,
    failures: &SuspectedFailures,
    led: &BTreeMap<NodeId, usize>,
) -> Vec<RegionNodeStatus> {
    let partitions_led = |node: NodeId| led.get(&node).copied().unwrap_or_default();
    let others = table.views(now).into_iter().map(|view| RegionNodeStatus {
        node: view.node,
        reach: match view.last_seen_at {
            _ if failures.suspected.contains(&view.node) => NodeReachability::Suspected,
            Some(_) if !table.has_expired_heartbeat(&view.node, now) => NodeReachability::Up,
            _ => NodeReachability::Unknown,
        },
        silent_ms: view.last_seen_at.map(|seen_at| now.millis_since(seen_at)),
        partitions_led: partitions_led(view.node),
        rtt_ms: view.round_trip.map(|rtt| rtt.as_secs_f64() * 1000.0),
        last_error: view.down_reason.map(|reason| reason.to_string()),
    });
    let mut nodes: Vec<RegionNodeStatus> = others.collect();
    nodes.push(RegionNodeStatus {
        node: local,
        reach: NodeReachability::Up,
        silent_ms: Some(0),
        partitions_led: partitions_led(local),
        rtt_ms: None,
        last_error: None,
    });
    nodes.sort_by_key(|node| node.node);
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    #[test]
    fn leaderless_reason_names_unreachable_nodes() {
        let failures = SuspectedFailures {
            suspected: [node("n2"), node("n3")].into(),
            without_quorum: [PartitionId(7)].into(),
        };
        let reason = |partition, leader: Option<&str>| {
            leaderless_reason(&failures, PartitionId(partition), leader.map(node))
        };
        // Without a quorum no node can lead, not even the local node.
        assert!(reason(7, Some("n1")).unwrap().contains("n2 and n3"));
        assert!(reason(1, Some("n3")).unwrap().starts_with("previous leader n3"));
        assert!(reason(1, None).unwrap().contains("no known leader"));
        assert_eq!(reason(1, Some("n1")), None);
    }
}
