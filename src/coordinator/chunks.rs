//! Placement, storage and retrieval of object chunks across nodes, and the handler for chunk
//! requests from peers.
//!
//! Nodes accept chunk writes only from their own region. Other regions fetch chunks by hash
//! (decision 0034).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::context::breaches::Breach;
use crate::context::chunk_sweeps::InDoubt;
use crate::context::errors::RegionError;
use crate::context::peer_node::PeerNode;
use crate::context::pools::Permit;
use crate::coordinator::LocalRegion;
use crate::model::chunk::Chunk;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::object::ChunkId;
use crate::model::placement::SYSTEM_PARTITION;
use crate::model::tick::Tick;
use crate::peers::{CallError, question};
use crate::ports::chunks::ChunkError;
use crate::ports::clock::Clock as _;
use crate::ports::link::Connection;
use crate::region::asking::AskedInVain;
use crate::wire::requests::{ChunkRequest, PeerRequest, decode_answer, encode_answer};

const TIMEOUT: Duration = Duration::from_millis(limits::CHUNK_TIMEOUT_MS);
/// Maximum number of nodes to try per remote region. The partition leader comes first, because the
/// other nodes may still be fetching the chunk from it.
const NODES_ASKED: usize = 3;
/// Extra time for the remaining nodes once a majority has stored a chunk. A slower node fetches the
/// chunk later, so that it does not block uploads waiting for the permit.
const LATE: Duration = Duration::from_secs(1);

/// A node from which chunks can be fetched.
pub(crate) enum ChunkSource {
    /// A node in this region.
    Node(NodeId),
    /// A connection to a node in another region.
    Link(Arc<dyn Connection>),
}

/// Maps a failed chunk read or write to an unavailability error.
fn unavailable(error: &ChunkError) -> RegionError {
    RegionError::unavailable(error.to_string())
}

fn no_answer(error: CallError) -> RegionError {
    RegionError::unavailable(error.reason)
}

/// Decodes a peer's response to a chunk request.
fn decode<T: DeserializeOwned>(answered: Result<Bytes, CallError>) -> Result<T, RegionError> {
    decode_answer::<Result<T, RegionError>>(&answered.map_err(no_answer)?)?
}

/// Waits until a majority of `nodes` nodes report storing the same chunk, and returns its ID.
async fn stored_by_majority(
    nodes: usize,
    mut stored: mpsc::Receiver<Result<ChunkId, RegionError>>,
) -> Result<ChunkId, RegionError> {
    let (mut chunk, mut count, mut failed) = (None, 0, None);
    while let Some(put) = stored.recv().await {
        match put {
            Ok(id) if *chunk.get_or_insert(id) == id => count += 1,
            Ok(_) => {}
            Err(error) => failed = Some(error),
        }
        // Return as soon as there is a strict majority.
        if let Some(chunk) = chunk.filter(|_| count > nodes / 2) {
            return Ok(chunk);
        }
    }
    let nobody =
        || RegionError::unavailable("too few nodes in this region stored the object data: try again");
    Err(failed.unwrap_or_else(nobody))
}

impl LocalRegion {
    /// Returns the nodes in this region that should store a partition's chunks.
    pub(crate) fn chunk_holders(&self, partition: PartitionId) -> Vec<NodeId> {
        match &self.parts.groups {
            Some(groups) => groups.planned_voters(partition),
            None => vec![self.parts.context.identity.node],
        }
    }

    /// Returns the sources for a partition's chunks in order of preference.
    ///
    /// The partition's replicas come first, followed by the region's other nodes, which may have
    /// held it earlier. If `is_abroad` is set, other regions follow, nearest first.
    pub(crate) fn chunk_sources(&self, partition: PartitionId, is_abroad: bool) -> Vec<ChunkSource> {
        let context = &self.parts.context;
        let groups = self.parts.groups.as_ref();
        let mut nodes = groups.map_or_else(Vec::new, |groups| {
            groups.left_to_ask(partition, &AskedInVain::new())
        });
        nodes.extend(context.nodes.ids());
        let mut seen = BTreeSet::new();
        nodes.retain(|node| seen.insert(*node));
        let mut sources: Vec<ChunkSource> = nodes.into_iter().map(ChunkSource::Node).collect();
        if !is_abroad {
            return sources;
        }
        let mut regions = Vec::new();
        for peer in &context.peers {
            let links = peer.links().iter();
            let mut links: Vec<(bool, Arc<dyn Connection>)> = links
                .filter_map(|link| Some((link.leads().contains(partition), link.outbound()?)))
                .collect();
            links.sort_by_key(|(leads, _)| !leads);
            links.truncate(NODES_ASKED);
            let round_trips = links.iter().map(|(_, connection)| connection.round_trip());
            if let Some(round_trip) = round_trips.min() {
                regions.push((round_trip, links));
            }
        }
        regions.sort_by_key(|(round_trip, _)| *round_trip);
        let links = regions.into_iter().flat_map(|(_, links)| links);
        sources.extend(links.map(|(_, connection)| ChunkSource::Link(connection)));
        sources
    }

