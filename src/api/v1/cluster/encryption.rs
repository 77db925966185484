//! Endpoints for this node's encryption at rest.

use atoll_client::admin::encryption::NodeEncryption;
use atoll_services::admin::encryption::RewrapMode;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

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
    let mode = if http.query.flag("force")? {
        RewrapMode::Always
    } else {
        RewrapMode::IfOutdated
    };
    if let Some(encryption) = &api.node_admin.encryption {
        encryption.rewrap(mode).await;
    }
    get(api).await
}
