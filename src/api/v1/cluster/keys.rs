//! The keys of clients. A secret is told once, by whatever has made it.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::api::body::{self, given};
use crate::api::headers::{self, ATOLL_SESSION};
use crate::api::http_request::HttpRequest;
use crate::api::problem::Problem;
use crate::api::query::Query;
use crate::api::v1::data::{self, errors};
use crate::api::{Api, answer, path};
use crate::coordinator::{AccessKeyView, ChangedAccessKey};
use crate::model::access::{AccessKeyId, Grant, Role};
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, Tenant};
use crate::model::limits;
use crate::model::policy::Policy;
use crate::model::rate_limit::RateLimit;
use crate::ports::clock::wall_time_text;

/// The keys of a cluster.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct AccessKeys {
    /// In the order of their names.
    keys: Vec<AccessKey>,
}

/// A key, without its secrets.
#[derive(Debug, Serialize, ToSchema)]
struct AccessKey {
    /// Its own name, which is no secret.
    id: String,
    /// What people call it.
    name: String,
    /// `reader`, `writer` or `admin`.
    role: &'static str,
    /// Whose it is; null for the cluster itself, and where whoever asks is of the same tenant.
    tenant: Option<String>,
    /// The only namespaces that it is for; null for all.
    namespaces: Option<Vec<String>>,
    /// How many requests it may make in each second; null for as many as it likes.
    rate: Option<u32>,
    /// How many of them at once; null as `rate`.
    burst: Option<u32>,
    /// Its policy; absent where it has none. All must allow what it does, where regions have given it several at the same time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<serde_json::Value>)]
    policies: Vec<Box<RawValue>>,
    /// It has ended for good.
    revoked: bool,
    /// Counts its changes.
    revision: u64,
    /// When the secret before the last one ends (RFC 3339); null where there is none.
    rotated_until: Option<String>,
    /// Regions of which it is not known that they go by this.
    unconfirmed: Vec<UnconfirmedRegion>,
}

/// A region that may still go by what a key was before.
#[derive(Debug, Serialize, ToSchema)]
struct UnconfirmedRegion {
    /// Its name.
    region: String,
    /// Whether it is heard, and so will in a moment.
    reached: bool,
    /// It has another `auth.key`, and so may never know the key.
    other_auth_key: bool,
}

/// A key as an admin sees it.
fn shown(view: AccessKeyView, admin: &Grant, now: WallTime) -> AccessKey {
    let (key, unconfirmed) = (view.key, view.unconfirmed.into_iter());
    let ends = key.secrets.iter().filter_map(|secret| secret.until);
    let tenant = key.grant.tenant.filter(|_| admin.tenant.is_none());
    let policies = key.grant.policies.iter().map(|policy| policy.text().to_owned());
    let policies = policies.filter_map(|text| RawValue::from_string(text).ok());
    let names = |namespaces: BTreeSet<Namespace>| {
        let names = namespaces.iter().filter_map(|namespace| admin.name_of(namespace));
        names.map(str::to_owned).collect()
    };
    AccessKey {
        id: view.id.to_string(),
        name: key.name,
        role: key.grant.role.name(),
        tenant: tenant.map(|tenant| tenant.to_string()),
        namespaces: key.grant.namespaces.map(names),
        rate: key.limit.map(RateLimit::rate),
        burst: key.limit.map(RateLimit::burst),
        policies: policies.collect(),
        revoked: key.is_revoked,
        revision: key.revision,
        rotated_until: ends.max().filter(|end| *end > now).map(wall_time_text),
        unconfirmed: unconfirmed
            .map(|region| UnconfirmedRegion {
                region: region.region.to_string(),
                reached: region.is_heard,
                other_auth_key: region.has_other_auth_key,
            })
            .collect(),
    }
}

/// What the body of a request says of a key.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct KeyPolicy<'a> {
    /// What it may do of what its role allows: a policy in the language of AWS, without `Principal`. Null: all of it.
    #[serde(borrow, deserialize_with = "given")]
    #[schema(value_type = Option<serde_json::Value>)]
    policy: Option<Option<&'a RawValue>>,
}

