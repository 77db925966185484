//! Cookie sessions: sign-in with an access key, inspection and renewal.

use std::time::Duration;

use atoll_auth::oidc::{Refresh, SignedIn};
use atoll_auth::{Parent, Session, SessionOrigin};
use atoll_client::admin::auth::{CallerKind, KeySignIn, SessionInfo, SignInOptions, SignInProvider};
use atoll_core::model::limits;
use atoll_core::model::security::{Principal, Resource, Role};
use atoll_runtime::env::format_wall_time;
use axum::http::{HeaderMap, header};
use axum::response::IntoResponse as _;

use crate::access::Caller;
use crate::credentials::{self, Verified};
use crate::problem::{HttpResult, Problem};
use crate::v1::auth::request::AuthRequest;
use crate::{body, cookies, responses};

fn describe(request: &AuthRequest<'_>, caller: &Caller) -> SessionInfo {
    let access = &request.security.access;
    let grant = &caller.grant;
    let session = caller.session.as_deref();
    let user = session.and_then(Session::user);
    let (kind, name) = match caller.principal {
        Principal::Key(id) => (CallerKind::AccessKey, access.name_of(id).map(|(name, _)| name)),
        Principal::User(_) => (CallerKind::Oidc, user.map(|user| user.name.clone())),
        Principal::Operator => (CallerKind::Operator, None),
        Principal::Anonymous | Principal::Store => (CallerKind::Anonymous, None),
    };
    let namespaces = grant.namespaces.as_ref().map(|namespaces| {
        let names = namespaces.iter().filter_map(|namespace| grant.name_of(namespace));
        names.map(str::to_owned).collect()
    });
    let name = name.unwrap_or_else(|| kind.to_string());
    SessionInfo {
        kind,
        id: grant.username(caller.principal),
        name,
        provider: user.map(|user| user.provider.to_string()),
        role: grant.role.name().into(),
        tenant: grant.tenant.map(|tenant| tenant.to_string()),
        namespaces,
        has_policy: !grant.policies.is_empty(),
        is_cluster_admin: grant.allows(Role::Admin, Resource::Cluster),
        needs_mfa: user.is_some_and(|user| request.security.providers().needs_mfa(user.principal)),
        expires_at: session.map(|session| format_wall_time(session.until)),
    }
}

/// Authenticates the caller after renewing its cookies, if they are due.
///
/// A failed refresh changes nothing. The provider may be down, or another browser tab may just have
/// used the same single-use refresh token.
async fn renew(request: &AuthRequest<'_>, response: &mut HeaderMap) -> Result<Verified, Problem> {
    let headers = &request.parts.headers;
    let auth_key = request
        .auth_key()
        .ok()
        .filter(|_| !headers.contains_key(header::AUTHORIZATION));
    let old = auth_key.and_then(|auth_key| cookies::REFRESH.read::<Refresh>(auth_key, headers));
    if let Some(old) = old.filter(|old| old.due <= request.now())
        && let Ok((signed_in, verified)) = request.refresh(old).await
    {
        request.set_cookies(response, Some(&signed_in));
        return Ok(verified);
    }
    request.authenticate().await
}

pub(super) async fn options(request: &AuthRequest<'_>) -> HttpResult {
    let rules = request.security.rules();
    let mut headers = HeaderMap::new();
    let signed_in = renew(request, &mut headers).await.is_ok();
    let providers = rules.providers.interactive().map(|provider| SignInProvider {
        name: provider.config.name.to_string(),
        display_name: provider.config.display_name.clone(),
    });
    let options = SignInOptions {
        providers: providers.collect(),
        access_keys: rules.auth_key.is_some(),
        signed_in,
    };
    Ok((headers, responses::json(&options)).into_response())
}

pub(super) async fn get(request: &AuthRequest<'_>) -> HttpResult {
    let mut headers = HeaderMap::new();
    let verified = renew(request, &mut headers).await?;
    Ok((headers, responses::json(&describe(request, &verified.caller))).into_response())
}

pub(super) async fn create(request: &AuthRequest<'_>) -> HttpResult {
    let KeySignIn { key } = body::parse_object(&request.body)?;
    // Otherwise another site could sign the user in to an attacker's account.
    cookies::require_csrf_header(&request.parts.headers)?;
    let token = key.trim();
    let claimed_key = token.split_once('.').map(|(id, _)| id);
    let (signed_in, caller) = request
        .attempt(("", claimed_key), sign_in(request, token))
        .await?;
    let mut response = responses::json(&describe(request, &caller));
    request.set_cookies(response.headers_mut(), Some(&signed_in));
    Ok(response)
}

async fn sign_in(request: &AuthRequest<'_>, token: &str) -> Result<SignedIn, Problem> {
    let (prefix, _) = token
        .split_once('.')
        .ok_or_else(|| Problem::unauthenticated("the access key is malformed: enter it as ID.SECRET"))?;
    let caller = credentials::verify_token(request.security, request.auth_key()?, token)
        .await?
        .caller;
    let latest = request.now().plus(Duration::from_secs(limits::LOGIN_SECONDS));
    let origin = match &caller.session {
        // Otherwise a stolen cookie could be exchanged for one that survives the sign-out.
        Some(session) if prefix == credentials::SESSION_PREFIX => session.origin,
        Some(session) => credentials::issuable(request.security, session.origin.exchanged()),
        None => credentials::issuable(request.security, SessionOrigin::new(request.now())),
    };
    let (parent, until) = match (caller.session, caller.principal) {
        (Some(session), _) => (session.parent.clone(), session.until.min(latest)),
        (None, Principal::Key(id)) => (Parent::key(id, id.secret_in(token).unwrap_or_default()), latest),
        (None, _) => return Err(Problem::internal()),
    };
    Ok(SignedIn {
        session: Session {
            parent,
            until,
            origin,
        },
        refresh: None,
    })
}
