//! Endpoints for configuring, listing and dropping namespaces.
//!
//! These endpoints ignore the namespace's default consistency level. A configuration can therefore
//! be read and fixed even if this version of Atoll does not support its default level.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::admin::namespaces::{
    NamespaceNames, NamespaceSettings, NamespaceSettingsChange, NamespaceUse, QuotaUse,
};
use atoll_cluster::metadata::{PolicyBudget, RetentionCaps};
use atoll_core::format::namespace;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::usage::{Quota, Usage};
use atoll_core::model::namespaces::{NamespaceChange, NamespaceConfiguration, location_name};
use atoll_core::model::objects::bucket::BucketChange;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::MergeHandler;
use atoll_core::model::records::change::ConflictPolicy;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::RateLimit;
use atoll_core::model::security::policy::{AccessRequest, Permission};
use atoll_core::model::{RequestError, limits};
use axum::body::Body;
use axum::http::{HeaderValue, Response};
use axum::response::IntoResponse as _;
use tokio::time::timeout;

use crate::endpoints::Verb::{Delete, Get, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::headers::{ATOLL_CONSISTENCY, ATOLL_SESSION, ATOLL_UNREACHABLE};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::Reveals;
use crate::state::DataApi;
use crate::v1::data::data_headers::DataHeaders;
use crate::v1::data::idempotency::request_idempotency;
use crate::v1::data::placed::{self, NamespaceInventory};
use crate::v1::data::request::start_session;
use crate::v1::data::response::token_header;
use crate::{body, responses};

/// Maximum time to wait for usage statistics when reading a namespace's configuration. The
/// statistics may have to come from nodes that are unreachable.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Put,
        "/v1/data/{namespace}",
        "Configures a namespace.\n\nOmitted settings are left unchanged, and null resets a \
         setting to its default. The configuration replicates to all regions.\n\n`acme/` \
         (`acme%2F` in paths) refers to the whole tenant `acme` and supports only quotas, `rate`, \
         `burst`, `max_retention_days` and `placements`. \
         The tenant's own access keys can read these settings as `/` but cannot \
         change them.",
        Handler::Namespaces("namespace.configure", |api, http| Box::pin(put(api, http))),
        Reveals::Settings,
        EngineChoice::NamespaceSettings,
    )
    .request_body(
        "the body",
        limits::REQUEST_BODY_BYTES_MAX,
        json::<NamespaceSettingsChange>(),
    )
    .responses(200, "The updated configuration", json::<NamespaceSettings>()),
    Endpoint::new(
        Get,
        "/v1/data/{namespace}",
        "Returns the configuration and usage of a namespace. An unconfigured namespace has the \
         default settings.",
        Handler::Namespaces("namespace.get", |api, http| Box::pin(get(api, http))),
        Reveals::Settings,
        EngineChoice::NamespaceSettings,
    )
    .responses(200, "The configuration", json::<NamespaceSettings>()),
    Endpoint::new(
        Delete,
        "/v1/data/{namespace}",
        "Drops a namespace with all its records, objects and settings.\n\nThe drop takes effect \
         immediately and cannot be undone. Space is reclaimed in the background, and the name can \
         be reused at once.\n\n`acme/` (`acme%2F` in paths) drops all namespaces and buckets of \
         the tenant `acme` and revokes its access keys. Only a cluster admin can drop a tenant.",
        Handler::Namespaces("namespace.drop", |api, http| Box::pin(delete(api, http))),
        Reveals::Settings,
        EngineChoice::NamespaceSettings,
    )
    .query(&[Parameter::Choice(
        "force",
        "Drops the namespace even if its home region is unreachable or a region does not confirm",
        &["true", "false"],
    )])
    .responses(204, "Dropped, or did not exist", BodyContentType::Empty),
    Endpoint::new(
        Get,
        "/v1/data",
        "Lists the namespaces that are configured or hold data, with their usage. Only \
         namespaces that the access key may read are included.",
        Handler::Namespaces("namespace.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
        EngineChoice::Global,
    )
    .responses(200, "The namespaces, sorted by name", json::<NamespaceNames>()),
];

