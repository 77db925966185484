//! The settings and usage of namespaces and tenants.

use std::num::NonZeroU32;

use hyper::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{AdminResult, double_option};
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The header that lists the regions in which a change may not be in effect yet.
const ATOLL_UNREACHABLE: &str = "atoll-unreachable";

/// The configuration of a namespace.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespaceSettings {
    /// Resolution policy for concurrent writes to a register: `lww`, `siblings`, or `custom:`
    /// followed by the name of a registered handler.
    #[cfg_attr(feature = "openapi", schema(pattern = "^(lww|siblings|custom:.+)$"))]
    pub conflict_policy: String,
    /// The region that serves `strong` requests.
    #[cfg_attr(feature = "openapi", schema(example = "us-east"))]
    pub home_region: Option<String>,
    /// `home_writes` if all writes are forwarded to the home region. Omitted if every region
    /// executes writes locally.
    #[cfg_attr(feature = "openapi", schema(pattern = "^home_writes$"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// Consistency level for requests that do not specify one: `eventual`, `local_quorum`,
    /// `global_quorum` or `strong`.
    pub default_consistency: String,
    /// Maximum number of requests per second in each region, across all of a tenant's access keys.
    /// Omitted if unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<u32>,
    /// Maximum number of requests in a burst. Omitted if unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<u32>,
    /// Longest Object Lock retention that a tenant may set. Omitted if it was never configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_retention_days: Option<u32>,
    /// Whether the bucket can be searched. Omitted if the namespace is not a bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search_index: Option<bool>,
    /// Whether other regions are queried before an object is reported as missing. Omitted if the
    /// namespace is not a bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_after_create: Option<bool>,
    /// The placement that stores the namespace. Omitted if all regions store it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    /// The placements that a tenant may use, with the default first. Omitted if unrestricted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placements: Option<Vec<String>>,
    #[serde(flatten)]
    pub quota: QuotaUse,
}

/// Quota and usage of a namespace in the responding region. Byte counts include keys, members,
/// fields and values.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QuotaUse {
    /// Maximum number of records. Omitted if unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_records: Option<u64>,
    /// Maximum number of bytes. Omitted if unlimited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<u64>,
    /// Number of stored records. Omitted if usage is currently unavailable, and in responses to
    /// updates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_records: Option<u64>,
    /// Number of stored bytes. Omitted whenever `used_records` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Bytes of tombstones, delete markers, metadata, search indexes and fixed per-row charges.
    /// Present only with `quota_bytes`, which also limits them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overhead_bytes: Option<u64>,
}

/// An update to a namespace's configuration. Omitted settings are left unchanged, and null resets a
/// setting to its default.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NamespaceSettingsChange {
    /// Resolution policy for concurrent writes to a register: `lww`, `siblings`, or `custom:`
    /// followed by the name of a registered handler. Null resets it to `lww`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, pattern = "^(lww|siblings|custom:.+)$"))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub conflict_policy: Option<Option<String>>,
    /// The region that serves `strong` requests. Null clears the home region.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, example = "us-east"))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub home_region: Option<Option<String>>,
    /// `home_writes` forwards all writes to the home region. Null lets every region execute writes
    /// locally.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>, pattern = "^home_writes$"))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub mode: Option<Option<String>>,
    /// Consistency level for requests that do not specify one: `eventual`, `local_quorum`,
    /// `global_quorum` or `strong`. Null resets it to `local_quorum`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub default_consistency: Option<Option<String>>,
    /// Maximum number of records in each region. Once the quota is reached, writes that add data
    /// fail with 507. Null removes the quota.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub quota_records: Option<Option<u64>>,
    /// Maximum number of bytes of keys, members, fields and values in each region. Enforced like
    /// `quota_records`. Null removes the quota.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub quota_bytes: Option<Option<u64>>,
    /// Maximum number of requests per second in each region, across all of a tenant's access keys.
    /// Excess requests fail with 429. Null removes the limit.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub rate: Option<Option<NonZeroU32>>,
    /// Maximum number of requests in a burst. Defaults to `rate`, and is ignored without it.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<NonZeroU32>,
    /// Allows a tenant to use Object Lock, with retention periods of up to this many days. Zero or
    /// null forbids new locks and legal holds. Existing locks are not affected.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub max_retention_days: Option<Option<u32>>,
    /// Enables or disables the search index of an existing bucket. The index is built or removed in
    /// the background. Null disables the index.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<bool>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub search_index: Option<Option<bool>>,
    /// Whether an existing bucket queries other regions before it reports an object as missing. Null
    /// resets it to true.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<bool>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub read_after_create: Option<Option<bool>>,
    /// The placement that stores the namespace, or `global` for all regions. Can change only while
    /// the namespace has no data and no bucket. Earlier settings do not move. Null is ignored.
    #[cfg_attr(feature = "openapi", schema(example = "eu"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    /// Restricts a tenant to these placements, which may include `global`. The first is the default
    /// for new namespaces and buckets. Null removes the restriction.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    #[serde(deserialize_with = "double_option", skip_serializing_if = "Option::is_none")]
    pub placements: Option<Option<Vec<String>>>,
    /// Moves the home region even if the old one is lost. The new home region will not see `strong`
    /// writes that were acknowledged but not yet replicated. Also changes other settings without
    /// waiting for unreachable regions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The namespaces of a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespaceNames {
    /// Sorted names of the namespaces that are configured or hold data.
    #[cfg_attr(feature = "openapi", schema(example = json!(["packages"])))]
    pub namespaces: Vec<String>,
    /// Usage of each namespace, plus per-tenant totals under names such as `acme/`. A tenant's own
    /// access keys see its total as `/`.
    pub usage: Vec<NamespaceUse>,
    /// S3 endpoint URL of the responding node. Omitted if the node does not serve S3.
    #[cfg_attr(feature = "openapi", schema(example = "https://atoll.example.org:9101"))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3: Option<String>,
    /// Placements that did not respond. Their namespaces are listed without usage, and are missing
    /// from tenant totals. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreachable_placements: Option<Vec<String>>,
}

