//! Locates, fetches and copies the chunks of existing objects for client requests.
//!
//! If a chunk is missing locally, concurrent readers share a single fetch from another node. The
//! fetched chunk is stored if this node has a replica of the partition and no pack supplied it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{RECONNECT_TIMEOUT, broadcast};
use atoll_cluster::state::{GroupTable, PeerRegions};
use atoll_core::format::manifest;
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::{ChunkId, ChunkRef, ObjectBytes, ObjectVersion};
use atoll_core::model::time::Tick;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::Clock as _;
use atoll_runtime::wait::{Retrier, RetryPolicy};
use bytes::Bytes;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::chunks::{ChunkReads, ChunkReplicator, ChunkSource, LocalChunks};
use crate::erasure_coding::PackReader;

/// Time to wait for this region's nodes to report whether they have an object's chunks, before
/// other regions are queried as well.
const REGION_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for querying all regions for an object's chunks. A node that has not responded by then
/// is assumed not to have the chunks.
const CLUSTER_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);
/// Time for a third region to pull a new object's chunks from an origin that this node cannot reach.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a peer to reload its configuration and reconnect.
const RELOAD_MS: u64 = 3000;

/// Repeats the search for a chunk while links are incomplete. A row can arrive through a third region
/// before that region has the row's chunks, or from a peer that this node has not reconnected to.
struct SearchRetry<'a> {
    peers: &'a PeerRegions,
    first_failure: Option<Instant>,
    retrier: Retrier,
    /// The limit before the last search, during which a link may have connected.
    previous_limit: Duration,
}

impl<'a> SearchRetry<'a> {
    fn new(peers: &'a PeerRegions) -> Self {
        Self {
            peers,
            first_failure: None,
            retrier: RetryPolicy::ADMIN.start(),
            previous_limit: Self::limit(peers),
        }
    }

    fn limit(peers: &PeerRegions) -> Duration {
        if peers.links().any(|link| link.is_inbound_only()) {
            RECONNECT_TIMEOUT
        } else if (1..peers.len()).contains(&peers.shipping().count())
            || peers.has_recent_disconnect(RELOAD_MS)
        {
            RELAY_TIMEOUT
        } else {
            Duration::ZERO
        }
    }

    /// Returns `true` after a delay if another search may succeed.
    async fn wait(&mut self) -> bool {
        let elapsed = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        if elapsed >= self.previous_limit.max(Self::limit(self.peers)) {
            return false;
        }
        self.retrier.pause().await;
        self.previous_limit = Self::limit(self.peers);
        true
    }
}

async fn chunk_unavailable(packs: &PackReader, id: ChunkId) -> RequestError {
    packs.explain_failure(id).await.unwrap_or_else(|| {
        RequestError::unavailable(
            "the object data has not arrived in this region yet, and no reachable node has it: try \
             again later, or read from the region where the object was written",
        )
    })
}

type Fetch = BoxFuture<'static, Result<Bytes, RequestError>>;

/// Access to chunks on whichever nodes store them.
pub struct ChunkReplicas {
    node: NodeId,
    local_chunks: Arc<LocalChunks>,
    replicator: Arc<ChunkReplicator>,
    groups: Arc<GroupTable>,
    /// In-flight chunk fetches from other nodes.
    fetches: Mutex<BTreeMap<ChunkId, WeakShared<Fetch>>>,
}

impl ChunkReplicas {
    pub fn new(
        node: NodeId,
        local_chunks: Arc<LocalChunks>,
        replicator: Arc<ChunkReplicator>,
        groups: Arc<GroupTable>,
    ) -> Self {
        Self {
            node,
            local_chunks,
            replicator,
            groups,
            fetches: Mutex::default(),
        }
    }

    /// Reads a chunk from this node. Returns `None` if the chunk is missing or unreadable.
    pub(super) async fn read_local(&self, id: ChunkId) -> Option<Bytes> {
        self.local_chunks.read_local_chunk(id).await
    }

    /// Estimates the number of links that a remote chunk crosses.
    pub(super) fn hops(&self, partition: PartitionId) -> u32 {
        let sources = self.replicator.chunk_sources(partition);
        1 + u32::from(sources.iter().any(|source| self.replicator.is_behind_hub(source)))
    }

    pub(super) fn now(&self) -> Tick {
        self.local_chunks.clock.tick()
    }

    /// Records a read of an `INTELLIGENT_TIERING` object's chunk.
    pub(super) fn record_access(&self, id: &ChunkId) {
        self.local_chunks.packs.record_access(id);
    }

    /// Reads a chunk locally, or fetches it from another node.
    pub(super) async fn chunk(&self, partition: PartitionId, id: ChunkId) -> Result<Bytes, RequestError> {
        match self.read_local(id).await {
            Some(bytes) => Ok(bytes),
            None => self.fetch(partition, id).await,
        }
    }

