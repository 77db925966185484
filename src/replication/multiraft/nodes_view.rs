//! Summary of a region's members, as reported by `atoll node list`.

use atoll_core::model::cluster::placement::{PlacementName, PlacementRecord};
use atoll_core::model::consensus::GroupId;
use atoll_core::model::ids::{Incarnation, NodeId, RegionId};

/// The membership state of a node in its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The node is a full member. It is a voter for its assigned partitions and may become their
    /// leader.
    Active,
    /// The node leads no partitions.
    Drained,
    /// The node is being removed.
    Leaving,
    /// The node is configured but has not been added to the region.
    NotAdded,
}

impl NodeState {
    /// Returns the name used in API responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Drained => "drained",
            Self::Leaving => "leaving",
            Self::NotAdded => "not_added",
        }
    }
}

/// A node's membership state and partition counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionNodeView {
    pub node: NodeId,
    pub state: NodeState,
    /// Incarnation of the member's data directory, or `None` if the node is not a member.
    pub incarnation: Option<Incarnation>,
    /// Whether the node is reachable from the responding node.
    pub is_reachable: bool,
    /// Number of partitions that the node holds or is receiving.
    pub replicas: u16,
    /// Number of partitions in which the node is a voter.
    pub votes: u16,
    /// Number of partitions that the node leads, according to the responding node.
    pub leads: u16,
}

/// The nodes of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodesView {
    pub region: RegionId,
    /// Target number of voters per partition.
    pub replication_factor: usize,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// Number of partitions whose membership matches the target placement.
    pub settled: u16,
    /// Nodes sorted by ID.
    pub nodes: Vec<RegionNodeView>,
    /// Raft groups in ascending order.
    pub groups: Vec<RegionGroupView>,
    /// Placements that have unsettled partitions.
    pub unsettled_placements: Vec<PlacementName>,
}

impl NodesView {
    /// Adds the partitions of a placement. They count as settled only if its engine is running and
    /// has the region's members. A removed node is `Leaving` until it has left the engine too.
    pub fn include(&mut self, placement: &PlacementRecord, engine: Option<&Self>) {
        let partitions = placement.partitions.get();
        let is_current = |engine: &&Self| engine.states().eq(self.states());
        let settled = engine.filter(is_current).map_or(0, |engine| engine.settled);
        self.partitions = self.partitions.saturating_add(partitions);
        self.settled = self.settled.saturating_add(settled);
        if settled < partitions {
            self.unsettled_placements.push(placement.id.name);
        }
        for placed in engine.iter().flat_map(|engine| &engine.nodes) {
            let Some(node) = self.nodes.iter_mut().find(|node| node.node == placed.node) else {
                continue;
            };
            if node.state == NodeState::NotAdded && placed.state != NodeState::NotAdded {
                node.state = NodeState::Leaving;
            }
            node.replicas = node.replicas.saturating_add(placed.replicas);
            node.votes = node.votes.saturating_add(placed.votes);
            node.leads = node.leads.saturating_add(placed.leads);
        }
    }

    fn states(&self) -> impl Iterator<Item = (NodeId, NodeState)> {
        self.nodes.iter().map(|node| (node.node, node.state))
    }
}

/// The members of one Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionGroupView {
    pub group: GroupId,
    /// The last leader known to the responding node.
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
}