fn describe_quota(quota: Quota, usage: Option<Usage>) -> QuotaUse {
    QuotaUse {
        quota_records: quota.records,
        quota_bytes: quota.bytes,
        used_records: usage.map(|usage| usage.records),
        used_bytes: usage.map(|usage| u64::try_from(usage.bytes).unwrap_or(u64::MAX)),
        overhead_bytes: quota
            .bytes
            .and(usage)
            .map(|usage| u64::try_from(usage.overhead_bytes()).unwrap_or(u64::MAX)),
    }
}

fn describe_settings(
    api: &DataApi,
    name: &Namespace,
    configuration: NamespaceConfiguration,
    usage: Option<Usage>,
) -> NamespaceSettings {
    let catalog = &api.scope.global_namespaces;
    let allowed = catalog.bindings.allowed(name);
    let names = allowed.iter().map(|location| location_name(location).to_owned());
    NamespaceSettings {
        placement: catalog.binding(name).location().map(|name| name.to_string()),
        placements: (name.is_whole_tenant() && !allowed.is_empty()).then(|| names.collect()),
        conflict_policy: namespace::format_policy(&configuration),
        search_index: configuration.search_index(),
        read_after_create: configuration.read_after_create(),
        home_region: configuration.home_region.map(|region| region.to_string()),
        mode: configuration
            .writes_at_home
            .then(|| namespace::HOME_WRITES.to_owned()),
        default_consistency: configuration.default_consistency,
        rate: configuration.limit.map(RateLimit::rate),
        burst: configuration.limit.map(RateLimit::burst),
        max_retention_days: name
            .as_tenant()
            .and_then(|tenant| catalog.max_retention_days(tenant)),
        quota: describe_quota(configuration.quota, usage),
    }
}

fn parse_change(change: NamespaceSettingsChange) -> Result<NamespaceChange, Problem> {
    let defaults = NamespaceConfiguration::default();
    let policy = change
        .conflict_policy
        .map(|name| parse_conflict_policy(name.as_deref().unwrap_or("lww")));
    let (conflict_policy, merge_handler) = policy.transpose()?.unzip();
    let home_region = change
        .home_region
        .map(|name| name.map(|name| name.parse::<RegionId>()).transpose())
        .transpose()
        .map_err(|error| Problem::invalid(format!("in the body, home_region: {error}")))?;
    let writes_at_home = match change.mode.as_ref().map(Option::as_deref) {
        None => None,
        Some(None) => Some(false),
        Some(Some(namespace::HOME_WRITES)) => Some(true),
        Some(Some(mode)) => {
            return Err(Problem::invalid(format!(
                "in the body, mode is {mode:?}: use \"home_writes\", or null"
            )));
        }
    };
    let default_consistency = change
        .default_consistency
        .map(|level| level.unwrap_or(defaults.default_consistency));
    if let Some(level) = &default_consistency
        && Consistency::parse(level).is_none()
    {
        return Err(Problem::invalid(format!(
            "in the body, default_consistency is {level:?}: use one of {}",
            Consistency::names()
        )));
    }
    let search_index = change.search_index.map(|value| value == Some(true));
    let read_after_create = change.read_after_create.map(|value| value != Some(false));
    let burst = change.burst.map_or(0, NonZeroU32::get);
    let limit = |rate: Option<NonZeroU32>| RateLimit::new(rate?.get(), burst);
    Ok(NamespaceChange {
        conflict_policy,
        merge_handler: merge_handler.flatten(),
        claims_global_name: false,
        is_drop: false,
        binding: None,
        home_region,
        writes_at_home,
        default_consistency,
        quota_records: change.quota_records,
        quota_bytes: change.quota_bytes,
        limit: change.rate.map(limit),
        bucket: BucketChange::features(search_index, read_after_create).map(Box::new),
        is_forced: change.force,
    })
}

