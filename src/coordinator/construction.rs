//! Creates the coordinator's components for one engine, and starts their workers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_cluster::rpc::PeerConnections;
use atoll_cluster::state::RegionTable;
use atoll_cluster::{EngineState, component};
use atoll_core::format::TokenCodec;
use atoll_replication::geo::Shippers;
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::{BackReference, Clock as _};
use atoll_runtime::supervision::Supervisor;
use parking_lot::RwLock;

use crate::cluster::rollback_check::RollbackCheck;
use crate::cluster::rollback_survey::RollbackSurvey;
use crate::cluster::{Agreement, RegionListManager};
use crate::consistency::barriers::{Barriers, inactive_condition};
use crate::consistency::guarantees::Guarantees;
use crate::consistency::release_gate::ReleaseGate;
use crate::consistency::staleness::Staleness;
use crate::consistency::{Frontiers, GlobalQuorum, Sessions};
use crate::iam::IamRecords;
use crate::namespaces::buckets::Buckets;
use crate::namespaces::elections::{ArbiterElections, ReservationTimers};
use crate::namespaces::missed_bindings::MissedBindings;
use crate::namespaces::settings::Settings;
use crate::namespaces::{Bindings, Confirmations, Handovers, SettingsStore};
use crate::request::escrow::{Escrow, Rebalancer};
use crate::request::lost_writes::LostWrites;
use crate::request::reader::Reader;
use crate::request::restore_fence::RestoreFence;
use crate::request::{Admitter, Executor, ForwardedExecutor, Replicas, Writer};
use crate::routing::failover::Failover;
use crate::routing::forward::Forwarder;
use crate::routing::gather::Gatherer;
use crate::routing::home_claims::HomeClaims;
use crate::routing::node_forwarder::NodeForwarder;
use crate::routing::{ClusterRegions, PlacementRouter, RelayRouter};

/// The coordinator's dependencies, other than the engine's state.
pub struct CoordinatorParts {
    /// The partitions in ID order.
    pub handles: Arc<[PartitionHandle]>,
    pub shippers: Arc<Shippers>,
    pub region_table: Arc<RegionTable>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub placements: Arc<PlacementRouter>,
    pub max_staleness: Duration,
    pub local_peers: PeerConnections,
}

/// The components from which the higher layers of an engine are built.
pub struct Coordinator {
    /// The partitions in ID order.
    pub handles: Arc<[PartitionHandle]>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub region_table: Arc<RegionTable>,
    pub placements: Arc<PlacementRouter>,
    pub executor: Arc<Executor>,
    pub forwarded: Arc<ForwardedExecutor>,
    pub frontiers: Arc<Frontiers>,
    pub admitter: Arc<Admitter>,
    pub regions: Arc<ClusterRegions>,
    pub relay_router: Arc<RelayRouter>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
    pub global_quorum: Arc<GlobalQuorum>,
    pub writer: Arc<Writer>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub handovers: Arc<Handovers>,
    pub bindings: Arc<Bindings>,
    pub agreement: Arc<Agreement>,
    pub rollback_survey: Arc<RollbackSurvey>,
    pub iam: Arc<IamRecords>,
    pub membership: Arc<RegionListManager>,
    rollback_check: Arc<RollbackCheck>,
}

