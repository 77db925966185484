//! State shared by all actors of a node: identity, ports, settings and state tables.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use crate::auth::audit::AuditLog;
use crate::config::ReplicationOptions;
use crate::context::access::AccessCatalog;
use crate::context::admissions::Admissions;
use crate::context::chunk_sweeps::ChunkSweeps;
use crate::context::counts::{ConflictCounts, Counter};
use crate::context::failures::Failures;
use crate::context::group_table::GroupTable;
use crate::context::health::HealthMonitor;
use crate::context::homes::Homes;
use crate::context::link::Link;
use crate::context::local_replica::LocalReplicaId;
use crate::context::namespace_usage::UsageTable;
use crate::context::namespaces::NamespaceCatalog;
use crate::context::new_references::ReferenceQueue;
use crate::context::node_table::NodeTable;
use crate::context::partition_table::PartitionTable;
use crate::context::pauses::PauseTable;
use crate::context::peer_node::{PeerNode, PeerRequestHandler};
use crate::context::peer_region::PeerRegion;
use crate::context::salvage::SalvageRequests;
use crate::context::system_records::{Catalog, read, read_all};
use crate::context::tracer::Tracer;
use crate::context::violations::Violations;
use crate::model::chunk::ChunkOwner;
use crate::model::consensus::LocalMembership;
use crate::model::hlc::HybridClock;
use crate::model::ids::{
    ClusterName, Incarnation, Namespace, NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq,
};
use crate::model::lifecycle::ExpiredKind;
use crate::model::missing_chunks::MissingChunks;
use crate::model::placement::{SYSTEM_PARTITION, partition_of};
use crate::model::record::RecordId;
use crate::model::repair::ScrubProgress;
use crate::model::replication::resync::ResyncProgress;
use crate::model::usage::{ChunkBudget, Quota, QuotaExceeded};
use crate::ports::blocking::BlockingWork;
use crate::ports::clock::{Clock as _, ClusterClock};
use crate::ports::entropy::Entropy;
use crate::ports::link::Connection;
use crate::ports::store::{Committer, Store};
use crate::storage::NodeChunks;
use crate::storage::partition::ReadError;
use crate::wire::namespace::{Setting, record_of};

/// Number of missed heartbeats after which a peer is considered unreachable.
const MISSED_HEARTBEATS_MAX: u32 = 5;

/// Identifies a node within its cluster.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    /// Number of partitions in the cluster.
    pub partitions: PartitionCount,
    /// The region's incarnation as stored in the data directory at startup, sent in handshakes.
    /// Writes use [`NodeContext::local_replica`] instead.
    pub incarnation: Incarnation,
}

/// State shared by all actors of a node.
pub struct NodeContext {
    pub identity: NodeIdentity,
    /// The replica ID that identifies this region as the origin of its changes.
    pub local_replica: LocalReplicaId,
    pub clock: Arc<ClusterClock>,
    /// Source of randomness for jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Runs work that may block on disk I/O.
    pub blocking: BlockingWork,
    /// Issues commit timestamps.
    pub hybrid_clock: HybridClock,
    /// Storage for rows and logs.
    pub store: Arc<dyn Store>,
    /// Commits writes to the store. No other component writes to the store directly.
    pub committer: Arc<dyn Committer>,
    /// Storage for object data.
    pub chunks: NodeChunks,
    pub replication: ReplicationOptions,
    /// The other regions and the links to their nodes, in configuration order.
    pub peers: Vec<Arc<PeerRegion>>,
    /// Links paused by operators.
    pub pauses: PauseTable,
    /// Cached namespace configurations.
    pub namespaces: NamespaceCatalog,
    /// Access keys and access rules.
    pub access: AccessCatalog,
    /// The audit log, or `None` if auditing is disabled.
    pub audit: Option<Arc<AuditLog>>,
    /// Actors that have failed.
    pub failures: Failures,
    /// The region's health state and its inputs.
    pub health: HealthMonitor,
    /// The state published by each partition.
    pub partitions: PartitionTable,
    /// Storage usage per namespace.
    pub usage: UsageTable,
    /// Admission control for requests.
    pub admissions: Admissions,
    /// Counts of conflicts between concurrent changes.
    pub conflicts: ConflictCounts,
    /// Number of reads that were sent to another replica because a replica failed.
    pub read_failovers: Counter,
    /// Protocol violations by other nodes.
    pub violations: Arc<Violations>,
    /// Records request traces.
    pub tracer: Arc<Tracer>,
    /// Handler for client requests forwarded by other nodes, set once the node is serving. The
    /// reference is weak because the handler owns the node, which owns this context.
    pub peer_handler: OnceLock<Weak<dyn PeerRequestHandler>>,
    /// In-flight operations that depend on this region being the home region.
    pub homes: Homes,
    /// Limits concurrent fetches of missing changes.
    pub fetch_permits: Semaphore,
    pub resync_progress: Mutex<ResyncProgress>,
    /// Diverged replicas whose rows this node has to merge.
    pub salvage: SalvageRequests,
    pub scrub: Mutex<ScrubProgress>,
    /// Notified to start a scrub immediately.
    pub scrub_requested: Notify,
    /// Notified when a peer sends an acknowledgment.
    pub acknowledged: Notify,
    /// Newly referenced chunks.
    pub new_references: ReferenceQueue,
    /// State of the sweeps that remove unreferenced chunks before their grace period ends.
    pub sweeps: ChunkSweeps,
    /// Referenced chunks that are missing on this node.
    pub missing_chunks: Mutex<MissingChunks>,
    /// Counts of items expired by bucket lifecycle rules, in the order of [`ExpiredKind::ALL`].
    pub lifecycle_expirations: [Counter; ExpiredKind::ALL.len()],
    /// Random ID chosen at startup. When a peer echoes a value back, this ID lets the node ignore
    /// values that it sent before a restart.
    pub boot_id: u64,
    /// Observed state of the other nodes in the region.
    pub nodes: Arc<NodeTable>,
    /// This node's identity in the region's Raft groups. `None` in a single-node region, which has
    /// no groups.
    pub membership: Option<LocalMembership>,
    /// The leader of each partition in this region.
    pub groups: Arc<GroupTable>,
    /// Number of applied entries that each Raft log retains.
    pub raft_entries_retained: u64,
}

