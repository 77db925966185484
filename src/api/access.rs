//! Authentication, namespace resolution and role checks for `/v1` requests.
//!
//! These checks run before the request is read or executed. Policies on records are evaluated after
//! the request is parsed (`cluster/metadata/authorizer.rs`). The S3 equivalent is `s3/security/access.rs`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::Session;
use atoll_cluster::metadata::{KeyUsage, PolicyBudget, TooManyRequests};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::security::policy::{AccessRequest, ConditionKey, Permission, Policy, RequestContext};
use atoll_core::model::security::{AccessKeyId, Grant, Principal, Resource, Role};
use atoll_runtime::env::Clock as _;
use atoll_runtime::wait::ChangeWaiter;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, header};
use tokio::time::{Instant, timeout_at};

use crate::credentials::{self, CallerIdentity, Verified};
use crate::endpoints::{Endpoint, Handler, RouteMatch};
use crate::problem::{Code, Problem};
use crate::reveals::Reveals;
use crate::server::{ConnectionOwner, Encrypted};
use crate::state::Security;
use crate::{headers, path};

/// The identity and permissions of the client that sent a request.
#[derive(Debug, Clone)]
pub struct Caller {
    pub principal: Principal,
    pub grant: Grant,
    /// Usage counters of the access key, or those shared by all anonymous clients. `None` for
    /// operators and probes.
    pub usage: Option<Arc<KeyUsage>>,
    /// `None` for anonymous clients, and for requests that carry the access key itself.
    pub session: Option<Arc<Session>>,
}

impl Caller {
    pub fn identity(&self) -> CallerIdentity {
        CallerIdentity {
            principal: self.principal,
            session: self.session.clone(),
        }
    }
}

/// Returns the identity under which a client's connections count toward the connection limits.
pub(crate) fn connection_owner(principal: Principal, usage: Option<&Arc<KeyUsage>>) -> ConnectionOwner {
    match (principal, usage.and_then(|usage| usage.share())) {
        (Principal::Key(_) | Principal::User(_), Some(share)) => ConnectionOwner(Arc::as_ptr(share).addr()),
        (Principal::Operator, _) => ConnectionOwner::OPERATOR,
        _ => ConnectionOwner::ANONYMOUS,
    }
}

/// Authenticates the caller, resolves the namespace in the path, if any, and checks the caller's
/// role.
///
/// `identity` starts out anonymous and is set as soon as the caller is identified, even if the
/// request is then rejected.
///
/// # Errors
/// - 400 if the namespace name is invalid.
/// - 401 if the access key is missing or invalid.
/// - 403 if the key does not allow the request, or the request may be a cross-site forgery.
/// - 429 if the caller exceeds its rate limit.
/// - 503 while the node cannot determine whether keys have been revoked.
pub(crate) async fn check(
    security: &Security,
    route: &RouteMatch<'_>,
    headers: &HeaderMap,
    identity: &mut CallerIdentity,
) -> Result<(Caller, Option<Namespace>), Problem> {
    let Some((required, resource)) = route.endpoint.required_role() else {
        let anonymous = Caller {
            principal: Principal::Anonymous,
            grant: Grant::for_role(Role::Reader),
            usage: None,
            session: None,
        };
        return Ok((anonymous, None));
    };
    let verified = credentials::authenticate(security, headers, route.endpoint.verb.writes()).await?;
    *identity = verified.caller.identity();
    let caller = verified.admit(security)?;
    let namespace = match route.endpoint.handler {
        _ if !route.endpoint.is_in_namespace() => None,
        Handler::Namespaces(..) => Some(path::configurable(&caller.grant, route.params[0])?),
        _ => Some(path::namespace(&caller.grant, route.params[0])?),
    };
    let resource = namespace.as_ref().map_or(resource, Resource::Namespace);
    if caller.grant.allows(required, resource) {
        return Ok((caller, namespace));
    }
    Err(denial(security, headers, &caller, required, resource))
}

