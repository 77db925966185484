//! Connections between nodes whose regions are not neighbors (decision 0083).
//!
//! A tunnel is a chain of ordinary connections, one per hop. The first stream of each connection
//! carries the path. Each hub then splices the remaining streams one to one and stores nothing, so
//! flow control, cancellation and close reasons work from end to end.

mod heartbeats;
mod splice;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use atoll_core::format::Message;
use atoll_core::model::cluster::{PeerNode, ROUTE_HUBS_MAX, Route};
use atoll_runtime::env::{
    Clock, CloseCode, Connection, LinkError, Network, PeerIdentity, Stream, Traffic, error_chain,
};
use tokio::time::timeout;

use crate::rpc::callbacks::Callbacks;
use crate::rpc::error::{ConnectionError, HANDSHAKE_TIMEOUT};
use crate::rpc::streams::{next, open, unexpected};
use crate::state::PeerRegions;
use crate::state::link::Link;

/// Opens, relays and accepts the tunnels of one node.
pub(super) struct Tunnels {
    pub(super) local: PeerNode,
    pub(super) peers: Arc<PeerRegions>,
    pub(super) network: Arc<dyn Network>,
    pub(super) callbacks: Arc<Callbacks>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Tunnels {
    /// Returns whether connections to and from `node` pass through hubs.
    pub(super) fn is_needed(&self, node: PeerNode) -> bool {
        !self
            .peers
            .hub_layout()
            .are_neighbors(self.local.region, node.region)
    }

    pub(super) fn route(&self, target: PeerNode) -> Option<Route> {
        self.peers.routes().to_node(&target).cloned()
    }

    /// Waits until `condition` holds, checking it whenever the routes change.
    pub(super) async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.peers.subscribe_to_routes();
        while !condition() {
            changes.changed().await;
        }
    }

    /// Connects to `target` through the hubs in `route`.
    pub(super) async fn dial(
        &self,
        target: PeerNode,
        route: Option<&Route>,
    ) -> Result<Arc<dyn Connection>, ConnectionError> {
        let route = route.ok_or(ConnectionError::NoRoute(target.node))?;
        let path = [&[self.local], route.as_slice(), &[target]].concat();
        Ok(Arc::new(self.extend(&path, 1).await?))
    }

    /// Returns the link to a neighbor, unless the link is paused or has been removed.
    fn hop(&self, node: PeerNode) -> Result<&Arc<Link>, ConnectionError> {
        let link = self.peers.link(&node);
        link.filter(|link| !link.is_paused() && !self.is_needed(node))
            .ok_or_else(|| self.rejection(&format!("it has no active direct link to {node}")))
    }

    fn rejection(&self, reason: &str) -> ConnectionError {
        ConnectionError::Tunnel(format!("{} rejected the tunnel: {reason}", self.local.node))
    }

    /// Connects to `path[index]` and waits until the rest of the tunnel is established.
    async fn extend(&self, path: &[PeerNode], index: usize) -> Result<Tunnel, ConnectionError> {
        let target = self.hop(path[index])?.target();
        let hop = Box::pin(self.callbacks.dial(target)).await?;
        let mut stream = open(hop.as_ref(), &Message::OpenTunnel(path.to_vec())).await?;
        let hops = u32::try_from(path.len() - index).expect("paths are short");
        let response = timeout(
            HANDSHAKE_TIMEOUT * hops,
            next(stream.receiver.as_mut(), "a tunnel"),
        )
        .await;
        match response.map_err(|_| ConnectionError::TimedOut("response from each hub"))? {
            Ok(Message::TunnelOpened {
                round_trip_micros,
                certificate_expires,
            }) => {
                let mut tunnel = Tunnel::new(hop, path[path.len() - 1]);
                tunnel.further_round_trip = Duration::from_micros(round_trip_micros.into());
                if let Some(seconds) = certificate_expires {
                    tunnel.peer.certificate_expires = UNIX_EPOCH + Duration::from_secs(seconds.into());
                }
                Ok(tunnel)
            }
            Ok(other) => Err(unexpected(&other, "a tunnel")),
            Err(error) => Err(error.with_close_reason(hop.as_ref()).await),
        }
    }

