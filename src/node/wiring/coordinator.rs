//! Creates the coordinator's components and starts their workers.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::status::RequestTotalsFn;
use atoll_cluster::rpc::PeerConnections;
use atoll_cluster::rpc::placements::PlacementListeners;
use atoll_cluster::rpc::request_handler::RequestHandlerSlot;
use atoll_cluster::state::region_table::RegionTable;
use atoll_coordinator::cluster::agreement::Agreement;
use atoll_coordinator::cluster::membership::RegionListManager;
use atoll_coordinator::cluster::rollback_check::RollbackCheck;
use atoll_coordinator::cluster::rollback_survey::RollbackSurvey;
use atoll_coordinator::consistency::barriers::{Barriers, inactive_condition};
use atoll_coordinator::consistency::frontiers::Frontiers;
use atoll_coordinator::consistency::global_quorum::GlobalQuorum;
use atoll_coordinator::consistency::guarantees::Guarantees;
use atoll_coordinator::consistency::release_gate::ReleaseGate;
use atoll_coordinator::consistency::sessions::Sessions;
use atoll_coordinator::consistency::staleness::Staleness;
use atoll_coordinator::iam::IamRecords;
use atoll_coordinator::namespaces::bindings::Bindings;
use atoll_coordinator::namespaces::buckets::Buckets;
use atoll_coordinator::namespaces::confirmations::Confirmations;
use atoll_coordinator::namespaces::elections::ArbiterElections;
use atoll_coordinator::namespaces::handovers::Handovers;
use atoll_coordinator::namespaces::missed_bindings::MissedBindings;
use atoll_coordinator::namespaces::settings::Settings;
use atoll_coordinator::namespaces::settings_store::SettingsStore;
use atoll_coordinator::request::admitter::Admitter;
use atoll_coordinator::request::escrow::{Escrow, Rebalancer};
use atoll_coordinator::request::executor::Executor;
use atoll_coordinator::request::forwarded::ForwardedExecutor;
use atoll_coordinator::request::reader::Reader;
use atoll_coordinator::request::replicas::Replicas;
use atoll_coordinator::request::writer::Writer;
use atoll_coordinator::routing::failover::Failover;
use atoll_coordinator::routing::forward::Forwarder;
use atoll_coordinator::routing::gather::Gatherer;
use atoll_coordinator::routing::home_claims::HomeClaims;
use atoll_coordinator::routing::node_forwarder::NodeForwarder;
use atoll_coordinator::routing::placements::PlacementRouter;
use atoll_coordinator::routing::regions::ClusterRegions;
use atoll_coordinator::routing::relay::RelayRouter;
use atoll_core::format::session::TokenCodec;
use atoll_objects::FailedUploads;
use atoll_objects::chunks::local::LocalChunks;
use atoll_objects::chunks::replicator::ChunkReplicator;
use atoll_objects::erasure_coding::PackReader;
use atoll_replication::geo::shipper::Shippers;
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::back_reference::BackReference;
use atoll_runtime::env::clock::Clock as _;
use atoll_runtime::env::link::CredentialsFn;
use atoll_runtime::supervision::Supervisor;
use atoll_services::access::access_keys::AccessKeyAdmin;
use atoll_services::access::audit_head::AuditHeadPublisher;
use atoll_services::access::kms_keys::KmsKeys;
use atoll_services::admin::bandwidth::BandwidthAllocator;
use atoll_services::admin::configuration::ConfigProvider;
use atoll_services::admin::departure_survey::DepartureSurvey;
use atoll_services::admin::departures::Departures;
use atoll_services::admin::dropped_data::DroppedData;
use atoll_services::admin::durability::{DurabilityMonitor, DurabilitySurveyor, Inventory};
use atoll_services::admin::encryption::EncryptionAdmin;
use atoll_services::admin::inspector::Inspector;
use atoll_services::admin::node_admin::NodeAdmin;
use atoll_services::admin::placement_admin::PlacementAdmin;
use atoll_services::admin::region_admin::RegionAdmin;
use atoll_services::admin::replication_admin::ReplicationAdmin;
use atoll_services::admin::upgrades::Upgrades;
use atoll_services::admin::usage::UsageRefresher;
use atoll_services::cdc::region_log::RegionLog;
use atoll_services::merge_handlers::registry::MergeHandlers;

