//! Verifies bearer tokens and session cookies. Errors never echo the supplied credentials.
//!
//! A bearer token is an access key (`ID.SECRET`), an operator login, a session from `atoll login`
//! (`session.TICKET`), or a JWT from an identity provider.

use std::sync::Arc;
use std::time::Duration;

use atoll_auth::oidc::OidcError;
use atoll_auth::{AuthKey, Parent, Session, SessionOrigin, Ticket as _};
use atoll_cluster::metadata::KeyHolder;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::limits;
use atoll_core::model::security::{AccessKeyId, Grant, Principal, RateLimit, Role};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use axum::http::{HeaderMap, header};
use futures_util::future::BoxFuture;

use crate::access::{self, CREDENTIALS_HINT, Caller};
use crate::problem::{Code, Problem};
use crate::state::Security;
use crate::{cookies, headers};

/// The part before the dot in a bearer token that contains a session.
pub(super) const SESSION_PREFIX: &str = "session";

/// The sender of a request, as recorded in the audit log.
#[derive(Debug, Clone)]
pub struct CallerIdentity {
    pub principal: Principal,
    pub session: Option<Arc<Session>>,
}

impl CallerIdentity {
    pub(crate) const ANONYMOUS: Self = Self {
        principal: Principal::Anonymous,
        session: None,
    };
}

/// An authenticated caller whose request has not yet been counted against its rate limits.
pub(crate) struct Verified {
    pub(crate) caller: Caller,
    limit: Option<RateLimit>,
}

impl Verified {
    pub(super) fn key(id: AccessKeyId, holder: KeyHolder) -> Self {
        let caller = Caller {
            principal: Principal::Key(id),
            grant: holder.grant,
            usage: Some(holder.usage),
            session: None,
        };
        Self {
            caller,
            limit: holder.limit,
        }
    }

    pub(super) fn anonymous(security: &Security, grant: Grant) -> Self {
        let caller = Caller {
            principal: Principal::Anonymous,
            grant,
            usage: Some(Arc::clone(&security.access.anonymous_usage)),
            session: None,
        };
        Self {
            caller,
            limit: security.rules().anonymous_limit,
        }
    }

    /// Returns a session's current permissions, or `None` if the session has expired or was revoked,
    /// or its parent is no longer valid.
    pub(super) fn session(security: &Security, session: &Arc<Session>) -> Option<Self> {
        let access = &security.access;
        let now = security.clock.now();
        let (grant, limit) = match &session.parent {
            _ if session.until <= now => return None,
            Parent::Key { id, .. } => {
                let is_parent = |secret: &str| Parent::key(*id, secret) == session.parent;
                let (holder, secrets) = access.signer(*id, now, is_parent)?;
                secrets.contains(&true).then_some((holder.grant, holder.limit))?
            }
            Parent::Operator => (Grant::for_role(Role::Admin), None),
            Parent::User(user) => (security.providers().grant_of(user.principal)?, None),
        };
        let namespaces = &security.authorizer.namespaces;
        // A claim mapping rule outlives its tenant, whose name may have been reused.
        if let Some(tenant) = grant.tenant
            && session.user().is_some()
            && (namespaces.is_retired(tenant)
                || (session.origin.at != WallTime::default()
                    && session.origin.at < namespaces.tenant_start(tenant).wall()))
        {
            return None;
        }
        if access
            .revocations
            .contains(grant.tenant, session.parent.owner(), session.origin)
        {
            return None;
        }
        let principal = session.parent.principal();
        let caller = Caller {
            principal,
            grant,
            usage: access.usage(principal),
            session: Some(Arc::clone(session)),
        };
        Some(Self { caller, limit })
    }

    /// Counts the request against the caller's rate limits.
    pub(super) fn admit(self, security: &Security) -> Result<Caller, Problem> {
        if let Some(usage) = &self.caller.usage {
            let counted = security.rate_limiter.count_request(self.limit, usage);
            counted.map_err(access::too_many_requests)?;
        }
        Ok(self.caller)
    }
}

impl From<OidcError> for Problem {
    fn from(error: OidcError) -> Self {
        let detail = error.to_string();
        match error {
            OidcError::Invalid(_) | OidcError::Expired | OidcError::Rejected(_) => {
                Self::unauthenticated(detail)
            }
            OidcError::NoRule { .. } => Self::new(Code::Forbidden, detail),
            OidcError::Unavailable(_) | OidcError::Busy(_) => Self::unavailable(detail),
        }
    }
}

