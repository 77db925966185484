//! The handles that an engine's components share: storage, topology, catalogs and health.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::admission::Admissions;
use crate::auth::audit::AuditLog;
use crate::catalog::access::{AccessCatalog, AccessRules};
use crate::catalog::authorizer::Authorizer;
use crate::catalog::consumers::ConsumerCatalog;
use crate::catalog::homes::Homes;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::quotas::Quotas;
use crate::catalog::scope::EngineScope;
use crate::config::ReplicationOptions;
use crate::health::checker::{HealthChecker, PendingPlacements};
use crate::health::conditions::Conditions;
use crate::health::durability::DurabilityCache;
use crate::health::monitor::HealthMonitor;
use crate::health::scrub::ScrubState;
use crate::health::status::StatusReporter;
use crate::model::consensus::LocalMembership;
use crate::model::health::HealthThresholds;
use crate::model::hlc::HybridClock;
use crate::model::pauses::LinkPauses;
use crate::model::placement::PlacementId;
use crate::model::replication::resync::ResyncProgress;
use crate::model::tick::Tick;
use crate::peers::request_handler::RequestHandlerSlot;
use crate::peers::serve_rows::RowServer;
use crate::ports::chunks::ChunkStore;
use crate::ports::clock::ClusterClock;
use crate::ports::entropy::Entropy;
use crate::ports::shards::ShardStore;
use crate::storage::partition::ReadError;
use crate::storage::{Database, NodeChunks};
use crate::supervision::Registry;
use crate::telemetry::counts::NodeCounters;
use crate::telemetry::tracer::{TraceOptions, Tracer};
use crate::telemetry::violations::Violations;
use crate::topology::continuity::Continuity;
use crate::topology::counterparts::Counterparts;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;
use crate::topology::local_replica::LocalReplica;
use crate::topology::node_table::NodeTable;
use crate::topology::partition_table::PartitionTable;
use crate::topology::pauses::PauseTable;
use crate::topology::peer_regions::PeerRegions;
use crate::topology::salvage::SalvageRequests;

/// The shared handles of one engine. A component receives only the fields that it uses
/// (decision 0062). Every field is cheap to clone.
pub struct EngineState {
    pub identity: NodeIdentity,
    pub scope: EngineScope,
    pub clock: Arc<ClusterClock>,
    pub hybrid_clock: Arc<HybridClock>,
    pub database: Database,
    pub chunks: Arc<NodeChunks>,
    pub shards: Arc<dyn ShardStore>,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub pauses: Arc<PauseTable>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub salvage: Arc<SalvageRequests>,
    pub admissions: Arc<Admissions>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub quotas: Arc<Quotas>,
    pub consumers: Arc<ConsumerCatalog>,
    pub homes: Arc<Homes>,
    pub health: Arc<HealthMonitor>,
    pub health_checker: Arc<HealthChecker>,
    pub status: Arc<StatusReporter>,
    pub conditions: Arc<Conditions>,
    pub scrub: Arc<ScrubState>,
    pub counters: Arc<NodeCounters>,
    pub violations: Arc<Violations>,
    pub tracer: Arc<Tracer>,
    pub peer_handler: Arc<RequestHandlerSlot>,
    pub entropy: Arc<dyn Entropy>,
    pub replication: ReplicationOptions,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    /// Status of the activities in the node's supervision tree.
    pub workers: Registry,
    /// The audit log, or `None` if auditing is disabled.
    pub audit: Option<Arc<AuditLog>>,
    /// This node's identity in the region's Raft groups. `None` in a single-node region, which has
    /// no groups.
    pub membership: Option<Arc<LocalMembership>>,
}

impl std::fmt::Debug for EngineState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EngineState")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// The ports, settings and stored state from which the handles are created.
pub(crate) struct EngineStateParts {
    pub(crate) identity: NodeIdentity,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) database: Database,
    pub(crate) nodes: Arc<NodeTable>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) started_at: Tick,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) chunks: Arc<dyn ChunkStore>,
    pub(crate) shards: Arc<dyn ShardStore>,
    /// Running time for which unknown object data is kept.
    pub(crate) quarantine: std::time::Duration,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) pauses: LinkPauses,
    pub(crate) continuity: Arc<Continuity>,
    pub(crate) is_replica_id_confirmed: bool,
    pub(crate) membership: Option<LocalMembership>,
    pub(crate) replication: ReplicationOptions,
    pub(crate) health: HealthThresholds,
    pub(crate) tracing: TraceOptions,
    pub(crate) access: AccessRules,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) workers: Registry,
}