use crate::peer_requests::PeerHandler;
use crate::wiring::handles::Handles;

/// Creates a shared component. Each field is cloned from the node's handle or the local
/// variable of the same name.
macro_rules! component {
    ($name:ident: $node:ident.{$($handle:ident),*} $(, $local:ident)*) => {
        Arc::new($name {
            $($handle: Clone::clone(&$node.$handle),)*
            $($local: Clone::clone(&$local),)*
        })
    };
}
pub(super) use component;

/// The coordinator's dependencies, other than the node's shared handles.
pub struct CoordinatorParts {
    pub handles: Arc<[PartitionHandle]>,
    pub shippers: Arc<Shippers>,
    pub region_table: Arc<RegionTable>,
    pub raft: Option<RaftHandles>,
    pub packs: Arc<PackReader>,
    pub max_staleness: Duration,
    pub max_clock_drift: Duration,
    pub credentials: CredentialsFn,
    pub request_totals: RequestTotalsFn,
    pub local_peers: PeerConnections,
    pub placement_listeners: Arc<PlacementListeners>,
    pub configuration: Arc<dyn ConfigProvider>,
    pub encryption: Option<Arc<dyn EncryptionAdmin>>,
}

/// The components from which the API and the object layer are built. The node serves requests from
/// peers until this value is dropped.
pub struct Coordinator {
    pub executor: Arc<Executor>,
    pub failed_uploads: Arc<FailedUploads>,
    pub placements: Arc<PlacementRouter>,
    pub admitter: Arc<Admitter>,
    pub regions: Arc<ClusterRegions>,
    pub relay_router: Arc<RelayRouter>,
    pub relay_handler: Arc<RequestHandlerSlot>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub writer: Arc<Writer>,
    pub rollback_survey: Arc<RollbackSurvey>,
    pub local_chunks: Arc<LocalChunks>,
    pub chunk_replicator: Arc<ChunkReplicator>,
    pub access_keys: Arc<AccessKeyAdmin>,
    pub iam: Arc<IamRecords>,
    pub merge_handlers: Arc<MergeHandlers>,
    pub kms_keys: Arc<KmsKeys>,
    pub region_log: Arc<RegionLog>,
    pub audit_heads: Arc<AuditHeadPublisher>,
    pub departures: Arc<Departures>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub inspector: Arc<Inspector>,
    pub membership: Arc<RegionListManager>,
    pub placement_admin: Arc<PlacementAdmin>,
    pub region_admin: Arc<RegionAdmin>,
    pub upgrades: Arc<Upgrades>,
    pub node_admin: Arc<NodeAdmin>,
    pub replication_admin: Arc<ReplicationAdmin>,
    pub bandwidth: Arc<BandwidthAllocator>,
    rollback_check: Arc<RollbackCheck>,
    handovers: Arc<Handovers>,
    usage_refresher: Arc<UsageRefresher>,
    dropped_data: Arc<DroppedData>,
    _peer_handler: Arc<PeerHandler>,
}

