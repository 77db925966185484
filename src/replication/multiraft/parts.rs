//! Creates the components of this module and gives each the handles that it uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::health::{Conditions, HealthMonitor, ScrubState};
use atoll_cluster::metadata::{Homes, Quotas};
use atoll_cluster::rpc::{PeerConnections, RequestHandlerSlot, RowServer};
use atoll_cluster::state::{
    FencedNodes, GroupTable, LocalReplica, NodeIdentity, NodeTable, PartitionTable, PauseTable, PeerRegions,
    SalvageRequests,
};
use atoll_core::model::consensus::{LocalMembership, ReplicationFactor};
use atoll_core::model::ids::{Incarnation, NodeId, Zone};
use atoll_core::model::time::{Hlc, HybridClock};
use atoll_runtime::env::{ClusterClock, Entropy};
use atoll_runtime::supervision::Supervisor;
use atoll_runtime::telemetry::Violations;
use atoll_storage::Database;
use parking_lot::Mutex;

use crate::multiraft::client::NodeClient;
use crate::multiraft::commit_index::CommitIndexQueue;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::directory::GroupDirectory;
use crate::multiraft::disk::DiskWatch;
use crate::multiraft::divergence::Salvager;
use crate::multiraft::dropping::ReplicaDropper;
use crate::multiraft::elections::LeaderElections;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::heartbeats::Heartbeats;
use crate::multiraft::leaders::Leaders;
use crate::multiraft::leases::Leases;
use crate::multiraft::log_upkeep::{LogPurger, LogUpkeep};
use crate::multiraft::lost_quorum::QuorumRecovery;
use crate::multiraft::membership::NodeMembership;
use crate::multiraft::node_health::HealthPoller;
use crate::multiraft::outdated::OutdatedReplicas;
use crate::multiraft::pauses::PauseSync;
use crate::multiraft::peers::GroupEndpoints;
use crate::multiraft::progress::ProgressProbe;
use crate::multiraft::read_index::ReadIndex;
use crate::multiraft::rebuilding::Rebuilder;
use crate::multiraft::reconcile::MembershipReconciler;
use crate::multiraft::recovery::RecoverySurveyor;
use crate::multiraft::router::Router;
use crate::multiraft::runner::GroupRunners;
use crate::multiraft::running::RunningGroups;
use crate::multiraft::service::GroupService;
use crate::multiraft::split::Splitter;
use crate::multiraft::tasks::{GroupTasks, RaftHandles};
use crate::multiraft::teardowns::ReplicaTeardowns;
use crate::multiraft::ticker::Ticker;
use crate::multiraft::transfers::LeadershipTransfers;
use crate::multiraft::transport::RaftTransport;
use crate::multiraft::voting::Voting;
use crate::multiraft::writes::LeaderWrites;
use crate::partition::PartitionHandle;

/// The settings and node-wide handles from which the components are created.
pub struct RaftParts {
    pub identity: NodeIdentity,
    pub local: Arc<LocalMembership>,
    pub local_replica: Arc<LocalReplica>,
    /// Target number of voters per group.
    pub factor: ReplicationFactor,
    /// Configured nodes in the region and their zones.
    pub configured: BTreeMap<NodeId, Option<Zone>>,
    /// Persisted closed timestamp floor.
    pub floor: Hlc,
    /// Lower bound for a new incarnation number. Lower numbers may have been used before this node
    /// started.
    pub earliest_incarnation: Incarnation,
    /// Whether to start a new incarnation even if the other nodes confirm that this node's state is
    /// current.
    pub forces_new_incarnation: bool,
    /// Number of applied entries that each Raft log retains per partition.
    pub retained_entries: u64,
    pub supervisor: Supervisor,
    pub connections: PeerConnections,
    pub rows: RowServer,
    pub handles: Arc<[PartitionHandle]>,
    pub database: Database,
    pub clock: Arc<ClusterClock>,
    pub hybrid_clock: Arc<HybridClock>,
    pub entropy: Arc<dyn Entropy>,
    pub nodes: Arc<NodeTable>,
    pub groups: Arc<GroupTable>,
    pub table: Arc<PartitionTable>,
    pub peers: Arc<PeerRegions>,
    pub fenced: Arc<FencedNodes>,
    pub pauses: Arc<PauseTable>,
    pub salvage: Arc<SalvageRequests>,
    pub quotas: Arc<Quotas>,
    pub homes: Arc<Homes>,
    pub health: Arc<HealthMonitor>,
    pub conditions: Arc<Conditions>,
    pub scrub: Arc<ScrubState>,
    pub violations: Arc<Violations>,
    pub peer_handler: Arc<RequestHandlerSlot>,
}

