//! Distinguishes lost chunks from chunks that have yet to arrive, and announces losses to the other
//! regions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast, calls};
use atoll_core::model::cluster::{FeatureLevel, Witnesses};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::ChunkError;
use tokio::time::timeout;

use crate::chunks::{ChunkReplicator, ChunkSource};

/// Maximum time for which an announcement delays a pass. The next pass repeats it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the partitions that have lost any of the `missing` chunks. Ignores the chunks in the
/// backlog, which have been checked before.
pub(crate) async fn find_losses(
    replicator: &ChunkReplicator,
    missing: &[ChunkId],
) -> Result<BTreeSet<PartitionId>, ChunkError> {
    let chunks = &replicator.local_chunks.chunks;
    let mut ids = missing.to_vec();
    ids.retain(|id| !chunks.backlog().contains(id));
    if ids.is_empty() || replicator.peers.is_empty() || replicator.peers.levels.active() < FeatureLevel::V3 {
        return Ok(BTreeSet::new());
    }
    Box::pin(chunks.partitions_that_lost(ids)).await
}

/// Sends the pending announcements to the reachable nodes. Returns whether there were any.
pub(super) async fn announce(
    replicator: &ChunkReplicator,
    witnesses: &mut BTreeMap<PartitionId, Witnesses>,
) -> bool {
    let announcements = plan_announcements(replicator, witnesses);
    let calls = broadcast(announcements, |(node, source, partitions)| async move {
        let request = calls::AnnounceLostChunks(partitions).encode();
        let call = replicator.call(&source, request);
        let response = timeout(ANNOUNCE_TIMEOUT, call).await;
        matches!(response, Ok(Ok(()))).then_some(node)
    });
    let informed = calls.responses().await;
    for partition in witnesses.values_mut() {
        partition
            .uninformed
            .retain(|node| !informed.contains(&Some(*node)));
    }
    !informed.is_empty()
}

fn plan_announcements(
    replicator: &ChunkReplicator,
    witnesses: &BTreeMap<PartitionId, Witnesses>,
) -> Vec<(NodeId, ChunkSource, Vec<PartitionId>)> {
    let mut announcements = Vec::new();
    for link in replicator.peers.links() {
        let node = link.peer().node;
        let partitions: Vec<PartitionId> = witnesses
            .iter()
            .filter_map(|(id, partition)| partition.uninformed.contains(&node).then_some(*id))
            .collect();
        if !partitions.is_empty()
            && replicator.peers.is_responsive(link)
            && let Some(connection) = link.outbound()
        {
            announcements.push((node, ChunkSource::Link(connection), partitions));
        }
    }
    announcements
}