/// Creates the components and installs the handler for peer requests. A component refers only to
/// components created before it.
#[expect(clippy::too_many_lines, reason = "a table with one entry per component")]
pub fn build(node: &Handles, parts: CoordinatorParts) -> Coordinator {
    let handles = parts.handles;
    let shippers = parts.shippers;
    let raft = parts.raft;
    let credentials = parts.credentials;
    let configuration = parts.configuration;
    let encryption = parts.encryption;
    let request_totals = parts.request_totals;
    let local_peers = parts.local_peers;
    let max_staleness = parts.max_staleness;
    let region_table = parts.region_table;
    let packs = parts.packs;
    let router = raft.as_ref().map(|raft| Arc::clone(&raft.router));
    let read_index = raft.as_ref().map(|raft| Arc::clone(&raft.reads));
    let leader_writes = raft.as_ref().map(|raft| Arc::clone(&raft.writes));

    let admitter = component!(Admitter: node.{clock, groups, admissions, health});
    let regions = component!(ClusterRegions: node.{identity, peers});
    let tokens = Arc::new(TokenCodec::new(node.identity.cluster));
    let forwarded_writes = Arc::default();
    let replicas = component!(Replicas:
        node.{identity, clock, groups, partitions, homes, resync_progress}, read_index, forwarded_writes);
    let sessions = component!(Sessions:
        node.{identity, clock, hybrid_clock, database, local_replica, peers, partitions, scope},
        router, tokens, replicas);
    let global_quorum = component!(GlobalQuorum:
        node.{identity, peers, groups, partitions, namespaces}, handles, shippers);
    let staleness = component!(Staleness:
        node.{identity, clock, peers, partitions, health}, max_staleness);
    let home_claims = component!(HomeClaims:
        node.{identity, peers, groups, namespaces, homes}, replicas);
    let guarantees = component!(Guarantees:
        node.{identity, local_replica, groups, namespaces},
        regions, replicas, sessions, global_quorum, staleness, home_claims);
    let reader = component!(Reader: node.{identity, clock, database, partitions, namespaces, quotas});
    let writer = component!(Writer:
        node.{clock, counters, peers, partitions, namespaces}, handles, leader_writes, replicas);
    let node_forwarder = component!(NodeForwarder:
        node.{identity, namespaces, tracer}, raft, replicas, global_quorum);
    let gatherer = component!(Gatherer: node.{identity}, replicas, node_forwarder);
    let recent_fetches = Arc::default();
    let frontiers = component!(Frontiers:
        node.{identity, database, peers, groups, partitions}, handles, router, replicas, recent_fetches);
    *node.partitions.frontier_waiter.write() = Some(Arc::<Frontiers>::downgrade(&frontiers));
    let verified_releases = Arc::default();
    let gate = component!(ReleaseGate:
        node.{identity, database, local_replica, peers, partitions, namespaces},
        replicas, frontiers, verified_releases);
    let barrier_state = Arc::default();
    let barriers = component!(Barriers:
        node.{identity, local_replica, peers, partitions}, replicas, frontiers, gate, barrier_state);
    let forwarder = component!(Forwarder:
        node.{identity, counters}, regions, replicas, sessions, node_forwarder, gatherer, barriers);
    let failover = component!(Failover:
        node.{identity, peers, groups, counters},
        regions, replicas, sessions, guarantees, node_forwarder, gatherer);
    let settings_store = component!(SettingsStore: node.{clock, database, namespaces}, handles, replicas);
    let confirmations = component!(Confirmations:
        node.{identity, clock, peers, groups, partitions}, handles, raft, regions, replicas, sessions);
    let buckets = component!(Buckets: node.{namespaces}, regions, settings_store, confirmations);
    let handovers = component!(Handovers:
        node.{identity, groups, partitions, namespaces, homes},
        leader_writes, admitter, writer, settings_store);
    let agreement = component!(Agreement:
        node.{identity, entropy, peers, local_replica}, admitter, settings_store, global_quorum);
    let elections = component!(ArbiterElections:
        node.{identity, clock, peers, partitions, namespaces}, regions, settings_store, agreement);
    let bindings = component!(Bindings:
        node.{identity, clock, partitions, namespaces, placements},
        regions, settings_store, confirmations, elections);
    let handler_store = Arc::clone(&node.global().database.store);
    let settings = component!(Settings:
        node.{identity, quotas, namespaces},
        regions, replicas, settings_store, confirmations, buckets, handovers, elections, handler_store, bindings);
    let rollback_survey = component!(RollbackSurvey:
        node.{identity, peers, partitions, local_replica}, raft, writer);
    let rollback_check = component!(RollbackCheck:
        node.{identity, peers, groups, partitions, local_replica, namespaces, conditions}, replicas, rollback_survey);
    let transfers = Arc::default();
    let escrow = component!(Escrow:
        node.{clock, peers, local_replica, namespaces, counters},
        shippers, regions, sessions, global_quorum, reader, writer, rollback_survey, transfers);
    let started_at = node.clock.tick();
    let missed_bindings = component!(MissedBindings:
        node.{clock, peers, partitions, quotas}, replicas, started_at);
    let executor = component!(Executor:
        node.{identity, groups, namespaces, scope, placements},
        admitter, replicas, guarantees, reader, writer, escrow, forwarder, failover, settings, missed_bindings);
    let compiled = Arc::default();
    let upload_lock = Arc::default();
    let merge_handlers = component!(MergeHandlers:
        node.{database, namespaces, counters}, settings_store, confirmations, executor, compiled, upload_lock);
    let create_lock = Arc::default();
    let kms_keys = component!(KmsKeys:
        node.{database, clock, namespaces, access, conditions, counters},
        regions, settings_store, confirmations, executor, create_lock);
    let iam = component!(IamRecords: node.{clock}, executor);
    let access_keys = component!(AccessKeyAdmin:
        node.{identity, clock, peers, groups, access, authorizer, conditions}, replicas, sessions, iam);
    let audit_heads = component!(AuditHeadPublisher: node.{identity, clock, database}, replicas, iam);
    // Only the global engine stores merge handlers, KMS keys, access keys and audit log heads.
    let (merge_handlers, kms_keys, access_keys, audit_heads) = match &node.parent {
        Some(parent) => (
            Arc::clone(&parent.coordinator.merge_handlers),
            Arc::clone(&parent.coordinator.kms_keys),
            Arc::clone(&parent.coordinator.access_keys),
            Arc::clone(&parent.coordinator.audit_heads),
        ),
        None => (merge_handlers, kms_keys, access_keys, audit_heads),
    };
    let usage_refresher = component!(UsageRefresher: node.{namespaces, quotas}, replicas, executor);
    let global_iam = Arc::clone(
        node.parent
            .as_ref()
            .map_or(&iam, |parent| &parent.coordinator.iam),
    );
    let dropped_data = component!(DroppedData:
        node.{database, local_replica, peers, groups, partitions, namespaces, quotas},
        handles, admitter, executor, iam, global_iam);
    let local_chunks = component!(LocalChunks:
        node.{identity, clock, database, chunks, peers, groups, partitions, admissions, quotas}, packs);
    let chunk_replicator = component!(ChunkReplicator:
        node.{identity, database, peers, nodes}, raft, local_chunks);
    let inspector = component!(Inspector:
        node.{identity, status}, credentials, request_totals, executor, chunk_replicator);
    let inventory = component!(Inventory:
        node.{identity, database, peers, groups, health_checker}, raft, local_chunks, encryption);
    let obstacles = Arc::default();
    let departure_survey = component!(DepartureSurvey:
        node.{identity, database, chunks, peers, partitions}, raft, writer, chunk_replicator, obstacles);
    let surveyors = Arc::clone(&node.operations.surveyors);
    let surveyor = component!(DurabilitySurveyor: node.{namespaces}, inventory, chunk_replicator, departure_survey, surveyors);
    let engines = Arc::clone(&node.operations.node_admins);
    let node_admin = component!(NodeAdmin:
        node.{identity, local_replica, peers, scope}, raft, configuration, encryption, engines, packs, surveyor);
    let membership = component!(RegionListManager:
        node.{identity, clock, peers, nodes, groups},
        region_table, raft, replicas, agreement, executor);
    let region_admin = component!(RegionAdmin:
        node.{identity, peers, groups, partitions, local_replica}, region_table, membership);
    let levels = Arc::clone(&node.peers.levels);
    let upgrades = match &node.parent {
        Some(parent) => Arc::clone(&parent.coordinator.upgrades),
        None => component!(Upgrades: node.{identity}, levels, region_table, membership),
    };
    let placement_listeners = parts.placement_listeners;
    let placement_admin = component!(PlacementAdmin:
        node.{identity, peers, namespaces}, membership, global_quorum, placement_listeners);
    let replication_admin = component!(ReplicationAdmin: node.{identity, peers, pauses, scrub}, iam);
    let shares = Arc::default();
    let bandwidth = component!(BandwidthAllocator: node.{identity, peers, namespaces}, raft, shares);
    let departures = component!(Departures:
        node.{identity, clock, local_replica, peers, groups, partitions},
        membership, handovers, executor, departure_survey, surveyor);
    let max_clock_drift = parts.max_clock_drift;
    let region_log = component!(RegionLog:
        node.{identity, clock, database, peers, groups, partitions}, replicas, router, max_clock_drift);
    let relay_router = component!(RelayRouter: node.{identity, clock, peers, nodes, groups}, local_peers);
    let relay_handler = Arc::<RequestHandlerSlot>::default();
    let forwarded = component!(ForwardedExecutor:
        node.{identity, access, authorizer, violations, placements}, admitter, executor);
    let pack_region = Arc::clone(&packs.region);
    let peer_handler = component!(PeerHandler:
        node.{identity, counters, violations},
        agreement, confirmations, departure_survey, executor, inspector, local_chunks, region_log,
        bandwidth, relay_handler, rollback_survey, inventory, chunk_replicator, forwarded, frontiers,
        pack_region);

    let weak_handler = Arc::downgrade(&peer_handler);
    node.peer_handler.set(weak_handler);
    if node.scope.placement.is_none() {
        node.placements.register(None, &executor);
        node.placements
            .membership
            .get_or_init(|| BackReference::new(&membership));
    }
    Coordinator {
        executor,
        failed_uploads: Arc::default(),
        placements: Arc::clone(&node.placements),
        admitter,
        regions,
        replicas,
        sessions,
        global_quorum,
        writer,
        rollback_survey,
        local_chunks,
        chunk_replicator,
        access_keys,
        iam,
        merge_handlers,
        kms_keys,
        region_log,
        audit_heads,
        departures,
        departure_survey,
        inspector,
        membership,
        placement_admin,
        region_admin,
        upgrades,
        node_admin,
        replication_admin,
        bandwidth,
        rollback_check,
        handovers,
        usage_refresher,
        dropped_data,
        relay_router,
        relay_handler,
        _peer_handler: peer_handler,
    }
}

