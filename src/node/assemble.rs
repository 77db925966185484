//! Assembles a node's components on top of abstract ports. [`Node`](crate::Node) supplies the
//! real ports, and the simulator supplies simulated ports.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{ApiService, EngineApi, EngineRouter, RequestObserver};
use atoll_cluster::engine_state::EngineStateParts;
use atoll_cluster::rpc::Peers;
use atoll_cluster::state::group_table::GroupTable;
use atoll_cluster::state::identity::NodeIdentity;
use atoll_coordinator::request::executor::Executor;
use atoll_core::config::ClusterConfig;
use atoll_core::model::errors::RequestError;
use atoll_replication::maintenance::reclaim;
use atoll_replication::maintenance::watch::LagObserver;
use atoll_replication::multiraft::GroupTasks;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::clock::Clock;
use atoll_runtime::env::link::{CredentialsFn, Network};
use atoll_runtime::supervision::Supervisor;
use atoll_services::access::kms_keys::KmsKeys;
use atoll_services::admin::configuration::{ConfigProvider, ConfigurationView};
use atoll_services::admin::encryption::EncryptionAdmin;
use atoll_storage::Identity;
use atoll_storage::partition::{finish_drops, finish_installs};
use futures_util::future::{OptionFuture, join};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::bootstrap::{Joined, join_region};
use crate::peers::stored_pauses;
use crate::placements::{HostParts, PlacementHost};
use crate::ports::NodePorts;
use crate::start_error::StartError;
use crate::wiring::coordinator::{Coordinator, CoordinatorParts};
use crate::wiring::handles::Handles;
use crate::wiring::metrics::MetricsHook;
use crate::wiring::redaction::ErasureParts;
use crate::{cold, wiring};

/// Generous estimate of the round-trip time to the farthest region.
const REGION_ROUND_TRIP: Duration = Duration::from_millis(500);
/// Time that a stopping node must receive no requests before it assumes that peers have stopped
/// forwarding to it. For comparison, peers retry rejected requests every 20 ms.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
/// Maximum time that a stopping node waits for requests to cease. Long enough for an election if a
/// leadership transfer failed.
const LINGER_MAX: Duration = Duration::from_secs(3);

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
    pub configuration: Arc<dyn ConfigProvider>,
    /// `None` if the node does not encrypt its data.
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
}

impl NodeHooks {
    /// Returns the same hooks with an empty metrics page.
    pub(super) fn without_metrics(&self) -> Self {
        Self {
            credentials: Arc::clone(&self.credentials),
            render_metrics: Box::new(|_| String::new()),
            requests: Arc::clone(&self.requests),
            lag: Arc::clone(&self.lag),
            configuration: Arc::clone(&self.configuration),
            encryption: self.encryption.clone(),
        }
    }
}

