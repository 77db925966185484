//! The handles that an engine's components share: storage, topology, catalogs and health.

use std::sync::Arc;

use atoll_auth::audit::AuditLog;
use atoll_core::config::ReplicationOptions;
use atoll_core::model::cluster::LinkPauses;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::consensus::LocalMembership;
use atoll_core::model::health::HealthThresholds;
use atoll_core::model::replication::ResyncProgress;
use atoll_core::model::time::{HybridClock, Tick};
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::{ChunkStore, ClusterClock, Entropy, ShardStore};
use atoll_runtime::supervision::Registry;
use atoll_runtime::telemetry::{NodeCounters, TraceOptions, Tracer, Violations};
use atoll_storage::partition::ReadError;
use atoll_storage::{Database, NodeChunks};
use parking_lot::Mutex;

use crate::health::checker::PendingPlacements;
use crate::health::{Conditions, DurabilityCache, HealthChecker, HealthMonitor, ScrubState, StatusReporter};
use crate::metadata::namespaces::NamespaceCatalog;
use crate::metadata::{
    AccessCatalog, AccessRules, Authorizer, ClusterCatalogs, ConsumerCatalog, EngineScope, Homes, Quotas,
};
use crate::rpc::{RequestHandlerSlot, RowFetcher, RowServer};
use crate::state::{
    Continuity, Counterparts, GroupTable, LocalReplica, NodeIdentity, NodeTable, PartitionTable, PauseTable,
    PeerRegions, SalvageRequests,
};

/// Creates a shared component in a crate's constructor. Each field is cloned from the
/// [`EngineState`] field or the local variable of the same name.
#[macro_export]
macro_rules! component {
    ($name:ident: $node:ident.{$($handle:ident),*} $(, $local:ident)*) => {
        ::std::sync::Arc::new($name {
            $($handle: Clone::clone(&$node.$handle),)*
            $($local: Clone::clone(&$local),)*
        })
    };
}

/// The shared handles of one engine. A component receives only the fields that it uses
/// (decision 0062). Every field is cheap to clone.
pub struct EngineState {
    pub identity: NodeIdentity,
    pub scope: EngineScope,
    pub cluster: Arc<ClusterCatalogs>,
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
pub struct EngineStateParts {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub started_at: Tick,
    pub entropy: Arc<dyn Entropy>,
    pub chunks: Arc<dyn ChunkStore>,
    pub shards: Arc<dyn ShardStore>,
    /// Running time for which unknown object data is kept.
    pub quarantine: std::time::Duration,
    pub peers: Arc<PeerRegions>,
    pub pauses: LinkPauses,
    pub continuity: Arc<Continuity>,
    pub is_replica_id_confirmed: bool,
    pub membership: Option<LocalMembership>,
    pub replication: ReplicationOptions,
    pub health: HealthThresholds,
    pub tracing: TraceOptions,
    pub workers: Registry,
}

/// The handles that the global engine and a placement's engine create differently.
struct ScopedHandles {
    placement: Option<PlacementId>,
    cluster: Arc<ClusterCatalogs>,
    namespaces: Arc<NamespaceCatalog>,
    partitions: Arc<PartitionTable>,
    admissions: Arc<Admissions>,
    quotas: Arc<Quotas>,
    violations: Arc<Violations>,
    pending_placements: PendingPlacements,
}

impl EngineState {
    /// Loads the state of the global engine, including the node's [`ClusterCatalogs`].
    ///
    /// # Errors
    /// Fails if a catalog is unreadable.
    pub fn global(
        parts: EngineStateParts,
        rules: AccessRules,
        audit: Option<Arc<AuditLog>>,
        pending_placements: PendingPlacements,
    ) -> Result<Self, ReadError> {
        let store = parts.database.store.as_ref();
        let count = parts.identity.partitions;
        let violations = Arc::new(Violations::default());
        let namespaces = Arc::new(NamespaceCatalog::load(store)?);
        let access = AccessCatalog::load(store, rules, parts.started_at, Arc::clone(&violations))?;
        let cluster = Arc::new(ClusterCatalogs {
            clock: Arc::clone(&parts.clock),
            database: parts.database.clone(),
            peers: Arc::clone(&parts.peers),
            nodes: Arc::clone(&parts.nodes),
            groups: Arc::clone(&parts.groups),
            partitions: Arc::new(PartitionTable::new(count)),
            namespaces: Arc::clone(&namespaces),
            access: Arc::new(access.with_tenants_of(Arc::clone(&namespaces))),
            admissions: Arc::default(),
            quotas: Arc::new(Quotas::new(Arc::clone(&namespaces), count)),
            audit,
        });
        let scoped = ScopedHandles {
            placement: None,
            partitions: Arc::clone(&cluster.partitions),
            admissions: Arc::clone(&cluster.admissions),
            quotas: Arc::clone(&cluster.quotas),
            cluster,
            namespaces,
            violations,
            pending_placements,
        };
        Ok(Self::new(parts, scoped))
    }

