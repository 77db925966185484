//! Endpoints that inspect this node's configuration and reload it without a restart.

use atoll_client::admin::configuration::{Configuration, ConfiguredSetting};
use atoll_runtime::env::format_time;
use atoll_services::admin::{ConfigurationView, ReloadMode};
use axum::http::StatusCode;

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
        "/v1/cluster/config",
        "Returns this node's active configuration.",
        Handler::Operators("config.get", |api, _| Box::pin(get(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The configuration", json::<Configuration>()),
    Endpoint::new(
        Post,
        "/v1/cluster/config/reload",
        "Reloads regions.toml. The file is validated immediately and applied within seconds. \
         Requests wait while it is being applied.",
        Handler::Operators("config.reload", |api, http| Box::pin(reload(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "new_incarnation",
        "If `true`, also starts a new incarnation, after the node has lost acknowledged writes",
    )])
    .responses(202, "Any changes are being applied", json::<Configuration>()),
];

fn describe(view: ConfigurationView) -> Configuration {
    let settings = view.settings.into_iter().map(|setting| ConfiguredSetting {
        key: setting.key,
        value: setting.value,
        source: setting.source,
    });
    Configuration {
        version: view.version,
        since: format_time(view.since),
        next: view.next,
        error: view.error,
        settings: settings.collect(),
    }
}

async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&describe(api.node_admin.configuration())))
}

async fn reload(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let mode = if http.query.flag("new_incarnation")? {
        ReloadMode::NewIncarnation
    } else {
        ReloadMode::KeepIncarnation
    };
    let view = api.node_admin.reload_configuration(mode)?;
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &describe(view)))
}