/// Returns the error for a caller that does not have the `required` role for `resource`.
fn denial(
    security: &Security,
    headers: &HeaderMap,
    caller: &Caller,
    required: Role,
    resource: Resource<'_>,
) -> Problem {
    let is_whole_tenant = matches!(resource, Resource::Namespace(namespace) if namespace.is_whole_tenant());
    if is_whole_tenant && required == Role::Admin && caller.grant.tenant.is_some() {
        let detail = "changing or dropping a tenant requires a cluster admin: ask one to make this change";
        return Problem::new(Code::Forbidden, detail);
    }
    let required = required.name();
    let actual = caller.grant.role.name();
    let Some(id) = caller.grant.username(caller.principal) else {
        let hint = match headers.get(header::AUTHORIZATION) {
            Some(_) => {
                "this node cannot verify access keys because it has no auth.key; copy that file \
                 from another node"
            }
            None => CREDENTIALS_HINT,
        };
        return Problem::unauthenticated(format!(
            "this request requires the {required} role, but anonymous clients have the {actual} \
             role: {hint}"
        ));
    };
    let scope = match resource {
        Resource::Cluster => " for the whole cluster",
        Resource::Tenant => "",
        Resource::Namespace(_) => " for this namespace",
    };
    let (kind, advice) = match caller.principal {
        Principal::User(user) if security.providers().needs_mfa(user) => {
            ("user", "sign in with multi-factor authentication")
        }
        Principal::User(_) => ("user", "request access from an admin"),
        _ => (
            "access key",
            "request another key from an admin (`atoll key create`)",
        ),
    };
    let detail = format!(
        "this request requires the {required} role{scope}, which {kind} {id} does not have: {advice}"
    );
    Problem::new(Code::Forbidden, detail)
}

/// Returns the policy condition values that are available for every request.
pub(crate) fn policy_context(headers: &HeaderMap, extensions: &Extensions) -> RequestContext {
    let text = |name: HeaderName| {
        let value = headers.get(name).map(HeaderValue::as_bytes);
        value.map(|value| String::from_utf8_lossy(value).into_owned())
    };
    let is_encrypted = extensions.get::<Encrypted>().is_some();
    let values = [
        (
            ConditionKey::SourceIp,
            extensions.get::<IpAddr>().map(IpAddr::to_string),
        ),
        (ConditionKey::SecureTransport, Some(is_encrypted.to_string())),
        (ConditionKey::UserAgent, text(header::USER_AGENT)),
        (ConditionKey::Referer, text(header::REFERER)),
    ];
    let values = values.into_iter().filter_map(|(key, value)| Some((key, value?)));
    RequestContext {
        permission: None,
        values: values.collect(),
    }
}

/// Rejects a new policy that some nodes of the cluster might not be able to parse.
pub(crate) fn check_policy_level(security: &Security, policy: Option<&Policy>) -> Result<(), Problem> {
    if policy.is_some_and(Policy::checks_signature) && security.residency.active_level() < FeatureLevel::V3 {
        return Err(Problem::invalid(
            "the condition keys s3:signatureversion and s3:authType require feature level 3: upgrade all \
             nodes and run `atoll upgrade finalize`",
        ));
    }
    Ok(())
}

/// Checks an administrative request against the policies of the caller's access key. Access to
/// records and namespaces is checked later, once the request is parsed.
///
/// Returns the policy evaluation context, or `None` if the key has no policies.
///
/// # Errors
/// 403 if the policies deny an administrative request.
pub(crate) fn check_policies(
    security: &Security,
    endpoint: &Endpoint,
    caller: &Caller,
    (headers, extensions): (&HeaderMap, &Extensions),
) -> Result<Option<RequestContext>, Problem> {
    // Bucket policies apply to the keys of objects even if the caller has no policy.
    let lists_objects = endpoint.is_in_namespace()
        && endpoint.reveals.lists_keys()
        && !matches!(endpoint.handler, Handler::Read(..));
    if caller.grant.policies.is_empty() && !lists_objects {
        return Ok(None);
    }
    let context = policy_context(headers, extensions);
    let permission = match endpoint.handler {
        Handler::Read(..)
        | Handler::Write(..)
        | Handler::Batch
        | Handler::ReadMany
        | Handler::Namespaces(..)
        | Handler::Feeds(..)
        | Handler::Auth(..)
        | Handler::Probe(_) => {
            return Ok(Some(context));
        }
        Handler::Operators(..) if endpoint.reveals != Reveals::Nothing => {
            let detail = "this request can reveal data of any namespace, which an access key with a \
                 policy may not read: use a key without a policy";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        Handler::Operators(..) if endpoint.verb.writes() => Permission::ChangeCluster,
        Handler::Operators(..) => Permission::GetCluster,
        Handler::Admins(..) => {
            let detail = "an access key with a policy cannot manage keys (it could create a more \
                 privileged key) or read conflicts, erase records or manage merge handlers (they \
                 can involve any record): use a key without a policy";
            return Err(Problem::new(Code::Forbidden, detail));
        }
    };
    let access_request = AccessRequest {
        permission,
        resource: Resource::Cluster,
        key: None,
    };
    let authorizer = &security.authorizer;
    let identity = (caller.principal, Some(&caller.grant));
    let allowed = authorizer.evaluate(&PolicyBudget::default(), identity, &context, |requester| {
        authorizer.is_allowed(requester, &access_request)
    });
    if allowed? {
        return Ok(Some(context));
    }
    let detail =
        format!("the access key's policy does not allow {permission}: request another key from an admin");
    Err(Problem::new(Code::Forbidden, detail))
}

pub(super) const CREDENTIALS_HINT: &str = "send `Authorization: Bearer ID.SECRET`, or use `atoll login`";
const AUTH_KEY_MISSING: &str = "this cluster uses access keys, but this node has no auth.key to verify them: copy auth.key \
     from another node into this node's certificate directory and restart, or set \
     `auth.anonymous` in regions.toml to allow anonymous access (docs/guides/security.md)";

/// Parses an `Authorization` header of the form `Bearer ID.SECRET`.
pub(super) fn bearer(value: &HeaderValue) -> Option<(&str, &str)> {
    bearer_token(value)?.split_once('.')
}

/// Returns the whole token in an `Authorization` header. A token contains at least one dot.
pub(super) fn bearer_token(value: &HeaderValue) -> Option<&str> {
    let (scheme, token) = str::from_utf8(value.as_bytes()).ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("Bearer") && token.contains('.')).then_some(token.trim_start())
}

