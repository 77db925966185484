//! Selects the engine for a request to the native API.

use atoll_coordinator::routing::relay::RelayTarget;
use atoll_core::model::cluster::placement::{PlacementError, PlacementName, Transit};
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::binding::Location;
use atoll_core::model::security::access::Grant;
use axum::extract::Request;
use axum::http::request::Parts;

use crate::body::RequestBody;
use crate::endpoints::{Handler, RouteMatch};
use crate::headers::{self, ATOLL_PLACEMENT};
use crate::http_request::HttpRequest;
use crate::placements::selection::PinKey;
use crate::placements::{EngineRoute, Remote, Routed, proxy};
use crate::problem::{HttpResult, Problem};
use crate::v1::cluster::placed::placement_of;
use crate::{NativeApi, credentials, path};

/// Sections of `/v1/cluster` whose state only the global engine can change.
const GLOBAL_SECTIONS: [&str; 9] = [
    "audit",
    "config",
    "dns",
    "handlers",
    "keys",
    "kms",
    "placements",
    "regions",
    "tenants",
];
/// Sections of `/v1/cluster` without keys or values, which are proxied even if transit is forbidden.
const MONITORING_SECTIONS: [&str; 6] = ["digest", "links", "nodes", "scrub", "status", "workers"];

/// Returns the path segment after `/v1/cluster/`.
fn section(route: &RouteMatch<'_>) -> Option<&'static str> {
    route
        .endpoint
        .path
        .strip_prefix("/v1/cluster/")?
        .split('/')
        .next()
}

/// Returns the valid namespace or tenant that a request names in its path or query.
pub fn namespace(grant: &Grant, route: &RouteMatch<'_>, parts: &Parts) -> Option<Namespace> {
    if route.endpoint.is_in_namespace() {
        return path::configurable(grant, route.params[0]).ok();
    }
    section(route).filter(|section| matches!(*section, "conflicts" | "erasures"))?;
    let mut pairs = form_urlencoded::parse(parts.uri.query()?.as_bytes());
    let (_, name) = pairs.find(|(name, _)| name == "namespace")?;
    grant.configurable(&name).ok()
}

/// Routes a request. Returns `None` if the current engine executes or relays the request.
pub async fn route(
    api: &NativeApi,
    route: &RouteMatch<'_>,
    parts: &Parts,
) -> Result<Option<EngineRoute>, Problem> {
    let routed = parts.extensions.get::<Routed>();
    let section = section(route);
    let is_global = if route.endpoint.is_in_namespace() {
        api.engines.is_global_for_all_tenants(route.params[0])
    } else {
        section.is_none()
    };
    if is_global || routed == Some(&Routed::Locally) {
        return Ok(None);
    }
    let engine = select_engine(api, route, parts).await?;
    let is_monitoring = section.is_some_and(|section| MONITORING_SECTIONS.contains(&section));
    if let Some(target) = parts.extensions.get::<RelayTarget>() {
        return check_relay(api, engine.filter(|_| !is_monitoring), *target);
    }
    let mut route = api.engines.route((engine, None), routed.is_some()).await?;
    if let Some(EngineRoute::Remote(remote)) = route.as_mut().filter(|_| is_monitoring) {
        remote.transit = Transit::Proxy;
    }
    Ok(route)
}

async fn select_engine(api: &NativeApi, route: &RouteMatch<'_>, parts: &Parts) -> Result<Location, Problem> {
    let verified =
        credentials::authenticate(&api.security, &parts.headers, route.endpoint.verb.writes()).await?;
    let is_settings = route.endpoint.path == "/v1/data/{namespace}";
    let named = match namespace(&verified.caller.grant, route, parts).filter(|name| !name.is_whole_tenant()) {
        Some(namespace) => api.engines.locate(|| namespace.clone(), is_settings).await?,
        None => placement_of(&api.cluster, route, parts.uri.query()),
    };
    let requested = requested_placement(route, parts)?;
    if let Some((named, requested)) = named
        .zip(requested)
        .filter(|(named, requested)| named != requested)
    {
        return Err(Problem::invalid(format!(
            "the request refers to placement {named}, but Atoll-Placement is {requested}: omit the header"
        )));
    }
    match named.or(requested) {
        Some(name) if api.engines.definition(name).is_none() => {
            Err(Problem::not_found(PlacementError::Unknown(name).to_string()))
        }
        engine => Ok(engine),
    }
}

/// Parses `Atoll-Placement`, if the header applies to the endpoint.
fn requested_placement(route: &RouteMatch<'_>, parts: &Parts) -> Result<Location, Problem> {
    let Some((section, value)) = section(route).zip(headers::single(&parts.headers, &ATOLL_PLACEMENT)?)
    else {
        return Ok(None);
    };
    let name = headers::text(&ATOLL_PLACEMENT, value)?
        .parse::<PlacementName>()
        .map_err(|error| Problem::invalid(format!("invalid Atoll-Placement header: {error}")))?;
    match GLOBAL_SECTIONS.contains(&section) {
        _ if name.is_global() => Ok(None),
        true if route.endpoint.verb.writes() => Err(Problem::invalid(format!(
            "changes to /v1/cluster/{section} apply to the whole cluster: omit Atoll-Placement (--placement)"
        ))),
        // Each engine has its own region list, which is derived from the placement's definition.
        true if section != "regions" => Ok(None),
        _ => Ok(Some(name)),
    }
}

/// Prevents `Atoll-Target` from carrying data out of a placement that forbids transit. The target
/// routes all other requests.
fn check_relay(
    api: &NativeApi,
    engine: Location,
    target: RelayTarget,
) -> Result<Option<EngineRoute>, Problem> {
    let placement = engine.and_then(|name| api.engines.definition(name));
    let Some(placement) = placement.filter(|placement| placement.transit == Transit::Redirect) else {
        return Ok(None);
    };
    if let Some(remote) = api.engines.remote(engine, None)? {
        return Ok(Some(EngineRoute::Remote(remote)));
    }
    let peer = api.data.relay.router.peers.region(&target.region);
    let hubs = peer.map(|peer| peer.via()).unwrap_or_default();
    match hubs
        .into_iter()
        .chain([target.region])
        .find(|region| !placement.is_serving(region))
    {
        Some(outside) => Err(Problem::invalid(format!(
            "placement {} forbids transit through {outside}: omit Atoll-Target",
            placement.id.name
        ))),
        None => Ok(None),
    }
}

/// Proxies or redirects an authorized request.
pub async fn forward(
    api: &NativeApi,
    remote: &Remote,
    (http, parts): (&HttpRequest<'_>, &Parts),
    body: &mut RequestBody,
) -> HttpResult {
    if remote.transit == Transit::Redirect {
        return Err(api
            .engines
            .redirect(remote, &api.settings.node_urls, http.target)
            .into());
    }
    let is_record_write = matches!(http.endpoint.handler, Handler::Write(..) | Handler::Batch);
    let key = http.headers.get("idempotency-key").filter(|_| is_record_write);
    let pin = http
        .namespace
        .zip(key)
        .map(|(namespace, key)| PinKey::new(namespace, key));
    // `atoll dev` has no `auth.key`, so its nodes accept administrative changes only in process.
    let in_process = |region| {
        api.data
            .relay
            .dev_node(RelayTarget { region, node: None })?
            .engines
            .running(remote.engine)
    };
    if !http.endpoint.is_in_namespace()
        && let Some(engine) = remote.regions.iter().copied().find_map(in_process)
    {
        let request = Request::from_parts(parts.clone(), body.take());
        return Ok(engine.execute(request, Routed::Remotely).await);
    }
    proxy(&api.engines, remote, (http.caller, pin), parts, body).await
}
