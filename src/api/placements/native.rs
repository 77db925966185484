//! Selects the engine for a request to the native API, as its endpoint declares.

use atoll_coordinator::routing::RelayTarget;
use atoll_core::model::cluster::placement::{PlacementError, PlacementName, Transit};
use atoll_core::model::ids::Namespace;
use atoll_core::model::namespaces::Location;
use atoll_core::model::security::Grant;
use atoll_services::backup::BackupService;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::request::Parts;

use crate::body::RequestBody;
use crate::endpoints::{Endpoint, EngineChoice, Handler, RouteMatch};
use crate::headers::{self, ATOLL_PLACEMENT};
use crate::http_request::HttpRequest;
use crate::placements::selection::PinKey;
use crate::placements::{EngineRoute, Remote, RequiredEngines, Routed, WhileChanging, proxy};
use crate::problem::{HttpResult, Problem};
use crate::query::QueryParams;
use crate::{NativeApi, credentials, path};

/// Returns the valid namespace or tenant that a request names in its path or query.
pub(crate) fn namespace(grant: &Grant, route: &RouteMatch<'_>, parts: &Parts) -> Option<Namespace> {
    if route.endpoint.is_in_namespace() {
        return path::configurable(grant, route.params[0]).ok();
    }
    if route.endpoint.engine != EngineChoice::NamespaceInQuery {
        return None;
    }
    let mut pairs = form_urlencoded::parse(parts.uri.query()?.as_bytes());
    let (_, name) = pairs.find(|(name, _)| name == "namespace")?;
    grant.configurable(&name).ok()
}

/// Routes a request. Returns `None` if the current engine executes or relays the request.
pub(crate) async fn route(
    api: &NativeApi,
    route: &RouteMatch<'_>,
    parts: &Parts,
) -> Result<Option<EngineRoute>, Problem> {
    let routed = parts.extensions.get::<Routed>().copied();
    let choice = route.endpoint.engine;
    let current = api.cluster.scope.name();
    let is_global = if route.endpoint.is_in_namespace() {
        current.is_none() && api.engines.is_global_for_all_tenants(route.params[0])
    } else {
        choice == EngineChoice::Global
    };
    if is_global || routed == Some(Routed::Locally) {
        return Ok(None);
    }
    let engine = select_engine(api, route, parts).await?;
    let is_monitoring = choice == EngineChoice::Monitoring;
    if let Some(target) = parts.extensions.get::<RelayTarget>() {
        if is_monitoring {
            return Ok(None);
        }
        return check_relay(api, engine, *target);
    }
    let mut route = api
        .engines
        .route(current, RequiredEngines::only(engine), routed)
        .await?;
    if is_monitoring && let Some(EngineRoute::Remote(remote)) = &mut route {
        remote.transit = Transit::Proxy;
    }
    Ok(route)
}

async fn select_engine(api: &NativeApi, route: &RouteMatch<'_>, parts: &Parts) -> Result<Location, Problem> {
    let endpoint = route.endpoint;
    let verified = credentials::authenticate(&api.security, &parts.headers, endpoint.verb.writes()).await?;
    let namespace = namespace(&verified.caller.grant, route, parts);
    let named = match endpoint.engine {
        EngineChoice::Global
        | EngineChoice::ClusterWide
        | EngineChoice::Header
        | EngineChoice::Monitoring => None,
        EngineChoice::Namespace | EngineChoice::NamespaceInQuery => {
            locate(api, namespace, WhileChanging::Reject).await?
        }
        EngineChoice::NamespaceSettings => locate(api, namespace, WhileChanging::Accept).await?,
        EngineChoice::IdInPath => placement_in_id(route.params[0]),
        EngineChoice::IdInQuery => {
            let query = QueryParams::parse(parts.uri.query(), endpoint.query).ok();
            query.and_then(|query| placement_in_id(query.text("id")?))
        }
        EngineChoice::Backup => placement_of_backup(&api.cluster.backups, route.params[0]),
    };
    let requested = requested_placement(endpoint, &parts.headers)?;
    if let Some(named) = named
        && let Some(requested) = requested
        && named != requested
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

/// Returns the placement of a namespace. Tenants and invalid names have no placement.
async fn locate(
    api: &NativeApi,
    namespace: Option<Namespace>,
    while_changing: WhileChanging,
) -> Result<Location, Problem> {
    let Some(namespace) = namespace.filter(|name| !name.is_whole_tenant()) else {
        return Ok(None);
    };
    api.engines.locate(|| namespace.clone(), while_changing).await
}

/// Returns the placement in an ID of the form `PLACEMENT.ID`.
fn placement_in_id(id: &str) -> Location {
    let (placement, _) = id.split_once('.')?;
    placement.parse().ok()
}

fn placement_of_backup(backups: &BackupService, raw_name: &str) -> Location {
    let name = path::decode(raw_name).ok()?;
    let config = backups
        .configs
        .iter()
        .find(|config| config.name.as_str() == name)?;
    // The global engine explains a placement that does not exist.
    config.placement.filter(|name| backups.placements.exists(*name))
}

/// Parses `Atoll-Placement`, if the header applies to the endpoint.
fn requested_placement(endpoint: &Endpoint, request: &HeaderMap) -> Result<Location, Problem> {
    let Some(value) = headers::single(request, &ATOLL_PLACEMENT)? else {
        return Ok(None);
    };
    if !endpoint.engine.reads_placement_header() {
        return Ok(None);
    }
    let name = headers::text(&ATOLL_PLACEMENT, value)?
        .parse::<PlacementName>()
        .map_err(|error| Problem::invalid(format!("invalid Atoll-Placement header: {error}")))?;
    if name.is_global() {
        return Ok(None);
    }
    if endpoint.engine != EngineChoice::ClusterWide {
        return Ok(Some(name));
    }
    if !endpoint.verb.writes() {
        return Ok(None);
    }
    let resource = endpoint.path.trim_start_matches("/v1/cluster/");
    let section = resource.split('/').next().unwrap_or(resource);
    Err(Problem::invalid(format!(
        "changes to /v1/cluster/{section} apply to the whole cluster: omit Atoll-Placement (--placement)"
    )))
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
    let peer = api.data.peers.region(&target.region);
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
pub(crate) async fn forward(
    api: &NativeApi,
    remote: &Remote,
    http: &HttpRequest<'_>,
    parts: &Parts,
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
    let is_write = http.endpoint.writes();
    proxy(&api.engines, remote, http.caller, pin, is_write, parts, body).await
}
