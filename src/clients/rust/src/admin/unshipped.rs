//! The export of the writes that a removed region never shipped.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// A page of unshipped writes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UnshippedPage {
    /// The writes, in the order in which each key received them. Every write has `namespace`,
    /// `type`, `key`, `version` and `change`, and the fields of `atoll load` for its type.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>))]
    pub writes: Vec<Map<String, Value>>,
    /// Number of writes that cannot be listed, because the log was truncated at its size limit.
    pub truncated: u64,
    /// Nodes of the region that did not respond. They may have further writes.
    pub unreachable: BTreeSet<String>,
    /// Opaque cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

impl NodeClient {
    /// Returns a page of unshipped writes. `region` must be the node's own region.
    pub async fn unshipped(&self, region: &str, after: Option<&str>) -> Result<UnshippedPage, ClientError> {
        let path = unshipped_path(region)?.query_optional("after", after);
        self.send_json(
            Request::get(path),
            &format!("export the unshipped writes of region {region}"),
        )
        .await
    }

    /// Returns a chunk or manifest that an unshipped write refers to.
    pub async fn unshipped_chunk(&self, region: &str, chunk: &str) -> Result<Bytes, ClientError> {
        let path = unshipped_path(region)?.segment(chunk)?;
        let operation = || format!("export object data from region {region}");
        Ok(self.send(Request::get(path), &operation).await?.body)
    }
}

fn unshipped_path(region: &str) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/cluster/regions")
        .segment(region)?
        .segment("unshipped")?)
}
