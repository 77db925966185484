//! The main task of a simulated process, which runs the production node assembly on simulated
//! ports.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use atoll::api::{IgnoreRequests, Surface};
use atoll::config::ClusterConfig;
use atoll::context::access::AccessRules;
use atoll::context::configuration::FixedConfiguration;
use atoll::context::tracer::TraceOptions;
use atoll::coordinator::LocalRegion;
use atoll::maintenance::watch::IgnoreLag;
use atoll::model::agreement::REGION_GROUP;
use atoll::node::{Assembly, Fence, NodePorts, NodeSurface, ReloadableServer};
use atoll::ports::blocking::BlockingWork;
use atoll::ports::clock::Clock as _;
use atoll::ports::entropy::Entropy;
use atoll::ports::link::Credentials;
use atoll::ports::store::Committer;
use atoll::storage::{ExpectedIdentity, Identity, bump_incarnation, check_or_create};
use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tower::Service;

use super::chunks::SimChunks;
use super::disk::{SimCommitter, SimDisk};
use super::gateway::{Incoming, Reply};
use super::membership::stored_members;
use super::process::{Ended, Machine, Shown};
use super::time::{self, ProcessClock};
use crate::evidence::Moment;
use crate::objects::{Asked, Told};

/// Reply channels of in-flight requests, in arrival order.
///
/// They are stored outside the runtime because it drops tasks in a nondeterministic order. Clients
/// must observe a crash in the same order in every run.
pub type Owed = Arc<Mutex<BTreeMap<u64, oneshot::Sender<Reply>>>>;

/// The initial state of a process.
pub struct Boot {
    /// The machine's state at boot time.
    pub machine: Machine,
    pub booted: Moment,
    pub entropy: Arc<dyn Entropy>,
    pub shown: Arc<Mutex<Shown>>,
}

/// The client-facing service. Passes direct requests to the region and all others to the HTTP API.
#[derive(Clone)]
struct Front {
    surface: Surface,
    region: Arc<LocalRegion>,
}

impl Front {
    fn of(assembly: &Assembly) -> Self {
        Self {
            surface: assembly.surface(),
            region: Arc::clone(assembly.region()),
        }
    }
}

impl Service<Request<Body>> for Front {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Some(Asked(asked)) = request.extensions_mut().remove::<Asked>() else {
            return self.surface.call(request);
        };
        let region = Arc::clone(&self.region);
        Box::pin(async move {
            let told = Told(Arc::new(region.ask(&asked).await));
            let mut response = Response::new(Body::empty());
            response.extensions_mut().insert(told);
            Ok(response)
        })
    }
}

/// A node's components, and the fence that blocks their disk writes once they are replaced.
struct Parts {
    assembly: Assembly,
    fence: Arc<Fence>,
}

impl Boot {
    pub async fn run(
        self,
        incoming: mpsc::UnboundedReceiver<Incoming>,
        owed: Owed,
        mut stopping: oneshot::Receiver<()>,
        mut wanted: mpsc::UnboundedReceiver<Arc<ClusterConfig>>,
    ) {
        let committer = Arc::new(SimCommitter::new(Arc::clone(&self.machine.disk)));
        let begun = tokio::select! {
            biased;
            // Allow a node to be stopped while it waits to join its region.
            _ = &mut stopping, if self.machine.may_change => return self.end(Ended::Stopped).await,
            begun = self.begin(&committer) => begun,
        };
        let mut parts = match begun {
            Ok(parts) => parts,
            Err(detail) => return self.fail(&detail).await,
        };
        self.show(&parts.assembly);
        let server = ReloadableServer::new(Front::of(&parts.assembly));
        let serving = tokio::spawn(serve(Arc::clone(&server), incoming, owed));
        loop {
            tokio::select! {
                biased;
                stop = &mut stopping => {
                    if stop.is_err() {
                        return std::future::pending().await;
                    }
                    break;
                }
                Some(cluster) = wanted.recv() => {
                    // The same configuration may be delivered twice.
                    if Arc::ptr_eq(&cluster, &self.cluster()) || !self.may_go_over_to(&cluster) {
                        continue;
                    }
                    server.close(Instant::now() + Duration::from_secs(2)).await;
                    parts = match self.go_over_to(cluster, parts, &committer).await {
                        Ok(parts) => parts,
                        Err(detail) => return self.fail(&detail).await,
                    };
                    self.show(&parts.assembly);
                    server.open(Front::of(&parts.assembly));
                }
            }
        }
        stop_in_order(parts.assembly).await;
        serving.abort();
        self.tell("stopped");
        self.end(Ended::Stopped).await;
    }

    fn tell(&self, what: &str) {
        let Machine { site, fabric, .. } = &self.machine;
        fabric.recorder.event(format_args!("{site} {what}"));
    }

    async fn end(&self, how: Ended) {
        self.shown.lock().ended = Some(how);
        std::future::pending::<()>().await;
    }

    async fn fail(&self, detail: &str) {
        self.tell(&format!("failed to start: {detail}"));
        self.machine.fabric.recorder.reached("process could not start");
        self.end(Ended::NotStarted).await;
    }

    fn show(&self, assembly: &Assembly) {
        let partitions = Arc::clone(assembly.partitions());
        self.shown.lock().parts = Some((Arc::clone(assembly.context()), partitions));
        self.tell("is serving");
    }

