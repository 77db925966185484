//! Rolling upgrades.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

open_enum! {
    /// The stage of an upgrade. Nodes can be downgraded only while it is `blocked` or `ready`.
    pub enum UpgradeState {
        /// Some nodes are outdated or unreachable.
        Blocked = "blocked",
        /// All nodes support the target level.
        Ready = "ready",
        /// Finalization has started, and is waiting for some nodes.
        Finalizing = "finalizing",
        /// The target level is active.
        Finalized = "finalized",
    }
}

/// The cluster's feature level and the versions of its nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Upgrade {
    /// The stage of the upgrade.
    pub state: UpgradeState,
    /// The level whose formats the cluster uses.
    pub feature_level: u16,
    /// The highest level that any reachable node supports.
    pub target_level: u16,
    /// The reason that the target level cannot become active yet; null if there is none.
    pub obstacle: Option<String>,
    /// The nodes of all regions.
    pub nodes: Vec<NodeVersion>,
}

/// The version and feature level of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeVersion {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// The software version when the node last connected; null if unknown.
    pub version: Option<String>,
    /// The highest level that this version supports; null if unknown.
    pub supported_level: Option<u16>,
    /// The level whose formats the node writes; null if the node is unreachable.
    pub feature_level: Option<u16>,
}

impl NodeClient {
    /// Returns the feature level and the versions of all nodes.
    pub async fn upgrade(&self) -> AdminResult<Upgrade> {
        let path = RequestPath::new("/v1/cluster/upgrade");
        self.request_json(Method::GET, path, "read the upgrade status")
            .await
    }

    /// Enables the formats of the new version. Afterward, no node can be downgraded.
    pub async fn finalize_upgrade(&self) -> AdminResult<Upgrade> {
        let path = RequestPath::new("/v1/cluster/upgrade/finalize");
        self.request_json(Method::POST, path, "finalize the upgrade")
            .await
    }
}
