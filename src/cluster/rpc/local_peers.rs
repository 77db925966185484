//! Requests to the other nodes in the local region.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_runtime::env::Connection;
use bytes::Bytes;

use crate::rpc::connection::PeerConnection;
use crate::rpc::error::CallError;
use crate::rpc::query;

/// Client handles for the other nodes in the local region. Cheap to clone.
#[derive(Clone)]
pub struct PeerConnections(pub(super) Arc<BTreeMap<NodeId, Arc<PeerConnection>>>);

impl PeerConnections {
    pub(super) fn get(&self, node: NodeId) -> Result<&PeerConnection, CallError> {
        let peer = self.0.get(&node).map(Arc::as_ref);
        peer.ok_or_else(|| {
            let reason = format!(
                "node {node} is not a peer in the local region according to this node's regions.toml"
            );
            CallError::not_sent(reason)
        })
    }

    /// Sends a short request to `node` with [`PeerConnection::call`].
    pub async fn call(
        &self,
        node: NodeId,
        partition: PartitionId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.get(node)?.call(partition, body, timeout).await
    }

    /// Sends a query to `node` on a dedicated stream with [`query::send_request`].
    pub async fn query(&self, node: NodeId, request: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let connection = self.connection(node)?;
        query::send_request(connection.as_ref(), request, timeout).await
    }

    /// Returns the connection to `node`, for opening other streams.
    pub fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.get(node)?.connection()
    }
}
