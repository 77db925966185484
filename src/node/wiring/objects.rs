//! Constructs the object service and its background jobs.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::s3;
use atoll_core::config::{ClusterConfig, ObjectsOptions};
use atoll_objects::{
    ChunkPuller, ChunkReplicas, ChunkScrubber, Expirer, ExposureMeter, GarbageCollector, Lifecycle, Objects,
    OrphanedUploads, PullWorker, RecordExecutor, Reservations, Sweeper, Uploader,
};
use atoll_runtime::supervision::Supervisor;
use tokio::sync::RwLock;

use crate::wiring::coordinator::Coordinator;
use crate::wiring::handles::Handles;

/// Builds the service that handles object requests.
pub fn build(node: &Handles, coordinator: &Coordinator, cluster: &ClusterConfig) -> Objects {
    let replicas = Arc::new(ChunkReplicas::new(
        node.identity.node,
        Arc::clone(&coordinator.local_chunks),
        Arc::clone(&coordinator.chunk_replicator),
        Arc::clone(&node.groups),
    ));
    let uploader = Uploader {
        identity: node.identity,
        grace: cluster.objects.garbage_grace,
        chunks: Arc::clone(&node.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        replicas: Arc::clone(&replicas),
        failed: Arc::clone(&coordinator.failed_uploads),
        reservations: Reservations::new(
            Arc::clone(&coordinator.executor),
            Arc::clone(&node.namespaces),
            Arc::clone(&node.quotas),
            Arc::clone(&node.chunks),
        ),
    };
    let records = RecordExecutor {
        identity: node.identity,
        executor: Arc::clone(&coordinator.executor),
        sessions: Arc::clone(&coordinator.sessions),
        global_quorum: Arc::clone(&coordinator.global_quorum),
        peers: Arc::clone(&node.peers),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        replicas: Arc::clone(&replicas),
    };
    Objects {
        identity: node.identity,
        clock: Arc::clone(&node.clock),
        namespaces: Arc::clone(&node.namespaces),
        quotas: Arc::clone(&node.quotas),
        chunks: Arc::clone(&node.chunks),
        local_chunks: Arc::clone(&coordinator.local_chunks),
        replicas,
        uploader,
        records,
    }
}

/// Starts the background jobs under `supervisor`. Returns the sweeper, which erasures also use.
pub fn start(
    node: &Handles,
    coordinator: &Coordinator,
    cluster: &ClusterConfig,
    supervisor: &Supervisor,
) -> Arc<Sweeper> {
    let puller = ChunkPuller {
        clock: Arc::clone(&node.clock),
        store: Arc::clone(&node.database.store),
        local_chunks: Arc::clone(&coordinator.local_chunks),
        chunks: Arc::clone(&node.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        groups: Arc::clone(&node.groups),
        admissions: Arc::clone(&node.admissions),
    };
    ExposureMeter::start(Arc::clone(&coordinator.chunk_replicator), supervisor);
    PullWorker::start(puller, supervisor);
    garbage_collector(node, coordinator, cluster.objects.garbage_grace).start(supervisor);
    let sweeper = Arc::new(Sweeper {
        clock: Arc::clone(&node.clock),
        chunks: Arc::clone(&node.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        quotas: Arc::clone(&node.quotas),
        writer: Arc::clone(&coordinator.writer),
        region: Arc::clone(&coordinator.local_chunks.packs.region),
        failed_uploads: Arc::clone(&coordinator.failed_uploads),
        running: RwLock::default(),
    });
    Arc::clone(&sweeper).start(supervisor);
    let lifecycle = Arc::new(lifecycle(node, coordinator, cluster.objects.clone()));
    Arc::clone(&lifecycle).start(cluster.objects.lifecycle_interval, supervisor);
    OrphanedUploads::start(lifecycle, Arc::clone(&node.namespaces), supervisor);
    let chunks = Arc::clone(&node.chunks);
    let interval = cluster.storage.scrub_interval;
    ChunkScrubber::start(node.identity.region, chunks, interval, supervisor);
    sweeper
}

pub fn garbage_collector(node: &Handles, coordinator: &Coordinator, grace: Duration) -> GarbageCollector {
    GarbageCollector {
        consumers: Arc::clone(&node.consumers),
        identity: node.identity,
        grace,
        clock: Arc::clone(&node.clock),
        chunks: Arc::clone(&node.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        groups: Arc::clone(&node.groups),
    }
}

pub fn lifecycle(node: &Handles, coordinator: &Coordinator, options: ObjectsOptions) -> Lifecycle {
    let expirer = Expirer {
        identity: node.identity,
        executor: Arc::clone(&coordinator.executor),
        admitter: Arc::clone(&coordinator.admitter),
        regions: Arc::clone(&coordinator.regions),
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
        options,
        parse_rules: s3::lifecycle::rules,
    }
}
