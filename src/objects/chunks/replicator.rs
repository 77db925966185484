//! Placement, storage and retrieval of object chunks across nodes (decision 0034).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::calls::{self, ReceivedChunk};
use atoll_cluster::rpc::{CallError, EncodedRpc, Rpc, RpcResult, broadcast, query};
use atoll_cluster::state::{NodeIdentity, NodeTable, PeerRegions};
use atoll_core::model::cluster::{ExposureState, FeatureLevel};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::{RequestError, limits};
use atoll_replication::multiraft::{FailedAttempts, RaftHandles};
use atoll_runtime::admission::Permit;
use atoll_runtime::env::{Connection, Priority};
use atoll_storage::{Database, PackLookup, compression};
use bytes::Bytes;
use parking_lot::MutexGuard;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::chunks::local::LocalChunks;

const TIMEOUT: Duration = Duration::from_millis(limits::CHUNK_TIMEOUT_MS);
/// Stall timeout for a download that yields to all other traffic, or that a leader or hub must fetch
/// first. A lost connection fails the download sooner.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for storing a chunk on another node. Up to [`limits::STORED_CHUNKS_MAX`] transfers share
/// the link and finish together, so a short timeout would fail all of them on a busy node. It is
/// below the 60 seconds after which S3 clients give up. A lost connection fails the transfer sooner.
const STORE_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum number of nodes to try per remote region when fetching a chunk. The partition leader is
/// tried first, because the other nodes may not have received the chunk from the leader yet.
const SOURCES_PER_REGION_MAX: usize = 3;
/// How long to wait for the remaining nodes once a majority has stored a chunk. After this time,
/// the write's permit is released for other uploads, and slower nodes fetch the chunk later.
const STRAGGLER_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A place from which chunks can be fetched.
#[derive(Clone)]
pub enum ChunkSource {
    /// A node in this region.
    Node(NodeId),
    /// The packs of this region.
    Packs,
    /// A connection to a node in another region.
    Link(Arc<dyn Connection>),
}

impl ChunkSource {
    /// Returns the node that serves the chunks, or `None` for the packs.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(*node),
            Self::Packs => None,
            Self::Link(connection) => Some(connection.peer().node),
        }
    }

    pub(crate) fn is_remote(&self) -> bool {
        matches!(self, Self::Link(_))
    }
}

/// The request that downloads chunks.
#[derive(Clone, Copy)]
pub(crate) enum DownloadKind {
    /// Uncompressed, with [`calls::GetChunks`].
    Get,
    /// Compressed and in the background, with [`calls::PullChunks`].
    Pull,
    /// Compressed and for a waiting client, with [`calls::ReadChunks`].
    Read,
}

async fn download(
    connection: &dyn Connection,
    kind: DownloadKind,
    ids: Vec<ChunkId>,
    stall_timeout: Duration,
) -> RpcResult<Vec<ReceivedChunk>> {
    let rpc = match kind {
        DownloadKind::Pull => calls::PullChunks(ids).encode(),
        DownloadKind::Read => calls::ReadChunks(ids).encode(),
        DownloadKind::Get => {
            let plain = query::download(connection, calls::GetChunks(ids).encode(), stall_timeout).await??;
            let with_length = |bytes: Bytes| (bytes.len(), bytes);
            return Ok(plain.into_iter().map(|chunk| chunk.map(with_length)).collect());
        }
    };
    query::download(connection, rpc, stall_timeout).await?
}

/// Decompresses the chunks of a response. Returns `None` unless they match a prefix of `ids`.
fn verify(ids: &[ChunkId], received: Vec<ReceivedChunk>) -> Option<Vec<Option<Chunk>>> {
    if !(1..=ids.len()).contains(&received.len()) {
        return None;
    }
    let verify_one = |(id, received): (&ChunkId, ReceivedChunk)| {
        let Some((len, bytes)) = received else {
            return Some(None);
        };
        if len > limits::CHUNK_BYTES_MAX {
            return None;
        }
        let chunk = Chunk::new(id.scope(), compression::decompress(bytes, len)?);
        (chunk.id() == *id).then_some(Some(chunk))
    };
    ids.iter().zip(received).map(verify_one).collect()
}

fn call_failed(error: CallError) -> RequestError {
    RequestError::unavailable(error.reason)
}

/// Sends a [`calls::PutChunk`], and waits until the peer has stored the chunk.
async fn store_on_peer(
    connection: &dyn Connection,
    put: EncodedRpc<RpcResult<ChunkId>>,
) -> RpcResult<ChunkId> {
    query::call(connection, put, STORE_TIMEOUT).await?
}

