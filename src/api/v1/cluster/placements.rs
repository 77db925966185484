//! Endpoints that define placements, which keep data in a subset of the regions.

use std::time::Duration;

use atoll_client::admin::placements::{
    Placement, PlacementDefinition, PlacementRegion, Placements, TransitMode,
};
use atoll_cluster::metadata::RestoreState;
use atoll_core::model::cluster::placement::{self, Transit};
use atoll_core::model::ids::{PartitionCount, RegionId};
use atoll_core::model::{Committed, RequestError};
use serde::Deserialize;
use tokio::time::Instant;

use super::regions::{deadline, describe_membership};
use crate::body::parse_object;
use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::data::data_headers::DataHeaders;
use crate::{path, responses};

/// Maximum size of a definition. Allows for the names of all regions of the largest cluster.
const BODY_BYTES_MAX: usize = 8 * 1024;
/// Default time for a new placement to open its stores and elect its leaders.
const CREATE_TIMEOUT: Duration = Duration::from_secs(25);

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/placements",
        "Lists the placements with their regions.",
        Handler::Operators("placement.list", |api, _| Box::pin(list(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The placements", json::<Placements>()),
    Endpoint::new(
        Get,
        "/v1/cluster/placements/{placement}",
        "Returns a placement.",
        Handler::Operators("placement.get", |api, http| Box::pin(get(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The placement", json::<Placement>()),
    Endpoint::new(
        Put,
        "/v1/cluster/placements/{placement}",
        "Creates a placement and waits until it is usable, or changes its transit mode. Safe to \
         repeat.",
        Handler::Operators("placement.put", |api, http| Box::pin(put(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .request_body("the body", BODY_BYTES_MAX, json::<PlacementDefinition>())
    .responses(200, "The placement", json::<Placement>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/placements/{placement}",
        "Deletes a placement that no namespace or tenant uses.",
        Handler::Operators("placement.delete", |api, http| Box::pin(delete(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(204, "Deleted", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/placements/{placement}/open",
        "Lets a placement that is waiting for a restore serve requests without its data.",
        Handler::Operators("placement.open", |api, http| Box::pin(open(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[Text("force", "Must be `true`")])
    .responses(200, "The placement", json::<Placement>()),
    Endpoint::new(
        Put,
        "/v1/cluster/placements/{placement}/regions/{region}",
        "Adds a region to a placement, or cancels its removal. The region becomes active once it \
         has copied the data.",
        Handler::Operators("placement.add_region", |api, http| {
            Box::pin(add_region(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The region is joining or active", json::<Placement>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/placements/{placement}/regions/{region}",
        "Removes a region from a placement. The region ships its writes and then deletes its copy.",
        Handler::Operators("placement.remove_region", |api, http| {
            Box::pin(remove_region(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "force",
        "If `true`, does not wait for the region. Writes that only this region has are lost",
    )])
    .responses(200, "The removal has started", json::<Placement>()),
];

/// A [`PlacementDefinition`] that is validated while it is parsed, so that errors have a position.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "struct PlacementDefinition")]
struct ValidDefinition {
    regions: Vec<RegionId>,
    transit: Option<Transit>,
    partitions: Option<PartitionCount>,
}

fn describe(api: &ClusterApi, placement: &placement::PlacementRecord) -> Placement {
    let regions = placement.members.iter().map(|member| PlacementRegion {
        name: member.region.to_string(),
        state: describe_membership(member.state),
    });
    Placement {
        name: placement.id.name.to_string(),
        transit: TransitMode::from(placement.transit.to_string().as_str()),
        partitions: placement.partitions.get(),
        regions: regions.collect(),
        namespaces: api.namespaces.bindings.bound_to(placement.id.name).len(),
        deleting: placement.deleting.is_some(),
    }
}

async fn list(api: &ClusterApi) -> HttpResult {
    let placements = api
        .peers
        .list()
        .placements()
        .iter()
        .map(|placement| describe(api, placement))
        .collect();
    Ok(responses::json(&Placements { placements }))
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let placement = api.placement_admin.get(path::name(http.params[0])?)?;
    Ok(responses::json(&describe(api, placement)))
}

async fn put(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let name = path::name(http.params[0])?;
    let body = parse_object::<ValidDefinition>(http.body)?;
    let timeout = DataHeaders::parse(&api.sessions, http)?.timeout;
    let deadline = Instant::now() + timeout.unwrap_or(CREATE_TIMEOUT);
    let regions = body.regions.into_iter().collect();
    let options = (body.transit, body.partitions);
    api.placement_admin.put(name, &regions, options, deadline).await?;
    get(api, http).await
}

async fn delete(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    api.placement_admin
        .delete(path::name(http.params[0])?, deadline(api, http)?)
        .await?;
    Ok(responses::no_content())
}

async fn open(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let placement = api.placement_admin.get(path::name(http.params[0])?)?;
    let id = placement.id;
    if !http.query.flag("force")? {
        return Err(Problem::invalid(
            "the placement would report its lost data as nonexistent: restore it with `atoll backup \
             restore --all`, or pass force=true (--force)",
        ));
    }
    api.iam
        .write_all(vec![RestoreState::stop_expecting_data(id)])
        .await?;
    let admission = api.admitter.admit_unlimited()?;
    let members = placement.linked().collect();
    let confirmed = api
        .confirmations
        .confirm_in_regions(members, deadline(api, http)?, &admission)
        .await;
    confirmed.map_err(|missing| RequestError::TimedOut {
        reason: format!(
            "placement {} stays closed in {missing} until the change arrives there: see `atoll status`",
            id.name
        ),
        committed: Committed::Unknown,
    })?;
    get(api, http).await
}

async fn add_region(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let name = path::name(http.params[0])?;
    let region = path::region(http.params[1])?;
    let previous = api.placement_admin.get(name)?.id;
    api.placement_admin
        .add_region(name, region, deadline(api, http)?)
        .await?;
    // A placement that has lost its last copy restarts under a new ID, and needs a restore.
    let id = api.placement_admin.get(name)?.id;
    if id != previous && !api.namespaces.bindings.bound_to(name).is_empty() {
        api.iam.write_all(vec![RestoreState::expect_data(id)]).await?;
    }
    get(api, http).await
}

async fn remove_region(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let name = path::name(http.params[0])?;
    let region = path::region(http.params[1])?;
    let is_forced = http.query.flag("force")?;
    let deadline = deadline(api, http)?;
    if is_forced {
        Box::pin(api.placements.check_forced_removal(name)).await?;
    }
    api.placement_admin
        .remove_region(name, region, is_forced, deadline)
        .await?;
    get(api, http).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_of_the_shared_definition_is_accepted() {
        let definition = PlacementDefinition {
            regions: vec!["eu-west".to_owned()],
            transit: Some(TransitMode::Redirect),
            partitions: Some(4),
        };
        let parsed: ValidDefinition = serde_json::from_value(serde_json::json!(definition)).unwrap();
        assert_eq!(parsed.regions[0].as_str(), "eu-west");
        assert_eq!(parsed.transit, Some(Transit::Redirect));
        assert_eq!(parsed.partitions.unwrap().get(), 4);
    }
}
