//! The part of a node that runs on abstract ports. [`Node`](crate::Node) supplies the real ports,
//! and the simulator supplies simulated ports.

use std::sync::Arc;

use atoll_api::{ApiService, EngineRouter};
use atoll_cluster::EngineState;
use atoll_coordinator::Coordinator;
use atoll_coordinator::request::Executor;
use atoll_coordinator::routing::PlacementRouter;
use atoll_core::config::ClusterConfig;
use atoll_core::model::RequestError;
use atoll_net::QuicNetwork;
use atoll_objects::ObjectLayer;
use atoll_replication::partition::PartitionHandle;
use atoll_services::admin::{ConfigurationView, ReloadMode};
use atoll_services::{ClusterMetadata, ServiceLayer};
use atoll_storage::Identity;
use futures_util::future::{OptionFuture, join};
use tokio::time::Instant;

use crate::bootstrap::join_region;
use crate::cold;
use crate::engine::{Engine, EngineBase, EngineSeed, load_state_parts};
use crate::hooks::NodeHooks;
use crate::placements::{Engines, HostParts, PlacementHost};
use crate::ports::NodePorts;
use crate::renewal::{Issuer, Renewer};
use crate::start_error::StartError;

/// A running node without its listeners: the cluster metadata, the HTTP service and the engines.
/// The caller passes HTTP requests to [`Self::http_service`].
pub struct NodeCore {
    global: Box<Engine>,
    /// Runs the engines of placements. `None` if the ports have no storage for them.
    host: Option<PlacementHost>,
    engines: Arc<Engines>,
    metadata: Arc<ClusterMetadata>,
    http_service: ApiService,
}

impl NodeCore {
    /// Starts the global engine, the node-wide services and the engines of placements.
    pub async fn start(
        cluster: &ClusterConfig,
        identity: &Identity,
        mut ports: NodePorts,
        mut hooks: NodeHooks,
    ) -> Result<Self, StartError> {
        let cold = cold::attach(cluster, identity.region, &mut ports).await?;
        let engine_ports = ports.for_global_engine();
        let seed = EngineSeed::global(cluster, identity, &engine_ports)?;
        let joined = Box::pin(join_region(cluster, identity, &engine_ports, &seed)).await?;
        let networks = joined.peers.placement_networks();

        let engines = Arc::<Engines>::default();
        let hosted = Arc::clone(&engines);
        let pending = Box::new(move || hosted.pending());
        let parts = load_state_parts(cluster, identity, &engine_ports, &joined)?;
        let handles = Arc::new(EngineState::global(parts, ports.access, ports.audit, pending)?);
        let placements = Arc::new(PlacementRouter::from(&*handles));
        let base = Box::pin(EngineBase::open(
            cluster,
            Arc::clone(&handles),
            engine_ports.clone(),
            joined,
            placements,
        ))
        .await?;
        base.coordinator.register_as_global();
        let peers = Arc::clone(&handles.peers);
        handles.conditions.add_probe(move || peers.suspension_condition());
        if cluster.backups.iter().any(|backup| backup.restore_required) {
            handles.namespaces.restore.require();
        }

        let metadata = Arc::new(ClusterMetadata::new(
            cluster,
            &handles,
            &base.coordinator,
            ports.fingerprint,
        )?);
        let cold_claim = cold.map(|cold| cold.claim(&metadata.sites, &handles.conditions));
        let placement_hooks = hooks.without_metrics();
        let render = hooks.render_metrics;
        let hosted = Arc::clone(&engines);
        hooks.render_metrics = Box::new(move |global| hosted.add_metrics(render(global)));
        let router = Arc::new(EngineRouter::new(&handles));
        let global = Box::new(Engine::new(cluster, base, &metadata, &router, hooks, cold_claim)?);
        let http_service = ApiService::new(Arc::clone(&global.api));
        global.relay_handler.set(http_service.relay_handler());

        let subtrees = global.subtrees();
        Arc::clone(&metadata.bandwidth).start(ports.network, &subtrees.coordinator);
        Box::pin(global.start(cluster)).await?;
        metadata.start(&subtrees.coordinator);
        metadata.start_sites(cluster, &subtrees.backup);

        let host = ports.placements.zip(networks).map(|(storage, networks)| {
            PlacementHost::start(HostParts {
                config: cluster.clone(),
                ports: engine_ports,
                hooks: placement_hooks,
                storage,
                networks,
                global: global.components.clone(),
                metadata: Arc::clone(&metadata),
                engines: Arc::clone(&engines),
                router,
            })
        });
        if let Some(host) = &host {
            host.wait_for_boot().await;
        }
        Ok(Self {
            global,
            host,
            engines,
            metadata,
            http_service,
        })
    }

