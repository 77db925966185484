//! The object chunks on this node, and the handler for chunk requests from peers.
//!
//! Nodes accept chunk writes only from their own region. Other regions fetch chunks by hash
//! (decision 0034).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::rpc::{Rpc, calls};
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::ChunkRequest;
use atoll_core::inject_bug;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::time::Tick;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{ChunkError, Clock as _, ClusterClock};
use atoll_runtime::wait::{Subscription, wait_until};
use atoll_storage::{Database, InDoubt, NodeChunks, compression};
use bytes::Bytes;

use crate::erasure_coding::PackReader;

/// Maximum wait for another region's writes. A healthy link needs a few heartbeats.
const REMOTE_WRITES_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a request must observe a disk stall. One observation is not sufficient, because
/// the whole process may have been paused.
const STALL_CONFIRMATION_TIME: Duration = Duration::from_secs(1);

/// The zstd level for chunks that are sent to other regions. One core compresses several Gbit/s.
const LINK_COMPRESSION_LEVEL: i32 = 1;

/// Prevents background pulls of chunks while they are fetched for a client.
pub struct ChunkClaim<'a> {
    chunks: &'a NodeChunks,
    ids: Vec<ChunkId>,
}

impl Drop for ChunkClaim<'_> {
    fn drop(&mut self) {
        let mut backlog = self.chunks.backlog();
        for id in &self.ids {
            backlog.claimed.remove(id);
        }
    }
}

/// Stores, reads and serves this node's chunks.
pub struct LocalChunks {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub chunks: Arc<NodeChunks>,
    pub packs: Arc<PackReader>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub admissions: Arc<Admissions>,
    pub quotas: Arc<Quotas>,
}

impl LocalChunks {
    /// Awaits a chunk store operation, but fails if the operation is slow while the disk is stalled.
    async fn unless_stalled<T>(
        &self,
        mut operation: impl Future<Output = T> + Unpin,
    ) -> Result<T, RequestError> {
        let stored = self.chunks.stored();
        while let Some(until_stall) = stored.time_until_stall() {
            let was_stalled = until_stall.is_zero();
            let delay = if was_stalled {
                STALL_CONFIRMATION_TIME
            } else {
                until_stall
            };
            if let Ok(output) = tokio::time::timeout(delay, &mut operation).await {
                return Ok(output);
            }
            if was_stalled && stored.is_stalled() {
                let node = self.identity.node;
                return Err(RequestError::unavailable(format!(
                    "an object disk of {node} is not responding: use another node or region"
                )));
            }
        }
        Ok(operation.await)
    }