async fn put(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let data_headers = parse_headers(api, http)?;
    let mut change: NamespaceSettingsChange = body::parse_object(http.body)?;
    let placement = change.placement.take();
    let placements = change.placements.take();
    let max_retention_days = change.max_retention_days;
    let request = change_request(api, http, &data_headers, parse_change(change)?)?;
    if let Some(days) = max_retention_days {
        Box::pin(cap_retention(api, &request, days.unwrap_or(0))).await?;
    }
    let location = Box::pin(placed::assign(api, &request, placement, placements)).await?;
    if location != api.scope.name() {
        let result = api
            .placements
            .execute(location, &request)
            .await
            .map_err(|error| match error {
                RequestError::Unavailable { .. } | RequestError::TimedOut { .. } => {
                    error.after_commit("the namespace is bound to its placement")
                }
                rejection => rejection,
            })?;
        return Ok(render(api, http, &data_headers, &request, result, &request.session).await?);
    }
    Ok(execute(api, http, &data_headers, &request).await)
}

/// Stores a tenant's Object Lock limit.
async fn cap_retention(api: &DataApi, request: &Request, days: u32) -> Result<(), Problem> {
    api.authorizer.authorize(request, &PolicyBudget::default())?;
    let tenant = request.namespace.as_tenant().ok_or_else(|| {
        Problem::invalid("a namespace cannot have max_retention_days: set it on a tenant, such as acme/")
    })?;
    let scope = PartitionScope::Partition(SYSTEM_PARTITION);
    api.access_keys.replicas.catch_up_with_region(scope).await?;
    let write = RetentionCaps::write(tenant, api.namespaces.tenant_generation(tenant), days);
    Ok(api.access_keys.iam.write_all(vec![write]).await?)
}

async fn delete(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let data_headers = parse_headers(api, http)?;
    let change = NamespaceChange {
        is_forced: http.query.flag("force")?,
        ..NamespaceChange::dropping()
    };
    let request = change_request(api, http, &data_headers, change)?;
    // Revoke the keys first, so that they cannot write to the tenant's next generation. A retry
    // of a completed drop must not revoke the keys that were created since.
    if let Some(tenant) = request.namespace.as_tenant()
        && let Action::Configure(_, idempotency) = &request.action
        && !api.settings_store.is_retry(idempotency.as_ref()).await?
    {
        Box::pin(api.placements.check_no_object_lock(Some(tenant))).await?;
        let started = |error: RequestError| error.after_commit("the drop of the tenant has started");
        api.access_keys.revoke_tenant(tenant).await.map_err(started)?;
        api.placements.drop_tenant(&request).await.map_err(started)?;
        let response = Box::pin(api.executor.execute(&request, &http.admission())).await;
        let output = response.result.map_err(started)?;
        return Ok(render(api, http, &data_headers, &request, output.value, &output.session).await?);
    }
    Ok(execute(api, http, &data_headers, &request).await)
}

/// Builds and authorizes the request that applies `change` to the namespace in the path.
fn change_request(
    api: &DataApi,
    http: &HttpRequest<'_>,
    data_headers: &DataHeaders,
    change: NamespaceChange,
) -> Result<Request, Problem> {
    let idempotency = data_headers
        .idempotency_key
        .as_ref()
        .map(|key| request_idempotency(key, http, &data_headers.conditions));
    let action = Action::Configure(change, idempotency.transpose()?);
    Ok(Request {
        session: data_headers.session.clone(),
        timeout: data_headers.timeout.unwrap_or(api.settings.write_timeout),
        ..http.request(api, http.namespace()?.clone(), action)?
    })
}

