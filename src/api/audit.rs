//! Audit logging of requests: the caller, source address, action and outcome.
//!
//! Administrative changes are logged before they are executed. Each protocol supplies its action
//! names and reports when a request starts and ends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use atoll_auth::Session;
use atoll_auth::audit::{AuditCall, AuditLog, ThrottleClient, ThrottleKey};
use atoll_cluster::metadata::TenantUsage;
use atoll_coordinator::routing::RelayTarget;
use atoll_core::model::ids::Namespace;
use atoll_core::model::security::{AccessKeyId, Grant, Principal, Role};
use atoll_core::model::{TraceContext, TraceId, limits};
use atoll_runtime::env::Clock as _;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};

use crate::credentials::CallerIdentity;
use crate::endpoints::{Handler, RouteMatch};
use crate::headers::ATOLL_PLACEMENT;
use crate::peer_http::RelayedBy;
use crate::placements::native;
use crate::problem::Problem;
use crate::query::QueryParams;
use crate::state::Security;
use crate::{access, path, traces};

/// Status code logged when a client disconnects before the response. nginx uses the same code.
const DISCONNECTED: u16 = 499;

/// Query parameters of cluster endpoints that can contain keys.
const KEY_PARAMETERS: [&str; 3] = ["after", "key", "prefix"];

/// The part of a request that is omitted from the log because of a placement or of encryption at
/// rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Withheld {
    Nothing,
    /// Set members, field names and search conditions.
    Values,
    /// The [`KEY_PARAMETERS`].
    Parameters,
    /// The query, and everything in the resource after the namespace.
    Keys,
    /// The query and the resource, in which the namespace could not be identified.
    Resource,
}

impl Withheld {
    fn redact(self, call: &mut AuditCall) {
        let end = match self {
            Self::Nothing => return,
            Self::Values => {
                // The resource consists of the namespace, the key, and the member or field name.
                if let Some((slash, _)) = call.resource.match_indices('/').nth(1) {
                    call.resource.replace_range(slash + 1.., "?");
                }
                return call.parameters.retain(|name, _| name != "after" && name != "q");
            }
            Self::Parameters => {
                return call
                    .parameters
                    .retain(|name, _| !KEY_PARAMETERS.contains(&name.as_str()));
            }
            Self::Keys => call.resource.find('/').map(|slash| slash + 1),
            Self::Resource => (!call.resource.is_empty()).then_some(0),
        };
        if let Some(end) = end {
            call.resource.replace_range(end.., "?");
        }
        call.parameters.retain(|name, _| name == "method");
    }
}

/// Removes all keys from a logged request. An entry does not identify its placement, because bucket
/// names can be global and namespaces can be bound again.
pub(crate) fn withhold_keys(call: &mut AuditCall) {
    // The parameters of these actions describe access keys and contain no record keys.
    if !call.action.starts_with("key.") {
        Withheld::Keys.redact(call);
    }
}

/// The access that an audited request needs.
#[derive(Clone, Copy)]
pub(crate) struct AuditedAccess {
    pub(crate) role: Role,
    pub(crate) writes: bool,
}

impl AuditedAccess {
    /// The access of a request that only presents credentials.
    pub(crate) const AUTHENTICATION: Self = Self {
        role: Role::Reader,
        writes: false,
    };
}

/// The reason to audit a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditReason {
    Routine,
    /// A sign-in or a denial, for example. Logged even if `audit.data` is off.
    SecurityEvent,
}

/// A request that is recorded in the audit log.
pub(crate) struct AuditedRequest {
    log: Arc<AuditLog>,
    call: AuditCall,
    client: ThrottleClient,
    requires_admin: bool,
    /// Whether this is a write that requires the admin role.
    is_change: bool,
    /// Usage counters of the caller's tenant, used to rate-limit audited requests. Set only for
    /// requests that require the admin role.
    tenant: Option<Arc<TenantUsage>>,
    /// Whether the request was authorized and can be logged without throttling. For an
    /// administrative change, this also means that the `requested` line has been written to the
    /// audit log.
    is_admitted: bool,
    withheld: Withheld,
    /// Applies in addition if the request is rejected.
    withheld_if_rejected: Withheld,
}

