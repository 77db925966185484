//! The request type of the `/v1/auth` handlers, with their shared throttling and audit logging.

use std::net::IpAddr;

use atoll_auth::audit::AuditCall;
use atoll_auth::oidc::{Provider, Refresh, SignedIn};
use atoll_auth::{AuthKey, SessionOrigin, Ticket as _};
use atoll_core::model::limits;
use atoll_core::model::security::{SessionOwner, network_of};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use atoll_services::access::AccessKeyAdmin;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;

use crate::access::{self, Caller};
use crate::audit::{AuditReason, AuditedAccess, AuditedRequest};
use crate::cookies;
use crate::credentials::{self, CallerIdentity, Verified};
use crate::problem::{Code, Problem};
use crate::state::{ApiSettings, Security};

/// A routed request that has not been authenticated.
pub struct AuthRequest<'a> {
    pub(super) security: &'a Security,
    pub(super) access_keys: &'a AccessKeyAdmin,
    pub(super) settings: &'a ApiSettings,
    pub(super) parts: &'a Parts,
    pub(super) body: Bytes,
}

impl AuthRequest<'_> {
    pub(super) fn now(&self) -> WallTime {
        self.security.clock.now()
    }

    pub(super) fn auth_key(&self) -> Result<&AuthKey, Problem> {
        self.security.auth_key().ok_or_else(|| {
            Problem::invalid("sign-in requires auth.key, which this node does not have: run `atoll key init`")
        })
    }

    /// Returns a query parameter. Unknown parameters are allowed, because providers add their own.
    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = form_urlencoded::parse(self.parts.uri.query()?.as_bytes());
        pairs
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    }

    pub(super) fn provider(&self, name: &str) -> Result<&Provider, Problem> {
        let mut providers = self.security.providers().interactive();
        providers
            .find(|provider| provider.config.name.as_str() == name)
            .ok_or_else(|| {
                Problem::unauthenticated("the identity provider is not configured: choose another provider")
            })
    }

    /// Authenticates the caller. Only rejected bearer tokens are audited, because a console that is
    /// signed out keeps polling.
    pub(super) async fn authenticate(&self) -> Result<Verified, Problem> {
        let headers = &self.parts.headers;
        let writes = !self.parts.method.is_safe();
        let result = credentials::authenticate(self.security, headers, writes).await;
        if let (Err(problem), Some(authorization)) = (&result, headers.get(header::AUTHORIZATION)) {
            let claimed_key = access::bearer(authorization).map(|(id, _)| id);
            self.audit(("auth.authenticate", ""), Err(problem), claimed_key)
                .await;
        }
        result
    }

    /// Runs a sign-in attempt, subject to throttling, and records the outcome in the audit log.
    /// `resource` is the name of the provider, if any.
    pub(super) async fn attempt(
        &self,
        (resource, claimed_key): (&str, Option<&str>),
        sign_in: impl Future<Output = Result<SignedIn, Problem>>,
    ) -> Result<(SignedIn, Caller), Problem> {
        let security = self.security;
        let address = self.parts.extensions.get::<IpAddr>().copied().map(network_of);
        let throttled = async {
            if let Some(wait) = security.sign_ins.charge(address, security.clock.tick()) {
                let seconds = wait.as_secs() + 1;
                let detail = format!("too many failed sign-ins from your address: retry in {seconds} s");
                return Err(Problem::new(Code::TooManyRequests, detail).retry_after(seconds));
            }
            let signed_in = sign_in.await?;
            let verified = credentials::resume(security, signed_in.session.clone()).await?;
            security.sign_ins.refund(address);
            Ok((signed_in, verified.caller))
        };
        let result = Box::pin(throttled).await;
        let outcome = result.as_ref().map(|(_, caller)| caller);
        self.audit(("auth.login", resource), outcome, claimed_key).await;
        result
    }

    /// Renews a session with its provider.
    pub(super) async fn refresh(&self, old: Refresh) -> Result<(SignedIn, Verified), Problem> {
        let provider = self.provider(old.user.provider.as_str())?;
        let access = &self.security.access;
        let origin = old.origin;
        let user = old.user.principal;
        // The renewed session may belong to another tenant, whose list omits the revocation.
        let tenant = self
            .security
            .providers()
            .grant_of(user)
            .and_then(|grant| grant.tenant);
        let is_too_old = origin != SessionOrigin::default()
            && self.now().millis_since(origin.at) >= limits::RENEWAL_SECONDS_MAX * 1000;
        if is_too_old
            || access
                .revocations
                .contains(tenant, SessionOwner::User(user.id), origin)
        {
            return Err(credentials::session_expired());
        }
        let signed_in = Box::pin(provider.refresh(old, self.now()))
            .await?
            .with_origin(origin);
        let verified = credentials::resume(self.security, signed_in.session.clone()).await?;
        Ok((signed_in, verified))
    }

    /// Replaces both session cookies, or clears them if `signed_in` is `None`.
    pub(super) fn set_cookies(&self, response: &mut HeaderMap, signed_in: Option<&SignedIn>) {
        let sealing = signed_in.zip(self.auth_key().ok());
        let session = sealing.map(|(signed_in, key)| signed_in.session.seal(key));
        let refresh = sealing.and_then(|(signed_in, key)| Some(signed_in.refresh.as_ref()?.seal(key)));
        cookies::SESSION.write(self.parts, response, session.as_deref());
        cookies::REFRESH.write(self.parts, response, refresh.as_deref());
    }

    /// Records a security event in the audit log.
    pub(super) async fn audit(
        &self,
        (action, resource): (&str, &str),
        outcome: Result<&Caller, &Problem>,
        claimed_key: Option<&str>,
    ) {
        let security = self.security;
        let (identity, status) = match outcome {
            Ok(caller) => (caller.identity(), StatusCode::OK),
            Err(problem) => (CallerIdentity::ANONYMOUS, problem.code().status()),
        };
        let reason = outcome
            .err()
            .map(|problem| ("reason".to_owned(), problem.detail().to_owned()));
        let describe = || AuditCall {
            action: action.to_owned(),
            resource: resource.to_owned(),
            parameters: reason.into_iter().collect(),
            ..AuditCall::default()
        };
        let audited = AuditedRequest::new(
            security,
            self.parts,
            &identity,
            AuditedAccess::AUTHENTICATION,
            AuditReason::SecurityEvent,
            describe,
        );
        if let Some(mut audited) = audited {
            if let (Err(_), Some(id)) = (outcome, claimed_key) {
                audited.set_claimed_key(security, id);
            }
            Box::pin(audited.end(security, status, None)).await;
        }
    }
}
