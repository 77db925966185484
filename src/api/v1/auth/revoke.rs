//! Sign-out, and the revocation of sessions and temporary credentials (decision 0121).

use std::time::Duration;

use atoll_auth::oidc::Refresh;
use atoll_auth::temporary::{self, TemporaryKey};
use atoll_auth::{AuthKey, Parent, Session, SessionOrigin, Ticket as _};
use atoll_client::admin::auth::{REVOCATION_SCOPE_HEADER, RevocationCoverage, RevokeRequest};
use atoll_core::model::limits;
use atoll_core::model::security::{
    AccessKeyId, Principal, Revocation, RevocationScope, Role, SessionOwner, SessionSelector, UserId,
};
use axum::http::{HeaderMap, HeaderValue, header};

use crate::access::{self, Caller};
use crate::problem::{Code, HttpResult, Problem};
use crate::v1::auth::request::AuthRequest;
use crate::{body, cookies, credentials, responses};

const LINK_LIFETIME: Duration = Duration::from_secs(limits::LINK_SECONDS_MAX);
const RENEWAL_PERIOD: Duration = Duration::from_secs(limits::RENEWAL_SECONDS_MAX);

pub(super) async fn revoke(request: &AuthRequest<'_>) -> HttpResult {
    let caller = request.authenticate().await?.admit(request.security)?;
    let RevokeRequest { id } = body::parse_object(&request.body)?;
    let (scope, selector) = authorize(request, &caller, parse_selector(&id)?)?;
    let mut revocation = Revocation::permanent(request.now());
    if selector.id.is_some() {
        revocation.until = request.security.clock.latest_time().plus(LINK_LIFETIME);
    }
    Box::pin(request.access_keys.revoke_sessions(scope, selector, revocation)).await?;
    request.audit(("auth.revoke", &id), Ok(&caller), None).await;
    // Depends only on the caller and the request, so it does not reveal whether the ID exists.
    let covered = match scope {
        RevocationScope::Cluster => RevocationCoverage::Cluster,
        RevocationScope::Tenant(_) if manages_sessions(&caller) => RevocationCoverage::Tenant,
        RevocationScope::Tenant(_) => RevocationCoverage::Own,
    };
    let mut response = responses::no_content();
    report_coverage(response.headers_mut(), &covered);
    Ok(response)
}

fn report_coverage(headers: &mut HeaderMap, coverage: &RevocationCoverage) {
    let value = HeaderValue::from_str(coverage.as_str()).expect("the names are visible ASCII");
    headers.insert(REVOCATION_SCOPE_HEADER, value);
}

/// Returns whether the caller may revoke the sessions of others.
fn manages_sessions(caller: &Caller) -> bool {
    let grant = &caller.grant;
    grant.role == Role::Admin && grant.policies.is_empty() && grant.namespaces.is_none()
}

fn parse_selector(text: &str) -> Result<SessionSelector, Problem> {
    let owner = UserId::parse(text)
        .map(SessionOwner::User)
        .or_else(|| (text == "operator").then_some(SessionOwner::Operator))
        .or_else(|| AccessKeyId::resolve(text).map(SessionOwner::Key));
    let id = temporary::parse_id(text);
    if owner.is_none() && id.is_none() {
        // Do not echo the input, which may be a secret pasted by mistake.
        return Err(Problem::invalid(
            "invalid ID: use the ID of temporary credentials, an access key or a user, or \"operator\"",
        ));
    }
    Ok(SessionSelector { owner, id })
}

