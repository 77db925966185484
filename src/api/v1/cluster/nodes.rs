//! Endpoints for listing, adding, draining and removing nodes while the region stays online.

use atoll_client::admin::nodes::{Nodes, RegionGroup, RegionNode, RegionNodeState};
use atoll_core::inject_bug;
use atoll_core::model::consensus::NodeChange;
use atoll_replication::multiraft::{NodesView, RegionGroupView, RegionNodeView};

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(super) const FORCE: Parameter = Text("force", "If `true`, proceeds even if that endangers data");

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/nodes",
        "Lists the nodes of this region.",
        Handler::Operators("node.list", |api, _| Box::pin(list(api))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(200, "The nodes", json::<Nodes>()),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/add",
        "Adds a node listed in regions.toml to this region, or reactivates a drained node. The \
         node first receives replicas of its partitions.",
        Handler::Operators("node.add", |api, http| {
            Box::pin(change(api, http, NodeChange::Add))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/drain",
        "Drains a node for maintenance. The node keeps its replicas, but leads no partitions and \
         votes only if there are too few other voters.",
        Handler::Operators("node.drain", |api, http| {
            Box::pin(change(api, http, NodeChange::Drain))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[FORCE])
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/nodes/{node}/remove",
        "Removes a node from this region, whether or not it is running.",
        Handler::Operators("node.remove", |api, http| Box::pin(remove(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[
        FORCE,
        Text(
            "fewer_replicas",
            "If `true`, removes the node even if that leaves partitions under-replicated",
        ),
    ])
    .responses(
        204,
        "The change is committed, or was already in effect",
        BodyContentType::Empty,
    ),
];

fn describe(view: &NodesView) -> Nodes {
    Nodes {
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
        nodes: view.nodes.iter().map(describe_node).collect(),
        groups: view.groups.iter().map(describe_group).collect(),
    }
}

fn describe_group(view: &RegionGroupView) -> RegionGroup {
    RegionGroup {
        first_partition: view.group.first.0,
        last_partition: view.group.last.0,
        leader: view.leader.map(|node| node.to_string()),
        voters: view.voters.iter().map(ToString::to_string).collect(),
        learners: view.learners.iter().map(ToString::to_string).collect(),
    }
}

fn describe_node(view: &RegionNodeView) -> RegionNode {
    RegionNode {
        node: view.node.to_string(),
        zone: None,
        state: view.state.name().into(),
        incarnation: view.incarnation.map(|incarnation| incarnation.0),
        reached: view.is_reachable,
        copies: view.replicas,
        votes: view.votes,
        leads: view.leads,
    }
}

async fn list(api: &ClusterApi) -> HttpResult {
    // The view of a removed node never changes again, so a command would poll it forever.
    if let Some(reason) = api.health_checker.groups.expelled() {
        return Err(Problem::unavailable(reason));
    }
    let mut listed = describe(&api.node_admin.nodes().await);
    listed.rebuilding |= !api.surveyor.is_rebuilt();
    inject_bug!(
        RemovalReportsEarly,
        if listed
            .nodes
            .iter()
            .any(|node| node.state == RegionNodeState::Leaving)
        {
            listed.nodes.retain(|node| node.state != RegionNodeState::Leaving);
            listed.settled = listed.partitions;
        }
    );
    for node in &mut listed.nodes {
        node.zone = api.settings.zones.get(&node.node).cloned();
        inject_bug!(
            DrainReportsEarly,
            if node.state == RegionNodeState::Drained {
                node.leads = 0;
                listed.settled = listed.partitions;
            }
        );
    }
    Ok(responses::json(&listed))
}

async fn remove(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let fewer_replicas = http.query.flag("fewer_replicas")?;
    change(api, http, NodeChange::Remove { fewer_replicas }).await
}

/// Adds, drains or removes the node named in the request path.
async fn change(api: &ClusterApi, http: &HttpRequest<'_>, change: NodeChange) -> HttpResult {
    let node = path::node(http.params[0])?;
    if change != NodeChange::Add && !http.query.flag("force")? {
        Box::pin(api.surveyor.guard_change(node, change)).await?;
    }
    api.node_admin.change_node(node, change).await?;
    Ok(responses::no_content())
}
