//! Endpoints that inspect this node's configuration and reload it without a restart.

use atoll_client::admin::configuration::Configuration;
use atoll_runtime::env::clock::format_time;
use atoll_services::admin::configuration::{ConfigurationView, ReloadMode};
use axum::http::StatusCode;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

fn describe(view: ConfigurationView) -> Configuration {
    Configuration {
        version: view.version,
        since: format_time(view.since),
        next: view.next,
        error: view.error,
    }
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&describe(api.node_admin.configuration())))
}

pub(super) async fn reload(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mode = if http.query.flag("new_incarnation")? {
        ReloadMode::NewIncarnation
    } else {
        ReloadMode::KeepIncarnation
    };
    let view = api.node_admin.reload_configuration(mode)?;
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &describe(view)))
}
