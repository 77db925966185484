//! The cluster's regions and placements, which every access key may list.

use serde::{Deserialize, Serialize};

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The responding node and the regions of its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Topology {
    pub cluster: String,
    pub region: String,
    pub node: String,
    /// Software version of the node.
    pub version: String,
    /// Whether the cluster runs under `atoll dev`.
    pub dev: bool,
    /// This region and the regions that it replicates with, sorted by name.
    pub regions: Vec<TopologyRegion>,
    pub placements: Vec<TopologyPlacement>,
}

/// A set of regions to which namespaces and buckets can be confined.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyPlacement {
    pub name: String,
    /// The regions that serve the placement's data.
    pub regions: Vec<String>,
}

/// A region, as seen by the responding node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyRegion {
    pub region: String,
    /// Whether the responding node can relay requests to the region (`Atoll-Target`).
    pub reachable: bool,
    /// URLs of the region's nodes in regions.toml. They may be unreachable from the client.
    pub endpoints: Vec<String>,
    /// The region's hubs in order of preference; absent if the region is part of the mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hubs: Vec<String>,
}

impl NodeClient {
    /// Returns whether a placement exists. Unlike [`NodeClient::placements`], this works for tenants.
    pub async fn has_placement(&self, name: &str) -> Result<bool, ClientError> {
        let request = Request::get(RequestPath::new("/v1/topology"));
        let topology: Topology = self.send_json(request, "list the placements").await?;
        Ok(topology.placements.iter().any(|placement| placement.name == name))
    }
}
