//! The parts of a node on whatever ports it is given: the real ones by [`Node`](crate::node::Node), simulated ones by
//! simulation. Nothing here knows which.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use ractor::ActorCell;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::api::s3::lifecycle;
use crate::api::{ApiSettings, RequestObserver, Surface};
use crate::auth::audit::AuditLog;
use crate::config::ClusterConfig;
use crate::context::access::{AccessCatalog, AccessRules};
use crate::context::admissions::Admissions;
use crate::context::breaches::Breaches;
use crate::context::chunk_sweeps::ChunkSweeps;
use crate::context::configuration::{Configuration, ConfigurationView};
use crate::context::counts::{ConflictCounts, Counter};
use crate::context::errors::RegionError;
use crate::context::failures::Failures;
use crate::context::group_table::GroupTable;
use crate::context::health::HealthMonitor;
use crate::context::homes::Homes;
use crate::context::namespace_usage::UsageTable;
use crate::context::namespaces::NamespaceCatalog;
use crate::context::new_references::ReferenceQueue;
use crate::context::own_name::OwnName;
use crate::context::partition_table::PartitionTable;
use crate::context::pauses::PauseTable;
use crate::context::peer_node::AnswerPeers;
use crate::context::salvage::SalvageRequests;
use crate::context::tracer::{TraceOptions, Tracer};
use crate::context::{NodeContext, NodeIdentity};
use crate::coordinator::{LocalParts, LocalRegion, RenderMetrics};
use crate::maintenance::reclaim::reclaim;
use crate::maintenance::scrubber::Scrubber;
use crate::maintenance::watch::{self, LagObserver};
use crate::model::hlc::HybridClock;
use crate::model::limits;
use crate::node::actors::{spawn_partitions, spawn_retention, spawn_shippers};
use crate::node::bootstrap::{Joined, join_region};
use crate::node::groups::make_groups;
use crate::node::peers::{peer_regions, stored_pauses};
use crate::node::start_error::StartError;
use crate::objects::Objects;
use crate::partition::PartitionHandle;
use crate::peers::{Neighbours, Peers};
use crate::ports::blocking::BlockingWork;
use crate::ports::chunks::ChunkStore;
use crate::ports::clock::{Clock, ClusterClock};
use crate::ports::entropy::Entropy;
use crate::ports::link::{Network, ShowCredentials};
use crate::ports::store::{Committer, Store};
use crate::region::GroupTasks;
use crate::replication::shipper::ShipperHandle;
use crate::replication::{Filler, Links};
use crate::storage::partition::{finish_drops, finish_installs};
use crate::storage::{Identity, NodeChunks};

/// How long actors may take to end; each finishes the message that it is at.
const ACTORS_TIMEOUT: Duration = Duration::from_secs(5);
/// The way to the farthest region and back, generously.
const REGION_ROUND_TRIP: Duration = Duration::from_millis(500);
/// A node that stops is asked by nobody any more after so long without a request: who is refused asks again each 20 ms.
const QUIET: Duration = Duration::from_millis(200);
/// How long it waits for that: enough for an election, also where a partition could not be handed over.
const LINGER_MAX: Duration = Duration::from_secs(3);

/// What a node stands on.
pub struct NodePorts {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// Rows and logs; opened, and of this node.
    pub store: Arc<dyn Store>,
    /// The one writer of the store.
    pub committer: Arc<dyn Committer>,
    /// The bytes of objects; opened, and of this node.
    pub chunks: Arc<dyn ChunkStore>,
    /// How other nodes are reached, and reach this one.
    pub network: Arc<dyn Network>,
    /// Where work runs that may wait for the disk.
    pub blocking: BlockingWork,
    /// Entries that a group's log keeps behind what is applied: [`limits::RAFT_ENTRIES_KEPT`], and fewer where logs are to be
    /// cut that are hardly written.
    ///
    /// [`limits::RAFT_ENTRIES_KEPT`]: crate::model::limits::RAFT_ENTRIES_KEPT
    pub raft_entries_kept: u64,
    /// A region that has nothing begins with no data, though other regions cannot be asked whether they have any.
    pub begin_empty: bool,
    /// The region makes changes under its name already, since the process has started.
    pub is_named: bool,
    /// Forces a multi-node region to start a new incarnation.
    pub new_incarnation: bool,
    /// Which requests are followed, and who gets their spans.
    pub tracing: TraceOptions,
    /// Who may use the node.
    pub access: AccessRules,
    /// Who has asked for what; none logs nothing.
    pub audit: Option<Arc<AuditLog>>,
}

