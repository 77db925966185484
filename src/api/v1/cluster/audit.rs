//! Endpoint that returns the last audit log line of every node.

use axum::body::Body;
use axum::http::Response;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::problem::Problem;
use crate::api::state::ClusterApi;
use crate::api::{errors, responses};

/// The heads of all nodes' audit logs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct AuditHeads {
    /// The last line of each node's audit log, up to one minute stale. Each line is JSON and
    /// identifies its node.
    pub(crate) heads: Vec<String>,
}

pub(super) async fn heads(api: &ClusterApi) -> Result<Response<Body>, Problem> {
    let heads = api.audit_heads.list().await.map_err(errors::problem)?;
    Ok(responses::json(&AuditHeads { heads }))
}
