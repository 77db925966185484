//! Combines the exposure reports of a region's nodes (decision 0111).

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::coordinator::chunk_replicator::{ChunkReplicator, ChunkSource};
use crate::model::exposure::ExposureReport;
use crate::model::feature_level::FeatureLevel;
use crate::model::ids::PartitionId;
use crate::model::record::Version;
use crate::ports::clock::Clock as _;
use crate::wire::requests::PeerRequest;

/// Maximum wait for another node of the region, which responds from memory.
const TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum interval between the surveys that reads cause. Reports do not change more often.
const SURVEY_INTERVAL_MS: u64 = 1000;

/// Adds the reports of the region's other reachable nodes to `report`.
pub(super) async fn survey(replicator: &ChunkReplicator, mut report: ExposureReport) -> ExposureReport {
    let is_supported = replicator.peers.levels.active() >= FeatureLevel::V3;
    let Some(raft) = replicator.raft.as_ref().filter(|_| is_supported) else {
        return report;
    };
    let sources: Vec<ChunkSource> = raft
        .router
        .reachable_peers()
        .into_iter()
        .map(ChunkSource::Node)
        .collect();
    let mut queries = Vec::new();
    for source in &sources {
        let query = replicator.send_chunk_request::<ExposureReport>(source, PeerRequest::Exposure.encode());
        queries.push(timeout(TIMEOUT, query));
    }
    let responses = join_all(queries).await;
    for other in responses.into_iter().flatten().flatten() {
        report.merge_backlogs(&other);
        report.replicated.extend(other.replicated);
    }
    replicator
        .local_chunks
        .chunks
        .exposure()
        .advance(&report.replicated);
    report
}

/// Returns whether a write and its object data are known to exist in two regions. Sends no request
/// to another region.
pub(crate) async fn is_replicated(
    replicator: &ChunkReplicator,
    partition: PartitionId,
    written: Version,
) -> bool {
    let local = &replicator.local_chunks;
    let is_known = || local.chunks.exposure().is_replicated(partition, written);
    if is_known() {
        return true;
    }
    let now = local.clock.tick();
    let surveyed_at = local.chunks.exposure().surveyed_at;
    let is_due = surveyed_at.is_none_or(|at| now.millis_since(at) >= SURVEY_INTERVAL_MS);
    if is_due && !local.groups.holds(partition) {
        local.chunks.exposure().surveyed_at = Some(now);
        Box::pin(survey(replicator, ExposureReport::default())).await;
    }
    is_known()
}