    /// Returns the service that handles the HTTP requests for all engines.
    pub fn http_service(&self) -> ApiService {
        self.http_service.clone()
    }

    /// Returns the metadata that all engines share.
    pub fn metadata(&self) -> &ClusterMetadata {
        &self.metadata
    }

    /// Returns the engines of placements.
    pub fn placement_engines(&self) -> &Arc<Engines> {
        &self.engines
    }

    /// Returns the global engine's state.
    pub fn handles(&self) -> &Arc<EngineState> {
        &self.global.components.handles
    }

    /// Returns the global engine's partitions in ID order.
    pub fn partitions(&self) -> &Arc<[PartitionHandle]> {
        &self.coordinator().handles
    }

    /// Returns the global engine's coordinator.
    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.global.components.coordinator
    }

    /// Returns the global engine's executor.
    pub fn executor(&self) -> &Arc<Executor> {
        &self.coordinator().executor
    }

    /// Returns the global engine's object layer.
    pub fn object_layer(&self) -> &ObjectLayer {
        &self.global.components.objects
    }

    /// Returns the global engine's services.
    pub fn services(&self) -> &ServiceLayer {
        &self.global.components.services
    }

    /// Starts the renewal of certificates, and handles the requests of nodes that join or renew.
    pub(crate) fn start_enrollment(
        &self,
        cluster: &ClusterConfig,
        renewer: Arc<Renewer>,
        network: &QuicNetwork,
    ) {
        let supervisor = &self.global.subtrees().coordinator;
        let dir = renewer.dir.clone();
        renewer.start(Arc::clone(self.handles()), supervisor);
        let enroller = &self.services().enroller;
        // Other clusters accept no connections without a client certificate.
        if enroller.is_none() && !dir.has_online_ca().unwrap_or(false) {
            return;
        }
        let engine = Arc::clone(self.handles());
        let joins = Issuer::start(cluster, dir, engine, network.accept_joins(), supervisor);
        if let Some(enroller) = enroller {
            Arc::clone(enroller).serve(joins, supervisor);
        }
    }

    /// Reloads the configuration.
    pub fn reload_configuration(&self) -> Result<ConfigurationView, RequestError> {
        self.services()
            .node_admin
            .reload_configuration(ReloadMode::KeepIncarnation)
    }

    /// Makes health probes report that the node should receive no traffic. Incoming requests are
    /// still served.
    pub fn leave(&self) {
        self.handles().admissions.start_draining();
        for engine in self.engines.running() {
            engine.handles.admissions.start_draining();
        }
    }

    /// Rejects new requests. Admitted requests run to completion.
    pub fn stop_admitting(&self) {
        self.handles().admissions.stop();
        for engine in self.engines.running() {
            engine.handles.admissions.stop();
        }
    }

    /// Returns the number of admitted requests that have not completed.
    pub fn requests_in_flight(&self) -> usize {
        self.handles().admissions.in_flight()
    }

    /// Drains the partitions until `deadline`, then closes links and stops the actors.
    pub async fn stop(mut self, deadline: Instant) {
        // The engines of placements use the global engine's network, so they stop first.
        let engines = self.host.take().map(|host| Box::pin(host.stop(deadline)));
        join(OptionFuture::from(engines), self.global.hand_over(deadline)).await;
        Box::pin(self.global.close()).await;
    }
}
