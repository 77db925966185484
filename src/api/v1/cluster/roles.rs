//! Endpoints that make a region a primary or a secondary.

use atoll_client::admin::regions::Regions;
use atoll_core::model::cluster::{Secondary, TAKEOVER_AFTER_MS};
use atoll_core::model::ids::RegionId;

use super::regions;
use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::Verb::Post;
use crate::endpoints::{Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::path;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        "/v1/cluster/regions/{region}/promote",
        "Makes a region a primary, which executes the writes of its clients.",
        Handler::Operators("region.promote", |api, http| {
            Box::pin(set_role(api, http, RegionRoleChange::Promote))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "force",
        "If `true`, does not require a majority of regions. Use only if the unreachable regions are down",
    )])
    .responses(200, "The region is a primary", json::<Regions>()),
    Endpoint::new(
        Post,
        "/v1/cluster/regions/{region}/demote",
        "Makes a region a secondary, which serves reads and forwards writes, or replaces the \
         settings of a secondary. The region's homes move to a primary in the background.",
        Handler::Operators("region.demote", |api, http| {
            Box::pin(set_role(api, http, RegionRoleChange::Demote))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[PRIMARY, TAKEOVER])
    .responses(200, "The region is a secondary", json::<Regions>()),
];

pub(super) const ROLE: Parameter = Choice(
    "role",
    "Role of the region. Defaults to its role in this node's regions.toml, or else to `primary`",
    &["primary", "secondary"],
);
pub(super) const PRIMARY: Parameter =
    Text("primary", "The primary that the secondary prefers for its writes");
pub(super) const TAKEOVER: Parameter = Number(
    "takeover_after_ms",
    "Time without an available primary after which the secondary executes writes itself. By \
     default, the secondary never takes over",
);

fn settings(http: &HttpRequest<'_>) -> Result<Secondary, Problem> {
    let takeover_after_ms = http.query.number("takeover_after_ms")?;
    if takeover_after_ms.is_some_and(|ms| !TAKEOVER_AFTER_MS.contains(&ms)) {
        let (min, max) = TAKEOVER_AFTER_MS.into_inner();
        return Err(Problem::invalid(format!(
            "takeover_after_ms is out of range: use {min} to {max}"
        )));
    }
    let primary = http.query.text("primary").map(str::parse::<RegionId>).transpose();
    Ok(Secondary {
        primary: primary.map_err(|error| Problem::invalid(format!("in the query: {error}")))?,
        takeover_after_ms,
    })
}

/// Returns the settings of a new region, or `None` if the region joins as a primary.
pub(super) fn for_new_region(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    region: RegionId,
) -> Result<Option<Secondary>, Problem> {
    let settings = settings(http)?;
    match http.query.text("role") {
        Some("secondary") => Ok(Some(settings)),
        _ if settings != Secondary::default() => Err(Problem::invalid(
            "`primary` and `takeover_after_ms` apply only to a secondary: add `role=secondary`",
        )),
        Some("primary") => Ok(None),
        Some(_) => Err(Problem::invalid(
            "the role is not valid: use `primary` or `secondary`",
        )),
        None => Ok(api.settings.secondaries.get(&region).copied()),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RegionRoleChange {
    Demote,
    Promote,
}

async fn set_role(api: &ClusterApi, http: &HttpRequest<'_>, change: RegionRoleChange) -> HttpResult {
    let region = path::region(http.params[0])?;
    let deadline = regions::deadline(api, http)?;
    let secondary = match change {
        RegionRoleChange::Demote => Some(settings(http)?),
        RegionRoleChange::Promote => None,
    };
    let is_forced = change == RegionRoleChange::Promote && http.query.flag("force")?;
    api.region_admin
        .set_role(region, secondary, is_forced, deadline)
        .await?;
    regions::list(api).await
}
