//! Starting and stopping a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::auth::audit::{AuditLog, Call};
use crate::config::ClusterConfig;
use crate::context::access::AccessRules;
use crate::context::configuration::Configuration;
use crate::context::tracer::TraceOptions;
use crate::model::ids::{NodeId, RegionId};
use crate::model::limits;
use crate::node::access::access_rules;
use crate::node::assemble::{Assembly, NodePorts, NodeSurface};
use crate::node::fence::Fence;
use crate::node::metrics::NodeMetrics;
use crate::node::open::open_store;
use crate::node::reloadable_server::ReloadableServer;
use crate::node::servers::{Listeners, Servers, resolve};
use crate::node::start_error::{StartError, part};
use crate::ports::blocking::BlockingWork;
use crate::ports::clock::{Clock as _, SystemClock};
use crate::ports::entropy::SystemEntropy;
use crate::ports::error_chain;
use crate::ports::link::Network as _;
use crate::ports::store::{Store, StoreError};
use crate::storage::{CommitterThread, FileChunks, Identity, RocksStore, permissions, read as read_identity};
use crate::transport::certificates::{CertificateFolder, HttpsCertificate, NodeName};
use crate::transport::{BindError, QuicConfig, QuicNetwork};

/// How long a port of this node itself may still be in use.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a node is started with, besides the cluster's configuration.
#[derive(Clone)]
pub struct NodeOptions {
    pub region: RegionId,
    pub node: NodeId,
    /// Its data folder; created if missing.
    pub data: PathBuf,
    /// Where `ca.pem`, `NODE.pem` and `NODE.key` are, the files of `[https]`, and `auth.key` if clients are to show keys.
    pub certificates: PathBuf,
    /// Added to the system's clock: for drills.
    pub clock_offset_ms: i64,
    /// Begin a new incarnation: the disk has lost acknowledged writes, or was restored.
    pub new_incarnation: bool,
    /// A new data folder begins with no data, though other regions cannot be asked whether they have any.
    pub begin_empty: bool,
    /// Which requests are followed, and who gets their spans.
    pub tracing: TraceOptions,
    /// How many nodes share this process, and the files that it may open.
    pub nodes_in_process: usize,
}

/// What outlives the parts of a node when these are made anew for another configuration.
struct Ground {
    options: NodeOptions,
    /// The region makes changes under its name: the store stays open, so that nothing can be set back.
    is_named: bool,
    store: Arc<RocksStore>,
    chunks: Arc<FileChunks>,
    identity: Identity,
    committer: Arc<CommitterThread>,
    metrics: Arc<NodeMetrics>,
    audit: Arc<AuditLog>,
    configuration: Arc<dyn Configuration>,
    /// What clients see, where they get HTTPS.
    https: Option<Arc<HttpsCertificate>>,
}

/// The parts of a node, and what they stand on alone.
struct Parts {
    assembly: Assembly,
    fence: Arc<Fence>,
}

/// A running node.
pub struct Node {
    region: RegionId,
    http_address: SocketAddr,
    ground: Ground,
    /// None only while they are made anew, or when that has failed.
    parts: Option<Parts>,
    /// What those before may still have on its way to the disk, until that is known to be there.
    unflushed: Option<Arc<Fence>>,
    server: Arc<ReloadableServer>,
    servers: Servers,
    drain: Duration,
    grace: Duration,
}

impl Node {
    /// Starts a node and returns when it serves. `configuration` is what it shows of its configuration; whoever runs the node
    /// carries out what is wanted there, by [`Self::reload`]. After an error the ports are free; actors that were started end with the
    /// process.
    pub async fn start(
        cluster: &ClusterConfig,
        options: NodeOptions,
        configuration: Arc<dyn Configuration>,
    ) -> Result<Self, StartError> {
        let (region, node) = cluster.node(&options.node)?;
        if region.id != options.region {
            return Err(StartError::OtherRegion {
                node: node.id,
                found: region.id,
                given: options.region,
            });
        }
        // Ports first: a node that cannot be reached need not open its store.
        let listeners = Listeners::bind(node).await?;
        let http_address = listeners.http_address()?;
        let access = access_rules(cluster, &options, http_address)?;
        let https = https_certificate(cluster, &options)?;
        let network = bind(cluster, &options).await?;
        // Before the store, which looks at how many files it may open.
        let limits = listeners.limits(cluster, options.nodes_in_process);
        permissions::restrict(&options.data);
        let opened = open_store(cluster, &options).await?;

        let metrics = Arc::new(NodeMetrics::default());
        let store: Arc<dyn Store> = Arc::<RocksStore>::clone(&opened.store);
        let committer = CommitterThread::start(store, Arc::<NodeMetrics>::clone(&metrics));
        let committer = Arc::new(part("the committer", committer)?);
        let audit = Arc::new(part("the audit log", audit_log(&options, &opened.store))?);
        let region = options.region;
        let ground = Ground {
            options,
            is_named: false,
            store: opened.store,
            chunks: opened.chunks,
            identity: opened.identity,
            committer,
            metrics,
            audit,
            configuration,
            https,
        };
        let parts = ground.assemble(cluster, network, access).await?;
        let server = ReloadableServer::new(parts.assembly.surface());
        let tls = ground.https.as_ref().map(HttpsCertificate::server_config);
        let servers = Servers::start(listeners, limits, tls, &server);
        Ok(Self {
            region,
            http_address,
            ground,
            parts: Some(parts),
            unflushed: None,
            server,
            servers,
            drain: cluster.http.drain,
            grace: cluster.http.shutdown_grace,
        })
    }

