//! The main task of a simulated process, which runs the production node core on simulated
//! ports.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use atoll_api::{ApiService, IgnoreRequests};
use atoll_cluster::state::Continuity;
use atoll_coordinator::request::Executor;
use atoll_core::config::ClusterConfig;
use atoll_core::format::keys::meta;
use atoll_core::model::consensus::REGION_GROUP;
use atoll_core::model::time::WallTime;
use atoll_node::internals::stored_bootstrap;
use atoll_node::{
    CommitGate, NodeCore, NodeHooks, NodePorts, PlacementStorage, ReloadableServer, StartError,
};
use atoll_replication::maintenance::watch::IgnoreLag;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Family, Store as _};
use atoll_runtime::env::{Clock as _, ColdTier, Entropy, TlsCredentialStatus};
use atoll_runtime::supervision::Supervisor;
use atoll_runtime::telemetry::TraceOptions;
use atoll_services::admin::FixedConfiguration;
use atoll_storage::{ExpectedIdentity, Identity, MemoryShards, bump_incarnation, check_or_create};
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tower::Service;

use super::chunks::SimChunks;
use super::committer::SimCommitter;
use super::disk::SimDisk;
use super::gateway::{Incoming, Reply};
use super::membership::stored_members;
use super::process::{ExitReason, Machine, ProcessStatus};
use super::time::{self, ProcessClock};
use crate::campaigns::upgrades;
use crate::evidence::Moment;
use crate::feature_workloads::objects::{DirectRequest, DirectResponse};

/// Reply channels of in-flight requests, in arrival order.
///
/// They are stored outside the runtime because it drops tasks in a nondeterministic order. Clients
/// must observe a crash in the same order in every run.
pub type PendingReplies = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Reply>>>>;

/// The initial state of a process.
pub struct Boot {
    /// The machine's state at boot time.
    pub machine: Machine,
    pub placements: Arc<dyn PlacementStorage>,
    pub booted: Moment,
    pub entropy: Arc<dyn Entropy>,
    pub status: Arc<Mutex<ProcessStatus>>,
}

/// The client-facing service. Passes direct requests to the executor and all others to the API.
#[derive(Clone)]
struct Frontend {
    http_service: ApiService,
    executor: Arc<Executor>,
}

impl Frontend {
    fn new(core: &NodeCore) -> Self {
        Self {
            http_service: core.http_service(),
            executor: Arc::clone(core.executor()),
        }
    }
}

impl Service<Request<Body>> for Frontend {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(DirectRequest(direct)) = request.extensions_mut().remove::<DirectRequest>() else {
            return self.http_service.call(request);
        };
        let executor = Arc::clone(&self.executor);
        Box::pin(async move {
            let result = DirectResponse(Arc::new(executor.execute_direct(&direct).await));
            let mut response = Response::new(Body::empty());
            response.extensions_mut().insert(result);
            Ok(response)
        })
    }
}

/// A node's components, and the fence that blocks their disk writes once they are replaced.
struct Components {
    continuity: Arc<Continuity>,
    core: NodeCore,
    fence: Arc<CommitGate>,
}

impl Boot {
    pub async fn run(
        self,
        incoming: mpsc::UnboundedReceiver<Incoming>,
        pending_replies: PendingReplies,
        mut stopping: oneshot::Receiver<()>,
        mut reloads: mpsc::UnboundedReceiver<Arc<ClusterConfig>>,
    ) {
        let supervisor = Arc::new(Supervisor::root(self.machine.site.node));
        let committer = Arc::new(SimCommitter::new(Arc::clone(&self.machine.disk)));
        let started = tokio::select! {
            biased;
            // Allow a node to be stopped while it waits to join its region.
            _ = &mut stopping, if self.machine.is_reconfigurable => return self.exit(ExitReason::Stopped).await,
            started = self.start(&committer, &supervisor) => started,
        };
        let mut components = match started {
            Ok(components) => components,
            Err(detail) => return self.fail(&detail).await,
        };
        self.publish(&components.core);
        let server = ReloadableServer::new(Frontend::new(&components.core));
        let serving = tokio::spawn(serve(Arc::clone(&server), incoming, pending_replies));
        loop {
            tokio::select! {
                biased;
                stop = &mut stopping => {
                    if stop.is_err() {
                        return std::future::pending().await;
                    }
                    break;
                }
                Some(cluster) = reloads.recv() => {
                    // The same configuration may be delivered twice.
                    if Arc::ptr_eq(&cluster, &self.cluster()) || !self.can_reload(&cluster) {
                        continue;
                    }
                    server.close(Instant::now() + Duration::from_secs(2)).await;
                    components = match self.reload(cluster, components, &committer, &supervisor).await {
                        Ok(components) => components,
                        Err(detail) => return self.fail(&detail).await,
                    };
                    self.publish(&components.core);
                    server.open(Frontend::new(&components.core));
                }
            }
        }
        stop_gracefully(components.core).await;
        serving.abort();
        supervisor.stop().await;
        self.log_event("stopped");
        self.exit(ExitReason::Stopped).await;
    }

