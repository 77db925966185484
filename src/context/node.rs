//! What every actor of a node shares: its identity, its ports, its settings and its tables of state.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use crate::auth::audit::AuditLog;
use crate::config::ReplicationOptions;
use crate::context::access::AccessCatalog;
use crate::context::admissions::Admissions;
use crate::context::breaches::Breaches;
use crate::context::chunk_sweeps::ChunkSweeps;
use crate::context::counts::{ConflictCounts, Counter};
use crate::context::failures::Failures;
use crate::context::group_table::GroupTable;
use crate::context::health::HealthMonitor;
use crate::context::homes::Homes;
use crate::context::link::Link;
use crate::context::namespace_usage::UsageTable;
use crate::context::namespaces::NamespaceCatalog;
use crate::context::new_references::ReferenceQueue;
use crate::context::node_table::NodeTable;
use crate::context::own_name::OwnName;
use crate::context::own_records::{Catalog, read, read_all};
use crate::context::partition_table::PartitionTable;
use crate::context::pauses::PauseTable;
use crate::context::peer_node::{AnswerPeers, PeerNode};
use crate::context::peer_region::PeerRegion;
use crate::context::salvage::SalvageRequests;
use crate::context::tracer::Tracer;
use crate::model::agreement::OwnMembership;
use crate::model::chunk::ChunkOwner;
use crate::model::hlc::HybridClock;
use crate::model::ids::{
    ClusterName, Incarnation, Namespace, NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq,
};
use crate::model::lifecycle::Ended;
use crate::model::missing_chunks::MissingChunks;
use crate::model::placement::{SYSTEM_PARTITION, partition_of};
use crate::model::record::RecordId;
use crate::model::repair::ScrubProgress;
use crate::model::replication::filling::FillingProgress;
use crate::model::usage::{ChunkBudget, Quota, UsedUp};
use crate::ports::blocking::BlockingWork;
use crate::ports::clock::{Clock as _, ClusterClock};
use crate::ports::entropy::Entropy;
use crate::ports::link::Connection;
use crate::ports::store::{Committer, Store};
use crate::storage::NodeChunks;
use crate::storage::partition::ReadError;
use crate::wire::namespace::{Setting, record_of};

/// Heartbeats that may fail to come before a peer counts as silent.
const SILENCE_INTERVALS: u32 = 5;

/// Who a node is.
#[derive(Debug, Clone)]
pub struct NodeIdentity {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its region.
    pub region: RegionId,
    /// Itself.
    pub node: NodeId,
    /// The partitions of the cluster.
    pub partitions: PartitionCount,
    /// The incarnation of its region as its data folder had it at the start: how it introduces itself. Changes are made by
    /// [`NodeContext::name`].
    pub incarnation: Incarnation,
}

/// Shared by all actors of a node.
pub struct NodeContext {
    /// Who it is.
    pub identity: NodeIdentity,
    /// The actor of its region's dots.
    pub name: OwnName,
    /// Where the time comes from.
    pub clock: Arc<ClusterClock>,
    /// Where jitter comes from.
    pub entropy: Arc<dyn Entropy>,
    /// Where work runs that may wait for the disk.
    pub blocking: BlockingWork,
    /// Stamps of commits.
    pub hybrid_clock: HybridClock,
    /// Rows and logs.
    pub store: Arc<dyn Store>,
    /// The one writer.
    pub committer: Arc<dyn Committer>,
    /// The bytes of objects.
    pub chunks: NodeChunks,
    /// How it replicates.
    pub replication: ReplicationOptions,
    /// The other regions, in the order of the configuration, with the links to their nodes.
    pub peers: Vec<Arc<PeerRegion>>,
    /// Which links operators have paused.
    pub pauses: PauseTable,
    /// How namespaces are configured.
    pub namespaces: NamespaceCatalog,
    /// Who may use it.
    pub access: AccessCatalog,
    /// Who has asked for what. Without it nothing is logged.
    pub audit: Option<Arc<AuditLog>>,
    /// Actors that have failed.
    pub failures: Failures,
    /// The region's state, and what it is judged by.
    pub health: HealthMonitor,
    /// What the partitions show.
    pub partitions: PartitionTable,
    /// How much namespaces take.
    pub usage: UsageTable,
    /// Which requests are worked on.
    pub admissions: Admissions,
    /// How often concurrent changes have met.
    pub conflicts: ConflictCounts,
    /// Number of reads that were sent to another replica because a replica failed.
    pub read_failovers: Counter,
    /// What other nodes have tried that they may not.
    pub breaches: Arc<Breaches>,
    /// Follows requests.
    pub tracer: Arc<Tracer>,
    /// Answers what other nodes ask for clients; set once the node serves. Weak: it holds the node, which holds this.
    pub answering: OnceLock<Weak<dyn AnswerPeers>>,
    /// What is under way that relies on this region being a home.
    pub homes: Homes,
    /// Places for fetches of what is missing here.
    pub fetches: Semaphore,
    /// How far this region is with what no log brings it.
    pub filling: Mutex<FillingProgress>,
    /// Diverged replicas whose rows this node has to merge.
    pub salvage: SalvageRequests,
    /// How far this node is with reading all its rows again.
    pub scrub: Mutex<ScrubProgress>,
    /// Somebody wants that at once.
    pub scrub_wanted: Notify,
    /// A peer has acknowledged something.
    pub acknowledged: Notify,
    /// Chunks that rows have come to refer to.
    pub new_references: ReferenceQueue,
    /// State of the early collection of unreferenced chunks.
    pub sweeps: ChunkSweeps,
    /// Those that it lacks.
    pub missing_chunks: Mutex<MissingChunks>,
    /// What the lifecycle rules of buckets have ended, in the order of [`Ended::ALL`].
    pub ended: [Counter; Ended::ALL.len()],
    /// Drawn at the start: what others send back of another boot of this node means nothing.
    pub boot_id: u64,
    /// What is seen of the other nodes of the region.
    pub nodes: Arc<NodeTable>,
    /// Who this node is to the groups of the region. None in a region of one node, which has no groups.
    pub membership: Option<OwnMembership>,
    /// Who leads which partition in this region.
    pub groups: Arc<GroupTable>,
    /// Entries that a group's log keeps behind what is applied.
    pub raft_entries_kept: u64,
}

