//! Creates the services of one engine, and starts their workers. The services that exist once per
//! node are in [`ClusterMetadata`].

use std::path::PathBuf;
use std::sync::Arc;

use atoll_cluster::health::RequestTotalsFn;
use atoll_cluster::rpc::{PlacementListeners, RowFetcher};
use atoll_cluster::{EngineState, component};
use atoll_coordinator::Coordinator;
use atoll_core::config::ClusterConfig;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_objects::delegation::{Delegator, TASKS_PER_NODE};
use atoll_objects::erasure_coding::Compactor;
use atoll_objects::{ObjectLayer, Objects, Sweeper};
use atoll_replication::maintenance::Redactor;
use atoll_replication::multiraft::RaftHandles;
use atoll_runtime::env::{CredentialsFn, Network};
use atoll_runtime::supervision::Supervisor;
use atoll_storage::Database;
use tokio::sync::Semaphore;

use crate::admin::dropped_data::DroppedData;
use crate::admin::durability::{DurabilityMonitor, DurabilitySurveyor};
use crate::admin::usage::UsageRefresher;
use crate::admin::{
    ConfigProvider, DepartureSurvey, Departures, EncryptionAdmin, Inspector, Inventory, NodeAdmin,
    PlacementAdmin, RegionAdmin, ReplicationAdmin,
};
use crate::backup::{BackupIo, BackupService, BackupSessions, CloneDetector, ColdClaim, Jobs};
use crate::cdc::RegionLog;
use crate::cdc::feed::Feeds;
use crate::cdc::sink::{SinkConnector, SinkService};
use crate::cluster_metadata::ClusterMetadata;
use crate::join::{self, Enroller, SharedConfig};
use crate::redaction::{self, Deleter, ErasurePurger, ErasureRecords, ErasureService, Repeater};

/// The dependencies of the services, other than the lower layers of their engine.
pub struct ServiceParts {
    /// The service that handles object requests.
    pub objects: Objects,
    pub sinks: Arc<dyn SinkConnector>,
    pub network: Arc<dyn Network>,
    pub credentials: CredentialsFn,
    pub request_totals: RequestTotalsFn,
    pub placement_listeners: Arc<PlacementListeners>,
    pub configuration: Arc<dyn ConfigProvider>,
    /// `None` if the node does not encrypt its data.
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
    /// Directory for the temporary files of backups and restores.
    pub scratch: PathBuf,
    pub backup_io: Arc<dyn BackupIo>,
    /// The claim on the region's cold store, if this engine maintains it.
    pub cold_claim: Option<ColdClaim>,
}

/// The components through which erasures remove data from the lower layers.
pub struct ErasureParts {
    pub redactor: Arc<Redactor>,
    pub sweeper: Arc<Sweeper>,
    pub compactor: Compactor,
}

/// The administrative and data services of one engine.
pub struct ServiceLayer {
    pub inspector: Arc<Inspector>,
    pub inventory: Arc<Inventory>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub surveyor: Arc<DurabilitySurveyor>,
    pub node_admin: Arc<NodeAdmin>,
    /// `None` in a placement engine, and if operators maintain the configuration file.
    pub enroller: Option<Arc<Enroller>>,
    pub region_admin: Arc<RegionAdmin>,
    pub placement_admin: Arc<PlacementAdmin>,
    pub replication_admin: Arc<ReplicationAdmin>,
    pub departures: Arc<Departures>,
    pub region_log: Arc<RegionLog>,
    pub erasures: Arc<ErasureService>,
    pub feeds: Arc<Feeds>,
    pub sinks: Arc<SinkService>,
    pub backups: Arc<BackupService>,
    usage_refresher: Arc<UsageRefresher>,
    dropped_data: Arc<DroppedData>,
}

