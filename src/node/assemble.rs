//! Assembles a node's components on top of abstract ports. [`Node`](crate::node::Node) supplies the
//! real ports, and the simulator supplies simulated ports.

use std::sync::{Arc, Weak};
use std::time::Duration;

use ractor::ActorCell;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::api::s3::lifecycle;
use crate::api::{ApiService, ApiSettings, RequestObserver};
use crate::auth::audit::AuditLog;
use crate::catalog::access::AccessRules;
use crate::config::ClusterConfig;
use crate::context::{ContextParts, NodeContext, build_context};
use crate::coordinator::configuration::{Configuration, ConfigurationView};
use crate::coordinator::{LocalParts, LocalRegion};
use crate::maintenance::reclaim::reclaim;
use crate::maintenance::scrubber::Scrubber;
use crate::maintenance::watch::{self, LagObserver};
use crate::model::errors::RegionError;
use crate::node::actors::{spawn_partitions, spawn_retention, spawn_shippers};
use crate::node::bootstrap::{Joined, join_region};
use crate::node::groups::build_groups;
use crate::node::metrics::MetricsHook;
use crate::node::peers::{peer_regions, stored_pauses};
use crate::node::start_error::StartError;
use crate::node::wiring;
use crate::objects::Objects;
use crate::partition::PartitionHandle;
use crate::peers::request_handler::PeerRequestHandler;
use crate::peers::{PeerSet, Peers};
use crate::ports::blocking::BlockingWork;
use crate::ports::chunks::ChunkStore;
use crate::ports::clock::{Clock, ClusterClock};
use crate::ports::entropy::Entropy;
use crate::ports::link::{CredentialsFn, Network};
use crate::ports::store::{Committer, Store};
use crate::region::GroupTasks;
use crate::replication::shipper::ShipperHandle;
use crate::replication::{Links, Resyncer};
use crate::storage::partition::{finish_drops, finish_installs};
use crate::storage::{Database, Identity};
use crate::supervision::Supervisor;
use crate::telemetry::tracer::TraceOptions;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;

/// Time allowed for actors to finish their current message and stop.
const ACTORS_TIMEOUT: Duration = Duration::from_secs(5);
/// Generous estimate of the round-trip time to the farthest region.
const REGION_ROUND_TRIP: Duration = Duration::from_millis(500);
/// Time that a stopping node must receive no requests before it assumes that peers have stopped
/// forwarding to it. For comparison, peers retry rejected requests every 20 ms.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that a stopping node waits for requests to cease. Long enough for an election if a
/// leadership transfer failed.
const LINGER_MAX: Duration = Duration::from_secs(3);

/// External dependencies and startup options of a node.
pub struct NodePorts {
    /// Root of the node's supervision tree, which survives configuration reloads.
    pub supervisor: Arc<Supervisor>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// This node's open store of rows and logs.
    pub store: Arc<dyn Store>,
    /// The store's single writer.
    pub committer: Arc<dyn Committer>,
    /// This node's open store of object data.
    pub chunks: Arc<dyn ChunkStore>,
    /// Transport for connections to and from other nodes.
    pub network: Arc<dyn Network>,
    /// Executor for work that may block on disk I/O.
    pub blocking: BlockingWork,
    /// Number of applied entries that each Raft log retains. Normally
    /// [`limits::RAFT_ENTRIES_RETAINED`]. A lower value forces truncation of logs that receive few
    /// writes.
    ///
    /// [`limits::RAFT_ENTRIES_RETAINED`]: crate::model::limits::RAFT_ENTRIES_RETAINED
    pub raft_entries_kept: u64,
    /// Lets a region without data start empty, even if other regions are unreachable and may have
    /// data.
    pub start_empty: bool,
    /// Whether the region's replica ID has already been confirmed since the process started.
    pub is_replica_id_confirmed: bool,
    /// Forces a multi-node region to start a new incarnation.
    pub new_incarnation: bool,
    /// Trace sampling and export settings.
    pub tracing: TraceOptions,
    pub access: AccessRules,
    /// Audit log for requests. `None` disables audit logging.
    pub audit: Option<Arc<AuditLog>>,
}

/// Hooks for a node's monitoring and administration endpoints.
pub struct NodeHooks {
    /// Describes the node's certificate and trusted CAs.
    pub credentials: CredentialsFn,
    pub render_metrics: MetricsHook,
    /// Observes every completed request.
    pub requests: Arc<dyn RequestObserver>,
    /// Receives the replication lag behind each peer once per second.
    pub lag: Arc<dyn LagObserver>,
    /// Reports and reloads the active configuration.
    pub configuration: Arc<dyn Configuration>,
}

/// The supervision subtrees that an [`Assembly`] owns. Dropping them cancels their activities.
struct Subtrees {
    partitions: Supervisor,
    replication: Supervisor,
    coordinator: Supervisor,
    health: Supervisor,
    maintenance: Supervisor,
    objects: Supervisor,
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
            _root: Arc::clone(root),
        }
    }
}

