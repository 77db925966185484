//! The identity of the local node.

use atoll_core::model::ids::{ClusterName, Incarnation, NodeId, PartitionCount, RegionId};

/// Identifies a node within its cluster.
#[derive(Debug, Clone, Copy)]
pub struct NodeIdentity {
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    /// Number of partitions in the cluster.
    pub partitions: PartitionCount,
    /// The region's incarnation as stored in the data directory at startup, sent in handshakes.
    /// Writes use [`LocalReplica`](super::local_replica::LocalReplica) instead.
    pub incarnation: Incarnation,
    /// Random ID chosen at startup. When a peer echoes a value back, this ID lets the node ignore
    /// values that it sent before a restart.
    pub boot_id: u64,
}
