//! Endpoints for this node's encryption at rest.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

/// The state of a node's encryption at rest.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct NodeEncryption {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// Name and version of the root key that wraps the node's data key, or null if the node does
    /// not encrypt its data.
    pub root_key: Option<String>,
    /// The reason why the last check of the root key failed, or null if it succeeded. The node
    /// keeps running, but might not be able to restart.
    pub error: Option<String>,
    /// Size of the object data from before encryption was enabled that is not encrypted yet.
    pub unencrypted_bytes: u64,
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    let view = api
        .node_admin
        .encryption
        .as_ref()
        .map(|encryption| encryption.view());
    Ok(responses::json(&NodeEncryption {
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        unencrypted_bytes: view.as_ref().map_or(0, |view| view.unencrypted_bytes),
        error: view.as_ref().and_then(|view| view.error.clone()),
        root_key: view.map(|view| view.root_key),
    }))
}

pub(super) async fn rewrap(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let force = http.query.flag("force")?;
    if let Some(encryption) = &api.node_admin.encryption {
        encryption.rewrap(force).await;
    }
    get(api).await
}
