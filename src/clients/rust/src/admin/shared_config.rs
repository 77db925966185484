//! The configuration that the cluster distributes to its nodes.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, Request, RequestPath};

const PATH: &str = "/v1/cluster/config/shared";

open_enum! {
    /// A node's progress in applying the cluster's configuration.
    pub enum RolloutState {
        /// The configuration is in effect.
        Applied = "applied",
        /// The node is reloading, or waiting for its turn.
        Pending = "pending",
        /// The configuration is not in effect, or only in part.
        Failed = "failed",
        /// The node receives the configuration when it reconnects.
        Unreachable = "unreachable",
    }
}

/// The cluster's configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SharedConfiguration {
    /// Increases with every change of the configuration or of an invite.
    pub revision: u64,
    /// The contents of `regions.toml`.
    pub text: String,
    /// The nodes of all regions.
    pub nodes: Vec<NodeRollout>,
}

/// The state of the cluster's configuration on one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeRollout {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// The node's progress.
    pub state: RolloutState,
    /// The reason for the state `failed`; null otherwise.
    pub error: Option<String>,
}

/// A conditional replacement of the cluster's configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ConfigurationChange {
    /// The text that the change is based on. The change fails if the cluster has another text.
    pub previous: String,
    /// The new contents of `regions.toml`.
    pub text: String,
}

impl NodeClient {
    /// Returns the cluster's configuration and the progress of every node.
    pub async fn shared_configuration(&self) -> AdminResult<SharedConfiguration> {
        self.request_json(
            Method::GET,
            RequestPath::new(PATH),
            "get the cluster's configuration",
        )
        .await
    }

    /// Replaces the cluster's configuration. The nodes apply it in the background.
    pub async fn change_configuration(
        &self,
        change: &ConfigurationChange,
    ) -> AdminResult<SharedConfiguration> {
        let request = Request::json(Method::PUT, RequestPath::new(PATH), change);
        self.send_with_raw(request, "change the cluster's configuration")
            .await
    }

    /// Distributes the node's `auth.key`, `ca.pem` and `ca.key` to the other nodes.
    pub async fn share_secrets(&self) -> AdminResult<SharedConfiguration> {
        let path = RequestPath::new("/v1/cluster/config/secrets");
        self.request_json(Method::POST, path, "share the secrets").await
    }
}
