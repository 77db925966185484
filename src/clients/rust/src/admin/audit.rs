//! The audit log.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The heads of all nodes' audit logs.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AuditHeads {
    /// The head of each node's audit log, up to one minute stale. Each head is JSON with the
    /// `node`, the `sequence` number of its last line, and that line's hash in `previous`.
    pub heads: Vec<String>,
}

/// A page of one node's audit log.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AuditEntries {
    /// Whether this node has an audit log.
    pub enabled: bool,
    /// Entries, newest first, without the fields `previous` and `proof`.
    pub entries: Vec<Value>,
    /// Opaque cursor to pass as `before` for older entries. Null on the last page.
    pub next: Option<String>,
}

impl NodeClient {
    /// Returns the last published audit log line of each node.
    pub async fn audit_heads(&self) -> Result<Vec<String>, ClientError> {
        let request = Request::get(RequestPath::new("/v1/cluster/audit"));
        let response: AuditHeads = self.send_json(request, "get the audit log heads").await?;
        Ok(response.heads)
    }
}