impl ServiceLayer {
    /// Creates the services. A service refers only to services created before it.
    pub fn new(
        cluster: &ClusterConfig,
        node: &EngineState,
        metadata: &ClusterMetadata,
        coordinator: &Coordinator,
        object_layer: &ObjectLayer,
        parts: ServiceParts,
    ) -> Self {
        let objects = parts.objects.clone();
        let credentials = parts.credentials.clone();
        let request_totals = parts.request_totals.clone();
        let encryption = parts.encryption.clone();
        let placement_listeners = Arc::clone(&parts.placement_listeners);
        let configuration = Arc::clone(&parts.configuration);
        let raft = coordinator.raft.clone();
        let handles = Arc::clone(&coordinator.handles);
        let admitter = Arc::clone(&coordinator.admitter);
        let executor = Arc::clone(&coordinator.executor);
        let replicas = Arc::clone(&coordinator.replicas);
        let writer = Arc::clone(&coordinator.writer);
        let global_quorum = Arc::clone(&coordinator.global_quorum);
        let bindings = Arc::clone(&coordinator.bindings);
        let handovers = Arc::clone(&coordinator.handovers);
        let iam = Arc::clone(&coordinator.iam);
        let region_table = Arc::clone(&coordinator.region_table);
        let membership = Arc::clone(&coordinator.membership);
        let packs = Arc::clone(&object_layer.packs);
        let pack_region = Arc::clone(&packs.region);
        let local_chunks = Arc::clone(&object_layer.local_chunks);
        let chunk_replicator = Arc::clone(&object_layer.chunk_replicator);
        let global_iam = Arc::clone(&metadata.iam);

        let usage_refresher = component!(UsageRefresher: node.{namespaces, quotas}, replicas, executor, raft);
        let dropped_data = component!(DroppedData:
            node.{database, local_replica, peers, groups, partitions, namespaces, quotas},
            handles, admitter, executor, bindings, iam, global_iam);
        let inspector = component!(Inspector:
            node.{identity, status}, credentials, request_totals, executor, chunk_replicator);
        let inventory = component!(Inventory:
            node.{identity, database, peers, groups, health_checker, chunks, partitions, conditions, local_replica},
            raft, local_chunks, encryption, packs, pack_region, chunk_replicator);
        let obstacles = Arc::default();
        let departure_survey = component!(DepartureSurvey:
            node.{identity, database, chunks, peers, partitions}, raft, writer, chunk_replicator,
            inventory, obstacles);
        let surveyors = Arc::default();
        let surveyor = component!(DurabilitySurveyor:
            node.{namespaces, identity, peers, groups},
            inventory, departure_survey, surveyors, pack_region);
        let engines = Arc::default();
        let network = Arc::clone(&parts.network);
        let node_admin = component!(NodeAdmin:
            node.{identity, local_replica, peers, scope},
            raft, configuration, network, encryption, engines, packs, surveyor);
        let region_admin = component!(RegionAdmin:
            node.{identity, peers, groups, partitions, local_replica}, region_table, membership);
        let placement_admin = component!(PlacementAdmin:
            node.{identity, peers, namespaces},
            membership, global_quorum, placement_listeners, replicas);
        let replication_admin = component!(ReplicationAdmin: node.{identity, peers, pauses, scrub}, iam);
        let departures = component!(Departures:
            node.{identity, clock, local_replica, peers, groups, partitions},
            membership, handovers, executor, departure_survey, surveyor);

        let log = region_log(cluster, node, coordinator);
        let placement = node.scope.placement;
        let retention = cluster.replication.feed_retention;
        let frontier = Arc::default();
        let feeds = component!(Feeds:
            node.{access, scope, namespaces, consumers, health, identity, clock, database, groups},
            log, iam, retention, frontier, placement, executor);
        let connector = Arc::clone(&parts.sinks);
        let backups = backup_service(cluster, node, metadata, coordinator, &placement_admin, parts);
        let clones = Arc::new(CloneDetector::new(&backups));
        let configs = cluster.sinks.clone();
        let sinks = component!(SinkService:
            node.{namespaces, consumers, counters, identity, clock, groups, partitions},
            configs, connector, clones, log, iam, admitter, objects, placement);
        Self {
            inspector,
            inventory,
            departure_survey,
            surveyor,
            enroller: enroller(node, coordinator, &node_admin),
            node_admin,
            region_admin,
            placement_admin,
            replication_admin,
            departures,
            region_log: log,
            erasures: erasure_service(node, metadata, coordinator),
            feeds,
            sinks,
            backups: Arc::new(backups),
            usage_refresher,
            dropped_data,
        }
    }

