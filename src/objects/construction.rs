//! Creates the object layer of one engine, and starts its workers.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::{EngineState, component};
use atoll_coordinator::Coordinator;
use atoll_core::config::{ClusterConfig, ConfigError, ObjectsOptions};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_replication::maintenance::LifecycleIndexer;
use atoll_runtime::env::ColdTier;
use atoll_runtime::supervision::Supervisor;
use tokio::sync::RwLock;

use crate::chunks::{ChunkReplicator, LocalChunks};
use crate::erasure_coding::catalog_share::ShareState;
use crate::erasure_coding::reports::ReportCache;
use crate::erasure_coding::{self, Compactor, PackReader, PackRegion, StorageStats};
use crate::lifecycle::ParseRules;
use crate::{
    ChunkPuller, ChunkReplicas, ChunkScrubber, Expirer, ExposureMeter, FailedUploads, GarbageCollector,
    Lifecycle, Objects, OrphanedUploads, PullWorker, RecordExecutor, Reservations, Sweeper, Uploader,
};

/// The components that store and transfer an engine's object data.
pub struct ObjectLayer {
    pub packs: Arc<PackReader>,
    pub stats: Arc<StorageStats>,
    pub local_chunks: Arc<LocalChunks>,
    pub chunk_replicator: Arc<ChunkReplicator>,
    failed_uploads: Arc<FailedUploads>,
    parse_rules: ParseRules,
    state: Arc<EngineState>,
    coordinator: Arc<Coordinator>,
}

impl ObjectLayer {
    /// Creates the components.
    ///
    /// # Errors
    /// Fails if `cluster` does not contain the engine's region.
    pub fn new(
        cluster: &ClusterConfig,
        node: &Arc<EngineState>,
        coordinator: &Arc<Coordinator>,
        cold: Option<ColdTier>,
        parse_rules: ParseRules,
    ) -> Result<Self, ConfigError> {
        let raft = coordinator.raft.clone();
        let stats = Arc::<StorageStats>::default();
        let region = PackRegion {
            identity: node.identity,
            config: cluster.region(&node.identity.region)?.clone(),
            options: cluster.storage.clone(),
            objects: cluster.objects.clone(),
            clock: Arc::clone(&node.clock),
            database: node.database.clone(),
            chunks: Arc::clone(&node.chunks),
            shards: Arc::clone(&node.shards),
            groups: Arc::clone(&node.groups),
            admissions: Arc::clone(&node.admissions),
            stats: Arc::clone(&stats),
            conditions: Arc::clone(&node.conditions),
            raft: raft.clone(),
            consumers: Arc::clone(&node.consumers),
            system: coordinator.handles[usize::from(SYSTEM_PARTITION.0)]
                .clone()
                .into(),
            share: ShareState::default(),
            outages: parking_lot::Mutex::default(),
            report_cache: ReportCache::default(),
            levels: Arc::clone(&node.peers.levels),
            unlisted_shards: tokio::sync::Mutex::default(),
        };
        let packs = Arc::new(PackReader::new(Arc::new(region), cold));
        node.chunks.catalog.connect(&packs.region);
        let local_chunks = component!(LocalChunks:
            node.{identity, clock, database, chunks, peers, groups, partitions, admissions, quotas}, packs);
        let chunk_replicator = component!(ChunkReplicator:
            node.{identity, database, peers, nodes}, raft, local_chunks);
        Ok(Self {
            packs,
            stats,
            local_chunks,
            chunk_replicator,
            failed_uploads: Arc::default(),
            parse_rules,
            state: Arc::clone(node),
            coordinator: Arc::clone(coordinator),
        })
    }

    /// Builds the service that handles object requests.
    pub fn new_service(&self, cluster: &ClusterConfig) -> Objects {
        let node = &self.state;
        let replicas = Arc::new(ChunkReplicas::new(
            node.identity.node,
            Arc::clone(&self.local_chunks),
            Arc::clone(&self.chunk_replicator),
            Arc::clone(&node.groups),
        ));
        let uploader = Uploader {
            identity: node.identity,
            grace: cluster.objects.garbage_grace,
            chunks: Arc::clone(&node.chunks),
            replicator: Arc::clone(&self.chunk_replicator),
            replicas: Arc::clone(&replicas),
            failed: Arc::clone(&self.failed_uploads),
            reservations: Reservations::new(
                Arc::clone(&self.coordinator.executor),
                Arc::clone(&node.namespaces),
                Arc::clone(&node.quotas),
                Arc::clone(&node.chunks),
            ),
        };
        let records = RecordExecutor {
            identity: node.identity,
            executor: Arc::clone(&self.coordinator.executor),
            sessions: Arc::clone(&self.coordinator.sessions),
            global_quorum: Arc::clone(&self.coordinator.global_quorum),
            peers: Arc::clone(&node.peers),
            replicator: Arc::clone(&self.chunk_replicator),
            replicas: Arc::clone(&replicas),
        };
        Objects {
            identity: node.identity,
            clock: Arc::clone(&node.clock),
            namespaces: Arc::clone(&node.namespaces),
            quotas: Arc::clone(&node.quotas),
            chunks: Arc::clone(&node.chunks),
            local_chunks: Arc::clone(&self.local_chunks),
            replicas,
            uploader,
            records,
        }
    }