/// Quota and usage of a namespace.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamespaceUse {
    /// Namespace name.
    pub namespace: String,
    /// Whether the namespace is a bucket. Omitted if it is not, or if its placement is unreachable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_bucket: bool,
    /// The placement that stores the namespace. Omitted if all regions store it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    #[serde(flatten)]
    pub quota: QuotaUse,
}

/// The result of updating a namespace.
#[derive(Debug, Clone)]
pub struct ChangedNamespace {
    /// The full configuration, or `None` if the caller may not read it.
    pub settings: Option<NamespaceSettings>,
    /// The regions in which the change may not be in effect yet, separated by commas.
    pub unreachable: Option<String>,
}

impl NodeClient {
    /// Returns a namespace's configuration, or the defaults if it was never configured.
    pub async fn namespace_get(&self, namespace: &str) -> AdminResult<NamespaceSettings> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        self.request_json(Method::GET, path, &format!("get namespace {namespace}"))
            .await
    }

    /// Updates the given settings of a namespace.
    pub async fn namespace_put(
        &self,
        namespace: &str,
        change: &NamespaceSettingsChange,
    ) -> AdminResult<ChangedNamespace> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        let operation = || format!("configure namespace {namespace}");
        let response = self
            .send(Request::json(Method::PUT, path, change), &operation)
            .await?;
        let raw: Map<String, Value> = self.parse(&response.body, &operation)?;
        let settings = if raw.is_empty() {
            None
        } else {
            Some(self.parse(&response.body, &operation)?)
        };
        let unreachable = response.header(ATOLL_UNREACHABLE);
        Ok((
            Value::Object(raw),
            ChangedNamespace {
                settings,
                unreachable,
            },
        ))
    }

    /// Drops a namespace or a whole tenant. Returns the unreachable regions, if there are any.
    pub async fn namespace_drop(
        &self,
        namespace: &str,
        force: bool,
        idempotency_key: &str,
    ) -> Result<Option<String>, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        let mut request = Request::new(Method::DELETE, path.query_flag("force", force));
        request.set_header("idempotency-key", Some(idempotency_key))?;
        let response = self
            .send(request, &|| format!("drop namespace {namespace}"))
            .await?;
        Ok(response.header(ATOLL_UNREACHABLE))
    }

    /// Lists the namespaces and their usage.
    pub async fn namespaces(&self) -> Result<NamespaceNames, ClientError> {
        let path = RequestPath::new("/v1/data");
        self.send_json(Request::get(path), "list the namespaces").await
    }

    /// Returns the node's S3 endpoint, or `None` if it does not serve S3.
    pub async fn s3_url(&self) -> Result<Option<String>, ClientError> {
        // Every access key may list namespaces.
        let request = Request::get(RequestPath::new("/v1/data"));
        let names: NamespaceNames = self.send_json(request, "get the node's S3 endpoint").await?;
        Ok(names.s3)
    }
}