/// Waits until a majority of nodes report storing the same chunk, and returns the chunk's ID.
/// `nodes` is the number of nodes that the chunk was sent to.
async fn stored_by_majority(
    nodes: usize,
    mut stored: mpsc::Receiver<Result<ChunkId, RequestError>>,
) -> Result<ChunkId, RequestError> {
    let mut chunk = None;
    let mut count = 0;
    let mut last_error = None;
    while let Some(put) = stored.recv().await {
        match put {
            Ok(id) if *chunk.get_or_insert(id) == id => count += 1,
            Ok(_) => {}
            Err(error) => last_error = Some(error),
        }
        // Return as soon as there is a strict majority.
        if let Some(chunk) = chunk.filter(|_| count > nodes / 2) {
            return Ok(chunk);
        }
    }
    let no_quorum =
        || RequestError::unavailable("too few nodes in this region stored the object data: try again");
    Err(last_error.unwrap_or_else(no_quorum))
}

/// Stores chunks on a majority of a partition's nodes, and finds chunks on other nodes.
pub struct ChunkReplicator {
    pub identity: NodeIdentity,
    pub database: Database,
    pub peers: Arc<PeerRegions>,
    pub nodes: Arc<NodeTable>,
    /// `None` in a single-node region.
    pub raft: Option<RaftHandles>,
    pub local_chunks: Arc<LocalChunks>,
}

impl ChunkReplicator {
    /// Returns the nodes in this region that should store a partition's chunks.
    pub fn chunk_holders(&self, partition: PartitionId) -> Vec<NodeId> {
        match &self.raft {
            Some(raft) => raft.router.planned_voters(partition),
            None => vec![self.identity.node],
        }
    }

    /// Returns the nodes from which to fetch a partition's chunks, in order of preference.
    ///
    /// The partition's replicas come first. The region's other nodes are next, because they may
    /// have held the partition earlier. The region's packs are last.
    pub fn sources_in_region(&self, partition: PartitionId) -> Vec<ChunkSource> {
        let raft = self.raft.as_ref();
        let mut nodes = raft.map_or_else(Vec::new, |raft| {
            raft.router
                .remaining_candidates(partition, &FailedAttempts::new())
        });
        nodes.extend(self.nodes.ids());
        let mut seen = BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        let mut sources: Vec<ChunkSource> = nodes.into_iter().map(ChunkSource::Node).collect();
        sources.extend(self.local_chunks.chunks.has_packs().then_some(ChunkSource::Packs));
        sources
    }

    /// Returns [`Self::sources_in_region`], followed by the other regions, nearest first.
    pub(crate) fn chunk_sources(&self, partition: PartitionId) -> Vec<ChunkSource> {
        let mut sources = self.sources_in_region(partition);
        let mut regions = Vec::new();
        for peer in self.peers.iter() {
            let is_down = self.peers.is_down(peer);
            let mut links: Vec<(bool, Arc<dyn Connection>)> = peer
                .links()
                .iter()
                .filter(|link| is_down || self.peers.is_responsive(link))
                .filter_map(|link| Some((link.leads().contains(partition), link.outbound()?)))
                .collect();
            links.sort_by_key(|(leads, _)| !leads);
            links.truncate(SOURCES_PER_REGION_MAX);
            let round_trips = links.iter().map(|(_, connection)| connection.round_trip());
            if let Some(round_trip) = round_trips.min() {
                regions.push(((is_down, round_trip), links));
            }
        }
        regions.sort_by_key(|(rank, _)| *rank);
        let links = regions.into_iter().flat_map(|(_, links)| links);
        sources.extend(links.map(|(_, connection)| ChunkSource::Link(connection)));
        sources
    }

    /// Returns whether `source` is reached through a hub.
    pub(crate) fn is_behind_hub(&self, source: &ChunkSource) -> bool {
        let layout = self.peers.hub_layout();
        let local = self.identity.region;
        matches!(source, ChunkSource::Link(link) if !layout.are_neighbors(local, link.peer().region))
    }

