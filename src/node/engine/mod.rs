//! An engine: one store with its partitions, region list and workers (decision 0125).
//!
//! The global engine and the engine of each placement are built by the same steps:
//!
//! 1. [`join_region`](crate::bootstrap::join_region) connects to the region's other nodes.
//! 2. [`EngineBase::open`] starts the partitions and builds the coordinator.
//! 3. [`Engine::new`] adds the layers that use the node's [`ClusterMetadata`].
//! 4. [`Engine::start`] starts Raft, replication and the workers.

mod base;
mod seed;

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{EngineApi, EngineApiParts, EngineRouter, RenderMetrics, s3};
use atoll_cluster::EngineState;
use atoll_cluster::rpc::RequestHandlerSlot;
use atoll_coordinator::Coordinator;
use atoll_core::config::ClusterConfig;
use atoll_objects::ObjectLayer;
use atoll_replication::maintenance::reclaim;
use atoll_replication::maintenance::watch::LagObserver;
use atoll_services::backup::ColdClaim;
use atoll_services::{ClusterMetadata, ErasureParts, ServiceLayer, ServiceParts};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::hooks::NodeHooks;
use crate::peer_requests::PeerHandler;
use crate::start_error::StartError;
use crate::wiring;

pub(crate) use base::{EngineBase, Subtrees, load_state_parts};
pub use seed::EngineSeed;

/// Generous estimate of the round-trip time to the farthest region.
const REGION_ROUND_TRIP: Duration = Duration::from_millis(500);
/// Time that a stopping node must receive no requests before it assumes that peers have stopped
/// forwarding to it. For comparison, peers retry rejected requests every 20 ms.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that a stopping node waits for requests to cease. Long enough for an election if a
/// leadership transfer failed.
const LINGER_MAX: Duration = Duration::from_secs(3);

/// The layers of one engine. Holding them does not keep the engine's workers running.
#[derive(Clone)]
pub struct EngineComponents {
    pub handles: Arc<EngineState>,
    pub coordinator: Arc<Coordinator>,
    pub objects: Arc<ObjectLayer>,
    pub(crate) services: Arc<ServiceLayer>,
}

/// Owns the components and workers of one engine. Dropping it cancels the workers.
pub(crate) struct Engine {
    base: EngineBase,
    pub(crate) components: EngineComponents,
    pub(crate) api: Arc<EngineApi>,
    /// Receives the HTTP requests that other nodes forward to this engine.
    pub(crate) relay_handler: Arc<RequestHandlerSlot>,
    pub(crate) metrics: Arc<RenderMetrics>,
    lag: Arc<dyn LagObserver>,
    /// The engine serves requests from peers until this value is dropped.
    _peer_handler: Arc<PeerHandler>,
}

impl Engine {
    /// Builds the upper layers. The engine's backup service maintains `cold_claim`.
    pub(crate) fn new(
        cluster: &ClusterConfig,
        base: EngineBase,
        metadata: &ClusterMetadata,
        router: &Arc<EngineRouter>,
        hooks: NodeHooks,
        cold_claim: Option<ColdClaim>,
    ) -> Result<Self, StartError> {
        let handles = Arc::clone(&base.handles);
        let coordinator = Arc::clone(&base.coordinator);
        let cold = base.ports.cold.clone();
        let objects = ObjectLayer::new(
            cluster,
            &handles,
            &coordinator,
            cold,
            s3::buckets::lifecycle::rules,
        )?;
        let object_service = objects.new_service(cluster);
        let requests = Arc::clone(&hooks.requests);
        let parts = ServiceParts {
            objects: object_service.clone(),
            sinks: Arc::clone(&base.ports.sinks),
            network: Arc::clone(&base.ports.network),
            credentials: hooks.credentials,
            request_totals: Arc::new(move || requests.totals()),
            placement_listeners: base.joined.peers.placement_listeners(),
            configuration: hooks.configuration,
            encryption: hooks.encryption,
            scratch: base.ports.scratch.clone(),
            backup_io: Arc::clone(&base.ports.backup_io),
            cold_claim,
        };
        let services = ServiceLayer::new(cluster, &handles, metadata, &coordinator, &objects, parts);
        let components = EngineComponents {
            handles,
            coordinator,
            objects: Arc::new(objects),
            services: Arc::new(services),
        };

        let measured = components.clone();
        let render = hooks.render_metrics;
        let metrics: Arc<RenderMetrics> = Arc::new(Box::new(move || render(&measured)));
        let page = Arc::clone(&metrics);
        let api = EngineApi::new(EngineApiParts {
            config: cluster,
            state: &components.handles,
            coordinator: &components.coordinator,
            objects: object_service,
            import_sources: Arc::clone(&base.ports.import_sources),
            services: &components.services,
            metadata,
            engines: Arc::clone(router),
            observer: hooks.requests,
            render_metrics: Box::new(move || page()),
        });
        let relay_handler = Arc::<RequestHandlerSlot>::default();
        let peer_handler =
            wiring::peer_requests::install(&components, metadata, &api, Arc::clone(&relay_handler));
        Ok(Self {
            base,
            components,
            api,
            relay_handler,
            metrics,
            lag: hooks.lag,
            _peer_handler: peer_handler,
        })
    }