async fn get(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let namespace = http.namespace()?.clone();
    let data_headers = parse_headers(api, http)?;
    let query = Query::Configuration(namespace.clone());
    let request = http.request(api, namespace, Action::Read(query))?;
    // A lagging node would omit a change that its region has acknowledged.
    if data_headers.level != Some(Consistency::Eventual) {
        let admission = http.admission();
        let scope = PartitionScope::Partition(SYSTEM_PARTITION);
        let catching_up = Box::pin(api.executor.replicas.catch_up_for_client(scope, Some(&admission)));
        let reason = "this node cannot catch up with the rest of its region: use another node, or send \
                      Atoll-Consistency: eventual to read settings that may be outdated";
        let caught_up = timeout(data_headers.timeout.unwrap_or(request.timeout), catching_up).await;
        caught_up.map_err(|_| RequestError::unavailable(reason))??;
    }
    Ok(execute(api, http, &data_headers, &request).await)
}

async fn list(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let data_headers = parse_headers(api, http)?;
    let query = Query::Namespaces(None);
    let request = http.request(api, Namespace::system(), Action::Read(query))?;
    Ok(execute(api, http, &data_headers, &request).await)
}

/// Executes a namespace request and renders the response, which may come from another region.
async fn execute(
    api: &DataApi,
    http: &HttpRequest<'_>,
    data_headers: &DataHeaders,
    request: &Request,
) -> Response<Body> {
    let admission = http.admission();
    let mut attempt = Box::new(request.clone());
    attempt.session.clone_from(&data_headers.session);
    let session = start_session(api, http, &mut attempt, &admission).await;
    let mut response = api.executor.execute(&attempt, &admission).await;
    if let Some(session) = session {
        session.finish(&mut response);
    }
    let rendered = match response.result {
        Ok(output) => render(api, http, data_headers, request, output.value, &output.session).await,
        Err(error) => Err(error),
    };
    let rendered = rendered.unwrap_or_else(|error| Problem::from(error).into_response());
    responses::with_region(api.identity.region, response.region, rendered)
}

async fn render(
    api: &DataApi,
    http: &HttpRequest<'_>,
    data_headers: &DataHeaders,
    request: &Request,
    result: QueryResult,
    session: &SessionToken,
) -> Result<Response<Body>, RequestError> {
    let namespace = &request.namespace;
    let mut usage = None;
    if let Action::Read(Query::Configuration(_)) = &request.action {
        let admission = http.admission();
        let gathering = Box::pin(placed::usage(api, namespace, &admission));
        usage = timeout(USAGE_TIMEOUT, gathering).await.ok().flatten();
    }
    let mut rendered = if let Action::Read(Query::Namespaces(_)) = &request.action {
        let found = result.into_namespaces()?;
        let inventory = Box::pin(NamespaceInventory::gather(api, http.tenant(), found)).await;
        responses::json(&visible_namespaces(api, http, &inventory)?)
    } else {
        let configuration = result.into_configuration()?;
        if http.verb == Delete {
            responses::no_content()
        } else if !request.is_read() && !may_read(api, http, namespace) {
            responses::json(&serde_json::Map::new())
        } else {
            responses::json(&describe_settings(api, namespace, configuration, usage))
        }
    };
    let level = data_headers.level.unwrap_or(Consistency::LocalQuorum);
    let headers = rendered.headers_mut();
    headers.insert(&ATOLL_CONSISTENCY, HeaderValue::from_static(level.name()));
    headers.insert(&ATOLL_SESSION, token_header(&api.sessions, http.headers, session));
    if !request.is_read()
        && let Some(regions) = unreachable_regions(api)
    {
        headers.insert(&ATOLL_UNREACHABLE, regions);
    }
    Ok(rendered)
}

/// Returns the value of `Atoll-Unreachable`, or `None` if all regions are reachable.
fn unreachable_regions(api: &DataApi) -> Option<HeaderValue> {
    let peers = &api.peers;
    let down = peers.voters().iter().filter(|peer| peers.is_down(peer));
    let names: Vec<String> = down.map(|peer| peer.region().to_string()).collect();
    HeaderValue::try_from(names.join(", "))
        .ok()
        .filter(|value| !value.is_empty())
}