/// What a node shows, besides its data.
pub struct NodeSurface {
    /// Tells what it shows to other nodes, and whom it trusts.
    pub credentials: ShowCredentials,
    /// Renders its metrics.
    pub render_metrics: RenderMetrics,
    /// Is told of every answered request.
    pub requests: Arc<dyn RequestObserver>,
    /// Is told the lag behind each peer, once a second.
    pub lag: Arc<dyn LagObserver>,
    /// Shows what the node runs with, and reads it again.
    pub configuration: Arc<dyn Configuration>,
}

/// A node that works, but for its HTTP listener: whoever holds it serves [`Assembly::surface`].
pub struct Assembly {
    context: Arc<NodeContext>,
    region: Arc<LocalRegion>,
    partitions: Arc<[PartitionHandle]>,
    network: Arc<dyn Network>,
    peers: Peers,
    /// None where the node has its region to itself.
    groups: Option<GroupTasks>,
    root: ActorCell,
    tended: JoinHandle<()>,
    watch: JoinHandle<()>,
    filler: JoinHandle<()>,
    reclaimer: JoinHandle<()>,
    scrubber: JoinHandle<()>,
    /// Looks after the bytes of objects.
    objects: JoinHandle<()>,
    surface: Surface,
}

impl Assembly {
    /// Puts the parts together and sets them in motion.
    pub async fn start(
        cluster: &ClusterConfig,
        identity: &Identity,
        ports: NodePorts,
        surface: NodeSurface,
    ) -> Result<Self, StartError> {
        let (network, begin_empty) = (Arc::clone(&ports.network), ports.begin_empty);
        let new_incarnation = ports.new_incarnation;
        let joined = join_region(cluster, identity, &ports).await?;
        let context = Arc::new(make_context(cluster, identity, ports, &joined)?);
        let (root, partitions) = spawn_partitions(&context).await?;
        let shippers = spawn_shippers(&context, &partitions, &root).await?;
        spawn_retention(&context, &partitions, &root).await?;

        let groups = make_groups(cluster, &context, &partitions, new_incarnation)?;
        let region = Arc::new(LocalRegion::new(LocalParts {
            context: Arc::clone(&context),
            partitions: Arc::clone(&partitions),
            shippers: Arc::clone(&shippers),
            groups: groups.clone(),
            credentials: surface.credentials,
            max_staleness: cluster.http.max_staleness,
            render_metrics: surface.render_metrics,
            configuration: surface.configuration,
        }));
        let objects = Objects::new(Arc::clone(&region), &cluster.objects);
        let served = make_surface(cluster, &region, objects.clone(), surface.requests);
        let answering: Weak<dyn AnswerPeers> = Arc::<LocalRegion>::downgrade(&region);
        // Nobody else sets it.
        let _ = context.answering.set(answering);
        let peers = joined.peers;
        let mut tasks = None;
        if let Some(groups) = &groups {
            groups.connect(peers.inside());
            joined.service.hand_over(Arc::clone(groups));
            tasks = Some(GroupTasks::start(groups));
            groups.catch_up().await;
        }
        connect_regions(&peers, &context, &partitions, shippers);
        let tended = tokio::spawn(Arc::clone(&region).tend());
        let filler = Filler::new(Arc::clone(&context), Arc::clone(&partitions), begin_empty);
        let watch = tokio::spawn(watch::watch(Arc::clone(&context), surface.lag));
        let filler = tokio::spawn(filler.run());
        let reclaimer = tokio::spawn(reclaim(Arc::clone(&context)));
        let interval = cluster.storage.scrub_interval;
        let scrubber = Scrubber::new(Arc::clone(&context), Arc::clone(&partitions), groups, interval);
        let scrubber = tokio::spawn(scrubber.run());
        let objects = tokio::spawn(objects.tend(interval, lifecycle::rules));
        Ok(Self {
            context,
            region,
            partitions,
            network,
            peers,
            groups: tasks,
            root,
            tended,
            watch,
            filler,
            reclaimer,
            scrubber,
            objects,
            surface: served,
        })
    }