    fn connection_to(&self, source: &ChunkSource) -> Result<Arc<dyn Connection>, RegionError> {
        match (source, &self.parts.groups) {
            (ChunkSource::Link(connection), _) => Ok(Arc::clone(connection)),
            (ChunkSource::Node(node), Some(groups)) => groups.connection(*node).map_err(no_answer),
            (ChunkSource::Node(node), None) => Err(RegionError::unavailable(format!(
                "{node} is not a node of this region"
            ))),
        }
    }

    async fn ask_for_chunks<T: DeserializeOwned>(
        &self,
        source: &ChunkSource,
        request: Bytes,
    ) -> Result<T, RegionError> {
        let connection = self.connection_to(source)?;
        decode(question::ask(connection.as_ref(), request, TIMEOUT).await)
    }

    /// Fetches and verifies chunks from another node. Results are in the order of `ids`, with
    /// `None` for chunks that the node does not have. They may cover only a non-empty prefix of
    /// `ids`.
    pub(crate) async fn get_chunks(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
    ) -> Result<Vec<Option<Chunk>>, RegionError> {
        let request = PeerRequest::Chunks(ChunkRequest::Get(ids.to_vec())).encode();
        let connection = self.connection_to(source)?;
        let chunks: Vec<Option<Bytes>> =
            decode(question::download(connection.as_ref(), request, TIMEOUT).await)?;
        let ids = ids.to_vec();
        // Hashing takes about 0.3 ms per megabyte, so it runs as blocking work.
        let check = move || {
            let is_answer = (1..=ids.len()).contains(&chunks.len());
            let verify = |(id, bytes): (ChunkId, Option<Bytes>)| {
                let Some(bytes) = bytes else { return Some(None) };
                let chunk = Chunk::new(id.scope(), bytes);
                (chunk.bytes().len() <= limits::CHUNK_BYTES_MAX && chunk.id() == id).then_some(Some(chunk))
            };
            let verified: Option<Vec<_>> = ids.into_iter().zip(chunks).map(verify).collect();
            verified.filter(|_| is_answer)
        };
        let checked = self.parts.context.blocking.run(check).await;
        let wrong = || RegionError::unavailable("another node returned chunks that do not match the request");
        checked.ok().flatten().ok_or_else(wrong)
    }

    /// Returns, for each chunk, whether `source` has it. The source may be this node.
    pub(crate) async fn which_chunks(
        &self,
        source: &ChunkSource,
        ids: &[ChunkId],
    ) -> Result<Vec<bool>, RegionError> {
        let context = &self.parts.context;
        if matches!(source, ChunkSource::Node(node) if *node == context.identity.node) {
            return self.has_chunks(ids).await;
        }
        let request = PeerRequest::Chunks(ChunkRequest::Has(ids.to_vec())).encode();
        self.ask_for_chunks(source, request).await
    }