    /// Starts the background jobs under `supervisor`. Returns the sweeper, which erasures also use.
    pub fn start(&self, cluster: &ClusterConfig, supervisor: &Supervisor) -> Arc<Sweeper> {
        let node = &self.state;
        let puller = ChunkPuller {
            scans: parking_lot::Mutex::default(),
            clock: Arc::clone(&node.clock),
            store: Arc::clone(&node.database.store),
            local_chunks: Arc::clone(&self.local_chunks),
            chunks: Arc::clone(&node.chunks),
            replicator: Arc::clone(&self.chunk_replicator),
            groups: Arc::clone(&node.groups),
            admissions: Arc::clone(&node.admissions),
        };
        ExposureMeter::start(Arc::clone(&self.chunk_replicator), supervisor);
        PullWorker::start(puller, supervisor);
        self.garbage_collector(cluster.objects.garbage_grace)
            .start(supervisor);
        let sweeper = Arc::new(Sweeper {
            local_chunks: Arc::clone(&self.local_chunks),
            clock: Arc::clone(&node.clock),
            chunks: Arc::clone(&node.chunks),
            replicator: Arc::clone(&self.chunk_replicator),
            quotas: Arc::clone(&node.quotas),
            writer: Arc::clone(&self.coordinator.writer),
            region: Arc::clone(&self.packs.region),
            failed_uploads: Arc::clone(&self.failed_uploads),
            iam: Arc::clone(&self.coordinator.iam),
            running: RwLock::default(),
        });
        Arc::clone(&sweeper).start(supervisor);
        let lifecycle = Arc::new(self.lifecycle(cluster.objects.clone()));
        Arc::clone(&lifecycle).start(cluster.objects.lifecycle_interval, supervisor);
        OrphanedUploads::start(lifecycle, Arc::clone(&node.namespaces), supervisor);
        ChunkScrubber::start(node, cluster.storage.scrub_interval, supervisor);
        sweeper
    }

    /// Starts the workers that maintain packs. Returns the compactor, which erasures also use.
    pub fn start_packs(&self, supervisor: &Supervisor) -> Compactor {
        let quotas = Arc::clone(&self.state.quotas);
        let entropy = Arc::clone(&self.state.entropy);
        erasure_coding::start(&self.packs, quotas, entropy, supervisor)
    }

    /// Creates a collector of the chunks that have been unreferenced for `grace`.
    pub fn garbage_collector(&self, grace: Duration) -> GarbageCollector {
        let node = &self.state;
        GarbageCollector {
            consumers: Arc::clone(&node.consumers),
            identity: node.identity,
            grace,
            scrubbed_at: parking_lot::Mutex::default(),
            clock: Arc::clone(&node.clock),
            chunks: Arc::clone(&node.chunks),
            replicator: Arc::clone(&self.chunk_replicator),
            groups: Arc::clone(&node.groups),
        }
    }

    /// Creates the component that applies lifecycle rules.
    pub fn lifecycle(&self, options: ObjectsOptions) -> Lifecycle {
        let node = &self.state;
        let expirer = Expirer {
            identity: node.identity,
            executor: Arc::clone(&self.coordinator.executor),
            admitter: Arc::clone(&self.coordinator.admitter),
            regions: Arc::clone(&self.coordinator.regions),
            namespaces: Arc::clone(&node.namespaces),
            partitions: Arc::clone(&node.partitions),
            peers: Arc::clone(&node.peers),
        };
        Lifecycle {
            identity: node.identity,
            clock: Arc::clone(&node.clock),
            namespaces: Arc::clone(&node.namespaces),
            groups: Arc::clone(&node.groups),
            admissions: Arc::clone(&node.admissions),
            counters: Arc::clone(&node.counters),
            expirer,
            indexer: LifecycleIndexer {
                database: node.database.clone(),
                groups: Arc::clone(&node.groups),
                partition_count: node.identity.partitions,
                handles: Arc::clone(&self.coordinator.handles),
            },
            options,
            parse_rules: self.parse_rules,
        }
    }
}
