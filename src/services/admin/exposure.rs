//! Combines the exposure reports of a region's nodes, and determines the replication status of an
//! object version (decision 0111).

use std::time::Duration;

use atoll_cluster::rpc::{Rpc, RpcResult, broadcast, calls};
use atoll_core::format::keys::{Unconfirmed, witnesses_key};
use atoll_core::model::RequestError;
use atoll_core::model::cluster::{ExposureReport, FeatureLevel};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::partition_of;
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::{RowId, RowSource as _, Version};
use atoll_objects::chunks::{ChunkReplicator, ChunkSource};
use atoll_runtime::env::store::{Durability, Family, WriteSet, commit};
use atoll_storage::partition::StoredRows;
use tokio::time::timeout;

/// Maximum wait for another node of the region, which responds from memory.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Adds the reports of the region's other reachable nodes to `report`.
pub(crate) async fn survey(replicator: &ChunkReplicator, mut report: ExposureReport) -> ExposureReport {
    let is_supported = replicator.peers.levels.active() >= FeatureLevel::V3;
    let Some(raft) = replicator.raft.as_ref().filter(|_| is_supported) else {
        return report;
    };
    let queries = broadcast(raft.router.reachable_peers(), |node| async move {
        let source = ChunkSource::Node(node);
        timeout(TIMEOUT, replicator.call(&source, calls::GetExposure.encode())).await
    });
    let responses = queries.responses().await;
    for other in responses.into_iter().flatten().flatten() {
        report.merge(&other);
    }
    report
}

/// Handles [`calls::AnnounceLostChunks`]. Returns once a restart cannot restore the old evidence.
pub async fn on_chunks_lost(replicator: &ChunkReplicator, lost: &[PartitionId]) -> RpcResult<()> {
    let mut set = WriteSet::new();
    for partition in replicator.identity.partitions.ids() {
        if lost.contains(&partition) {
            replicator.exposure().invalidate(partition);
            set.delete(Family::Chunks, &witnesses_key(partition));
        }
    }
    let written = commit(replicator.database.committer.as_ref(), set, Durability::Synced).await;
    written.map_err(|error| RequestError::unavailable(error.to_string()))
}

/// Returns whether an object version and its data are known to exist in two regions. Sends no
/// request to another region. Requires feature level 3.
pub async fn is_replicated(replicator: &ChunkReplicator, row: RowId, written: Version) -> bool {
    let partition = partition_of_row(replicator, &row);
    let groups = &replicator.local_chunks.groups;
    if groups.holds(partition) && check_replica(replicator, &row, written).unwrap_or_default() {
        return true;
    }
    if groups.leads_group(partition) {
        return false;
    }
    // A follower may have missed the confirmation. The leader is the first source.
    let sources = replicator.sources_in_region(partition);
    let Some(source) = sources.first() else {
        return false;
    };
    let request = calls::IsReplicated(row, written).encode();
    let query = Box::pin(replicator.call(source, request));
    let response = timeout(TIMEOUT, query).await;
    matches!(response, Ok(Ok(true)))
}

/// Like [`is_replicated`], but uses only this node's replica.
pub fn check_replica(
    replicator: &ChunkReplicator,
    id: &RowId,
    written: Version,
) -> Result<bool, RequestError> {
    let partition = partition_of_row(replicator, id);
    let store = replicator.database.store.as_ref();
    let rows = StoredRows { store, partition };
    let Some(Row::Object(row)) = rows.row(id)? else {
        return Ok(false);
    };
    let Some(field) = row.versions().iter().find(|field| field.version() == written) else {
        return Ok(false);
    };
    if !replicator.exposure().is_replicated(partition, field.dot) {
        return Ok(false);
    }
    let chunks = field
        .value
        .version()
        .map(|version| version.bytes.chunks())
        .unwrap_or_default();
    if chunks.is_empty() {
        return Ok(true);
    }
    let marker = store.get(
        Family::Chunks,
        &Unconfirmed::key_of(partition, field.hlc, field.dot),
    );
    // An overwrite also deletes the marker, so the row must still be unchanged.
    Ok(matches!(marker, Ok(None)) && rows.row(id)? == Some(Row::Object(row)))
}

fn partition_of_row(replicator: &ChunkReplicator, row: &RowId) -> PartitionId {
    partition_of(
        &row.record.namespace,
        &row.record.key,
        replicator.identity.partitions,
    )
}
