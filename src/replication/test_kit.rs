//! Fixtures for replication tests: a threadless node whose partitions and shippers only record
//! messages, a manual clock, and in-memory streams.
#![allow(clippy::unwrap_used, reason = "only tests call this module")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_cluster::metadata::AccessRules;
use atoll_cluster::state::peer_region::{LinkSettings, PeerRegion};
use atoll_cluster::state::{Continuity, GroupTable, GroupView, NodeIdentity, NodeTable, PeerRegions};
use atoll_cluster::{EngineState, EngineStateParts};
use atoll_core::config::ReplicationOptions;
use atoll_core::format::Message;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::LinkPauses;
use atoll_core::model::consensus::Term;
use atoll_core::model::health::HealthThresholds;
use atoll_core::model::ids::{Key, LogIndex, NodeId, PartitionCount, PartitionId, RegionId, SubKey};
use atoll_core::model::partitions::RowHasher;
use atoll_core::model::records::change::{
    Change, Commit, ConflictPolicy, Content, Delta, EncodedCommit, Replaces,
};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::replication::LogTruncation;
use atoll_core::model::replication::leadership::LeadershipClaim;
use atoll_core::model::time::{Hlc, Tick, WallTime};
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Completion, Durability, WriteSet};
use atoll_runtime::env::{Clock, ClusterClock, DialTarget, SeededEntropy, Stream};
use atoll_runtime::supervision::{Activity, Failure, Registry, Spec, Supervised, Supervisor};
use atoll_runtime::telemetry::TraceOptions;
use atoll_storage::partition::{EntryBuilder, StoredRows, load};
use atoll_storage::{Database, MemoryChunks, MemoryShards, MemoryStore};
use ractor::{Actor, ActorRef};
use tokio::sync::mpsc;

use crate::geo::Shippers;
#[cfg(test)]
use crate::geo::heartbeats::Peer;
use crate::geo::links::LinkService;
use crate::geo::shipper::{ShipperHandle, ShipperMessage};
use crate::partition::{PartitionHandle, PartitionMessage};

pub use atoll_cluster::rpc::test_kit::MemoryConnection;
pub use atoll_core::model::samples::dot;
pub use atoll_runtime::env::link_conformance::memory_stream;

pub const P: PartitionId = PartitionId(0);
pub const Q: PartitionId = PartitionId(1);

pub fn vector(dots: &[Dot]) -> VersionVector {
    dots.iter().copied().collect()
}

pub fn leads(terms: &[(PartitionId, u64)]) -> LeadershipClaim {
    LeadershipClaim::Partitions(
        terms
            .iter()
            .map(|(partition, term)| (*partition, Term(*term)))
            .collect(),
    )
}

/// Builds a single-change commit that depends only on earlier commits from its origin.
pub fn commit(last: Dot) -> Commit {
    let record = RecordId::new("shop".parse().unwrap(), RecordType::Set, Key::new("s").unwrap());
    let member = SubKey::new(&format!("m{}", last.seq)).unwrap();
    let delta = Delta::MemberAdd { member };
    Commit {
        origin: last.replica,
        first_seq: last.seq,
        hlc: Hlc(last.seq),
        deps: VersionVector::new(),
        changes: vec![Change { record, delta }],
        notifications: Vec::new(),
    }
}

/// Returns a commit of slightly more than 512 KiB.
pub fn large_commit(last: Dot) -> EncodedCommit {
    let mut large = commit(last);
    large.changes[0].record.record_type = RecordType::Register;
    large.changes[0].delta = Delta::Register {
        policy: ConflictPolicy::Lww,
        replaces: Replaces::Seen,
        content: Some(Content {
            content_type: String::new(),
            payload: vec![0_u8; 512 * 1024].into(),
            expires_at: None,
        }),
    };
    large.into()
}

/// An actor that records the messages it receives.
struct Probe(mpsc::UnboundedSender<ShipperMessage>);

impl Supervised for Probe {}

impl Actor for Probe {
    type Msg = ShipperMessage;
    type State = ();
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<Self::Msg>, _: Activity) -> Result<(), Failure> {
        Ok(())
    }

    async fn handle(&self, _: ActorRef<Self::Msg>, message: Self::Msg, (): &mut ()) -> Result<(), Failure> {
        self.0.send(message).map_err(|_| "the test is over".into())
    }
}

/// Yields so that all runnable tasks make progress.
pub async fn run_all_tasks() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

/// Returns the messages that a probe has received since the previous call.
pub async fn drain_messages<M>(recorded: &mut mpsc::UnboundedReceiver<M>) -> Vec<M> {
    run_all_tasks().await;
    std::iter::from_fn(|| recorded.try_recv().ok()).collect()
}