    /// Returns every other node of the cluster, grouped by region with the local region first. A
    /// disconnected node has no source. Omits disconnected nodes that are not members of this region.
    pub fn all_sources(&self) -> Vec<Vec<(NodeId, Option<ChunkSource>)>> {
        let members = self.raft.as_ref().map(|raft| raft.router.region_nodes());
        let local = self.nodes.ids().filter_map(|node| {
            let source = Some(ChunkSource::Node(node)).filter(|source| self.connection_to(source).is_ok());
            let is_member = members.iter().flatten().any(|member| *member == node);
            (is_member || source.is_some()).then_some((node, source))
        });
        let mut regions = vec![local.collect()];
        for peer in self.peers.iter() {
            let links = peer.links().iter();
            regions.push(
                links
                    .map(|link| (link.peer().node, link.outbound().map(ChunkSource::Link)))
                    .collect(),
            );
        }
        regions
    }

    fn connection_to(&self, source: &ChunkSource) -> Result<Arc<dyn Connection>, RequestError> {
        match (source, &self.raft) {
            (ChunkSource::Link(connection), _) => Ok(Arc::clone(connection)),
            (ChunkSource::Packs, _) => Err(RequestError::internal("packs cannot receive requests")),
            (ChunkSource::Node(node), Some(raft)) => raft.client.connection(*node).map_err(call_failed),
            (ChunkSource::Node(node), None) => Err(RequestError::unavailable(format!(
                "{node} is not a node of this region"
            ))),
        }
    }

    /// Sends a request to the node behind `source`.
    pub async fn call<T>(&self, source: &ChunkSource, rpc: EncodedRpc<RpcResult<T>>) -> RpcResult<T> {
        let connection = self.connection_to(source)?;
        query::call(connection.as_ref(), rpc, TIMEOUT).await?
    }

    /// Fetches and verifies chunks from another node. Results are in the order of `ids`, with
    /// `None` for chunks that the node does not have. The list may end early, but always has at
    /// least one entry.
    pub async fn get_chunks(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
        priority: Priority,
    ) -> Result<Vec<Option<Chunk>>, RequestError> {
        if let (ChunkSource::Packs, Some(first)) = (source, ids.first()) {
            return Ok(vec![Box::pin(self.local_chunks.packs.read(*first)).await]);
        }
        let is_plain = !source.is_remote() || self.peers.levels.active() < FeatureLevel::V3;
        let kind = match priority {
            _ if is_plain => DownloadKind::Get,
            Priority::Background => DownloadKind::Pull,
            _ => DownloadKind::Read,
        };
        self.request_chunks(source, ids, kind).await
    }

    /// Like [`Self::get_chunks`], with a specific kind of download request.
    pub(crate) async fn request_chunks(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
        kind: DownloadKind,
    ) -> Result<Vec<Option<Chunk>>, RequestError> {
        let layout = self.peers.hub_layout();
        let is_direct = matches!(source, ChunkSource::Link(link) if !layout.is_hub(link.peer().region));
        let stall_timeout = match kind {
            _ if self.is_behind_hub(source) => LONG_TIMEOUT,
            DownloadKind::Get => TIMEOUT,
            DownloadKind::Read if is_direct => TIMEOUT,
            _ => LONG_TIMEOUT,
        };
        let connection = self.connection_to(source)?;
        let received = download(connection.as_ref(), kind, ids.to_vec(), stall_timeout).await?;
        let ids = ids.to_vec();
        // Hashing takes about 0.3 ms per megabyte, so it runs as blocking work.
        let checked = self.database.blocking.run(move || verify(&ids, received)).await;
        let mismatch =
            || RequestError::unavailable("another node returned chunks that do not match the request");
        let chunks: Vec<Option<Chunk>> = checked.ok().flatten().ok_or_else(mismatch)?;
        if source.is_remote() {
            let mut exposure = self.local_chunks.chunks.exposure();
            for chunk in chunks.iter().flatten() {
                exposure.on_received(chunk.id(), chunk.bytes().len());
            }
        }
        Ok(chunks)
    }

    /// Makes a node in another region fetch the chunks of a write now, and waits until it has them.
    pub(crate) async fn replicate_to(
        connection: &dyn Connection,
        ids: &[ChunkId],
    ) -> Result<(), RequestError> {
        for page in ids.chunks(limits::CHUNK_PAGE_MAX) {
            let request = calls::ReplicateChunks(page.to_vec()).encode();
            query::call(connection, request, STORE_TIMEOUT).await??;
        }
        Ok(())
    }

    /// Returns, for each chunk, whether `source` has it. The source may be this node.
    pub async fn probe_chunks(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
    ) -> Result<Vec<bool>, RequestError> {
        if matches!(source, ChunkSource::Node(node) if *node == self.identity.node) {
            return self.local_chunks.has_chunks(ids).await;
        }
        if matches!(source, ChunkSource::Packs) {
            return Box::pin(self.local_chunks.packs.available(ids)).await;
        }
        let request = calls::HasChunks(ids.to_vec()).encode();
        self.call(source, request).await
    }