impl AuditedRequest {
    /// Starts auditing a request. Returns `None` if the audit log is disabled, or if this is a data
    /// request and `audit.data` is off. A security event is audited even if `audit.data` is off,
    /// but its logging is then rate-limited. `describe` supplies the action and resource to log.
    pub(crate) fn new(
        security: &Security,
        head: &Parts,
        identity: &CallerIdentity,
        AuditedAccess { role, writes }: AuditedAccess,
        reason: AuditReason,
        describe: impl FnOnce() -> AuditCall,
    ) -> Option<Box<Self>> {
        let log = security.audit.as_ref()?;
        let requires_admin = role == Role::Admin;
        if reason == AuditReason::Routine && !requires_admin && !log.logs_data() {
            return None;
        }
        let address = head.extensions.get::<IpAddr>().copied();
        let principal = identity.principal;
        let user = identity.session.as_deref().and_then(Session::user);
        let (caller, key_info) = match principal {
            Principal::Key(id) => (id.to_string(), security.access.name_of(id)),
            Principal::User(principal) => {
                let grant = security.providers().grant_of(principal);
                let tenant = grant.and_then(|grant| grant.tenant);
                (
                    principal.id.to_string(),
                    user.map(|user| (user.name.clone(), tenant)),
                )
            }
            Principal::Operator => ("operator".to_owned(), None),
            Principal::Anonymous | Principal::Store => ("anonymous".to_owned(), None),
        };
        let (name, tenant) = key_info.unzip();
        let usage = requires_admin.then(|| security.access.usage(principal)).flatten();
        let client = match principal {
            Principal::Key(id) => ThrottleClient::Authenticated(Some(id), tenant.flatten()),
            Principal::User(user) => ThrottleClient::User(user.id, tenant.flatten()),
            Principal::Operator => ThrottleClient::Authenticated(None, None),
            Principal::Anonymous | Principal::Store => ThrottleClient::Anonymous(address),
        };
        let forwarded_for = head
            .headers
            .get_all("x-forwarded-for")
            .iter()
            .map(|line| String::from_utf8_lossy(line.as_bytes()))
            .collect::<Vec<_>>()
            .join(", ");
        let subject = match principal {
            Principal::Key(id) => security
                .access
                .grant_of(id)
                .and_then(|grant| Some(grant.chosen_id?.to_string())),
            _ => user.map(|user| format!("{}:{}", user.provider, user.subject)),
        };
        let call = AuditCall {
            who: caller,
            subject,
            name,
            tenant: tenant.flatten(),
            address,
            forwarded_for: Some(forwarded_for).filter(|list| !list.is_empty()),
            ..describe()
        };
        Some(Box::new(Self {
            log: Arc::clone(log),
            call,
            client,
            requires_admin,
            is_change: requires_admin && writes,
            tenant: usage.and_then(|usage| usage.tenant().cloned()),
            is_admitted: false,
            withheld: Withheld::Nothing,
            withheld_if_rejected: Withheld::Nothing,
        }))
    }

    /// Returns a grant that resolves names in the caller's tenant.
    pub(crate) fn naming(&self) -> Grant {
        Grant {
            tenant: self.call.tenant,
            ..Grant::for_role(Role::Reader)
        }
    }

    /// Omits the request's keys if they may belong to a placement that excludes this region. The
    /// resource must start with `namespace`, which is `None` if it is invalid or unknown.
    pub(crate) fn confine(&mut self, security: &Security, namespace: Option<&Namespace>) {
        if !security.residency.may_log(namespace) {
            self.withhold(namespace.map_or(Withheld::Resource, |_| Withheld::Keys));
        }
        // The client may have intended the namespace of any tenant.
        if matches!(self.client, ThrottleClient::Anonymous(_)) && !security.residency.may_log(None) {
            self.withheld_if_rejected = Withheld::Resource;
        }
    }

    fn withhold(&mut self, withheld: Withheld) {
        self.withheld = withheld;
        withheld.redact(&mut self.call);
    }

    /// Records the parameters of a request that is about to execute. If the request is an
    /// administrative change, writes it to the audit log before returning.
    ///
    /// # Errors
    /// 503 if the log cannot be written, or 429 if the tenant exceeds its rate limit for audited
    /// changes. In both cases the request must not be executed.
    pub(crate) async fn begin(
        &mut self,
        security: &Security,
        parameters: &[(&str, &str)],
    ) -> Result<(), Problem> {
        let parameters = parameters
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        self.call.parameters = parameters.collect();
        self.withheld.redact(&mut self.call);
        if let Some(tenant) = &self.tenant
            && let Err(rejection) = security.rate_limiter.count_audited(tenant, self.is_change)
        {
            return if self.is_change {
                Err(access::too_many_requests(rejection))
            } else {
                // Reads still execute, but their log lines are throttled like rejections.
                Ok(())
            };
        }
        if self.is_change {
            let now = security.clock.now();
            // The cause is already in the process log.
            self.log.record_intent(now, &self.call).await.map_err(|_| {
                Problem::unavailable(
                    "this node cannot write to its audit log, which is required for \
                     administrative changes: nothing was changed; check the node's log for the \
                     cause and free disk space if needed, or try another node",
                )
            })?;
        }
        self.is_admitted = self.requires_admin || self.log.logs_data();
        Ok(())
    }