    fn log_event(&self, message: &str) {
        let Machine { site, fabric, .. } = &self.machine;
        fabric.recorder.event(format_args!("{site} {message}"));
    }

    async fn exit(&self, reason: ExitReason) {
        self.status.lock().exit = Some(reason);
        std::future::pending::<()>().await;
    }

    async fn fail(&self, detail: &str) {
        self.log_event(&format!("failed to start: {detail}"));
        self.machine.fabric.recorder.reached("process could not start");
        self.exit(ExitReason::StartupFailed).await;
    }

    fn publish(&self, core: &NodeCore) {
        self.status.lock().handles = Some(Arc::clone(core.handles()));
        self.status.lock().engines = Arc::clone(core.placement_engines());
        self.log_event("is serving");
    }

    fn cluster(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.status.lock().cluster)
    }

    /// Validates a new configuration in the same way as a real reload.
    fn can_reload(&self, cluster: &ClusterConfig) -> bool {
        let members = stored_members(self.machine.disk.contents(), REGION_GROUP.first)
            .map(|stored| stored.nodes)
            .unwrap_or_default();
        let members: Vec<String> = members
            .keys()
            .filter_map(|member| member.node())
            .map(|node| node.to_string())
            .collect();
        let site = self.machine.site;
        let result = self
            .cluster()
            .validate_reload(cluster, site.region, site.node, &members);
        if let Err(error) = &result {
            self.log_event(&format!("rejected the new configuration: {error}"));
            self.machine.fabric.recorder.reached("configuration rejected");
        }
        result.is_ok()
    }

    /// Rebuilds the components, as [`atoll_node::Node::reload`] does.
    async fn reload(
        &self,
        cluster: Arc<ClusterConfig>,
        components: Components,
        committer: &Arc<SimCommitter>,
        supervisor: &Arc<Supervisor>,
    ) -> Result<Components, String> {
        self.log_event("is reloading its configuration");
        self.status.lock().handles = None;
        stop_gracefully(components.core).await;
        components
            .fence
            .close()
            .await
            .map_err(|error| error.to_string())?;
        {
            let mut status = self.status.lock();
            status.cluster = cluster;
            status.reloads += 1;
        }
        let components = self
            .assemble(committer, supervisor, components.continuity)
            .await?;
        self.machine.fabric.recorder.reached("configuration reloaded");
        Ok(components)
    }

    async fn start(
        &self,
        committer: &Arc<SimCommitter>,
        supervisor: &Arc<Supervisor>,
    ) -> Result<Components, String> {
        super::keys::unlock(&self.machine, supervisor).await;
        let continuity = match atoll_storage::read(self.machine.disk.as_ref(), Path::new("simulated")) {
            Ok(None) => Continuity::new_store(),
            _ if self.machine.has_torn_tail => Continuity::torn_log(),
            _ => Continuity::default(),
        };
        if self.machine.has_torn_tail {
            self.identity()?;
            handle_torn_tail(&self.machine.disk, self.clock().now()).map_err(|error| error.to_string())?;
        }
        tokio::spawn(Arc::clone(committer).run());
        self.assemble(committer, supervisor, Arc::new(continuity)).await
    }

    fn clock(&self) -> ProcessClock {
        ProcessClock {
            clock: Arc::clone(&self.machine.clock),
            booted: self.booted,
        }
    }

    fn identity(&self) -> Result<Identity, String> {
        let site = self.machine.site;
        let cluster = self.cluster();
        let expected = ExpectedIdentity {
            cluster: cluster.cluster,
            region: site.region,
            node: site.node,
            partitions: cluster.partitions,
            now: self.clock().now(),
        };
        let identity = check_or_create(self.machine.disk.as_ref(), Path::new("simulated"), &expected)
            .map_err(|error| error.to_string())?;
        // Emulates the format check of an earlier release.
        if identity.level().required > self.machine.supported_level {
            self.machine.fabric.recorder.reached(upgrades::LATE_DOWNGRADE);
            return Err("the data directory has a newer format".to_owned());
        }
        Ok(identity)
    }

    async fn assemble(
        &self,
        committer: &Arc<SimCommitter>,
        supervisor: &Arc<Supervisor>,
        continuity: Arc<Continuity>,
    ) -> Result<Components, String> {
        let checkpoint = self
            .machine
            .disk
            .contents()
            .get(Family::Meta, &meta::steady_time());
        if matches!(checkpoint, Ok(None)) {
            self.machine.clock.on_start_without_checkpoint();
        }
        let identity = self.identity()?;
        let cluster = self.cluster();
        let committer: Arc<dyn Committer> = Arc::<SimCommitter>::clone(committer);
        let fence = CommitGate::new(committer);
        let ports = NodePorts {
            placements: self
                .machine
                .hosts_placements
                .then(|| Arc::clone(&self.placements)),
            supervisor: Arc::clone(supervisor),
            clock: Arc::new(self.clock()),
            entropy: Arc::clone(&self.entropy),
            store: Arc::<SimDisk>::clone(&self.machine.disk),
            committer: Arc::<CommitGate>::clone(&fence),
            chunks: Arc::new(SimChunks::open(&self.machine.disk, Arc::new(self.clock()))),
            shards: Arc::<MemoryShards>::clone(&self.machine.disk.shards),
            cold: self.machine.cold.clone().map(|store| ColdTier::new(store)),
            network: Arc::new(self.machine.fabric.open(self.machine.site)),
            sinks: self.machine.receiver.connector(self.machine.name.clone()),
            import_sources: super::import_source::connector(self.machine.name.clone()),
            blocking: BlockingWork::Inline,
            raft_entries_kept: self.machine.raft_entries_retained,
            supported_level: self.machine.supported_level,
            start_empty: false,
            backup_io: self.machine.external.connect(self.machine.name.clone()),
            scratch: std::env::temp_dir(),
            fingerprint: self.machine.fingerprint,
            is_replica_id_confirmed: false,
            continuity: Arc::clone(&continuity),
            new_incarnation: false,
            tracing: TraceOptions::default(),
            access: self.machine.keys.access_rules(&cluster),
            audit: None,
        };
        let far_future = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
        let hooks = NodeHooks {
            credentials: Arc::new(move || TlsCredentialStatus::expiring_at(far_future)),
            render_metrics: Box::new(|_| String::new()),
            requests: Arc::new(IgnoreRequests),
            lag: Arc::new(IgnoreLag),
            encryption: self.machine.keys.admin(),
            configuration: Arc::new(FixedConfiguration {
                version: String::new(),
                since: SystemTime::UNIX_EPOCH,
            }),
        };
        let core = NodeCore::start(&cluster, &identity, ports, hooks).await;
        let core = core.map_err(|error| error.to_string())?;
        Ok(Components {
            continuity,
            core,
            fence,
        })
    }
}

