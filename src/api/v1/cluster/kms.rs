//! Endpoints that manage the KMS keys for S3 server-side encryption.

use atoll_client::admin::kms::{KmsKey, KmsKeyList, KmsKeyState, KmsResealed};
use atoll_cluster::metadata::kms_keys::StoredKey;
use atoll_cluster::rpc::reconnect_deadline;
use atoll_core::model::ids::Tenant;
use atoll_runtime::env::format_wall_time;

use crate::endpoints::Verb::{Delete, Get, Post, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, Parameter, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::keys::tenant;
use crate::v1::cluster::regions;
use crate::{path, responses};

const TENANT: &[Parameter] = &[Parameter::Text(
    "tenant",
    "The tenant that owns the KMS keys. Only for cluster admins. Defaults to the caller's tenant, if any",
)];

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/cluster/kms/keys",
        "Lists the KMS keys for S3 server-side encryption.",
        Handler::Admins("kms.list", |api, http| Box::pin(list(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(200, "The keys", json::<KmsKeyList>()),
    Endpoint::new(
        Put,
        "/v1/cluster/kms/keys/{name}",
        "Creates a KMS key.\n\nIf a key with this name exists, it is returned unchanged.",
        Handler::Admins("kms.create", |api, http| Box::pin(create(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(200, "The key", json::<KmsKey>()),
    Endpoint::new(
        Post,
        "/v1/cluster/kms/keys/{name}/disable",
        "Disables a KMS key in every region.\n\nIts objects cannot be read until the key is enabled.",
        Handler::Admins("kms.disable", |api, http| {
            Box::pin(change_state(api, http, KeyStateChange::Disable))
        }),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(204, "The key is disabled", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/kms/keys/{name}/enable",
        "Enables a disabled KMS key in every region.",
        Handler::Admins("kms.enable", |api, http| {
            Box::pin(change_state(api, http, KeyStateChange::Enable))
        }),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(204, "The key is enabled", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        "/v1/cluster/kms/keys/{name}",
        "Destroys a KMS key, which makes its objects permanently unreadable.\n\nFails with 409 while \
         the tenant has a bucket with Object Lock, and with 503 while a region is unreachable.",
        Handler::Admins("kms.destroy", |api, http| Box::pin(destroy(api, http))),
        Reveals::Settings,
        EngineChoice::ClusterWide,
    )
    .query(TENANT)
    .responses(204, "The key is destroyed", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/kms/reseal",
        "Encrypts the KMS keys of all tenants with the newest version of `auth.key`.",
        Handler::Operators("kms.reseal", |api, http| Box::pin(reseal(api, http))),
        Reveals::Nothing,
        EngineChoice::ClusterWide,
    )
    .responses(200, "The number of keys", json::<KmsResealed>()),
];

fn describe(api: &ClusterApi, tenant: Option<Tenant>, key: &StoredKey) -> KmsKey {
    let state = match key.secret {
        None => KmsKeyState::Destroyed,
        Some(_) if api.kms_keys.reveal(tenant, key, |_| ()).is_err() => KmsKeyState::Unreadable,
        Some(_) if key.is_disabled => KmsKeyState::Disabled,
        Some(_) => KmsKeyState::Enabled,
    };
    KmsKey {
        name: key.name.to_string(),
        id: key.id.to_string(),
        state,
        created_at: format_wall_time(key.id.created()),
    }
}

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let keys = api
        .kms_keys
        .list(tenant, None)
        .await?
        .iter()
        .map(|key| describe(api, tenant, key))
        .collect();
    responses::counted(responses::json(&KmsKeyList { keys }), &admission).await
}

async fn create(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let name = path::name(http.params[0])?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let key = api.kms_keys.create(tenant, name, &admission).await?;
    Ok(responses::json(&describe(api, tenant, &key)))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyStateChange {
    Disable,
    Enable,
}

async fn change_state(api: &ClusterApi, http: &HttpRequest<'_>, change: KeyStateChange) -> HttpResult {
    let is_disabled = change == KeyStateChange::Disable;
    let tenant = tenant(http)?;
    let name = path::name(http.params[0])?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    api.kms_keys
        .set_disabled(tenant, name, is_disabled, &admission)
        .await?;
    Ok(responses::no_content())
}

async fn destroy(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let tenant = tenant(http)?;
    let name = path::name(http.params[0])?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    api.kms_keys.destroy(tenant, name, &admission).await?;
    Ok(responses::no_content())
}

async fn reseal(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let deadline = regions::deadline(api, http)?;
    let admission = api.admitter.admit_unlimited()?;
    let resealed = api
        .kms_keys
        .reseal(reconnect_deadline(deadline), &admission)
        .await?;
    Ok(responses::json(&KmsResealed { resealed }))
}
