//! Serves connections within the region: heartbeats, bootstrap and, after that, Raft group
//! requests.
//!
//! A node sends heartbeats on its outbound connections and acknowledges them on its inbound
//! connections (decision 0018).

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_cluster::rpc::streams::{check_partitions_exist, next, unexpected};
use atoll_cluster::rpc::{ConnectionError, HandlerError, PeerService, RowServer, query, reject_proxied};
use atoll_cluster::state::NodeTable;
use atoll_core::format::group::GroupResponse;
use atoll_core::format::{Introduction, Message, RelayOutcome};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::consensus::HEARTBEAT_INTERVAL_MS;
use atoll_core::model::ids::{NodeId, PartitionCount, PartitionId};
use atoll_runtime::env::{Clock, Connection, FrameReceiver, FrameSender, Stream, error_chain};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::multiraft::bootstrap::{BootstrapHandle, BootstrapQueries};
use crate::multiraft::consensus::Consensus;
use crate::multiraft::heartbeat_stream::{HeartbeatDecoder, HeartbeatEncoder};
use crate::multiraft::heartbeats::Heartbeats;
use crate::multiraft::service::GroupService;

/// Peer service for the other nodes in the local region.
pub struct RegionPeers {
    clock: Arc<dyn Clock>,
    nodes: Arc<NodeTable>,
    partitions: PartitionCount,
    bootstrap: BootstrapHandle,
    opened_at: Instant,
    /// Set once the region is bootstrapped and the local groups exist.
    groups: OnceLock<Arc<GroupEndpoints>>,
}

/// The components that serve the other nodes after the bootstrap.
pub(super) struct GroupEndpoints {
    pub(super) consensus: Arc<Consensus>,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) service: GroupService,
    pub(super) rows: RowServer,
}

/// Unregisters an inbound connection when its session ends.
struct InboundGuard<'a> {
    nodes: &'a NodeTable,
    node: NodeId,
    number: u64,
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        self.nodes.clear_inbound(&self.node, self.number);
    }
}

impl RegionPeers {
    /// Creates the service and its queue of bootstrap queries. The region need not be bootstrapped
    /// yet. `nodes` must list the peers that the service handles.
    pub fn open(
        clock: Arc<dyn Clock>,
        nodes: Arc<NodeTable>,
        partitions: PartitionCount,
    ) -> (Arc<Self>, BootstrapQueries) {
        let (bootstrap, queries) = BootstrapHandle::open();
        let peers = Self {
            clock,
            nodes,
            partitions,
            bootstrap,
            opened_at: Instant::now(),
            groups: OnceLock::new(),
        };
        (Arc::new(peers), queries)
    }

    /// Starts routing requests to the groups after the bootstrap. Later calls have no effect.
    pub(super) fn set_groups(&self, groups: Arc<GroupEndpoints>) {
        let _ = self.groups.set(groups);
    }

    fn groups(&self) -> Option<&GroupEndpoints> {
        self.groups.get().map(Arc::as_ref)
    }

    async fn send_heartbeats(
        &self,
        node: NodeId,
        sender: &mut dyn FrameSender,
    ) -> Result<Infallible, ConnectionError> {
        let period = Duration::from_millis(HEARTBEAT_INTERVAL_MS);
        // All connections tick together, so that an idle process wakes once per interval.
        let mut ticks = interval_at(self.opened_at, period);
        // Catching up on missed ticks would only send duplicate heartbeats.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut encoder = HeartbeatEncoder::new(node, &self.nodes, self.clock.as_ref());
        loop {
            ticks.tick().await;
            let heartbeats = self.groups().map(|groups| groups.heartbeats.as_ref());
            let interrupted = heartbeats.map(|heartbeats| heartbeats.pause_interrupted(node));
            let message = encoder.next_message(heartbeats);
            sender.send(message.encode()).await?;
            if let Message::RepeatedHeartbeat(repeated) = message
                && repeated.pause_ms > 0
                && let Some(interrupted) = interrupted
            {
                let gap = period + Duration::from_millis(repeated.pause_ms);
                let _ = timeout(gap, interrupted).await;
            }
        }
    }

