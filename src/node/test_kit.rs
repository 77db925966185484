//! Ports for running real nodes in tests and the fuzzer: an in-memory store, the Tokio clock and a
//! network without peers.
//!
//! They use no threads or sockets, so tests can pause time (`start_paused`) and are unaffected by
//! machine load. Tests inject faults by replacing individual ports, never the code that uses them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_api::IgnoreRequests;
use atoll_cluster::metadata::AccessRules;
use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::{FeatureLevel, LevelState};
use atoll_core::model::ids::NodeId;
use atoll_core::model::limits;
use atoll_core::model::time::{Tick, WallTime};
use atoll_replication::maintenance::watch::IgnoreLag;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::store::{Committer, Completion, Durability, Store, WriteSet};
use atoll_runtime::env::{
    Clock, Connection, DialTarget, LinkError, Network, SystemEntropy, TlsCredentialStatus,
};
use atoll_runtime::supervision::Supervisor;
use atoll_runtime::telemetry::TraceOptions;
use atoll_services::admin::FixedConfiguration;
use atoll_services::backup::system_io;
use atoll_services::cdc::sink::NetworkSinks;
use atoll_storage::partition::{InitialSync, set_all_synced};
use atoll_storage::{ExpectedIdentity, MemoryChunks, MemoryShards, MemoryStore, check_or_create, read};
use tokio::time::Instant;

use crate::hooks::NodeHooks;
use crate::node_core::NodeCore;
use crate::ports::NodePorts;

/// A clock driven by Tokio's time, starting in June 2025.
struct RuntimeClock(Instant);

impl Clock for RuntimeClock {
    fn now(&self) -> WallTime {
        WallTime::from_micros(1_750_000_000_000_000 + self.tick().as_micros())
    }

    fn tick(&self) -> Tick {
        Tick::default().plus(self.0.elapsed())
    }
}

/// Writes synchronously in the submitting task, because paused time does not wait for other
/// threads.
struct InlineCommitter(Arc<dyn Store>);

impl Committer for InlineCommitter {
    fn submit(&self, set: WriteSet, durability: Durability, done: Completion) {
        done(self.0.write(&[set], durability));
    }
}

/// A network on which dialing and accepting never complete.
pub struct NullNetwork;

#[async_trait]
impl Network for NullNetwork {
    async fn dial(&self, _target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        std::future::pending().await
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        std::future::pending().await
    }

    async fn shutdown(&self) {}
}

/// Returns the ports for an isolated node backed by `store`.
pub fn ports_on(store: &Arc<MemoryStore>) -> NodePorts {
    let clock = Arc::new(RuntimeClock(Instant::now()));
    NodePorts {
        supervisor: Arc::new(Supervisor::root("test")),
        chunks: Arc::new(MemoryChunks::open(
            Arc::default(),
            Arc::<RuntimeClock>::clone(&clock),
        )),
        shards: Arc::<MemoryShards>::default(),
        cold: None,
        clock,
        entropy: Arc::new(SystemEntropy),
        store: Arc::<MemoryStore>::clone(store),
        committer: Arc::new(InlineCommitter(Arc::<MemoryStore>::clone(store))),
        network: Arc::new(NullNetwork),
        sinks: Arc::new(NetworkSinks),
        import_sources: Arc::new(atoll_api::s3::import::connect),
        blocking: BlockingWork::Inline,
        raft_entries_kept: limits::RAFT_ENTRIES_RETAINED,
        supported_level: FeatureLevel::LATEST,
        start_empty: false,
        backup_io: system_io(),
        scratch: std::env::temp_dir(),
        fingerprint: atoll_storage::DirectoryFingerprint::default(),
        // Skips confirming the replica ID with other regions.
        continuity: Arc::new(Continuity::new_store()),
        is_replica_id_confirmed: true,
        new_incarnation: false,
        tracing: TraceOptions::default(),
        access: AccessRules::default(),
        audit: None,
        placements: None,
    }
}

/// Returns hooks that discard metrics.
pub fn hooks() -> NodeHooks {
    let until = SystemTime::now() + Duration::from_secs(3600);
    NodeHooks {
        credentials: Arc::new(move || TlsCredentialStatus::expiring_at(until)),
        render_metrics: Box::new(|_| String::new()),
        requests: Arc::new(IgnoreRequests),
        lag: Arc::new(IgnoreLag),
        encryption: None,
        configuration: Arc::new(FixedConfiguration {
            version: String::new(),
            since: SystemTime::now(),
        }),
    }
}

pub async fn start(cluster: &ClusterConfig, node: &str, ports: NodePorts, hooks: NodeHooks) -> NodeCore {
    let node: NodeId = node.parse().expect("the node ID is valid");
    let store = Arc::clone(&ports.store);
    let dir = Path::new("memory");
    let is_new = read(store.as_ref(), dir)
        .expect("the store is readable")
        .is_none();
    let expected = ExpectedIdentity {
        cluster: cluster.cluster,
        region: cluster.node(&node).expect("the cluster has the node").0.id,
        node,
        partitions: cluster.partitions,
        now: ports.clock.now(),
    };
    let identity = check_or_create(store.as_ref(), dir, &expected).expect("the store belongs to this node");
    if is_new {
        // Otherwise a single-node region would first query other regions for data to resync.
        let resynced = set_all_synced(cluster.partitions, InitialSync::Complete);
        // The writes of a finalization would race with the disk faults that tests inject.
        let finalized = identity.with_level(LevelState::finalized(ports.supported_level));
        let written = store.write(&[resynced, finalized.to_write_set()], Durability::Synced);
        written.expect("the store is writable");
    }
    // Boxed, since nearly every test awaits it.
    let starting = Box::pin(NodeCore::start(cluster, &identity, ports, hooks));
    starting.await.expect("the node starts")
}