/// A running node without its HTTP listener. The caller is responsible for passing HTTP requests to
/// the service returned by [`Assembly::surface`].
pub struct Assembly {
    subtrees: Subtrees,
    context: Arc<NodeContext>,
    region: Arc<LocalRegion>,
    partitions: Arc<[PartitionHandle]>,
    network: Arc<dyn Network>,
    peers: Peers,
    /// Background tasks of the Raft groups. `None` in a single-node region.
    groups: Option<GroupTasks>,
    root: ActorCell,
    maintenance: JoinHandle<()>,
    watch: JoinHandle<()>,
    resyncer: JoinHandle<()>,
    reclaimer: JoinHandle<()>,
    scrubber: JoinHandle<()>,
    /// Background maintenance of object data.
    objects: JoinHandle<()>,
    surface: ApiService,
}

impl Assembly {
    /// Builds and starts the node's components.
    pub async fn start(
        cluster: &ClusterConfig,
        identity: &Identity,
        ports: NodePorts,
        hooks: NodeHooks,
    ) -> Result<Self, StartError> {
        let (network, start_empty) = (Arc::clone(&ports.network), ports.start_empty);
        let new_incarnation = ports.new_incarnation;
        let subtrees = Subtrees::new(&ports.supervisor);
        let joined = join_region(cluster, identity, &ports).await?;
        let context = Arc::new(load_context(cluster, identity, ports, &joined)?);
        let (root, partitions) = spawn_partitions(&context).await?;
        let shippers = spawn_shippers(&context, &partitions, &root).await?;
        spawn_retention(&context, &partitions, &root).await?;

        let groups = build_groups(cluster, &context, &partitions, new_incarnation)?;
        let region = Arc::new(LocalRegion::new(LocalParts {
            context: Arc::clone(&context),
            partitions: Arc::clone(&partitions),
            shippers: Arc::clone(&shippers),
            groups: groups.clone(),
            credentials: hooks.credentials,
            max_staleness: cluster.http.max_staleness,
            render_metrics: wiring::metrics::bind(&context, hooks.render_metrics),
            configuration: hooks.configuration,
        }));
        let objects = Objects::new(Arc::clone(&region), &cluster.objects);
        let served = build_surface(cluster, &region, objects.clone(), hooks.requests);
        let peer_handler: Weak<dyn PeerRequestHandler> = Arc::<LocalRegion>::downgrade(&region);
        context.peer_handler.set(peer_handler);
        let peers = joined.peers;
        let mut tasks = None;
        if let Some(groups) = &groups {
            groups.connect(peers.local_peers());
            joined.service.set_groups(Arc::clone(groups));
            tasks = Some(GroupTasks::start(groups));
            groups.catch_up().await;
        }
        connect_regions(&peers, &context, &partitions, shippers);
        let maintenance = tokio::spawn(Arc::clone(&region).run_background_tasks());
        let resyncer = Resyncer::new(Arc::clone(&context), Arc::clone(&partitions), start_empty);
        let watch = tokio::spawn(watch::watch(Arc::clone(&context), hooks.lag));
        let resyncer = tokio::spawn(resyncer.run());
        let reclaimer = tokio::spawn(reclaim(Arc::clone(&context)));
        let interval = cluster.storage.scrub_interval;
        let scrubber = Scrubber::new(Arc::clone(&context), Arc::clone(&partitions), groups, interval);
        let scrubber = tokio::spawn(scrubber.run());
        let objects = tokio::spawn(objects.run_maintenance(interval, lifecycle::rules));
        Ok(Self {
            subtrees,
            context,
            region,
            partitions,
            network,
            peers,
            groups: tasks,
            root,
            maintenance,
            watch,
            resyncer,
            reclaimer,
            scrubber,
            objects,
            surface: served,
        })
    }

    /// Returns the state shared by the node's actors.
    pub fn context(&self) -> &Arc<NodeContext> {
        &self.context
    }

    /// Returns the partition handles in ID order.
    pub fn partitions(&self) -> &Arc<[PartitionHandle]> {
        &self.partitions
    }

    pub fn surface(&self) -> ApiService {
        self.surface.clone()
    }

    /// Returns the service that handles requests for the local region.
    pub fn region(&self) -> &Arc<LocalRegion> {
        &self.region
    }

    /// Reloads the configuration through [`LocalRegion::reload_configuration`].
    pub fn reload_configuration(&self) -> Result<ConfigurationView, RegionError> {
        self.region.reload_configuration()
    }

    /// Makes health probes report that the node should receive no traffic. Incoming requests are
    /// still served.
    pub fn leave(&self) {
        self.context.admissions.start_draining();
    }

    /// Rejects new requests. Admitted requests run to completion.
    pub fn stop_admitting(&self) {
        self.region.stop_admitting();
    }

    /// Returns the number of admitted requests that have not completed.
    pub fn requests_in_flight(&self) -> usize {
        self.region.requests_in_flight()
    }

