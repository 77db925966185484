//! JSON response types of the relay's control API.

use std::net::SocketAddr;

use atoll_core::config::LinkShape;
use atoll_core::model::ids::{NodeId, RegionId};
use serde::{Deserialize, Serialize};

/// The addresses, simulated conditions and packet counters for one direction of a link between two
/// regions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkDocument {
    pub from: RegionId,
    pub to: RegionId,
    /// The relay addresses for each node in the destination region. Traffic to all of these nodes
    /// shares one simulated link.
    pub paths: Vec<PathDocument>,
    #[serde(flatten)]
    pub shape: LinkShape,
    pub counts: PacketCounts,
}

/// The relay's listen address and forwarding address for one destination node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PathDocument {
    pub node: NodeId,
    /// UDP address that nodes in the source region dial to reach this node.
    pub listen: SocketAddr,
    /// Address to which the relay forwards the packets.
    pub target: String,
}

/// Packet counters for one direction since the relay started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct PacketCounts {
    /// Packets forwarded.
    pub packets: u64,
    /// Payload bytes forwarded.
    pub bytes: u64,
    /// Packets in flight.
    pub held_packets: u64,
    /// Packets dropped, by reason.
    pub dropped: Dropped,
}

/// Number of dropped packets for each [`DropReason`](super::link::DropReason).
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Dropped {
    pub cut: u64,
    pub loss: u64,
    pub queue: u64,
    pub overflow: u64,
    pub send: u64,
}

impl LinkDocument {
    /// Returns the name that identifies the destination of `path` in `atoll serve --peer`. This is
    /// the region name for a single-node region, and the node name otherwise.
    pub fn peer_name(&self, path: &PathDocument) -> String {
        if self.paths.len() == 1 {
            self.to.to_string()
        } else {
            path.node.to_string()
        }
    }
}