    /// Starts the Raft groups, connects to the other regions and starts the workers.
    pub(crate) async fn start(&self, cluster: &ClusterConfig) -> Result<(), StartError> {
        let EngineBase {
            subtrees,
            joined,
            ports,
            ..
        } = &self.base;
        let EngineComponents {
            handles,
            coordinator,
            objects,
            services,
        } = &self.components;
        let partitions = &coordinator.handles;
        if let Some(groups) = &self.base.groups {
            groups.start(&joined.service).await;
        }
        wiring::replication::connect_regions(
            &joined.peers,
            &joined.fenced,
            handles,
            partitions,
            Arc::clone(&self.base.shippers),
            &subtrees.replication,
        )
        .await?;
        coordinator.start(handles, &subtrees.coordinator);
        services.start_admin(&subtrees.coordinator);
        wiring::replication::resyncer(handles, partitions, ports.start_empty).start(&subtrees.maintenance);
        wiring::maintenance::start_health_watch(handles, Arc::clone(&self.lag), &subtrees.health);
        wiring::maintenance::start_purge(handles, cluster, partitions, &subtrees.maintenance);
        wiring::maintenance::start_search(handles, partitions, &subtrees.maintenance);
        reclaim::start(handles.database.clone(), &subtrees.maintenance);
        let interval = cluster.storage.scrub_interval;
        wiring::maintenance::scrubber(handles, partitions, coordinator.raft.clone(), interval)
            .start(&subtrees.maintenance);
        let parts = ErasureParts {
            redactor: wiring::maintenance::redactor(handles, cluster, partitions),
            sweeper: objects.start(cluster, &subtrees.objects),
            compactor: objects.start_packs(&subtrees.packs),
        };
        services.start_erasures(handles, coordinator, parts, &subtrees.erasure);
        self.api.start_access_logs(&subtrees.objects);
        self.api.start_imports(&subtrees.objects);
        services.feeds.start(&subtrees.feeds);
        services.sinks.start(&subtrees.feeds);
        services.backups.start(&subtrees.backup);
        Ok(())
    }

    /// Returns the supervisors for additional workers that must stop with this engine.
    pub(crate) fn subtrees(&self) -> &Subtrees {
        &self.base.subtrees
    }

    /// Drains the partitions and transfers their leadership to other nodes.
    pub(crate) async fn hand_over(&mut self, deadline: Instant) {
        let handles = &self.base.handles;
        let subtrees = &self.base.subtrees;
        let node = handles.identity.node;
        self.api.flush_access_logs(deadline).await;
        for partition in self.base.coordinator.handles.iter() {
            if timeout_at(deadline, partition.drain()).await.is_err() {
                tracing::warn!(%node, partition = %partition.partition(), "the partition did not drain in time");
            }
        }
        // Wait for these workers only at the end. A worker that is blocked in a disk read would
        // otherwise use up the time for the leadership transfers.
        subtrees.maintenance.cancel();
        subtrees.objects.cancel();
        subtrees.packs.cancel();
        subtrees.erasure.cancel();
        subtrees.feeds.cancel();
        subtrees.backup.cancel();
        if let Some(groups) = self.base.groups.take() {
            let peers_notified_at =
                Instant::now() + handles.replication.heartbeat_interval + REGION_ROUND_TRIP;
            groups.stop(deadline).await;
            // Other regions try this node first until a heartbeat reports that it leads no
            // partitions. Stay up until then: a rejected write is retried on the next node, but a
            // closed connection leaves its outcome unknown.
            if !handles.peers.is_empty() {
                sleep_until(peers_notified_at.min(deadline)).await;
            }
            // Nodes in this region also forward here until they discover the next leader. Bound the
            // wait, because a leader may never be elected.
            let quiet = handles.admissions.wait_until_quiet(QUIET_PERIOD);
            let _ = timeout_at(deadline.min(Instant::now() + LINGER_MAX), quiet).await;
        }
    }

    /// Closes the links and stops the actors.
    pub(crate) async fn close(self) {
        let subtrees = &self.base.subtrees;
        self.base.joined.peers.stop().await;
        self.base.ports.network.shutdown().await;
        subtrees.maintenance.stop().await;
        subtrees.objects.stop().await;
        subtrees.packs.stop().await;
        subtrees.erasure.stop().await;
        subtrees.feeds.stop().await;
        subtrees.backup.stop().await;
        subtrees.replication.stop().await;
        subtrees.partitions.stop().await;
        subtrees.coordinator.stop().await;
        subtrees.health.stop().await;
    }
}
