//! The lifecycle of one placement's engine on this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_cluster::rpc::{EngineReadiness, PlacementNetwork};
use atoll_coordinator::Coordinator;
use atoll_core::config::ClusterConfig;
use atoll_core::format::keys::meta;
use atoll_core::model::cluster::placement::{CopyId, PlacementId, PlacementRecord};
use atoll_core::model::cluster::{MemberState, RegionList};
use atoll_core::model::consensus::BootstrapState;
use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_objects::ObjectLayer;
use atoll_replication::multiraft::NodeState;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::{Family, Store};
use atoll_runtime::supervision::{Activity, Failure, Supervisor};
use atoll_runtime::wait::{ChangeWaiter, RetryPolicy, Subscription};
use atoll_storage::Identity;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::host::HostParts;
use super::storage::EngineStorage;
use super::{followers, regions};
use crate::bootstrap::{join_region, stored_bootstrap};
use crate::engine::{Engine, EngineBase, EngineComponents, EngineSeed, load_state_parts};
use crate::fence::CommitGate;
use crate::hooks::NodeHooks;
use crate::ports::EnginePorts;
use crate::start_error::StartError;

/// Timeout for one attempt to confirm the definition with a majority of regions.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The components of a running placement engine.
pub struct PlacementEngine {
    pub id: PlacementId,
    pub copy: CopyId,
    pub handles: Arc<EngineState>,
    pub coordinator: Arc<Coordinator>,
    pub objects: Arc<ObjectLayer>,
}

impl EngineReadiness for PlacementEngine {
    /// Returns whether the engine can serve requests at every consistency level.
    fn is_ready(&self) -> bool {
        let EngineState {
            groups,
            peers,
            partitions,
            local_replica,
            ..
        } = &*self.handles;
        let is_served =
            |id| !groups.has_replica(id) || (groups.is_resynced(id) && groups.leader(id).is_some());
        let reachable = peers
            .list()
            .voters()
            .filter(|id| self.coordinator.membership.is_reachable(id));
        partitions.ids().all(is_served)
            && local_replica.is_confirmed()
            && peers.local_state() == Some(MemberState::Active)
            && reachable.count() >= peers.majority()
    }

    fn subscribe(&self) -> Subscription {
        let EngineState {
            peers, local_replica, ..
        } = &*self.handles;
        // Verification depends on the groups and on the confirmation of the replica ID, too.
        local_replica
            .subscribe_to_verification()
            .or(peers.subscribe_to_liveness())
    }
}

/// The resources of one attempt to run the engine, which must be released even if the attempt fails.
struct Attempt {
    supervisor: Arc<Supervisor>,
    followers: Supervisor,
    fence: Arc<CommitGate>,
    network: Arc<PlacementNetwork>,
    is_replica_id_confirmed: Arc<AtomicBool>,
    /// Keeps the tree running if the storage retains no reference to the root.
    _root: Arc<Supervisor>,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.network.close();
    }
}

/// The engine of one copy, whether or not it is running.
pub(super) struct EngineSlot {
    pub(super) id: PlacementId,
    pub(super) copy: CopyId,
    /// Canceled once the node's startup should no longer wait for the engine.
    pub(super) booted: CancellationToken,
    host: Arc<HostParts>,
    /// The running engine, or the reason why it is not running.
    status: Mutex<Result<Arc<PlacementEngine>, String>>,
    running: Mutex<Option<Box<Engine>>>,
    attempt: Mutex<Option<Arc<Attempt>>>,
}

impl EngineSlot {
    pub(super) fn new(id: PlacementId, copy: CopyId, host: Arc<HostParts>) -> Self {
        Self {
            id,
            copy,
            booted: CancellationToken::new(),
            host,
            status: Mutex::new(Err("the engine is starting".to_owned())),
            running: Mutex::default(),
            attempt: Mutex::default(),
        }
    }

    /// Returns the running engine, or the reason why it is not running.
    pub(super) fn engine(&self) -> Result<Arc<PlacementEngine>, String> {
        self.status.lock().clone()
    }

    /// Returns the current definition, or `None` if this engine should no longer run.
    pub(super) fn definition(&self) -> Option<&PlacementRecord> {
        let list = self.host.global_peers().list();
        let local = self.host.identity().region;
        let placement = list.definition(self.id)?;
        (placement.is_linked(&local) && placement.copy_in(&local) == Some(self.copy)).then_some(placement)
    }