    /// Includes the services of a placement's engine in the reports of these services.
    pub fn include_placement(&self, name: PlacementName, placed: &Self) {
        self.node_admin.engines.register(name, &placed.node_admin);
        self.surveyor.surveyors.register(name, &placed.surveyor);
    }

    /// Starts the administrative workers.
    pub fn start_admin(&self, supervisor: &Supervisor) {
        Arc::clone(&self.region_admin).start(supervisor);
        Arc::clone(&self.departures).start(supervisor);
        Arc::clone(&self.usage_refresher).start(supervisor);
        Arc::clone(&self.dropped_data).start(supervisor);
        DurabilityMonitor::start(Arc::clone(&self.surveyor), supervisor);
        if let Some(enroller) = &self.enroller {
            join::start_workers(&enroller.shared, supervisor);
        }
    }

    /// Starts the workers that carry out erasures.
    pub fn start_erasures(
        &self,
        node: &EngineState,
        coordinator: &Coordinator,
        parts: ErasureParts,
        supervisor: &Supervisor,
    ) {
        let deleter = Deleter {
            identity: node.identity,
            database: node.database.clone(),
            records: Arc::clone(&self.erasures.records),
            groups: Arc::clone(&node.groups),
            counters: Arc::clone(&node.counters),
            admitter: Arc::clone(&coordinator.admitter),
            handles: Arc::clone(&coordinator.handles),
        };
        let purger = ErasurePurger {
            identity: node.identity,
            database: node.database.clone(),
            records: Arc::clone(&self.erasures.records),
            groups: Arc::clone(&node.groups),
            namespaces: Arc::clone(&node.namespaces),
            chunks: Arc::clone(&node.chunks),
            replicas: Arc::clone(&coordinator.replicas),
            clock: Arc::clone(&node.clock),
            feed_retention: node.replication.feed_retention,
            redactor: parts.redactor,
            sweeper: parts.sweeper,
            compactor: parts.compactor,
            handles: Arc::clone(&coordinator.handles),
            raft_logs: coordinator.raft.clone().map(|raft| raft.logs),
        };
        let repeater = Repeater {
            erasures: Arc::clone(&self.erasures),
            survey: Arc::clone(&coordinator.rollback_survey),
            conditions: Arc::clone(&node.conditions),
            checked: VersionVector::new(),
        };
        redaction::start(Arc::clone(&self.erasures), deleter, purger, repeater, supervisor);
    }
}

pub(crate) fn region_log(
    cluster: &ClusterConfig,
    node: &EngineState,
    coordinator: &Coordinator,
) -> Arc<RegionLog> {
    let replicas = Arc::clone(&coordinator.replicas);
    let router = coordinator.raft.as_ref().map(|raft| Arc::clone(&raft.router));
    let max_clock_drift = cluster.clock.max_clock_drift;
    component!(RegionLog:
        node.{identity, clock, database, peers, groups, partitions}, replicas, router, max_clock_drift)
}

pub(crate) fn erasure_records(
    node: &EngineState,
    coordinator: &Coordinator,
    raft: Option<&RaftHandles>,
) -> Arc<ErasureRecords> {
    Arc::new(ErasureRecords {
        identity: node.identity,
        database: node.database.clone(),
        peers: Arc::clone(&node.peers),
        router: raft.map(|raft| Arc::clone(&raft.router)),
        iam: Arc::clone(&coordinator.iam),
    })
}