    /// Returns, for each chunk, whether this node has it. Also protects the chunks from removal by
    /// any garbage collection sweep that is already running.
    pub async fn has_chunks(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RequestError> {
        let stored = self.chunks.stored();
        self.chunks.sweeps.protect(stored, ids);
        self.unless_stalled(stored.has(ids))
            .await?
            .map_err(|error| unavailable(&error))
    }

    /// Returns, for each chunk, whether this node has it or can read it from a pack.
    async fn has_in_region(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RequestError> {
        let mut found = self.has_chunks(ids).await?;
        if found.contains(&false) {
            let absent: Vec<ChunkId> = ids
                .iter()
                .zip(&found)
                .filter(|(_, found)| !**found)
                .map(|(id, _)| *id)
                .collect();
            let packed = self.packs.confirm_available(&absent).await?;
            found
                .iter_mut()
                .filter(|found| !**found)
                .zip(packed)
                .for_each(|(found, is_packed)| *found |= is_packed);
        }
        Ok(found)
    }

    pub(crate) async fn in_use_locally(&self, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, RequestError> {
        let chunks = &self.chunks;
        // A write's chunks are protected first by a pin, and later by the in-doubt list or a row.
        // Check in the same order, so that a chunk is not missed during the transition.
        let (mut in_use, rest): (Vec<_>, Vec<_>) =
            ids.into_iter().partition(|id| chunks.stored().is_pinned(id));
        let in_doubt = self.refresh_unsettled_chunks();
        in_use.extend(rest.iter().filter(|id| in_doubt.contains(id)));
        in_use.extend(
            chunks
                .referenced(rest)
                .await
                .map_err(|error| unavailable(&error))?,
        );
        Ok(in_use)
    }

    /// Returns the chunks among `ids` that rows on this node reference.
    pub(crate) async fn referenced(&self, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, RequestError> {
        self.chunks
            .referenced(ids)
            .await
            .map_err(|error| unavailable(&error))
    }

    /// Waits until this node's partitions have applied every write that another region committed
    /// before the call.
    pub(crate) async fn wait_for_remote_writes(&self) -> Result<(), RequestError> {
        let now = Some(self.clock.tick());
        let regions: Vec<_> = self.peers.iter().map(|peer| peer.region()).collect();
        for region in regions {
            for partition in self.partitions.ids() {
                let applied = self.partitions.wait_until(partition, |view| {
                    view.is_elsewhere || view.coverage.as_of(region) >= now
                });
                tokio::time::timeout(REMOTE_WRITES_TIMEOUT, applied)
                    .await
                    .map_err(|_| {
                        RequestError::unavailable(format!(
                            "the latest writes of region {region} have not arrived"
                        ))
                    })?;
            }
        }
        Ok(())
    }

    /// Returns the chunks of writes whose outcome is unknown and that may still commit. Also stops
    /// tracking writes that can no longer commit.
    pub(crate) fn refresh_unsettled_chunks(&self) -> BTreeSet<ChunkId> {
        self.chunks.sweeps.in_doubt(|write: &InDoubt, deadline: Tick| {
            if self.peers.region(&write.region).is_none() {
                return self.clock.tick() >= deadline;
            }
            // If this node does not hold the write's partition, use the replication progress of the
            // system partition, which every node holds.
            let partition = if self.groups.holds(write.partition) {
                write.partition
            } else {
                SYSTEM_PARTITION
            };
            let received = self
                .partitions
                .read(partition, |view| view.coverage.as_of(write.region));
            received.is_some_and(|received| received >= deadline)
        })
    }

    /// Stores an uploaded chunk on this node. Fails if the chunk's owner is far over its disk space
    /// limit on this node.
    pub(crate) async fn store_uploaded_chunk(
        self: &Arc<Self>,
        chunk: Chunk,
    ) -> Result<ChunkId, RequestError> {
        let owner = chunk.id().owner();
        if let Some(budget) = self.quotas.chunk_budget(owner) {
            let stored = self.chunks.charged_bytes(owner);
            if stored.map_err(|error| unavailable(&error))? > budget.reject_above {
                self.chunks.sweeps.request_check(owner);
                return Err(RequestError::no_room_for_upload());
            }
        }
        self.unless_stalled(Box::pin(self.store_local_chunk(chunk)))
            .await?
            .map_err(|error| unavailable(&error))
    }

    /// Stores a chunk on this node. For a manifest, also schedules a fetch of any missing chunks
    /// that it references.
    pub(crate) async fn store_local_chunk(self: &Arc<Self>, chunk: Chunk) -> Result<ChunkId, ChunkError> {
        let this = Arc::clone(self);
        let id = chunk.id();
        // Spawned to survive cancellation by the sender. Once a manifest is stored, its references
        // must be indexed and the referenced chunks fetched.
        let task = tokio::spawn(async move {
            this.chunks.sweeps.protect(this.chunks.stored(), &[id]);
            let (id, referenced) = this.chunks.put(chunk).await?;
            if this.quotas.chunk_budget(id.owner()).is_some() {
                this.chunks.sweeps.request_check(id.owner());
            }
            this.chunks.new_references.push(referenced);
            Ok::<_, ChunkError>(id)
        });
        inject_bug!(RespondBeforeChunkSync, return Ok(id));
        // The result is missing only after a panic or during runtime shutdown.
        task.await.unwrap_or(Err(ChunkError::Store(StoreError::Closed)))
    }

    /// Stores a chunk from another node, and removes it from the backlog.
    pub(crate) async fn store_fetched_chunk(self: &Arc<Self>, chunk: Chunk) -> Result<(), ChunkError> {
        let len = chunk.bytes().len();
        let id = self.store_local_chunk(chunk).await?;
        self.chunks.backlog().record_pull(&id, len);
        Ok(())
    }

    /// Waits briefly for a background pull that has just started. Returns the chunk if it arrives.
    pub(crate) async fn wait_for_pull(&self, id: ChunkId) -> Option<Bytes> {
        let is_arriving = || self.chunks.backlog().is_arriving(&id, self.clock.tick());
        if !is_arriving() {
            return None;
        }
        let changes = || {
            let pulls = self.chunks.subscribe_to_backlog();
            let remaining = self.chunks.backlog().arriving_for(&id, self.clock.tick());
            pulls.or_after(remaining)
        };
        wait_until(changes, || !is_arriving()).await;
        self.read_local_chunk(id).await
    }

    /// Subscribes to the arrival of rows and manifests that reference chunks.
    pub(crate) fn subscribe_to_references(&self) -> Subscription {
        self.chunks.new_references.subscribe()
    }

    /// Claims chunks that the caller is about to fetch.
    pub fn claim(&self, ids: &[ChunkId]) -> ChunkClaim<'_> {
        self.chunks.backlog().claimed.extend(ids);
        ChunkClaim {
            chunks: &self.chunks,
            ids: ids.to_vec(),
        }
    }

    /// Reads a local chunk. Returns `None` if it is missing or unreadable. A corrupt chunk is
    /// scheduled to be fetched again.
    pub async fn read_local_chunk(&self, id: ChunkId) -> Option<Bytes> {
        match self.unless_stalled(self.chunks.stored().get(id)).await.ok()? {
            Ok(chunk) => chunk,
            Err(error) => {
                tracing::error!(region = %self.identity.region, %error, "failed to read object chunk; falling back to other nodes");
                if matches!(error, ChunkError::Corrupt { .. }) {
                    self.chunks.backlog().corrupt += 1;
                    self.chunks.new_references.push(vec![id]);
                }
                None
            }
        }
    }

    async fn expects_chunks(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RequestError> {
        // In this order, a download that completes between the two checks is not missed.
        let mut expected: Vec<bool> = ids
            .iter()
            .map(|id| self.chunks.backlog().is_expected(id))
            .collect();
        let stored = self.has_chunks(ids).await?;
        for (is_expected, is_stored) in expected.iter_mut().zip(stored) {
            *is_expected |= is_stored;
        }
        Ok(expected)
    }

    pub async fn handle_chunk_request(self: &Arc<Self>, from: &PeerNode, request: ChunkRequest) -> Bytes {
        // The nodes of this region read the packs themselves.
        let includes_packs = from.region != self.identity.region;
        match request {
            ChunkRequest::Get(ids) => {
                let response = self.serve_chunks(&ids, includes_packs, encode_plain).await;
                response.unwrap_or_else(|error| calls::GetChunks::respond(&Err(error)))
            }
            ChunkRequest::Pull(ids) | ChunkRequest::Read(ids) => {
                let response = self.serve_chunks(&ids, includes_packs, encode_compressed).await;
                response.unwrap_or_else(|error| calls::PullChunks::respond(&Err(error)))
            }
            ChunkRequest::Has(ids) if includes_packs => {
                calls::HasChunks::respond(&Box::pin(self.has_in_region(&ids)).await)
            }
            ChunkRequest::Has(ids) => calls::HasChunks::respond(&self.has_chunks(&ids).await),
            ChunkRequest::Expects(ids) => calls::ExpectsChunks::respond(&self.expects_chunks(&ids).await),
            ChunkRequest::InUse(ids) => calls::FindInUse::respond(&self.in_use_locally(ids).await),
            ChunkRequest::Referenced(ids) => calls::FindReferenced::respond(&self.referenced(ids).await),
            ChunkRequest::Put(scope, bytes) => {
                calls::PutChunk::respond(&self.store_uploaded_chunk(Chunk::new(scope, bytes)).await)
            }
            ChunkRequest::Missing(ids) => {
                let missing = self.chunks.missing(ids).await;
                let missing = missing.map(|missing| missing.into_values().flatten().collect::<Vec<_>>());
                calls::FindMissing::respond(&missing.map_err(|error| unavailable(&error)))
            }
        }
    }

    /// Reads the requested chunks in order until their total size reaches the maximum chunk size,
    /// and returns the encoded response.
    async fn serve_chunks(
        &self,
        ids: &[ChunkId],
        includes_packs: bool,
        encode: fn(Vec<Option<Bytes>>) -> Bytes,
    ) -> Result<Bytes, RequestError> {
        // Serve chunks even if this node was removed from its region. They are still valid, and
        // other nodes may be missing them.
        let admission = self.admissions.admit(0, None)?;
        let mut chunks = Vec::new();
        let mut bytes = 0;
        for id in ids {
            let mut chunk = self.read_local_chunk(*id).await;
            if chunk.is_none() && includes_packs {
                chunk = Box::pin(self.packs.read(*id))
                    .await
                    .map(|chunk| chunk.bytes().clone());
            }
            bytes += chunk.as_ref().map_or(0, Bytes::len);
            chunks.push(chunk);
            // With `>=`, a full-size chunk ends the response.
            if bytes >= limits::CHUNK_BYTES_MAX {
                break;
            }
        }
        let encoded = self.database.blocking.run(move || encode(chunks)).await;
        admission.count_response(encoded.map_err(|error| RequestError::unavailable(error.to_string()))?)
    }
}

fn encode_plain(chunks: Vec<Option<Bytes>>) -> Bytes {
    calls::GetChunks::respond(&Ok(chunks))
}

fn encode_compressed(chunks: Vec<Option<Bytes>>) -> Bytes {
    let compress = |bytes: Bytes| (bytes.len(), compression::compress(&bytes, LINK_COMPRESSION_LEVEL));
    let chunks: Vec<_> = chunks.into_iter().map(|chunk| chunk.map(compress)).collect();
    calls::PullChunks::respond(&Ok(chunks))
}

/// Maps a failed chunk read or write to an unavailability error.
fn unavailable(error: &ChunkError) -> RequestError {
    RequestError::unavailable(error.to_string())
}