    /// Starts the engine. Until the engine has a recorded region list, restarts it whenever the
    /// members change, because regions with different provisional lists reject each other.
    pub(super) async fn run(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let cluster = &self.host.metadata.peers;
        let mut waiter = ChangeWaiter::default();
        while let Some(placement) = self.definition() {
            if let Ok(engine) = self.engine() {
                let list = engine.handles.peers.list();
                if !list.is_provisional() {
                    break;
                }
                if list.linked().eq(placement.linked()) {
                    waiter
                        .wait(|| cluster.subscribe().or(engine.handles.peers.subscribe()))
                        .await;
                    continue;
                }
            }
            // The next engine needs a new subscription.
            waiter = ChangeWaiter::default();
            self.stop(Instant::now()).await;
            if let Err(error) = Box::pin(self.start(placement)).await {
                self.stop(Instant::now()).await;
                self.set_status(Err(error_chain(&error)));
                return Err(error.into());
            }
        }
        self.booted.cancel();
        Ok(())
    }

    fn set_status(&self, status: Result<Arc<PlacementEngine>, String>) {
        *self.status.lock() = status;
        self.booted.cancel();
    }

    /// Starts the engine, or returns without an engine if the attempt must be repeated.
    async fn start(&self, placement: &PlacementRecord) -> Result<(), StartError> {
        let host = &self.host;
        let config = host.config.for_placement(placement);
        let mut hooks = host.hooks.without_metrics();
        let storage = host.storage.open(self.copy, &config, &mut hooks).await?;
        let store = storage.store.as_ref();
        let is_new = store.get(Family::Meta, &meta::region_list())?.is_none();
        if is_new && placement.linked().count() == 1 && !self.confirm(placement).await {
            return Ok(());
        }
        let list = host.global_peers().list();
        let nodes = |region| Some((region, list.entry(&region)?.nodes.clone()));
        let seed = EngineSeed {
            first_list: RegionList::provisional(placement.linked().filter_map(nodes)),
            first_nodes: self.first_nodes(store).await?,
            levels: Arc::clone(&host.metadata.peers.levels),
            scope: host.metadata.peers.placement_scope(),
        };
        let (attempt, ports) = self.prepare(&storage);
        let running = tokio::select! {
            biased;
            started = Box::pin(self.start_engine(&config, &storage.identity, ports, &seed, hooks)) => started?,
            changed = Box::pin(self.wait_for_other_nodes(store, &seed)) => return changed,
        };
        let components = &running.components;
        let engine = Arc::new(PlacementEngine {
            id: self.id,
            copy: self.copy,
            handles: Arc::clone(&components.handles),
            coordinator: Arc::clone(&components.coordinator),
            objects: Arc::clone(&components.objects),
        });
        regions::start(&host.metadata, &engine, &attempt.followers);
        host.metadata
            .placements
            .register(self.id.name, &engine.coordinator.executor);
        host.router.attach(&running.api);
        *self.running.lock() = Some(running);
        let weak = Arc::downgrade(&engine);
        self.set_status(Ok(engine));
        attempt.network.set_readiness(weak);
        tracing::info!(node = %host.identity().node, placement = %self.id.name, "started the placement's engine");
        Ok(())
    }

    /// Builds the engine, connects it to the node and starts it.
    async fn start_engine(
        &self,
        config: &ClusterConfig,
        identity: &Identity,
        ports: EnginePorts,
        seed: &EngineSeed,
        hooks: NodeHooks,
    ) -> Result<Box<Engine>, StartError> {
        let metadata = &self.host.metadata;
        let joined = Box::pin(join_region(config, identity, &ports, seed)).await?;
        let mut parts = load_state_parts(config, identity, &ports, &joined)?;
        let is_unchecked = joined.membership.is_none() && !ports.is_replica_id_confirmed;
        if is_unchecked && parts.peers.is_empty() {
            parts.is_replica_id_confirmed =
                parts.peers.list().is_provisional() || Box::pin(self.is_only_member()).await;
        }
        let handles = Arc::new(EngineState::for_placement(parts, self.id, &metadata.catalogs)?);
        let placements = Arc::clone(&metadata.placements);
        let base = Box::pin(EngineBase::open(config, handles, ports, joined, placements)).await?;
        let engine = Box::new(Engine::new(
            config,
            base,
            metadata,
            &self.host.router,
            hooks,
            None,
        )?);
        self.host.include_in_reports(self.id.name, &engine);
        followers::start(
            &engine.components,
            &self.host.global,
            &engine.subtrees().coordinator,
        );
        Box::pin(engine.start(config)).await?;
        Ok(engine)
    }

    /// Returns whether `placement` is the latest definition. An only member starts without a
    /// resync, so an outdated definition would make a wiped region serve an empty copy.
    async fn confirm(&self, placement: &PlacementRecord) -> bool {
        self.set_status(Err(
            "a new copy needs a majority of the cluster's regions".to_owned()
        ));
        let membership = &self.host.metadata.membership;
        let latest = membership.latest_list(Instant::now() + CONFIRM_TIMEOUT).await;
        latest.is_ok_and(|list| list.definition(self.id) == Some(placement))
    }