impl std::fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeContext")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl NodeContext {
    /// Returns the time without a heartbeat after which a peer is considered unreachable. It spans
    /// several intervals to tolerate a late packet.
    pub fn peer_timeout_ms(&self) -> u64 {
        let timeout = self.replication.heartbeat_interval * MISSED_HEARTBEATS_MAX;
        u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
    }

    /// Locks the resync progress. Hold the guard only briefly.
    pub fn resync_progress(&self) -> MutexGuard<'_, ResyncProgress> {
        self.resync_progress.lock()
    }

    /// Locks the scrub progress. Hold the guard only briefly.
    pub fn scrub(&self) -> MutexGuard<'_, ScrubProgress> {
        self.scrub.lock()
    }

    /// Locks the state of this node's missing chunks. Hold the guard only briefly.
    pub fn missing_chunks(&self) -> MutexGuard<'_, MissingChunks> {
        self.missing_chunks.lock()
    }

    /// Returns the peer region with the given ID.
    pub fn peer(&self, region: &RegionId) -> Option<&Arc<PeerRegion>> {
        self.peers.iter().find(|peer| peer.region() == *region)
    }

    /// Returns the link to a node of another region.
    pub fn link(&self, peer: &PeerNode) -> Option<&Arc<Link>> {
        self.peer(&peer.region)?.link(&peer.node)
    }

    /// Returns the number of changes that `replica` has made in a partition. The count comes from
    /// the replica's own region, which is authoritative (decision 0034).
    ///
    /// Returns `None` if there is no recent report from that region. Also returns `None` if
    /// `replica` is an earlier incarnation, because the region may have lost some of that
    /// incarnation's changes.
    pub fn origin_seq(&self, replica: &ReplicaId, partition: PartitionId) -> Option<Seq> {
        if replica.region != self.identity.region {
            let (now, timeout_ms) = (self.clock.tick(), self.peer_timeout_ms());
            let region = self.peer(&replica.region)?;
            return region.origin_seq(replica, partition, now, timeout_ms);
        }
        let local_seq = || self.partitions.read(partition, |view| view.vector.get(replica));
        (*replica == self.replica(partition)).then(local_seq)
    }

    /// Returns the replica ID that this region uses for writes to a partition. In a multi-node
    /// region, the ID depends on the Raft term of the last known leader.
    pub fn replica(&self, partition: PartitionId) -> ReplicaId {
        let replica = self.local_replica.replica();
        match self.groups.view(partition).leader {
            Some((_, term)) if !self.groups.is_single_node() => ReplicaId {
                incarnation: term.incarnation(),
                ..replica
            },
            _ => replica,
        }
    }

    /// Returns whether this node still has to recover changes from a peer because this region lost
    /// them in a rollback. Also returns `true` at startup, until the peers have responded or timed
    /// out.
    pub fn is_missing_local_changes(&self, partition: PartitionId) -> bool {
        if !self.local_replica.is_confirmed() {
            return true;
        }
        let local = self.replica(partition);
        let is_missing = |peer: &Arc<PeerRegion>| {
            let watermark = peer.watermark(partition);
            let mut earlier = watermark
                .iter()
                .filter(|dot| dot.replica.region == local.region && dot.replica != local);
            earlier.any(|dot| self.partitions.read(partition, |view| !view.vector.covers(&dot)))
        };
        self.groups.holds(partition) && self.peers.iter().any(is_missing)
    }

    /// Returns whether writes to a partition should wait for changes that were lost in a rollback.
    /// A delete or a precondition would otherwise miss data that is about to be recovered.
    pub fn delays_writes(&self, partition: PartitionId) -> bool {
        /// Maximum time after startup for which writes wait for lost changes to be recovered.
        /// Limits the outage if recovery is slow or the peer that has the changes fails.
        const RECOVERY_WAIT_MAX: Duration = Duration::from_secs(15);
        self.clock.tick().duration_since(self.access.started_at) < RECOVERY_WAIT_MAX
            && self.is_missing_local_changes(partition)
    }

    /// Publishes in the partition table whether this node holds a partition, and wakes waiters.
    /// Call this whenever the node gains or loses the partition.
    pub fn publish_residency(&self, partition: PartitionId) {
        // Read under the view's lock, so that the later of two concurrent changes wins.
        self.partitions.update(partition, |view| {
            view.is_elsewhere = !self.groups.holds(partition);
        });
    }

    /// Returns the partition that stores a namespace's home region setting.
    pub fn home_partition(&self, namespace: &Namespace) -> PartitionId {
        let record = record_of(namespace, Setting::Home);
        partition_of(&record.namespace, &record.key, self.identity.partitions)
    }

    /// Returns the exhausted quotas that keep a namespace from growing in this region.
    ///
    /// Checks the namespace quota, the tenant quota and the tenant's namespace count against this
    /// node's usage data.
    pub fn exhausted_quotas(&self, namespace: &Namespace) -> Vec<QuotaExceeded> {
        let tenant = namespace.whole_tenant();
        let holders = std::iter::once(namespace).chain(&tenant);
        let exhausted = holders.filter_map(|holder| {
            let quota = self.namespaces.read(holder, |config| config.quota);
            // Fast path: most namespaces have no quota.
            if quota == Quota::default() {
                return None;
            }
            QuotaExceeded::new(holder, self.usage.in_region(holder), quota)
        });
        let exceeds_limit = |tenant: &Namespace| self.usage.exceeds_namespace_limit(namespace, tenant);
        let over_limit = tenant.as_ref().filter(|tenant| exceeds_limit(tenant));
        exhausted
            .chain(over_limit.map(|_| QuotaExceeded::Namespaces))
            .collect()
    }

    /// Returns the disk space limits for an owner's chunks on this node, or `None` if the owner has
    /// no byte quota.
    pub fn chunk_budget(&self, owner: ChunkOwner) -> Option<ChunkBudget> {
        let (holder, quota_bytes) = self.namespaces.quota_of_owner(owner)?;
        Some(ChunkBudget::new(self.usage.in_region(&holder), quota_bytes))
    }

    fn catalogs(&self) -> [&dyn Catalog; 2] {
        [&self.namespaces, &self.access]
    }

    /// Reloads changed system records into the catalogs.
    pub fn refresh(&self, records: &[RecordId]) {
        for record in records {
            let catalogs = self.catalogs().into_iter();
            for catalog in catalogs.filter(|catalog| catalog.namespace() == record.namespace) {
                if let Err(error) = read(catalog, self.store.as_ref(), record) {
                    tracing::error!(key = %record.key, %error, "failed to read system record; the previous value stays in effect");
                }
            }
        }
        if !records.is_empty() {
            self.access.flush_pending(self.committer.as_ref());
        }
    }

    /// Reloads all system records of a partition. Needed after a failed write, which leaves the
    /// stored state unknown.
    pub fn refresh_partition(&self, partition: PartitionId) -> Result<(), ReadError> {
        if partition == SYSTEM_PARTITION {
            for catalog in self.catalogs() {
                read_all(catalog, self.store.as_ref())?;
            }
            self.access.flush_pending(self.committer.as_ref());
        }
        Ok(())
    }

    /// Returns whether this node can validate access keys. The node must have a replica of all key
    /// records. It must also have caught up with another region recently, because keys may have
    /// been revoked there.
    pub fn can_validate_keys(&self) -> bool {
        self.groups.holds(SYSTEM_PARTITION) && self.keys_valid_for() != Some(Duration::ZERO)
    }

    /// Returns how long access keys remain usable without further updates from other regions, or
    /// `None` if there is no limit. A link that is up but delivers nothing does not extend this
    /// time.
    pub fn keys_valid_for(&self) -> Option<Duration> {
        let max_age = self.access.rules.max_iam_age;
        if max_age.is_zero() || self.peers.is_empty() {
            return None;
        }
        let synced_at = self.partitions.read(SYSTEM_PARTITION, |view| {
            let peers = self.peers.iter();
            let synced_at = peers.filter_map(|peer| view.coverage.as_of(peer.region()));
            // Count from startup if no peer has reported yet.
            synced_at.fold(self.access.started_at, Ord::max)
        });
        Some(synced_at.plus(max_age).duration_since(self.clock.tick()))
    }

    /// Returns the connections for sending requests to another region, best first.
    pub fn connections(&self, region: &RegionId) -> Vec<Arc<dyn Connection>> {
        let peer_connections =
            |peer: &Arc<PeerRegion>| peer.connections(self.clock.tick(), self.peer_timeout_ms());
        self.peer(region).map(peer_connections).unwrap_or_default()
    }
}
