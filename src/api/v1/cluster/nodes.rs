//! Endpoints for listing, adding, draining and removing nodes while the region stays online.

use atoll_core::model::consensus::NodeChange;
use atoll_replication::multiraft::nodes_view::{NodesView, RegionGroupView, RegionNodeView};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::state::ClusterApi;
use crate::{path, responses};

/// The nodes of a region.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct RegionNode {
    /// Node name.
    pub node: String,
    /// The failure domain from regions.toml, if any.
    pub zone: Option<String>,
    /// `active`, `drained` (leads no partitions), `leaving` (being removed) or `not_added` (listed
    /// in regions.toml but not a member of the region).
    pub state: String,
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

impl From<NodesView> for Nodes {
    fn from(view: NodesView) -> Self {
        Self {
            region: view.region.to_string(),
            replication_factor: view.replication_factor,
            partitions: view.partitions,
            settled: view.settled,
            rebuilding: view.settled < view.partitions,
            unsettled_placements: view
                .unsettled_placements
                .iter()
                .map(ToString::to_string)
                .collect(),
            nodes: view.nodes.into_iter().map(RegionNode::from).collect(),
            groups: view.groups.into_iter().map(RegionGroup::from).collect(),
        }
    }
}

impl From<RegionGroupView> for RegionGroup {
    fn from(view: RegionGroupView) -> Self {
        Self {
            first_partition: view.group.first.0,
            last_partition: view.group.last.0,
            leader: view.leader.map(|node| node.to_string()),
            voters: view.voters.iter().map(ToString::to_string).collect(),
            learners: view.learners.iter().map(ToString::to_string).collect(),
        }
    }
}

impl From<RegionNodeView> for RegionNode {
    fn from(view: RegionNodeView) -> Self {
        Self {
            node: view.node.to_string(),
            zone: None,
            state: view.state.name().to_owned(),
            incarnation: view.incarnation.map(|incarnation| incarnation.0),
            reached: view.is_reachable,
            copies: view.replicas,
            votes: view.votes,
            leads: view.leads,
        }
    }
}

pub(super) async fn list(api: &ClusterApi) -> HttpResult {
    let mut listed = Nodes::from(api.node_admin.nodes().await);
    listed.rebuilding |= !api.node_admin.surveyor.is_rebuilt();
    for node in &mut listed.nodes {
        node.zone = api.settings.zones.get(&node.node).cloned();
    }
    Ok(responses::json(&listed))
}

pub(super) async fn remove(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let fewer_replicas = http.query.flag("fewer_replicas")?;
    change(api, http, NodeChange::Remove { fewer_replicas }).await
}

/// Adds, drains or removes the node named in the request path.
pub(super) async fn change(api: &ClusterApi, http: &HttpRequest<'_>, change: NodeChange) -> HttpResult {
    let node = path::node(http.params[0])?;
    if change != NodeChange::Add && !http.query.flag("force")? {
        Box::pin(api.node_admin.surveyor.guard_change(node, change)).await?;
    }
    api.node_admin.change_node(node, change).await?;
    Ok(responses::no_content())
}
