//! Sends requests to a given node of the local region.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{CallError, PeerConnections};
use atoll_cluster::state::NodeTable;
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::consensus::{GroupId, MemberId, REGION_GROUP};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_runtime::env::Connection;
use bytes::Bytes;

/// Timeout for checking that a node is running. The node responds without disk I/O.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for the other nodes in the region.
pub struct NodeClient {
    pub(super) connections: PeerConnections,
    pub(super) nodes: Arc<NodeTable>,
}

impl NodeClient {
    /// Returns the connection to another node in the region, for opening streams.
    pub fn connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, CallError> {
        self.connections.connection(node)
    }

    /// Sends a request that concerns the node or the region as a whole.
    pub(super) async fn call_node(
        &self,
        node: NodeId,
        request: &GroupRequest,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        self.call_group(node, REGION_GROUP.first, request, timeout).await
    }

    /// Sends a request that concerns `partition` or its group.
    pub(super) async fn call_group(
        &self,
        node: NodeId,
        partition: PartitionId,
        request: &GroupRequest,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        self.call_encoded(node, partition, request.encode(), timeout)
            .await
    }

    /// Sends an encoded [`GroupRequest`].
    pub(super) async fn call_encoded(
        &self,
        node: NodeId,
        partition: PartitionId,
        body: Bytes,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        let response = self.connections.call(node, partition, body, timeout).await?;
        match GroupResponse::decode(&response) {
            Ok(GroupResponse::Starting) => Err(CallError::starting(node)),
            decoded => decoded.map_err(|error| CallError::after_send(error.to_string())),
        }
    }

    /// Returns the member ID of a running node, even if it is still starting. Returns `None` if the
    /// node does not respond. The node table alone would also return a node that has since died.
    pub(super) async fn probe(&self, node: NodeId) -> Option<MemberId> {
        let body = GroupRequest::Health.encode();
        let call = self
            .connections
            .call(node, REGION_GROUP.first, body, PROBE_TIMEOUT);
        call.await.ok()?;
        let incarnation = self.nodes.incarnation(&node)?;
        Some(MemberId { node, incarnation })
    }

    /// Like [`Self::call_group`], but first applies [`Self::check_member`].
    pub(super) async fn call_member(
        &self,
        member: MemberId,
        group: GroupId,
        request: &GroupRequest,
        timeout: Duration,
    ) -> Result<GroupResponse, CallError> {
        self.check_member(member)?;
        self.call_group(member.node, group.first, request, timeout).await
    }

    /// Checks that the connected node is `member`. A node whose disk was wiped is a different
    /// member and must not respond in its place.
    pub(super) fn check_member(&self, member: MemberId) -> Result<(), CallError> {
        if self.nodes.incarnation(&member.node) == Some(member.incarnation) {
            return Ok(());
        }
        let reason = format!("{member} is not connected, or its disk has been replaced");
        Err(CallError::not_sent(reason))
    }

    /// Sends an encoded [`PeerRequest`](atoll_core::format::PeerRequest) to a node, even if the
    /// failure detector suspects it.
    pub(super) async fn query_node(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        self.connections.query(node, request, timeout).await
    }
}