/// The policy in a body; none where it says nothing of one.
fn policy_in(body: &[u8]) -> Result<Option<Option<Policy>>, Problem> {
    if body.is_empty() {
        return Ok(None);
    }
    let KeyPolicy { policy } = body::parse_object(body)?;
    let policy = policy.map(|text| text.map(|text| Policy::of_key(text.get())).transpose());
    let policy = policy.transpose();
    policy.map_err(|error| Problem::invalid(format!("in the body, policy: {error}")))
}

/// A key that was made or changed.
#[derive(Serialize, ToSchema)]
pub(crate) struct ChangedKey {
    /// The key.
    id: String,
    /// Counts its changes.
    revision: u64,
    /// Its new secret, where it has one; nobody can show it again, and no log does. Requests show both: `Authorization: Bearer ID.SECRET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
}

fn changed(api: &Api, status: StatusCode, key: ChangedAccessKey) -> Response<Body> {
    let changed = ChangedKey {
        id: key.id.to_string(),
        revision: key.revision,
        secret: key.secret,
    };
    let mut response = answer::json_with_status(status, &changed);
    let session = data::token_header(api, &key.session);
    response.headers_mut().insert(&ATOLL_SESSION, session);
    // The audit log names it.
    response.extensions_mut().insert(key.id);
    response
}

pub(super) async fn list(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let admin = &http.caller.grant;
    let seen = headers::sessions(api, http.headers)?;
    // Operators are answered however much there is to do. Of tenants there are many, and each may have megabytes of policies.
    let admission = admin
        .tenant
        .map(|_| api.region.admit(0, http.caller.usage.as_ref()));
    let admission = admission.transpose().map_err(errors::problem)?;
    let keys = api.region.access_keys(admin, &seen, admission.as_ref()).await;
    let keys = keys.into_iter();
    let now = api.settings.clock.now();
    let keys = keys.map(|key| shown(key, admin, now)).collect();
    let listed = answer::json(&AccessKeys { keys });
    match &admission {
        Some(admission) => answer::counted(listed, admission).await,
        None => Ok(listed),
    }
}

pub(super) async fn create(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let name = http.query.text("name").unwrap_or_default();
    let is_empty = name.trim().is_empty();
    // `>`: exactly the limit is allowed.
    if is_empty || name.len() > limits::ACCESS_KEY_NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(Problem::invalid(format!(
            "the query parameter \"name\" is {name:?}: use 1 to {} bytes of text that identifies \
             the key's owner",
            limits::ACCESS_KEY_NAME_BYTES_MAX
        )));
    }
    let role = http.query.text("role").unwrap_or_default();
    let role = Role::parse(role).ok_or_else(|| {
        let known = Role::ALL.map(Role::name).join(", ");
        Problem::invalid(format!(
            "the query parameter \"role\" is {role:?}: use one of {known}"
        ))
    })?;
    let admin = &http.caller.grant;
    let mut grant = Grant {
        tenant: tenant(http)?,
        ..Grant::of(role)
    };
    let names = http.query.text("namespaces");
    grant.namespaces = names.map(|names| namespaces(&grant, names)).transpose()?;
    if role == Role::Admin && grant.namespaces.is_some() {
        return Err(Problem::invalid(
            "admin keys cannot be restricted to namespaces: omit \"namespaces\", or create a \
             reader or writer key",
        ));
    }
    grant.policies = policy_in(http.body)?.flatten().into_iter().collect();
    let limit = limit_in(http.query)?;
    let _creating = match http.caller.usage.as_ref().and_then(|usage| usage.tenant()) {
        Some(tenant) => Some(tenant.key_creation.lock().await),
        None => None,
    };
    let made = api.region.make_access_key(admin, name.to_owned(), grant, limit);
    let made = made.await.map_err(errors::problem)?;
    Ok(changed(api, StatusCode::CREATED, made))
}

/// Whose a new key is.
fn tenant(http: &HttpRequest<'_>) -> Result<Option<Tenant>, Problem> {
    let own = http.caller.grant.tenant;
    let Some(name) = http.query.text("tenant") else {
        return Ok(own);
    };
    if own.is_some() {
        return Err(Problem::invalid(
            "the query parameter \"tenant\" is only for cluster admins: omit it to create a key \
             for your own tenant",
        ));
    }
    let tenant = name.parse::<Tenant>();
    let tenant = tenant.map_err(|error| Problem::invalid(format!("in the query: {error}")))?;
    Ok(Some(tenant))
}