    /// Drains the partitions until `deadline`, then closes links and stops the actors.
    pub async fn stop(self, deadline: Instant) {
        let node = self.context.identity.node;
        for partition in self.partitions.iter() {
            if timeout_at(deadline, partition.drain()).await.is_err() {
                tracing::warn!(%node, partition = %partition.partition(), "the partition did not drain in time");
            }
        }
        self.resyncer.abort();
        self.reclaimer.abort();
        self.scrubber.abort();
        self.objects.abort();
        self.subtrees.maintenance.stop().await;
        self.subtrees.objects.stop().await;
        if let Some(groups) = self.groups {
            let peers_notified_at =
                Instant::now() + self.context.replication.heartbeat_interval + REGION_ROUND_TRIP;
            groups.stop(deadline).await;
            // Other regions try this node first until a heartbeat reports that it leads no
            // partitions. Stay up until then: a rejected write is retried on the next node, but a
            // closed connection leaves its outcome unknown.
            if !self.context.peers.is_empty() {
                sleep_until(peers_notified_at.min(deadline)).await;
            }
            // Nodes in this region also forward here until they discover the next leader. Bound the
            // wait, because a leader may never be elected.
            let quiet = self.context.admissions.wait_until_quiet(QUIET_PERIOD);
            let _ = timeout_at(deadline.min(Instant::now() + LINGER_MAX), quiet).await;
        }
        self.peers.stop().await;
        self.network.shutdown().await;
        self.subtrees.replication.stop().await;
        self.subtrees.partitions.stop().await;
        self.root.stop_children_and_wait(None, Some(ACTORS_TIMEOUT)).await;
        self.root.stop(None);
        self.subtrees.coordinator.stop().await;
        self.subtrees.health.stop().await;
        self.maintenance.abort();
        self.watch.abort();
        // A cancellation error is expected.
        let _ = self.watch.await;
    }
}

fn build_surface(
    cluster: &ClusterConfig,
    region: &Arc<LocalRegion>,
    objects: Objects,
    observer: Arc<dyn RequestObserver>,
) -> ApiService {
    let context = region.context();
    let mut settings = ApiSettings::new(Arc::<ClusterClock>::clone(&context.clock));
    settings.write_timeout = cluster.http.request_timeout;
    settings.s3_url = cluster.s3_url(&context.identity.node);
    settings.s3_domain = cluster.objects.domain.clone();
    settings.s3_global_names = cluster.objects.global_names;
    settings.s3_acls = cluster.objects.acls;
    settings.observer = observer;
    settings.tracer = Some(Arc::clone(&context.tracer));
    ApiService::new(Arc::clone(region), objects, settings)
}

fn connect_regions(
    peers: &Peers,
    context: &Arc<NodeContext>,
    partitions: &Arc<[PartitionHandle]>,
    shippers: Arc<[ShipperHandle]>,
) {
    let nodes = context.peers.links();
    let links = Links {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        shippers,
    };
    peers.connect_regions(PeerSet {
        targets: nodes.map(|link| link.target().clone()).collect(),
        service: Arc::new(links),
    });
}

fn load_context(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: NodePorts,
    joined: &Joined,
) -> Result<NodeContext, StartError> {
    let clock = Arc::new(ClusterClock::new(ports.clock, cluster.clock.max_clock_drift));
    let started_at = clock.tick();
    // Finish interrupted snapshot installs and replica drops before reading any data.
    finish_installs(ports.store.as_ref(), cluster.partitions)?;
    finish_drops(ports.store.as_ref(), cluster.partitions)?;
    let paused = stored_pauses(ports.store.as_ref(), identity.node)?;
    let peers = peer_regions(cluster, &identity.region, &paused, started_at);
    // A multi-node region takes its incarnation from the Raft term instead (decision 0046).
    let is_confirmed = joined.membership.is_some() || peers.is_empty() || ports.is_replica_id_confirmed;
    Ok(build_context(ContextParts {
        identity: NodeIdentity {
            cluster: cluster.cluster,
            region: identity.region,
            node: identity.node,
            partitions: cluster.partitions,
            incarnation: joined.replica.incarnation,
            boot_id: joined.boot_id,
        },
        clock,
        started_at,
        database: Database {
            store: ports.store,
            committer: ports.committer,
            blocking: ports.blocking,
        },
        entropy: ports.entropy,
        chunks: ports.chunks,
        peers,
        pauses: paused,
        is_replica_id_confirmed: is_confirmed,
        replication: cluster.replication.clone(),
        health: cluster.health.clone(),
        tracing: ports.tracing,
        access: ports.access,
        audit: ports.audit,
        workers: ports.supervisor.registry().clone(),
        raft_entries_retained: ports.raft_entries_kept,
        nodes: Arc::clone(&joined.nodes),
        membership: joined.membership.clone(),
        groups: Arc::new(group_table(cluster, identity, joined)),
    })?)
}

fn group_table(cluster: &ClusterConfig, identity: &Identity, joined: &Joined) -> GroupTable {
    match joined.membership {
        Some(_) => GroupTable::new(identity.node, cluster.partitions),
        None => GroupTable::single_node(identity.node, cluster.partitions),
    }
}