/// The supervision subtrees that an [`Engine`] owns. Dropping them cancels their activities.
struct Subtrees {
    partitions: Supervisor,
    replication: Supervisor,
    coordinator: Supervisor,
    health: Supervisor,
    maintenance: Supervisor,
    objects: Supervisor,
    packs: Supervisor,
    erasure: Supervisor,
    feeds: Supervisor,
    backup: Supervisor,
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

/// A running node without its HTTP listener. The caller is responsible for passing HTTP requests to
/// the service returned by [`Engine::surface`].
pub struct Engine {
    subtrees: Subtrees,
    handles: Arc<Handles>,
    /// Owns the handler for requests from peers.
    coordinator: Arc<Coordinator>,
    /// The node's other engines. `None` in the engine of a placement.
    host: Option<PlacementHost>,
    partitions: Arc<[PartitionHandle]>,
    network: Arc<dyn Network>,
    peers: Peers,
    /// Background tasks of the Raft groups. `None` in a single-node region.
    groups: Option<GroupTasks>,
    pub(super) api: Arc<EngineApi>,
}

impl Engine {
    /// Builds and starts the node's components.
    #[expect(clippy::too_many_lines, reason = "the startup order reads best as one list")]
    pub async fn start(
        cluster: &ClusterConfig,
        identity: &Identity,
        mut ports: NodePorts,
        hooks: NodeHooks,
    ) -> Result<Self, StartError> {
        let cold = cold::attach(cluster, identity.region, &mut ports).await?;
        let subtrees = Subtrees::new(&ports.supervisor);
        let joined = join_region(cluster, identity, &ports).await?;
        let handles = Arc::new(load_handles(cluster, identity, &ports, &joined)?);
        let partitions = wiring::partition::start(&handles, &subtrees.partitions).await?;
        wiring::maintenance::start_retention(&handles, cluster, &partitions, &subtrees.maintenance);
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
        let raft = groups.as_ref().map(|groups| groups.handles.clone());
        let requests = Arc::clone(&hooks.requests);
        let engine_hooks = hooks.without_metrics();
        let packs =
            wiring::erasure_coding::build(cluster, &handles, &partitions, raft.clone(), ports.cold.clone())?;
        let parts = CoordinatorParts {
            packs: Arc::clone(&packs),
            handles: Arc::clone(&partitions),
            shippers: Arc::clone(&shippers),
            region_table: Arc::clone(&joined.regions),
            raft: raft.clone(),
            max_staleness: cluster.http.max_staleness,
            max_clock_drift: cluster.clock.max_clock_drift,
            credentials: hooks.credentials,
            request_totals: Arc::new(move || requests.totals()),
            local_peers: joined.peers.local_peers(),
            configuration: hooks.configuration,
            encryption: hooks.encryption,
            placement_listeners: joined.peers.placement_listeners(),
        };
        let coordinator = Arc::new(wiring::coordinator::build(&handles, parts));
        let objects = wiring::objects::build(&handles, &coordinator, cluster);
        let erasures = wiring::redaction::build(&handles, &coordinator, raft.as_ref());
        let consumers = wiring::consumers::build(
            cluster,
            &handles,
            &coordinator,
            &objects,
            raft.as_ref(),
            &ports,
            cold.as_deref(),
        )?;
        let metrics = wiring::metrics::bind(&handles, hooks.render_metrics);
        let router = match &handles.parent {
            Some(parent) => Arc::clone(&parent.router),
            None => Arc::new(EngineRouter::new(&handles)),
        };
        let api = wiring::api::build(
            cluster,
            Arc::clone(&router),
            &handles,
            &coordinator,
            objects,
            (Arc::clone(&erasures), &consumers),
            hooks.requests,
            metrics,
        );
        if handles.parent.is_none() {
            let service = ApiService::new(Arc::clone(&api));
            coordinator.relay_handler.set(service.relay_handler());
        }

        wiring::operations::start(&handles, &coordinator.node_admin, &subtrees.coordinator);
        if handles.parent.is_none() {
            Arc::clone(&coordinator.bandwidth).start(Arc::clone(&ports.network), &subtrees.coordinator);
        }
        if let Some(groups) = &groups {
            groups.start(&joined.service).await;
        }
        wiring::replication::connect_regions(
            &joined.peers,
            &joined.fenced,
            &handles,
            &partitions,
            shippers,
            &subtrees.replication,
        )
        .await?;
        wiring::coordinator::start(&handles, &coordinator, &subtrees.coordinator);
        wiring::replication::resyncer(&handles, &partitions, ports.start_empty).start(&subtrees.maintenance);
        wiring::maintenance::start_health_watch(&handles, hooks.lag, &subtrees.health);
        wiring::maintenance::start_purge(&handles, cluster, &partitions, &subtrees.maintenance);
        wiring::maintenance::start_search(&handles, &partitions, &subtrees.maintenance);
        reclaim::start(handles.database.clone(), &subtrees.maintenance);
        let interval = cluster.storage.scrub_interval;
        wiring::maintenance::scrubber(&handles, &partitions, raft.clone(), interval)
            .start(&subtrees.maintenance);
        let parts = ErasureParts {
            erasures,
            redactor: wiring::maintenance::redactor(&handles, cluster, &partitions),
            sweeper: wiring::objects::start(&handles, &coordinator, cluster, &subtrees.objects),
            compactor: wiring::erasure_coding::start(&handles, &packs, &subtrees.packs),
            handles: Arc::clone(&partitions),
            raft,
        };
        wiring::redaction::start(&handles, &coordinator, parts, &subtrees.erasure);
        api.start_access_logs(&subtrees.objects);
        consumers.feeds.start(&subtrees.feeds);
        consumers.sinks.start(&subtrees.feeds);
        consumers.backups.start(&subtrees.backup);
        wiring::consumers::start_sites(cluster, &consumers.backups, &subtrees.backup);
        let host = ports.placements.clone().zip(joined.peers.placement_networks());
        let host = host.map(|(storage, networks)| {
            PlacementHost::start(HostParts {
                config: cluster.clone(),
                ports: ports.clone(),
                hooks: engine_hooks,
                storage,
                networks,
                handles: Arc::clone(&handles),
                coordinator: Arc::clone(&coordinator),
                router,
                sites: Arc::clone(&consumers.backups.sites),
            })
        });
        if let Some(host) = &host {
            host.wait_for_boot().await;
        }
        Ok(Self {
            subtrees,
            host,
            handles,
            coordinator,
            partitions,
            network: ports.network,
            peers: joined.peers,
            groups,
            api,
        })
    }

    /// Returns the state shared by the node's components.
    pub fn handles(&self) -> &Arc<Handles> {
        &self.handles
    }

    /// Returns the partition handles in ID order.
    pub fn partitions(&self) -> &Arc<[PartitionHandle]> {
        &self.partitions
    }

    pub fn surface(&self) -> ApiService {
        ApiService::new(Arc::clone(&self.api))
    }

    /// Returns the component that executes requests for records and namespaces.
    pub fn executor(&self) -> &Arc<Executor> {
        &self.coordinator.executor
    }

    pub(super) fn kms_keys(&self) -> &KmsKeys {
        &self.coordinator.kms_keys
    }

    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.coordinator
    }

    /// Reloads the configuration. See [`ConfigProvider::reload`].
    pub fn reload_configuration(&self) -> Result<ConfigurationView, RequestError> {
        self.coordinator.node_admin.reload_configuration(false)
    }

