//! Builds the components of cross-region replication. `handles` is indexed by partition ID.

use std::sync::Arc;

use atoll_cluster::EngineState;
use atoll_cluster::rpc::{Fencing, Peers, RowFetcher};
use atoll_cluster::state::FencedNodes;
use atoll_replication::geo::{
    LinkManager, LinkService, PeerSurveyor, ReplicaIdCheck, Resyncer, RowImporter, ShipperShared, Shippers,
};
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::supervision::Supervisor;

use crate::start_error::{StartError, with_component};

/// Starts dialing, accepting and shipping to the nodes of other regions.
pub(crate) async fn connect_regions(
    peers: &Peers,
    fenced: &Arc<FencedNodes>,
    node: &EngineState,
    handles: &Arc<[PartitionHandle]>,
    shippers: Arc<Shippers>,
    supervisor: &Supervisor,
) -> Result<(), StartError> {
    let service = Fencing::wrap(
        Arc::new(LinkService::new(node, handles, Arc::clone(&shippers))),
        fenced,
    );
    let (dialers, dialer_tree) = peers.remote_dialers();
    let manager = LinkManager {
        shared: ShipperShared::new(node, handles),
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

pub(crate) fn resyncer(node: &EngineState, handles: &Arc<[PartitionHandle]>, start_empty: bool) -> Resyncer {
    Resyncer {
        identity: node.identity,
        clock: Arc::clone(&node.clock),
        groups: Arc::clone(&node.groups),
        partitions: Arc::clone(&node.partitions),
        salvage: Arc::clone(&node.salvage),
        resync_progress: Arc::clone(&node.resync_progress),
        peers: Arc::clone(&node.peers),
        surveyor: PeerSurveyor {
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
            database: node.database.clone(),
            local_replica: Arc::clone(&node.local_replica),
            groups: Arc::clone(&node.groups),
            handles: Arc::clone(handles),
            resync_progress: Arc::clone(&node.resync_progress),
            violations: Arc::clone(&node.violations),
            fetcher: RowFetcher::from(node),
        },
        start_empty,
    }
}
