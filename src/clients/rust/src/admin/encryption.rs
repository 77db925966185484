//! A node's encryption at rest.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::AdminResult;
use crate::node::{NodeClient, RequestPath};

/// The state of a node's encryption at rest.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeEncryption {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// Name and version of the root key that wraps the node's data key, or null if the node does
    /// not encrypt its data.
    pub root_key: Option<String>,
    /// The reason why the last check of the root key failed, or null if it succeeded. The node
    /// keeps running, but might not be able to restart.
    pub error: Option<String>,
    /// Size of the object data from before encryption was enabled that is not encrypted yet.
    pub unencrypted_bytes: u64,
}

impl NodeClient {
    /// Returns the state of the node's encryption at rest.
    pub async fn encryption(&self) -> AdminResult<NodeEncryption> {
        let path = RequestPath::new("/v1/cluster/encryption");
        self.request_json(Method::GET, path, "get the encryption state")
            .await
    }

    /// Wraps the node's data key with its current root key.
    pub async fn rewrap(&self, force: bool) -> AdminResult<NodeEncryption> {
        let path = RequestPath::new("/v1/cluster/encryption/rewrap").query_flag("force", force);
        self.request_json(Method::POST, path, "rewrap the data key").await
    }
}
