//! The lower layers of an engine: its state, partitions, Raft groups and coordinator.

use std::sync::Arc;

use atoll_cluster::state::{GroupTable, NodeIdentity};
use atoll_cluster::{EngineState, EngineStateParts};
use atoll_coordinator::routing::PlacementRouter;
use atoll_coordinator::{Coordinator, CoordinatorParts};
use atoll_core::config::ClusterConfig;
use atoll_replication::geo::Shippers;
use atoll_replication::multiraft::GroupTasks;
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::Supervisor;
use atoll_storage::Identity;
use atoll_storage::partition::{finish_drops, finish_installs};

use crate::bootstrap::Joined;
use crate::peers::stored_pauses;
use crate::ports::EnginePorts;
use crate::start_error::StartError;
use crate::wiring;

/// The supervision subtrees that an engine owns. Dropping them cancels their activities.
pub(crate) struct Subtrees {
    pub(crate) partitions: Supervisor,
    pub(crate) replication: Supervisor,
    pub(crate) coordinator: Supervisor,
    pub(crate) health: Supervisor,
    pub(crate) maintenance: Supervisor,
    pub(crate) objects: Supervisor,
    pub(crate) packs: Supervisor,
    pub(crate) erasure: Supervisor,
    pub(crate) feeds: Supervisor,
    pub(crate) backup: Supervisor,
    /// Keeps the tree running if the caller retains no reference to the root.
    _root: Arc<Supervisor>,
}

impl Subtrees {
    fn new(root: &Arc<Supervisor>) -> Self {
        Self {
            partitions: root.subtree("partitions"),
            replication: root.subtree("replication"),
            coordinator: root.subtree("coordinator"),
            health: root.subtree("health"),
            maintenance: root.subtree("maintenance"),
            objects: root.subtree("objects"),
            packs: root.subtree("packs"),
            erasure: root.subtree("erasure"),
            feeds: root.subtree("feeds"),
            backup: root.subtree("backup"),
            _root: Arc::clone(root),
        }
    }
}

/// The layers of an engine that need no cluster-wide services. The node builds those services on
/// the base of the global engine.
pub(crate) struct EngineBase {
    pub(super) subtrees: Subtrees,
    pub(crate) handles: Arc<EngineState>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(super) shippers: Arc<Shippers>,
    pub(super) ports: EnginePorts,
    pub(super) joined: Joined,
    /// Background tasks of the Raft groups. `None` in a single-node region.
    pub(super) groups: Option<GroupTasks>,
}

impl EngineBase {
    /// Starts the partitions, and builds the Raft groups and the coordinator.
    pub(crate) async fn open(
        cluster: &ClusterConfig,
        handles: Arc<EngineState>,
        ports: EnginePorts,
        joined: Joined,
        placements: Arc<PlacementRouter>,
    ) -> Result<Self, StartError> {
        let subtrees = Subtrees::new(&ports.supervisor);
        handles.local_replica.load_declared_loss(ports.store.as_ref())?;
        // A node with a full disk or a corrupt system record must still start.
        if let Err(error) =
            atoll_services::redaction::track_rollbacks(ports.store.as_ref(), &handles.identity)
        {
            tracing::warn!(%error, "cannot track erasures; if this node was just restored from a snapshot, repeat the later erasures");
        }
        if ports.new_incarnation {
            handles.local_replica.declare_loss(ports.store.as_ref())?;
        }
        let partitions = wiring::partition::start(&handles, &subtrees.partitions).await?;
        wiring::net::report_host_limit(&handles, ports.network.as_ref());
        let shippers = Arc::default();

        let groups = wiring::multiraft::build(
            cluster,
            &handles,
            &partitions,
            &joined.peers,
            &joined.fenced,
            &ports,
        )?;
        let raft = groups.as_ref().map(|groups| &groups.handles);
        wiring::maintenance::start_retention(&handles, cluster, &partitions, raft, &subtrees.maintenance);
        let parts = CoordinatorParts {
            handles: partitions,
            shippers: Arc::clone(&shippers),
            region_table: Arc::clone(&joined.regions),
            raft: raft.cloned(),
            placements,
            max_staleness: cluster.http.max_staleness,
            local_peers: joined.peers.local_peers(),
        };
        let coordinator = Arc::new(Coordinator::new(&handles, parts));
        Ok(Self {
            subtrees,
            handles,
            coordinator,
            shippers,
            ports,
            joined,
            groups,
        })
    }
}

/// Recovers the store, and returns the inputs of the engine's state.
pub(crate) fn load_state_parts(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &EnginePorts,
    joined: &Joined,
) -> Result<EngineStateParts, StartError> {
    let clock = Arc::clone(&joined.clock);
    let started_at = clock.tick();
    // Finish interrupted snapshot installs and replica drops before reading any data.
    finish_installs(ports.store.as_ref(), cluster.partitions)?;
    finish_drops(ports.store.as_ref(), cluster.partitions)?;
    let paused = stored_pauses(ports.store.as_ref())?;
    let peers = Arc::clone(&joined.regions.peers);
    // A disk snapshot can predate the addition of a region that has later changes of this region.
    let is_alone = peers.is_empty()
        && cluster
            .region_ids()
            .all(|region| peers.list().entry(&region).is_some());
    // A multi-node region takes its incarnation from the Raft term instead (decision 0046).
    let is_confirmed = joined.membership.is_some() || is_alone || ports.is_replica_id_confirmed;
    Ok(EngineStateParts {
        identity: NodeIdentity {
            cluster: cluster.cluster,
            region: identity.region,
            node: identity.node,
            partitions: cluster.partitions,
            incarnation: joined.incarnation,
            boot_id: joined.boot_id,
        },
        clock,
        started_at,
        database: ports.database(),
        entropy: Arc::clone(&ports.entropy),
        chunks: Arc::clone(&ports.chunks),
        shards: Arc::clone(&ports.shards),
        quarantine: cluster.objects.quarantine,
        peers,
        pauses: paused,
        continuity: Arc::clone(&ports.continuity),
        is_replica_id_confirmed: is_confirmed,
        replication: cluster.replication.clone(),
        health: cluster.health.clone(),
        tracing: ports.tracing.clone(),
        workers: ports.supervisor.registry().clone(),
        nodes: Arc::clone(&joined.nodes),
        membership: joined.membership.clone(),
        groups: Arc::new(match joined.membership {
            Some(_) => GroupTable::new(identity.node, cluster.partitions),
            None => GroupTable::single_node(identity.node, cluster.partitions),
        }),
    })
}
