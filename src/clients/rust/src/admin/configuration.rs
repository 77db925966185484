//! A node's active configuration.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::AdminResult;
use crate::node::{NodeClient, RequestPath};

/// The configuration of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Configuration {
    /// Identifies the content of the active configuration file. Equal on nodes with the same
    /// configuration.
    pub version: String,
    /// Time at which this configuration took effect (RFC 3339).
    pub since: String,
    /// The version that is being applied, or null if no reload is in progress.
    pub next: Option<String>,
    /// The reason why the last reload did not complete, or null if it succeeded.
    pub error: Option<String>,
    /// The settings that are given explicitly. All other settings have their default values. Empty
    /// for `atoll dev`.
    #[serde(default)]
    pub settings: Vec<ConfiguredSetting>,
}

/// The value of a setting, and its source.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfiguredSetting {
    /// The dotted path of the setting, such as `http.drain_ms`.
    pub key: String,
    /// The value as it was written.
    pub value: String,
    /// The file, flag or environment variable that provides the value, or `cluster`.
    pub source: String,
}

impl NodeClient {
    /// Returns the version of the node's configuration.
    pub async fn configuration(&self) -> AdminResult<Configuration> {
        let path = RequestPath::new("/v1/cluster/config");
        self.request_json(Method::GET, path, "get the configuration")
            .await
    }

    /// Makes the node reload its configuration file.
    pub async fn reload_configuration(&self, new_incarnation: bool) -> AdminResult<Configuration> {
        let path =
            RequestPath::new("/v1/cluster/config/reload").query_flag("new_incarnation", new_incarnation);
        self.request_json(Method::POST, path, "reload the configuration")
            .await
    }
}
