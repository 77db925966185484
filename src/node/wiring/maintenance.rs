//! Builds the maintenance workers. `handles` is indexed by partition ID.

use std::sync::Arc;
use std::time::Duration;

use crate::context::NodeContext;
use crate::maintenance::watch::{self, LagObserver};
use crate::maintenance::{Comparer, ConflictLogTrimmer, ReplicaFinder, Retention, Scrubber, Verifier};
use crate::node::wiring::replication::row_fetcher;
use crate::partition::PartitionHandle;
use crate::region::RaftHandles;
use crate::supervision::Supervisor;

pub(crate) fn start_retention(
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    supervisor: &Supervisor,
) {
    let conflict_log = ConflictLogTrimmer::new(
        context.identity.region,
        context.database.clone(),
        Arc::clone(&context.partitions),
        Arc::clone(&context.namespaces),
    );
    let retention = Retention {
        identity: context.identity,
        clock: Arc::clone(&context.clock),
        database: context.database.clone(),
        peers: Arc::clone(&context.peers),
        partitions: Arc::clone(&context.partitions),
        handles: Arc::clone(handles),
        log_retention_bytes: context.replication.log_retention_bytes,
    };
    retention.start(conflict_log, supervisor);
}

pub(crate) fn start_health_watch(context: &NodeContext, lag: Arc<dyn LagObserver>, supervisor: &Supervisor) {
    let heartbeat = context.replication.heartbeat_interval;
    watch::start(Arc::clone(&context.health_checker), lag, heartbeat, supervisor);
}

pub(crate) fn scrubber(
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    raft: Option<RaftHandles>,
    interval: Duration,
) -> Scrubber {
    let replicas = Arc::new(ReplicaFinder {
        identity: context.identity,
        peers: Arc::clone(&context.peers),
        groups: Arc::clone(&context.groups),
        partitions: Arc::clone(&context.partitions),
        scrub: Arc::clone(&context.scrub),
        raft: raft.map(|raft| (raft.router, raft.client)),
    });
    Scrubber {
        clock: Arc::clone(&context.clock),
        peers: Arc::clone(&context.peers),
        partitions: Arc::clone(&context.partitions),
        scrub: Arc::clone(&context.scrub),
        verifier: Verifier {
            region: context.identity.region,
            database: context.database.clone(),
            groups: Arc::clone(&context.groups),
            handles: Arc::clone(handles),
            scrub: Arc::clone(&context.scrub),
            replicas: Arc::clone(&replicas),
            fetcher: row_fetcher(context),
        },
        comparer: Comparer {
            region: context.identity.region,
            database: context.database.clone(),
            peers: Arc::clone(&context.peers),
            groups: Arc::clone(&context.groups),
            partitions: Arc::clone(&context.partitions),
            handles: Arc::clone(handles),
            scrub: Arc::clone(&context.scrub),
            replicas,
            fetcher: row_fetcher(context),
        },
        partition_count: context.identity.partitions,
        interval,
    }
}
