//! Access key endpoints. A secret is returned only once, by the request that generates it.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::admin::keys::{
    AccessKey, AccessKeys, ChangedKey, KeyImportEffect, KeyPolicy, NewKey, UnconfirmedRegion,
};
use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::limits;
use atoll_core::model::security::policy::Policy;
use atoll_core::model::security::{
    AccessKeyId, ChosenKeyError, ChosenKeyId, Grant, Principal, RateLimit, Role,
};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{Clock as _, format_wall_time};
use atoll_services::access::{AccessKeyView, ChangedAccessKey, ExistingKey, ImportedKey, KeyChange};
use axum::body::Body;
use axum::http::{HeaderMap, Response, StatusCode};
use serde_json::value::RawValue;
use tokio::sync::MutexGuard;

use crate::access::check_policy_level;
use crate::endpoints::Parameter::{Number, Text};
use crate::endpoints::Verb::{Get, Post};
use crate::endpoints::{Endpoint, EngineChoice, Handler, Parameter, json};
use crate::headers::{self, ATOLL_SESSION};
use crate::http_request::HttpRequest;
use crate::problem::{Code, HttpResult, Problem};
use crate::query::QueryParams;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::tenants;
use crate::v1::data;
use crate::{body, path, responses};

/// Maximum body size of an access key request: a policy plus the enclosing JSON.
const KEY_BODY_BYTES_MAX: usize = limits::POLICY_BYTES_MAX + 1024;

const RATE: Parameter = Number(
    "rate",
    "Maximum number of requests per second in each region, up to 1000000. Unlimited if omitted",
);

