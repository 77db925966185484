//! Endpoints for monitoring and finalizing a rolling upgrade.

use atoll_client::admin::upgrade::{NodeVersion, Upgrade, UpgradeState};
use atoll_services::admin::{NodeLevel, UpgradeSurvey};

use super::regions;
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
        "/v1/cluster/upgrade",
        "Returns the cluster's feature level and the version of every node.",
        Handler::Operators("upgrade.get", |api, _| Box::pin(get(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The state of the upgrade", json::<Upgrade>()),
    Endpoint::new(
        Post,
        "/v1/cluster/upgrade/finalize",
        "Enables the formats of the new version, after which no node can be downgraded. All nodes \
         must be upgraded and reachable. Safe to repeat.",
        Handler::Operators("upgrade.finalize", |api, http| Box::pin(finalize(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(200, "The upgrade is finalized", json::<Upgrade>()),
];

fn describe_node(node: NodeLevel) -> NodeVersion {
    NodeVersion {
        region: node.id.region.to_string(),
        node: node.id.node.to_string(),
        supported_level: node.release.as_ref().map(|release| release.supported.0),
        version: node.release.map(|release| release.version),
        feature_level: node.state.map(|state| state.active.0),
    }
}

fn describe(survey: UpgradeSurvey) -> Upgrade {
    let obstacle = survey.obstacle();
    Upgrade {
        state: match obstacle {
            _ if survey.state.is_finalizing() => UpgradeState::Finalizing,
            Some(_) => UpgradeState::Blocked,
            None if survey.state.active < survey.target => UpgradeState::Ready,
            None => UpgradeState::Finalized,
        },
        feature_level: survey.state.active.0,
        target_level: survey.target.0,
        obstacle,
        nodes: survey.nodes.into_iter().map(describe_node).collect(),
    }
}

async fn get(api: &ClusterApi) -> HttpResult {
    Ok(responses::json(&describe(api.upgrades.survey().await)))
}

async fn finalize(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let survey = api.upgrades.finalize(regions::deadline(api, http)?).await?;
    Ok(responses::json(&describe(survey)))
}