/// Starts the coordinator's workers.
pub fn start(node: &Handles, coordinator: &Coordinator, supervisor: &Supervisor) {
    let executor = Arc::clone(&coordinator.executor);
    Arc::clone(&coordinator.handovers).start(executor, supervisor);
    Arc::clone(&coordinator.rollback_check).start(supervisor);
    Arc::clone(&coordinator.region_admin).start(supervisor);
    Arc::clone(&coordinator.departures).start(supervisor);
    if node.parent.is_none() {
        Arc::clone(&coordinator.access_keys).start(supervisor);
        Arc::clone(&coordinator.kms_keys).start(supervisor);
        Arc::clone(&coordinator.upgrades).start(supervisor);
    }
    let peers = Arc::clone(&node.peers);
    let namespaces = Arc::clone(&node.namespaces);
    node.conditions
        .add_probe(move || inactive_condition(&peers, &namespaces));
    Arc::clone(&coordinator.usage_refresher).start(supervisor);
    Arc::clone(&coordinator.dropped_data).start(supervisor);
    DurabilityMonitor::start(Arc::clone(&coordinator.node_admin.surveyor), supervisor);
    Rebalancer::start(Arc::clone(&coordinator.executor), supervisor);
    if let (Some(log), None) = (&node.audit, &node.parent) {
        Arc::clone(&coordinator.audit_heads).start(Arc::clone(log), supervisor);
    }
}