/// Checks the credentials of a long-running request again, and returns their current grant. Does
/// not count against rate limits.
pub(super) fn reauthenticate(
    security: &Security,
    caller: &Caller,
    authorization: Option<&HeaderValue>,
) -> Result<Grant, Problem> {
    let access = &security.access;
    let now = security.clock.now();
    let token = authorization.and_then(bearer_token).unwrap_or_default();
    let grant = match (caller.principal, &caller.session) {
        (Principal::Key(_) | Principal::User(_), _) if !security.authorizer.can_validate_keys() => {
            return Err(Problem::unavailable(
                "this node can no longer verify access keys: try another region",
            ));
        }
        (_, Some(session)) => Verified::session(security, session).map(|verified| verified.caller.grant),
        (Principal::Key(id), None) => id
            .secret_in(token)
            .and_then(|secret| access.authenticate(id, secret, now))
            .map(|holder| holder.grant),
        _ => access.anonymous_role().map(Grant::for_role),
    };
    grant.ok_or_else(|| {
        Problem::unauthenticated(
            "the credentials have expired or were revoked: reconnect with a valid access key",
        )
    })
}

pub(super) fn too_many_requests(rejection: TooManyRequests) -> Problem {
    let seconds = HeaderValue::from(rejection.retry_after_seconds);
    Problem::new(Code::TooManyRequests, rejection.detail).with_header(header::RETRY_AFTER, seconds)
}

/// Waits briefly for a key that was just created or changed on another node, retrying `lookup`
/// after every key change. This lets a client use a new key immediately, whichever node a load
/// balancer picks.
pub(super) async fn wait_for_key<T>(
    security: &Security,
    id: AccessKeyId,
    lookup: impl Fn() -> Option<T>,
) -> Option<T> {
    let access = &security.access;
    let deadline = Instant::now() + Duration::from_millis(limits::UNKNOWN_KEY_WAIT_MS_MAX);
    let mut waiter = ChangeWaiter::default();
    // Revocation is permanent, so there is no point in waiting for a revoked key.
    while !access.is_revoked(id) {
        if let Some(found) = lookup() {
            return Some(found);
        }
        timeout_at(deadline, waiter.wait(|| access.changed.subscribe()))
            .await
            .ok()?;
    }
    None
}

/// Headers that indicate a proxy. Detection is best effort, because proxies do not always add them.
static PROXY_HEADERS: [HeaderName; 6] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-real-ip"),
];

/// Checks that a request without credentials may use the anonymous role.
pub(super) fn verify_anonymous(security: &Security, headers: &HeaderMap) -> Result<Verified, Problem> {
    let access = &security.access;
    let rules = &access.rules;
    let role = access.anonymous_role().ok_or_else(|| {
        Problem::unauthenticated(if access.is_missing_auth_key() {
            AUTH_KEY_MISSING.to_owned()
        } else {
            format!("this request requires an access key: {CREDENTIALS_HINT}")
        })
    })?;
    check_proxy(rules.allowed_hosts.is_some(), headers)?;
    check_cross_site(rules.allowed_hosts.as_deref(), headers)?;
    Ok(Verified::anonymous(security, Grant::for_role(role)))
}