#[derive(Default)]
pub struct ManualClock(AtomicU64);

impl ManualClock {
    pub fn set_ms(&self, ms: u64) {
        self.0.store(ms, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> WallTime {
        WallTime::from_micros(self.0.load(Ordering::SeqCst) * 1000)
    }

    fn tick(&self) -> Tick {
        Tick::from_millis(self.0.load(Ordering::SeqCst))
    }
}

/// A committer that discards writes. These tests never submit any.
struct NoopCommitter;

impl Committer for NoopCommitter {
    fn submit(&self, _: WriteSet, _: Durability, _: Completion) {}
}

/// A node of the region `us`, with two partitions by default.
pub struct TestNode {
    pub handles: Arc<EngineState>,
    pub clock: Arc<ManualClock>,
    pub links: Arc<LinkService>,
    pub supervisor: Supervisor,
    /// Handles of the node's partitions, which are never started.
    pub partitions: Arc<[PartitionHandle]>,
    /// Messages received by each peer's shipper.
    pub shippers: BTreeMap<NodeId, mpsc::UnboundedReceiver<ShipperMessage>>,
}

fn peer_region(region: RegionId, nodes: usize, partitions: PartitionCount) -> Arc<PeerRegion> {
    let target = |number| DialTarget {
        region,
        node: format!("{region}-{number}").parse().unwrap(),
        address: "nowhere:1".to_owned(),
    };
    let settings = LinkSettings {
        partitions,
        heartbeat_ms: 200,
        is_paused: false,
    };
    let nodes = (1..=nodes).map(target).collect();
    Arc::new(PeerRegion::new(region, nodes, settings, Tick::default()))
}

impl TestNode {
    /// Starts a node in a region of `nodes` nodes. `peer_regions` gives the name and node count of
    /// each peer region.
    pub async fn start(nodes: usize, peer_regions: &[(&str, usize)]) -> Self {
        Self::with_partitions(2, nodes, peer_regions).await
    }

    /// Like [`Self::start`], with the given number of partitions.
    pub async fn with_partitions(partitions: u32, nodes: usize, peer_regions: &[(&str, usize)]) -> Self {
        let partitions = PartitionCount::new(partitions).unwrap();
        let dot = dot("us", 1);
        let identity = NodeIdentity {
            cluster: "test".parse().unwrap(),
            region: dot.replica.region,
            node: "us-1".parse().unwrap(),
            partitions,
            incarnation: dot.replica.incarnation,
            boot_id: 7,
        };
        let groups = match nodes {
            1 => GroupTable::single_node(identity.node, partitions),
            _ => GroupTable::new(identity.node, partitions),
        };
        let store = Arc::new(MemoryStore::new());
        let clock = Arc::new(ManualClock::default());
        let chunks = MemoryChunks::open(Arc::default(), Arc::<ManualClock>::clone(&clock));
        let peers = peer_regions
            .iter()
            .map(|(region, nodes)| peer_region(region.parse().unwrap(), *nodes, partitions));
        let cluster_clock = Arc::new(ClusterClock::new(
            Arc::<ManualClock>::clone(&clock),
            Duration::ZERO,
        ));
        // Long enough that no periodic heartbeat fires during a test.
        let heartbeat_interval = Duration::from_secs(3600);
        let peers = PeerRegions::all_active(
            identity.region,
            peers.collect(),
            heartbeat_interval,
            Arc::clone(&cluster_clock),
        );
        let parts = EngineStateParts {
            quarantine: std::time::Duration::MAX,
            shards: Arc::<MemoryShards>::default(),
            identity,
            started_at: Tick::default(),
            continuity: Arc::new(Continuity::new_store()),
            is_replica_id_confirmed: true,
            tracing: TraceOptions::default(),
            workers: Registry::default(),
            clock: cluster_clock,
            entropy: Arc::new(SeededEntropy::new(1)),
            database: Database {
                store,
                committer: Arc::new(NoopCommitter),
                blocking: BlockingWork::Inline,
            },
            chunks: Arc::new(chunks),
            replication: ReplicationOptions {
                batch_delay: Duration::from_millis(10),
                batch_changes: 100,
                lanes: 1,
                heartbeat_interval,
                compression_level: 1,
                log_retention_bytes: u64::MAX,
                consumer_retention_bytes: 1 << 30,
                feed_retention: Duration::ZERO,
            },
            peers: Arc::new(peers),
            pauses: LinkPauses::default(),
            health: HealthThresholds::default(),
            nodes: Arc::new(NodeTable::new([])),
            membership: None,
            groups: Arc::new(groups),
        };
        let handles = Arc::new(
            EngineState::global(parts, AccessRules::default(), None, Box::new(Default::default)).unwrap(),
        );
        let queues: Arc<[PartitionHandle]> = partitions
            .ids()
            .map(|id| PartitionHandle::new(id, &handles.partitions))
            .collect();
        let supervisor = Supervisor::root(identity.node);
        let shippers = Shippers::default();
        let mut shipping = BTreeMap::new();
        for link in handles.peers.links() {
            let (recorder, recorded) = mpsc::unbounded_channel();
            let spec = Spec::new("probe").key(link.peer().node);
            let actor = supervisor.spawn_actor(spec, Probe(recorder)).await.unwrap();
            shippers.insert(ShipperHandle::new(link.peer(), actor));
            shipping.insert(link.peer().node, recorded);
        }
        Self {
            links: Arc::new(LinkService::new(&handles, &queues, shippers.into())),
            handles,
            clock,
            supervisor,
            partitions: queues,
            shippers: shipping,
        }
    }

    /// Returns the messages that a partition has received since the previous call.
    pub async fn drain_messages(&self, partition: PartitionId) -> Vec<PartitionMessage> {
        run_all_tasks().await;
        self.partitions[usize::from(partition.0)].take_waiting()
    }

    /// Returns the named node of another region as an inbound peer.
    #[cfg(test)]
    pub(crate) fn peer(&self, node: &str) -> Peer {
        let node = node.parse().unwrap();
        let mut regions = self.handles.peers.iter();
        let region = regions.find(|region| region.link(&node).is_some()).unwrap();
        Peer {
            region: Arc::clone(region),
            link: Arc::clone(region.link(&node).unwrap()),
        }
    }

    /// Makes this node the serving leader of a partition, with the given term and closed timestamp
    /// bound.
    pub fn lead(&self, partition: PartitionId, term: u64, closed_bound: u64) {
        self.handles.groups.update(partition, |group| {
            *group = GroupView {
                leader: Some((self.handles.identity.node, Term(term))),
                is_serving: true,
                closed_timestamp: Hlc(closed_bound),
                has_restarted: false,
            };
        });
    }

    /// Makes `us-2` the leader of a partition.
    pub fn follow(&self, partition: PartitionId, term: u64) {
        self.handles.groups.update(partition, |group| {
            *group = GroupView {
                leader: Some(("us-2".parse().unwrap(), Term(term))),
                ..GroupView::default()
            };
        });
    }

    /// Sets a partition's applied version vector.
    pub fn set_applied(&self, partition: PartitionId, dots: &[Dot]) {
        self.handles
            .partitions
            .update(partition, |view| view.vector = vector(dots));
    }

    /// Writes commits of one change each, as a partition does.
    pub fn write(&self, partition: PartitionId, dots: impl Iterator<Item = Dot>) {
        let dots: Vec<Dot> = dots.collect();
        self.change(partition, |builder| {
            for dot in dots {
                builder.add_commit(commit(dot).into()).unwrap();
            }
        });
    }

    pub fn write_large(&self, partition: PartitionId, last: Dot) {
        self.change(partition, |builder| {
            builder.add_commit(large_commit(last)).unwrap();
        });
    }

    /// Truncates a partition's log so that it starts at `first_index`.
    pub fn truncate_log(&self, partition: PartitionId, first_index: LogIndex, truncated: VersionVector) {
        let truncation = LogTruncation {
            from: self.handles.partitions.view(partition).first_index,
            first_index,
            size_bytes: 0,
            first_removed: VersionVector::new(),
            last_removed: truncated,
            through: Hlc::ZERO,
        };
        self.change(partition, |builder| builder.truncate_log(truncation));
    }

    fn change(&self, partition: PartitionId, change: impl FnOnce(&mut EntryBuilder<'_>)) {
        let store = self.handles.database.store.as_ref();
        let hasher = RowHasher::default();
        let mut loaded = load(store, partition, &hasher, self.handles.clock.now()).unwrap();
        let rows = StoredRows { store, partition };
        let mut builder = EntryBuilder::new(loaded.state, &rows);
        change(&mut builder);
        let now = self.handles.clock.now();
        let built = builder
            .finish(&mut loaded.digest, &hasher, now, &loaded.usage)
            .unwrap();
        store.write(&[built.writes], Durability::Synced).unwrap();
        self.handles
            .partitions
            .update(partition, |view| view.update(&built.state, loaded.digest.root()));
        self.handles.partitions.notify_subscribers(partition);
    }
}

/// Receives the next message, or `None` if none arrives within 100 ms.
pub async fn next_message(stream: &mut Stream) -> Option<Message> {
    let received = tokio::time::timeout(Duration::from_millis(100), stream.receiver.receive());
    let frame = received.await.ok()?.unwrap()?;
    Some(Message::decode(&frame).unwrap())
}
