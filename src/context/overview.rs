//! A read-only summary of the region's nodes and Raft groups, for `status`, health checks and
//! metrics.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::context::node::NodeContext;
use crate::model::ids::{NodeId, PartitionId};
use crate::ports::clock::Clock as _;

/// Exposes lease and failure detector state from the component that runs the Raft groups.
pub trait GroupJudge: Send + Sync {
    /// Returns whether this node holds a partition's lease, which proves that it has been the
    /// leader without interruption.
    fn holds_lease(&self, partition: PartitionId) -> bool;

    /// Returns the nodes that are unreachable from this node, and the affected partitions.
    fn silence(&self) -> Silence;
}

/// Unreachable nodes and the partitions that have lost quorum as a result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Silence {
    /// Nodes suspected to have failed.
    pub suspected: BTreeSet<NodeId>,
    /// Partitions with too few reachable voters for a quorum.
    pub without_majority: BTreeSet<PartitionId>,
}

/// Reachability of a node from the observing node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeReach {
    /// The node is reachable, or is the observing node.
    Up,
    /// The node has been unreachable long enough for its partitions to fail over.
    Suspected,
    /// No heartbeat has arrived from the node since the observing node started.
    Unknown,
}

impl NodeReach {
    /// Returns the name used in API responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspected => "suspected",
            Self::Unknown => "unknown",
        }
    }
}

/// Status of a node as observed by a node in the same region.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegionNodeStatus {
    pub node: NodeId,
    pub reach: NodeReach,
    /// Time since the last heartbeat. 0 for the observing node, `None` if no heartbeat has arrived.
    pub silent_ms: Option<u64>,
    /// Number of partitions that the node is known to lead.
    pub partitions_led: usize,
    /// Round-trip time. `None` for the observing node and while disconnected.
    pub rtt_ms: Option<f64>,
    /// The reason why there is no connection to the node.
    pub last_error: Option<String>,
}

/// Partitions that have no leader for the same reason.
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
    pub silence: Silence,
}

/// Builds an overview of the local region.
pub fn overview(context: &NodeContext) -> RegionOverview {
    let silence = context.groups.silence();
    let mut led: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut leaderless: BTreeMap<String, Vec<PartitionId>> = BTreeMap::new();
    for partition in context.partitions.ids() {
        let leader = context.groups.leader(partition);
        match why_leaderless(&silence, partition, leader) {
            Some(reason) => leaderless.entry(reason).or_default().push(partition),
            None => *led.entry(leader.unwrap_or(context.identity.node)).or_default() += 1,
        }
    }
    RegionOverview {
        nodes: nodes(context, &silence, &led),
        leaderless: leaderless
            .into_iter()
            .map(|(reason, partitions)| Leaderless { reason, partitions })
            .collect(),
        silence,
    }
}

fn why_leaderless(silence: &Silence, partition: PartitionId, leader: Option<NodeId>) -> Option<String> {
    if silence.without_majority.contains(&partition) {
        return Some(format!(
            "too few reachable nodes for a quorum: cannot reach {}",
            names(&silence.suspected)
        ));
    }
    match leader {
        None => Some("no known leader: an election is in progress".to_owned()),
        Some(leader) if silence.suspected.contains(&leader) => Some(format!(
            "previous leader {leader} is unreachable: an election is in progress"
        )),
        Some(_) => None,
    }
}

/// Joins node names for display.
pub fn names(nodes: &BTreeSet<NodeId>) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    names.join(" and ")
}

fn nodes(context: &NodeContext, silence: &Silence, led: &BTreeMap<NodeId, usize>) -> Vec<RegionNodeStatus> {
    let now = context.clock.tick();
    let partitions_led = |node: NodeId| led.get(&node).copied().unwrap_or_default();
    let others = context.nodes.views(now).into_iter().map(|view| RegionNodeStatus {
        node: view.node,
        reach: match view.heard_at {
            _ if silence.suspected.contains(&view.node) => NodeReach::Suspected,
            None => NodeReach::Unknown,
            Some(_) => NodeReach::Up,
        },
        silent_ms: view.heard_at.map(|heard| now.millis_since(heard)),
        partitions_led: partitions_led(view.node),
        rtt_ms: view.round_trip.map(|rtt| rtt.as_secs_f64() * 1000.0),
        last_error: view.down.map(|why| why.to_string()),
    });
    let own = context.identity.node;
    let mut nodes: Vec<RegionNodeStatus> = others.collect();
    nodes.push(RegionNodeStatus {
        node: own,
        reach: NodeReach::Up,
        silent_ms: Some(0),
        partitions_led: partitions_led(own),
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
    fn a_partition_without_a_leader_says_why_and_names_who_is_missing() {
        let silence = Silence {
            suspected: [node("n2"), node("n3")].into(),
            without_majority: [PartitionId(7)].into(),
        };
        let why = |partition, leader: Option<&str>| {
            why_leaderless(&silence, PartitionId(partition), leader.map(node))
        };
        // Without a quorum no node can lead, not even the local node.
        assert!(why(7, Some("n1")).unwrap().contains("n2 and n3"));
        assert!(why(1, Some("n3")).unwrap().starts_with("previous leader n3"));
        assert!(why(1, None).unwrap().contains("no known leader"));
        assert_eq!(why(1, Some("n1")), None);
    }
}
