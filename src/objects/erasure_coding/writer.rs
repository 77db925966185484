//! Creates packs from replicas and from the chunks of other packs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Chunk, ChunkId, Extent, Pack, PackChange, PackContents, PackDescription, PackId, PackState, Scheme,
    Shard, ShardId, Stripe, Tier,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::{ColdError, Entropy};
use atoll_storage::compression::compress;
use atoll_storage::crc64;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::erasure_coding::codec;
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::{PackRegion, TIMEOUT, unavailable};

/// Number of chunks that are read concurrently for a new pack.
const READS_MAX: usize = 4;
/// Timeout for transferring a cold pack, which allows for 1 Mbit/s.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(150);

/// A chunk that is waiting to be written to a pack.
pub struct Queued {
    pub id: ChunkId,
    /// The pack that had the chunk when it was queued. The chunk is skipped if that has changed.
    pub source: Option<PackId>,
    pub len: u32,
}

/// Chunks in the order in which they will be packed.
#[derive(Default)]
pub struct PackQueue {
    /// The value of [`PackWriter::generation`] before the chunks were found to be referenced.
    generation: u64,
    /// Chunks by destination, and by whether their owner has a quota. Those chunks get separate
    /// packs, which are deleted sooner.
    batches: BTreeMap<(Tier, bool), Vec<Queued>>,
}

impl PackQueue {
    pub fn len(&self) -> usize {
        self.batches.values().map(Vec::len).sum()
    }

    pub(crate) fn take_all(&mut self) -> Vec<Queued> {
        std::mem::take(&mut self.batches)
            .into_values()
            .flatten()
            .collect()
    }

    /// Drops the batches for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(&[Queued]) -> bool) {
        self.batches.retain(|_, batch| keep(batch));
    }
}

/// Writes one pack at a time, which bounds the memory to about three times the size of a pack.
pub struct PackWriter {
    pub region: Arc<PackRegion>,
    pub reader: Arc<PackReader>,
    quotas: Arc<Quotas>,
    pub(super) entropy: Arc<dyn Entropy>,
    /// Locked while a pack is written. An erasure increments it to invalidate all queues, which may
    /// contain erased chunks.
    generation: Mutex<u64>,
}

impl PackWriter {
    pub fn new(reader: Arc<PackReader>, quotas: Arc<Quotas>, entropy: Arc<dyn Entropy>) -> Self {
        Self {
            region: Arc::clone(&reader.region),
            reader,
            quotas,
            entropy,
            generation: Mutex::new(0),
        }
    }

    pub(crate) async fn new_queue(&self) -> PackQueue {
        PackQueue {
            generation: *self.generation.lock().await,
            batches: BTreeMap::new(),
        }
    }

    /// Waits until the pack that is being written, if any, is active or has failed.
    pub(crate) async fn wait_for_current_write(&self) {
        let _idle = self.generation.lock().await;
    }

    /// Waits for the current write, and prevents the existing queues from being written.
    pub(crate) async fn invalidate_queues(&self) {
        *self.generation.lock().await += 1;
    }

    pub(crate) fn has_quota(&self, id: &ChunkId) -> bool {
        self.quotas.chunk_budget(id.owner()).is_some()
    }

    pub fn push(&self, queue: &mut PackQueue, tier: Tier, chunk: Queued) {
        queue
            .batches
            .entry((tier, self.has_quota(&chunk.id)))
            .or_default()
            .push(chunk);
    }

    /// Returns the tier that stores data for `tier`. Without a cold store, cold data is warm.
    pub(crate) fn effective_tier(&self, tier: Tier) -> Tier {
        let is_draining = self
            .region
            .config
            .cold
            .as_ref()
            .is_some_and(|cold| cold.is_draining);
        if self.reader.cold.is_none() || is_draining {
            tier.min(Tier::Warm)
        } else {
            tier
        }
    }

    /// Empties a queue, and returns whether a pack was written. A tier that fails does not block
    /// the other tiers.
    pub async fn flush(&self, queue: &mut PackQueue) -> Result<bool, RequestError> {
        let mut has_written = false;
        let mut result = Ok(());
        for ((tier, _), batch) in std::mem::take(&mut queue.batches) {
            match Box::pin(self.write_batch(tier, &batch, queue.generation)).await {
                Ok(written) => has_written |= written,
                Err(error) => result = Err(error),
            }
        }
        result.map(|()| has_written)
    }

    async fn write_batch(
        &self,
        tier: Tier,
        mut batch: &[Queued],
        generation: u64,
    ) -> Result<bool, RequestError> {
        let mut has_written = false;
        while !batch.is_empty() {
            let current = self.generation.lock().await;
            if *current != generation {
                break;
            }
            let started = Instant::now();
            let id = PackId(self.entropy.next_u64());
            let placement = self.place(tier, id).await?;
            let scheme = placement.as_ref().map(|(scheme, _)| *scheme);
            let count = fitting(batch.iter().map(|chunk| chunk.len as usize), scheme);
            let chunks = self.read_chunks(&batch[..count]).await?;
            batch = &batch[count..];
            if !chunks.is_empty() {
                has_written |= self.write(id, tier, placement, chunks).await?;
            }
            drop(current);
            self.region.throttle(started).await;
        }
        Ok(has_written)
    }

