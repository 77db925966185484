//! Serves cross-region connections. A node ships commits over its outbound connections
//! ([`shipper`]), and receives heartbeats, lanes of batches and queries over its inbound
//! connections.

use std::convert::Infallible;
use std::sync::Arc;

use atoll_cluster::rpc::{ConnectionError, PeerService};
use atoll_cluster::state::PeerRegions;
use atoll_core::format::{Introduction, Message};
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::{Connection, Stream, error_chain};
use futures_util::future::BoxFuture;

use crate::geo::heartbeats::{HeartbeatReceiver, Peer};
use crate::geo::inbound::CommitReceiver;
use crate::geo::queries::QueryServer;
use crate::geo::shipper::{self, ShipperMessage, Shippers};

/// Peer service for nodes in other regions.
pub struct LinkService {
    pub region: RegionId,
    pub peers: Arc<PeerRegions>,
    pub shippers: Arc<Shippers>,
    /// Fingerprint of the local auth key.
    pub auth_key: Option<[u8; 32]>,
    /// Number of lanes to open on each outbound connection.
    pub lanes: u8,
    pub(crate) heartbeats: HeartbeatReceiver,
    pub commits: CommitReceiver,
    pub queries: QueryServer,
}

/// Unregisters an inbound connection when its session ends.
struct InboundGuard<'a> {
    links: &'a LinkService,
    peer: &'a Peer,
    number: u64,
}

impl Drop for InboundGuard<'_> {
    fn drop(&mut self) {
        if self.peer.link.remove_inbound(self.number) {
            self.links.heartbeats.leaders_changed(&self.peer.region);
        }
    }
}

impl LinkService {
    /// Fails if a membership change has removed the peer since the handshake.
    fn peer(&self, remote: &Introduction) -> Result<Peer, ConnectionError> {
        let region = self.peers.region(&remote.region);
        let known = region.and_then(|region| Some((region, region.link(&remote.node)?)));
        let (region, link) = known.ok_or(ConnectionError::RegionsChanged)?;
        Ok(Peer {
            region: Arc::clone(region),
            link: Arc::clone(link),
        })
    }

    /// Returns the peer of a new connection and records whether its auth key differs from the local
    /// key.
    fn on_connected(&self, remote: &Introduction) -> Result<Peer, ConnectionError> {
        let peer = self.peer(remote)?;
        peer.link.set_auth_key_mismatch(remote.auth_key != self.auth_key);
        Ok(peer)
    }
}

impl PeerService for LinkService {
    fn is_paused(&self, node: &PeerNode) -> bool {
        let region = self.peers.region(&node.region);
        region.is_some_and(|region| region.is_paused())
    }

    fn run_outbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            let link = self.on_connected(remote)?.link;
            let lanes = shipper::open_lanes(connection.as_ref(), self.lanes).await?;
            link.set_outbound(Some(Arc::clone(connection)));
            // Pausing closes only registered connections, so recheck in case this connection raced with
            // a pause.
            if link.is_paused() {
                return Err(ConnectionError::Paused(self.region));
            }
            let handle = self
                .shippers
                .get(&link.peer())
                .ok_or(ConnectionError::RegionsChanged)?;
            shipper::run_streams(&handle, control, lanes).await
        })
    }

    fn on_outbound_error(&self, node: &PeerNode, reason: &ConnectionError) {
        if let Some(link) = self.peers.link(node) {
            link.set_outbound(None);
            if !reason.is_local_close() {
                if reason.is_paused_by_peer() {
                    link.record_peer_pause(error_chain(reason));
                } else {
                    link.record_error(error_chain(reason));
                }
            }
        }
        if let Some(shipper) = self.shippers.get(node) {
            shipper.send(ShipperMessage::Disconnected);
        }
    }

    fn run_inbound<'a>(
        &'a self,
        remote: &'a Introduction,
        connection: &'a Arc<dyn Connection>,
        mut control: Stream,
    ) -> BoxFuture<'a, Result<Infallible, ConnectionError>> {
        Box::pin(async move {
            let peer = self.on_connected(remote)?;
            let number = peer.link.add_inbound(Arc::clone(connection));
            let _accepted = InboundGuard {
                links: self,
                peer: &peer,
                number: number.ok_or(ConnectionError::Paused(self.region))?,
            };
            self.heartbeats.receive(&peer, &mut control).await
        })
    }

    fn on_inbound_error(&self, node: &PeerNode, reason: &str) {
        if let Some(link) = self.peers.link(node) {
            link.record_error(reason.to_owned());
        } else if let Some(region) = self.peers.region(&node.region) {
            region.record_error(reason);
        }
    }

    fn serve<'a>(
        &'a self,
        remote: &'a Introduction,
        first: Message,
        stream: Stream,
    ) -> BoxFuture<'a, Result<(), ConnectionError>> {
        Box::pin(async move {
            let link = self.peer(remote)?.link;
            match first {
                Message::OpenLane { lane } => self.commits.serve_lane(link, lane, stream).await,
                query => self.queries.serve(link.peer(), query, stream).await,
            }
        })
    }
}
