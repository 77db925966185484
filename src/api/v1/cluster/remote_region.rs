//! Forwards status and digest requests to the region selected by `?region=`.
//!
//! This lets an operator inspect the whole cluster through one node, even if the other regions are
//! not directly reachable, for example through a tunnel or from outside a container network.

use atoll_cluster::rpc::Rpc;
use atoll_coordinator::routing::RegionRoute;
use atoll_core::model::ids::RegionId;

use crate::endpoints::Parameter;
use crate::http_request::HttpRequest;
use crate::problem::Problem;
use crate::state::ClusterApi;
use crate::v1::data::data_headers::DataHeaders;

pub(super) const REGION: &[Parameter] = &[Parameter::Text(
    "region",
    "The region to query. Defaults to this node's region",
)];

/// Sends `request` to the region selected by `?region=` and returns the region and its response.
/// Returns `None` if the parameter is absent or selects the local region.
///
/// # Errors
/// Returns 404 for an unknown region, 503 if the region is unreachable, and 504 on timeout.
pub(super) async fn forward<R: Rpc>(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    request: R,
) -> Result<Option<(RegionId, R::Response)>, Problem> {
    let Some(name) = http.query.text("region") else {
        return Ok(None);
    };
    let region: RegionId = name
        .parse()
        .map_err(|error| Problem::invalid(format!("in the query: {error}")))?;
    if region == api.identity.region {
        return Ok(None);
    }
    if api.peers.region(&region).is_none() {
        let cluster = api.identity.cluster;
        return Err(Problem::not_found(format!(
            "region {region} does not exist in {cluster}: see the peers in /v1/cluster/status"
        )));
    }
    let timeout = DataHeaders::parse(&api.sessions, http)?
        .timeout
        .unwrap_or(api.settings.write_timeout);
    let route = RegionRoute::new(region, "the requested region")
        .with_advice("send the request directly to one of its nodes");
    let response = api.regions.call_region(&route, request.encode(), timeout).await;
    Ok(Some((region, response?)))
}
