//! The handles that all shippers of a node share.

use std::sync::Arc;

use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::config::ReplicationOptions;
use atoll_core::model::cluster::HubLayout;
use atoll_core::model::ids::{PartitionCount, RegionId};
use atoll_core::model::time::HybridClock;
use atoll_runtime::env::ClusterClock;
use atoll_runtime::telemetry::Tracer;
use atoll_storage::Database;

use crate::partition::PartitionHandle;

/// Dependencies of a shipper that are the same for every destination.
pub struct ShipperShared {
    pub identity: NodeIdentity,
    pub replication: ReplicationOptions,
    pub clock: Arc<ClusterClock>,
    pub hybrid_clock: Arc<HybridClock>,
    pub database: Database,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
    pub tracer: Arc<Tracer>,
}

impl ShipperShared {
    pub(super) fn local_region(&self) -> RegionId {
        self.identity.region
    }

    pub(super) fn partition_count(&self) -> PartitionCount {
        self.identity.partitions
    }

    pub(super) fn hub_layout(&self) -> &HubLayout {
        self.peers.hub_layout()
    }
}
