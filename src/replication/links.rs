//! Serves cross-region connections. A node ships commits over its outbound connections
//! ([`shipper`]), and receives heartbeats, lanes of batches and queries over its inbound
//! connections.

use std::convert::Infallible;
use std::sync::Arc;

use async_trait::async_trait;

use crate::context::NodeContext;
use crate::context::link::Link;
use crate::context::peer_node::PeerNode;
use crate::context::peer_region::PeerRegion;
use crate::partition::PartitionHandle;
use crate::peers::error::ConnectionError;
use crate::peers::serve_rows;
use crate::peers::streams::{next, unexpected};
use crate::peers::{PeerService, question};
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::{Connection, Stream};
use crate::replication::heartbeats::Told;
use crate::replication::leading;
use crate::replication::serve_fetch::{self, FetchSpan};
use crate::replication::shipper::{self, ShipperHandle, ShipperMessage};
use crate::wire::messages::{Introduction, Message};

/// Peer service for nodes in other regions.
#[derive(Clone)]
pub(crate) struct Links {
    pub(crate) context: Arc<NodeContext>,
    /// Partition handles, indexed by partition ID.
    pub(crate) partitions: Arc<[PartitionHandle]>,
    /// One shipper per remote node. Shippers also take watermarks from that node's heartbeats.
    pub(crate) shippers: Arc<[ShipperHandle]>,
}

/// A node in another region.
pub(crate) struct Peer {
    pub(super) region: Arc<PeerRegion>,
    pub(crate) link: Arc<Link>,
}

/// Unregisters an inbound connection when its session ends.
struct Accepted<'a> {
    links: &'a Links,
    peer: &'a Peer,
    number: u64,
}

impl Drop for Accepted<'_> {
    fn drop(&mut self) {
        if self.peer.link.remove_inbound(self.number) {
            self.links.leaders_changed(&self.peer.region);
        }
    }
}

impl Links {
    fn peer(&self, theirs: &Introduction) -> Peer {
        let region = self.context.peer(&theirs.region);
        let known = region.and_then(|region| Some((region, region.link(&theirs.node)?)));
        let (region, link) = known.expect("the handshake has checked that region and node are known");
        Peer {
            region: Arc::clone(region),
            link: Arc::clone(link),
        }
    }

    /// Returns the peer of a new connection and records whether its auth key differs from the local
    /// key.
    fn met(&self, theirs: &Introduction) -> Peer {
        let (peer, own) = (self.peer(theirs), self.context.access.rules.auth_key_mark());
        peer.link.set_has_other_auth_key(theirs.auth_key != own);
        peer
    }

    pub(super) fn shipper(&self, node: &PeerNode) -> Option<&ShipperHandle> {
        self.shippers.iter().find(|shipper| shipper.peer() == *node)
    }
}

#[async_trait]
impl PeerService for Links {
    fn is_paused(&self, node: &PeerNode) -> bool {
        let region = self.context.peer(&node.region);
        region.is_some_and(|region| region.is_paused())
    }

    async fn dialled(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let link = self.met(theirs).link;
        let lanes = shipper::open_lanes(connection.as_ref(), self.context.replication.lanes).await?;
        link.set_outbound(Some(Arc::clone(connection)));
        // Pausing closes only registered connections, so recheck in case this connection raced with
        // a pause.
        if link.is_paused() {
            return Err(ConnectionError::Paused(self.context.identity.region));
        }
        let handle = self.shipper(&link.peer());
        let handle = handle.expect("every configured node has a shipper");
        shipper::carry(handle, control, lanes).await
    }

    fn not_dialled(&self, node: &PeerNode, why: &ConnectionError) {
        if let Some(link) = self.context.link(node) {
            link.set_outbound(None);
            if !why.is_own_doing() {
                link.note_error(error_chain(why), why.is_paused_by_peer());
            }
        }
        if let Some(shipper) = self.shipper(node) {
            shipper.tell(ShipperMessage::Disconnected);
        }
    }

    async fn accepted(
        &self,
        theirs: &Introduction,
        connection: &Arc<dyn Connection>,
        mut control: Stream,
    ) -> Result<Infallible, ConnectionError> {
        let (peer, context) = (self.met(theirs), &self.context);
        let number = peer.link.add_inbound(Arc::clone(connection));
        let _accepted = Accepted {
            links: self,
            peer: &peer,
            number: number.ok_or(ConnectionError::Paused(context.identity.region))?,
        };
        // A ping from an earlier connection may date from a previous boot.
        peer.link.set_heard_ping(None);
        let applied = Message::Acknowledge(context.partitions.vectors());
        control.sender.send(applied.encode()).await?;
        let mut told = Told::begin(context.clock.tick());
        loop {
            match next(control.receiver.as_mut(), "a heartbeat").await? {
                Message::Heartbeat(heartbeat) => self.heard(&peer, heartbeat, &mut told)?,
                Message::Digests { sums } => self.compare(&peer, &sums, &told)?,
                other => return Err(unexpected(&other, "a heartbeat")),
            }
        }
    }

    fn not_accepted(&self, node: &PeerNode, why: &str) {
        if let Some(link) = self.context.link(node) {
            link.note_error(why.to_owned(), false);
        } else if let Some(region) = self.context.peer(&node.region) {
            region.note_error(why);
        }
    }

    async fn serve(
        &self,
        theirs: &Introduction,
        first: Message,
        mut stream: Stream,
    ) -> Result<(), ConnectionError> {
        let context = &self.context;
        // A failed or abandoned query ends only its stream. The connection's lanes are unaffected.
        match first {
            Message::OpenLane { .. } => return self.serve_lane(self.peer(theirs).link, stream).await,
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
                    let (own, error) = (context.identity.region, error_chain(&error));
                    tracing::warn!(%own, peer = %theirs.region, %error, "failed to serve a request for missing commits");
                }
            }
            Message::AskVectors { partitions } => {
                let applied = Message::Vectors(leading::applied(context, &partitions));
                let _ = stream.sender.send(applied.encode()).await;
            }
            Message::Question(asked) => {
                let from = self.peer(theirs).link.peer();
                question::answer(question::execute(context, from, &asked), stream).await;
            }
            asked @ (Message::AskRows { .. } | Message::AskDigest { .. }) => {
                serve_rows::serve(context, theirs.region, asked, &mut stream).await;
            }
            other => return Err(unexpected(&other, "a lane or a query")),
        }
        Ok(())
    }
}
