//! Access keys. A secret is returned only once, by the request that generates it.

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{AdminResult, double_option, open_enum};
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

const ATOLL_SESSION: &str = "atoll-session";

/// The access keys of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessKeys {
    /// The keys, sorted by canonical ID.
    pub keys: Vec<AccessKey>,
}

/// An access key, without its secrets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessKey {
    /// Access key ID, which is not secret.
    pub id: String,
    /// The ID of an imported key in ACLs and logs; omitted for generated keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub canonical_id: Option<String>,
    /// Expiry time of the current secret (RFC 3339); omitted if it does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// Whether the key has no valid secret, although it is not revoked; omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disabled: bool,
    /// Human-readable name.
    pub name: String,
    /// `reader`, `writer` or `admin`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub role: AccessRole,
    /// The tenant that owns the key. Null for cluster-level keys, or if the caller belongs to the
    /// same tenant.
    pub tenant: Option<String>,
    /// Namespaces the key is restricted to; null if unrestricted.
    pub namespaces: Option<Vec<String>>,
    /// Maximum number of requests per second; null if unlimited.
    pub rate: Option<u32>,
    /// Maximum number of requests in a burst; null if unlimited.
    pub burst: Option<u32>,
    /// Policies attached to the key; omitted if there are none. If regions set different policies
    /// concurrently, a request must be allowed by every policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<serde_json::Value>))]
    pub policies: Vec<Box<RawValue>>,
    /// Whether the key has been permanently revoked.
    pub revoked: bool,
    /// Revision number, incremented on each change to the key.
    pub revision: u64,
    /// Expiry time of the previous secret (RFC 3339); null if no previous secret is still valid.
    pub rotated_until: Option<String>,
    /// Regions that have not confirmed this revision.
    pub unconfirmed: Vec<UnconfirmedRegion>,
}

open_enum! {
    /// A privilege level. Each role includes the permissions of the roles before it.
    pub enum AccessRole {
        Reader = "reader",
        Writer = "writer",
        Admin = "admin",
    }
}

/// A region that may still be using an earlier revision of an access key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnconfirmedRegion {
    /// Region name.
    pub region: String,
    /// Whether the region should confirm shortly. `false` if the region or, for a request with a
    /// session token, any of its nodes is unreachable.
    pub reached: bool,
    /// Whether the region has a different `auth.key` and therefore may never accept the access key.
    pub other_auth_key: bool,
}

/// Request body for creating an access key. Only a cluster admin can import a key by setting `id`
/// and `secret`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NewKey {
    /// An AWS-style policy without `Principal` that further restricts the key's role.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub policy: Option<Box<RawValue>>,
    /// A second policy that must also allow each request.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub boundary: Option<Box<RawValue>>,
    /// The ID to import: 3 to 128 ASCII characters other than spaces, slashes and commas.
    pub id: Option<String>,
    /// The secret to import: 8 to 256 bytes.
    pub secret: Option<String>,
    /// Expiry time of the imported secret (RFC 3339, UTC). A time in the past disables the key.
    pub expires_at: Option<String>,
    /// Whether to overwrite an imported key that has the same ID but differs otherwise.
    pub replace: bool,
}

/// The name and scope of a new access key.
#[derive(Debug, Clone)]
pub struct KeySettings<'a> {
    pub name: &'a str,
    pub role: &'a AccessRole,
    pub tenant: Option<&'a str>,
    /// An empty list allows all namespaces.
    pub namespaces: &'a [&'a str],
}

impl KeySettings<'_> {
    fn path(&self) -> RequestPath {
        let namespaces = Some(self.namespaces.join(",")).filter(|names| !names.is_empty());
        RequestPath::new("/v1/cluster/keys")
            .query("name", self.name)
            .query("role", self.role.as_str())
            .query_optional("tenant", self.tenant)
            .query_optional("namespaces", namespaces.as_deref())
    }
}

open_enum! {
    /// The effect of importing an access key.
    pub enum KeyImportEffect {
        Created = "created",
        Updated = "updated",
        Unchanged = "unchanged",
    }
}

/// Request body for setting the policy of an access key.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct KeyPolicy<'a> {
    /// An AWS-style policy without `Principal` that further restricts the key's role. Null grants
    /// the role's full permissions.
    #[serde(borrow, deserialize_with = "double_option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<serde_json::Value>))]
    pub policy: Option<Option<&'a RawValue>>,
}