    /// Writes some chunks of `source` to a stripe with the same scheme and holders, even if those
    /// are full. `queue` must have been created before the chunks were found to be referenced.
    pub(crate) async fn write_beside(
        &self,
        source: &Pack,
        chunks: &[Queued],
        queue: &PackQueue,
    ) -> Result<(), RequestError> {
        let generation = self.generation.lock().await;
        let Some(stripe) = source.stripe.as_ref().filter(|_| *generation == queue.generation) else {
            return Ok(());
        };
        let chunks = self.read_chunks(chunks).await?;
        if !chunks.is_empty() {
            let holders = stripe.shards.iter().map(|shard| shard.node).collect();
            let id = PackId(self.entropy.next_u64());
            self.write(id, source.tier, Some((stripe.scheme, holders)), chunks)
                .await?;
        }
        Ok(())
    }

    /// Packs chunks that were recovered from unlisted data. Returns whether a pack was written.
    pub(crate) async fn write_chunks(
        &self,
        tier: Tier,
        mut chunks: Vec<Chunk>,
    ) -> Result<bool, RequestError> {
        let tier = self.effective_tier(tier);
        let mut has_written = false;
        while !chunks.is_empty() {
            let _writing = self.generation.lock().await;
            let id = PackId(self.entropy.next_u64());
            let placement = self.place(tier, id).await?;
            let scheme = placement.as_ref().map(|(scheme, _)| *scheme);
            let count = fitting(chunks.iter().map(|chunk| chunk.bytes().len()), scheme);
            let packed = chunks.drain(..count).collect();
            has_written |= self.write(id, tier, placement, packed).await?;
        }
        Ok(has_written)
    }

    /// Returns the scheme and the holders of a new pack, or `None` for a cold pack.
    async fn place(&self, tier: Tier, id: PackId) -> Result<Option<(Scheme, Vec<NodeId>)>, RequestError> {
        match tier {
            Tier::Cold => Ok(None),
            _ => RegionLayout::load(&self.region).await.place(tier, id).map(Some),
        }
    }

    /// Reads the queued chunks that have not moved. A later scan finds the unreadable chunks again.
    async fn read_chunks(&self, queued: &[Queued]) -> Result<Vec<Chunk>, RequestError> {
        let ids: Vec<ChunkId> = queued.iter().map(|chunk| chunk.id).collect();
        let mut unmoved = Vec::new();
        let mut locations = Vec::new();
        for (chunk, location) in queued.iter().zip(self.reader.locate(&ids).await?) {
            if location.as_ref().map(|(pack, _)| pack.id) == chunk.source {
                unmoved.push(chunk.id);
                locations.push(location);
            }
        }
        let replicas = self.read_replicas(unmoved.clone()).await?;
        let mut reads = Vec::new();
        for ((id, replica), location) in unmoved.into_iter().zip(replicas).zip(locations) {
            reads.push(self.replica_or_packed(id, replica, location));
        }
        let mut reads = stream::iter(reads).buffered(READS_MAX);
        let mut chunks = Vec::new();
        while let Some(read) = reads.next().await {
            match read {
                Ok(chunk) => chunks.extend(chunk),
                // Each further read would wait for the same timeout.
                Err(error) if self.region.is_cold_store_failing() => return Err(error),
                Err(error) => tracing::debug!(%error, "failed to read a chunk for a new pack"),
            }
        }
        Ok(chunks)
    }

    /// Reads local replicas in a few batches. On a busy node, a thread handoff for each chunk would
    /// make packing slower than uploading.
    async fn read_replicas(&self, ids: Vec<ChunkId>) -> Result<Vec<Option<Chunk>>, RequestError> {
        let mut reads = Vec::new();
        for batch in ids.chunks(ids.len().div_ceil(READS_MAX).max(1)) {
            reads.push(self.region.chunks.stored().get_many(batch));
        }
        let batches = join_all(reads).await;
        let hashing = self.region.database.blocking.run(move || {
            let mut chunks = Vec::new();
            for (id, bytes) in ids.into_iter().zip(batches.into_iter().flatten()) {
                let chunk = bytes.map(|bytes| Chunk::new(id.scope(), bytes));
                chunks.push(chunk.filter(|chunk| chunk.id() == id));
            }
            chunks
        });
        Ok(hashing.await?)
    }

    async fn replica_or_packed(
        &self,
        id: ChunkId,
        replica: Option<Chunk>,
        location: Option<(Pack, Extent)>,
    ) -> Result<Option<Chunk>, RequestError> {
        match (replica, location) {
            (None, Some((pack, extent))) => Box::pin(self.reader.read_at(id, &pack, extent)).await.map(Some),
            (replica, _) => Ok(replica),
        }
    }

