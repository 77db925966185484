//! Creates the components of this module and gives each the handles that it uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::catalog::homes::Homes;
use crate::catalog::quotas::Quotas;
use crate::health::conditions::Conditions;
use crate::health::monitor::HealthMonitor;
use crate::health::scrub::ScrubState;
use crate::model::consensus::{LocalMembership, ReplicationFactor};
use crate::model::hlc::{Hlc, HybridClock};
use crate::model::ids::{Incarnation, NodeId, Zone};
use crate::partition::PartitionHandle;
use crate::peers::PeerConnections;
use crate::peers::request_handler::RequestHandlerSlot;
use crate::peers::serve_rows::RowServer;
use crate::ports::clock::ClusterClock;
use crate::ports::entropy::Entropy;
use crate::region::client::NodeClient;
use crate::region::commit_index::CommitIndexQueue;
use crate::region::consensus::Consensus;
use crate::region::departures::ReplicaTeardowns;
use crate::region::directory::GroupDirectory;
use crate::region::disk::DiskWatch;
use crate::region::divergence::Salvager;
use crate::region::dropping::ReplicaDropper;
use crate::region::elections::LeaderElections;
use crate::region::group_partitions::GroupPartitions;
use crate::region::heartbeats::Heartbeats;
use crate::region::leaders::Leaders;
use crate::region::leases::Leases;
use crate::region::log_upkeep::{LogPurger, LogUpkeep};
use crate::region::lost_quorum::QuorumRecovery;
use crate::region::membership::NodeMembership;
use crate::region::node_health::HealthPoller;
use crate::region::outdated::OutdatedReplicas;
use crate::region::pauses::PauseSync;
use crate::region::peers::GroupEndpoints;
use crate::region::read_index::ReadIndex;
use crate::region::rebuilding::Rebuilder;
use crate::region::reconcile::Reconciler;
use crate::region::recovery::RecoverySurveyor;
use crate::region::router::Router;
use crate::region::runner::GroupRunners;
use crate::region::running::RunningGroups;
use crate::region::service::GroupService;
use crate::region::split::Splitter;
use crate::region::tasks::{GroupTasks, RaftHandles};
use crate::region::ticker::Ticker;
use crate::region::transfers::LeadershipTransfers;
use crate::region::transport::RaftTransport;
use crate::region::voting::Voting;
use crate::region::writes::LeaderWrites;
use crate::storage::Database;
use crate::supervision::Supervisor;
use crate::telemetry::violations::Violations;
use crate::topology::fenced_nodes::FencedNodes;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;
use crate::topology::local_replica::LocalReplica;
use crate::topology::node_table::NodeTable;
use crate::topology::partition_table::PartitionTable;
use crate::topology::pauses::PauseTable;
use crate::topology::peer_regions::PeerRegions;
use crate::topology::salvage::SalvageRequests;

/// The settings and node-wide handles from which the components are created.
pub(crate) struct RaftParts {
    pub(crate) identity: NodeIdentity,
    pub(crate) local: Arc<LocalMembership>,
    pub(crate) local_replica: Arc<LocalReplica>,
    /// Target number of voters per group.
    pub(crate) factor: ReplicationFactor,
    /// Configured nodes in the region and their zones.
    pub(crate) configured: BTreeMap<NodeId, Option<Zone>>,
    /// Persisted closed timestamp floor.
    pub(crate) floor: Hlc,
    /// Lower bound for a new incarnation number. Lower numbers may have been used before this node
    /// started.
    pub(crate) earliest_incarnation: Incarnation,
    /// Whether to start a new incarnation even if the other nodes confirm that this node's state is
    /// current.
    pub(crate) forces_new_incarnation: bool,
    /// Number of applied entries that each Raft log retains per partition.
    pub(crate) retained_entries: u64,
    pub(crate) supervisor: Supervisor,
    pub(crate) connections: PeerConnections,
    pub(crate) rows: RowServer,
    pub(crate) handles: Arc<[PartitionHandle]>,
    pub(crate) database: Database,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) hybrid_clock: Arc<HybridClock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) nodes: Arc<NodeTable>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) table: Arc<PartitionTable>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) fenced: Arc<FencedNodes>,
    pub(crate) pauses: Arc<PauseTable>,
    pub(crate) salvage: Arc<SalvageRequests>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) homes: Arc<Homes>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) scrub: Arc<ScrubState>,
    pub(crate) violations: Arc<Violations>,
    pub(crate) peer_handler: Arc<RequestHandlerSlot>,
}

