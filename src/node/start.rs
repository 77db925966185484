//! Starting and stopping a node.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::audit::{AuditCall, AuditLog};
use atoll_cluster::metadata::AccessRules;
use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{NodeId, RegionId};
use atoll_core::model::limits;
use atoll_net::QuicNetwork;
use atoll_net::certificates::HttpsCertificate;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Store, StoreError};
use atoll_runtime::env::{Clock as _, Network as _, SystemClock, SystemEntropy, error_chain};
use atoll_runtime::supervision::Supervisor;
use atoll_services::admin::{ConfigProvider, EncryptionAdmin, ReloadMode};
use atoll_services::backup::system_io;
use atoll_services::cdc::sink::NetworkSinks;
use atoll_storage::{
    CommitterThread, DirectoryFingerprint, DiskOwner, Disks, FileChunks, FileShards, Identity, RocksStore,
    permissions, read as read_identity,
};
use axum::http::StatusCode;

use crate::access::access_rules;
use crate::cold;
use crate::encryption::{ActiveDataKey, KeyDirectories};
use crate::fence::CommitGate;
use crate::forced_incarnation::RetiredIncarnations;
use crate::hooks::NodeHooks;
use crate::metrics::NodeMetrics;
use crate::node_core::NodeCore;
use crate::open::{SCRATCH_DIRECTORY, open_store, retire_incarnation};
use crate::options::NodeOptions;
use crate::placements::DiskStorage;
use crate::ports::NodePorts;
use crate::reloadable_server::ReloadableServer;
use crate::renewal::Renewer;
use crate::servers::{Listeners, Servers};
use crate::start_error::{StartError, with_component};
use crate::wiring::net::{bind, https_certificate, rebind, watch_disks, watch_threads};