    async fn receive_acknowledgements(
        &self,
        node: NodeId,
        receiver: &mut dyn FrameReceiver,
    ) -> Result<Infallible, ConnectionError> {
        loop {
            match next(receiver, "an acknowledgement").await? {
                Message::AcknowledgeHeartbeat(acknowledgement) => {
                    let partitions = acknowledgement
                        .except
                        .iter()
                        .flat_map(|group| [group.first, group.last]);
                    check_partitions_exist("an acknowledgement", partitions, self.partitions)?;
                    self.nodes.acknowledge(&node, &acknowledgement)?;
                }
                other => return Err(unexpected(&other, "an acknowledgement")),
            }
        }
    }
}

impl PeerService for RegionPeers {
    fn run_outbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            self.nodes.set_outbound(remote, Arc::clone(connection));
            let Stream {
                mut sender,
                mut receiver,
            } = control;
            tokio::select! {
                biased;
                received = self.receive_acknowledgements(remote.node, receiver.as_mut()) => received,
                sent = self.send_heartbeats(remote.node, sender.as_mut()) => sent,
            }
        })
    }

    fn on_outbound_error(&self, node: &PeerNode, error: &ConnectionError) {
        self.nodes.clear_outbound(&node.node, &error_chain(error));
    }

    fn run_inbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            // Captures the stream as a whole, so that its halves drop in the usual order.
            let mut control = control;
            let _accepted = InboundGuard {
                nodes: &self.nodes,
                node: remote.node,
                number: self.nodes.set_inbound(remote, Arc::clone(connection)),
            };
            let mut decoder = HeartbeatDecoder::new(remote.node, &self.nodes, self.partitions);
            loop {
                let message = next(control.receiver.as_mut(), "a heartbeat").await?;
                let heartbeats = self.groups().map(|groups| groups.heartbeats.as_ref());
                let acknowledgement = decoder.receive(message, self.clock.tick(), heartbeats)?;
                if let Some(acknowledgement) = acknowledgement {
                    let frame = Message::AcknowledgeHeartbeat(acknowledgement).encode();
                    control.sender.send(frame).await?;
                }
            }
        })
    }

    fn serve<'a>(
        &'a self,
        remote: &'a Introduction,
        first: Message,
        mut stream: Stream,
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async move {
            match first {
                Message::StreamRequest(request) => match self.groups() {
                    Some(groups) => {
                        query::respond(groups.service.execute_forwarded(remote.node, &request), stream).await;
                    }
                    // The caller may have stopped waiting.
                    None => drop(stream.sender.send(Message::Starting.encode()).await),
                },
                Message::Proxy(sealed) => match self.groups() {
                    Some(groups) => groups.service.serve_http(remote.node, &sealed, stream).await,
                    None => reject_proxied(stream, RelayOutcome::NotServing).await,
                },
                request @ (Message::GetRows { .. } | Message::GetDigest { .. }) => {
                    if let Some(groups) = self.groups() {
                        groups.rows.serve(remote.region, request, &mut stream).await;
                    }
                }
                // A node that is shutting down or was rejected closes the stream without a response.
                Message::GetBootstrap => {
                    if let Some(mut response) = self.bootstrap.handle_query(remote.member()).await {
                        let members = self.groups().map(|groups| groups.consensus.members());
                        response.members = members.unwrap_or_default();
                        // A canceled request is no reason to close the connection.
                        let _ = stream.sender.send(Message::Bootstrap(response).encode()).await;
                    }
                }
                other => return Err(unexpected(&other, "a request")),
            }
            Ok(())
        })
    }

    fn handle_call(
        &self,
        from: NodeId,
        partition: PartitionId,
        body: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        Box::pin(async move {
            match self.groups() {
                Some(groups) => Box::pin(groups.service.handle_request(from, partition, body)).await,
                None => Ok(GroupResponse::Starting.encode()),
            }
        })
    }
}
