//! The request pipeline, which every handler runs in.
//!
//! Routes and authorizes the request, runs the handler, converts errors and panics to problem
//! responses, drains the body and notifies the observer. Also records the request in the audit log.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use atoll_cluster::health::HealthChecker;
use atoll_coordinator::routing::RelayTarget;
use atoll_core::model::TraceContext;
use atoll_core::model::causality::Consistency;
use atoll_core::model::ids::RegionId;
use atoll_core::model::security::AccessKeyId;
use atoll_runtime::admission::{Admission, Admissions, Scratch};
use atoll_runtime::supervision::panic_text;
use atoll_runtime::telemetry::Tracer;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures_util::FutureExt as _;
use tracing::Instrument as _;

use crate::audit::AuditTrail;
use crate::body::RequestBody;
use crate::credentials::CallerIdentity;
use crate::endpoints::{Handler, RouteMatch, Verb};
use crate::headers::{ATOLL_EXPECT_REGION, ATOLL_PLACEMENT, ATOLL_REGION};
use crate::http_request::{self, HttpRequest};
use crate::observer::RequestObserver;
use crate::peer_http::RelayedBy;
use crate::placements::{self, EngineRoute, EngineRouter};
use crate::problem::{Code, HttpResult, Problem};
use crate::query::QueryParams;
use crate::state::{ApiSettings, ClusterApi, DataApi, HealthApi, Security};
use crate::v1::{auth, data};
use crate::{
    ObservedRequest, RequestKind, access, parsing, relay, responses, reveals, routes, server, traces,
};

/// State of the native API's request pipeline, which passes each handler its part.
pub struct NativeApi {
    pub region: RegionId,
    pub admissions: Arc<Admissions>,
    pub health_checker: Arc<HealthChecker>,
    pub engines: Arc<EngineRouter>,
    pub settings: Arc<ApiSettings>,
    pub(crate) security: Arc<Security>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) observer: Arc<dyn RequestObserver>,
    /// Default value of the `Atoll-Region` response header.
    pub(crate) region_header: HeaderValue,
    pub data: DataApi,
    pub cluster: ClusterApi,
    pub health: HealthApi,
}

/// Handles one request from routing to response.
pub(crate) async fn dispatch(api: Arc<NativeApi>, request: Request) -> Result<Response<Body>, Infallible> {
    let api = &*api;
    let started = Instant::now();
    let (parts, stream) = request.into_parts();
    let mut body = RequestBody::new(stream, api.settings.body_timeout);
    let verb = Verb::from_method(&parts.method);
    let level = OnceLock::new();
    let route = routes::find(verb, parts.uri.path());
    let trace = api.tracer.start(traces::from_headers(&parts.headers));
    let routed = Routed {
        route,
        verb,
        level: &level,
        trace: trace.as_ref().map(|trace| &trace.context),
    };
    let mut trail = AuditTrail::new(&api.security, route, &parts, routed.trace);
    let result = {
        // The future is large, so pin it in place to avoid copying it.
        let running = pin!(run(api, &parts, routed, &mut body, &mut trail));
        let running = running.instrument(traces::log_span(trace.as_ref()));
        // Unwind safety: all state shared between handlers is protected by the region's guards.
        AssertUnwindSafe(running).catch_unwind().await
    };
    let mut response = to_response(api, result, parts.uri.path());
    let is_proxied = match response.extensions().get() {
        Some(placements::Routed::Locally) => return Ok(response),
        routed => routed.is_some(),
    };
    let created = response.extensions().get::<AccessKeyId>().copied();
    trail.end(response.status(), created).await;
    if response.status().is_client_error() || response.status().is_server_error() {
        response = traces::add_to_problem(response, &parts.headers, trace.as_ref()).await;
    }
    if body.is_unread() {
        body.discard(&parts.headers).await;
        if body.is_unread() {
            let close = HeaderValue::from_static("close");
            response.headers_mut().insert(header::CONNECTION, close);
        }
    }
    if verb == Some(Verb::Head) && !is_proxied {
        response = without_body(response);
    }
    sandbox(response.headers_mut());
    // Responses served by another region already have this header.
    response
        .headers_mut()
        .entry(&ATOLL_REGION)
        .or_insert_with(|| api.region_header.clone());
    let kind = if is_proxied || parts.extensions.get::<RelayTarget>().is_some() {
        RequestKind::for_relay(verb)
    } else {
        RequestKind::new(route.map(|route| route.index), verb, level.get().copied())
    };
    if let Some(trace) = &trace {
        traces::end(&api.tracer, trace, kind, response.status());
    }
    api.observer.observe(&ObservedRequest {
        kind,
        status: response.status(),
        duration: started.elapsed(),
    });
    Ok(response)
}

