//! The conflict log, which keeps the versions that lost conflict resolution.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::error::ClientError;
use crate::node::types::PageQuery;
use crate::node::{NodeClient, RequestPath};

/// A page of the conflict log.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Conflicts {
    /// Conflicts in the requested order.
    pub conflicts: Vec<Conflict>,
    /// Opaque cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// A version that lost conflict resolution.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Conflict {
    /// Identifies the entry within this region.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub id: String,
    /// The record's namespace.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub namespace: String,
    /// `register`, `map`, `sorted_set` or `object`.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = true))]
    pub r#type: ConflictRecordType,
    /// The record's key.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub key: String,
    /// The field of a map, the member of a sorted set, or the version of an object; null for
    /// registers.
    pub field: Option<String>,
    /// The version that is visible instead.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub winner: String,
    /// The version that lost.
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(required = true))]
    pub loser: String,
    /// Time at which this region resolved the conflict (RFC 3339).
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(format = DateTime, required = true))]
    pub lost_at: String,
    /// `concurrent_write`, `concurrent_delete`, `delete_overruled`, `concurrent_field`, `repaired`
    /// (the row was corrupted on disk), or `overruled` (hidden by a write that observed the version
    /// without replacing it, such as a forced namespace change).
    #[serde(default = "empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = true))]
    pub reason: ConflictReason,
    /// The losing value or, for an object, a reference to its data. Null if a delete lost.
    pub value_base64: Option<String>,
    /// Content type of the losing value or object, if it has one.
    pub content_type: Option<String>,
    /// Size of the losing value or object in bytes. Null if a delete, object tags or an ACL lost.
    pub size: Option<u64>,
}

open_enum! {
    /// A type of record whose versions can conflict.
    pub enum ConflictRecordType {
        Register = "register",
        Map = "map",
        SortedSet = "sorted_set",
        Object = "object",
        Upload = "upload",
    }
}

open_enum! {
    /// The reason why a version lost.
    pub enum ConflictReason {
        ConcurrentWrite = "concurrent_write",
        ConcurrentDelete = "concurrent_delete",
        DeleteOverruled = "delete_overruled",
        ConcurrentField = "concurrent_field",
        Overruled = "overruled",
        Repaired = "repaired",
    }
}

impl NodeClient {
    /// Returns a page of the conflict log, oldest first.
    pub async fn conflicts_page(
        &self,
        namespace: Option<&str>,
        query: &PageQuery<'_>,
    ) -> AdminResult<Conflicts> {
        let path =
            query.apply(RequestPath::new("/v1/cluster/conflicts").query_optional("namespace", namespace));
        self.request_json(Method::GET, path, "list the conflicts").await
    }

    /// Writes the losing version of a conflict again.
    pub async fn restore_conflict(&self, id: &str) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/cluster/conflicts/restore").query("id", id);
        self.request_empty(Method::POST, path, "restore the losing version")
            .await
    }
}

/// The value of a missing field. An incomplete entry must not hide a losing version.
fn empty<T: From<&'static str>>() -> T {
    T::from("")
}