    fn cluster(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.shown.lock().cluster)
    }

    /// Validates a new configuration in the same way as a real reload.
    fn may_go_over_to(&self, cluster: &ClusterConfig) -> bool {
        let members = stored_members(self.machine.disk.contents(), REGION_GROUP);
        let members = members.map(|stored| stored.nodes).unwrap_or_default();
        let members = members.keys().filter_map(|member| member.node());
        let members: Vec<String> = members.map(|node| node.to_string()).collect();
        let site = self.machine.site;
        let may = self
            .cluster()
            .may_become(cluster, site.region, site.node, &members);
        if let Err(error) = &may {
            self.tell(&format!("rejected the new configuration: {error}"));
            self.machine.fabric.recorder.reached("configuration refused");
        }
        may.is_ok()
    }

    /// Rebuilds the components, as [`atoll::node::Node::reload`] does.
    async fn go_over_to(
        &self,
        cluster: Arc<ClusterConfig>,
        parts: Parts,
        committer: &Arc<SimCommitter>,
    ) -> Result<Parts, String> {
        self.tell("is reloading its configuration");
        self.shown.lock().parts = None;
        stop_in_order(parts.assembly).await;
        parts.fence.close().await.map_err(|error| error.to_string())?;
        {
            let mut shown = self.shown.lock();
            shown.cluster = cluster;
            shown.reloads += 1;
        }
        let parts = self.assemble(committer).await?;
        self.machine.fabric.recorder.reached("configuration read again");
        Ok(parts)
    }

    async fn begin(&self, committer: &Arc<SimCommitter>) -> Result<Parts, String> {
        if self.machine.has_torn_tail {
            self.identity()?;
            let (disk, now) = (self.machine.disk.as_ref(), self.clock().now());
            bump_incarnation(disk, Path::new("simulated"), now, None).map_err(|error| error.to_string())?;
        }
        tokio::spawn(Arc::clone(committer).run());
        self.assemble(committer).await
    }

    fn clock(&self) -> ProcessClock {
        ProcessClock {
            clock: Arc::clone(&self.machine.clock),
            booted: self.booted,
        }
    }

    fn identity(&self) -> Result<Identity, String> {
        let (site, cluster) = (self.machine.site, self.cluster());
        let expected = ExpectedIdentity {
            cluster: cluster.cluster,
            region: site.region,
            node: site.node,
            partitions: cluster.partitions,
            now: self.clock().now(),
        };
        let identity = check_or_create(self.machine.disk.as_ref(), Path::new("simulated"), &expected);
        identity.map_err(|error| error.to_string())
    }

    async fn assemble(&self, committer: &Arc<SimCommitter>) -> Result<Parts, String> {
        let (identity, cluster) = (self.identity()?, self.cluster());
        let committer: Arc<dyn Committer> = Arc::<SimCommitter>::clone(committer);
        let fence = Fence::new(committer);
        let ports = NodePorts {
            clock: Arc::new(self.clock()),
            entropy: Arc::clone(&self.entropy),
            store: Arc::<SimDisk>::clone(&self.machine.disk),
            committer: Arc::<Fence>::clone(&fence),
            chunks: Arc::new(SimChunks::open(&self.machine, Arc::new(self.clock()))),
            network: Arc::new(self.machine.fabric.open(self.machine.site)),
            blocking: BlockingWork::AtOnce,
            raft_entries_kept: self.machine.raft_entries_kept,
            begin_empty: false,
            is_named: false,
            new_incarnation: false,
            tracing: TraceOptions::default(),
            access: AccessRules::default(),
            audit: None,
        };
        let for_ever = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
        let surface = NodeSurface {
            credentials: Arc::new(move || Credentials::until(for_ever)),
            render_metrics: Box::new(|_| String::new()),
            requests: Arc::new(IgnoreRequests),
            lag: Arc::new(IgnoreLag),
            configuration: Arc::new(FixedConfiguration {
                version: String::new(),
                since: SystemTime::UNIX_EPOCH,
            }),
        };
        let assembly = Assembly::start(&cluster, &identity, ports, surface).await;
        let assembly = assembly.map_err(|error| error.to_string())?;
        Ok(Parts { assembly, fence })
    }
}

async fn stop_in_order(assembly: Assembly) {
    assembly.stop_admitting();
    let deadline = Instant::now() + Duration::from_secs(2);
    while assembly.requests_under_way() > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assembly.stop(deadline).await;
}

async fn serve(
    server: Arc<ReloadableServer<Front>>,
    mut incoming: mpsc::UnboundedReceiver<Incoming>,
    owed: Owed,
) {
    for number in 0.. {
        let Some(arriving) = incoming.recv().await else {
            break;
        };
        let Incoming {
            due,
            request,
            back,
            reply,
            hung_up,
        } = arriving;
        owed.lock().insert(number, reply);
        let (server, owed) = (Arc::clone(&server), Arc::clone(&owed));
        tokio::spawn(async move {
            time::sleep_until(due).await;
            let answered = async {
                let (parts, body) = server.pass(request).await.into_parts();
                let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
                Response::from_parts(parts, body)
            };
            tokio::select! {
                biased;
                // The client disconnected, so cancel the handler.
                _ = hung_up => drop(owed.lock().remove(&number)),
                response = answered => {
                    let reply = owed.lock().remove(&number);
                    if let Some(reply) = reply {
                        let _ = reply.send((time::now() + back, response));
                    }
                }
            }
        });
    }
}