/// Adds headers that prevent a browser from running scripts in the response. Clients choose a
/// register's value and content type, so a stored web page could otherwise call the admin API,
/// which has the same origin.
fn sandbox(headers: &mut HeaderMap) {
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("sandbox"),
    );
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
}

/// Converts a handler's result or panic into a response.
fn to_response(api: &NativeApi, result: thread::Result<HttpResult>, path: &str) -> Response<Body> {
    match result {
        Ok(Ok(response)) => response,
        Ok(Err(problem)) => problem.into_response(),
        Err(panic) => {
            let path = api.security.residency.may_log(None).then_some(path);
            tracing::error!(path, panic = panic_text(&*panic), "a request handler panicked");
            Problem::internal().into_response()
        }
    }
}

/// Request state that is available before the handler runs.
struct Routed<'a> {
    route: Option<RouteMatch<'a>>,
    verb: Option<Verb>,
    /// Slot in which the handler records the consistency level.
    level: &'a OnceLock<Consistency>,
    trace: Option<&'a TraceContext>,
}

async fn run(
    api: &NativeApi,
    parts: &Parts,
    routed: Routed<'_>,
    body: &mut RequestBody,
    trail: &mut AuditTrail<'_>,
) -> HttpResult {
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let (route @ RouteMatch { endpoint, .. }, verb) = check_route(parts, &routed, target)?;
    check_region(api, parts)?;
    if let Handler::Auth(_, handle) = endpoint.handler {
        return Box::pin(auth::handle(api, (endpoint, handle), parts, body)).await;
    }
    let mut remote = None;
    if api.engines.is_active()
        || (endpoint.engine.reads_placement_header() && parts.headers.contains_key(&ATOLL_PLACEMENT))
    {
        match Box::pin(placements::native::route(api, &route, parts)).await? {
            Some(EngineRoute::Local(engine)) => {
                trail.cancel();
                let request = Request::from_parts(parts.clone(), body.take());
                return Ok(engine.execute(request, placements::Routed::Locally).await);
            }
            Some(EngineRoute::Remote(regions)) => remote = Some(Box::new(regions)),
            None => {}
        }
    }
    let head_bytes = parsing::head_bytes(parts);
    let unidentified = Scratch::for_unidentified(&api.admissions, head_bytes)?;
    let mut identity = CallerIdentity::ANONYMOUS;
    let checked = access::check(&api.security, &route, &parts.headers, &mut identity).await;
    trail.identify(identity);
    let (caller, namespace) = checked?;
    drop(unidentified);
    let _head = charge_head(api, endpoint.handler, &caller, head_bytes)?;
    let is_probe = matches!(endpoint.handler, Handler::Probe(_));
    if !is_probe {
        let owner = access::connection_owner(caller.principal, caller.usage.as_ref());
        server::claim_connection(&parts.extensions, owner)?;
    }
    let request_parts = (&parts.headers, &parts.extensions);
    let context = access::check_policies(&api.security, endpoint, &caller, request_parts)?;
    // Probes accept any query string.
    let query = QueryParams::parse(parts.uri.query().filter(|_| !is_probe), endpoint.query)?;
    trail.begin(&query).await?;
    let http = HttpRequest {
        endpoint,
        verb,
        target,
        path: parts.uri.path(),
        query: &query,
        params: route.params,
        namespace: namespace.as_ref(),
        headers: &parts.headers,
        is_provisioning: parts.extensions.get::<crate::Unprovisioned>().is_some(),
        relayed_from: parts
            .extensions
            .get::<RelayedBy>()
            .map(|RelayedBy(node)| node.region),
        level: routed.level,
        trace: routed.trace,
        caller: &caller,
        context: context.as_ref(),
        body: &http_request::NO_BODY,
        admission: None,
    };
    match remote {
        Some(remote) => Box::pin(placements::native::forward(api, &remote, &http, parts, body)).await,
        None => execute(api, &http, parts, body).await,
    }
}

/// Charges the parsed size of a large head to the caller, unless the request is exempt from load
/// shedding.
fn charge_head(
    api: &NativeApi,
    handler: Handler,
    caller: &access::Caller,
    bytes: usize,
) -> Result<Option<Admission>, Problem> {
    let is_exempt = caller.grant.tenant.is_none()
        && matches!(
            handler,
            Handler::Probe(_) | Handler::Operators(..) | Handler::Admins(..)
        );
    if bytes == 0 || is_exempt {
        return Ok(None);
    }
    Ok(Some(api.data.admitter.admit(bytes, caller.usage.as_ref())?))
}

