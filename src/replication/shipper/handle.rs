//! Handle for sending messages to a shipper.

use crate::replication::shipper::ShipperMessage;
use crate::supervision::Address;
use crate::topology::peer_node::PeerNode;

/// Handle to a shipper. Remains valid across restarts.
#[derive(Debug, Clone)]
pub struct ShipperHandle {
    peer: PeerNode,
    actor: Address<ShipperMessage>,
}

impl ShipperHandle {
    /// Wraps a running shipper, which is already subscribed to log appends.
    pub(crate) fn new(peer: PeerNode, actor: Address<ShipperMessage>) -> Self {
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
        // Messages sent during a restart are dropped. The next connection restores their effect.
        self.actor.send(message);
    }
}