    /// Loads the state of the engine of placement `id`.
    ///
    /// # Errors
    /// Fails if the namespace catalog is unreadable.
    pub fn for_placement(
        parts: EngineStateParts,
        id: PlacementId,
        cluster: &Arc<ClusterCatalogs>,
    ) -> Result<Self, ReadError> {
        let count = parts.identity.partitions;
        let stored = NamespaceCatalog::load(parts.database.store.as_ref())?;
        let namespaces = Arc::new(stored.with_tenants_of(&cluster.namespaces));
        let quotas = cluster
            .quotas
            .for_placement(id.name, Arc::clone(&namespaces), count);
        let scoped = ScopedHandles {
            placement: Some(id),
            cluster: Arc::clone(cluster),
            namespaces,
            partitions: Arc::new(PartitionTable::new(count)),
            admissions: Arc::new(cluster.admissions.for_placement()),
            quotas: Arc::new(quotas),
            violations: Arc::default(),
            pending_placements: Box::new(Vec::new),
        };
        Ok(Self::new(parts, scoped))
    }

    /// Creates the remaining handles. A handle refers only to handles created before it, so there
    /// are no reference cycles.
    #[expect(clippy::too_many_lines, reason = "a table with one line per field")]
    fn new(parts: EngineStateParts, scoped: ScopedHandles) -> Self {
        let ScopedHandles {
            placement,
            cluster,
            namespaces,
            partitions,
            admissions,
            quotas,
            violations,
            pending_placements,
        } = scoped;
        let identity = parts.identity;
        let clock = parts.clock;
        let database = parts.database;
        let nodes = parts.nodes;
        let groups = parts.groups;
        let started_at = parts.started_at;
        let tracer = Tracer::new(
            parts.tracing,
            (identity.region, identity.node),
            Arc::<ClusterClock>::clone(&clock),
            Arc::clone(&parts.entropy),
        );
        let chunks = Arc::new(NodeChunks::new(
            parts.chunks,
            database.clone(),
            Arc::<ClusterClock>::clone(&clock),
            parts.quarantine,
        ));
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
        let scope = EngineScope {
            placement,
            global_namespaces: Arc::clone(&cluster.namespaces),
            global_peers: Arc::clone(&cluster.peers),
        };
        let access = Arc::clone(&cluster.access);
        // Bucket policies belong to this engine, but the global engine replicates access keys.
        let authorizer = Arc::new(Authorizer {
            namespaces: Arc::clone(&namespaces),
            access: Arc::clone(&access),
            clock: Arc::clone(&cluster.clock),
            peers: Arc::clone(&scope.global_peers),
            groups: Arc::clone(&cluster.groups),
            partitions: Arc::clone(&cluster.partitions),
        });
        let keys = Arc::clone(&authorizer);
        let conditions = Arc::new(Conditions::default());
        let policies = Arc::clone(&namespaces);
        conditions.add_probe(move || policies.invalid_policy_condition());
        let checker = Arc::new(HealthChecker {
            identity,
            chunks: Arc::clone(&chunks),
            clock: Arc::clone(&clock),
            database: database.clone(),
            peers: Arc::clone(&peers),
            nodes: Arc::clone(&nodes),
            groups: Arc::clone(&groups),
            partitions: Arc::clone(&partitions),
            local_replica: Arc::clone(&local_replica),
            monitor: Arc::new(HealthMonitor::new(parts.health, started_at)),
            conditions,
            durability: DurabilityCache::new(),
            scrub: Arc::default(),
            workers: parts.workers.clone(),
            placements: Counterparts::default(),
            pending_placements,
            rejects_access_keys: Box::new(move || keys.rejects_stale_keys()),
            resync_progress: Arc::default(),
            readiness_delay: Mutex::default(),
            log_retention_bytes: parts.replication.log_retention_bytes,
        });
        Self {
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
            quotas,
            homes: Arc::new(Homes::new(
                identity,
                Arc::clone(&namespaces),
                Arc::clone(&local_replica),
                Arc::clone(&groups),
                Arc::clone(&partitions),
            )),
            status: Arc::new(StatusReporter {
                checker: Arc::clone(&checker),
                identity: checker.identity,
                clock: Arc::clone(&checker.clock),
                database: checker.database.clone(),
                monitor: Arc::clone(&checker.monitor),
                peers: Arc::clone(&checker.peers),
                groups: Arc::clone(&checker.groups),
                partitions: Arc::clone(&checker.partitions),
                workers: checker.workers.clone(),
                resync_progress: Arc::clone(&checker.resync_progress),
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
            audit: cluster.audit.clone(),
            cluster,
            workers: parts.workers,
            membership: parts.membership.map(Arc::new),
        }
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

impl From<&EngineState> for RowFetcher {
    fn from(node: &EngineState) -> Self {
        Self {
            clock: Arc::clone(&node.clock),
            entropy: Arc::clone(&node.entropy),
            blocking: node.database.blocking,
            partition_count: node.identity.partitions,
        }
    }
}
