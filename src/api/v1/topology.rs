//! The endpoint that lists the cluster's regions for the console and client libraries.

use atoll_coordinator::routing::relay::RelayTarget;
use atoll_core::model::ids::RegionId;
use serde::Serialize;
use utoipa::ToSchema;

use crate::endpoints::{Endpoint, EngineChoice, Handler, Verb, json};
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::DataApi;

pub const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Verb::Get,
    "/v1/topology",
    "Identifies this node, and lists the cluster's regions with their endpoints.",
    Handler::Namespaces("topology.get", |api, _| Box::pin(get(api))),
    Reveals::Nothing,
    EngineChoice::Global,
)
.responses(200, "The regions", json::<Topology>())];

/// The responding node and the regions of its cluster.
#[derive(Debug, Serialize, ToSchema)]
struct Topology {
    cluster: String,
    region: String,
    node: String,
    /// Software version of the node.
    version: &'static str,
    /// Whether the cluster runs under `atoll dev`.
    dev: bool,
    /// This region and the regions that it replicates with, sorted by name.
    regions: Vec<TopologyRegion>,
    placements: Vec<TopologyPlacement>,
}

/// A set of regions to which namespaces and buckets can be confined.
#[derive(Debug, Serialize, ToSchema)]
struct TopologyPlacement {
    name: String,
    /// The regions that serve the placement's data.
    regions: Vec<String>,
}

/// A region, as seen by the responding node.
#[derive(Debug, Serialize, ToSchema)]
struct TopologyRegion {
    region: String,
    /// Whether the responding node can relay requests to the region (`Atoll-Target`).
    reachable: bool,
    /// URLs of the region's nodes in regions.toml. They may be unreachable from the client.
    endpoints: Vec<String>,
    /// The region's hubs in order of preference; absent if the region is part of the mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hubs: Vec<String>,
}

async fn get(api: &DataApi) -> HttpResult {
    let peers = api.relay.router.peers.iter().map(|peer| peer.region());
    let mut regions: Vec<_> = peers.chain([api.identity.region]).collect();
    regions.sort_unstable();
    let describe = |region: RegionId| {
        let nodes = api.settings.node_urls.iter().filter(|(id, _)| *id == region);
        let hubs = api.relay.router.peers.routing.layout.hubs_of(region);
        TopologyRegion {
            hubs: hubs.iter().map(ToString::to_string).collect(),
            region: region.to_string(),
            reachable: api.relay.can_reach(RelayTarget { region, node: None }),
            endpoints: nodes.map(|(_, url)| url.clone()).collect(),
        }
    };
    let list = api.relay.router.peers.list();
    let placements = list.placements().iter().map(|placement| TopologyPlacement {
        name: placement.id.name.to_string(),
        regions: placement
            .serving_regions()
            .map(|region| region.to_string())
            .collect(),
    });
    Ok(responses::uncached(responses::json(&Topology {
        cluster: api.identity.cluster.to_string(),
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        version: env!("CARGO_PKG_VERSION"),
        dev: api.relay.is_dev(),
        regions: regions.into_iter().map(describe).collect(),
        placements: placements.collect(),
    })))
}
