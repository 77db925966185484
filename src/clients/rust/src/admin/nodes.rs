//! The nodes of a region, and changes to its membership.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, RequestPath};

/// The nodes of a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Nodes {
    /// Region name.
    pub region: String,
    /// Target number of voters per partition.
    pub replication_factor: usize,
    /// Number of partitions, including those of the region's placements.
    pub partitions: u16,
    /// Number of partitions that have reached their target membership, as seen by this node.
    pub settled: u16,
    /// Whether a membership change or a repair is unfinished. Stays true until all partitions are
    /// settled, and a survey of the current members has found no object data left to rebuild.
    /// `/v1/cluster/durability` reports the data that cannot be rebuilt.
    #[serde(default)]
    pub rebuilding: bool,
    /// The nodes, sorted by name.
    pub nodes: Vec<RegionNode>,
    /// The Raft groups, sorted by partition. Empty in a single-node region.
    pub groups: Vec<RegionGroup>,
    /// Placements that have unsettled partitions or are not running on this node; absent if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsettled_placements: Vec<String>,
}

/// A Raft group, which replicates a range of partitions within a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionGroup {
    /// First partition of the range.
    pub first_partition: u16,
    /// Last partition of the range, inclusive.
    pub last_partition: u16,
    /// The group's leader; null if unknown to the responding node.
    pub leader: Option<String>,
    /// Nodes that count toward the group's quorum.
    pub voters: Vec<String>,
    /// Nodes that hold or are receiving a replica but do not vote.
    pub learners: Vec<String>,
}

/// A node of a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionNode {
    /// Node name.
    pub node: String,
    /// The failure domain from regions.toml, if any.
    pub zone: Option<String>,
    /// `active`, `drained` (leads no partitions), `leaving` (being removed) or `not_added` (listed
    /// in regions.toml but not a member of the region).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RegionNodeState,
    /// The incarnation of the node's data directory that holds the membership; null for
    /// non-members.
    pub incarnation: Option<u32>,
    /// Whether the node is reachable from the responding node.
    pub reached: bool,
    /// Number of partition replicas the node holds or is receiving.
    pub copies: u16,
    /// Number of partitions in which the node is a voter.
    pub votes: u16,
    /// Number of partitions the node leads.
    pub leads: u16,
}

open_enum! {
    /// The state of a node's membership in its region.
    pub enum RegionNodeState {
        Active = "active",
        Drained = "drained",
        Leaving = "leaving",
        NotAdded = "not_added",
    }
}

/// A change to a node's membership. With `force`, the change proceeds even if it endangers data.
#[derive(Debug, Clone, Copy)]
pub enum NodeAction {
    Add,
    Drain { force: bool },
    Remove { fewer_replicas: bool, force: bool },
}

impl NodeAction {
    fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Drain { .. } => "drain",
            Self::Remove { .. } => "remove",
        }
    }
}

impl NodeClient {
    /// Lists the region's nodes and Raft groups.
    pub async fn nodes(&self) -> AdminResult<Nodes> {
        let path = RequestPath::new("/v1/cluster/nodes");
        self.request_json(Method::GET, path, "list the nodes of the region")
            .await
    }

    /// Commits a membership change, which completes in the background.
    pub async fn change_node(&self, node: &str, change: NodeAction) -> Result<(), ClientError> {
        let action = change.name();
        let path = RequestPath::new("/v1/cluster/nodes")
            .segment(node)?
            .segment(action)?;
        let path = match change {
            NodeAction::Add => path,
            NodeAction::Drain { force } => path.query_flag("force", force),
            NodeAction::Remove {
                fewer_replicas,
                force,
            } => path
                .query_flag("fewer_replicas", fewer_replicas)
                .query_flag("force", force),
        };
        self.request_empty(Method::POST, path, &format!("{action} node {node}"))
            .await
    }
}