impl RaftParts {
    /// Creates the components without starting them. Each depends only on earlier components.
    #[expect(clippy::too_many_lines, reason = "a table with one line per field")]
    pub(crate) fn build(self) -> GroupTasks {
        let (identity, layout) = (self.identity, self.groups.layout());
        let consensus = Arc::new(Consensus::new(
            &identity,
            Arc::clone(&self.clock),
            &self.local,
            self.factor,
            self.configured,
            self.floor,
            layout,
        ));
        let running = Arc::new(RunningGroups::default());
        let log_purger = LogPurger(Arc::clone(&running));
        let departures = Arc::new(ReplicaTeardowns::new(layout));
        let commit_indexes = Arc::new(CommitIndexQueue::default());
        let client = Arc::new(NodeClient {
            connections: self.connections,
            nodes: Arc::clone(&self.nodes),
        });
        let disk = Arc::new(DiskWatch {
            region: identity.region,
            health: Arc::clone(&self.health),
            committer: Arc::clone(&self.database.committer),
            was_stalled: false.into(),
        });
        let partitions = Arc::new(GroupPartitions {
            handles: Arc::clone(&self.handles),
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
            quotas: self.quotas,
            store: Arc::clone(&self.database.store),
        });

        let voting = Arc::new(Voting {
            consensus: Arc::clone(&consensus),
            departures: Arc::clone(&departures),
        });
        let leases = Arc::new(Leases {
            consensus: Arc::clone(&consensus),
            partitions: Arc::clone(&partitions),
            nodes: Arc::clone(&self.nodes),
        });
        self.groups
            .set_oracle(Box::new(Arc::<Leases>::downgrade(&leases)));
        let leaders = Arc::new(Leaders {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            partitions: Arc::clone(&partitions),
            disk: Arc::clone(&disk),
            transition: Mutex::default(),
        });
        let heartbeats = Arc::new(Heartbeats {
            consensus: Arc::clone(&consensus),
            leaders: Arc::clone(&leaders),
            disk: Arc::clone(&disk),
            nodes: Arc::clone(&self.nodes),
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
            health: Arc::clone(&self.health),
            hybrid_clock: self.hybrid_clock,
            committer: Arc::clone(&self.database.committer),
        });
        let transport = Arc::new(RaftTransport {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            commit_indexes: Arc::clone(&commit_indexes),
            partitions: Arc::clone(&partitions),
            scrub: self.scrub,
        });
        let elections = Arc::new(LeaderElections {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            voting: Arc::clone(&voting),
            leases: Arc::clone(&leases),
            disk: Arc::clone(&disk),
        });
        let transfers = Arc::new(LeadershipTransfers {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            leaders: Arc::clone(&leaders),
            elections: Arc::clone(&elections),
            health: Arc::clone(&self.health),
            partitions: Arc::clone(&partitions),
        });
        let logs = LogUpkeep {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            partitions: Arc::clone(&partitions),
            compactions: BTreeMap::new(),
            applied_at_last_check: BTreeMap::new(),
        };
        let surveyor = Arc::new(RecoverySurveyor {
            departures: Arc::clone(&departures),
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            partitions: Arc::clone(&partitions),
            nodes: Arc::clone(&self.nodes),
            earliest_incarnation: self.earliest_incarnation,
            continuity: Arc::clone(&self.local_replica.continuity),
            forces_new_incarnation: self.forces_new_incarnation,
            boot_id: identity.boot_id,
        });
        let directory = Arc::new(GroupDirectory {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            partitions: Arc::clone(&partitions),
            leases: Arc::clone(&leases),
        });
        let reconciler = Arc::new(Reconciler {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            directory: Arc::clone(&directory),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
        });
        let salvager = Arc::new(Salvager {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            departures: Arc::clone(&departures),
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
            salvage: self.salvage,
            conditions: self.conditions,
        });
        let outdated = Arc::new(OutdatedReplicas {
            consensus: Arc::clone(&consensus),
            client: Arc::clone(&client),
            directory: Arc::clone(&directory),
            partitions: Arc::clone(&partitions),
            stalls: Mutex::default(),
        });
        let dropper = Arc::new(ReplicaDropper {
            outdated: Arc::clone(&outdated),
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            departures: Arc::clone(&departures),
            directory: Arc::clone(&directory),
            salvager: Arc::clone(&salvager),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
        });
        let rebuilder = Arc::new(Rebuilder {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            departures: Arc::clone(&departures),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
        });

        let router = Arc::new(Router {
            consensus: Arc::clone(&consensus),
            client: Arc::clone(&client),
            groups: Arc::clone(&self.groups),
        });
        let reads = Arc::new(ReadIndex {
            local_node: consensus.local_id.node,
            router: Arc::clone(&router),
            client: Arc::clone(&client),
            leases: Arc::clone(&leases),
            running: Arc::clone(&running),
            commit_indexes,
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
        });
        let writes = Arc::new(LeaderWrites {
            consensus: Arc::clone(&consensus),
            router: Arc::clone(&router),
            client: Arc::clone(&client),
            reads: Arc::clone(&reads),
            handles: self.handles,
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
            homes: self.homes,
        });
        let membership = Arc::new(NodeMembership {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            router: Arc::clone(&router),
            client: Arc::clone(&client),
            reads: Arc::clone(&reads),
            directory: Arc::clone(&directory),
            nodes: Arc::clone(&self.nodes),
            groups: Arc::clone(&self.groups),
            fenced: Arc::clone(&self.fenced),
            database: self.database.clone(),
            is_initial_member: !self.local.initial_members.is_empty(),
        });
        let recovery = Arc::new(QuorumRecovery {
            local_replica: Arc::clone(&self.local_replica),
            database: self.database.clone(),
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            surveyor: Arc::clone(&surveyor),
            rebuilder: Arc::clone(&rebuilder),
            groups: Arc::clone(&self.groups),
            fenced: self.fenced,
            peers: self.peers,
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&self.entropy),
        });

