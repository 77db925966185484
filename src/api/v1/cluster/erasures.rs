//! Endpoints that start an erasure and report its progress.

use atoll_core::model::errors::RequestError;
use atoll_core::model::ids::Key;
use atoll_core::model::limits;
use atoll_core::model::services::redaction::{ErasureId, ErasureIdError, ErasureKeys, ErasureScope};
use atoll_runtime::env::clock::format_wall_time;
use atoll_services::redaction::ErasureView;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Viewer;
use crate::state::ClusterApi;

/// Replaces a key or prefix in a bucket that the caller may not list.
const WITHHELD: &str = "(withheld)";

/// A page of erasures.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Erasures {
    /// Pending and completed erasures, oldest first.
    pub erasures: Vec<Erasure>,
    /// Cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// A request to remove records from every file of every node.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Erasure {
    /// Erasure ID. In a placement, it starts with the placement's name and a dot.
    pub id: String,
    /// The namespace or bucket. A name that ends in `/` denotes a whole tenant.
    pub namespace: String,
    /// The erased key; null unless a single key is erased.
    pub key: Option<String>,
    /// The prefix of the erased keys; null unless a prefix is erased.
    pub prefix: Option<String>,
    /// `pending`, or `complete` once the values are gone from the files of all regions.
    pub state: String,
    /// Time of the request (RFC 3339).
    #[schema(format = DateTime)]
    pub requested_at: String,
    /// Number of deleted registers, counters, flags, members, fields, object versions and parts.
    /// Can be too low if a node failed during the erasure.
    pub deleted_rows: u64,
    /// Whether Atoll started this erasure to purge a restored disk snapshot. A repeat deletes no rows.
    #[serde(default)]
    pub repeat: bool,
    /// The progress in each region.
    pub regions: Vec<ErasureRegion>,
}

/// The progress of an erasure in one region.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ErasureRegion {
    /// Region name.
    pub region: String,
    /// `unconfirmed` (new writes in this region may still be erased), `deleting`, `purging` or
    /// `complete`.
    pub state: String,
    /// Time at which the values were gone from the files of all nodes in the region (RFC 3339).
    pub completed_at: Option<String>,
    /// The regions and nodes that have not finished their current step. Empty for tenant admins.
    pub waiting_for: Vec<String>,
}

impl Erasure {
    /// Converts an erasure to its API representation. Returns `None` if it is outside the admin's
    /// tenant.
    fn from_view(view: ErasureView, api: &ClusterApi, http: &HttpRequest<'_>) -> Option<Self> {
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
            state: <&str>::from(status.state).to_owned(),
            completed_at: status.completed_at.map(format_wall_time),
            // Nodes are shared, so tenants may not see them.
            waiting_for: admin.tenant.map_or(status.waiting_for, |_| Vec::new()),
        });
        Some(Self {
            id: api.scope.qualify(view.id),
            namespace: admin.name_of(&view.job.scope.namespace)?.to_owned(),
            key,
            prefix,
            state: if view.is_complete { "complete" } else { "pending" }.to_owned(),
            requested_at: format_wall_time(view.job.requested_at),
            deleted_rows: view.rows,
            repeat: view.job.is_repeat(),
            regions: regions.collect(),
        })
    }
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

pub(super) async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let scope = scope(http)?;
    if let Some(tenant) = scope.namespace.as_tenant() {
        // An unreachable placement does not block the erasure, because it repeats this check.
        let checked = Box::pin(api.placements.check_no_object_lock(Some(tenant))).await;
        if let Err(locked @ RequestError::Conflict(_)) = checked {
            return Err(locked.into());
        }
    }
    let view = api.erasures.request(scope, &http.caller.grant).await?;
    let erasure = Erasure::from_view(view, api, http).ok_or_else(Problem::internal)?;
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &erasure))
}

pub(super) async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let id = parse_id(api.scope.unqualify(http.params[0]))?;
    let _admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let view = api.erasures.get(id).await?;
    let view = view.filter(|view| !api.erasures.is_of_predecessor(view, &http.caller.grant));
    match view.and_then(|view| Erasure::from_view(view, api, http)) {
        Some(erasure) => Ok(responses::json(&erasure)),
        None => Err(Problem::not_found(format!(
            "this region has no erasure {id}: check the ID with `atoll erase list`, or query the \
             region that received the request"
        ))),
    }
}

pub(super) async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let after = http.query.text("after").map(parse_id).transpose()?;
    let limit = http
        .query
        .limit(limits::ERASURES_LISTED_MAX, limits::ERASURES_LISTED_MAX)?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let mut views = api.erasures.list(&http.caller.grant, after, limit).await?;
    let next = views.get(limit - 1).map(|view| view.id.to_string());
    views.retain(|view| !api.erasures.is_of_predecessor(view, &http.caller.grant));
    let visible = |view| Erasure::from_view(view, api, http);
    let erasures = views.into_iter().filter_map(visible).collect();
    responses::counted(responses::json(&Erasures { erasures, next }), &admission).await
}
