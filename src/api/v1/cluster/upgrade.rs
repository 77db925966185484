//! Endpoints for monitoring and finalizing a rolling upgrade.

use atoll_services::admin::upgrades::{NodeLevel, UpgradeSurvey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::regions;
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;

/// The stage of an upgrade. Nodes can be downgraded only while it is `blocked` or `ready`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeState {
    /// Some nodes are outdated or unreachable.
    Blocked,
    /// All nodes support the target level.
    Ready,
    /// Finalization has started, and is waiting for some nodes.
    Finalizing,
    /// The target level is active.
    Finalized,
}

/// The cluster's feature level and the versions of its nodes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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

impl From<NodeLevel> for NodeVersion {
    fn from(node: NodeLevel) -> Self {
        Self {
            region: node.id.region.to_string(),
            node: node.id.node.to_string(),
            supported_level: node.release.as_ref().map(|release| release.supported.0),
            version: node.release.map(|release| release.version),
            feature_level: node.state.map(|state| state.active.0),
        }
    }
}

impl From<UpgradeSurvey> for Upgrade {
    fn from(survey: UpgradeSurvey) -> Self {
        let obstacle = survey.obstacle();
        Self {
            state: match obstacle {
                _ if survey.state.is_finalizing() => UpgradeState::Finalizing,
                Some(_) => UpgradeState::Blocked,
                None if survey.state.active < survey.target => UpgradeState::Ready,
                None => UpgradeState::Finalized,
            },
            feature_level: survey.state.active.0,
            target_level: survey.target.0,
            obstacle,
            nodes: survey.nodes.into_iter().map(NodeVersion::from).collect(),
        }
    }
}

pub(super) async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&Upgrade::from(api.upgrades.survey().await)))
}

pub(super) async fn finalize(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let survey = api.upgrades.finalize(regions::deadline(api, http)?).await?;
    Ok(responses::json(&Upgrade::from(survey)))
}