    /// Writes and activates a pack. Returns `false` if another node has aborted it.
    async fn write(
        &self,
        id: PackId,
        tier: Tier,
        placement: Option<(Scheme, Vec<NodeId>)>,
        chunks: Vec<Chunk>,
    ) -> Result<bool, RequestError> {
        let intent = Pack {
            id,
            revision: 1,
            tier,
            state: PackState::Writing(self.region.identity.node),
            is_moving: false,
            stripe: None,
        };
        if !self
            .region
            .commit(PackChange::Put(intent.clone(), Vec::new()))
            .await?
        {
            return Ok(false);
        }
        // Only the writer can be sure that a failed pack was never active, and commit its deletion.
        // After a crash, the compactor aborts the pack, and its data is quarantined.
        let mut active = intent.with_state(PackState::Active);
        let contents = if let Some((scheme, holders)) = placement {
            let written = self.write_stripe(&intent, scheme, holders, chunks).await?;
            active.stripe = Some(written.stripe);
            written.contents
        } else {
            let uploaded = self.upload(id, chunks).await;
            if uploaded.is_err() {
                self.region.destroy(id, intent.revision, Vec::new()).await?;
            }
            uploaded?
        };
        self.region.commit(PackChange::Put(active, contents)).await
    }

    async fn write_stripe(
        &self,
        pack: &Pack,
        scheme: Scheme,
        holders: Vec<NodeId>,
        chunks: Vec<Chunk>,
    ) -> Result<PackDescription, RequestError> {
        let level = self.region.options.compression_level;
        let id = pack.id;
        let revision = pack.revision;
        let encode = move || {
            let size: usize = chunks.iter().map(|chunk| chunk.bytes().len()).sum();
            let padding = usize::from(scheme.data) * limits::SHARD_ALIGNMENT_BYTES as usize;
            let mut bytes = Vec::with_capacity(size + padding);
            let mut contents = PackContents::new();
            for chunk in chunks {
                let stored = compress(chunk.bytes(), level);
                let extent = Extent {
                    offset: bytes.len() as u32,
                    stored_len: stored.len() as u32,
                    len: chunk.bytes().len() as u32,
                };
                contents.push((chunk.id(), extent));
                bytes.extend_from_slice(&stored);
            }
            let data = codec::encode(scheme, bytes);
            let shards = (0..).zip(holders).zip(&data).map(|((index, node), bytes)| Shard {
                id: ShardId {
                    pack: id,
                    index,
                    revision,
                },
                node,
                checksum: crc64(&[bytes]),
            });
            (shards.collect::<Vec<_>>(), data, contents)
        };
        let (shards, data, contents) = self.region.database.blocking.run_background(encode).await?;
        let shard_bytes = data[0].len() as u32;
        let description = PackDescription {
            catalog: self.region.catalog_id().await?,
            tier: pack.tier,
            stripe: Stripe {
                scheme,
                shard_bytes,
                shards,
            },
            contents,
        };
        let shards = &description.stripe.shards;
        if let Err(error) = self.region.put_shards(&description, shards, data).await {
            if self.region.destroy(id, revision, Vec::new()).await? {
                self.region.discard(shards).await;
            }
            return Err(error);
        }
        Ok(description)
    }

    /// Uploads a cold pack. The store verifies the upload's signed hash. Reading the last chunk
    /// back also proves that the object is complete and that this node may read it.
    async fn upload(&self, id: PackId, chunks: Vec<Chunk>) -> Result<PackContents, RequestError> {
        let (cold, path) = self.reader.cold_path(id).await?;
        let blobs = chunks
            .iter()
            .map(|chunk| (chunk.id(), chunk.bytes().clone()))
            .collect();
        let ranges = self
            .reader
            .on_cold(UPLOAD_TIMEOUT, cold.store.put(&path, blobs))
            .await
            .map_err(unavailable)?;
        let (last, range) = chunks
            .last()
            .zip(ranges.last())
            .ok_or_else(|| RequestError::internal("the pack has no chunks"))?;
        let stored = self
            .reader
            .on_cold(TIMEOUT, cold.store.read(&path, range.clone()))
            .await;
        if stored.map_err(unavailable)? != last.bytes() {
            return Err(unavailable(ColdError::Corrupt(path)));
        }
        let extents = chunks.iter().zip(ranges).map(|(chunk, range)| {
            let extent = Extent {
                offset: range.start,
                stored_len: range.len() as u32,
                len: chunk.bytes().len() as u32,
            };
            (chunk.id(), extent)
        });
        Ok(extents.collect())
    }
}

/// Returns how many chunks fit into one stripe, or into a cold pack if there is no scheme.
fn fitting(sizes: impl Iterator<Item = usize>, scheme: Option<Scheme>) -> usize {
    let stripe_bytes = |scheme: Scheme| usize::from(scheme.data) * limits::SHARD_BYTES_MAX;
    let capacity = scheme.map_or(limits::COLD_PACK_BYTES_MAX, stripe_bytes);
    let mut total = 0;
    let fitting = sizes.take(limits::PACK_CHUNKS_MAX).take_while(|size| {
        total += size;
        total <= capacity
    });
    fitting.count()
}
