//! Finds the placement of a cluster request that names a backup, a job or a conflict.

use atoll_core::model::cluster::placement::PlacementName;

use crate::endpoints::RouteMatch;
use crate::path;
use crate::query::QueryParams;
use crate::state::ClusterApi;

/// Returns the placement that must execute a request, or `None` if the request implies none.
pub fn placement_of(api: &ClusterApi, route: &RouteMatch<'_>, query: Option<&str>) -> Option<PlacementName> {
    match route.endpoint.path {
        "/v1/cluster/erasures/{erasure}" | "/v1/cluster/backup-jobs/{job}" => qualifier(route.params[0]),
        "/v1/cluster/conflicts/restore" => {
            qualifier(QueryParams::parse(query, route.endpoint.query).ok()?.text("id")?)
        }
        other if other.starts_with("/v1/cluster/backups/") => {
            let name = path::decode(route.params[0]).ok()?;
            let mut configs = api.backups.configs.iter();
            let placement = configs.find(|config| config.name.as_str() == name)?.placement;
            // The global engine explains a placement that does not exist.
            placement.filter(|name| api.backups.placements.exists(*name))
        }
        _ => None,
    }
}

/// Returns the placement in an ID of the form `PLACEMENT.ID`.
fn qualifier(id: &str) -> Option<PlacementName> {
    id.split_once('.')?.0.parse().ok()
}
