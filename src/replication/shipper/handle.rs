//! Handle for sending messages to a shipper.

use ractor::ActorRef;

use crate::replication::shipper::ShipperMessage;
use crate::topology::peer_node::PeerNode;

/// Handle to a running shipper.
#[derive(Debug, Clone)]
pub struct ShipperHandle {
    peer: PeerNode,
    actor: ActorRef<ShipperMessage>,
}

impl ShipperHandle {
    /// Wraps a running shipper, which is already subscribed to log appends.
    pub(crate) fn new(peer: PeerNode, actor: ActorRef<ShipperMessage>) -> Self {
        Self { peer, actor }
    }

    /// Returns the destination node.
    #[must_use]
    pub fn peer(&self) -> PeerNode {
        self.peer
    }

    /// Ships pending commits without waiting for the batch delay.
    pub fn ship_now(&self) {
        self.send(ShipperMessage::ShipNow);
    }

    pub(crate) fn send(&self, message: ShipperMessage) {
        // Fails only if the shipper has stopped, which means that the node is shutting down.
        let _ = self.actor.cast(message);
    }
}