/// The namespaces that the holder of a key will mean by these names.
fn namespaces(grant: &Grant, names: &str) -> Result<BTreeSet<Namespace>, Problem> {
    let namespaces = names.split(',').map(|name| grant.namespace(name));
    let namespaces: Result<BTreeSet<Namespace>, _> = namespaces.collect();
    let namespaces = namespaces
        .map_err(|error| Problem::invalid(format!("in the query parameter \"namespaces\": {error}")))?;
    // `>`: exactly the limit is allowed.
    if namespaces.len() > limits::ACCESS_KEY_NAMESPACES_MAX {
        return Err(Problem::invalid(format!(
            "the query parameter \"namespaces\" has {} names, more than the limit of {}",
            namespaces.len(),
            limits::ACCESS_KEY_NAMESPACES_MAX
        )));
    }
    Ok(namespaces)
}

/// The limit that is asked for; none without a rate.
fn limit_in(query: &Query) -> Result<Option<RateLimit>, Problem> {
    let number = |name: &str| -> Result<u32, Problem> {
        let given = query.number(name)?.unwrap_or_default();
        let number = u32::try_from(given).ok();
        // `<=`: exactly the limit is allowed.
        let number = number.filter(|number| *number <= limits::REQUEST_RATE_MAX);
        number.ok_or_else(|| {
            let most = limits::REQUEST_RATE_MAX;
            Problem::invalid(format!(
                "the query parameter {name:?} is {given}: use at most {most}, or omit it"
            ))
        })
    };
    let (rate, burst) = (number("rate")?, number("burst")?);
    if rate == 0 && burst > 0 {
        return Err(Problem::invalid(
            "the query parameter \"burst\" has no effect without a rate: add \"rate\"",
        ));
    }
    Ok(RateLimit::new(rate, burst))
}

pub(super) async fn limit(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let (admin, limit) = (&http.caller.grant, limit_in(http.query)?);
    let limiting = api
        .region
        .change_access_key(admin, id(http)?, |key| key.set_limit(limit, admin));
    let limited = limiting.await.map_err(errors::problem)?;
    Ok(changed(api, StatusCode::OK, limited))
}

pub(super) async fn set_policy(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let policy = policy_in(http.body)?.ok_or_else(|| {
        Problem::invalid(
            "the body has no \"policy\": provide a policy, or null to grant the key the full \
             permissions of its role",
        )
    })?;
    let (admin, id) = (&http.caller.grant, id(http)?);
    let changing = api.region.change_access_key(admin, id, |key| {
        key.set_policy(policy);
        Ok(())
    });
    let done = changing.await.map_err(errors::problem)?;
    Ok(changed(api, StatusCode::OK, done))
}

pub(super) async fn rotate(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let id = id(http)?;
    let overlap = match http.query.text("overlap_seconds") {
        Some("0") => 0,
        _ => {
            let given = http.query.number("overlap_seconds")?;
            given.unwrap_or(limits::KEY_OVERLAP_SECONDS_DEFAULT)
        }
    };
    // `>`: exactly the limit is allowed.
    if overlap > limits::KEY_OVERLAP_SECONDS_MAX {
        return Err(Problem::invalid(format!(
            "the query parameter \"overlap_seconds\" is {overlap}: use at most {}",
            limits::KEY_OVERLAP_SECONDS_MAX
        )));
    }
    let (admin, overlap) = (&http.caller.grant, Duration::from_secs(overlap));
    let rotated = api.region.rotate_access_key(admin, id, overlap);
    let rotated = rotated.await.map_err(errors::problem)?;
    Ok(changed(api, StatusCode::OK, rotated))
}

pub(super) async fn revoke(api: &Api, http: &HttpRequest<'_>) -> Result<Response<Body>, Problem> {
    let revoked = api.region.revoke_access_key(&http.caller.grant, id(http)?);
    let revoked = revoked.await.map_err(errors::problem)?;
    Ok(changed(api, StatusCode::OK, revoked))
}

/// The key in the path.
fn id(http: &HttpRequest<'_>) -> Result<AccessKeyId, Problem> {
    let text = path::decoded("key", http.names[0])?;
    AccessKeyId::parse(&text).ok_or_else(|| {
        // It may be a secret that was pasted to the wrong place.
        Problem::invalid("in the path: invalid access key ID: expected 20 lowercase hexadecimal digits")
    })
}
