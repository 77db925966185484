//! Erasures, which remove records from every file of every node.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::types::PageQuery;
use crate::node::{NodeClient, Request, RequestPath};

const PATH: &str = "/v1/cluster/erasures";

/// A page of erasures.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Erasures {
    /// Pending and completed erasures, oldest first.
    pub erasures: Vec<Erasure>,
    /// Cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// A request to remove records from every file of every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: ErasureState,
    /// Time of the request (RFC 3339).
    #[cfg_attr(feature = "openapi", schema(format = DateTime))]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ErasureRegion {
    /// Region name.
    pub region: String,
    /// `unconfirmed` (new writes in this region may still be erased), `deleting`, `purging` or
    /// `complete`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: ErasureStage,
    /// Time at which the values were gone from the files of all nodes in the region (RFC 3339).
    pub completed_at: Option<String>,
    /// The regions and nodes that have not finished their current step. Empty for tenant admins.
    pub waiting_for: Vec<String>,
}

open_enum! {
    /// The state of an erasure in the whole cluster.
    pub enum ErasureState {
        Pending = "pending",
        Complete = "complete",
    }
}

open_enum! {
    /// The step that an erasure has reached in one region.
    pub enum ErasureStage {
        Unconfirmed = "unconfirmed",
        Deleting = "deleting",
        Purging = "purging",
        Complete = "complete",
    }
}

impl NodeClient {
    /// Starts to erase `key`, the keys with `prefix`, or all keys if both are `None`.
    pub async fn start_erasure(
        &self,
        namespace: &str,
        key: Option<&str>,
        prefix: Option<&str>,
    ) -> Result<Erasure, ClientError> {
        let path = RequestPath::new(PATH)
            .query("namespace", namespace)
            .query_optional("key", key)
            .query_optional("prefix", prefix)
            .query_flag("all", key.is_none() && prefix.is_none());
        self.send_json(Request::new(Method::POST, path), "start the erasure")
            .await
    }

    pub async fn erasure(&self, id: &str) -> Result<Erasure, ClientError> {
        let request = Request::get(RequestPath::new(PATH).segment(id)?);
        self.send_json(request, &format!("get erasure {id}")).await
    }

    /// Fetches one page of erasures, oldest first.
    pub async fn erasures_page(&self, query: &PageQuery<'_>) -> Result<Erasures, ClientError> {
        let request = Request::get(query.apply(RequestPath::new(PATH)));
        self.send_json(request, "list the erasures").await
    }
}
