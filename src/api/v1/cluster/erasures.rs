//! Endpoints that start an erasure and report its progress.

use atoll_client::admin::erasures::{Erasure, ErasureRegion, ErasureStage, ErasureState, Erasures};
use atoll_core::model::ids::Key;
use atoll_core::model::services::{ErasureId, ErasureIdError, ErasureKeys, ErasureScope, RegionErasureState};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::format_wall_time;
use atoll_services::redaction::ErasureView;
use axum::http::StatusCode;

use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::{Reveals, Viewer};
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        "/v1/cluster/erasures",
        "Starts to erase a key, a prefix, a namespace or a tenant from every file of every node.\n\n\
         Covers records of all types and objects, with their earlier versions. The erasure is \
         durable, continues in the background and cannot be canceled.",
        Handler::Admins("erasure.create", |api, http| Box::pin(create(api, http))),
        Reveals::Names,
        EngineChoice::NamespaceInQuery,
    )
    .query(&[
        Text(
            "namespace",
            "The namespace or bucket. `acme/` selects all namespaces of the tenant `acme`, and `/` \
             selects the caller's own tenant",
        ),
        Text("key", "Erases this key"),
        Text("prefix", "Erases all keys with this prefix"),
        Text("all", "If `true`, erases all keys"),
    ])
    .responses(202, "The erasure has started", json::<Erasure>()),
    Endpoint::new(
        Get,
        "/v1/cluster/erasures",
        "Lists pending and completed erasures, oldest first. Tenants see only their own erasures.",
        Handler::Admins("erasure.list", |api, http| Box::pin(list(api, http))),
        Reveals::Names,
        EngineChoice::Header,
    )
    .query(&[
        Text(
            "after",
            "Pagination cursor: the `next` value of the previous page",
        ),
        Number(
            "limit",
            "Maximum number of results. Defaults to and is capped at 1000",
        ),
    ])
    .responses(200, "A page of erasures", json::<Erasures>()),
    Endpoint::new(
        Get,
        "/v1/cluster/erasures/{erasure}",
        "Returns the progress of an erasure in each region.",
        Handler::Admins("erasure.get", |api, http| Box::pin(get(api, http))),
        Reveals::Names,
        EngineChoice::IdInPath,
    )
    .responses(200, "The erasure", json::<Erasure>()),
];

/// Replaces a key or prefix in a bucket that the caller may not list.
const WITHHELD: &str = "(withheld)";

/// Converts an erasure to its API representation. Returns `None` if it is outside the admin's
/// tenant.
fn describe(view: ErasureView, api: &ClusterApi, http: &HttpRequest<'_>) -> Option<Erasure> {
    let admin = &http.caller.grant;
    let viewer = Viewer::new(&api.security.authorizer, http);
    let shows_keys = http.verb.writes() || viewer.may_list(&view.job.scope.namespace).unwrap_or(false);
    let show = |key: &Key| {
        if shows_keys {
            key.to_string()
        } else {
            WITHHELD.to_owned()
        }
    };
    let (key, prefix) = match &view.job.scope.keys {
        ErasureKeys::All => (None, None),
        ErasureKeys::Prefix(prefix) => (None, Some(show(prefix))),
        ErasureKeys::Exact(key) => (Some(show(key)), None),
    };
    let regions = view.regions.into_iter().map(|status| ErasureRegion {
        region: status.region.to_string(),
        state: match status.state {
            RegionErasureState::Unconfirmed => ErasureStage::Unconfirmed,
            RegionErasureState::Deleting => ErasureStage::Deleting,
            RegionErasureState::Purging => ErasureStage::Purging,
            RegionErasureState::Complete => ErasureStage::Complete,
        },
        completed_at: status.completed_at.map(format_wall_time),
        // Nodes are shared, so tenants may not see them.
        waiting_for: admin.tenant.map_or(status.waiting_for, |_| Vec::new()),
    });
    Some(Erasure {
        id: api.scope.qualify(view.id),
        namespace: admin.name_of(&view.job.scope.namespace)?.to_owned(),
        key,
        prefix,
        state: if view.is_complete {
            ErasureState::Complete
        } else {
            ErasureState::Pending
        },
        requested_at: format_wall_time(view.job.requested_at),
        deleted_rows: view.rows,
        repeat: view.job.is_repeat(),
        regions: regions.collect(),
    })
}

fn scope(http: &HttpRequest<'_>) -> Result<ErasureScope, Problem> {
    let query = http.query;
    let admin = &http.caller.grant;
    let invalid = |name: &str, error: &dyn std::fmt::Display| {
        Problem::invalid(format!("in the query parameter {name:?}: {error}"))
    };
    let namespace = admin.configurable(query.text("namespace").unwrap_or_default());
    let namespace = namespace.map_err(|error| invalid("namespace", &error))?;
    let key = |name: &str| {
        let key = query.text(name).map(Key::new).transpose();
        key.map_err(|error| invalid(name, &error))
    };
    let keys = match (key("key")?, key("prefix")?, query.flag("all")?) {
        (Some(key), None, false) => ErasureKeys::Exact(key),
        (None, Some(prefix), false) => ErasureKeys::Prefix(prefix),
        (None, None, true) => ErasureKeys::All,
        _ => {
            return Err(Problem::invalid(
                "the query does not select the keys to erase: pass exactly one of \"key\", \
                 \"prefix\" and \"all=true\"",
            ));
        }
    };
    Ok(ErasureScope { namespace, keys })
}

fn parse_id(text: &str) -> Result<ErasureId, Problem> {
    text.parse()
        .map_err(|error: ErasureIdError| Problem::invalid(error.to_string()))
}

async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let scope = scope(http)?;
    if let Some(tenant) = scope.namespace.as_tenant() {
        // An unreachable placement does not block the erasure, because it repeats this check.
        let checked = Box::pin(api.placements.check_no_object_lock(Some(tenant))).await;
        if let Err(locked @ RequestError::Conflict(_)) = checked {
            return Err(locked.into());
        }
    }
    let view = api.erasures.request(scope, &http.caller.grant).await?;
    let erasure = describe(view, api, http).ok_or_else(Problem::internal)?;
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &erasure))
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let id = parse_id(api.scope.unqualify(http.params[0]))?;
    let _admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let view = api
        .erasures
        .get(id)
        .await?
        .filter(|view| !api.erasures.is_of_predecessor(view, &http.caller.grant));
    match view.and_then(|view| describe(view, api, http)) {
        Some(erasure) => Ok(responses::json(&erasure)),
        None => Err(Problem::not_found(format!(
            "this region has no erasure {id}: check the ID with `atoll erase list`, or query the \
             region that received the request"
        ))),
    }
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let after = http.query.text("after").map(parse_id).transpose()?;
    let limit = http
        .query
        .limit(limits::ERASURES_LISTED_MAX, limits::ERASURES_LISTED_MAX)?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let mut views = api.erasures.list(&http.caller.grant, after, limit).await?;
    let next = views.get(limit - 1).map(|view| view.id.to_string());
    views.retain(|view| !api.erasures.is_of_predecessor(view, &http.caller.grant));
    let visible = |view| describe(view, api, http);
    let erasures = views.into_iter().filter_map(visible).collect();
    responses::counted(responses::json(&Erasures { erasures, next }), &admission).await
}