    /// Returns which of the chunks this node has. No running sweep removes them afterwards.
    async fn has_chunks(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RegionError> {
        let context = &self.parts.context;
        let stored = context.chunks.stored();
        context.sweeps.protect(stored, ids);
        stored.has(ids).await.map_err(|error| unavailable(&error))
    }

    /// Returns the chunks among `ids` that other nodes in this region still need, for example after
    /// taking over a partition from this node. A reachable node that fails to respond is assumed to
    /// need all of them.
    pub(crate) async fn lacked_by_others(&self, ids: &[ChunkId]) -> BTreeSet<ChunkId> {
        self.claimed_by_others(ids, ChunkRequest::Lacks).await
    }

    /// Returns those of the chunks that a row, a reader or an unfinished write needs on this node
    /// or on another reachable node of the region.
    pub(crate) async fn in_use_in_region(&self, ids: &[ChunkId]) -> Result<BTreeSet<ChunkId>, RegionError> {
        let mut in_use = self.claimed_by_others(ids, ChunkRequest::InUse).await;
        in_use.extend(self.in_use_here(ids.to_vec()).await?);
        Ok(in_use)
    }

    /// Sends a query about chunks to the other reachable nodes of the region and returns the union
    /// of the responses. A node that fails to respond claims all chunks.
    async fn claimed_by_others(
        &self,
        ids: &[ChunkId],
        query: fn(Vec<ChunkId>) -> ChunkRequest,
    ) -> BTreeSet<ChunkId> {
        let groups = self.parts.groups.as_ref();
        let others = groups.map_or_else(Vec::new, |groups| groups.others());
        let sources: Vec<ChunkSource> = others.into_iter().map(ChunkSource::Node).collect();
        let request = PeerRequest::Chunks(query(ids.to_vec())).encode();
        let asking = sources
            .iter()
            .map(|source| self.ask_for_chunks::<Vec<ChunkId>>(source, request.clone()));
        let told = join_all(asking).await.into_iter();
        told.flat_map(|lacked| lacked.unwrap_or_else(|_| ids.to_vec()))
            .collect()
    }

    async fn in_use_here(&self, ids: Vec<ChunkId>) -> Result<Vec<ChunkId>, RegionError> {
        let chunks = &self.parts.context.chunks;
        // A write hands its chunks from a pin to the in-doubt list or to a row, so check in that
        // order.
        let (mut in_use, rest): (Vec<_>, Vec<_>) =
            ids.into_iter().partition(|id| chunks.stored().is_pinned(id));
        let in_doubt = self.chunks_in_doubt();
        in_use.extend(rest.iter().filter(|id| in_doubt.contains(id)));
        in_use.extend(
            chunks
                .referenced(rest)
                .await
                .map_err(|error| unavailable(&error))?,
        );
        Ok(in_use)
    }

    /// Returns the chunks of writes with an unknown outcome that may still commit, and drops the
    /// entries of all other writes.
    pub(crate) fn chunks_in_doubt(&self) -> BTreeSet<ChunkId> {
        let context = &self.parts.context;
        context.sweeps.in_doubt(|write: &InDoubt, deadline: Tick| {
            if context.peer(&write.region).is_none() {
                return context.clock.tick() >= deadline;
            }
            // Every node has the system partition, which stands in for one that it does not hold.
            let partition = match context.groups.holds(write.partition) {
                true => write.partition,
                false => SYSTEM_PARTITION,
            };
            let received = context
                .partitions
                .read(partition, |view| view.coverage.as_of(write.region));
            received.is_some_and(|received| received >= deadline)
        })
    }

    /// Starts storing a chunk on `holders`.
    ///
    /// The returned future resolves once a majority has stored the chunk durably. The remaining
    /// writes get a short grace period, and the permit is released when all have ended.
    pub(crate) fn store_chunk(
        self: &Arc<Self>,
        holders: &[NodeId],
        chunk: &Chunk,
        place: Permit,
    ) -> impl Future<Output = Result<ChunkId, RegionError>> + Send + use<> {
        let (own, place) = (self.parts.context.identity.node, Arc::new(place));
        let request = match holders {
            [only] if *only == own => Bytes::new(),
            _ => PeerRequest::Chunks(ChunkRequest::Put(chunk.id().scope(), chunk.bytes().clone())).encode(),
        };
        let (told, stored) = mpsc::channel(holders.len().max(1));
        for node in holders.iter().copied() {
            let (region, place, told) = (Arc::clone(self), Arc::clone(&place), told.clone());
            let (chunk, request) = (chunk.clone(), request.clone());
            tokio::spawn(async move {
                let putting = async {
                    if node == own {
                        return region.keep_uploaded_chunk(chunk).await;
                    }
                    let source = ChunkSource::Node(node);
                    region.ask_for_chunks::<ChunkId>(&source, request).await
                };
                let late = async {
                    told.closed().await;
                    sleep(LATE).await;
                };
                tokio::select! {
                    biased;
                    // The receiver may already be dropped.
                    put = putting => drop(told.send(put).await),
                    () = late => {}
                }
                drop(place);
            });
        }
        // Count in a separate task. The upload awaits earlier chunks first, but the grace period
        // must start as soon as a majority is reached.
        let counting = tokio::spawn(stored_by_majority(holders.len(), stored));
        async move {
            match counting.await {
                Ok(counted) => counted,
                Err(ended) => Err(RegionError::unavailable(ended.to_string())),
            }
        }
    }

    /// Stores a chunk of an upload on this node, unless its owner is far over budget here.
    async fn keep_uploaded_chunk(&self, chunk: Chunk) -> Result<ChunkId, RegionError> {
        let (context, owner) = (&self.parts.context, chunk.id().owner());
        if let Some(budget) = context.chunk_budget(owner) {
            let stored = context.chunks.stored().owner_bytes(owner);
            if stored.map_err(|error| unavailable(&error))? > budget.reject_above {
                context.sweeps.request(owner, false);
                return Err(RegionError::no_room_for_upload());
            }
        }
        self.keep_chunk(chunk).await
    }

    /// Stores a chunk on this node. For a manifest, also schedules a fetch of any missing chunks
    /// that it references.
    pub(crate) async fn keep_chunk(&self, chunk: Chunk) -> Result<ChunkId, RegionError> {
        let context = Arc::clone(&self.parts.context);
        let unsynced = mutation::is_on(Mutation::AnswerBeforeChunk).then(|| chunk.id());
        // Spawned to survive cancellation by the sender. Once a manifest is stored, its references
        // must be indexed and the referenced chunks fetched.
        let keeping = tokio::spawn(async move {
            context.sweeps.protect(context.chunks.stored(), &[chunk.id()]);
            let (id, named) = context.chunks.put(chunk).await?;
            if context.chunk_budget(id.owner()).is_some() {
                context.sweeps.request(id.owner(), false);
            }
            context.new_references.note(named);
            Ok::<_, ChunkError>(id)
        });
        if let Some(id) = unsynced {
            return Ok(id);
        }
        match keeping.await {
            Ok(kept) => kept.map_err(|error| unavailable(&error)),
            Err(ended) => Err(RegionError::unavailable(ended.to_string())),
        }
    }

    /// Reads a local chunk. Returns `None` if it is missing or unreadable. A corrupt chunk is
    /// scheduled to be fetched again.
    pub(crate) async fn own_chunk(&self, id: ChunkId) -> Option<Bytes> {
        let context = &self.parts.context;
        match context.chunks.stored().get(id).await {
            Ok(chunk) => chunk,
            Err(error) => {
                tracing::error!(region = %context.identity.region, %error, "failed to read object chunk; falling back to other nodes");
                if matches!(error, ChunkError::Damaged { .. }) {
                    context.missing_chunks().damaged += 1;
                    context.new_references.note(vec![id]);
                }
                None
            }
        }
    }

    pub(super) async fn answer_about_chunks(&self, from: &PeerNode, request: ChunkRequest) -> Bytes {
        match request {
            ChunkRequest::Get(ids) => {
                let given = self.give_chunks(&ids).await;
                given.unwrap_or_else(|error| encode_answer(&Err::<(), _>(error)))
            }
            ChunkRequest::Has(ids) => encode_answer(&self.has_chunks(&ids).await),
            ChunkRequest::InUse(ids) => encode_answer(&self.in_use_here(ids).await),
            ChunkRequest::Put(..) if from.region != self.region() => {
                let reason = format!(
                    "region {} is not allowed to store object chunks in another region: nothing \
                     was changed",
                    from.region
                );
                let breaches = &self.parts.context.breaches;
                breaches.note(Breach::Administration, from, &reason);
                encode_answer(&Err::<(), _>(RegionError::Invalid(reason)))
            }
            ChunkRequest::Put(scope, bytes) => {
                encode_answer(&self.keep_uploaded_chunk(Chunk::new(scope, bytes)).await)
            }
            ChunkRequest::Lacks(ids) => {
                let lacking = self.parts.context.chunks.lacking(ids).await;
                let lacking = lacking.map(|lacking| lacking.into_values().flatten().collect::<Vec<_>>());
                encode_answer(&lacking.map_err(|error| unavailable(&error)))
            }
        }
    }

    /// Reads the requested chunks in order until their total size reaches the maximum chunk size,
    /// and returns the encoded response.
    async fn give_chunks(&self, ids: &[ChunkId]) -> Result<Bytes, RegionError> {
        // Serve chunks even if this node was removed from its region. They are still valid, and
        // other nodes may be missing them.
        let admission = self.parts.context.admissions.admit(0, None)?;
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        for id in ids {
            let chunk = self.own_chunk(*id).await;
            bytes += chunk.as_ref().map_or(0, Bytes::len);
            chunks.push(chunk);
            // With `>=`, a full-size chunk ends the response.
            if bytes >= limits::CHUNK_BYTES_MAX {
                break;
            }
        }
        admission.count_answer(encode_answer(&Ok::<_, RegionError>(chunks)))
    }
}
