//! The dependencies of the partition engine.

use std::sync::Arc;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::metadata::Quotas;
use atoll_cluster::state::{GroupTable, LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::model::consensus::LocalMembership;
use atoll_core::model::ids::RegionId;
use atoll_core::model::time::HybridClock;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{ClusterClock, Entropy};
use atoll_runtime::telemetry::{NodeCounters, Tracer, Violations};
use atoll_storage::{Database, NodeChunks};

use crate::partition::catalogs::Catalogs;

/// The handles that the engines of all partitions on a node share.
pub struct EngineServices {
    pub identity: NodeIdentity,
    /// This node's identity in the Raft groups. `None` in a single-node region.
    pub membership: Option<Arc<LocalMembership>>,
    pub peers: Arc<PeerRegions>,

    // Inputs for building and writing entries.
    pub clock: Arc<ClusterClock>,
    pub hybrid_clock: Arc<HybridClock>,
    pub entropy: Arc<dyn Entropy>,
    pub local_replica: Arc<LocalReplica>,
    pub database: Database,

    // State that the engine publishes.
    pub partitions: Arc<PartitionTable>,
    pub groups: Arc<GroupTable>,
    pub catalogs: Catalogs,
    pub chunks: Arc<NodeChunks>,

    // Monitoring.
    pub health: Arc<HealthMonitor>,
    pub counters: Arc<NodeCounters>,
    pub tracer: Arc<Tracer>,
    pub violations: Arc<Violations>,
}

impl EngineServices {
    pub(super) fn region(&self) -> RegionId {
        self.identity.region
    }

    pub(super) fn quotas(&self) -> &Quotas {
        &self.catalogs.quotas
    }

    pub(super) fn store(&self) -> &dyn Store {
        self.database.store.as_ref()
    }
}