/// Rejects proxied requests if the node is meant for local clients only, because a proxy can
/// forward requests from anyone.
fn check_proxy(is_private: bool, headers: &HeaderMap) -> Result<(), Problem> {
    let is_present = |name: &&HeaderName| is_private && headers.contains_key(*name);
    let Some(name) = PROXY_HEADERS.iter().find(is_present) else {
        return Ok(());
    };
    let name = headers::display_name(name);
    let detail = format!(
        "the {name} header indicates a proxy, which could expose this unauthenticated node to \
         anyone: connect without the proxy, or configure [auth] in regions.toml \
         (docs/guides/security.md)"
    );
    Err(Problem::new(Code::Forbidden, detail))
}

/// Rejects cross-site browser requests.
///
/// If `names` is set, `Host` must also be one of those names, `localhost` or a loopback address.
/// This prevents DNS rebinding: an attacker can point a domain at this machine, but a web page
/// cannot forge the `Host` header.
fn check_cross_site(names: Option<&[String]>, headers: &HeaderMap) -> Result<(), Problem> {
    let host = headers.get(header::HOST).map(HeaderValue::as_bytes).map(host_of);
    let is_local = |host: &[u8]| names.is_some_and(|names| is_local_host(names, host));
    if names.is_some()
        && let Some(host) = host.filter(|host| !is_local(host))
    {
        return Err(cross_site_error("Host", host));
    }
    for origin in headers.get_all(header::ORIGIN) {
        let origin = origin.as_bytes();
        let index = origin.windows(3).position(|window| window == b"://");
        let origin_host = index.map(|index| host_of(&origin[index + 3..]));
        if !origin_host.is_some_and(|origin_host| is_local(origin_host) || host == Some(origin_host)) {
            return Err(cross_site_error("Origin", origin));
        }
    }
    Ok(())
}

fn cross_site_error(name: &str, value: &[u8]) -> Problem {
    let value = String::from_utf8_lossy(value);
    let detail = format!(
        "the {name} header is {value:?}, which suggests a cross-site request from a web page: \
         use the node's address from regions.toml, or send an access key (docs/guides/security.md)"
    );
    Problem::new(Code::Forbidden, detail)
}

/// Returns the host part of `HOST:PORT`, without IPv6 brackets.
fn host_of(authority: &[u8]) -> &[u8] {
    if let Some(rest) = authority.strip_prefix(b"[") {
        let end = rest.iter().position(|byte| *byte == b']');
        return &rest[..end.unwrap_or(rest.len())];
    }
    let end = authority.iter().position(|byte| *byte == b':');
    &authority[..end.unwrap_or(authority.len())]
}

fn is_local_host(names: &[String], host: &[u8]) -> bool {
    let Ok(host) = std::str::from_utf8(host) else {
        return false;
    };
    let is_loopback = match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    };
    is_loopback || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_requests_are_rejected() {
        let names = ["atoll-1".to_owned()];
        for (host, origin, is_local, is_accepted) in [
            (None, None, true, true),
            (Some("127.0.0.1:8101"), None, true, true),
            (Some("LOCALHOST"), None, true, true),
            (Some("[::1]:8101"), None, true, true),
            (Some("Atoll-1:8101"), None, true, true),
            (Some("evil.example:8101"), None, true, false),
            (Some("127.0.0.1.evil.example"), None, true, false),
            (Some("localhost.evil.example"), None, true, false),
            (Some("10.0.0.1"), None, true, false),
            (Some(""), None, true, false),
            (Some("127.0.0.1:8101"), Some("http://localhost:3000"), true, true),
            (Some("127.0.0.1:8101"), Some("https://evil.example"), true, false),
            (Some("127.0.0.1:8101"), Some("null"), true, false),
            // A node that is open to other machines can be reached under any host name.
            (Some("atoll.example:80"), None, false, true),
            (
                Some("atoll.example:80"),
                Some("http://atoll.example:80"),
                false,
                true,
            ),
            (
                Some("atoll.example:80"),
                Some("https://evil.example"),
                false,
                false,
            ),
            (None, Some("https://evil.example"), false, false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [(header::HOST, host), (header::ORIGIN, origin)] {
                if let Some(value) = value {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            let checked = check_cross_site(is_local.then_some(&names[..]), &headers);
            assert_eq!(checked.is_ok(), is_accepted, "{host:?} {origin:?}");
        }
    }
}
