//! Endpoints for invites, and for the configuration that joined nodes receive from the cluster.

use std::time::Duration;

use atoll_client::admin::invites::{Invite, Invites};
use atoll_client::admin::shared_config::{
    ConfigurationChange, NodeRollout, RolloutState, SharedConfiguration,
};
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{NameError, NodeId, RegionId};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_services::join::{self, ApplyState, Enroller, InviteOptions};
use axum::http::StatusCode;

use super::regions::deadline;
use super::roles;
use crate::body::parse_object;
use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

const TTL_SECONDS_DEFAULT: u64 = 3 * 3600;
/// Allows for shipping a prepared machine to another site.
const TTL_SECONDS_MAX: u64 = 30 * 24 * 3600;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/invites",
        "Lists the open and recent invites, without their tokens.",
        Handler::Operators("invite.list", |api, _| Box::pin(list(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The invites", json::<Invites>()),
    Endpoint::new(
        Post,
        "/v1/cluster/invites",
        "Creates a single-use token with which a node joins the cluster and receives its secrets.",
        Handler::Operators("invite.create", |api, http| Box::pin(create(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .query(&[
        Text(
            "region",
            "A new or existing region. Required unless `node` exists",
        ),
        Text("node", "The node's name. An existing node is replaced"),
        Number(
            "ttl_seconds",
            "Time until the token expires. Defaults to three hours",
        ),
        Text("no_ca_key", "If `true`, the node does not receive the CA key"),
        Text(
            "behind_nat",
            "If `true`, the node may join although the cluster cannot dial it",
        ),
        roles::ROLE,
        roles::PRIMARY,
        roles::TAKEOVER,
    ])
    .responses(201, "The invite and its token", json::<Invite>()),
    Endpoint::new(
        Delete,
        "/v1/cluster/invites/{id}",
        "Revokes an invite, and abandons its join if that is unfinished.",
        Handler::Operators("invite.revoke", |api, http| Box::pin(revoke(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The invites", json::<Invites>()),
    Endpoint::new(
        Get,
        "/v1/cluster/config/shared",
        "Returns the configuration that the cluster distributes, and the progress of every node.",
        Handler::Operators("config.export", |api, _| Box::pin(configuration(api))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The configuration", json::<SharedConfiguration>()),
    Endpoint::new(
        Put,
        "/v1/cluster/config/shared",
        "Replaces the cluster's configuration. The nodes of each region apply it one at a time.",
        Handler::Operators("config.apply", |api, http| Box::pin(apply(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .request_body(
        "a configuration",
        2 * limits::AGREEMENT_VALUE_BYTES_MAX,
        json::<ConfigurationChange>(),
    )
    .responses(200, "The change is committed", json::<SharedConfiguration>()),
    Endpoint::new(
        Post,
        "/v1/cluster/config/secrets",
        "Distributes this node's auth.key, ca.pem and ca.key to the other nodes.",
        Handler::Operators("config.share_secrets", |api, http| {
            Box::pin(share_secrets(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(
        200,
        "A majority of regions has the files",
        json::<SharedConfiguration>(),
    ),
];

fn enroller(api: &ClusterApi) -> Result<&Enroller, RequestError> {
    api.enroller.as_deref().ok_or_else(|| {
        RequestError::Conflict(
            "this cluster is described by a regions.toml that its operators maintain: edit that \
             file on every node and run `atoll config reload`, followed by `atoll node add` or \
             `atoll region add` for a new node; only clusters that were started with `atoll serve \
             DIR` have invites and shared settings"
                .to_owned(),
        )
    })
}

fn describe(api: &ClusterApi, invite: &join::Invite) -> Invite {
    let state: &str = invite.state(api.clock.now()).into();
    Invite {
        id: invite.id().to_owned(),
        region: invite.options.region.to_string(),
        node: invite.node().map(|node| node.to_string()),
        state: state.into(),
        expires_at: format_wall_time(invite.expires),
        token: None,
    }
}

async fn list(api: &ClusterApi) -> HttpResult {
    let invites = api.enroller.as_deref().map(Enroller::list).unwrap_or_default();
    Ok(responses::json(&Invites {
        enabled: api.enroller.is_some(),
        invites: invites.iter().map(|invite| describe(api, invite)).collect(),
    }))
}

async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let enroller = enroller(api)?;
    let invalid = |error: NameError| Problem::invalid(error.to_string());
    let node = http
        .query
        .text("node")
        .map(str::parse::<NodeId>)
        .transpose()
        .map_err(invalid)?;
    let region = http
        .query
        .text("region")
        .map(str::parse::<RegionId>)
        .transpose()
        .map_err(invalid)?;
    let region = region.or_else(|| enroller.region_of(node?));
    let region =
        region.ok_or_else(|| Problem::invalid("a new node needs a region: name a new or existing region"))?;
    let ttl_seconds = http.query.number("ttl_seconds")?.unwrap_or(TTL_SECONDS_DEFAULT);
    if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
        return Err(Problem::invalid(
            "the lifetime of the token is out of range: use 1 second to 30 days",
        ));
    }
    let options = InviteOptions {
        region,
        node,
        secondary: roles::for_new_region(api, http, region)?,
        withholds_ca_key: http.query.flag("no_ca_key")?,
        is_behind_nat: http.query.flag("behind_nat")?,
    };
    let (invite, token) = enroller
        .invite(options, Duration::from_secs(ttl_seconds), deadline(api, http)?)
        .await?;
    let created = Invite {
        token: Some(token),
        ..describe(api, &invite)
    };
    Ok(responses::json_with_status(StatusCode::CREATED, &created))
}

async fn revoke(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    enroller(api)?
        .revoke(http.params[0], deadline(api, http)?)
        .await?;
    list(api).await
}

async fn configuration(api: &ClusterApi) -> HttpResult {
    let (revision, text, states) = enroller(api)?.shared.survey().await?;
    let mut nodes = Vec::new();
    for (id, state) in states {
        let (state, error) = match state {
            ApplyState::Applied => (RolloutState::Applied, None),
            ApplyState::Waiting | ApplyState::Reloading => (RolloutState::Pending, None),
            ApplyState::Failed(error) => (RolloutState::Failed, Some(error)),
            ApplyState::Unreachable => (RolloutState::Unreachable, None),
        };
        nodes.push(NodeRollout {
            region: id.region.to_string(),
            node: id.node.to_string(),
            state,
            error,
        });
    }
    Ok(responses::json(&SharedConfiguration {
        revision,
        text,
        nodes,
    }))
}

async fn apply(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let shared = &enroller(api)?.shared;
    let change: ConfigurationChange = parse_object(http.body)?;
    let config = ClusterConfig::parse("regions.toml", &change.text);
    let uses_cors = config.is_ok_and(|config| !config.cors_origins.is_empty());
    if uses_cors && api.scope.active_level() < FeatureLevel::V3 {
        return Err(Problem::unavailable(
            "nodes of earlier releases reject cors.origins, so nothing was changed: upgrade all nodes \
             and run `atoll upgrade finalize` first",
        ));
    }
    shared
        .replace(&change.previous, &change.text, deadline(api, http)?)
        .await?;
    configuration(api).await
}

async fn share_secrets(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    enroller(api)?.shared.share_secrets(deadline(api, http)?).await?;
    configuration(api).await
}
