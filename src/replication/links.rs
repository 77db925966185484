//! Serves cross-region connections. A node ships commits over its outbound connections
//! ([`shipper`]), and receives heartbeats, lanes of batches and queries over its inbound
//! connections.

use std::convert::Infallible;
use std::sync::Arc;

use async_trait::async_trait;

use crate::context::NodeContext;
use crate::partition::PartitionHandle;
use crate::peers::error::ConnectionError;
use crate::peers::streams::{next, unexpected};
use crate::peers::{PeerService, query, serve_rows};
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::{Connection, Stream};
use crate::replication::heartbeats::ReportedState;
use crate::replication::leading;
use crate::replication::serve_fetch::{self, FetchSpan};
use crate::replication::shipper::{self, ShipperHandle, ShipperMessage};
use crate::topology::link::Link;
use crate::topology::peer_node::PeerNode;
use crate::topology::peer_region::PeerRegion;
use crate::wire::messages::{Introduction, Message};

/// Peer service for nodes in other regions.
#[derive(Clone)]
pub(crate) struct Links {
    pub(crate) context: Arc<NodeContext>,
    /// Partition handles, indexed by partition ID.
    pub(crate) partitions: Arc<[PartitionHandle]>,
    /// One shipper per remote node. Each shipper also receives the replication progress reported in
    /// its node's heartbeats.
    pub(crate) shippers: Arc<[ShipperHandle]>,
}

/// A node in another region.
pub(crate) struct Peer {
    pub(super) region: Arc<PeerRegion>,
    pub(crate) link: Arc<Link>,
}

/// Unregisters an inbound connection when its session ends.
struct InboundGuard<'a> {
    links: &'a Links,
    peer: &'a Peer,
    number: u64,
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        if self.peer.link.remove_inbound(self.number) {
            self.links.leaders_changed(&self.peer.region);
        }
    }
}

impl Links {
    fn peer(&self, remote: &Introduction) -> Peer {
        let region = self.context.peers.region(&remote.region);
        let known = region.and_then(|region| Some((region, region.link(&remote.node)?)));
        let (region, link) = known.expect("the handshake has checked that region and node are known");
        Peer {
            region: Arc::clone(region),
            link: Arc::clone(link),
        }
    }

    /// Returns the peer of a new connection and records whether its auth key differs from the local
    /// key.
    fn on_connected(&self, remote: &Introduction) -> Peer {
        let (peer, local) = (
            self.peer(remote),
            self.context.access.rules.auth_key_fingerprint(),
        );
        peer.link.set_auth_key_mismatch(remote.auth_key != local);
        peer
    }

    pub(super) fn shipper(&self, node: &PeerNode) -> Option<&ShipperHandle> {
        self.shippers.iter().find(|shipper| shipper.peer() == *node)
    }
}

#[async_trait]
impl PeerService for Links {
    fn is_paused(&self, node: &PeerNode) -> bool {
        let region = self.context.peers.region(&node.region);
        region.is_some_and(|region| region.is_paused())
    }

    async fn run_outbound(
        &self,
        remote: &Introduction,
        connection: &Arc<dyn Connection>,
        control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let link = self.on_connected(remote).link;
        let lanes = shipper::open_lanes(connection.as_ref(), self.context.replication.lanes).await?;
        link.set_outbound(Some(Arc::clone(connection)));
        // Pausing closes only registered connections, so recheck in case this connection raced with
        // a pause.
        if link.is_paused() {
            return Err(ConnectionError::Paused(self.context.identity.region));
        }
        let handle = self.shipper(&link.peer());
        let handle = handle.expect("every configured node has a shipper");
        shipper::run_streams(handle, control, lanes).await
    }

    fn on_outbound_error(&self, node: &PeerNode, reason: &ConnectionError) {
        if let Some(link) = self.context.peers.link(node) {
            link.set_outbound(None);
            if !reason.is_local_close() {
                link.record_error(error_chain(reason), reason.is_paused_by_peer());
            }
        }
        if let Some(shipper) = self.shipper(node) {
            shipper.send(ShipperMessage::Disconnected);
        }
    }

    async fn run_inbound(
        &self,
        remote: &Introduction,
        connection: &Arc<dyn Connection>,
        mut control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let (peer, context) = (self.on_connected(remote), &self.context);
        let number = peer.link.add_inbound(Arc::clone(connection));
        let _accepted = InboundGuard {
            links: self,
            peer: &peer,
            number: number.ok_or(ConnectionError::Paused(context.identity.region))?,
        };
        // A ping from an earlier connection may date from a previous boot.
        peer.link.set_last_ping(None);
        let applied = Message::Acknowledge(context.partitions.vectors());
        control.sender.send(applied.encode()).await?;
        let mut reported = ReportedState::new(context.clock.tick());
        loop {
            match next(control.receiver.as_mut(), "a heartbeat").await? {
                Message::Heartbeat(heartbeat) => self.on_heartbeat(&peer, heartbeat, &mut reported)?,
                Message::Digests { sums } => self.compare_digests(&peer, &sums, &reported)?,
                other => return Err(unexpected(&other, "a heartbeat")),
            }
        }
    }

    fn on_inbound_error(&self, node: &PeerNode, reason: &str) {
        if let Some(link) = self.context.peers.link(node) {
            link.record_error(reason.to_owned(), false);
        } else if let Some(region) = self.context.peers.region(&node.region) {
            region.record_error(reason);
        }
    }

    async fn serve(
        &self,
        remote: &Introduction,
        first: Message,
        mut stream: Stream,
    ) -> Result<(), ConnectionError> {
        let context = &self.context;
        // A failed or abandoned query ends only its stream. The connection's lanes are unaffected.
        match first {
            Message::OpenLane { .. } => return self.serve_lane(self.peer(remote).link, stream).await,
            Message::Fetch {
                partition,
                replica,
                first_seq,
                last_seq,
            } => {
                let span = FetchSpan {
                    partition,
                    replica,
                    first_seq,
                    last_seq,
                };
                if let Err(error) = serve_fetch::serve(context, &mut stream, &span).await {
                    let (local, error) = (context.identity.region, error_chain(&error));
                    tracing::warn!(%local, peer = %remote.region, %error, "failed to serve a request for missing commits");
                }
            }
            Message::GetVectors { partitions } => {
                let applied = Message::Vectors(leading::applied(context, &partitions));
                let _ = stream.sender.send(applied.encode()).await;
            }
            Message::StreamRequest(request) => {
                let from = self.peer(remote).link.peer();
                query::respond(context.peer_handler.execute(from, &request), stream).await;
            }
            request @ (Message::GetRows { .. } | Message::GetDigest { .. }) => {
                serve_rows::serve(context, remote.region, request, &mut stream).await;
            }
            other => return Err(unexpected(&other, "a lane or a query")),
        }
        Ok(())
    }
}