/// Authenticates a request by its `Authorization` header, or else by its session cookie, or else as
/// anonymous. `writes` is whether the method can modify state.
pub(super) async fn authenticate(
    security: &Security,
    headers: &HeaderMap,
    writes: bool,
) -> Result<Verified, Problem> {
    let authorization = headers::single(headers, &header::AUTHORIZATION)?;
    // Without `auth.key` the node cannot verify credentials, so they grant no extra access.
    if let Some(auth_key) = security.auth_key() {
        if let Some(authorization) = authorization {
            let token = access::bearer_token(authorization).ok_or_else(|| {
                Problem::unauthenticated(format!(
                    "the Authorization header does not contain an access key: {CREDENTIALS_HINT}"
                ))
            })?;
            return verify_token(security, auth_key, token).await;
        }
        if let Some(session) = cookies::SESSION.read(auth_key, headers) {
            if writes {
                cookies::require_csrf_header(headers)?;
            }
            return Box::pin(resume(security, session)).await;
        }
    }
    access::verify_anonymous(security, headers)
}

/// Verifies a bearer token.
pub(super) async fn verify_token(
    security: &Security,
    auth_key: &AuthKey,
    token: &str,
) -> Result<Verified, Problem> {
    let Some((first, _)) = AccessKeyId::candidates(token).next() else {
        let parts = token.split_once('.').unwrap_or_default();
        return Box::pin(verify_session_token(security, auth_key, parts)).await;
    };
    let lookup = || {
        let now = security.clock.now();
        AccessKeyId::candidates(token)
            .find_map(|(id, secret)| Some((id, security.access.authenticate(id, secret, now)?)))
    };
    let (id, holder) = find_key(security, first, lookup).await?.ok_or_else(|| {
        // Do not reveal whether the ID or the secret is wrong.
        Problem::unauthenticated(
            "the access key is unknown or no longer valid: check the key (`atoll key list`), or \
             request another from an admin",
        )
    })?;
    Ok(Verified::key(id, holder))
}

async fn verify_session_token(
    security: &Security,
    auth_key: &AuthKey,
    (name, secret): (&str, &str),
) -> Result<Verified, Problem> {
    let now = security.clock.now();
    let session = if name == SESSION_PREFIX {
        Session::open(auth_key, secret).ok_or_else(session_expired)?
    } else if secret.contains('.') {
        let token = format!("{name}.{secret}");
        security.providers().authenticate(&token, now).await?
    } else {
        let checked = auth_key.check_login(name, secret, now);
        let until = checked.map_err(|error| Problem::unauthenticated(error.to_string()))?;
        Session {
            parent: Parent::Operator,
            origin: SessionOrigin::of_token(name, until.minus(Duration::from_secs(limits::LOGIN_SECONDS))),
            until,
        }
    };
    resume(security, session).await
}

/// Checks that an authentic session is still valid.
pub(super) async fn resume(security: &Security, session: Session) -> Result<Verified, Problem> {
    let session = Arc::new(session);
    let lookup = || Verified::session(security, &session);
    let verified = match session.parent.principal() {
        Principal::Key(id) => find_key(security, id, lookup).await?,
        Principal::User(_) if !security.authorizer.can_validate_keys() => {
            return Err(Problem::unavailable(
                "this node cannot determine whether the session was revoked: try another region",
            ));
        }
        _ => lookup(),
    };
    verified.ok_or_else(session_expired)
}

/// Returns the origin to put in new credentials, which is the default until all nodes can read it.
pub(super) fn issuable(security: &Security, origin: SessionOrigin) -> SessionOrigin {
    if security.residency.active_level() >= FeatureLevel::V3 {
        origin
    } else {
        SessionOrigin::default()
    }
}

pub(super) fn session_expired() -> Problem {
    Problem::unauthenticated(
        "the session has expired or was revoked: sign in again in the console or with `atoll login`",
    )
}

/// Finds an access key with `lookup`, waiting briefly in case the key is still being replicated.
///
/// # Errors
/// 503 while the node cannot determine whether keys have been revoked.
pub(super) async fn find_key<T>(
    security: &Security,
    id: AccessKeyId,
    lookup: impl Fn() -> Option<T>,
) -> Result<Option<T>, Problem> {
    if !security.authorizer.can_validate_keys() {
        return Err(Problem::unavailable(
            "this node cannot verify the access key because it is still syncing from other \
             regions, or has received nothing from them for longer than [auth] max_iam_age_ms: \
             try another region, or log in with auth.key",
        ));
    }
    if !security.access_keys.groups.has_current_configurations() {
        // A node that has restarted may have missed a revocation. An isolated node keeps serving.
        let _ = refresh_keys(security).await;
    }
    if let Some(found) = lookup() {
        return Ok(Some(found));
    }
    if !security.access.is_revoked(id) {
        refresh_keys(security).await?;
    }
    Ok(Box::pin(access::wait_for_key(security, id, lookup)).await)
}

/// Fetches the region's key changes before credentials are rejected, which clients do not retry.
///
/// # Errors
/// 503 if the node cannot reach the rest of its region.
pub(super) fn refresh_keys(security: &Security) -> BoxFuture<'_, Result<(), Problem>> {
    Box::pin(async move {
        if security.access_keys.catch_up().await {
            return Ok(());
        }
        Err(Problem::unavailable(
            "this node does not recognize the credentials, but cannot reach the rest of its region \
             and may have missed a new key: try again, or use another node",
        ))
    })
}