impl RaftParts {
    /// Creates the components without starting them. Each depends only on earlier components.
    #[expect(clippy::too_many_lines, reason = "a table with one line per field")]
    pub fn build(self) -> GroupTasks {
        let identity = self.identity;
        let levels = Arc::clone(&self.peers.levels);
        let layout = self.groups.layout();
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
        let teardowns = Arc::new(ReplicaTeardowns::new(layout));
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
            teardowns: Arc::clone(&teardowns),
        });
        let leases = Arc::new(Leases {
            consensus: Arc::clone(&consensus),
            partitions: Arc::clone(&partitions),
            nodes: Arc::clone(&self.nodes),
        });
        self.groups
            .set_oracle(Box::new(super::leases::WeakLeases(Arc::downgrade(&leases))));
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
            table: Arc::clone(&self.table),
            health: Arc::clone(&self.health),
            hybrid_clock: self.hybrid_clock,
            levels: Arc::clone(&self.peers.levels),
            sample: Mutex::default(),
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
            teardowns: Arc::clone(&teardowns),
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
        let reconciler = Arc::new(MembershipReconciler {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            directory: Arc::clone(&directory),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
        });
        let rebuilder = Arc::new(Rebuilder {
            awaited: tokio::sync::Mutex::default(),
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            teardowns: Arc::clone(&teardowns),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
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
            fenced: Arc::clone(&self.fenced),
            peers: self.peers,
            clock: Arc::clone(&self.clock),
            entropy: Arc::clone(&self.entropy),
        });
        let salvager = Arc::new(Salvager {
            consensus: Arc::clone(&consensus),
            running: Arc::clone(&running),
            client: Arc::clone(&client),
            teardowns: Arc::clone(&teardowns),
            groups: Arc::clone(&self.groups),
            table: Arc::clone(&self.table),
            salvage: self.salvage,
            recovery: Arc::clone(&recovery),
            unmerged: Mutex::default(),
            conditions: Arc::clone(&self.conditions),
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
            teardowns: Arc::clone(&teardowns),
            directory: Arc::clone(&directory),
            salvager: Arc::clone(&salvager),
            partitions: Arc::clone(&partitions),
            database: self.database.clone(),
        });

        let router = Arc::new(Router {
            reloads: parking_lot::Mutex::default(),
            consensus: Arc::clone(&consensus),
            client: Arc::clone(&client),
            groups: Arc::clone(&self.groups),
        });
        let reads = Arc::new(ReadIndex {
            local_node: consensus.local_node(),
            router: Arc::clone(&router),
            client: Arc::clone(&client),
            leases: Arc::clone(&leases),
            running: Arc::clone(&running),
            commit_indexes,
            lagging: Arc::default(),
            levels,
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
            teardowns: Arc::clone(&teardowns),
            dropper: Arc::clone(&dropper),
            rebuilder,
            partitions,
            database: self.database.clone(),
            entropy: self.entropy,
            supervisor: self.supervisor.unnamed_subtree(),
            subtrees: Mutex::default(),
            instances: Mutex::default(),
        });
        let progress_probe = Arc::new(ProgressProbe {
            consensus: Arc::clone(&consensus),
            groups: Arc::clone(&self.groups),
            leases: Arc::clone(&leases),
            reads: Arc::clone(&reads),
            health: Arc::clone(&self.health),
            slow_probes: 0_u32.into(),
            rotation: 0_usize.into(),
        });
        let splitter = Splitter {
            consensus: Arc::clone(&consensus),
            runners: Arc::clone(&runners),
            teardowns,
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
                heartbeats: Arc::clone(&heartbeats),
                conditions: self.conditions,
                sampled: Mutex::default(),
            }),
            progress_probe,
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