    /// Records the access key ID of a request that failed authentication.
    pub(crate) fn set_claimed_key(&mut self, security: &Security, id: &str) {
        let is_plausible_id = (1..=limits::AUDIT_CLAIMED_KEY_BYTES_MAX).contains(&id.len())
            && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        self.call.claimed_key = is_plausible_id.then(|| id.to_owned());
        if let Some(canonical) = AccessKeyId::resolve(id)
            && let Some((_, tenant)) = security.access.name_of(canonical)
        {
            self.call.claimed_key = Some(id.to_owned());
            self.client = ThrottleClient::Claiming(canonical, tenant);
        }
    }

    /// Records the S3 error code of the response.
    pub(crate) fn set_error(&mut self, code: Option<String>) {
        self.call.error = code;
    }

    /// Logs one step of the request as a separate audit line with the same request ID. Does nothing
    /// if the request was not authorized or its logging is throttled.
    pub(crate) fn log_step(
        &self,
        security: &Security,
        (action, resource): (&str, String),
        parameters: BTreeMap<String, String>,
        status: StatusCode,
    ) {
        if self.is_admitted {
            let mut call = AuditCall {
                action: action.to_owned(),
                resource,
                parameters,
                ..self.call.clone()
            };
            self.withheld.redact(&mut call);
            self.log
                .record_optional(security.clock.now(), call, status.as_u16());
        }
    }

    /// Records that the client disconnected before the response. The request may still take effect.
    pub(crate) fn disconnected(self, security: &Security) {
        if !self.is_admitted {
            self.log_throttled(security, DISCONNECTED);
        } else if !self.is_change {
            // For a change, the log already has the `requested` line.
            self.log
                .record_optional(security.clock.now(), self.call, DISCONNECTED);
        }
    }

    fn log_throttled(mut self, security: &Security, status: u16) {
        self.withheld_if_rejected.redact(&mut self.call);
        let source = ThrottleKey {
            client: self.client,
            is_administrative: self.requires_admin,
            status,
        };
        self.log.record_rejection(security.clock.now(), self.call, source);
    }

    /// Logs the outcome. `created` is the ID of the access key that the request created, if any.
    pub(crate) async fn end(
        mut self: Box<Self>,
        security: &Security,
        status: StatusCode,
        created: Option<AccessKeyId>,
    ) {
        if let Some(id) = created {
            self.call.resource = id.to_string();
        }
        let now = security.clock.now();
        let status = status.as_u16();
        if !self.is_admitted {
            self.log_throttled(security, status);
        } else if self.is_change {
            self.log.record_outcome(now, self.call, status).await;
        } else {
            self.log.record_optional(now, self.call, status);
        }
    }
}

/// The audit state of one request to the record or cluster API.
///
/// The request is logged even if this value is dropped before the response is ready. Otherwise a
/// client could hide a write, or an attempt to guess a secret, by disconnecting early.
pub(crate) struct AuditTrail<'a> {
    security: &'a Security,
    route: Option<RouteMatch<'a>>,
    parts: &'a Parts,
    trace: Option<&'a TraceContext>,
    is_authenticating: bool,
    identity: CallerIdentity,
    audited: Option<Box<AuditedRequest>>,
}

impl<'a> AuditTrail<'a> {
    pub(crate) fn new(
        security: &'a Security,
        route: Option<RouteMatch<'a>>,
        parts: &'a Parts,
        trace: Option<&'a TraceContext>,
    ) -> Self {
        Self {
            security,
            route: route.filter(|route| !matches!(route.endpoint.handler, Handler::Auth(..))),
            parts,
            trace,
            is_authenticating: true,
            identity: CallerIdentity::ANONYMOUS,
            audited: None,
        }
    }

    /// Leaves the logging of the request to another engine of this node.
    pub(crate) fn cancel(&mut self) {
        self.route = None;
    }

    /// Records the result of authentication.
    pub(crate) fn identify(&mut self, identity: CallerIdentity) {
        self.identity = identity;
        self.is_authenticating = false;
        self.audited = self.describe(AuditReason::Routine);
    }

