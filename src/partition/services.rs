//! The dependencies of the partition engine.

use std::sync::Arc;

use crate::health::monitor::HealthMonitor;
use crate::model::consensus::LocalMembership;
use crate::model::hlc::HybridClock;
use crate::partition::catalogs::Catalogs;
use crate::ports::clock::ClusterClock;
use crate::ports::entropy::Entropy;
use crate::storage::{Database, NodeChunks};
use crate::telemetry::counts::NodeCounters;
use crate::telemetry::tracer::Tracer;
use crate::telemetry::violations::Violations;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;
use crate::topology::local_replica::LocalReplica;
use crate::topology::partition_table::PartitionTable;
use crate::topology::peer_regions::PeerRegions;

/// The handles that the engines of all partitions on a node share.
pub(crate) struct EngineServices {
    pub(crate) identity: NodeIdentity,
    /// This node's identity in the Raft groups. `None` in a single-node region.
    pub(crate) membership: Option<Arc<LocalMembership>>,
    pub(crate) peers: Arc<PeerRegions>,

    // Inputs for building and writing entries.
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) hybrid_clock: Arc<HybridClock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) database: Database,

    // State that the engine publishes.
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) catalogs: Catalogs,
    pub(crate) chunks: Arc<NodeChunks>,

    // Monitoring.
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) violations: Arc<Violations>,
}
