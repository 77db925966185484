//! Constructs the reader of packs, and starts the workers that maintain packs.

use std::sync::Arc;

use atoll_core::config::ClusterConfig;
use atoll_core::model::partitions::partitioning::SYSTEM_PARTITION;
use atoll_objects::erasure_coding::{self, Compactor, PackReader, PackRegion};
use atoll_replication::multiraft::RaftHandles;
use atoll_replication::partition::PartitionHandle;
use atoll_runtime::env::cold::ColdTier;
use atoll_runtime::supervision::Supervisor;

use crate::start_error::StartError;
use crate::wiring::handles::Handles;

pub fn build(
    cluster: &ClusterConfig,
    node: &Handles,
    partitions: &[PartitionHandle],
    raft: Option<RaftHandles>,
    cold: Option<ColdTier>,
) -> Result<Arc<PackReader>, StartError> {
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
        stats: Arc::clone(&node.storage_stats),
        conditions: Arc::clone(&node.conditions),
        raft,
        consumers: Arc::clone(&node.consumers),
        system: partitions[usize::from(SYSTEM_PARTITION.0)].clone().into(),
        outages: parking_lot::Mutex::default(),
        levels: Arc::clone(&node.peers.levels),
        unlisted_shards: tokio::sync::Mutex::default(),
    };
    Ok(Arc::new(PackReader::new(Arc::new(region), cold)))
}

/// Starts the workers under `supervisor`. Returns the compactor, which erasures also use.
pub fn start(node: &Handles, reader: &Arc<PackReader>, supervisor: &Supervisor) -> Compactor {
    if let Some(parent) = &node.parent {
        parent
            .handles
            .storage_stats
            .placements
            .register(parent.id.name, &node.storage_stats);
    }
    erasure_coding::start(
        reader,
        Arc::clone(&node.quotas),
        Arc::clone(&node.entropy),
        supervisor,
    )
}