    /// Fetches a chunk from another node. Concurrent fetches of the same chunk are deduplicated.
    pub(super) fn fetch(&self, partition: PartitionId, id: ChunkId) -> Shared<Fetch> {
        let mut fetches = self.fetches.lock();
        if let Some(fetch) = fetches.get(&id).and_then(WeakShared::upgrade) {
            return fetch;
        }
        fetches.retain(|_, fetch| fetch.upgrade().is_some());
        let local_chunks = Arc::clone(&self.local_chunks);
        let replicator = Arc::clone(&self.replicator);
        let groups = Arc::clone(&self.groups);
        // Spawn a task, because read-ahead for a slow client is not polled promptly and the fetch
        // would time out.
        let fetching = tokio::spawn(fetch_from_peers(local_chunks, replicator, groups, partition, id));
        let fetch = fetching.map(|fetched| match fetched {
            Ok(fetched) => fetched,
            Err(error) => Err(RequestError::unavailable(error.to_string())),
        });
        let fetch = fetch.boxed().shared();
        fetches.extend(fetch.downgrade().map(|fetch| (id, fetch)));
        fetch
    }

    /// Returns the chunks listed in a manifest.
    pub(super) async fn read_manifest(
        &self,
        partition: PartitionId,
        manifest: ChunkId,
    ) -> Result<Vec<ChunkRef>, RequestError> {
        let bytes = self.chunk(partition, manifest).await?;
        let invalid_manifest = || {
            RequestError::Internal(format!(
                "the object references {manifest}, which is not a valid manifest"
            ))
        };
        manifest::decode(&bytes).ok_or_else(invalid_manifest)
    }

    /// Fails unless each of `chunks` is on this node or on a reachable node. A download calls this
    /// before its response starts. Once the status line is sent, a missing chunk can only be
    /// reported by closing the connection. Returns whether any chunk is only in other regions.
    pub(super) async fn check_available(
        &self,
        partition: PartitionId,
        chunks: impl Stream<Item = Result<ChunkId, RequestError>> + Unpin,
        admission: &Admission,
    ) -> Result<bool, RequestError> {
        let mut is_remote = false;
        let mut pages = chunks.chunks(limits::CHUNK_PAGE_MAX);
        while let Some(page) = pages.next().await {
            let mut missing = page.into_iter().collect::<Result<BTreeSet<_>, _>>()?;
            let local = vec![ChunkSource::Node(self.node)];
            self.remove_available(local, &mut missing).await;
            if missing.is_empty() {
                continue;
            }
            let mut retry = SearchRetry::new(&self.replicator.peers);
            if self.local_chunks.chunks.has_packs() {
                let _ = timeout(
                    REGION_TIMEOUT,
                    self.remove_available(vec![ChunkSource::Packs], &mut missing),
                )
                .await;
            }
            if !missing.is_empty() {
                let _permit = admission.acquire(Queue::ForwardedRequests).await;
                let sources = self.replicator.sources_in_region(partition);
                let _ = timeout(REGION_TIMEOUT, self.remove_available(sources, &mut missing)).await;
            }
            if !missing.is_empty() {
                is_remote = true;
                let _permit = admission.acquire(Queue::ForwardedRequests).await;
                let sources = self.replicator.chunk_sources(partition);
                let _ = timeout(CLUSTER_TIMEOUT, self.remove_available(sources, &mut missing)).await;
            }
            while !missing.is_empty() && retry.wait().await {
                let _permit = admission.acquire(Queue::ForwardedRequests).await;
                let sources = self.replicator.chunk_sources(partition);
                // An unreachable node must not delay further searches, but the last search needs time.
                let limit = if retry.previous_limit.is_zero() {
                    CLUSTER_TIMEOUT
                } else {
                    REGION_TIMEOUT
                };
                let _ = timeout(limit, self.remove_available(sources, &mut missing)).await;
            }
            if let Some(id) = missing.first() {
                return Err(chunk_unavailable(&self.local_chunks.packs, *id).await);
            }
        }
        Ok(is_remote)
    }

    /// Queries `sources` concurrently and removes the chunks that they have from `missing`.
    async fn remove_available(&self, sources: Vec<ChunkSource>, missing: &mut BTreeSet<ChunkId>) {
        let ids: Vec<ChunkId> = missing.iter().copied().collect();
        let mut responses = broadcast(&sources, |source| self.replicator.probe_chunks(source, &ids));
        while !missing.is_empty()
            && let Some((_, response)) = responses.next().await
        {
            for (id, is_stored) in ids.iter().zip(response.unwrap_or_default()) {
                if is_stored {
                    missing.remove(id);
                }
            }
        }
    }

    /// Returns all chunks of a version, including its manifests and the chunks they list.
    pub(super) async fn all_chunks(
        &self,
        partition: PartitionId,
        version: &ObjectVersion,
    ) -> Result<Vec<ChunkId>, RequestError> {
        let mut chunks = version.chunks();
        if let ObjectBytes::Manifests(manifests) = &version.bytes {
            for manifest in manifests {
                let listed = self.read_manifest(partition, manifest.id).await?;
                chunks.extend(listed.iter().map(|chunk| chunk.id));
            }
        }
        Ok(chunks)
    }

