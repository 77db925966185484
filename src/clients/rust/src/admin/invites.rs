//! Invites, with which nodes join the cluster.

use std::time::Duration;

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

const PATH: &str = "/v1/cluster/invites";

open_enum! {
    /// The stage of an invite.
    pub enum InviteState {
        /// The token can be used.
        Open = "open",
        /// A node has presented the token, but is not serving yet.
        Joining = "joining",
        /// The node has joined.
        Used = "used",
        /// The token was not used in time.
        Expired = "expired",
        /// The token was revoked.
        Revoked = "revoked",
    }
}

/// The permission for one node to join the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Invite {
    /// Identifies the invite. It is not secret.
    pub id: String,
    /// The new or existing region of the node.
    pub region: String,
    /// The node's name; null until it is known.
    pub node: Option<String>,
    /// The stage of the invite.
    pub state: InviteState,
    /// Time at which an unused token expires (RFC 3339).
    pub expires_at: String,
    /// The argument of `atoll serve --join`. Returned only when the invite is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The open and recent invites.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Invites {
    /// Whether the cluster accepts invites. False if operators maintain its `regions.toml`.
    pub enabled: bool,
    /// The invites, oldest first.
    pub invites: Vec<Invite>,
}

/// The settings of a new invite.
#[derive(Debug, Clone, Default)]
pub struct NewInvite {
    /// A new or existing region. Required unless `node` exists.
    pub region: Option<String>,
    /// The node's name. An existing node is replaced.
    pub node: Option<String>,
    /// Time until the token expires. Defaults to three hours.
    pub ttl: Option<Duration>,
    /// Whether a new region joins as a secondary.
    pub secondary: bool,
    /// Whether the node joins without the CA key.
    pub no_ca_key: bool,
    /// Whether the node may join although the cluster cannot dial it.
    pub behind_nat: bool,
}

impl NodeClient {
    /// Creates an invite. The response includes its token.
    pub async fn create_invite(&self, invite: &NewInvite) -> AdminResult<Invite> {
        let ttl = invite.ttl.map(|ttl| ttl.as_secs().to_string());
        let path = RequestPath::new(PATH)
            .query_optional("region", invite.region.as_deref())
            .query_optional("node", invite.node.as_deref())
            .query_optional("ttl_seconds", ttl.as_deref())
            .query_optional("role", invite.secondary.then_some("secondary"))
            .query_flag("no_ca_key", invite.no_ca_key)
            .query_flag("behind_nat", invite.behind_nat);
        self.request_json(Method::POST, path, "create an invite").await
    }

    /// Lists the invites, without their tokens.
    pub async fn invites(&self) -> AdminResult<Invites> {
        self.request_json(Method::GET, RequestPath::new(PATH), "list the invites")
            .await
    }

    /// Revokes an invite, and abandons its join if that is unfinished.
    pub async fn revoke_invite(&self, id: &str) -> AdminResult<Invites> {
        let path = RequestPath::new(PATH).segment(id)?;
        self.request_json(Method::DELETE, path, "revoke the invite").await
    }
}