/// Whether the caller's policy, if there is one, allows reading the settings of `namespace`.
fn may_read(api: &DataApi, http: &HttpRequest<'_>, namespace: &Namespace) -> bool {
    let read = || Action::Read(Query::Configuration(namespace.clone()));
    http.context.is_none() || http.request(api, namespace.clone(), read()).is_ok()
}

/// Lists the namespaces visible to the caller, with names relative to the caller's tenant.
fn visible_namespaces(
    api: &DataApi,
    http: &HttpRequest<'_>,
    inventory: &NamespaceInventory,
) -> Result<NamespaceNames, RequestError> {
    let caller = http.caller;
    let visible = inventory
        .usage
        .iter()
        .filter(|(namespace, _)| !namespace.is_system() && caller.grant.name_of(namespace).is_some());
    let found: Vec<_> = match http.context {
        None => visible.collect(),
        // A key with policies sees only the namespaces that it may read.
        Some(context) => {
            let identity = (caller.principal, Some(&caller.grant));
            api.authorizer
                .evaluate(&PolicyBudget::default(), identity, context, |requester| {
                    let may_read = |namespace| {
                        api.authorizer.is_allowed(
                            requester,
                            &AccessRequest::for_namespace(Permission::GetNamespace, namespace, None),
                        )
                    };
                    visible
                        .clone()
                        .filter(|(namespace, _)| may_read(namespace))
                        .collect()
                })?
        }
    };
    // Omit unconfigured namespaces that contain only tombstones.
    let found = found.into_iter().filter(|(namespace, usage)| {
        usage.has_data()
            || usage.footprint == 0
            || api.namespaces.is_configured(namespace)
            || api.namespaces.binding(namespace).location().is_some()
    });
    let usage = found.filter_map(|(namespace, usage)| {
        let name = http.caller.grant.name_of(namespace)?;
        let placement = api.namespaces.binding(namespace).location();
        let quota = match placement {
            Some(_) => inventory.summaries.get(namespace).map(|summary| summary.quota),
            None => Some(api.namespaces.get(namespace).quota),
        };
        let is_known = placement.is_none_or(|name| !inventory.unreachable.contains(&name));
        let is_bucket = match inventory.summaries.get(namespace) {
            Some(summary) => summary.bucket.is_some(),
            None => api.namespaces.get(namespace).bucket.is_some(),
        };
        Some(NamespaceUse {
            is_bucket,
            placement: placement.map(|name| name.to_string()),
            namespace: name.to_owned(),
            quota: describe_quota(quota.unwrap_or_default(), is_known.then_some(*usage)),
        })
    });
    let usage: Vec<NamespaceUse> = usage.collect();
    let names = usage.iter().map(|entry| &entry.namespace);
    let unreachable = inventory.unreachable.iter().map(ToString::to_string);
    Ok(NamespaceNames {
        unreachable_placements: (!inventory.unreachable.is_empty()).then(|| unreachable.collect()),
        namespaces: names.filter(|name| !name.ends_with('/')).cloned().collect(),
        usage,
        s3: api.settings.s3_url.clone(),
    })
}

fn parse_headers(api: &DataApi, http: &HttpRequest<'_>) -> Result<DataHeaders, Problem> {
    let data_headers = DataHeaders::parse(&api.sessions, http)?;
    data_headers.check_priority(api)?;
    Ok(data_headers)
}

fn parse_conflict_policy(name: &str) -> Result<(ConflictPolicy, Option<Arc<MergeHandler>>), Problem> {
    namespace::parse_policy(name).ok_or_else(|| {
        Problem::invalid(format!(
            "in the body, conflict_policy is {name:?}: use lww, siblings, or custom: and a name from `atoll handler list`"
        ))
    })
}