    /// Logs an administrative change before it is executed. Fails like [`AuditedRequest::begin`].
    pub(crate) async fn begin(&mut self, query: &QueryParams) -> Result<(), Problem> {
        match &mut self.audited {
            Some(audited) => Box::pin(audited.begin(self.security, &query.sorted())).await,
            None => Ok(()),
        }
    }

    /// Logs the outcome. Denials are logged even when `audit.data` is off.
    pub(crate) async fn end(mut self, status: StatusCode, created: Option<AccessKeyId>) {
        self.is_authenticating = false;
        let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        let audited = match self.audited.take() {
            None if is_denied => self.describe(AuditReason::SecurityEvent),
            audited => audited,
        };
        if let Some(audited) = audited {
            Box::pin(audited.end(self.security, status, created)).await;
        }
    }

    fn describe(&self, reason: AuditReason) -> Option<Box<AuditedRequest>> {
        let security = self.security;
        let route = self.route.as_ref()?;
        let parts = self.parts;
        let role = match route.endpoint.path {
            // Dashboards poll these endpoints, so they are logged like data requests.
            "/v1/cluster/status" | "/v1/cluster/digest" if reason == AuditReason::Routine => Role::Reader,
            _ => route.endpoint.required_role().map(|(role, _)| role)?,
        };
        let required = AuditedAccess {
            role,
            writes: route.endpoint.writes(),
        };
        let call = || describe_call(security, route, parts, self.trace);
        let mut audited = AuditedRequest::new(security, parts, &self.identity, required, reason, call)?;
        let namespace = native::namespace(&audited.naming(), route, parts);
        if route.endpoint.is_in_namespace() {
            if security.encrypts_at_rest && has_values_in_url(route.endpoint.path) {
                audited.withhold(Withheld::Values);
            }
            audited.confine(security, namespace.as_ref());
        } else if !security.residency.may_log(
            namespace
                .as_ref()
                .filter(|_| !parts.headers.contains_key(&ATOLL_PLACEMENT)),
        ) {
            audited.withheld = Withheld::Parameters;
        }
        if self.identity.principal == Principal::Anonymous
            && let Some((id, _)) = parts.headers.get(header::AUTHORIZATION).and_then(access::bearer)
        {
            audited.set_claimed_key(security, id);
        }
        Some(audited)
    }
}

impl Drop for AuditTrail<'_> {
    fn drop(&mut self) {
        let audited = if self.is_authenticating {
            self.describe(AuditReason::SecurityEvent)
        } else {
            self.audited.take()
        };
        if let Some(audited) = audited {
            audited.disconnected(self.security);
        }
    }
}

/// Returns whether the URLs of an endpoint can contain data that encryption at rest protects.
fn has_values_in_url(path: &str) -> bool {
    ["/sets/{key}", "/maps/{key}", "/search"]
        .iter()
        .any(|part| path.contains(part))
}

fn describe_call(
    security: &Security,
    route: &RouteMatch<'_>,
    parts: &Parts,
    trace: Option<&TraceContext>,
) -> AuditCall {
    let trace = trace.copied().or_else(|| traces::from_headers(&parts.headers));
    let random = || {
        let entropy = &security.entropy;
        TraceId(u128::from(entropy.next_u64()) << 64 | u128::from(entropy.next_u64()))
    };
    AuditCall {
        action: route.endpoint.action(),
        resource: resource(route),
        target: parts.extensions.get::<RelayTarget>().map(RelayTarget::to_string),
        via: parts
            .extensions
            .get::<RelayedBy>()
            .map(|RelayedBy(node)| node.to_string()),
        request: trace.map_or_else(random, |trace| trace.trace).to_string(),
        ..AuditCall::default()
    }
}

/// Builds the resource name for the audit log by joining the canonically encoded path parameters
/// with slashes. A key appears as its canonical ID, because the path may contain a pasted secret.
fn resource(route: &RouteMatch<'_>) -> String {
    let is_key_path = route.endpoint.path.starts_with("/v1/cluster/keys/");
    let names = route
        .params
        .iter()
        .take(route.endpoint.param_count)
        .copied()
        .map(|name| match path::decode(name) {
            Ok(id) if is_key_path => {
                AccessKeyId::resolve(&id).map_or_else(|| "?".to_owned(), |id| id.to_string())
            }
            Ok(name) => name.replace('%', "%25").replace('/', "%2F"),
            Err(_) => "?".to_owned(),
        });
    names.collect::<Vec<_>>().join("/")
}
