//! Endpoint that returns the last audit log line of every node.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::problem::HttpResult;
use crate::api::responses;
use crate::api::state::ClusterApi;

/// The heads of all nodes' audit logs.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct AuditHeads {
    /// The last line of each node's audit log, up to one minute stale. Each line is JSON and
    /// identifies its node.
    pub(crate) heads: Vec<String>,
}

pub(super) async fn heads(api: &ClusterApi) -> HttpResult {
    let heads = api.audit_heads.list().await?;
    Ok(responses::json(&AuditHeads { heads }))
}
