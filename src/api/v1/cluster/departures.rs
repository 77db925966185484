//! Endpoints that decommission, evict and readmit regions.

use atoll_client::admin::departures::RegionDetail;
use atoll_client::admin::unshipped::UnshippedPage;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use axum::http::StatusCode;
use tokio::time::Instant;

use super::{regions, unshipped};
use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Delete, Get, Post};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/regions/{region}",
        "Returns a region's state, its homes and the progress of its departure.",
        Handler::Operators("region.get", |api, http| Box::pin(get(api, http))),
        Reveals::Settings,
        EngineChoice::Header,
    )
    .responses(200, "The region", json::<RegionDetail>()),
    Endpoint::new(
        Post,
        "/v1/cluster/regions/{region}/decommission",
        "Starts to retire a running region without losing data. The region stops accepting \
         writes, hands over its homes, ships its data and leaves the cluster.",
        Handler::Operators("region.decommission", |api, http| {
            Box::pin(decommission(api, http))
        }),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[SUCCESSOR])
    .responses(202, "The decommission is in progress", json::<RegionDetail>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/regions/{region}/decommission",
        "Cancels a decommission. Homes that have already moved do not move back.",
        Handler::Operators("region.reactivate", |api, http| Box::pin(cancel(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[Text("force", "If `true`, does not require a majority of regions")])
    .responses(200, "The region is active again", json::<RegionDetail>()),
    Endpoint::new(
        Post,
        "/v1/cluster/regions/{region}/evict",
        "Starts to remove a region that is permanently lost. Writes that no other region has \
         received are abandoned.",
        Handler::Operators("region.evict", |api, http| Box::pin(evict(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[
        SUCCESSOR,
        Text(
            "force",
            "If `true`, evicts the region even if it is reachable or a majority of regions is not",
        ),
        Text(
            "abandon_objects",
            "If `true`, evicts the region even if it may have the only copy of some objects",
        ),
        Text("dry_run", "If `true`, checks the request and changes nothing"),
    ])
    .responses(
        202,
        "The eviction is in progress, or would be accepted",
        json::<RegionDetail>(),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/regions/{region}/readmit",
        "Lets a removed region join again. Its nodes must restart with empty data directories.",
        Handler::Operators("region.readmit", |api, http| Box::pin(readmit(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "nodes",
        "The region's nodes and their QUIC addresses, as comma-separated `NAME=HOST:PORT`. Defaults to \
         its previous nodes",
    )])
    .responses(202, "The region may join", json::<RegionDetail>()),
    Endpoint::new(
        Get,
        "/v1/cluster/regions/{region}/unshipped",
        "Lists the writes that this node's region had not shipped when it was removed.",
        Handler::Operators("region.unshipped", |api, http| {
            Box::pin(unshipped::list(api, http))
        }),
        Reveals::Values,
        EngineChoice::Header,
    )
    .query(&[Text(
        "after",
        "Pagination cursor: the `next` value of the previous page",
    )])
    .responses(200, "A page of writes", json::<UnshippedPage>()),
    Endpoint::new(
        Get,
        "/v1/cluster/regions/{region}/unshipped/{chunk}",
        "Returns a chunk or a manifest of an object that this node's removed region had not shipped.",
        Handler::Operators("region.chunk", |api, http| Box::pin(unshipped::chunk(api, http))),
        Reveals::Values,
        EngineChoice::Header,
    )
    .responses(
        200,
        "The stored bytes",
        BodyContentType::Other("application/octet-stream"),
    ),
];

const SUCCESSOR: Parameter = Text(
    "successor",
    "The region that takes over the homes and multipart uploads. Defaults to this node's region, \
     or to the first other active region by name",
);

async fn detail(api: &ClusterApi, region: RegionId) -> Result<RegionDetail, Problem> {
    // Read first, because the view may come from a provisional list that is replaced meanwhile.
    let list = api.peers.list();
    let view = api.departures.view(region).await?;
    let urls = api.settings.node_urls.iter();
    let others = urls.filter(|(other, _)| *other != region && api.regions.contains(other));
    let homes = view.homes.iter().take(limits::LISTING_MAX);
    Ok(RegionDetail {
        region: region.to_string(),
        state: regions::describe_state(list, view.state),
        successor: view.successor.to_string(),
        home_count: view.homes.len() as u64,
        homes: homes.map(ToString::to_string).collect(),
        last_contact_ms: view.last_contact_ms,
        behind_changes: view.behind_changes,
        waiting_for: view.waiting_for,
        other_endpoints: others.map(|(_, url)| url.clone()).collect(),
    })
}

fn successor(http: &HttpRequest<'_>) -> Result<Option<RegionId>, Problem> {
    let parsed = http.query.text("successor").map(str::parse).transpose();
    parsed.map_err(|error| Problem::invalid(format!("in the query: {error}")))
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    Ok(responses::json(
        &detail(api, path::region(http.params[0])?).await?,
    ))
}

async fn decommission(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = path::region(http.params[0])?;
    let deadline = regions::deadline(api, http)?;
    api.departures
        .decommission(region, successor(http)?, deadline)
        .await?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &detail(api, region).await?,
    ))
}

async fn cancel(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = path::region(http.params[0])?;
    let deadline = regions::deadline(api, http)?;
    api.departures
        .cancel(region, http.query.flag("force")?, deadline)
        .await?;
    get(api, http).await
}

async fn evict(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = path::region(http.params[0])?;
    let successor = successor(http)?;
    let is_forced = http.query.flag("force")?;
    let is_guarded = !is_forced && !http.query.flag("abandon_objects")?;
    if is_forced {
        Box::pin(api.placements.check_eviction(region)).await?;
    } else if is_guarded {
        // Most rejections are found here, before the region is suspended.
        api.departures
            .check_eviction(region, successor, is_forced)
            .await?;
        api.surveyor
            .guard_abandonment(Some(region), "--abandon-objects")
            .await?;
    }
    let deadline = regions::deadline(api, http)?;
    if !http.query.flag("dry_run")? {
        if is_guarded {
            let timeout = deadline.saturating_duration_since(Instant::now());
            Box::pin(api.departures.evict_after_survey(region, successor, timeout)).await?;
        } else {
            api.departures
                .evict(region, successor, is_forced, deadline)
                .await?;
        }
        return Ok(responses::json_with_status(
            StatusCode::ACCEPTED,
            &detail(api, region).await?,
        ));
    }
    api.departures
        .check_eviction(region, successor, is_forced)
        .await?;
    let mut detail = detail(api, region).await?;
    if let Some(successor) = successor {
        detail.successor = successor.to_string();
    }
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &detail))
}

async fn readmit(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let region = path::region(http.params[0])?;
    let deadline = regions::deadline(api, http)?;
    api.departures
        .readmit(region, regions::nodes(http)?, deadline)
        .await?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &detail(api, region).await?,
    ))
}
