//! Checks that the chunks of a read are obtainable before the response starts. Once the status line
//! is sent, a missing chunk can only be reported by closing the connection.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _};
use tokio::time::timeout;

use crate::admission::Admission;
use crate::admission::pools::Queue;
use crate::coordinator::ChunkSource;
use crate::model::errors::RegionError;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::objects::Objects;

/// Time to wait for this region's nodes to report whether they have an object's chunks, before
/// other regions are queried as well.
const REGION_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for querying all regions for an object's chunks. A node that has not responded by then
/// is assumed not to have the chunks.
const CLUSTER_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

pub(super) fn chunks_unavailable() -> RegionError {
    RegionError::unavailable(
        "the object data has not arrived in this region yet, and no reachable node has it: try \
         again later, or read from the region where the object was written",
    )
}

impl Objects {
    /// Fails unless each of `chunks` is on this node or on a reachable node.
    pub(super) async fn check_available(
        &self,
        partition: PartitionId,
        chunks: impl Stream<Item = Result<ChunkId, RegionError>> + Unpin,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        let mut pages = chunks.chunks(limits::CHUNK_PAGE_MAX);
        while let Some(page) = pages.next().await {
            let mut missing = page.into_iter().collect::<Result<BTreeSet<_>, _>>()?;
            let local = vec![ChunkSource::Node(self.context().identity.node)];
            self.remove_available(local, &mut missing).await;
            for (includes_other_regions, limit) in [(false, REGION_TIMEOUT), (true, CLUSTER_TIMEOUT)] {
                if !missing.is_empty() {
                    let _permit = admission.acquire(Queue::ForwardedRequests).await;
                    let sources = self.region.chunk_sources(partition, includes_other_regions);
                    let _ = timeout(limit, self.remove_available(sources, &mut missing)).await;
                }
            }
            if !missing.is_empty() {
                return Err(chunks_unavailable());
            }
        }
        Ok(())
    }

    /// Queries `sources` concurrently and removes the chunks that they have from `missing`.
    async fn remove_available(&self, sources: Vec<ChunkSource>, missing: &mut BTreeSet<ChunkId>) {
        let ids: Vec<ChunkId> = missing.iter().copied().collect();
        let queries = sources
            .iter()
            .map(|source| self.region.probe_chunks(source, &ids));
        let mut responses: FuturesUnordered<_> = queries.collect();
        while !missing.is_empty()
            && let Some(response) = responses.next().await
        {
            for (id, is_stored) in ids.iter().zip(response.unwrap_or_default()) {
                if is_stored {
                    missing.remove(id);
                }
            }
        }
    }
}
