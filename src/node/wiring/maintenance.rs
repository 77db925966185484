//! Builds the maintenance workers. `handles` is indexed by partition ID.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_cluster::rpc::RowFetcher;
use atoll_core::config::ClusterConfig;
use atoll_replication::maintenance::watch::{self, LagObserver};
use atoll_replication::maintenance::{
    Comparer, ConflictLogTrimmer, Holds, LogAllowances, Purger, Redactor, ReplicaFinder, RetentionPlanner,
    Scrubber, SearchIndexer, SearchMeter, Verifier,
};
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::Supervisor;
use parking_lot::Mutex;

pub(crate) fn start_retention(
    node: &EngineState,
    cluster: &ClusterConfig,
    handles: &Arc<[PartitionHandle]>,
    raft: Option<&RaftHandles>,
    supervisor: &Supervisor,
) {
    let storage = &cluster.storage;
    let conflict_log = ConflictLogTrimmer::new(
        node.identity.region,
        node.database.clone(),
        Arc::clone(&node.partitions),
        Arc::clone(&node.namespaces),
        storage.conflict_log_retention,
    );
    let retention = RetentionPlanner {
        identity: node.identity,
        clock: Arc::clone(&node.clock),
        database: node.database.clone(),
        peers: Arc::clone(&node.peers),
        partitions: Arc::clone(&node.partitions),
        handles: Arc::clone(handles),
        log_retention_bytes: node.replication.log_retention_bytes,
        idempotency_retention: storage.idempotency_retention,
        holds: Holds {
            clock: Arc::clone(&node.clock),
            partitions: Arc::clone(&node.partitions),
            consumers: Arc::clone(&node.consumers),
            counters: Arc::clone(&node.counters),
            count: node.identity.partitions,
            options: node.replication.clone(),
            reads: raft.map(|raft| Arc::clone(&raft.reads)),
            peers: Arc::clone(&node.peers),
            region: node.identity.region,
            sinks: cluster.sinks.iter().map(|sink| sink.name).collect(),
            ages: Mutex::default(),
        },
    };
    let allowances = LogAllowances::new(redactor(node, cluster, handles), Arc::clone(&node.namespaces));
    retention.start(conflict_log, allowances, supervisor);
}

pub(crate) fn redactor(
    node: &EngineState,
    cluster: &ClusterConfig,
    handles: &Arc<[PartitionHandle]>,
) -> Arc<Redactor> {
    Arc::new(Redactor {
        database: node.database.clone(),
        peers: Arc::clone(&node.peers),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        consumers: Arc::clone(&node.consumers),
        handles: Arc::clone(handles),
        sinks: cluster.sinks.clone(),
    })
}

pub(crate) fn start_purge(
    node: &EngineState,
    cluster: &ClusterConfig,
    handles: &Arc<[PartitionHandle]>,
    supervisor: &Supervisor,
) {
    let purger = Purger {
        region: node.identity.region,
        clock: Arc::clone(&node.clock),
        started_at: node.clock.tick(),
        database: node.database.clone(),
        local_replica: Arc::clone(&node.local_replica),
        peers: Arc::clone(&node.peers),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        handles: Arc::clone(handles),
        max_clock_drift: cluster.clock.max_clock_drift,
    };
    purger.start(cluster.storage.purge_interval, supervisor);
}

pub(crate) fn start_search(node: &EngineState, handles: &Arc<[PartitionHandle]>, supervisor: &Supervisor) {
    let meter = SearchMeter {
        database: node.database.clone(),
        namespaces: Arc::clone(&node.namespaces),
        quotas: Arc::clone(&node.quotas),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        measurements: parking_lot::Mutex::default(),
    };
    let indexer = SearchIndexer {
        namespaces: Arc::clone(&node.namespaces),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        handles: Arc::clone(handles),
    };
    indexer.start(supervisor);
    meter.start(supervisor);
}

pub(crate) fn start_health_watch(node: &EngineState, lag: Arc<dyn LagObserver>, supervisor: &Supervisor) {
    let heartbeat = node.replication.heartbeat_interval;
    watch::start(Arc::clone(&node.health_checker), lag, heartbeat, supervisor);
}

pub(crate) fn scrubber(
    node: &EngineState,
    handles: &Arc<[PartitionHandle]>,
    raft: Option<RaftHandles>,
    interval: Duration,
) -> Scrubber {
    let replicas = Arc::new(ReplicaFinder {
        identity: node.identity,
        peers: Arc::clone(&node.peers),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        scrub: Arc::clone(&node.scrub),
        raft: raft.map(|raft| (raft.router, raft.client)),
    });
    Scrubber {
        clock: Arc::clone(&node.clock),
        peers: Arc::clone(&node.peers),
        partitions: Arc::clone(&node.partitions),
        scrub: Arc::clone(&node.scrub),
        verifier: Verifier {
            region: node.identity.region,
            database: node.database.clone(),
            groups: Arc::clone(&node.groups),
            handles: Arc::clone(handles),
            scrub: Arc::clone(&node.scrub),
            replicas: Arc::clone(&replicas),
            fetcher: RowFetcher::from(node),
        },
        comparer: Comparer {
            region: node.identity.region,
            database: node.database.clone(),
            peers: Arc::clone(&node.peers),
            groups: Arc::clone(&node.groups),
            partitions: Arc::clone(&node.partitions),
            handles: Arc::clone(handles),
            scrub: Arc::clone(&node.scrub),
            replicas,
            fetcher: RowFetcher::from(node),
        },
        partition_count: node.identity.partitions,
        interval,
    }
}