async fn stop_gracefully(core: NodeCore) {
    core.stop_admitting();
    let deadline = Instant::now() + Duration::from_secs(2);
    while core.requests_in_flight() > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    core.stop(deadline).await;
}

/// Copies a body frame by frame, as a socket does. A retained frame would keep its admission permit.
async fn transmit(body: Body) -> Option<Bytes> {
    let mut frames = body.into_data_stream();
    let mut sent = Vec::new();
    while let Some(frame) = frames.next().await {
        sent.extend_from_slice(&frame.ok()?);
    }
    Some(sent.into())
}

async fn serve(
    server: Arc<ReloadableServer<Frontend>>,
    mut incoming: mpsc::UnboundedReceiver<Incoming>,
    pending_replies: PendingReplies,
) {
    for number in 0.. {
        let Some(arriving) = incoming.recv().await else {
            break;
        };
        let Incoming {
            due,
            request,
            response_delay,
            reply,
            disconnected,
        } = arriving;
        pending_replies.lock().insert(number, reply);
        let server = Arc::clone(&server);
        let pending_replies = Arc::clone(&pending_replies);
        tokio::spawn(async move {
            time::sleep_until(due).await;
            let handler = async {
                let (parts, body) = server.forward(request).await.into_parts();
                // A real server closes the connection if the body fails.
                let body = transmit(body).await?;
                Some(Response::from_parts(parts, body))
            };
            tokio::select! {
                biased;
                // The client disconnected, so cancel the handler.
                _ = disconnected => drop(pending_replies.lock().remove(&number)),
                response = handler => {
                    let reply = pending_replies.lock().remove(&number);
                    if let Some((reply, response)) = reply.zip(response) {
                        let _ = reply.send((time::now() + response_delay, response));
                    }
                }
            }
        });
    }
}

/// Starts a new incarnation after a torn write, unless the store belongs to a Raft member. This
/// mirrors the code that opens a RocksDB store.
#[allow(clippy::result_large_err, reason = "the storage port returns this error type")]
pub(super) fn handle_torn_tail(disk: &SimDisk, now: WallTime) -> Result<(), StartError> {
    if stored_bootstrap(disk)?.region_in_use().is_some() {
        disk.recorder.reached("Raft member restarted after a torn write");
    } else {
        bump_incarnation(disk, Path::new("simulated"), now, None)?;
        disk.recorder.reached("new incarnation after a torn write");
    }
    Ok(())
}