fn backup_service(
    cluster: &ClusterConfig,
    node: &EngineState,
    metadata: &ClusterMetadata,
    coordinator: &Coordinator,
    placement_admin: &Arc<PlacementAdmin>,
    parts: ServiceParts,
) -> BackupService {
    let log = region_log(cluster, node, coordinator);
    let iam = Arc::clone(&coordinator.iam);
    BackupService {
        sessions: BackupSessions::default(),
        delegator: Arc::new(Delegator::new(log.router.clone(), Arc::clone(&node.peers))),
        transfers: Semaphore::new(TASKS_PER_NODE),
        identity: node.identity,
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
        peers: Arc::clone(&node.peers),
        groups: Arc::clone(&node.groups),
        iam: Arc::clone(&iam),
        executor: Arc::clone(&coordinator.executor),
        membership: Arc::clone(&coordinator.membership),
        scope: node.scope.clone(),
        placements: Arc::clone(&metadata.placements),
        erasure_databases: erasure_databases(node),
        global_iam: Arc::clone(&metadata.iam),
        placement_admin: Arc::clone(placement_admin),
        configs: cluster.backups.clone(),
        io: parts.backup_io,
        scratch: parts.scratch,
        disk_reserve_bytes: cluster.storage.disk_reserve_bytes,
        consumers: Arc::clone(&node.consumers),
        global_bucket_names: cluster.objects.global_names,
        namespaces: Arc::clone(&node.namespaces),
        access: Arc::clone(&node.access),
        counters: Arc::clone(&node.counters),
        log: Arc::clone(&log),
        jobs: component!(Jobs: node.{entropy, scope}, log, iam),
        admitter: Arc::clone(&coordinator.admitter),
        merge_handlers: Arc::clone(&metadata.merge_handlers),
        kms_keys: Arc::clone(&metadata.kms_keys),
        objects: parts.objects,
        fetcher: RowFetcher::from(node),
        conditions: Arc::clone(&node.conditions),
        cold_claim: parts.cold_claim,
        sites: Arc::clone(&metadata.sites),
        raft: coordinator.raft.clone(),
    }
}

fn erasure_databases(node: &EngineState) -> Vec<Database> {
    let mut databases = vec![node.database.clone()];
    // A tenant may have been erased while the placement did not exist.
    if node.scope.placement.is_some() {
        databases.push(node.cluster.database.clone());
    }
    databases
}

fn erasure_service(
    node: &EngineState,
    metadata: &ClusterMetadata,
    coordinator: &Coordinator,
) -> Arc<ErasureService> {
    Arc::new(ErasureService {
        identity: node.identity,
        database: node.database.clone(),
        peers: Arc::clone(&node.peers),
        namespaces: Arc::clone(&node.namespaces),
        records: erasure_records(node, coordinator, coordinator.raft.as_ref()),
        engine: node.scope.clone(),
        global_records: Arc::clone(&metadata.erasures),
        deleted_copies: Arc::clone(&metadata.deleted_copies),
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
        groups: Arc::clone(&node.groups),
        chunks: Arc::clone(&node.chunks),
        counters: Arc::clone(&node.counters),
        replicas: Arc::clone(&coordinator.replicas),
        writer: Arc::clone(&coordinator.writer),
    })
}

fn enroller(
    node: &EngineState,
    coordinator: &Coordinator,
    node_admin: &Arc<NodeAdmin>,
) -> Option<Arc<Enroller>> {
    let store = node_admin
        .configuration
        .shared()
        .filter(|_| node.scope.placement.is_none())?;
    let membership = Arc::clone(&coordinator.membership);
    let node_admin = Arc::clone(node_admin);
    let shared = component!(SharedConfig: node.{identity, access, peers}, membership, node_admin, store);
    Some(component!(Enroller: node.{clock, audit}, shared))
}
