//! Downloads of chunks that a client is waiting for (decision 0109).
//!
//! A follower reads through its leader, and a spoke reads through its hub. The leader or hub needs the
//! chunk anyway, and stream priorities apply only within one connection. A direct download would
//! therefore compete with a second transfer of the same data.

use std::sync::Arc;

use atoll_cluster::state::PeerRegions;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::admission::Queue;
use atoll_runtime::env::Priority;
use atoll_runtime::wait::wait_until;

use crate::chunks::local::LocalChunks;
use crate::chunks::replicator::{ChunkReplicator, ChunkSource, DownloadKind};

/// Downloads single chunks ahead of the backlog.
pub struct ChunkReads<'a> {
    replicator: &'a ChunkReplicator,
    local_chunks: &'a Arc<LocalChunks>,
    peers: &'a PeerRegions,
}

impl<'a> ChunkReads<'a> {
    pub fn new(replicator: &'a ChunkReplicator) -> Self {
        Self {
            replicator,
            local_chunks: &replicator.local_chunks,
            peers: &replicator.peers,
        }
    }

    /// Returns the chunk if `source` supplies it.
    pub(crate) async fn download(&self, source: &ChunkSource, id: ChunkId) -> Option<Chunk> {
        let received = self
            .replicator
            .get_chunks(source, &[id], Priority::Foreground)
            .await
            .inspect_err(|error| tracing::debug!(%id, %error, "failed to fetch a chunk from a node"));
        received.ok()?.pop()?
    }

    /// Completes when the heartbeats of a source in another region have stopped.
    pub(crate) async fn wait_for_link_failure(&self, source: &ChunkSource) {
        let ChunkSource::Link(connection) = source else {
            return std::future::pending().await;
        };
        let peers = self.peers;
        let changes = || peers.subscribe_to_liveness_of(connection.peer().region);
        wait_until(changes, || !peers.is_alive(connection.as_ref())).await;
    }

    /// Makes the partition's leader fetch a chunk from other regions, unless this node is the leader.
    pub(crate) async fn through_leader(
        &self,
        partition: PartitionId,
        id: ChunkId,
    ) -> Option<(ChunkSource, Chunk)> {
        let raft = self.replicator.raft.as_ref()?;
        let leader = self.local_chunks.groups.leader(partition)?;
        if !raft.router.reachable_peers().contains(&leader) || self.peers.levels.active() < FeatureLevel::V3 {
            return None;
        }
        let source = ChunkSource::Node(leader);
        let received = self
            .replicator
            .request_chunks(&source, &[id], DownloadKind::Read)
            .await;
        Some((source, received.ok()?.pop()??))
    }

    /// Fetches and stores a missing chunk before it is served to a follower or spoke in the region
    /// `reader`. If this returns `None` and the chunk is still missing, the reader uses other sources.
    pub async fn fetch_for(&self, reader: RegionId, id: ChunkId) -> Option<()> {
        let local = self.local_chunks;
        let missing = local.chunks.missing(vec![id]).await.ok()?;
        let partition = missing.into_keys().next()?;
        let mut sources = self.replicator.chunk_sources(partition);
        sources.retain(|source| self.is_between(reader, source));
        if sources.is_empty() || !local.groups.leads_group(partition) {
            return None;
        }
        let store = &local.database.store;
        store.check_writable(limits::CHUNK_BYTES_MAX as u64).ok()?;
        let admission = local.admissions.admit(0, None).ok()?;
        let _permit = admission.try_acquire_spare(Queue::FetchedChunks)?;
        if local.wait_for_pull(id).await.is_some() {
            return Some(());
        }
        // Also ends a cycle of requests among hubs.
        if local.chunks.backlog().claimed.contains(&id) {
            return None;
        }
        let _claim = local.claim(&[id]);
        for source in &sources {
            let downloaded = tokio::select! {
                biased;
                () = self.wait_for_link_failure(source) => None,
                chunk = self.download(source, id) => chunk,
            };
            if let Some(chunk) = downloaded {
                return local.store_fetched_chunk(chunk).await.ok();
            }
        }
        None
    }

    /// Returns whether background replication from `source` to `reader` passes through this node.
    fn is_between(&self, reader: RegionId, source: &ChunkSource) -> bool {
        let ChunkSource::Link(connection) = source else {
            return false;
        };
        let layout = self.peers.hub_layout();
        let local = self.replicator.identity.region;
        let origin = connection.peer().region;
        reader == local || (layout.connects(local, reader, origin) && !layout.are_neighbors(reader, origin))
    }
}
