//! JSON response types of the relay's control API.

use std::net::SocketAddr;

use atoll_core::config::LinkShape;
use atoll_core::model::ids::{NodeId, RegionId};
use serde::{Deserialize, Serialize};

/// The addresses, simulated conditions and packet counters for one direction of a link between two
/// regions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LinkDocument {
    pub(crate) from: RegionId,
    pub(crate) to: RegionId,
    /// The relay addresses for each node in the destination region. Traffic to all of these nodes
    /// shares one simulated link.
    pub(crate) paths: Vec<PathDocument>,
    #[serde(flatten)]
    pub(crate) shape: LinkShape,
    pub(crate) counts: PacketCounts,
}

/// The relay's listen address and forwarding address for one destination node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PathDocument {
    pub(crate) node: NodeId,
    /// UDP address that nodes in the source region dial to reach this node.
    pub(crate) listen: SocketAddr,
    /// Address to which the relay forwards the packets.
    pub(crate) target: String,
}

/// Packet counters for one direction since the relay started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PacketCounts {
    /// Packets forwarded.
    pub(crate) packets: u64,
    /// Payload bytes forwarded.
    pub(crate) bytes: u64,
    /// Packets in flight.
    pub(crate) held_packets: u64,
    /// Packets dropped, by reason.
    pub(crate) dropped: Dropped,
}

/// Number of dropped packets for each [`DropReason`](super::link::DropReason).
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Dropped {
    pub(crate) cut: u64,
    pub(crate) loss: u64,
    pub(crate) queue: u64,
    pub(crate) overflow: u64,
    pub(crate) send: u64,
}

impl LinkDocument {
    /// Returns the name that identifies the destination of `path` in `atoll serve --peer`. This is
    /// the region name for a single-node region, and the node name otherwise.
    pub(crate) fn peer_name(&self, path: &PathDocument) -> String {
        if self.paths.len() == 1 {
            self.to.to_string()
        } else {
            path.node.to_string()
        }
    }
}
