//! Questions to other regions: `?region=` of status and digest. Whoever reaches one node sees the whole cluster so, also where
//! the addresses of the other regions mean nothing, as behind a tunnel or outside the networks of containers.

use serde::de::DeserializeOwned;

use crate::api::Api;
use crate::api::headers::DataHeaders;
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::v1::data::errors;
use crate::coordinator::Way;
use crate::model::ids::RegionId;
use crate::wire::requests::PeerRequest;

/// The region that the query names, and what it answers; none if that is this one, or none is named.
///
/// # Errors
/// 404 for a region that the cluster does not have, 503 where it cannot be reached, 504 where it does not answer in time.
pub(super) async fn ask<T: DeserializeOwned>(
    api: &Api,
    http: &HttpRequest<'_>,
    request: &PeerRequest,
) -> Result<Option<(RegionId, T)>, Problem> {
    let Some(name) = http.query.text("region") else {
        return Ok(None);
    };
    let region: RegionId = name
        .parse()
        .map_err(|error| Problem::invalid(format!("in the query: {error}")))?;
    if region == api.region.region() {
        return Ok(None);
    }
    let (cluster, regions) = api.region.cluster();
    if !regions.contains(&region) {
        return Err(Problem::not_found(format!(
            "region {region} does not exist in {cluster}: see the peers in /v1/cluster/status"
        )));
    }
    let timeout = DataHeaders::parse(api, http)?.timeout;
    let timeout = timeout.unwrap_or(api.settings.write_timeout);
    let way = Way::new(region, "the requested region").or("send the request directly to one of its nodes");
    let answer = api.region.ask_region(&way, request, timeout).await;
    Ok(Some((region, answer.map_err(errors::problem)?)))
}
