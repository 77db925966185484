//! The handles that all shippers of a node share.

use std::sync::Arc;

use crate::config::ReplicationOptions;
use crate::model::hlc::HybridClock;
use crate::partition::PartitionHandle;
use crate::ports::clock::ClusterClock;
use crate::storage::Database;
use crate::telemetry::tracer::Tracer;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;
use crate::topology::local_replica::LocalReplica;
use crate::topology::partition_table::PartitionTable;
use crate::topology::peer_regions::PeerRegions;

/// Dependencies of a shipper that are the same for every destination.
pub(crate) struct ShipperShared {
    pub(crate) identity: NodeIdentity,
    pub(crate) replication: ReplicationOptions,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) hybrid_clock: Arc<HybridClock>,
    pub(crate) database: Database,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) handles: Arc<[PartitionHandle]>,
    pub(crate) tracer: Arc<Tracer>,
}