impl std::fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeContext")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl NodeContext {
    /// After so long without a heartbeat a peer counts as silent: several intervals, so that one late packet is none.
    pub fn silence_ms(&self) -> u64 {
        let silence = self.replication.heartbeat_interval * SILENCE_INTERVALS;
        u64::try_from(silence.as_millis()).unwrap_or(u64::MAX)
    }

    /// How far this region is with what no log brings it. Held for a look only.
    pub fn filling(&self) -> MutexGuard<'_, FillingProgress> {
        self.filling.lock()
    }

    /// How far this node is with reading all its rows again. Held for a look only.
    pub fn scrub(&self) -> MutexGuard<'_, ScrubProgress> {
        self.scrub.lock()
    }

    /// Which chunks of objects this node lacks. Held for a look only.
    pub fn missing_chunks(&self) -> MutexGuard<'_, MissingChunks> {
        self.missing_chunks.lock()
    }

    /// Another region.
    pub fn peer(&self, region: &RegionId) -> Option<&Arc<PeerRegion>> {
        self.peers.iter().find(|peer| peer.region() == *region)
    }

    /// The link to a node of another region.
    pub fn link(&self, peer: &PeerNode) -> Option<&Arc<Link>> {
        self.peer(&peer.region)?.link(&peer.node)
    }

    /// How many changes a replica has made in a partition, by the word of its own region: nobody else knows better (decision 0034). None where
    /// that says nothing now, and of earlier incarnations, of whose changes their region may have lost some.
    pub fn made_by(&self, replica: &ReplicaId, partition: PartitionId) -> Option<Seq> {
        if replica.region != self.identity.region {
            let (now, silence_ms) = (self.clock.tick(), self.silence_ms());
            let region = self.peer(&replica.region)?;
            return region.made_by(replica, partition, now, silence_ms);
        }
        let made = || self.partitions.read(partition, |view| view.vector.get(replica));
        (*replica == self.replica(partition)).then(made)
    }

    /// Returns the replica ID under which this region writes to a partition. In a multi-node region
    /// it depends on the term of the last leader known to this node.
    pub fn replica(&self, partition: PartitionId) -> ReplicaId {
        let replica = self.name.replica();
        match self.groups.view(partition).leader {
            Some((_, term)) if !self.groups.is_alone() => ReplicaId {
                incarnation: term.incarnation(),
                ..replica
            },
            _ => replica,
        }
    }

    /// Returns whether this node is missing changes that its region lost in a rollback and that a
    /// peer still has. Also true at startup, until the peers have responded or timed out.
    pub fn is_missing_own_changes(&self, partition: PartitionId) -> bool {
        if !self.name.is_confirmed() {
            return true;
        }
        let own = self.replica(partition);
        let is_missing = |peer: &Arc<PeerRegion>| {
            let watermark = peer.watermark(partition);
            let mut earlier = watermark
                .iter()
                .filter(|dot| dot.replica.region == own.region && dot.replica != own);
            earlier.any(|dot| self.partitions.read(partition, |view| !view.vector.covers(&dot)))
        };
        self.groups.holds(partition) && self.peers.iter().any(is_missing)
    }

    /// Returns whether writes to a partition should wait for changes that were lost in a rollback.
    /// A delete or a precondition would otherwise miss data that is about to be recovered.
    pub fn delays_writes(&self, partition: PartitionId) -> bool {
        /// Limits the outage if recovery is slow or its source fails.
        const RECOVERY_WAIT_MAX: Duration = Duration::from_secs(15);
        self.clock.tick().after(self.access.begun) < RECOVERY_WAIT_MAX
            && self.is_missing_own_changes(partition)
    }

    /// Shows in the table of partitions whether this node holds one, for those who wait there. After each change of that.
    pub fn show_holding(&self, partition: PartitionId) {
        // Looked at within: of two changes at once the later one counts.
        self.partitions.update(partition, |view| {
            view.is_elsewhere = !self.groups.holds(partition);
        });
    }

    /// The partition of the configuration that says which region is the home of a namespace.
    pub fn home_partition(&self, namespace: &Namespace) -> PartitionId {
        let record = record_of(namespace, Setting::Home);
        partition_of(&record.namespace, &record.key, self.identity.partitions)
    }

    /// What forbids a namespace to grow in this region, as far as this node knows: its own quota, that of its whole tenant, or that this has data in
    /// too many others.
    pub fn used_up(&self, namespace: &Namespace) -> Vec<UsedUp> {
        let tenant = namespace.whole_tenant();
        let holders = std::iter::once(namespace).chain(&tenant);
        let used_up = holders.filter_map(|holder| {
            let quota = self.namespaces.read(holder, |known| known.quota);
            // Most have none.
            if quota == Quota::default() {
                return None;
            }
            UsedUp::new(holder, self.usage.in_region(holder), quota)
        });
        let is_one_too_many = |tenant: &Namespace| self.usage.is_one_too_many(namespace, tenant);
        let one_too_many = tenant.as_ref().filter(|tenant| is_one_too_many(tenant));
        used_up.chain(one_too_many.map(|_| UsedUp::Namespaces)).collect()
    }

    /// Returns the limits for an owner's chunks on this node, or `None` without a byte quota.
    pub fn chunk_budget(&self, owner: ChunkOwner) -> Option<ChunkBudget> {
        let (holder, quota_bytes) = self.namespaces.quota_of_owner(owner)?;
        Some(ChunkBudget::new(self.usage.in_region(&holder), quota_bytes))
    }

    fn catalogs(&self) -> [&dyn Catalog; 2] {
        [&self.namespaces, &self.access]
    }

    /// Reads the store's own records again that have changed.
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
            self.access.settle(self.committer.as_ref());
        }
    }

    /// Reads those that a partition has again: of an entry that could not be written nobody knows what is there.
    pub fn refresh_partition(&self, partition: PartitionId) -> Result<(), ReadError> {
        if partition == SYSTEM_PARTITION {
            for catalog in self.catalogs() {
                read_all(catalog, self.store.as_ref())?;
            }
            self.access.settle(self.committer.as_ref());
        }
        Ok(())
    }

    /// Whether this node can tell which keys of clients count: it has all of them, and has of late what another region has changed, which may
    /// have revoked some.
    pub fn knows_keys(&self) -> bool {
        self.groups.holds(SYSTEM_PARTITION) && self.keys_good_for() != Some(Duration::ZERO)
    }

    /// How long the keys of clients still count if nothing more comes from other regions; none for ever. A link that is up and brings nothing
    /// is not enough.
    pub fn keys_good_for(&self) -> Option<Duration> {
        let max_age = self.access.rules.max_iam_age;
        if max_age.is_zero() || self.peers.is_empty() {
            return None;
        }
        let heard = self.partitions.read(SYSTEM_PARTITION, |view| {
            let peers = self.peers.iter();
            let heard = peers.filter_map(|peer| view.coverage.as_of(peer.region()));
            // A node that has just started has not heard anybody yet.
            heard.fold(self.access.begun, Ord::max)
        });
        Some(heard.plus(max_age).after(self.clock.tick()))
    }

    /// The connections to another region, for requests: best first.
    pub fn connections(&self, region: &RegionId) -> Vec<Arc<dyn Connection>> {
        let of_peer = |peer: &Arc<PeerRegion>| peer.connections(self.clock.tick(), self.silence_ms());
        self.peer(region).map(of_peer).unwrap_or_default()
    }
}
