//! Constructs the object service and its background jobs.

use std::sync::Arc;
use std::time::Duration;

use crate::api::s3;
use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::node::wiring::coordinator::Coordinator;
use crate::objects::{
    ChunkPuller, ChunkReplicas, ChunkScrubber, Expirer, GarbageCollector, Lifecycle, Objects,
    OrphanedUploads, RecordExecutor, Reservations, SteadyClock, Sweeper, Uploader,
};
use crate::supervision::Supervisor;

/// Builds the service that handles object requests.
pub(crate) fn build(context: &NodeContext, coordinator: &Coordinator, cluster: &ClusterConfig) -> Objects {
    let replicas = Arc::new(ChunkReplicas::new(
        context.identity.node,
        Arc::clone(&coordinator.local_chunks),
        Arc::clone(&coordinator.chunk_replicator),
        Arc::clone(&context.groups),
    ));
    let uploader = Uploader {
        identity: context.identity,
        grace: cluster.objects.garbage_grace,
        chunks: Arc::clone(&context.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        replicas: Arc::clone(&replicas),
        reservations: Reservations::new(
            Arc::clone(&coordinator.executor),
            Arc::clone(&context.namespaces),
            Arc::clone(&context.quotas),
            Arc::clone(&context.chunks),
        ),
    };
    let records = RecordExecutor {
        identity: context.identity,
        executor: Arc::clone(&coordinator.executor),
        sessions: Arc::clone(&coordinator.sessions),
        global_quorum: Arc::clone(&coordinator.global_quorum),
        peers: Arc::clone(&context.peers),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        replicas: Arc::clone(&replicas),
    };
    Objects {
        identity: context.identity,
        clock: Arc::clone(&context.clock),
        namespaces: Arc::clone(&context.namespaces),
        quotas: Arc::clone(&context.quotas),
        chunks: Arc::clone(&context.chunks),
        local_chunks: Arc::clone(&coordinator.local_chunks),
        replicas,
        uploader,
        records,
    }
}

/// Starts the background jobs under `supervisor`.
pub(crate) fn start(
    context: &NodeContext,
    coordinator: &Coordinator,
    cluster: &ClusterConfig,
    supervisor: &Supervisor,
) {
    let puller = ChunkPuller {
        identity: context.identity,
        clock: Arc::clone(&context.clock),
        store: Arc::clone(&context.database.store),
        local_chunks: Arc::clone(&coordinator.local_chunks),
        chunks: Arc::clone(&context.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        groups: Arc::clone(&context.groups),
        admissions: Arc::clone(&context.admissions),
    };
    puller.start(supervisor);
    garbage_collector(context, coordinator, cluster.objects.garbage_grace).start(supervisor);
    let sweeper = Sweeper {
        clock: SteadyClock::new(Arc::clone(&context.clock)),
        chunks: Arc::clone(&context.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        quotas: Arc::clone(&context.quotas),
        writer: Arc::clone(&coordinator.writer),
    };
    sweeper.start(supervisor);
    let lifecycle = Arc::new(lifecycle(context, coordinator));
    Arc::clone(&lifecycle).start(supervisor);
    OrphanedUploads::start(lifecycle, Arc::clone(&context.namespaces), supervisor);
    let (chunks, interval) = (Arc::clone(&context.chunks), cluster.storage.scrub_interval);
    ChunkScrubber::start(context.identity.region, chunks, interval, supervisor);
}

pub(crate) fn garbage_collector(
    context: &NodeContext,
    coordinator: &Coordinator,
    grace: Duration,
) -> GarbageCollector {
    GarbageCollector {
        identity: context.identity,
        grace,
        clock: SteadyClock::new(Arc::clone(&context.clock)),
        chunks: Arc::clone(&context.chunks),
        replicator: Arc::clone(&coordinator.chunk_replicator),
        groups: Arc::clone(&context.groups),
    }
}

pub(crate) fn lifecycle(context: &NodeContext, coordinator: &Coordinator) -> Lifecycle {
    let expirer = Expirer {
        identity: context.identity,
        executor: Arc::clone(&coordinator.executor),
        admitter: Arc::clone(&coordinator.admitter),
        regions: Arc::clone(&coordinator.regions),
        namespaces: Arc::clone(&context.namespaces),
        partitions: Arc::clone(&context.partitions),
        peers: Arc::clone(&context.peers),
    };
    Lifecycle {
        identity: context.identity,
        clock: Arc::clone(&context.clock),
        namespaces: Arc::clone(&context.namespaces),
        groups: Arc::clone(&context.groups),
        admissions: Arc::clone(&context.admissions),
        counters: Arc::clone(&context.counters),
        expirer,
        parse_rules: s3::lifecycle::rules,
    }
}