const BURST: Parameter = Number(
    "burst",
    "Maximum number of requests in a burst. Defaults to `rate`",
);

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/keys",
        "Lists access keys, including revoked keys. Secrets are not returned.",
        Handler::Admins("key.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .headers(&[Text(
        "Atoll-Session",
        "The session token returned by a key change. A region that has not received the change \
         lists itself in `unconfirmed`",
    )])
    .responses(200, "The access keys", json::<AccessKeys>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys",
        "Creates an access key. The body may contain a policy, and an ID and secret to import.",
        Handler::Admins("key.create", |api, http| Box::pin(create(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .request_body("the body", 2 * KEY_BODY_BYTES_MAX, json::<NewKey>())
    .query(&[
        Text("name", "Human-readable name"),
        Text("role", "`reader`, `writer` or `admin`"),
        Text(
            "tenant",
            "The tenant that owns the key. Tenant admins must omit this; their keys belong to \
             their own tenant",
        ),
        Text(
            "namespaces",
            "Comma-separated namespaces to restrict the key to, relative to the key's tenant. \
             Defaults to all namespaces",
        ),
        RATE,
        BURST,
    ])
    .responses(
        201,
        "The access key and its secret, which cannot be retrieved again",
        json::<ChangedKey>(),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/limit",
        "Sets the per-region rate limit of an access key. Omit `rate` to remove the limit.",
        Handler::Admins("key.limit", |api, http| Box::pin(limit(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[RATE, BURST])
    .responses(200, "Changed", json::<ChangedKey>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/policy",
        "Sets the policy that restricts an access key's role.",
        Handler::Admins("key.policy", |api, http| Box::pin(set_policy(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .request_body("the body", KEY_BODY_BYTES_MAX, json::<KeyPolicy<'_>>())
    .responses(200, "Changed", json::<ChangedKey>()),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/rotate",
        "Rotates the secret of an access key. The previous secret remains valid for the overlap \
         period, and older secrets expire immediately.",
        Handler::Admins("key.rotate", |api, http| Box::pin(rotate(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(&[Text(
        "overlap_seconds",
        "Number of seconds the previous secret remains valid, from 0 to 7776000. Defaults to 86400",
    )])
    .responses(
        200,
        "The new secret, which cannot be retrieved again",
        json::<ChangedKey>(),
    ),
    Endpoint::new(
        Post,
        "/v1/cluster/keys/{id}/revoke",
        "Permanently revokes an access key. Takes effect immediately in this region, and in \
         other regions once the change is replicated.",
        Handler::Admins("key.revoke", |api, http| Box::pin(revoke(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .responses(200, "Revoked, or was already revoked", json::<ChangedKey>()),
];

/// Converts an access key to its API representation, with names relative to `admin`'s tenant.
fn describe_key(view: AccessKeyView, admin: &Grant, now: WallTime) -> AccessKey {
    let key = view.key;
    let unconfirmed = view.unconfirmed.into_iter();
    let expires_at = key.secrets.first().and_then(|secret| secret.until);
    let has_secret = !key.secrets.is_empty() && expires_at.is_none_or(|until| now < until);
    let expirations = key.secrets.iter().skip(1).filter_map(|secret| secret.until);
    let tenant = key.grant.tenant.filter(|_| admin.tenant.is_none());
    let policies = key
        .grant
        .policies
        .iter()
        .map(|policy| policy.text().to_owned())
        .filter_map(|text| RawValue::from_string(text).ok());
    let names = |namespaces: BTreeSet<Namespace>| {
        let names = namespaces.iter().filter_map(|namespace| admin.name_of(namespace));
        names.map(str::to_owned).collect()
    };
    AccessKey {
        id: key.public_id(view.id),
        canonical_id: key.grant.chosen_id.is_some().then(|| view.id.to_string()),
        expires_at: expires_at.map(format_wall_time),
        disabled: !has_secret && !key.is_revoked,
        name: key.name,
        role: key.grant.role.name().into(),
        tenant: tenant.map(|tenant| tenant.to_string()),
        namespaces: key.grant.namespaces.map(names),
        rate: key.limit.map(RateLimit::rate),
        burst: key.limit.map(RateLimit::burst),
        policies: policies.collect(),
        revoked: key.is_revoked,
        revision: key.revision,
        rotated_until: expirations
            .max()
            .filter(|expiration| *expiration > now)
            .map(format_wall_time),
        unconfirmed: unconfirmed
            .map(|region| UnconfirmedRegion {
                region: region.region.to_string(),
                reached: region.is_reachable,
                other_auth_key: region.has_auth_key_mismatch,
            })
            .collect(),
    }
}

/// Parses the policy in a request body. Returns `None` if it is absent and `Some(None)` if it is
/// null.
fn parse_policy(body: &[u8]) -> Result<Option<Option<Policy>>, Problem> {
    if body.is_empty() {
        return Ok(None);
    }
    let KeyPolicy { policy } = body::parse_object(body)?;
    policy.map(|text| text.map(key_policy).transpose()).transpose()
}

fn key_policy(text: &RawValue) -> Result<Policy, Problem> {
    Policy::for_key(text.get()).map_err(|error| Problem::invalid(format!("in the body, policy: {error}")))
}

fn changed_key_response(api: &ClusterApi, status: StatusCode, key: ChangedAccessKey) -> Response<Body> {
    key_response(api, status, key, None)
}

fn key_response(
    api: &ClusterApi,
    status: StatusCode,
    key: ChangedAccessKey,
    effect: Option<KeyImportEffect>,
) -> Response<Body> {
    let changed = ChangedKey {
        id: key.public_id,
        effect,
        revision: key.revision,
        secret: key.secret,
        session: None,
    };
    let mut response = responses::json_with_status(status, &changed);
    let session = data::token_header(&api.sessions, &HeaderMap::new(), &key.session);
    response.headers_mut().insert(&ATOLL_SESSION, session);
    // Make the key ID available to the audit log.
    response.extensions_mut().insert(key.id);
    response
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let admin = &http.caller.grant;
    let sessions = headers::sessions(&api.sessions, http.headers)?;
    // Operators are exempt from load shedding. Tenants go through admission control, since there
    // can be many tenants, each with megabytes of policies.
    let admission = admin
        .tenant
        .map(|_| api.admitter.admit(0, http.caller.usage.as_ref()))
        .transpose()?;
    let keys = api.access_keys.list(admin, &sessions, admission.as_ref()).await;
    let now = api.clock.now();
    let keys = keys
        .into_iter()
        .map(|key| describe_key(key, admin, now))
        .collect();
    let response = responses::json(&AccessKeys { keys });
    match &admission {
        Some(admission) => responses::counted(response, admission).await,
        None => Ok(response),
    }
}

async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let name = http.query.text("name").unwrap_or_default();
    let is_empty = name.trim().is_empty();
    // The limit is inclusive.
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
        ..Grant::for_role(role)
    };
    let names = http.query.text("namespaces");
    grant.namespaces = names.map(|names| namespaces(&grant, names)).transpose()?;
    if role == Role::Admin && grant.namespaces.is_some() {
        return Err(Problem::invalid(
            "admin keys cannot be restricted to namespaces: omit \"namespaces\", or create a \
             reader or writer key",
        ));
    }
    let new: NewKey = if http.body.is_empty() {
        NewKey::default()
    } else {
        body::parse_object(http.body)?
    };
    for text in new.policy.iter().chain(&new.boundary) {
        let policy = key_policy(text)?;
        check_policy_level(&api.security, Some(&policy))?;
        if !grant.policies.contains(&policy) {
            grant.policies.push(policy);
        }
    }
    let limit = parse_rate_limit(http.query)?;
    let existing = if new.replace {
        ExistingKey::Replace
    } else {
        ExistingKey::Keep
    };
    let imported = parse_imported(new, name, &grant, limit)?;
    // All tenants share one set of IDs, so a tenant could take an ID that another tenant needs.
    if imported.is_some() && admin.tenant.is_some() {
        let detail =
            "choosing an access key ID requires a cluster admin: have one import the key for your tenant";
        return Err(Problem::new(Code::Forbidden, detail));
    }
    if admin.tenant.is_none()
        && let Some(tenant) = grant.tenant
    {
        Box::pin(tenants::reuse_name(api, tenant)).await?;
    }
    if let Some(imported) = imported {
        let (key, change) = Box::pin(api.access_keys.import(imported, existing)).await?;
        let effect = match change {
            KeyChange::Created => KeyImportEffect::Created,
            KeyChange::Updated => KeyImportEffect::Updated,
            KeyChange::Unchanged => KeyImportEffect::Unchanged,
        };
        return Ok(key_response(api, StatusCode::CREATED, key, Some(effect)));
    }
    let _guard = lock_tenant_keys(http).await;
    let created = api
        .access_keys
        .create(admin, name.to_owned(), grant, limit)
        .await?;
    // A request that was in flight during a drop must not obtain a key of the next generation.
    if let Principal::Key(creator) = http.caller.principal
        && api.security.access.is_revoked(creator)
    {
        Box::pin(api.access_keys.revoke(admin, created.id)).await?;
        return Err(Problem::unauthenticated(format!(
            "access key {creator} was revoked: use another key"
        )));
    }
    Ok(changed_key_response(api, StatusCode::CREATED, created))
}

/// Returns the key to import, or `None` if the ID and secret are to be generated.
fn parse_imported(
    new: NewKey,
    name: &str,
    grant: &Grant,
    limit: Option<RateLimit>,
) -> Result<Option<ImportedKey>, Problem> {
    let (id, secret) = match (new.id, new.secret) {
        (Some(id), Some(secret)) => (id, secret),
        (None, None) if new.expires_at.is_none() && !new.replace => return Ok(None),
        _ => {
            return Err(Problem::invalid(
                "to import a key, set both \"id\" and \"secret\" in the body",
            ));
        }
    };
    let invalid = |error: ChosenKeyError| Problem::invalid(error.to_string());
    ChosenKeyId::check_secret(&secret).map_err(invalid)?;
    let expiry = new
        .expires_at
        .as_deref()
        .map(humantime::parse_rfc3339)
        .transpose()
        .map_err(|_| {
            Problem::invalid(
                "in the body, \"expires_at\" is invalid: use a time such as 2030-01-31T00:00:00Z",
            )
        })?;
    let since_epoch = expiry.map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default());
    Ok(Some(ImportedKey {
        id: id.parse().map_err(invalid)?,
        secret,
        name: name.to_owned(),
        grant: grant.clone(),
        limit,
        until: since_epoch.map(|elapsed| WallTime::default().plus(elapsed)),
    }))
}

/// Keeps a tenant's concurrent requests from all passing the checks of its key limits.
async fn lock_tenant_keys<'a>(http: &'a HttpRequest<'_>) -> Option<MutexGuard<'a, ()>> {
    let tenant = http.caller.usage.as_ref()?.tenant()?;
    Some(tenant.key_creation.lock().await)
}

/// Returns the tenant that a request applies to, or `None` for the cluster level.
pub(super) fn tenant(http: &HttpRequest<'_>) -> Result<Option<Tenant>, Problem> {
    let caller_tenant = http.tenant();
    let Some(name) = http.query.text("tenant") else {
        return Ok(caller_tenant);
    };
    if caller_tenant.is_some() {
        return Err(Problem::invalid(
            "the query parameter \"tenant\" is only for cluster admins: omit it to use \
             your own tenant",
        ));
    }
    let tenant = name
        .parse::<Tenant>()
        .map_err(|error| Problem::invalid(format!("in the query: {error}")))?;
    Ok(Some(tenant))
}

/// Resolves comma-separated namespace names relative to the tenant of `grant`.
fn namespaces(grant: &Grant, names: &str) -> Result<BTreeSet<Namespace>, Problem> {
    let namespaces: Result<BTreeSet<Namespace>, _> =
        names.split(',').map(|name| grant.namespace(name)).collect();
    let namespaces = namespaces
        .map_err(|error| Problem::invalid(format!("in the query parameter \"namespaces\": {error}")))?;
    // The limit is inclusive.
    if namespaces.len() > limits::ACCESS_KEY_NAMESPACES_MAX {
        return Err(Problem::invalid(format!(
            "the query parameter \"namespaces\" has {} names, more than the limit of {}",
            namespaces.len(),
            limits::ACCESS_KEY_NAMESPACES_MAX
        )));
    }
    Ok(namespaces)
}

/// Parses the `rate` and `burst` query parameters. Returns `None` if no rate is set.
fn parse_rate_limit(query: &QueryParams) -> Result<Option<RateLimit>, Problem> {
    let number = |name: &str| -> Result<u32, Problem> {
        let requested = query.number(name)?.unwrap_or_default();
        let number = u32::try_from(requested).ok();
        // The limit is inclusive.
        let number = number.filter(|number| *number <= limits::REQUEST_RATE_MAX);
        number.ok_or_else(|| {
            let max = limits::REQUEST_RATE_MAX;
            Problem::invalid(format!(
                "the query parameter {name:?} is {requested}: use at most {max}, or omit it"
            ))
        })
    };
    let rate = number("rate")?;
    let burst = number("burst")?;
    if rate == 0 && burst > 0 {
        return Err(Problem::invalid(
            "the query parameter \"burst\" has no effect without a rate: add \"rate\"",
        ));
    }
    Ok(RateLimit::new(rate, burst))
}

async fn limit(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let admin = &http.caller.grant;
    let limit = parse_rate_limit(http.query)?;
    let update = api
        .access_keys
        .update(admin, id(http)?, |key| key.set_limit(limit, admin));
    Ok(changed_key_response(api, StatusCode::OK, update.await?))
}

async fn set_policy(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let policy = parse_policy(http.body)?.ok_or_else(|| {
        Problem::invalid(
            "the body has no \"policy\": provide a policy, or null to grant the key the full \
             permissions of its role",
        )
    })?;
    check_policy_level(&api.security, policy.as_ref())?;
    let admin = &http.caller.grant;
    let id = id(http)?;
    let _guard = lock_tenant_keys(http).await;
    let update = api.access_keys.update(admin, id, |key| {
        key.set_policy(policy);
        Ok(())
    });
    Ok(changed_key_response(api, StatusCode::OK, update.await?))
}

async fn rotate(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let id = id(http)?;
    let overlap = match http.query.text("overlap_seconds") {
        Some("0") => 0,
        _ => {
            let requested = http.query.number("overlap_seconds")?;
            requested.unwrap_or(limits::KEY_OVERLAP_SECONDS_DEFAULT)
        }
    };
    // The limit is inclusive.
    if overlap > limits::KEY_OVERLAP_SECONDS_MAX {
        return Err(Problem::invalid(format!(
            "the query parameter \"overlap_seconds\" is {overlap}: use at most {}",
            limits::KEY_OVERLAP_SECONDS_MAX
        )));
    }
    let admin = &http.caller.grant;
    let overlap = Duration::from_secs(overlap);
    let rotated = api.access_keys.rotate(admin, id, overlap).await?;
    Ok(changed_key_response(api, StatusCode::OK, rotated))
}

async fn revoke(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let revoked = api.access_keys.revoke(&http.caller.grant, id(http)?).await?;
    Ok(changed_key_response(api, StatusCode::OK, revoked))
}

/// Parses the access key ID in the request path.
fn id(http: &HttpRequest<'_>) -> Result<AccessKeyId, Problem> {
    let text = path::decode_segment("key", http.params[0])?;
    AccessKeyId::resolve(&text).ok_or_else(|| {
        // Do not echo the input, which may be a secret pasted by mistake.
        Problem::invalid("invalid access key ID in the path: use an ID from `atoll key list`")
    })
}