    /// Goes over to another configuration: the parts of the node are stopped in order and made anew, while its process,
    /// its store and its HTTP port stay. Requests wait meanwhile. What changes nothing that the data rest on was checked
    /// ([`ClusterConfig::may_become`]). After an error the node does not serve; it may go back to the configuration of before.
    pub async fn reload(&mut self, cluster: &ClusterConfig) -> Result<(), StartError> {
        let access = access_rules(cluster, &self.ground.options, self.http_address)?;
        let deadline = tokio::time::Instant::now() + self.grace;
        self.server.close(deadline).await;
        if let Some(parts) = self.parts.take() {
            finish_requests(&parts.assembly, self.id(), deadline).await;
            // What other nodes pass on goes to whoever leads next.
            parts.assembly.stop_admitting();
            self.ground.is_named |= parts.assembly.context().name.is_confirmed();
            parts.assembly.stop(deadline).await;
            self.unflushed = Some(parts.fence);
        }
        if let Some(fence) = &self.unflushed {
            // Whatever has not ended yet writes no more, and what it has written is there when it is read.
            fence.close().await?;
            self.unflushed = None;
        }
        let network = bind_again(cluster, &self.ground.options).await?;
        let parts = self.ground.assemble(cluster, network, access).await?;
        self.server.open(parts.assembly.surface());
        self.parts = Some(parts);
        self.servers
            .set_limits(cluster, self.ground.options.nodes_in_process);
        self.drain = cluster.http.drain;
        self.grace = cluster.http.shutdown_grace;
        Ok(())
    }

    /// Reads its configuration again, as the API does when it is asked to.
    pub fn read_files(&self) {
        let Some(parts) = &self.parts else { return };
        let result = parts.assembly.read_configuration();
        let call = Call {
            who: "node".to_owned(),
            action: "config.reload".to_owned(),
            parameters: [("signal".to_owned(), "SIGHUP".to_owned())].into(),
            ..Call::default()
        };
        let now = parts.assembly.context().clock.now();
        self.ground
            .audit
            .note(now, call, if result.is_ok() { 200 } else { 400 });
        if let Err(error) = result {
            tracing::error!(node = %self.id(), error = %error_chain(&error), "failed to reload the configuration");
        }
    }

    pub fn id(&self) -> NodeId {
        self.ground.options.node
    }

    pub fn region(&self) -> RegionId {
        self.region
    }

    /// Where clients on this machine reach it.
    pub fn url(&self) -> String {
        let scheme = self.ground.https.as_ref().map_or("http", |_| "https");
        format!("{scheme}://{}", self.http_address)
    }

    /// Goes on serving for `[http] drain_ms` while probes say that it should get no more requests: balancers send them
    /// elsewhere before it stops. To be called before [`Self::stop`], where somebody probes.
    pub async fn drain(&self) {
        if let Some(parts) = self.parts.as_ref().filter(|_| !self.drain.is_zero()) {
            parts.assembly.leave();
            self.servers.leave();
            tokio::time::sleep(self.drain).await;
        }
    }

    /// Stops: nothing new is admitted, what was admitted is finished, links are closed, the store is closed.
    pub async fn stop(self) {
        let id = self.id();
        let deadline = tokio::time::Instant::now() + self.grace;
        if let Some(parts) = self.parts {
            parts.assembly.stop_admitting();
            self.servers.stop();
            finish_requests(&parts.assembly, id, deadline).await;
            parts.assembly.stop(deadline).await;
        }
        self.servers.finish(deadline).await;
        // What was done last is in the log, too.
        let _ = self.ground.audit.head().await;
        let (committer, store) = (Arc::clone(&self.ground.committer), Arc::clone(&self.ground.store));
        let chunks = Arc::clone(&self.ground.chunks);
        // Closing waits for the disk. The store itself is closed with its last user.
        let close = move || {
            chunks.close();
            committer.close();
            store.end_compactions();
        };
        let _ = tokio::task::spawn_blocking(close).await;
        tracing::info!(node = %id, "stopped");
    }
}

