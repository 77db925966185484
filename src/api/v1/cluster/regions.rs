//! Endpoints for listing and adding regions while the cluster stays online.

use std::time::Duration;

use atoll_core::config::HostPort;
use atoll_core::model::cluster::region_list::NodeAddress;
use atoll_services::admin::region_admin::RegionView;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::roles;
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::state::ClusterApi;
use crate::v1::data::data_headers::DataHeaders;

/// Default time for a membership change, which takes several round trips between regions.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The regions of the cluster.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Regions {
    /// Version of the region list, which every membership change increments. 0 while a new node
    /// has only the list from its regions.toml.
    pub epoch: u32,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// The current and former regions, in the order in which they were added.
    pub regions: Vec<Region>,
    /// Whether the responding node belongs to a secondary that has taken over writes.
    pub taken_over: bool,
}

/// A current or former region, as observed by the responding node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Region {
    /// Region name.
    pub region: String,
    /// `joining`, `active`, `leaving`, `evicting` or `removed`.
    pub state: String,
    /// Whether the region counts in global quorums.
    pub voter: bool,
    /// `primary`, or `secondary` if the region forwards writes.
    pub role: String,
    /// The primary that a secondary prefers; null if there is no preference.
    pub primary: Option<String>,
    /// Time without a primary after which a secondary executes writes; null if it never does.
    pub takeover_after_ms: Option<u64>,
    /// Names of the region's nodes.
    pub nodes: Vec<String>,
    /// The epoch that the region follows; null if the region is unreachable.
    pub epoch: Option<u32>,
    /// The incarnation under which the region writes; null if unknown.
    pub incarnation: Option<u32>,
    /// Number of partitions that the region has completely resynced and can serve.
    pub ready_partitions: usize,
    /// Number of changes that the responding node has applied and the region has not.
    pub behind_changes: u64,
}

impl From<RegionView> for Region {
    fn from(view: RegionView) -> Self {
        let settings = view.entry.secondary.unwrap_or_default();
        Self {
            region: view.entry.id.to_string(),
            state: view.entry.state.to_string(),
            voter: view.entry.state.is_voter(),
            role: view.entry.secondary.map_or("primary", |_| "secondary").to_owned(),
            primary: settings.primary.map(|primary| primary.to_string()),
            takeover_after_ms: settings.takeover_after_ms,
            nodes: view.nodes.iter().map(ToString::to_string).collect(),
            epoch: view.epoch.map(|epoch| epoch.0),
            incarnation: view.incarnation.map(|incarnation| incarnation.0),
            ready_partitions: view.ready_partitions,
            behind_changes: view.behind_changes,
        }
    }
}

pub(super) async fn describe(api: &ClusterApi) -> Regions {
    let (epoch, regions) = api.region_admin.list().await;
    Regions {
        epoch: epoch.0,
        taken_over: api.regions.peers.secondary().is_some() && api.regions.peers.takeover.is_active(),
        partitions: api.identity.partitions.get(),
        regions: regions.into_iter().map(Region::from).collect(),
    }
}

pub(super) async fn list(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&describe(api).await))
}

pub(super) async fn add(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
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