    /// Validates a path received from `sender`, and returns this node's index in the path.
    fn position(&self, sender: PeerNode, path: &[PeerNode]) -> Result<usize, ConnectionError> {
        self.hop(sender)?;
        let is_repeated = |index: usize| path[..index].iter().any(|node| node.region == path[index].region);
        let is_valid = (3..=ROUTE_HUBS_MAX + 2).contains(&path.len()) && !(0..path.len()).any(is_repeated);
        let previous = path.windows(2).position(|hop| hop == [sender, self.local]);
        let Some(previous) = previous.filter(|_| is_valid) else {
            return Err(self.rejection("the path is malformed"));
        };
        let layout = self.peers.hub_layout();
        let last = path.len() - 1;
        // Only hubs vouch for other nodes, and never for a node that can present its certificate.
        let has_only_hubs = path[1..last].iter().all(|hub| layout.is_hub(hub.region));
        if !has_only_hubs || layout.are_neighbors(path[0].region, path[last].region) {
            return Err(self.rejection("set the same `hubs` in every regions.toml"));
        }
        Ok(previous + 1)
    }

    /// Handles a connection that started with `open-tunnel`. Returns the tunnel if it ends at this
    /// node. Otherwise, returns `None` once the connection has closed.
    pub(super) async fn accept(
        &self,
        hop: Arc<dyn Connection>,
        stream: Stream,
        path: &[PeerNode],
    ) -> Option<Arc<dyn Connection>> {
        self.serve(&hop, stream, path).await.unwrap_or_else(|error| {
            // The node that opened the tunnel logs the reason.
            hop.close(CloseCode::Done, &error_chain(&error));
            None
        })
    }

    async fn serve(
        &self,
        hop: &Arc<dyn Connection>,
        mut stream: Stream,
        path: &[PeerNode],
    ) -> Result<Option<Arc<dyn Connection>>, ConnectionError> {
        let index = self.position(PeerNode::from(hop.peer()), path)?;
        if index == path.len() - 1 {
            let opened = Message::TunnelOpened {
                round_trip_micros: 0,
                certificate_expires: None,
            };
            stream.sender.send(opened.encode()).await?;
            return Ok(Some(Arc::new(Tunnel::new(Arc::clone(hop), path[0]))));
        }
        let previous = self.hop(path[index - 1])?;
        let onward = self.extend(path, index + 1).await?;
        stream.sender.send(onward.opened().encode()).await?;
        let origin = (index == 1).then_some(previous.as_ref());
        let is_cut = || previous.is_paused() || self.hop(path[index + 1]).is_err();
        let cut = self.wait_until(is_cut);
        splice::run(self, hop.as_ref(), &onward, origin, cut).await;
        Ok(None)
    }
}

/// The nearest connection of a tunnel, with the identity of the node at the far end.
struct Tunnel {
    hop: Arc<dyn Connection>,
    peer: PeerIdentity,
    /// Round-trip time of the other hops when the tunnel was opened. Zero for inbound tunnels.
    further_round_trip: Duration,
}

impl Tunnel {
    fn new(hop: Arc<dyn Connection>, PeerNode { region, node }: PeerNode) -> Self {
        let peer = PeerIdentity {
            region,
            node,
            ..hop.peer().clone()
        };
        Self {
            hop,
            peer,
            further_round_trip: Duration::ZERO,
        }
    }

    /// Returns the message that describes the tunnel to the previous hop.
    fn opened(&self) -> Message {
        let expires = self.peer.certificate_expires.duration_since(UNIX_EPOCH);
        Message::TunnelOpened {
            round_trip_micros: u32::try_from(self.round_trip().as_micros()).unwrap_or(u32::MAX),
            certificate_expires: Some(
                u32::try_from(expires.unwrap_or_default().as_secs()).unwrap_or(u32::MAX),
            ),
        }
    }
}

#[async_trait]
impl Connection for Tunnel {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        self.hop.open_stream().await
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        self.hop.accept_stream().await
    }

    fn round_trip(&self) -> Duration {
        self.hop.round_trip() + self.further_round_trip
    }

    fn traffic(&self) -> Traffic {
        self.hop.traffic()
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.hop.close(code, reason);
    }

    async fn closed(&self) -> LinkError {
        self.hop.closed().await
    }
}