        let service = GroupService {
            outdated,
            consensus: Arc::clone(&consensus),
            transport: Arc::clone(&transport),
            reads: Arc::clone(&reads),
            writes: Arc::clone(&writes),
            membership: Arc::clone(&membership),
            transfers: Arc::clone(&transfers),
            surveyor: Arc::clone(&surveyor),
            recovery: Arc::clone(&recovery),
            salvager,
            directory,
            disk,
            table: self.table,
            pauses: Arc::clone(&self.pauses),
            violations: self.violations,
            peer_handler: self.peer_handler,
        };
        let runners = Arc::new(GroupRunners {
            identity,
            local: self.local,
            retained_entries: self.retained_entries,
            running,
            voting,
            transport: Arc::clone(&transport),
            leaders: Arc::clone(&leaders),
            departures: Arc::clone(&departures),
            dropper: Arc::clone(&dropper),
            rebuilder,
            partitions,
            database: self.database.clone(),
            entropy: self.entropy,
            supervisor: self.supervisor.unnamed_subtree(),
            subtrees: Mutex::default(),
            instances: Mutex::default(),
        });
        let splitter = Splitter {
            consensus: Arc::clone(&consensus),
            runners: Arc::clone(&runners),
            departures,
            groups: self.groups,
            database: self.database,
        };
        GroupTasks {
            region: identity.region,
            supervisor: self.supervisor,
            endpoints: Arc::new(GroupEndpoints {
                consensus,
                heartbeats: Arc::clone(&heartbeats),
                service,
                rows: self.rows,
            }),
            runners,
            health_poller: Arc::new(HealthPoller {
                client: Arc::clone(&client),
                nodes: Arc::clone(&self.nodes),
                health: self.health,
                clock: self.clock,
            }),
            ticker: Ticker {
                transfers: Arc::clone(&transfers),
                leaders,
                membership: Arc::clone(&membership),
                reconciler,
                surveyor: Arc::clone(&surveyor),
                elections,
                heartbeats,
                leases,
                logs,
                rounds: 0,
            },
            pause_sync: PauseSync {
                client: Arc::clone(&client),
                nodes: self.nodes,
                changed: self.pauses.subscribe(),
                pauses: self.pauses,
                synced: BTreeMap::new(),
            },
            handles: RaftHandles {
                router,
                client,
                reads,
                writes,
                membership,
                recovery,
                logs: log_purger,
            },
            splitter,
            surveyor,
            transport,
            transfers,
            dropper,
        }
    }
}