/// Checks that an endpoint accepts the request's path and method.
fn check_route<'a>(
    parts: &Parts,
    routed: &Routed<'a>,
    target: &str,
) -> Result<(RouteMatch<'a>, Verb), Problem> {
    // Proxies reject or rewrite such paths inconsistently, so clients must not rely on them.
    if !target.is_ascii() {
        let offset = target.bytes().take_while(u8::is_ascii).count();
        return Err(Problem::invalid(format!(
            "the path or query has a non-ASCII byte at offset {offset}: it must be \
             percent-encoded, for example 'é' as '%C3%A9'"
        )));
    }
    let Some(route @ RouteMatch { endpoint, .. }) = routed.route else {
        return Err(Problem::not_found(format!(
            "no endpoint matches {:?}: see /openapi.json for the available endpoints, and encode \
             '/' in a key as '%2F'",
            parts.uri.path()
        )));
    };
    let Some(verb) = routed.verb.filter(|verb| endpoint.accepts(*verb)) else {
        return Err(method_not_allowed(&parts.method, endpoint.path));
    };
    Ok((route, verb))
}

/// Enforces `Atoll-Expect-Region` on the node that the client contacted. The header prevents a retry
/// through a global name from running in a region that does not have its idempotency key.
fn check_region(api: &NativeApi, parts: &Parts) -> Result<(), Problem> {
    let mut expected = parts.headers.get_all(&ATOLL_EXPECT_REGION).iter();
    if expected.all(|region| *region == api.region_header)
        || parts.extensions.get::<RelayedBy>().is_some()
        || parts.extensions.get::<placements::Routed>().is_some()
    {
        return Ok(());
    }
    let detail = format!(
        "the request arrived in {}, which differs from Atoll-Expect-Region, so nothing was changed: \
         use an endpoint of the expected region",
        api.region
    );
    Err(Problem::new(Code::WrongRegion, detail))
}

/// Passes an authorized request to its handler, or to the node that `Atoll-Target` selects.
async fn execute(
    api: &NativeApi,
    http: &HttpRequest<'_>,
    parts: &Parts,
    body: &mut RequestBody,
) -> HttpResult {
    if let Some(target) = parts.extensions.get::<RelayTarget>() {
        return relay::forward(api, *target, http, parts, body).await;
    }
    reveals::authorize(&api.security.authorizer, http)?;
    match http.endpoint.handler {
        Handler::Probe(handle) => handle(&api.health, http).await.map(responses::uncached),
        Handler::Operators(_, handle) | Handler::Admins(_, handle) => {
            let (bytes, admission) = read_admin_body(&api.cluster, http, body).await?;
            let scratch = admission
                .as_ref()
                .map(|admission| parsing::charge_body(http.endpoint, &bytes, admission));
            let _scratch = scratch.transpose()?;
            // Bucket policies apply to objects even if the caller has no policy.
            let context = access::policy_context(http.headers, &parts.extensions);
            let http = HttpRequest {
                body: &bytes,
                context: Some(&context),
                ..*http
            };
            handle(&api.cluster, &http).await.map(responses::uncached)
        }
        _ => data::handle(&api.data, http, body).await,
    }
}

/// Reads the body of an administrative request, if it has one. Admission control applies only to
/// callers that belong to a tenant. Cluster administrators are exempt from load shedding.
async fn read_admin_body(
    api: &ClusterApi,
    http: &HttpRequest<'_>,
    body: &mut RequestBody,
) -> Result<(Bytes, Option<Admission>), Problem> {
    let Some(payload) = http.endpoint.payload else {
        return Ok((Bytes::new(), None));
    };
    let admission = match http.tenant() {
        Some(_) => api.admitter.admit(0, http.caller.usage.as_ref()),
        None => Admissions::default().admit(0, None),
    }?;
    let bytes = body.read(&admission, payload.label, payload.bytes_max).await?;
    Ok((bytes, Some(admission)))
}

fn method_not_allowed(method: &Method, path: &str) -> Problem {
    let matching: Vec<_> = routes::all().filter(|endpoint| endpoint.path == path).collect();
    let verbs: Vec<_> = Verb::ALL
        .into_iter()
        .filter(|verb| matching.iter().any(|endpoint| endpoint.accepts(*verb)))
        .map(Verb::name)
        .collect();
    let allow = HeaderValue::try_from(verbs.join(", ")).expect("method names are valid header values");
    let detail = format!("{method} is not allowed for {path}: use a method from the Allow header");
    Problem::new(Code::MethodNotAllowed, detail).with_header(header::ALLOW, allow)
}

/// Converts a GET response into a HEAD response with the same headers, including `Content-Length`.
fn without_body(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let has_length = parts.status != StatusCode::NO_CONTENT && parts.status != StatusCode::NOT_MODIFIED;
    if let Some(length) = body.size_hint().exact().filter(|_| has_length) {
        parts.headers.insert(header::CONTENT_LENGTH, length.into());
    }
    Response::from_parts(parts, Body::empty())
}