    /// Returns whether each chunk is worth requesting from `source`. An unreadable catalog slot fails
    /// all of [`Self::probe_chunks`], but only the downloads of the chunks in that slot.
    pub(crate) async fn probe_for_pull(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
    ) -> Result<Vec<bool>, RequestError> {
        if let ChunkSource::Link(connection) = source {
            let request = calls::HasChunks(ids.to_vec()).encode();
            return match query::call(connection.as_ref(), request, TIMEOUT).await? {
                // The node has responded, but cannot check some of the chunks.
                Err(RequestError::Unavailable { .. }) => Ok(vec![true; ids.len()]),
                response => response,
            };
        }
        let probed = self.probe_chunks(source, ids).await;
        if probed.is_err() && matches!(source, ChunkSource::Packs) {
            let found = Box::pin(self.local_chunks.packs.find(ids)).await?;
            if found.iter().any(|lookup| matches!(lookup, PackLookup::Unknown)) {
                return Ok(found
                    .iter()
                    .map(|lookup| matches!(lookup, PackLookup::Packed(_)))
                    .collect());
            }
        }
        probed
    }

    /// Returns whether `source` has or is fetching each chunk. Returns an empty list if that is unknown.
    pub(crate) async fn probe_expected(&self, source: &ChunkSource, ids: &[ChunkId]) -> Vec<bool> {
        if self.peers.levels.active() < FeatureLevel::V3 {
            return Vec::new();
        }
        let request = calls::ExpectsChunks(ids.to_vec()).encode();
        self.call(source, request).await.unwrap_or_default()
    }

    /// Returns the chunks among `ids` that other nodes in this region still need, for example after
    /// taking over a partition from this node. A reachable node that fails to respond is assumed to
    /// need all of them.
    pub(crate) async fn missing_on_other_nodes(&self, ids: &[ChunkId]) -> BTreeSet<ChunkId> {
        self.claimed_by_others(ids, calls::FindMissing(ids.to_vec()).encode())
            .await
    }

    /// Returns the chunks among `ids` that are in use on any reachable node of the region,
    /// including this node. A chunk is in use if a row, a reader or an unfinished write refers to
    /// it.
    pub async fn in_use_in_region(&self, ids: &[ChunkId]) -> Result<BTreeSet<ChunkId>, RequestError> {
        let mut in_use = self
            .claimed_by_others(ids, calls::FindInUse(ids.to_vec()).encode())
            .await;
        in_use.extend(self.local_chunks.in_use_locally(ids.to_vec()).await?);
        Ok(in_use)
    }

    /// Returns the chunks among `ids` that no row on a reachable node of the region references.
    pub(crate) async fn unreferenced_in_region(
        &self,
        mut ids: Vec<ChunkId>,
    ) -> Result<Vec<ChunkId>, RequestError> {
        let local: BTreeSet<ChunkId> = self
            .local_chunks
            .referenced(ids.clone())
            .await?
            .into_iter()
            .collect();
        ids.retain(|id| !local.contains(id));
        let raft = self.raft.as_ref().filter(|_| !ids.is_empty());
        for node in raft.map_or_else(Vec::new, |raft| raft.router.reachable_peers()) {
            let request = calls::FindReferenced(ids.clone()).encode();
            let remote = BTreeSet::from_iter(self.call(&ChunkSource::Node(node), request).await?);
            ids.retain(|id| !remote.contains(id));
        }
        Ok(ids)
    }

    /// Queries the other reachable nodes of the region for the chunks that they need, and returns
    /// the union of the responses. A node that fails to respond is assumed to need all of `ids`.
    async fn claimed_by_others(
        &self,
        ids: &[ChunkId],
        query: EncodedRpc<RpcResult<Vec<ChunkId>>>,
    ) -> BTreeSet<ChunkId> {
        let raft = self.raft.as_ref();
        let others = raft.map_or_else(Vec::new, |raft| raft.router.reachable_peers());
        let sources: Vec<ChunkSource> = others.into_iter().map(ChunkSource::Node).collect();
        let queries = broadcast(&sources, |source| self.call(source, query.clone()));
        let responses = queries.responses().await.into_iter();
        responses
            .flat_map(|claimed| claimed.unwrap_or_else(|_| ids.to_vec()))
            .collect()
    }

