//! Builds the components of cross-region replication. `handles` is indexed by partition ID.

use std::sync::Arc;

use crate::node::start_error::{StartError, with_component};
use crate::node::wiring::handles::Handles;
use crate::partition::PartitionHandle;
use crate::peers::Peers;
use crate::peers::fencing::Fencing;
use crate::peers::fetch_rows::RowFetcher;
use crate::peers::serve_rows::RowServer;
use crate::replication::shipper::{ShipperShared, Shippers};
use crate::replication::{
    CommitReceiver, HeartbeatReceiver, LinkManager, Links, QueryServer, ReplicaIdCheck, Resyncer,
    RowImporter, Surveyor,
};
use crate::supervision::Supervisor;
use crate::topology::fenced_nodes::FencedNodes;

pub(crate) fn shipper_shared(node: &Handles, handles: &Arc<[PartitionHandle]>) -> Arc<ShipperShared> {
    Arc::new(ShipperShared {
        identity: node.identity,
        replication: node.replication.clone(),
        clock: Arc::clone(&node.clock),
        hybrid_clock: Arc::clone(&node.hybrid_clock),
        database: node.database.clone(),
        local_replica: Arc::clone(&node.local_replica),
        peers: Arc::clone(&node.peers),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        handles: Arc::clone(handles),
        tracer: Arc::clone(&node.tracer),
    })
}

/// Starts dialing, accepting and shipping to the nodes of other regions.
pub(crate) async fn connect_regions(
    peers: &Peers,
    fenced: &Arc<FencedNodes>,
    node: &Handles,
    handles: &Arc<[PartitionHandle]>,
    shippers: Arc<Shippers>,
    supervisor: &Supervisor,
) -> Result<(), StartError> {
    let service = Fencing::wrap(Arc::new(links(node, handles, Arc::clone(&shippers))), fenced);
    let (dialers, dialer_tree) = peers.remote_dialers();
    let manager = LinkManager {
        shared: shipper_shared(node, handles),
        shippers,
        service: Arc::clone(&service),
        dialers,
        shipper_tree: supervisor.unnamed_subtree(),
        dialer_tree,
        running: tokio::sync::Mutex::default(),
    };
    with_component("the shippers", manager.start(supervisor).await)?;
    peers.accept_regions(service);
    Ok(())
}

pub(crate) fn links(node: &Handles, handles: &Arc<[PartitionHandle]>, shippers: Arc<Shippers>) -> Links {
    Links {
        region: node.identity.region,
        peers: Arc::clone(&node.peers),
        shippers: Arc::clone(&shippers),
        auth_key: node.access.rules.auth_key_fingerprint(),
        lanes: node.replication.lanes,
        heartbeats: HeartbeatReceiver {
            identity: node.identity,
            clock: Arc::clone(&node.clock),
            local_replica: Arc::clone(&node.local_replica),
            peers: Arc::clone(&node.peers),
            groups: Arc::clone(&node.groups),
            partitions: Arc::clone(&node.partitions),
            handles: Arc::clone(handles),
            shippers: Arc::clone(&shippers),
        },
        commits: CommitReceiver {
            shippers,
            express_offer: parking_lot::Mutex::default(),
            peers: Arc::clone(&node.peers),
            region: node.identity.region,
            clock: Arc::clone(&node.clock),
            groups: Arc::clone(&node.groups),
            partitions: Arc::clone(&node.partitions),
            handles: Arc::clone(handles),
            tracer: Arc::clone(&node.tracer),
            violations: Arc::clone(&node.violations),
        },
        queries: QueryServer {
            identity: node.identity,
            database: node.database.clone(),
            groups: Arc::clone(&node.groups),
            partitions: Arc::clone(&node.partitions),
            peer_handler: Arc::clone(&node.peer_handler),
            rows: row_server(node),
            compression_level: node.replication.compression_level,
        },
    }
}

pub(crate) fn resyncer(node: &Handles, handles: &Arc<[PartitionHandle]>, start_empty: bool) -> Resyncer {
    Resyncer {
        identity: node.identity,
        clock: Arc::clone(&node.clock),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        salvage: Arc::clone(&node.salvage),
        resync_progress: Arc::clone(&node.resync_progress),
        surveyor: Surveyor {
            clock: Arc::clone(&node.clock),
            peers: Arc::clone(&node.peers),
            violations: Arc::clone(&node.violations),
        },
        replica_id: ReplicaIdCheck {
            levels: Arc::clone(&node.peers.levels),
            identity: node.identity,
            clock: Arc::clone(&node.clock),
            database: node.database.clone(),
            local_replica: Arc::clone(&node.local_replica),
            partitions: Arc::clone(&node.partitions),
            handles: Arc::clone(handles),
        },
        importer: RowImporter {
            peers: Arc::clone(&node.peers),
            identity: node.identity,
            clock: Arc::clone(&node.clock),
            database: node.database.clone(),
            local_replica: Arc::clone(&node.local_replica),
            groups: Arc::clone(&node.groups),
            handles: Arc::clone(handles),
            resync_progress: Arc::clone(&node.resync_progress),
            violations: Arc::clone(&node.violations),
            fetcher: row_fetcher(node),
        },
        start_empty,
    }
}

pub(crate) fn row_server(node: &Handles) -> RowServer {
    RowServer {
        windows: Arc::default(),
        peers: Arc::clone(&node.peers),
        identity: node.identity,
        database: node.database.clone(),
        groups: Arc::clone(&node.groups),
        scrub: Arc::clone(&node.scrub),
        admissions: Arc::clone(&node.admissions),
    }
}

pub(super) fn row_fetcher(node: &Handles) -> RowFetcher {
    RowFetcher {
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
        blocking: node.database.blocking,
        partition_count: node.identity.partitions,
    }
}
