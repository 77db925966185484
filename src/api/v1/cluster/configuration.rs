//! Endpoints that inspect this node's configuration and reload it without a restart.

use atoll_runtime::env::clock::format_time;
use atoll_services::admin::configuration::ConfigurationView;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

/// The configuration of a node.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Configuration {
    /// Identifies the content of the active configuration file. Equal on nodes with the same
    /// configuration.
    pub version: String,
    /// Time at which this configuration took effect (RFC 3339).
    pub since: String,
    /// The version that is being applied, or null if no reload is in progress.
    pub next: Option<String>,
    /// The reason why the last reload was not applied, or null if it succeeded.
    pub error: Option<String>,
}

impl From<ConfigurationView> for Configuration {
    fn from(view: ConfigurationView) -> Self {
        Self {
            version: view.version,
            since: format_time(view.since),
            next: view.next,
            error: view.error,
        }
    }
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&Configuration::from(
        api.node_admin.configuration(),
    )))
}

pub(super) async fn reload(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let new_incarnation = http.query.flag("new_incarnation")?;
    let view = api.node_admin.reload_configuration(new_incarnation)?;
    Ok(responses::json_with_status(
        StatusCode::ACCEPTED,
        &Configuration::from(view),
    ))
}
