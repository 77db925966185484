//! Chunks of objects, on this node and on others: who is to have them, who can be asked for them, and what nodes are answered.
//!
//! The nodes of a region store chunks for each other. Other regions only get them, by their hashes (decision 0034).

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
/// Nodes of another region that are asked for a chunk, who leads its partition first: the others may be getting it from there.
const NODES_ASKED: usize = 3;
/// How long the last nodes may still take for a chunk that a majority has: one that is much slower gets it later, and must not hold up the uploads
/// that wait for its place.
const LATE: Duration = Duration::from_secs(1);

/// A node that may have chunks.
pub(crate) enum ChunkSource {
    /// Of this region.
    Node(NodeId),
    /// Of another one.
    Link(Arc<dyn Connection>),
}

/// Nothing was stored, or it cannot be read now.
fn unavailable(error: &ChunkError) -> RegionError {
    RegionError::unavailable(error.to_string())
}

fn no_answer(error: CallError) -> RegionError {
    RegionError::unavailable(error.reason)
}

/// What another node has answered about chunks.
fn decode<T: DeserializeOwned>(answered: Result<Bytes, CallError>) -> Result<T, RegionError> {
    decode_answer::<Result<T, RegionError>>(&answered.map_err(no_answer)?)?
}

/// The chunk that a majority of so many nodes says it has stored.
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
        // `>`: the first time that it is so.
        if let Some(chunk) = chunk.filter(|_| count > nodes / 2) {
            return Ok(chunk);
        }
    }
    let nobody =
        || RegionError::unavailable("too few nodes in this region stored the object data: try again");
    Err(failed.unwrap_or_else(nobody))
}

impl LocalRegion {
    /// The nodes of this region that are to have the chunks of a partition.
    pub(crate) fn chunk_holders(&self, partition: PartitionId) -> Vec<NodeId> {
        match &self.parts.groups {
            Some(groups) => groups.planned_voters(partition),
            None => vec![self.parts.context.identity.node],
        }
    }

    /// Who can be asked for chunks of a partition: those who are to have it, then all others of this region, where it may have been before. Other
    /// regions, if they may be asked, come behind them, the nearest first.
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

    /// Gets chunks of another node, in the order of the ids: none where it lacks one. It may answer for the first ones only, but for one at
    /// least.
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
        // Hashing a megabyte takes a third of a millisecond.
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

    /// Which of the chunks a node has, be it this one.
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

    /// Those of the chunks that other nodes of this region need and have not got yet, such as those that have taken over a partition from this one.
    /// Who is there and does not answer may lack all of them.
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

    /// Begins to have some nodes of this region store a chunk. What is returned ends when a majority of them has it durably. The others go on for a
    /// moment; when all have ended, the place is given back.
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
                    // Nobody may be waiting any more.
                    put = putting => drop(told.send(put).await),
                    () = late => {}
                }
                drop(place);
            });
        }
        // A task of its own: an upload waits for other chunks first, and the last nodes must hear that a majority is there.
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

    /// Stores a chunk on this node. What it names, if it is a manifest, and is not here, is got from others soon.
    pub(crate) async fn keep_chunk(&self, chunk: Chunk) -> Result<ChunkId, RegionError> {
        let context = Arc::clone(&self.parts.context);
        let unsynced = mutation::is_on(Mutation::AnswerBeforeChunk).then(|| chunk.id());
        // A task of its own, since whoever has sent it may go: a manifest that is stored all the same must have its references, and what it names
        // must be looked for.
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

    /// A chunk of this node; none if it is not here. One that is damaged is not, and is got from others soon.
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

    /// As many of the chunks as have the length of one, and the last one.
    async fn give_chunks(&self, ids: &[ChunkId]) -> Result<Bytes, RegionError> {
        // Also where this node was removed from its region: what it gives is right, and others may lack it.
        let admission = self.parts.context.admissions.admit(0, None)?;
        let (mut chunks, mut bytes) = (Vec::new(), 0);
        for id in ids {
            let chunk = self.own_chunk(*id).await;
            bytes += chunk.as_ref().map_or(0, Bytes::len);
            chunks.push(chunk);
            // `>=`: a long one goes alone.
            if bytes >= limits::CHUNK_BYTES_MAX {
                break;
            }
        }
        admission.count_answer(encode_answer(&Ok::<_, RegionError>(chunks)))
    }
}