    /// What its actors share.
    pub fn context(&self) -> &Arc<NodeContext> {
        &self.context
    }

    /// Its partitions, in order.
    pub fn partitions(&self) -> &Arc<[PartitionHandle]> {
        &self.partitions
    }

    pub fn surface(&self) -> Surface {
        self.surface.clone()
    }

    /// Its region, as it serves it.
    pub fn region(&self) -> &Arc<LocalRegion> {
        &self.region
    }

    /// See [`LocalRegion::reload_configuration`].
    pub fn read_configuration(&self) -> Result<ConfigurationView, RegionError> {
        self.region.reload_configuration()
    }

    /// Probes say from here on that the node should get no requests. It goes on answering those that come.
    pub fn leave(&self) {
        self.context.admissions.leave();
    }

    /// From here on nothing new is admitted; what was admitted is finished.
    pub fn stop_admitting(&self) {
        self.region.stop_admitting();
    }

    /// Requests that are admitted and not finished.
    pub fn requests_under_way(&self) -> usize {
        self.region.requests_under_way()
    }

    /// Stops the actors: what partitions have taken is committed until the deadline, links are closed.
    pub async fn stop(self, deadline: Instant) {
        let node = self.context.identity.node;
        for partition in self.partitions.iter() {
            if timeout_at(deadline, partition.drain()).await.is_err() {
                tracing::warn!(%node, partition = %partition.partition(), "the partition did not drain in time");
            }
        }
        self.filler.abort();
        self.reclaimer.abort();
        self.scrubber.abort();
        self.objects.abort();
        if let Some(groups) = self.groups {
            let heard = Instant::now() + self.context.replication.heartbeat_interval + REGION_ROUND_TRIP;
            groups.stop(deadline).await;
            // Other regions ask this node first until a heartbeat says that it leads nothing. A write that it refuses goes to the next node; of
            // one that meets a closed connection nobody knows the outcome.
            if !self.context.peers.is_empty() {
                sleep_until(heard.min(deadline)).await;
            }
            // The nodes of this region do the same until they know the next leader. If there is none, they would for ever.
            let quiet = self.context.admissions.wait_until_quiet(QUIET);
            let _ = timeout_at(deadline.min(Instant::now() + LINGER_MAX), quiet).await;
        }
        self.peers.stop().await;
        self.network.shutdown().await;
        self.root.stop_children_and_wait(None, Some(ACTORS_TIMEOUT)).await;
        self.root.stop(None);
        self.tended.abort();
        self.watch.abort();
        // Aborted or finished: both are the end.
        let _ = self.watch.await;
    }
}

fn make_surface(
    cluster: &ClusterConfig,
    region: &Arc<LocalRegion>,
    objects: Objects,
    observer: Arc<dyn RequestObserver>,
) -> Surface {
    let context = region.context();
    let mut settings = ApiSettings::new(Arc::<ClusterClock>::clone(&context.clock));
    settings.write_timeout = cluster.http.request_timeout;
    settings.s3_url = cluster.s3_url(&context.identity.node);
    settings.s3_domain = cluster.objects.domain.clone();
    settings.s3_global_names = cluster.objects.global_names;
    settings.s3_acls = cluster.objects.acls;
    settings.observer = observer;
    settings.tracer = Some(Arc::clone(&context.tracer));
    Surface::new(Arc::clone(region), objects, settings)
}

