//! Builds link components from the state of the engine. `handles` is indexed by partition ID.

use std::sync::Arc;

use atoll_cluster::EngineState;
use atoll_cluster::rpc::RowServer;

use crate::geo::shipper::{ShipperShared, Shippers};
use crate::geo::{CommitReceiver, HeartbeatReceiver, LinkService, QueryServer};
use crate::partition::PartitionHandle;

impl ShipperShared {
    pub fn new(node: &EngineState, handles: &Arc<[PartitionHandle]>) -> Arc<Self> {
        Arc::new(Self {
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
}

impl LinkService {
    pub fn new(node: &EngineState, handles: &Arc<[PartitionHandle]>, shippers: Arc<Shippers>) -> Self {
        Self {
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
                rows: RowServer::from(node),
                compression_level: node.replication.compression_level,
            },
        }
    }
}