/// Limits a revocation to the sessions that the caller manages.
fn authorize(
    request: &AuthRequest<'_>,
    caller: &Caller,
    selector: SessionSelector,
) -> Result<(RevocationScope, SessionSelector), Problem> {
    let grant = &caller.grant;
    let own_scope = RevocationScope::Tenant(grant.tenant);
    let own = match caller.principal {
        Principal::Key(id) => SessionOwner::Key(id),
        Principal::User(user) => SessionOwner::User(user.id),
        Principal::Operator => SessionOwner::Operator,
        Principal::Anonymous | Principal::Store => {
            return Err(Problem::unauthenticated(
                "anonymous clients cannot revoke sessions: use `atoll login`",
            ));
        }
    };
    if !manages_sessions(caller) {
        if selector.owner.is_some_and(|owner| owner != own) {
            let detail = "you can revoke only your own sessions: use an admin key without a policy";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        return Ok((
            own_scope,
            SessionSelector {
                owner: Some(own),
                ..selector
            },
        ));
    }
    if let Some(SessionOwner::Key(id)) = selector.owner
        && !request
            .security
            .access
            .grant_of(id)
            .is_some_and(|other| grant.manages(&other))
    {
        return Err(Problem::not_found(format!(
            "access key {id} does not exist: run `atoll key list` to see the existing keys"
        )));
    }
    Ok((
        grant.tenant.map_or(RevocationScope::Cluster, |_| own_scope),
        selector,
    ))
}

/// Needs no CSRF header, because a cross-origin DELETE always requires a CORS preflight. A failure
/// keeps the cookies, so that the client can retry. The response reports no revocation scope while
/// the cluster cannot revoke sessions.
pub(super) async fn sign_out(request: &AuthRequest<'_>) -> HttpResult {
    let mut response = responses::no_content();
    if let Ok(auth_key) = request.auth_key()
        && request.access_keys.can_revoke_sessions()
    {
        if let Some(session) = Box::pin(presented_session(request, auth_key)).await? {
            Box::pin(end_session(request, session)).await?;
        }
        report_coverage(response.headers_mut(), &RevocationCoverage::Own);
    }
    request.set_cookies(response.headers_mut(), None);
    Ok(response)
}

/// Returns the session in the request. It may have expired, while its refresh token and links have
/// not.
async fn presented_session(
    request: &AuthRequest<'_>,
    auth_key: &AuthKey,
) -> Result<Option<Session>, Problem> {
    let headers = &request.parts.headers;
    let Some((name, secret)) = headers.get(header::AUTHORIZATION).and_then(access::bearer) else {
        let renewable = cookies::REFRESH
            .read::<Refresh>(auth_key, headers)
            .map(|refresh| Session {
                parent: Parent::User(Box::new(refresh.user)),
                until: refresh.due,
                origin: refresh.origin,
            });
        return Ok(cookies::SESSION.read::<Session>(auth_key, headers).or(renewable));
    };
    if name == credentials::SESSION_PREFIX {
        return Ok(Session::open(auth_key, secret));
    }
    if let Some(token) = headers
        .get("x-amz-security-token")
        .and_then(|token| token.to_str().ok())
    {
        let read = TemporaryKey::read(Some(auth_key), (name, token), request.now()).ok();
        // The token alone proves nothing, because presigned URLs contain it.
        let read =
            read.filter(|(_, expected)| blake3::hash(expected.as_bytes()) == blake3::hash(secret.as_bytes()));
        let (key, _) = read.ok_or_else(credentials::session_expired)?;
        return Ok(key.to_session());
    }
    Ok(request.authenticate().await?.caller.session.as_deref().cloned())
}

async fn end_session(request: &AuthRequest<'_>, mut session: Session) -> Result<(), Problem> {
    let origin = session.origin;
    if session.user().is_some() && origin.credentials.is_none() {
        session.until = session
            .until
            .max(request.security.clock.latest_time().plus(RENEWAL_PERIOD));
    }
    session.until = session.until.plus(LINK_LIFETIME);
    let selector = SessionSelector {
        owner: Some(session.parent.owner()),
        id: Some(origin.credentials.unwrap_or(origin.session)),
    };
    let mut revocation = Revocation::permanent(origin.at);
    // A session of unknown age can be renewed indefinitely.
    if origin != SessionOrigin::default() {
        revocation.until = session.until;
    }
    let caller = match credentials::resume(request.security, session).await {
        Ok(verified) => verified.caller,
        Err(problem) if matches!(problem.code(), Code::Unauthenticated) => return Ok(()),
        Err(problem) => return Err(problem),
    };
    let scope = RevocationScope::Tenant(caller.grant.tenant);
    Box::pin(request.access_keys.revoke_sessions(scope, selector, revocation)).await?;
    request.audit(("auth.logout", ""), Ok(&caller), None).await;
    Ok(())
}
