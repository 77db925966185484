//! The conflict log endpoint. Lists the versions that lost conflict resolution, with their values.

use atoll_client::admin::conflicts::{Conflict, Conflicts};
use atoll_cluster::metadata::EngineScope;
use atoll_core::format::values::decode_lost_object;
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use atoll_core::model::objects::object::ObjectValue;
use atoll_core::model::records::RecordType;
use atoll_core::model::results::ConflictView;
use atoll_core::model::security::Grant;
use atoll_runtime::env::format_wall_time;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::{Reveals, Viewer};
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/conflicts",
    "Lists this region's conflict log.",
    Handler::Admins("conflict.list", |api, http| Box::pin(get(api, http))),
    Reveals::Values,
    EngineChoice::NamespaceInQuery,
)
.query(&[
    Choice(
        "order",
        "The entries to list first. Defaults to `oldest`",
        &["oldest", "newest"],
    ),
    Text(
        "namespace",
        "Filters by namespace. `acme/` selects all namespaces of the tenant `acme`. \
             `_system` selects system records, such as namespace settings, whose keys start with \
             the namespace name. Tenants see only their own conflicts",
    ),
    Text(
        "after",
        "Pagination cursor: the `next` value of the previous page",
    ),
    Number(
        "limit",
        "Maximum number of results. Defaults to 100 and is capped at 1000",
    ),
])
.responses(200, "A page of the conflict log", json::<Conflicts>())];

/// Converts a conflict to its API representation, with the namespace name relative to the
/// admin's tenant. Returns `None` if the admin may not see the namespace.
fn describe(view: ConflictView, admin: &Grant, engine: &EngineScope) -> Option<Conflict> {
    let (content_type, size) = describe_value(&view).unzip();
    Some(Conflict {
        id: engine.qualify(view.id),
        content_type: content_type.flatten(),
        size,
        namespace: admin.name_of(&view.record.namespace)?.to_owned(),
        r#type: view.record.record_type.name().into(),
        key: view.record.key.to_string(),
        field: view.field.map(|field| field.to_string()),
        winner: view.winner.to_string(),
        loser: view.losing_version.to_string(),
        lost_at: format_wall_time(view.lost_at),
        reason: view.reason.name().into(),
        value_base64: view.value.map(|value| STANDARD.encode(value)),
    })
}

/// Returns the content type and size of a losing value.
fn describe_value(view: &ConflictView) -> Option<(Option<String>, u64)> {
    let value = view.value.as_ref()?;
    match view.record.record_type {
        RecordType::Object | RecordType::Upload => {
            let object = decode_lost_object(value).ok()?;
            let version = object.version().filter(|version| !version.is_delete_marker)?;
            let header = version.headers.iter().find(|(name, _)| name == "content-type");
            Some((header.map(|(_, value)| value.clone()), version.size))
        }
        RecordType::Map | RecordType::SortedSet => {
            Some((Some("application/json".to_owned()), value.len() as u64))
        }
        _ => Some((view.content_type.clone(), value.len() as u64)),
    }
}

/// Returns whether the policies allow the caller to read the losing version.
fn is_visible(viewer: &Viewer<'_>, view: &ConflictView) -> Result<bool, Problem> {
    let value = view
        .value
        .as_deref()
        .filter(|_| view.record.record_type == RecordType::Object);
    let object = value.and_then(|value| decode_lost_object(value).ok());
    let tags: &[(String, String)] = match &object {
        Some(ObjectValue::Version(version)) => &version.tags,
        Some(ObjectValue::Tags(set)) => &set.tags,
        _ => &[],
    };
    viewer.may_see(&view.record, view.field.as_ref().map(|id| id.as_str()), tags)
}

async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let query = http.query;
    let param = |name| query.text(name).filter(|text| !text.is_empty());
    let admin = &http.caller.grant;
    let namespace = match (param("namespace"), admin.tenant) {
        (None, tenant) => Ok(tenant.map(Namespace::for_tenant)),
        (Some(name), Some(_)) => admin.namespace(name).map(Some),
        // Also accept system namespaces. Clients cannot write to them directly, but the losing
        // versions there are client changes.
        (Some(name), None) => Namespace::from_stored(name).map(Some),
    };
    let namespace =
        namespace.map_err(|error| Problem::invalid(format!("invalid query parameter: {error}")))?;
    let is_newest_first = match param("order") {
        None | Some("oldest") => false,
        Some("newest") => true,
        Some(order) => {
            return Err(Problem::invalid(format!(
                "the query parameter \"order\" is {order:?}: use oldest or newest"
            )));
        }
    };
    let limit = query.limit(limits::CONFLICTS_DEFAULT, limits::CONFLICTS_MAX)?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let page = api
        .inspector
        .conflicts(namespace, param("after"), is_newest_first, limit, &admission)
        .await?;
    let viewer = Viewer::new(&api.security.authorizer, http);
    let mut conflicts = Vec::new();
    for view in page.conflicts {
        if is_visible(&viewer, &view)? {
            conflicts.extend(describe(view, admin, &api.scope));
        }
    }
    let response = responses::json(&Conflicts {
        conflicts,
        next: page.next,
    });
    responses::counted(response, &admission).await
}
