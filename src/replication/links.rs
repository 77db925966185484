//! What the connections to the nodes of other regions are for: a node ships over those that it has dialled ([`shipper`]), and receives
//! over those that it has accepted: heartbeats, lanes of batches, questions.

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

/// What serves the nodes of other regions.
#[derive(Clone)]
pub(crate) struct Links {
    pub(crate) context: Arc<NodeContext>,
    /// In order.
    pub(crate) partitions: Arc<[PartitionHandle]>,
    /// To each node; they learn watermarks from its heartbeats, too.
    pub(crate) shippers: Arc<[ShipperHandle]>,
}

/// A node of another region.
pub(crate) struct Peer {
    pub(super) region: Arc<PeerRegion>,
    /// The link to it.
    pub(crate) link: Arc<Link>,
}

/// Forgets a connection, however its session ends.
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

    /// The peer of a new connection.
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
        // Whoever pauses the link closes the connections that are known; this one may have come too late for that.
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
        // What the node has said on an earlier connection may be of another boot of this one.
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
        // Whoever has asked may be gone, and a question that fails ends its own stream only: the lanes of the connection go on.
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