impl Coordinator {
    /// Creates the components. A component refers only to components created before it.
    #[expect(clippy::too_many_lines, reason = "a table with one entry per component")]
    pub fn new(node: &EngineState, parts: CoordinatorParts) -> Self {
        let CoordinatorParts {
            handles,
            shippers,
            region_table,
            raft,
            placements,
            max_staleness,
            local_peers,
        } = parts;
        let router = raft.as_ref().map(|raft| Arc::clone(&raft.router));
        let read_index = raft.as_ref().map(|raft| Arc::clone(&raft.reads));
        let leader_writes = raft.as_ref().map(|raft| Arc::clone(&raft.writes));

        let admitter = component!(Admitter: node.{identity, clock, cluster, groups, admissions, health});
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
        let covered_nodes = Arc::default();
        let lost_writes = component!(LostWrites:
            node.{identity, peers, groups, partitions, local_replica}, raft, covered_nodes);
        let guarantees = component!(Guarantees:
            node.{identity, local_replica, groups, namespaces, peers},
            regions, replicas, sessions, global_quorum, staleness, home_claims, lost_writes);
        let reader = component!(Reader: node.{identity, clock, database, partitions, namespaces, quotas});
        let in_flight = Arc::default();
        let restore_fence = component!(RestoreFence: node.{database}, replicas, in_flight);
        let writer = component!(Writer:
            node.{clock, counters, peers, partitions, namespaces},
            handles, leader_writes, lost_writes, restore_fence, replicas);
        let node_forwarder = component!(NodeForwarder:
            node.{identity, namespaces, tracer, peers}, raft, replicas, global_quorum);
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
            node.{identity, counters, peers}, regions, replicas, sessions, node_forwarder, gatherer, barriers);
        let failover = component!(Failover:
            node.{identity, peers, groups, counters},
            regions, replicas, sessions, guarantees, node_forwarder, gatherer);
        let settings_store = component!(SettingsStore: node.{clock, database, namespaces}, handles, replicas);
        let confirmations = component!(Confirmations:
            node.{identity, clock, peers, groups, partitions, database},
            handles, raft, regions, replicas, sessions);
        let unchecked = Arc::default();
        let buckets = component!(Buckets:
            node.{namespaces}, regions, settings_store, confirmations, unchecked);
        let handovers = component!(Handovers:
            node.{identity, groups, partitions, namespaces, homes},
            leader_writes, admitter, writer, settings_store);
        let agreement = component!(Agreement:
            node.{identity, entropy, peers, local_replica}, admitter, settings_store, global_quorum);
        let reservation_timers = Arc::new(ReservationTimers::default());
        let elections = component!(ArbiterElections:
            node.{identity, clock, peers, partitions, namespaces},
            regions, settings_store, agreement, reservation_timers);
        let bindings = component!(Bindings:
            node.{identity, clock, partitions, namespaces, peers}, placements,
            regions, settings_store, confirmations, elections);
        let handler_store = Arc::clone(&node.cluster.database.store);
        let settings = component!(Settings:
            node.{identity, quotas, namespaces, peers},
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
            node.{identity, clock, database, local_replica, peers, partitions, groups, namespaces, scope},
            placements, regions, sessions, global_quorum, frontiers, barriers, gate, settings_store, confirmations,
            admitter, replicas, guarantees, reader, writer, escrow, forwarder, failover, settings, missed_bindings);
        let forwarded = component!(ForwardedExecutor:
            node.{identity, access, authorizer, violations}, placements, admitter, executor);
        let iam = component!(IamRecords: node.{clock}, executor);
        let membership = component!(RegionListManager:
            node.{identity, clock, peers, nodes, groups},
            region_table, raft, replicas, agreement, executor);
        let relay_router = component!(RelayRouter: node.{identity, clock, peers, nodes, groups}, local_peers);
        Self {
            handles,
            raft,
            region_table,
            placements,
            executor,
            forwarded,
            frontiers,
            admitter,
            regions,
            relay_router,
            replicas,
            sessions,
            global_quorum,
            writer,
            settings_store,
            confirmations,
            handovers,
            bindings,
            agreement,
            rollback_survey,
            iam,
            membership,
            rollback_check,
        }
    }

    /// Starts the coordinator's workers.
    pub fn start(&self, node: &EngineState, supervisor: &Supervisor) {
        Arc::clone(&self.handovers).start(Arc::<Executor>::clone(&self.executor), supervisor);
        Arc::clone(&self.rollback_check).start(supervisor);
        Rebalancer::start(Arc::clone(&self.executor), supervisor);
        let peers = Arc::clone(&node.peers);
        let namespaces = Arc::clone(&node.namespaces);
        node.conditions
            .add_probe(move || inactive_condition(&peers, &namespaces));
    }

    /// Routes the node's cluster-wide requests to this coordinator.
    pub fn register_as_global(&self) {
        self.placements.register(None, &self.executor);
        self.placements
            .membership
            .get_or_init(|| BackReference::new(&self.membership));
    }
}

impl From<&EngineState> for PlacementRouter {
    fn from(node: &EngineState) -> Self {
        let cluster = &node.cluster;
        Self {
            region: node.identity.region,
            clock: Arc::clone(&cluster.clock),
            peers: Arc::clone(&cluster.peers),
            namespaces: Arc::clone(&cluster.namespaces),
            access: Arc::clone(&cluster.access),
            engines: RwLock::default(),
            membership: OnceLock::new(),
        }
    }
}
