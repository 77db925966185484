//! Endpoints that cap the bandwidth of the link to another region.

use atoll_core::model::cluster::CAP_MBIT_MAX;

use crate::endpoints::Parameter::Number;
use crate::endpoints::Verb::{Delete, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, PROBLEM_MEDIA_TYPE, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        "/v1/cluster/links/{region}/cap",
        "Caps the bandwidth to and from a region. The cap is shared by all nodes and placements, \
         and persists across restarts. The other region applies the cap once it has replicated.",
        Handler::Operators("link.cap", |api, http| Box::pin(cap(api, http))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .query(&[Number(
        "mbit",
        "Maximum rate in each direction, in Mbit/s. Required",
    )])
    .responses(204, "The cap is stored", BodyContentType::Empty)
    .responses(
        409,
        "`conflict`: the regions have no direct link, or an upgrade has not been finalized",
        BodyContentType::Other(PROBLEM_MEDIA_TYPE),
    ),
    Endpoint::new(
        Delete,
        "/v1/cluster/links/{region}/cap",
        "Removes the bandwidth cap of the link to a region.",
        Handler::Operators("link.uncap", |api, http| Box::pin(set_cap(api, http, None))),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(204, "Removed, or the link had no cap", BodyContentType::Empty),
];

async fn cap(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    match http.query.text("mbit").map(str::parse::<u32>) {
        Some(Ok(mbit @ 1..=CAP_MBIT_MAX)) => set_cap(api, http, Some(mbit)).await,
        Some(Ok(0)) => Err(Problem::invalid(
            "a cap of zero would block the link: use at least 1 Mbit/s, `atoll link pause` to stop \
             replication, or `atoll link uncap` to remove the cap",
        )),
        _ => Err(Problem::invalid(format!(
            "the cap is missing or not valid: set `mbit` to a whole number of Mbit/s from 1 to {CAP_MBIT_MAX}"
        ))),
    }
}

async fn set_cap(api: &ClusterApi, http: &HttpRequest<'_>, mbit: Option<u32>) -> HttpResult {
    if api.scope.placement.is_some() {
        return Err(Problem::invalid(
            "all placements share the cap of a link: repeat the request without a placement",
        ));
    }
    let peer = path::region(http.params[0])?;
    api.replication_admin.set_cap(peer, mbit).await?;
    Ok(responses::no_content())
}
