//! Builds the components of cross-region replication. `handles` is indexed by partition ID.

use std::sync::Arc;

use crate::context::NodeContext;
use crate::node::start_error::{StartError, with_component};
use crate::partition::PartitionHandle;
use crate::peers::fetch_rows::RowFetcher;
use crate::peers::serve_rows::RowServer;
use crate::peers::{PeerSet, Peers};
use crate::replication::shipper::{self, ShipperHandle, ShipperShared};
use crate::replication::{
    CommitReceiver, HeartbeatReceiver, Links, QueryServer, ReplicaIdCheck, Resyncer, RowImporter, Surveyor,
};
use crate::supervision::Supervisor;

/// Starts one shipper for each node of each peer region.
pub(crate) async fn start_shippers(
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    supervisor: &Supervisor,
) -> Result<Arc<[ShipperHandle]>, StartError> {
    let (shared, mut shippers) = (shipper_shared(context, handles), Vec::new());
    for peer in context.peers.iter() {
        for link in peer.links() {
            let started = shipper::start(&shared, peer, link, supervisor).await;
            shippers.push(with_component(
                &format!("the shipper to {}", link.peer()),
                started,
            )?);
        }
    }
    Ok(shippers.into())
}

pub(crate) fn shipper_shared(context: &NodeContext, handles: &Arc<[PartitionHandle]>) -> Arc<ShipperShared> {
    Arc::new(ShipperShared {
        identity: context.identity,
        replication: context.replication.clone(),
        clock: Arc::clone(&context.clock),
        hybrid_clock: Arc::clone(&context.hybrid_clock),
        database: context.database.clone(),
        local_replica: Arc::clone(&context.local_replica),
        peers: Arc::clone(&context.peers),
        groups: Arc::clone(&context.groups),
        partitions: Arc::clone(&context.partitions),
        handles: Arc::clone(handles),
        tracer: Arc::clone(&context.tracer),
    })
}

/// Starts dialing and accepting the nodes of other regions.
pub(crate) fn connect_regions(
    peers: &Peers,
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    shippers: Arc<[ShipperHandle]>,
) {
    peers.connect_regions(PeerSet {
        targets: context.peers.links().map(|link| link.target().clone()).collect(),
        service: Arc::new(links(context, handles, shippers)),
    });
}

pub(crate) fn links(
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    shippers: Arc<[ShipperHandle]>,
) -> Links {
    Links {
        region: context.identity.region,
        peers: Arc::clone(&context.peers),
        shippers: Arc::clone(&shippers),
        auth_key: context.access.rules.auth_key_fingerprint(),
        lanes: context.replication.lanes,
        heartbeats: HeartbeatReceiver {
            identity: context.identity,
            clock: Arc::clone(&context.clock),
            local_replica: Arc::clone(&context.local_replica),
            peers: Arc::clone(&context.peers),
            groups: Arc::clone(&context.groups),
            partitions: Arc::clone(&context.partitions),
            handles: Arc::clone(handles),
            shippers,
        },
        commits: CommitReceiver {
            region: context.identity.region,
            clock: Arc::clone(&context.clock),
            groups: Arc::clone(&context.groups),
            partitions: Arc::clone(&context.partitions),
            handles: Arc::clone(handles),
            tracer: Arc::clone(&context.tracer),
            violations: Arc::clone(&context.violations),
        },
        queries: QueryServer {
            identity: context.identity,
            database: context.database.clone(),
            groups: Arc::clone(&context.groups),
            partitions: Arc::clone(&context.partitions),
            peer_handler: Arc::clone(&context.peer_handler),
            rows: row_server(context),
            compression_level: context.replication.compression_level,
        },
    }
}

pub(crate) fn resyncer(
    context: &NodeContext,
    handles: &Arc<[PartitionHandle]>,
    start_empty: bool,
) -> Resyncer {
    Resyncer {
        identity: context.identity,
        clock: Arc::clone(&context.clock),
        groups: Arc::clone(&context.groups),
        partitions: Arc::clone(&context.partitions),
        salvage: Arc::clone(&context.salvage),
        resync_progress: Arc::clone(&context.resync_progress),
        surveyor: Surveyor {
            clock: Arc::clone(&context.clock),
            peers: Arc::clone(&context.peers),
            violations: Arc::clone(&context.violations),
        },
        replica_id: ReplicaIdCheck {
            identity: context.identity,
            clock: Arc::clone(&context.clock),
            database: context.database.clone(),
            local_replica: Arc::clone(&context.local_replica),
            partitions: Arc::clone(&context.partitions),
            handles: Arc::clone(handles),
        },
        importer: RowImporter {
            identity: context.identity,
            clock: Arc::clone(&context.clock),
            database: context.database.clone(),
            local_replica: Arc::clone(&context.local_replica),
            groups: Arc::clone(&context.groups),
            handles: Arc::clone(handles),
            resync_progress: Arc::clone(&context.resync_progress),
            violations: Arc::clone(&context.violations),
            fetcher: row_fetcher(context),
        },
        start_empty,
    }
}

pub(crate) fn row_server(context: &NodeContext) -> RowServer {
    RowServer {
        identity: context.identity,
        database: context.database.clone(),
        groups: Arc::clone(&context.groups),
        scrub: Arc::clone(&context.scrub),
        admissions: Arc::clone(&context.admissions),
    }
}

pub(super) fn row_fetcher(context: &NodeContext) -> RowFetcher {
    RowFetcher {
        clock: Arc::clone(&context.clock),
        entropy: Arc::clone(&context.entropy),
        blocking: context.database.blocking,
        partition_count: context.identity.partitions,
    }
}
