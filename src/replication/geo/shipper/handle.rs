//! Handles for sending messages to shippers.

use std::collections::BTreeMap;

use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_runtime::supervision::Address;
use parking_lot::RwLock;

use crate::geo::shipper::ShipperMessage;

/// Handle to a shipper. Remains valid across restarts.
#[derive(Debug, Clone)]
pub struct ShipperHandle {
    peer: PeerNode,
    actor: Address<ShipperMessage>,
}

impl ShipperHandle {
    /// Wraps a running shipper, which is already subscribed to log appends.
    pub fn new(peer: PeerNode, actor: Address<ShipperMessage>) -> Self {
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

    pub fn send(&self, message: ShipperMessage) {
        // Messages sent during a restart are dropped. The next connection restores their effect.
        self.actor.send(message);
    }
}

/// The shippers of a node, which change with the region list.
#[derive(Debug, Default)]
pub struct Shippers(RwLock<BTreeMap<(RegionId, NodeId), ShipperHandle>>);

impl Shippers {
    pub fn insert(&self, shipper: ShipperHandle) {
        let PeerNode { region, node } = shipper.peer;
        self.0.write().insert((region, node), shipper);
    }

    pub fn remove_region(&self, region: RegionId) {
        self.0.write().retain(|_, shipper| shipper.peer.region != region);
    }

    pub fn get(&self, peer: &PeerNode) -> Option<ShipperHandle> {
        self.0.read().get(&(peer.region, peer.node)).cloned()
    }

    /// Ships pending commits at once, and gives the backlog of `partition` precedence.
    pub fn expedite(&self, partition: PartitionId) {
        for shipper in self.0.read().values() {
            shipper.send(ShipperMessage::Expedite(partition));
        }
    }

    /// Gives the backlog of `partition` precedence on the links that relay the commits of `origin`.
    pub(crate) fn expedite_relayed(&self, partition: PartitionId, origin: RegionId) {
        for shipper in self.0.read().values() {
            shipper.send(ShipperMessage::ExpediteRelayed(partition, origin));
        }
    }

    /// Calls [`ShipperHandle::ship_now`] on every shipper.
    pub fn ship_now(&self) {
        self.0.read().values().for_each(ShipperHandle::ship_now);
    }
}
