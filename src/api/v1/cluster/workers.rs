//! The endpoint that lists a node's supervised activities. Their errors can contain file paths and
//! tenant data, so the endpoint is restricted to operators.

use atoll_runtime::supervision::ActivityStatus;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

/// The background workers of a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Workers {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// All supervised activities, in the order in which they were started.
    pub workers: Vec<ActivityStatus>,
}

pub(super) async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mut workers = api.inspector.status.workers();
    if http
        .relayed_from
        .is_some_and(|region| !api.security.residency.may_relay_keys_to(region))
    {
        for error in workers.iter_mut().filter_map(|worker| worker.last_error.as_mut()) {
            "withheld, because a placement forbids transit: query this node directly"
                .clone_into(&mut error.message);
        }
    }
    Ok(responses::json(&Workers {
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        workers,
    }))
}