    /// Makes health probes report that the node should receive no traffic. Incoming requests are
    /// still served.
    pub fn leave(&self) {
        self.handles.admissions.start_draining();
        for engine in self.handles.engines.running() {
            engine.handles.admissions.start_draining();
        }
    }

    /// Rejects new requests. Admitted requests run to completion.
    pub fn stop_admitting(&self) {
        self.handles.admissions.stop();
        for engine in self.handles.engines.running() {
            engine.handles.admissions.stop();
        }
    }

    /// Returns the number of admitted requests that have not completed.
    pub fn requests_in_flight(&self) -> usize {
        self.handles.admissions.in_flight()
    }

    /// Drains the partitions until `deadline`, then closes links and stops the actors.
    pub async fn stop(mut self, deadline: Instant) {
        // The engines of placements use this engine's network, so they stop before it closes.
        let engines = self.host.take().map(|host| Box::pin(host.stop(deadline)));
        join(OptionFuture::from(engines), self.hand_over(deadline)).await;
        self.close().await;
    }

    /// Drains the partitions and transfers their leadership to other nodes.
    pub(super) async fn hand_over(&mut self, deadline: Instant) {
        let node = self.handles.identity.node;
        self.api.flush_access_logs(deadline).await;
        for partition in self.partitions.iter() {
            if timeout_at(deadline, partition.drain()).await.is_err() {
                tracing::warn!(%node, partition = %partition.partition(), "the partition did not drain in time");
            }
        }
        // Wait for these workers only at the end. A worker that is blocked in a disk read would
        // otherwise use up the time for the leadership transfers.
        self.subtrees.maintenance.cancel();
        self.subtrees.objects.cancel();
        self.subtrees.packs.cancel();
        self.subtrees.erasure.cancel();
        self.subtrees.feeds.cancel();
        self.subtrees.backup.cancel();
        if let Some(groups) = self.groups.take() {
            let peers_notified_at =
                Instant::now() + self.handles.replication.heartbeat_interval + REGION_ROUND_TRIP;
            groups.stop(deadline).await;
            // Other regions try this node first until a heartbeat reports that it leads no
            // partitions. Stay up until then: a rejected write is retried on the next node, but a
            // closed connection leaves its outcome unknown.
            if !self.handles.peers.is_empty() {
                sleep_until(peers_notified_at.min(deadline)).await;
            }
            // Nodes in this region also forward here until they discover the next leader. Bound the
            // wait, because a leader may never be elected.
            let quiet = self.handles.admissions.wait_until_quiet(QUIET_PERIOD);
            let _ = timeout_at(deadline.min(Instant::now() + LINGER_MAX), quiet).await;
        }
    }

    /// Closes the links and stops the actors.
    pub(super) async fn close(self) {
        self.peers.stop().await;
        self.network.shutdown().await;
        self.subtrees.maintenance.stop().await;
        self.subtrees.objects.stop().await;
        self.subtrees.packs.stop().await;
        self.subtrees.erasure.stop().await;
        self.subtrees.feeds.stop().await;
        self.subtrees.backup.stop().await;
        self.subtrees.replication.stop().await;
        self.subtrees.partitions.stop().await;
        self.subtrees.coordinator.stop().await;
        self.subtrees.health.stop().await;
    }
}

fn load_handles(
    cluster: &ClusterConfig,
    identity: &Identity,
    ports: &NodePorts,
    joined: &Joined,
) -> Result<Handles, StartError> {
    let clock = Arc::clone(&joined.clock);
    let started_at = clock.tick();
    // Finish interrupted snapshot installs and replica drops before reading any data.
    finish_installs(ports.store.as_ref(), cluster.partitions)?;
    finish_drops(ports.store.as_ref(), cluster.partitions)?;
    let paused = stored_pauses(ports.store.as_ref())?;
    let peers = Arc::clone(&joined.regions.peers);
    // A multi-node region takes its incarnation from the Raft term instead (decision 0046).
    let is_confirmed = joined.membership.is_some() || peers.is_empty() || ports.is_replica_id_confirmed;
    let parts = EngineStateParts {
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
        access: ports.access.clone(),
        audit: ports.audit.clone(),
        workers: ports.supervisor.registry().clone(),
        nodes: Arc::clone(&joined.nodes),
        membership: joined.membership.clone(),
        groups: Arc::new(match joined.membership {
            Some(_) => GroupTable::new(identity.node, cluster.partitions),
            None => GroupTable::single_node(identity.node, cluster.partitions),
        }),
    };
    let handles = Handles::new(parts, ports.parent.clone())?;
    handles.local_replica.load_declared_loss(ports.store.as_ref())?;
    // A node with a full disk or a corrupt system record must still start.
    if let Err(error) = atoll_services::redaction::track_rollbacks(ports.store.as_ref(), &handles.identity) {
        tracing::warn!(%error, "cannot track erasures; if this node was just restored from a snapshot, repeat the later erasures");
    }
    if ports.new_incarnation {
        handles.local_replica.declare_loss(ports.store.as_ref())?;
    }
    Ok(handles)
}
