//! Endpoints for listing and adding regions while the cluster stays online.

use std::time::Duration;

use atoll_client::admin::regions::{Region, RegionMembership, RegionRole, Regions};
use atoll_core::config::HostPort;
use atoll_core::model::cluster::{MemberState, NodeAddress, RegionList};
use atoll_services::admin::RegionView;
use axum::http::StatusCode;
use tokio::time::Instant;

use super::roles;
use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::data::data_headers::DataHeaders;

const NODES: Parameter = Text(
    "nodes",
    "The region's nodes and their QUIC addresses, as comma-separated `NAME=HOST:PORT`. Defaults to \
     the nodes in this node's regions.toml",
);

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/regions",
        "Lists the cluster's regions with their state, epoch, incarnation and progress.",
        Handler::Operators("region.list", |api, _| Box::pin(list(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The regions", json::<Regions>()),
    Endpoint::new(
        Post,
        "/v1/cluster/regions",
        "Adds a region. It joins as a learner, resyncs, and becomes active once it has caught up.",
        Handler::Operators("region.add", |api, http| Box::pin(add(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[
        Text("region", "Name of the new region"),
        NODES,
        roles::ROLE,
        roles::PRIMARY,
        roles::TAKEOVER,
    ])
    .responses(202, "The region is joining", json::<Regions>()),
];

/// Default time for a membership change, which takes several round trips between regions.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn describe_membership(state: MemberState) -> RegionMembership {
    RegionMembership::from(state.to_string().as_str())
}

/// Describes a region's state in `list`. A provisional list only repeats regions.toml, and has every
/// region as active, including a region that is still joining.
pub(super) fn describe_state(list: &RegionList, state: MemberState) -> RegionMembership {
    if list.is_provisional() {
        RegionMembership::Unconfirmed
    } else {
        describe_membership(state)
    }
}

fn describe_region(list: &RegionList, view: &RegionView) -> Region {
    let settings = view.entry.secondary.unwrap_or_default();
    Region {
        region: view.entry.id.to_string(),
        state: describe_state(list, view.entry.state),
        suspended: view.is_suspended,
        voter: view.entry.state.is_voter() && !list.is_provisional(),
        role: view
            .entry
            .secondary
            .map_or(RegionRole::Primary, |_| RegionRole::Secondary),
        primary: settings.primary.map(|primary| primary.to_string()),
        takeover_after_ms: settings.takeover_after_ms,
        nodes: view.nodes.iter().map(ToString::to_string).collect(),
        epoch: view.epoch.map(|epoch| epoch.0),
        incarnation: view.incarnation.map(|incarnation| incarnation.0),
        ready_partitions: view.ready_partitions,
        behind_changes: view.behind_changes,
    }
}

pub(super) async fn describe(api: &ClusterApi) -> Regions {
    let (list, views) = api.region_admin.list().await;
    Regions {
        epoch: list.epoch().0,
        taken_over: api.peers.secondary().is_some() && api.peers.takeover.is_active(),
        partitions: api.identity.partitions.get(),
        regions: views.iter().map(|view| describe_region(list, view)).collect(),
    }
}

pub(super) async fn list(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&describe(api).await))
}

async fn add(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let name = http.query.text("region");
    let name = name.ok_or_else(|| Problem::invalid("the query has no `region`: name the region to add"))?;
    let region = name
        .parse()
        .map_err(|error| Problem::invalid(format!("in the query: {error}")))?;
    api.region_admin
        .add(
            region,
            nodes(http)?,
            roles::for_new_region(api, http, region)?,
            deadline(api, http)?,
        )
        .await?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &describe(api).await,
    ))
}

/// Returns the time by which a membership change must be chosen.
pub(super) fn deadline(api: &ClusterApi, http: &HttpRequest<'_>) -> Result<Instant, Problem> {
    let timeout = DataHeaders::parse(&api.sessions, http)?.timeout;
    Ok(Instant::now() + timeout.unwrap_or(CHANGE_TIMEOUT))
}

/// Parses the `nodes` parameter, if present.
pub(super) fn nodes(http: &HttpRequest<'_>) -> Result<Option<Vec<NodeAddress>>, Problem> {
    let parse = |text: &str| {
        let invalid = |reason: String| Problem::invalid(format!("node {text:?} is not valid: {reason}"));
        let (node, address) = text
            .split_once('=')
            .ok_or_else(|| invalid("write NAME=HOST:PORT with the node's QUIC address".to_owned()))?;
        let address: HostPort = address.parse().map_err(|error| invalid(format!("{error}")))?;
        if address.is_unspecified() {
            return Err(invalid(
                "specify an address that other regions can dial".to_owned(),
            ));
        }
        Ok(NodeAddress {
            node: node.parse().map_err(|error| invalid(format!("{error}")))?,
            address: address.to_string(),
        })
    };
    let nodes = http.query.text("nodes");
    nodes
        .map(|nodes| nodes.split(',').map(parse).collect())
        .transpose()
}