impl Ground {
    async fn assemble(
        &self,
        cluster: &ClusterConfig,
        network: Arc<QuicNetwork>,
        access: AccessRules,
    ) -> Result<Parts, StartError> {
        let fence = Fence::new(Arc::<CommitterThread>::clone(&self.committer));
        self.audit.configure(&cluster.audit, access.auth_key.clone());
        let ports = NodePorts {
            clock: Arc::new(SystemClock::with_offset_ms(self.options.clock_offset_ms)),
            entropy: Arc::new(SystemEntropy),
            store: fence.store(Arc::<RocksStore>::clone(&self.store)),
            committer: Arc::<Fence>::clone(&fence),
            // Not behind the fence: what the parts before still put is not in the way of those that take their place.
            chunks: Arc::<FileChunks>::clone(&self.chunks),
            network: Arc::<QuicNetwork>::clone(&network),
            blocking: BlockingWork::Threads,
            raft_entries_kept: limits::RAFT_ENTRIES_KEPT,
            begin_empty: self.options.begin_empty,
            is_named: self.is_named,
            new_incarnation: self.options.new_incarnation && !self.is_named,
            tracing: self.options.tracing.clone(),
            access,
            audit: Some(Arc::clone(&self.audit)),
        };
        let (counted, asked) = (Arc::clone(&self.metrics), Arc::clone(&self.store));
        let credentials = network.credentials();
        let (shown, https) = (Arc::clone(&credentials), self.https.clone());
        let surface = NodeSurface {
            credentials,
            render_metrics: Box::new(move |context| {
                counted.render(context, &asked, &shown(), https.as_deref())
            }),
            requests: Arc::<NodeMetrics>::clone(&self.metrics),
            lag: Arc::<NodeMetrics>::clone(&self.metrics),
            configuration: Arc::clone(&self.configuration),
        };
        // It may have begun a new incarnation since.
        let identity = read_identity(self.store.as_ref(), &self.options.data)?.unwrap_or(self.identity);
        let started = Assembly::start(cluster, &identity, ports, surface).await;
        if started.is_err() {
            // Connections that were accepted already would keep the port.
            network.shutdown().await;
        }
        let assembly = started?;
        Ok(Parts { assembly, fence })
    }
}

/// Goes on with the audit log. While the disk is as full as that writes are refused, it leaves out what it may.
fn audit_log(options: &NodeOptions, store: &Arc<RocksStore>) -> std::io::Result<AuditLog> {
    let store = Arc::downgrade(store);
    let has_room = move || {
        let checked = store.upgrade().map(|store| store.check_writable(0));
        !matches!(checked, Some(Err(StoreError::DiskFull { .. })))
    };
    AuditLog::start(&options.data, options.node, Box::new(has_room))
}

/// Waits until what was admitted is finished, or the deadline.
async fn finish_requests(assembly: &Assembly, node: NodeId, deadline: tokio::time::Instant) {
    while assembly.requests_under_way() > 0 && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let unfinished = assembly.requests_under_way();
    if unfinished > 0 {
        tracing::warn!(%node, unfinished, "requests did not finish within shutdown_grace_ms");
    }
}

/// Loads what clients are to see, and goes on reading its files.
fn https_certificate(
    cluster: &ClusterConfig,
    options: &NodeOptions,
) -> Result<Option<Arc<HttpsCertificate>>, StartError> {
    let Some(files) = &cluster.https else {
        return Ok(None);
    };
    let within = |file| options.certificates.join(file);
    let loaded = HttpsCertificate::load(within(&files.certificate), within(&files.key))?;
    loaded.follow_files();
    Ok(Some(loaded))
}

async fn bind(cluster: &ClusterConfig, options: &NodeOptions) -> Result<Arc<QuicNetwork>, StartError> {
    let (_, node) = cluster.node(&options.node)?;
    let certificates = CertificateFolder::new(options.certificates.clone()).node(node.id);
    let quic = QuicConfig::new(resolve(&node.quic_listen).await?, certificates);
    let network = QuicNetwork::bind(&quic)?;
    let own = NodeName {
        cluster: cluster.cluster,
        region: options.region,
        node: options.node,
    };
    // TLS alone only says that it is of the authority.
    own.check(&network.identity(), &quic.certificates)
        .map_err(BindError::from)?;
    Ok(Arc::new(network))
}

/// The port is given back when the last part that used it has ended, which may be a moment later.
async fn bind_again(cluster: &ClusterConfig, options: &NodeOptions) -> Result<Arc<QuicNetwork>, StartError> {
    let deadline = tokio::time::Instant::now() + PORT_TIMEOUT;
    loop {
        match bind(cluster, options).await {
            Err(StartError::Quic(BindError::AddressInUse { .. }))
                if tokio::time::Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            bound => return bound,
        }
    }
}