    /// Ensures that a majority of the partition's nodes still has every chunk of a pinned version.
    pub(super) async fn restore_majority(
        &self,
        partition: PartitionId,
        version: &ObjectVersion,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let holders = self.replicator.chunk_holders(partition);
        if holders == [self.node] {
            return Ok(());
        }
        let chunks = self.all_chunks(partition, version).await?;
        self.replicate_to_majority(partition, &holders, &chunks, admission)
            .await
    }

    /// Ensures that a majority of the nodes in `holders` stores each chunk in `needed`. Copies only
    /// the chunks that are on too few nodes and in no pack.
    pub(super) async fn replicate_to_majority(
        &self,
        partition: PartitionId,
        holders: &[NodeId],
        needed: &[ChunkId],
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let sources: Vec<ChunkSource> = holders.iter().copied().map(ChunkSource::Node).collect();
        let majority = holders.len() / 2 + 1;
        for ids in needed.chunks(limits::CHUNK_PAGE_MAX) {
            let mut queries = broadcast(&sources, |source| self.replicator.probe_chunks(source, ids));
            let mut replicas = vec![0; ids.len()];
            // Stops at a majority, so that one slow node does not delay the upload.
            while replicas.iter().any(|count| *count < majority)
                && let Some((_, response)) = queries.next().await
            {
                for (count, has) in replicas.iter_mut().zip(response.unwrap_or_default()) {
                    *count += usize::from(has);
                }
            }
            drop(queries);
            let mut missing: Vec<ChunkId> = ids
                .iter()
                .zip(replicas)
                .filter(|(_, count)| *count < majority)
                .map(|(id, _)| *id)
                .collect();
            Box::pin(self.local_chunks.packs.retain_unpacked(&mut missing)).await?;
            let copying: Vec<_> = missing
                .iter()
                .map(|id| self.copy(partition, holders, *id, admission))
                .collect();
            let mut copying = stream::iter(copying).buffer_unordered(limits::UPLOAD_CHUNKS_MAX);
            while let Some(copied) = copying.next().await {
                copied?;
            }
        }
        Ok(())
    }

    /// Stores an existing chunk on the given nodes.
    async fn copy(
        &self,
        partition: PartitionId,
        holders: &[NodeId],
        id: ChunkId,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        // Acquired before the read, so that waiting copies hold no memory.
        let permit = admission.acquire(Queue::StoredChunks).await;
        let chunk = Chunk::new(id.scope(), self.chunk(partition, id).await?);
        self.replicator
            .store_chunk(holders, &chunk, permit)
            .await
            .map(drop)
    }
}

async fn fetch_from_peers(
    local_chunks: Arc<LocalChunks>,
    replicator: Arc<ChunkReplicator>,
    groups: Arc<GroupTable>,
    partition: PartitionId,
    id: ChunkId,
) -> Result<Bytes, RequestError> {
    if let Some(chunk) = Box::pin(local_chunks.packs.read_striped(id)).await {
        return Ok(chunk.bytes().clone());
    }
    if let Some(bytes) = local_chunks.wait_for_pull(id).await {
        return Ok(bytes);
    }
    let _claim = local_chunks.claim(&[id]);
    let Some((source, chunk)) = Box::pin(find_chunk(&replicator, partition, id)).await else {
        return Err(chunk_unavailable(&local_chunks.packs, id).await);
    };
    if groups.holds(partition)
        && !matches!(source, ChunkSource::Packs)
        && let Err(error) = local_chunks.store_fetched_chunk(chunk.clone()).await
    {
        tracing::debug!(%partition, %error, "failed to store a chunk fetched for a read");
    }
    Ok(chunk.bytes().clone())
}

/// Downloads a chunk from the first source that has it. Nodes whose heartbeats have stopped are
/// the last resort.
async fn find_chunk(
    replicator: &ChunkReplicator,
    partition: PartitionId,
    id: ChunkId,
) -> Option<(ChunkSource, Chunk)> {
    let mut retry = SearchRetry::new(&replicator.peers);
    let reads = ChunkReads::new(replicator);
    let mut has_tried_leader = false;
    let suspected = loop {
        let mut suspected = Vec::new();
        for source in replicator.chunk_sources(partition) {
            if source.is_remote() && !has_tried_leader {
                has_tried_leader = true;
                let found = reads.through_leader(partition, id).await;
                if found.is_some() {
                    return found;
                }
            }
            let downloaded = tokio::select! {
                biased;
                () = reads.wait_for_link_failure(&source) => None,
                chunk = reads.download(&source, id) => Some(chunk),
            };
            match downloaded {
                Some(Some(chunk)) => return Some((source, chunk)),
                Some(None) => {}
                None => suspected.push(source),
            }
        }
        if !retry.wait().await {
            break suspected;
        }
    };
    for source in suspected {
        let downloaded = reads.download(&source, id).await;
        if let Some(chunk) = downloaded {
            return Some((source, chunk));
        }
    }
    None
}
