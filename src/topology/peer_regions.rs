//! The set of all remote regions.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::model::ids::{PartitionId, RegionId};
use crate::model::stability::AppliedReport;
use crate::ports::clock::{Clock as _, ClusterClock};
use crate::ports::link::Connection;
use crate::topology::link::Link;
use crate::topology::peer_node::PeerNode;
use crate::topology::peer_region::PeerRegion;

/// Number of missed heartbeats after which a peer is considered unreachable.
const MISSED_HEARTBEATS_MAX: u32 = 5;

/// The other regions and the links to their nodes. Dereferences to a slice in configuration order.
pub struct PeerRegions {
    regions: Vec<Arc<PeerRegion>>,
    timeout_ms: u64,
    clock: Arc<ClusterClock>,
    /// Notified when a peer sends an acknowledgment.
    pub acknowledged: Notify,
}

impl PeerRegions {
    pub fn new(
        regions: Vec<Arc<PeerRegion>>,
        heartbeat_interval: Duration,
        clock: Arc<ClusterClock>,
    ) -> Self {
        let timeout = heartbeat_interval * MISSED_HEARTBEATS_MAX;
        Self {
            regions,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            clock,
            acknowledged: Notify::new(),
        }
    }

    /// Returns the time without a heartbeat after which a peer is considered unreachable. It spans
    /// several intervals to tolerate a late packet.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    /// Returns the size of a majority of all regions, including the local region.
    pub fn majority(&self) -> usize {
        let regions = self.regions.len() + 1;
        regions / 2 + 1
    }

    /// Returns the links to all nodes of all peer regions.
    pub fn links(&self) -> impl Iterator<Item = &Arc<Link>> + Clone {
        self.regions.iter().flat_map(|peer| peer.links())
    }

    /// Returns the changes that each region has applied in a partition, as input for
    /// [`Stability`](crate::model::stability::Stability).
    pub fn applied_reports(&self, partition: PartitionId) -> Vec<AppliedReport> {
        let now = self.clock.tick();
        self.iter()
            .map(|peer| {
                (
                    peer.region(),
                    peer.current_watermark(partition, now, self.timeout_ms),
                )
            })
            .collect()
    }

    /// Returns the peer region with the given ID.
    pub fn region(&self, region: &RegionId) -> Option<&Arc<PeerRegion>> {
        self.regions.iter().find(|peer| peer.region() == *region)
    }

    /// Returns the link to a node of another region.
    pub fn link(&self, peer: &PeerNode) -> Option<&Arc<Link>> {
        self.region(&peer.region)?.link(&peer.node)
    }

    /// Returns the connections for sending requests to another region, best first.
    pub fn connections(&self, region: &RegionId) -> Vec<Arc<dyn Connection>> {
        let peer_connections = |peer: &Arc<PeerRegion>| peer.connections(self.clock.tick(), self.timeout_ms);
        self.region(region).map(peer_connections).unwrap_or_default()
    }
}

impl Deref for PeerRegions {
    type Target = [Arc<PeerRegion>];

    fn deref(&self) -> &Self::Target {
        &self.regions
    }
}
