//! Endpoints for this node's encryption at rest.

use atoll_client::admin::encryption::NodeEncryption;
use atoll_services::admin::RewrapMode;

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/encryption",
        "Returns the state of this node's encryption at rest.",
        Handler::Operators("encryption.get", |api, _| Box::pin(get(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The state", json::<NodeEncryption>()),
    Endpoint::new(
        Post,
        "/v1/cluster/encryption/rewrap",
        "Checks this node's root key, and wraps the data key with the current version of the root \
         key. A failure is reported in `error`.",
        Handler::Operators("encryption.rewrap", |api, http| Box::pin(rewrap(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[Text(
        "force",
        "If `true`, proceeds even if the previous root key is no longer available",
    )])
    .responses(200, "The state after the attempt", json::<NodeEncryption>()),
];

async fn get(api: &ClusterApi) -> HttpResult {
    let view = api.encryption.as_ref().map(|encryption| encryption.view());
    Ok(responses::json(&NodeEncryption {
        region: api.identity.region.to_string(),
        node: api.identity.node.to_string(),
        unencrypted_bytes: view.as_ref().map_or(0, |view| view.unencrypted_bytes),
        error: view.as_ref().and_then(|view| view.error.clone()),
        root_key: view.map(|view| view.root_key),
    }))
}

async fn rewrap(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mode = if http.query.flag("force")? {
        RewrapMode::Always
    } else {
        RewrapMode::IfOutdated
    };
    if let Some(encryption) = &api.encryption {
        encryption.rewrap(mode).await;
    }
    get(api).await
}
