//! The endpoint that lists the cluster's regions for the console and client libraries.

use atoll_client::admin::topology::{Topology, TopologyPlacement, TopologyRegion};
use atoll_coordinator::routing::RelayTarget;
use atoll_core::model::ids::RegionId;

use crate::endpoints::{Endpoint, EngineChoice, Handler, Verb, json};
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::DataApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Verb::Get,
    "/v1/topology",
    "Identifies this node, and lists the cluster's regions with their endpoints.",
    Handler::Namespaces("topology.get", |api, _| Box::pin(get(api))),
    Reveals::Nothing,
    EngineChoice::Global,
)
.responses(200, "The regions", json::<Topology>())];

async fn get(api: &DataApi) -> HttpResult {
    let peers = api.peers.iter().map(|peer| peer.region());
    let mut regions: Vec<_> = peers.chain([api.identity.region]).collect();
    regions.sort_unstable();
    let describe = |region: RegionId| {
        let nodes = api.settings.node_urls.iter().filter(|(id, _)| *id == region);
        let hubs = api.peers.hub_layout().hubs_of(region);
        TopologyRegion {
            hubs: hubs.iter().map(ToString::to_string).collect(),
            region: region.to_string(),
            reachable: api.relay.can_reach(RelayTarget { region, node: None }),
            endpoints: nodes.map(|(_, url)| url.clone()).collect(),
        }
    };
    let list = api.peers.list();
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
        version: env!("CARGO_PKG_VERSION").to_owned(),
        dev: api.relay.is_dev(),
        regions: regions.into_iter().map(describe).collect(),
        placements: placements.collect(),
    })))
}