/// Interval between checks for in-flight requests during a stop. Polling keeps notifications out of
/// the request path.
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The hook of [`Node::start_with`].
pub type BeforeServing =
    Box<dyn FnOnce(Arc<ReloadableServer>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// Resources that survive a configuration reload.
struct NodeResources {
    options: NodeOptions,
    /// Root of the node's supervision tree.
    supervisor: Arc<Supervisor>,
    /// Subtrees that watch the writer threads and the HTTPS certificate.
    _subtrees: [Supervisor; 2],
    /// Whether the region has confirmed that its replica ID is safe to write under. The
    /// confirmation survives a reload, because the store stays open and the disk cannot be rolled
    /// back in the meantime.
    is_replica_id_confirmed: bool,
    continuity: Arc<Continuity>,
    store: Arc<RocksStore>,
    chunks: Arc<FileChunks>,
    shards: Arc<FileShards>,
    disks: Disks,
    placements: Arc<DiskStorage>,
    encryption: Option<Arc<ActiveDataKey>>,
    identity: Identity,
    committer: Arc<CommitterThread>,
    metrics: Arc<NodeMetrics>,
    audit: Arc<AuditLog>,
    configuration: Arc<dyn ConfigProvider>,
    /// Certificate presented to clients, if HTTPS is enabled.
    https: Option<Arc<HttpsCertificate>>,
}

/// The node components that a configuration reload rebuilds, and the fence that blocks their writes
/// once they are stopped.
struct Components {
    core: NodeCore,
    fence: Arc<CommitGate>,
}

/// A running node.
pub struct Node {
    http_address: SocketAddr,
    resources: NodeResources,
    /// The running components. `None` only during a configuration reload or after a failed reload.
    components: Option<Components>,
    /// Write fence of the components that a reload has stopped. Retained until their pending writes
    /// are known to be durable.
    unflushed: Option<Arc<CommitGate>>,
    /// Incarnations that a reload has retired, but that no election had replaced when it ended.
    retired: Option<RetiredIncarnations>,
    server: Arc<ReloadableServer>,
    servers: Servers,
    drain: Duration,
    grace: Duration,
}

impl Node {
    /// Starts a node and returns once it is serving.
    ///
    /// `configuration` reports the active configuration and receives reload requests, which the
    /// caller must apply with [`Self::reload`]. On error, the ports are released and all supervised
    /// activities are canceled.
    pub async fn start(
        cluster: &ClusterConfig,
        options: NodeOptions,
        configuration: Arc<dyn ConfigProvider>,
    ) -> Result<Self, StartError> {
        Self::start_with(cluster, options, configuration, None).await
    }

    /// Like [`Self::start`], but first runs `before_serving`, which can send requests to the node
    /// while the connections of clients are still queued.
    pub async fn start_with(
        cluster: &ClusterConfig,
        options: NodeOptions,
        configuration: Arc<dyn ConfigProvider>,
        before_serving: Option<BeforeServing>,
    ) -> Result<Self, StartError> {
        let (region, node) = cluster.node(&options.node)?;
        if region.id != options.region {
            return Err(StartError::RegionMismatch {
                node: node.id,
                found: region.id,
                given: options.region,
            });
        }
        let supervisor = Arc::new(Supervisor::root(node.id));
        let storage = supervisor.subtree("storage");
        let api = supervisor.subtree("api");
        Box::pin(Renewer::new(cluster, &options)?.prepare()).await?;
        // Bind first, to fail before opening the store if a port is unavailable.
        let listeners = Listeners::bind(node).await?;
        let http_address = listeners.http_address()?;
        let access = access_rules(cluster, &options, http_address)?;
        let https = https_certificate(cluster, &options, &api)?;
        let network = bind(cluster, &options, &supervisor).await?;
        // This raises the open file limit, which the store reads when it opens.
        let limits = listeners.limits(cluster, options.nodes_in_process);
        permissions::restrict(&options.data);
        let directories = KeyDirectories::local(&options.data, &options.certificates);
        let encryption =
            ActiveDataKey::start(cluster, options.region, &directories, &node.disks, &storage).await?;
        let data = options.data.clone();
        let reserve = cluster.storage.disk_reserve_bytes;
        let configured = node.disks.clone();
        let owner = DiskOwner {
            node: format!("{}/{}/{}", cluster.cluster, region.id, node.id),
            data_key: encryption
                .as_ref()
                .map(|encryption| encryption.cipher.fingerprint().to_owned()),
            has_peers: cluster.nodes().count() > 1,
        };
        let open_disks = move || {
            let disks = Disks::new(&data, reserve).owned_by(owner);
            disks.configure(&configured).map(|()| disks)
        };
        let opened = open_store(cluster, &options, open_disks, encryption.as_deref()).await?;
        watch_disks(&opened.disks, &storage);

        let metrics = Arc::new(NodeMetrics::default());
        let store: Arc<dyn Store> = Arc::<RocksStore>::clone(&opened.store);
        cold::validate(cluster, &options, &[(None, Arc::clone(&store))]).await?;
        let committer = CommitterThread::start(store, Arc::<NodeMetrics>::clone(&metrics));
        let committer = Arc::new(with_component("the committer", committer)?);
        let audit = Arc::new(with_component(
            "the audit log",
            audit_log(&options, &opened.store),
        )?);
        watch_threads(&committer, &opened.chunks, &audit, &storage);
        let resources = NodeResources {
            placements: Arc::new(DiskStorage::new(
                &options,
                opened.disks.clone(),
                encryption.clone(),
            )),
            encryption,
            options,
            supervisor,
            _subtrees: [storage, api],
            is_replica_id_confirmed: false,
            continuity: opened.continuity,
            store: opened.store,
            chunks: opened.chunks,
            shards: opened.shards,
            disks: opened.disks,
            identity: opened.identity,
            committer,
            metrics,
            audit,
            configuration,
            https,
        };
        let components = resources.assemble(cluster, network, access).await?;
        let server = ReloadableServer::new(components.core.http_service());
        if let Some(hook) = before_serving {
            hook(Arc::clone(&server)).await;
        }
        let https = resources.https.as_ref();
        let servers = Servers::start(listeners, &limits, https, &server, &resources.supervisor);
        Ok(Self {
            http_address,
            resources,
            components: Some(components),
            unflushed: None,
            retired: None,
            server,
            servers,
            drain: cluster.http.drain,
            grace: cluster.http.shutdown_grace,
        })
    }

    /// Applies a new configuration by gracefully stopping and rebuilding the node's components. The
    /// process, store and HTTP listener stay up, and requests are queued in the meantime. The
    /// caller must have checked that the change is safe for the stored data
    /// ([`ClusterConfig::validate_reload`]). [`ReloadMode::NewIncarnation`] has the effect of
    /// [`NodeOptions::new_incarnation`]; check [`Self::is_incarnation_pending`] afterward.
    ///
    /// After an error, the node may not be serving. The caller can then reload the previous
    /// configuration.
    pub async fn reload(&mut self, cluster: &ClusterConfig, mode: ReloadMode) -> Result<(), StartError> {
        let access = access_rules(cluster, &self.resources.options, self.http_address)?;
        if let Some(running) = &self.components
            && let Some(auth_key) = &access.auth_key
        {
            let lost = running.core.metadata().kms_keys.find_lost_with(auth_key).await;
            if let Some(name) = with_component("the check of auth.key", lost)? {
                return Err(StartError::AuthKeyInUse(name));
            }
        }
        self.reload_storage(cluster).await?;
        let deadline = tokio::time::Instant::now() + self.grace;
        self.server.close(deadline).await;
        if let Some(components) = self.components.take() {
            // An ordinary reload must not cancel a forced incarnation that has not started yet.
            let earlier = self.retired.take();
            let is_pending = earlier.is_some_and(|earlier| earlier.are_in_use(&components.core));
            if mode == ReloadMode::NewIncarnation || is_pending {
                self.retired = RetiredIncarnations::of(&components.core);
            }
            finish_requests(&components.core, self.id(), deadline).await;
            // Reject forwarded requests, so that other nodes retry them on the next leader.
            components.core.stop_admitting();
            self.resources.is_replica_id_confirmed |= components.core.handles().local_replica.is_confirmed();
            components.core.stop(deadline).await;
            self.unflushed = Some(components.fence);
        }
        if let Some(fence) = &self.unflushed {
            // Fence off any remaining tasks and flush their writes before the new components read
            // the store.
            fence.close().await?;
            self.unflushed = None;
        }
        if mode == ReloadMode::NewIncarnation || self.retired.is_some() {
            self.resources.force_new_incarnation().await?;
        }
        let network = rebind(cluster, &self.resources.options, &self.resources.supervisor).await?;
        let components = self.resources.assemble(cluster, network, access).await?;
        if let Some(enroller) = &components.core.services().enroller {
            enroller.shared.wait_for_reconnects().await;
        }
        if let Some(retired) = &self.retired
            && retired.wait_until_replaced(&components.core).await
        {
            self.retired = None;
        }
        self.server.open(components.core.http_service());
        self.components = Some(components);
        self.servers
            .set_limits(cluster, self.resources.options.nodes_in_process);
        self.drain = cluster.http.drain;
        self.grace = cluster.http.shutdown_grace;
        Ok(())
    }

    /// Returns whether the last reload ended before a forced new incarnation had started everywhere.
    pub fn is_incarnation_pending(&self) -> bool {
        self.retired.is_some()
    }

    /// Applies the disks and the cold tier of a new configuration. Changes nothing on error.
    async fn reload_storage(&mut self, cluster: &ClusterConfig) -> Result<(), StartError> {
        let resources = &mut self.resources;
        let global: Arc<dyn Store> = Arc::<RocksStore>::clone(&resources.store);
        let mut stores = vec![(None, global)];
        let engines = self
            .components
            .iter()
            .flat_map(|running| running.core.placement_engines().running());
        stores.extend(engines.map(|engine| (Some(engine.copy), Arc::clone(&engine.handles.database.store))));
        cold::validate(cluster, &resources.options, &stores).await?;
        let disks = resources.disks.clone();
        let (_, node) = cluster.node(&resources.options.node)?;
        let configured = node.disks.clone();
        with_component(
            "the disks",
            tokio::task::spawn_blocking(move || disks.configure(&configured)).await,
        )??;
        Ok(())
    }

    /// Requests a configuration reload on SIGHUP, with the same effect as the reload API.
    pub fn request_reload(&self) {
        let Some(components) = &self.components else {
            return;
        };
        let result = components.core.reload_configuration();
        let call = AuditCall {
            who: "node".to_owned(),
            action: "config.reload".to_owned(),
            parameters: [("signal".to_owned(), "SIGHUP".to_owned())].into(),
            ..AuditCall::default()
        };
        let now = components.core.handles().clock.now();
        let status = if result.is_ok() {
            StatusCode::OK
        } else {
            StatusCode::BAD_REQUEST
        };
        self.resources.audit.record_optional(now, call, status.as_u16());
        if let Err(error) = result {
            tracing::error!(node = %self.id(), error = %error_chain(&error), "failed to reload the configuration");
        }
    }

    pub fn id(&self) -> NodeId {
        self.resources.options.node
    }

    pub fn region(&self) -> RegionId {
        self.resources.options.region
    }

    /// Returns the registry of the node's supervision tree.
    #[cfg(any(test, feature = "testing"))]
    pub fn workers(&self) -> &atoll_runtime::supervision::Registry {
        self.resources.supervisor.registry()
    }

    /// Returns the node's URL for clients on the same machine.
    pub fn url(&self) -> String {
        let scheme = if self.resources.https.is_some() {
            "https"
        } else {
            "http"
        };
        format!("{scheme}://{}", self.http_address)
    }

    /// Fails health probes but keeps serving for `[http] drain_ms`, so that load balancers can move
    /// traffic away. Call this before [`Self::stop`] if the node is behind a load balancer.
    pub async fn drain(&self) {
        if let Some(components) = &self.components
            && !self.drain.is_zero()
        {
            components.core.leave();
            self.servers.leave();
            tokio::time::sleep(self.drain).await;
        }
    }

    /// Stops admitting requests, finishes in-flight requests, and closes the links and the store.
    pub async fn stop(self) {
        let id = self.id();
        let deadline = tokio::time::Instant::now() + self.grace;
        if let Some(components) = self.components {
            components.core.stop_admitting();
            self.servers.stop();
            finish_requests(&components.core, id, deadline).await;
            components.core.stop(deadline).await;
        }
        self.servers.finish(deadline).await;
        // Flush the last audit log entries.
        let _ = self.resources.audit.head().await;
        self.resources.supervisor.stop().await;
        self.resources.placements.close_all().await;
        let committer = Arc::clone(&self.resources.committer);
        let store = Arc::clone(&self.resources.store);
        let chunks = Arc::clone(&self.resources.chunks);
        // Closing blocks on disk I/O. The store closes when its last reference is dropped.
        let close = move || {
            chunks.close();
            committer.close();
            store.cancel_compactions();
        };
        let _ = tokio::task::spawn_blocking(close).await;
        tracing::info!(node = %id, "stopped");
    }
}

impl NodeResources {
    /// Makes every engine continue as a new incarnation. The components must have stopped.
    async fn force_new_incarnation(&mut self) -> Result<(), StartError> {
        let now = SystemClock::with_offset_ms(self.options.clock_offset_ms).now();
        retire_incarnation(&self.store, self.options.data.clone(), now).await?;
        self.options.new_incarnation = true;
        self.is_replica_id_confirmed = false;
        self.placements.force_new_incarnation(now).await
    }

    async fn assemble(
        &self,
        cluster: &ClusterConfig,
        network: Arc<QuicNetwork>,
        access: AccessRules,
    ) -> Result<Components, StartError> {
        let renewer = Renewer::new(cluster, &self.options)?;
        let fence = CommitGate::new(Arc::<CommitterThread>::clone(&self.committer));
        self.audit.configure(&cluster.audit, access.auth_key.clone());
        let ports = NodePorts {
            supervisor: Arc::clone(&self.supervisor),
            clock: Arc::new(SystemClock::with_offset_ms(self.options.clock_offset_ms)),
            entropy: Arc::new(SystemEntropy),
            store: fence.store(Arc::<RocksStore>::clone(&self.store)),
            committer: Arc::<CommitGate>::clone(&fence),
            // Chunks need no fence, because late writes by the old components cannot interfere with
            // the new components.
            chunks: Arc::<FileChunks>::clone(&self.chunks),
            shards: Arc::<FileShards>::clone(&self.shards),
            cold: None,
            network: Arc::<QuicNetwork>::clone(&network),
            sinks: Arc::new(NetworkSinks),
            import_sources: Arc::new(atoll_api::s3::import::connect),
            blocking: BlockingWork::Threads,
            raft_entries_kept: limits::RAFT_ENTRIES_RETAINED,
            supported_level: FeatureLevel::LATEST,
            start_empty: self.options.start_empty,
            is_replica_id_confirmed: self.is_replica_id_confirmed,
            continuity: Arc::clone(&self.continuity),
            new_incarnation: self.options.new_incarnation && !self.is_replica_id_confirmed,
            tracing: self.options.tracing.clone(),
            access,
            audit: Some(Arc::clone(&self.audit)),
            backup_io: system_io(),
            scratch: self.options.data.join(SCRATCH_DIRECTORY),
            fingerprint: with_component(
                "the data directory",
                DirectoryFingerprint::read(&self.options.data),
            )?,
            placements: Some(Arc::<DiskStorage>::clone(&self.placements)),
        };
        let metrics = Arc::clone(&self.metrics);
        let store = Arc::clone(&self.store);
        let credentials = network.credentials();
        let read_credentials = Arc::clone(&credentials);
        let https = self.https.clone();
        let encryption = self.encryption.clone();
        let hooks = NodeHooks {
            credentials,
            encryption: encryption.clone().map(|encryption| encryption as _),
            render_metrics: Box::new(move |engine| {
                let encryption = encryption.as_deref().map(EncryptionAdmin::view);
                metrics.render(
                    engine,
                    &store,
                    &read_credentials(),
                    https.as_deref(),
                    encryption.as_ref(),
                )
            }),
            requests: Arc::<NodeMetrics>::clone(&self.metrics),
            lag: Arc::<NodeMetrics>::clone(&self.metrics),
            configuration: Arc::clone(&self.configuration),
        };
        // Reread the identity, because a new incarnation may have started since the store was
        // opened.
        let identity = read_identity(self.store.as_ref(), &self.options.data)?.unwrap_or(self.identity);
        let started = NodeCore::start(cluster, &identity, ports, hooks).await;
        if started.is_err() {
            // Accepted connections would otherwise keep the port bound.
            network.shutdown().await;
        }
        let core = started?;
        core.start_enrollment(cluster, renewer, &network);
        if let Some(dev_cluster) = &self.options.dev_cluster {
            dev_cluster.register(&core.http_service());
        }
        Ok(Components { core, fence })
    }
}

/// Opens the audit log for appending. While the disk is too full for the store to accept writes,
/// best-effort audit entries, such as the record of a SIGHUP reload, are dropped.
fn audit_log(options: &NodeOptions, store: &Arc<RocksStore>) -> std::io::Result<AuditLog> {
    let store = Arc::downgrade(store);
    let has_space = move || {
        let checked = store.upgrade().map(|store| store.check_writable(0));
        !matches!(checked, Some(Err(StoreError::DiskFull { .. })))
    };
    AuditLog::start(&options.data, options.node, Box::new(has_space))
}

/// Waits until all admitted requests complete or `deadline` passes.
async fn finish_requests(core: &NodeCore, node: NodeId, deadline: tokio::time::Instant) {
    while core.requests_in_flight() > 0 && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(FINISH_POLL_INTERVAL).await;
    }
    let unfinished = core.requests_in_flight();
    if unfinished > 0 {
        tracing::warn!(%node, unfinished, "requests did not finish within shutdown_grace_ms");
    }
}
