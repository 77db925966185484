//! Fetches the chunks of another region's `global_quorum` write ahead of the backlog (decision 0109).
//!
//! The transfer overlaps the replication of the row. A chunk stays in memory until a row references
//! it, so another region still cannot store arbitrary data here (decision 0034).

use std::time::Duration;

use atoll_core::model::cluster::PeerNode;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admission, Permit, Queue};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use crate::chunks::reads::ChunkReads;
use crate::chunks::replicator::{ChunkReplicator, ChunkSource};

/// Maximum number of chunks in flight per write. Covers four round trips of 100 ms at 300 Mbit/s.
const CHUNKS_IN_FLIGHT: usize = 16;
/// Maximum wait for the row that references a chunk.
const ROW_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
/// Ratio of the time spent waiting for a row to the minimum interval between checks for that row.
const CHECK_SPACING_DIVISOR: u32 = 4;

/// Serves one [`PeerRequest::Replicate`](atoll_core::format::PeerRequest::Replicate).
pub struct QuorumChunks<'a> {
    pub replicator: &'a ChunkReplicator,
    pub writer: &'a PeerNode,
}

impl QuorumChunks<'_> {
    /// Waits until all chunks are referenced and stored on this node. A manifest must precede the
    /// chunks that it lists.
    pub async fn replicate(&self, ids: &[ChunkId]) -> Result<(), RequestError> {
        let local = &self.replicator.local_chunks;
        let admission: Admission = local.admissions.admit(0, None)?;
        let _claim = local.claim(ids);
        let mut transfers = FuturesUnordered::new();
        let mut remaining = ids;
        while !remaining.is_empty() || !transfers.is_empty() {
            let has_room = !remaining.is_empty() && transfers.len() < CHUNKS_IN_FLIGHT;
            // Further chunks leave half of the pool to this region's clients.
            let permit = if transfers.is_empty() {
                admission.try_acquire(Queue::FetchedChunks)
            } else {
                admission.try_acquire_spare(Queue::FetchedChunks)
            };
            if let Some(permit) = permit.filter(|_| has_room) {
                transfers.push(self.transfer(remaining[0], permit));
                remaining = &remaining[1..];
            } else {
                transfers
                    .next()
                    .await
                    .ok_or_else(|| Queue::FetchedChunks.exhausted())??;
            }
        }
        Ok(())
    }

    async fn transfer(&self, id: ChunkId, _permit: Permit) -> Result<(), RequestError> {
        let local = &self.replicator.local_chunks;
        let mut fetched = None;
        if local.has_chunks(&[id]).await? != [true] {
            fetched = self.fetch(id).await;
        }
        let started_at = Instant::now();
        let deadline = started_at + ROW_TIMEOUT;
        let mut references = local.subscribe_to_references().or_at(deadline);
        while local.referenced(vec![id]).await?.is_empty() {
            if Instant::now() >= deadline {
                return Err(RequestError::unavailable("the object's row has not arrived"));
            }
            // Every object write notifies this task, and each check reads the store.
            let next_check_at = Instant::now() + started_at.elapsed() / CHECK_SPACING_DIVISOR;
            sleep_until(next_check_at.min(deadline)).await;
            references.changed().await;
        }
        // Garbage collection may have removed an existing copy before the row arrived.
        let is_stored = match fetched {
            Some(chunk) => local.store_fetched_chunk(chunk).await.is_ok(),
            None => local.has_chunks(&[id]).await? == [true],
        };
        if !is_stored {
            return Err(RequestError::unavailable("the object's data could not be stored"));
        }
        Ok(())
    }

    /// Downloads a chunk from the writer, or from another node of its region.
    async fn fetch(&self, id: ChunkId) -> Option<Chunk> {
        let peers = &self.replicator.peers;
        let mut links = peers.region(&self.writer.region)?.links().to_vec();
        links.retain(|link| peers.is_responsive(link));
        links.sort_by_key(|link| link.peer().node != self.writer.node);
        for link in links {
            let Some(source) = link.outbound().map(ChunkSource::Link) else {
                continue;
            };
            let downloaded = ChunkReads::new(self.replicator).download(&source, id).await;
            if let Some(chunk) = downloaded {
                return Some(chunk);
            }
        }
        None
    }
}