/// The result of creating or updating an access key.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedKey {
    /// Access key ID.
    pub id: String,
    /// Revision number, incremented on each change to the key.
    pub revision: u64,
    /// The new secret, if one was generated. It is never logged and cannot be retrieved again.
    /// Authenticate with `Authorization: Bearer ID.SECRET`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// `created`, `updated` or `unchanged`; present only after an import.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub effect: Option<KeyImportEffect>,
    /// Session token from the response's headers. Pass it to [`NodeClient::access_keys`] to detect
    /// whether the responding region has applied the change.
    #[serde(skip)]
    pub session: Option<String>,
}

/// The rate limit of an access key. Unlimited if `rate` is `None`.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeyLimit {
    pub rate: Option<u32>,
    pub burst: Option<u32>,
}

impl KeyLimit {
    fn apply(self, path: RequestPath) -> RequestPath {
        let rate = self.rate.map(|rate| rate.to_string());
        let burst = self.burst.map(|burst| burst.to_string());
        path.query_optional("rate", rate.as_deref())
            .query_optional("burst", burst.as_deref())
    }
}

impl NodeClient {
    /// Lists access keys. `session` is the session token from an earlier key change. If the
    /// responding region has not applied that change, it lists itself as unconfirmed.
    pub async fn access_keys(&self, session: Option<&str>) -> AdminResult<AccessKeys> {
        let mut request = Request::get(RequestPath::new("/v1/cluster/keys"));
        request.set_header(ATOLL_SESSION, session)?;
        self.send_with_raw(request, "list the keys").await
    }

    async fn change_access_key(&self, request: Request, operation: &str) -> AdminResult<ChangedKey> {
        let operation = || operation.to_owned();
        let response = self.send(request, &operation).await?;
        let (raw, changed) = self.parse_with_raw::<ChangedKey>(&response.body, &operation)?;
        let session = response.header(ATOLL_SESSION);
        Ok((raw, ChangedKey { session, ..changed }))
    }

    /// Creates an access key. An empty `namespaces` allows all namespaces, and `tenant` defaults to
    /// the caller's tenant.
    pub async fn create_access_key(
        &self,
        name: &str,
        role: &AccessRole,
        tenant: Option<&str>,
        namespaces: &[&str],
        limit: KeyLimit,
        policy: Option<&RawValue>,
    ) -> AdminResult<ChangedKey> {
        let settings = KeySettings {
            name,
            role,
            tenant,
            namespaces,
        };
        let request = Request::json(
            Method::POST,
            limit.apply(settings.path()),
            &KeyPolicy { policy: Some(policy) },
        );
        self.change_access_key(request, "create an access key").await
    }

    /// Stores an access key with a chosen ID and secret. Idempotent.
    pub async fn import_access_key(
        &self,
        settings: &KeySettings<'_>,
        key: &NewKey,
    ) -> AdminResult<ChangedKey> {
        let request = Request::json(Method::POST, settings.path(), key);
        self.change_access_key(request, "import the key").await
    }

    /// Sets or clears the policy of an access key.
    pub async fn set_access_key_policy(
        &self,
        id: &str,
        policy: Option<&RawValue>,
    ) -> AdminResult<ChangedKey> {
        let path = key_path(id, "policy")?;
        let request = Request::json(Method::POST, path, &KeyPolicy { policy: Some(policy) });
        self.change_access_key(request, "change the policy of the key")
            .await
    }

    /// Sets or clears the rate limit of an access key.
    pub async fn limit_access_key(&self, id: &str, limit: KeyLimit) -> AdminResult<ChangedKey> {
        let path = key_path(id, "limit")?;
        let request = Request::new(Method::POST, limit.apply(path));
        self.change_access_key(request, "change the limit of the key")
            .await
    }

    /// Generates a new secret. The previous secret remains valid for `overlap_seconds`.
    pub async fn rotate_access_key(&self, id: &str, overlap_seconds: u64) -> AdminResult<ChangedKey> {
        let path = key_path(id, "rotate")?.query("overlap_seconds", &overlap_seconds.to_string());
        let request = Request::new(Method::POST, path);
        self.change_access_key(request, "rotate the key").await
    }

    pub async fn revoke_access_key(&self, id: &str) -> AdminResult<ChangedKey> {
        let path = key_path(id, "revoke")?;
        let request = Request::new(Method::POST, path);
        self.change_access_key(request, "revoke the key").await
    }
}

fn key_path(id: &str, action: &str) -> Result<RequestPath, ClientError> {
    let key = RequestPath::new("/v1/cluster/keys").segment(id)?;
    Ok(key.segment(action)?)
}