    /// Starts storing a chunk on `holders`.
    ///
    /// The returned future resolves once a majority has stored the chunk durably. The remaining
    /// writes get a short grace period, and the permit is released when all have ended.
    pub(crate) fn store_chunk(
        self: &Arc<Self>,
        holders: &[NodeId],
        chunk: &Chunk,
        permit: Permit,
    ) -> impl Future<Output = Result<ChunkId, RequestError>> + Send + use<> {
        let local = self.identity.node;
        let permit = Arc::new(permit);
        let has_remote_holder = holders.iter().any(|node| *node != local);
        let request =
            has_remote_holder.then(|| calls::PutChunk(chunk.id().scope(), chunk.bytes().clone()).encode());
        let (result_tx, stored) = mpsc::channel(holders.len().max(1));
        for node in holders.iter().copied() {
            let this = Arc::clone(self);
            let permit = Arc::clone(&permit);
            let result_tx = result_tx.clone();
            let chunk = chunk.clone();
            let request = request.clone();
            tokio::spawn(async move {
                let putting = async {
                    let Some(request) = request.filter(|_| node != local) else {
                        return this.local_chunks.store_uploaded_chunk(chunk).await;
                    };
                    let connection = this.connection_to(&ChunkSource::Node(node))?;
                    store_on_peer(connection.as_ref(), request).await
                };
                let grace_period = async {
                    result_tx.closed().await;
                    sleep(STRAGGLER_GRACE_PERIOD).await;
                };
                tokio::select! {
                    biased;
                    // The receiver may already be dropped.
                    put = putting => drop(result_tx.send(put).await),
                    () = grace_period => {}
                }
                drop(permit);
            });
        }
        // Count in a separate task. The upload awaits earlier chunks first, but the grace period
        // must start as soon as a majority is reached.
        let counting = tokio::spawn(stored_by_majority(holders.len(), stored));
        async move {
            match counting.await {
                Ok(counted) => counted,
                Err(join_error) => Err(RequestError::unavailable(join_error.to_string())),
            }
        }
    }

    /// Locks this node's exposure state.
    pub fn exposure(&self) -> MutexGuard<'_, ExposureState> {
        self.local_chunks.chunks.exposure()
    }

    /// See [`LocalChunks::read_local_chunk`].
    pub async fn read_local_chunk(&self, id: ChunkId) -> Option<Bytes> {
        self.local_chunks.read_local_chunk(id).await
    }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::rpc::streams::priority;
    use atoll_cluster::rpc::test_kit::MemoryConnection;
    use atoll_core::format::{ChunkRequest, Message, PeerRequest};
    use atoll_core::model::cluster::PeerNode;
    use atoll_core::model::objects::ChunkScope;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn reads_overtake_background_pulls_and_yield_to_queries() {
        let ids = vec![ChunkId::in_default_scope(b"x"); limits::CHUNK_PAGE_MAX];
        for (request, expected) in [
            (ChunkRequest::Pull(ids.clone()), Priority::Background),
            (ChunkRequest::Read(ids.clone()), Priority::Foreground),
            (ChunkRequest::Has(ids), Priority::Normal),
        ] {
            let first = Message::StreamRequest(PeerRequest::Chunks(request).encode());
            assert_eq!(priority(&first), expected);
        }
    }

    #[test]
    fn response_must_match_the_requested_chunks() {
        let text = Bytes::from("compressible ".repeat(10_000));
        let ids = [ChunkId::in_default_scope(&text)];
        let packed = compression::compress(&text, 1);
        for (len, bytes, is_valid) in [
            (text.len(), &text, true),
            (text.len(), &packed, true),
            (packed.len(), &packed, false),
            (usize::MAX, &packed, false),
        ] {
            assert_eq!(verify(&ids, vec![Some((len, bytes.clone()))]).is_some(), is_valid);
        }
        assert!(verify(&ids, Vec::new()).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn store_waits_for_a_busy_node_but_fails_before_s3_clients_time_out() {
        let put = calls::PutChunk(ChunkScope::default(), Bytes::new()).encode();
        let (connection, streams) = MemoryConnection::to(PeerNode {
            region: "us-east".parse().unwrap(),
            node: "us-east-2".parse().unwrap(),
        });
        let started = Instant::now();
        assert!(store_on_peer(connection.as_ref(), put.clone()).await.is_err());
        let waited = started.elapsed();
        assert!((45..60).contains(&waited.as_secs()), "{waited:?}");

        drop(streams);
        assert!(store_on_peer(connection.as_ref(), put).await.is_err());
        assert_eq!(started.elapsed(), waited, "a lost connection fails immediately");
    }
}