fn connect_regions(
    peers: &Peers,
    context: &Arc<NodeContext>,
    partitions: &Arc<[PartitionHandle]>,
    shippers: Arc<[ShipperHandle]>,
) {
    let nodes = context.peers.iter().flat_map(|peer| peer.links());
    let links = Links {
        context: Arc::clone(context),
        partitions: Arc::clone(partitions),
        shippers,
    };
    peers.connect_regions(Neighbours {
        targets: nodes.map(|link| link.target().clone()).collect(),
        service: Arc::new(links),
    });
}

fn make_context(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: NodePorts,
    joined: &Joined,
) -> Result<NodeContext, StartError> {
    let clock = Arc::new(ClusterClock::new(ports.clock, cluster.clock.max_clock_drift));
    let begun = clock.tick();
    // Before anything is read that a snapshot may be in the middle of, or a copy that was given up.
    finish_installs(ports.store.as_ref(), cluster.partitions)?;
    finish_drops(ports.store.as_ref(), cluster.partitions)?;
    let paused = stored_pauses(ports.store.as_ref(), identity.node)?;
    let peers = peer_regions(cluster, &identity.region, &paused, begun);
    let (traced, entropy) = (Arc::<ClusterClock>::clone(&clock), Arc::clone(&ports.entropy));
    let breaches = Arc::new(Breaches::default());
    let tracer = Tracer::new(ports.tracing, (identity.region, identity.node), traced, entropy);
    let (rows, committer) = (Arc::clone(&ports.store), Arc::clone(&ports.committer));
    // A multi-node region takes its incarnation from the Raft term instead (decision 0046).
    let is_confirmed = joined.membership.is_some() || peers.is_empty() || ports.is_named;
    Ok(NodeContext {
        identity: NodeIdentity {
            cluster: cluster.cluster,
            region: identity.region,
            node: identity.node,
            partitions: cluster.partitions,
            incarnation: joined.replica.incarnation,
        },
        name: OwnName::new(joined.replica, is_confirmed),
        hybrid_clock: HybridClock::default(),
        namespaces: NamespaceCatalog::load(ports.store.as_ref())?,
        access: AccessCatalog::load(ports.store.as_ref(), ports.access, begun, Arc::clone(&breaches))?,
        audit: ports.audit,
        clock,
        entropy: ports.entropy,
        store: ports.store,
        committer: ports.committer,
        chunks: NodeChunks::new(ports.chunks, rows, committer, ports.blocking),
        blocking: ports.blocking,
        replication: cluster.replication.clone(),
        peers,
        pauses: PauseTable::new(paused),
        failures: Failures::default(),
        health: HealthMonitor::new(cluster.health.clone(), begun),
        partitions: PartitionTable::new(cluster.partitions),
        usage: UsageTable::new(cluster.partitions),
        admissions: Admissions::default(),
        conflicts: ConflictCounts::default(),
        read_failovers: Counter::default(),
        breaches,
        tracer: Arc::new(tracer),
        answering: OnceLock::new(),
        homes: Homes::default(),
        fetches: Semaphore::new(limits::FETCHES_MAX),
        filling: Mutex::default(),
        salvage: SalvageRequests::default(),
        scrub: Mutex::default(),
        scrub_wanted: Notify::new(),
        acknowledged: Notify::new(),
        sweeps: ChunkSweeps::default(),
        new_references: ReferenceQueue::default(),
        missing_chunks: Mutex::default(),
        ended: Default::default(),
        boot_id: joined.boot_id,
        raft_entries_kept: ports.raft_entries_kept,
        nodes: Arc::clone(&joined.nodes),
        membership: joined.membership.clone(),
        groups: Arc::new(group_table(cluster, identity, joined)),
    })
}

fn group_table(cluster: &ClusterConfig, identity: &Identity, joined: &Joined) -> GroupTable {
    match joined.membership {
        Some(_) => GroupTable::new(identity.node, cluster.partitions),
        None => GroupTable::alone(identity.node, cluster.partitions),
    }
}
