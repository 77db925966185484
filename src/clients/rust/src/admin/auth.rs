//! Sign-in, sessions and their revocation. Types that contain secrets do not implement `Debug`.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::keys::AccessRole;
use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The response header that contains a [`RevocationCoverage`].
pub const REVOCATION_SCOPE_HEADER: &str = "atoll-revocation-scope";

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignInOptions {
    pub providers: Vec<SignInProvider>,
    /// Whether the node can verify access keys.
    pub access_keys: bool,
    /// Whether `GET /v1/auth/session` would succeed.
    pub signed_in: bool,
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SignInProvider {
    pub name: String,
    pub display_name: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeySignIn {
    /// An access key (`ID.SECRET`), or any other bearer token.
    pub key: String,
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SessionInfo {
    /// `anonymous`, `access_key`, `operator` or `oidc`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: CallerKind,
    /// The ID of the access key or user, as used in policies and in the audit log.
    pub id: Option<String>,
    pub name: String,
    pub provider: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: AccessRole,
    pub tenant: Option<String>,
    /// Null if the role applies to all namespaces.
    pub namespaces: Option<Vec<String>>,
    pub has_policy: bool,
    pub is_cluster_admin: bool,
    /// Whether the admin role is withheld until the user signs in with multi-factor authentication.
    pub needs_mfa: bool,
    /// Expiry time of the session or token (RFC 3339).
    pub expires_at: Option<String>,
}

open_enum! {
    /// The way in which a caller was authenticated.
    pub enum CallerKind {
        Anonymous = "anonymous",
        AccessKey = "access_key",
        Operator = "operator",
        Oidc = "oidc",
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(tag = "grant_type", rename_all = "snake_case", try_from = "TokenFields")]
pub enum TokenRequest {
    AuthorizationCode { code: String, code_verifier: String },
    RefreshToken { refresh_token: String },
}

/// The fields of a [`TokenRequest`]. Serde would buffer a tagged enum's unknown fields as a tree.
#[derive(Deserialize)]
struct TokenFields {
    grant_type: String,
    code: Option<String>,
    code_verifier: Option<String>,
    refresh_token: Option<String>,
}

impl TryFrom<TokenFields> for TokenRequest {
    type Error = &'static str;

    fn try_from(fields: TokenFields) -> Result<Self, Self::Error> {
        match fields.grant_type.as_str() {
            "authorization_code" => Ok(Self::AuthorizationCode {
                code: fields.code.ok_or("missing field `code`")?,
                code_verifier: fields.code_verifier.ok_or("missing field `code_verifier`")?,
            }),
            "refresh_token" => Ok(Self::RefreshToken {
                refresh_token: fields.refresh_token.ok_or("missing field `refresh_token`")?,
            }),
            _ => Err("`grant_type` must be `authorization_code` or `refresh_token`"),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Tokens {
    /// A bearer token for `/v1`, valid on all nodes.
    pub access_token: String,
    /// Expiry time of the access token (RFC 3339).
    pub expires_at: String,
    /// Null if the provider issued no refresh token.
    pub refresh_token: Option<String>,
    /// Number of seconds after which the client should use the refresh token.
    pub refresh_in: u64,
}

#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RevokeRequest {
    /// The access key ID of temporary credentials. To revoke all sessions issued so far, the ID of
    /// an access key or user, or `operator`.
    pub id: String,
}

open_enum! {
    /// The credentials to which a revocation applies, which depend on the caller's permissions.
    pub enum RevocationCoverage {
        Cluster = "cluster",
        Tenant = "tenant",
        Own = "own",
    }
}

/// The effect of a sign-out on the session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignOutResult {
    /// The session was revoked, or had already ended.
    Ended,
    /// The session remains valid, because revocation requires feature level 3.
    NotRevoked,
}

impl NodeClient {
    pub async fn sign_in_options(&self) -> Result<SignInOptions, ClientError> {
        let request = Request::get(RequestPath::new("/v1/auth/providers"));
        self.send_json(request, "list the identity providers").await
    }

    /// Exchanges an authorization code or a refresh token for a session.
    pub async fn request_tokens(&self, grant: &TokenRequest) -> Result<Tokens, ClientError> {
        let request = Request::json(Method::POST, RequestPath::new("/v1/auth/token"), grant);
        self.send_json(request, "obtain a session").await
    }

    /// Revokes temporary credentials, or all sessions of an access key or user.
    pub async fn revoke_sessions(&self, id: &str) -> Result<Option<RevocationCoverage>, ClientError> {
        let body = RevokeRequest { id: id.to_owned() };
        let request = Request::json(Method::POST, RequestPath::new("/v1/auth/revoke"), &body);
        let response = self.send(request, &|| "revoke the sessions".to_owned()).await?;
        let coverage = response.header(REVOCATION_SCOPE_HEADER);
        Ok(coverage.as_deref().map(RevocationCoverage::from))
    }

    /// Revokes the client's own session. Succeeds if the session has already ended.
    pub async fn sign_out(&self) -> Result<SignOutResult, ClientError> {
        let request = Request::new(Method::DELETE, RequestPath::new("/v1/auth/session"));
        let operation = || "revoke the session".to_owned();
        match self.send(request, &operation).await {
            Err(ClientError::Rejected { problem, .. }) if problem.status == 401 => Ok(SignOutResult::Ended),
            Err(error) => Err(error),
            Ok(response) if response.headers.contains_key(REVOCATION_SCOPE_HEADER) => {
                Ok(SignOutResult::Ended)
            }
            Ok(_) => Ok(SignOutResult::NotRevoked),
        }
    }
}