impl EngineState {
    /// Loads the catalogs and creates all handles. A handle refers only to handles created before
    /// it, so there are no reference cycles. For a placement's engine, `parent` holds the
    /// placement's ID and the state of the global engine.
    #[expect(clippy::too_many_lines, reason = "a table with one line per field")]
    pub(crate) fn new(
        parts: EngineStateParts,
        parent: Option<(PlacementId, &Self)>,
        pending_placements: PendingPlacements,
    ) -> Result<Self, ReadError> {
        let (identity, clock, database) = (parts.identity, parts.clock, parts.database);
        let (nodes, groups, started_at) = (parts.nodes, parts.groups, parts.started_at);
        let tracer = Tracer::new(
            parts.tracing,
            (identity.region, identity.node),
            Arc::<ClusterClock>::clone(&clock),
            Arc::clone(&parts.entropy),
        );
        let violations = Arc::new(Violations::default());
        let global = parent.map(|(_, global)| global);
        let admissions = global.map(|global| global.admissions.for_placement());
        let admissions = Arc::new(admissions.unwrap_or_default());
        let chunks = Arc::new(NodeChunks::new(
            parts.chunks,
            database.clone(),
            Arc::<ClusterClock>::clone(&clock),
            parts.quarantine,
        ));
        let partitions = Arc::new(PartitionTable::new(identity.partitions));
        let peers = parts.peers;
        let local_replica = LocalReplica::new(
            identity,
            parts.is_replica_id_confirmed,
            started_at,
            Arc::clone(&clock),
            Arc::clone(&peers),
            Arc::clone(&groups),
            Arc::clone(&partitions),
        );
        let local_replica = Arc::new(local_replica.with_continuity(parts.continuity));
        let store = database.store.as_ref();
        let tenants = global.map(|global| Arc::clone(&global.namespaces));
        let namespaces = Arc::new(NamespaceCatalog::load(store)?.with_tenants_of(tenants));
        let scope = match parent {
            Some((id, global)) => EngineScope {
                placement: Some(id),
                ..global.scope.clone()
            },
            None => EngineScope {
                placement: None,
                global_namespaces: Arc::clone(&namespaces),
                global_peers: Arc::clone(&peers),
            },
        };
        let access = match global {
            Some(global) => Arc::clone(&global.access),
            None => Arc::new(
                AccessCatalog::load(store, parts.access, started_at, Arc::clone(&violations))?
                    .with_tenants_of(Arc::clone(&namespaces)),
            ),
        };
        let global_quotas = scope.name().zip(global.map(|global| &*global.quotas));
        // Bucket policies belong to this engine, but the global engine replicates access keys.
        let authorizer = Arc::new(Authorizer {
            namespaces: Arc::clone(&namespaces),
            access: Arc::clone(&access),
            clock: Arc::clone(global.map_or(&clock, |global| &global.clock)),
            peers: Arc::clone(&scope.global_peers),
            groups: Arc::clone(global.map_or(&groups, |global| &global.groups)),
            partitions: Arc::clone(global.map_or(&partitions, |global| &global.partitions)),
        });
        let keys = Arc::clone(&authorizer);
        let checker = Arc::new(HealthChecker {
            identity,
            chunks: Arc::clone(&chunks),
            clock: Arc::clone(&clock),
            database: database.clone(),
            peers: Arc::clone(&peers),
            nodes: Arc::clone(&nodes),
            groups: Arc::clone(&groups),
            partitions: Arc::clone(&partitions),
            monitor: Arc::new(HealthMonitor::new(parts.health, started_at)),
            conditions: Arc::default(),
            durability: DurabilityCache::new(),
            scrub: Arc::default(),
            workers: parts.workers.clone(),
            placements: Counterparts::default(),
            pending_placements,
            rejects_access_keys: Box::new(move || keys.rejects_stale_keys()),
            resync_progress: Arc::default(),
            log_retention_bytes: parts.replication.log_retention_bytes,
        });
        Ok(Self {
            pauses: Arc::new(PauseTable::new(
                parts.pauses,
                identity,
                Arc::clone(&clock),
                database.clone(),
                Arc::clone(&peers),
                Arc::clone(&violations),
            )),
            authorizer,
            consumers: Arc::new(ConsumerCatalog::new(
                Arc::clone(&database.store),
                Arc::clone(&partitions),
            )),
            quotas: Arc::new(Quotas::new(
                Arc::clone(&namespaces),
                identity.partitions,
                global_quotas,
            )),
            homes: Arc::new(Homes::new(
                identity,
                Arc::clone(&namespaces),
                Arc::clone(&local_replica),
                Arc::clone(&groups),
                Arc::clone(&partitions),
            )),
            status: Arc::new(StatusReporter {
                checker: Arc::clone(&checker),
                admissions: Arc::clone(&admissions),
                chunks: Arc::clone(&chunks),
                local_replica: Arc::clone(&local_replica),
            }),
            health: Arc::clone(&checker.monitor),
            conditions: Arc::clone(&checker.conditions),
            scrub: Arc::clone(&checker.scrub),
            resync_progress: Arc::clone(&checker.resync_progress),
            health_checker: checker,
            scope,
            identity,
            clock,
            database,
            chunks,
            shards: parts.shards,
            local_replica,
            peers,
            nodes,
            groups,
            partitions,
            admissions,
            namespaces,
            access,
            violations,
            hybrid_clock: Arc::default(),
            salvage: Arc::default(),
            counters: Arc::default(),
            peer_handler: Arc::default(),
            tracer: Arc::new(tracer),
            entropy: parts.entropy,
            replication: parts.replication,
            audit: global.map_or(parts.audit, |global| global.audit.clone()),
            workers: parts.workers,
            membership: parts.membership.map(Arc::new),
        })
    }
}

impl From<&EngineState> for RowServer {
    fn from(node: &EngineState) -> Self {
        Self {
            windows: Arc::default(),
            peers: Arc::clone(&node.peers),
            identity: node.identity,
            database: node.database.clone(),
            groups: Arc::clone(&node.groups),
            scrub: Arc::clone(&node.scrub),
            admissions: Arc::clone(&node.admissions),
        }
    }
}