    /// Returns whether a majority of the cluster confirms that the placement has no other member. A
    /// disk snapshot can predate the addition of a member that has later changes of this region.
    async fn is_only_member(&self) -> bool {
        let deadline = Instant::now() + Duration::from_millis(limits::INCARNATION_CHECK_TIMEOUT_MS);
        let Ok(list) = self.host.metadata.membership.latest_list(deadline).await else {
            return false;
        };
        let placement = list.definition(self.id);
        placement.is_some_and(|placement| placement.linked().eq([self.host.identity().region]))
    }

    /// Returns the nodes that bootstrap the engine's Raft groups, or `None` if no bootstrap is
    /// needed. These are the members of the global engine, which may be fewer than are configured.
    async fn first_nodes(&self, store: &dyn Store) -> Result<Option<BTreeSet<NodeId>>, StartError> {
        let EngineComponents {
            handles,
            coordinator,
            services,
            ..
        } = &self.host.global;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            let stored = stored_bootstrap(store)?;
            if handles.nodes.ids().next().is_none() || stored.region_in_use().is_some() {
                return Ok(None);
            }
            let reason = "waiting for the other nodes of this region: see `atoll node list`";
            self.set_status(Err(reason.to_owned()));
            if let BootstrapState::Recorded(record) = stored {
                return Ok(Some(record.nodes()));
            }
            let scope = PartitionScope::Partition(SYSTEM_PARTITION);
            if coordinator.replicas.catch_up_with_region(scope).await.is_ok() {
                let nodes = services.node_admin.nodes().await.nodes.into_iter();
                let members: BTreeSet<NodeId> = nodes
                    .filter(|node| node.state != NodeState::NotAdded)
                    .map(|node| node.node)
                    .collect();
                if members.contains(&handles.identity.node) {
                    return Ok(Some(members));
                }
            }
            retrier.pause().await;
        }
    }

    /// Completes if the region's members change before the engine has bootstrapped.
    async fn wait_for_other_nodes(&self, store: &dyn Store, seed: &EngineSeed) -> Result<(), StartError> {
        let mut retrier = RetryPolicy::BACKGROUND.start();
        loop {
            retrier.pause().await;
            let nodes = self.first_nodes(store).await?;
            if nodes.is_some() && nodes != seed.first_nodes {
                return Ok(());
            }
        }
    }

    fn prepare(&self, storage: &EngineStorage) -> (Arc<Attempt>, EnginePorts) {
        let supervisor = Arc::new(storage.supervisor.unnamed_subtree());
        let attempt = Arc::new(Attempt {
            followers: supervisor.subtree("coordinator"),
            supervisor,
            fence: CommitGate::new(Arc::clone(&storage.committer)),
            network: self.host.networks.open(self.id),
            is_replica_id_confirmed: Arc::clone(&storage.is_replica_id_confirmed),
            _root: Arc::clone(&storage.supervisor),
        });
        *self.attempt.lock() = Some(Arc::clone(&attempt));
        let is_replica_id_confirmed = storage.is_replica_id_confirmed.load(Ordering::Acquire);
        let ports = EnginePorts {
            supervisor: Arc::clone(&attempt.supervisor),
            store: attempt.fence.store(Arc::clone(&storage.store)),
            committer: Arc::<CommitGate>::clone(&attempt.fence),
            chunks: Arc::clone(&storage.chunks),
            shards: Arc::clone(&storage.shards),
            cold: self
                .host
                .ports
                .cold
                .as_ref()
                .map(|cold| cold.for_placement(self.copy)),
            network: Arc::<PlacementNetwork>::clone(&attempt.network),
            // An empty copy waits for the other members until an operator removes them.
            start_empty: false,
            is_replica_id_confirmed,
            continuity: Arc::clone(&storage.continuity),
            new_incarnation: storage.new_incarnation && !is_replica_id_confirmed,
            scratch: storage.scratch.clone(),
            ..self.host.ports.clone()
        };
        (attempt, ports)
    }

    /// Stops the engine and flushes its writes. If canceled, the next call finishes the work.
    pub(super) async fn stop(&self, deadline: Instant) {
        let Some(attempt) = self.attempt.lock().clone() else {
            return;
        };
        attempt.followers.cancel();
        self.host.router.detach(self.id.name);
        self.host.metadata.placements.unregister(self.id.name);
        self.set_status(Err("the engine has stopped".to_owned()));
        let running = self.running.lock().take();
        if let Some(mut running) = running {
            let is_confirmed = running.components.handles.local_replica.is_confirmed();
            attempt
                .is_replica_id_confirmed
                .fetch_or(is_confirmed, Ordering::AcqRel);
            running.components.handles.admissions.stop();
            Box::pin(running.hand_over(deadline)).await;
            Box::pin(running.close()).await;
        }
        attempt.network.close();
        attempt.supervisor.stop().await;
        // Even if the flush fails, all earlier writes have completed.
        if let Err(error) = attempt.fence.close().await {
            tracing::warn!(placement = %self.id.name, error = %error_chain(&error), "failed to flush the placement's store");
        }
        *self.attempt.lock() = None;
    }
}
