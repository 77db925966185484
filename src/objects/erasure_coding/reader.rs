//! Reads chunks from stripes and from the cold store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::calls;
use atoll_core::format::keys::chunks as keys;
use atoll_core::format::packs;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Chunk, ChunkId, Extent, Pack, PackId, Shard, ShardId, ShardState, Stripe, Tier,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::env::{Clock as _, ColdError, ColdTier};
use atoll_storage::PackLookup;
use atoll_storage::compression::decompress;
use bytes::Bytes;
use futures_util::future::{select_ok, try_join_all};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::erasure_coding::codec;
use crate::erasure_coding::region::{PackRegion, RetirementCause, TIMEOUT, unavailable};

/// Memory that is charged for each cached chunk in addition to its data.
const CACHE_ENTRY_BYTES: u64 = 1024;
/// Maximum time that a read waits for the latest catalog before it tries other regions.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a read also reconstructs a range whose holder has not responded.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// Time after which an availability check also probes the other shards of a stripe.
const PROBE_HEDGE_DELAY: Duration = Duration::from_millis(200);
/// Number of concurrent requests with which one caller checks for cold objects.
const COLD_PROBES_MAX: usize = 16;
/// Typical size of a cached chunk, which determines the size of the cache's tables.
const CACHED_CHUNK_BYTES: u64 = 256 * 1024;

fn rebuilding() -> RequestError {
    RequestError::unavailable(
        "the pack catalog is unavailable: lost slots are being rebuilt; try again later",
    )
}

#[derive(Clone)]
struct ByLength;

impl Weighter<ChunkId, Chunk> for ByLength {
    fn weight(&self, _: &ChunkId, chunk: &Chunk) -> u64 {
        chunk.bytes().len() as u64 + CACHE_ENTRY_BYTES
    }
}

/// Reads the chunks in the region's packs.
pub struct PackReader {
    pub region: Arc<PackRegion>,
    pub cold: Option<ColdTier>,
    /// Recently read warm and cold chunks.
    cache: Cache<ChunkId, Chunk, ByLength>,
    reconstructions: Semaphore,
}

impl PackReader {
    pub fn new(region: Arc<PackRegion>, cold: Option<ColdTier>) -> Self {
        let bytes = region.options.read_cache_bytes;
        Self {
            region,
            cold,
            cache: Cache::with_weighter((bytes / CACHED_CHUNK_BYTES) as usize, bytes, ByLength),
            reconstructions: Semaphore::new(limits::RECONSTRUCTIONS_MAX),
        }
    }

    pub(crate) fn clear_cache(&self) {
        self.cache.clear();
    }

    /// Makes the next read of a chunk access its pack.
    pub fn evict(&self, id: &ChunkId) {
        self.cache.remove(id);
    }

    /// Records that a client has read a chunk of an `INTELLIGENT_TIERING` object.
    pub(crate) fn record_access(&self, id: &ChunkId) {
        let mut set = WriteSet::new();
        set.put(
            Family::Chunks,
            &keys::access(id),
            &packs::encode(&self.region.clock.now()),
        );
        // A lost record only delays a promotion.
        let stats = Arc::clone(&self.region.stats);
        let id = *id;
        let on_written = Box::new(move |_| stats.hints.accessed.extend([id]));
        self.region
            .database
            .committer
            .submit(set, Durability::Deferred, on_written);
    }

    pub async fn locate(&self, ids: &[ChunkId]) -> Result<Vec<Option<(Pack, Extent)>>, RequestError> {
        if !self.region.chunks.has_packs() {
            return Ok(vec![None; ids.len()]);
        }
        let ids = ids.to_vec();
        self.region
            .catalog(move |catalog| ids.iter().map(|id| catalog.locate(id)).collect())
            .await
    }

    /// Returns the pack of each chunk. The pack is unknown if its slot is unreachable, or may be
    /// among the slots that are being rebuilt.
    pub(crate) async fn find(&self, ids: &[ChunkId]) -> Result<Vec<PackLookup>, RequestError> {
        if !self.region.chunks.has_packs() {
            return Ok(vec![PackLookup::Unlisted; ids.len()]);
        }
        let was_rebuilding = self.region.slots().is_rebuilding()?;
        let ids = ids.to_vec();
        let mut found: Vec<PackLookup> = self
            .region
            .catalog(move |catalog| ids.iter().map(|id| catalog.find(id)).collect())
            .await?;
        if was_rebuilding || self.region.slots().is_rebuilding()? {
            for lookup in &mut found {
                if matches!(lookup, PackLookup::Unlisted) {
                    *lookup = PackLookup::Unknown;
                }
            }
        }
        Ok(found)
    }

    /// Like [`Self::locate`], but first tries to bring the local catalog up to date.
    async fn locate_latest(&self, ids: &[ChunkId]) -> Result<Vec<Option<(Pack, Extent)>>, RequestError> {
        if self.region.chunks.has_packs() {
            let _ = timeout(CATCH_UP_TIMEOUT, self.region.catch_up()).await;
        }
        self.locate(ids).await
    }

    /// Reads a chunk if the local catalog lists it in an active stripe, in which case it probably
    /// has no replicas. Returns `None` on any failure.
    pub(crate) async fn read_striped(&self, id: ChunkId) -> Option<Chunk> {
        let (pack, extent) = self.locate(&[id]).await.ok()?.pop()??;
        if pack.is_active() && pack.stripe.is_some() {
            self.read_cached(id, &pack, extent).await.ok()
        } else {
            None
        }
    }

    /// Reads a chunk from any pack. Returns `None` if no pack can supply it.
    pub async fn read(&self, id: ChunkId) -> Option<Chunk> {
        let mut failed = None;
        // A pack can be replaced during the read.
        loop {
            let location = self.locate_latest(&[id]).await.ok()?.pop()??;
            if failed.as_ref() == Some(&location) {
                return None;
            }
            let (pack, extent) = &location;
            match self.read_cached(id, pack, *extent).await {
                Ok(chunk) => return Some(chunk),
                Err(error) => tracing::debug!(%id, %error, "failed to read a chunk from a pack"),
            }
            failed = Some(location);
        }
    }

    /// Explains why the pack that has a chunk cannot supply it, or returns `None` if there is none.
    pub(crate) async fn explain_failure(&self, id: ChunkId) -> Option<RequestError> {
        let location = match self.locate(&[id]).await {
            Ok(mut located) => located.pop()?,
            Err(error) => return Some(RequestError::unavailable(error.to_string())),
        };
        let Some((pack, _)) = location else {
            return self.region.slots().is_rebuilding().ok()?.then(rebuilding);
        };
        let cause = match pack.tier {
            Tier::Cold if pack.is_lost() => "it is missing from the cold store, or corrupt",
            Tier::Cold => "the cold store cannot be read",
            _ => "too few of its shards are readable",
        };
        Some(RequestError::unavailable(format!(
            "the object data in pack {} is unavailable because {cause}, and no other reachable region \
             has it: try again later; an operator can check `atoll storage status` and `atoll verify`",
            pack.id
        )))
    }

    async fn read_cached(&self, id: ChunkId, pack: &Pack, extent: Extent) -> Result<Chunk, RequestError> {
        if let Some(chunk) = self.cache.get(&id) {
            return Ok(chunk);
        }
        let chunk = Box::pin(self.read_at(id, pack, extent)).await?;
        if pack.tier != Tier::Hot {
            self.cache.insert(id, chunk.clone());
        }
        Ok(chunk)
    }

    /// Reads and verifies a chunk at a known location.
    pub(crate) async fn read_at(
        &self,
        id: ChunkId,
        pack: &Pack,
        extent: Extent,
    ) -> Result<Chunk, RequestError> {
        let stored = match &pack.stripe {
            Some(stripe) => {
                let pieces = stripe.pieces(extent.range());
                match &try_join_all(pieces.map(|(index, range)| self.read_piece(stripe, index, range)))
                    .await?[..]
                {
                    [only] => only.clone(),
                    pieces => pieces.concat().into(),
                }
            }
            None => self.read_cold(pack, extent).await?,
        };
        let verify = move || Some(Chunk::new(id.scope(), decompress(stored, extent.len as usize)?));
        let chunk = self.region.database.blocking.run(verify).await?;
        if let Some(chunk) = chunk.filter(|chunk| chunk.id() == id) {
            return Ok(chunk);
        }
        let reason = format!("chunk {id} in pack {} is corrupt", pack.id);
        if pack.tier == Tier::Cold {
            self.mark_cold_pack_lost(pack, &reason).await;
        }
        Err(RequestError::unavailable(reason))
    }

    /// Reads a range of a data shard, and reconstructs the range if the shard is unreadable or its
    /// holder is slow.
    async fn read_piece(
        &self,
        stripe: &Stripe,
        index: usize,
        range: Range<u32>,
    ) -> Result<Bytes, RequestError> {
        let shard = &stripe.shards[index];
        let rebuilt = self.rebuild_piece(stripe, index, range.clone()).boxed();
        if !self.region.reachable().contains(&shard.node) {
            return rebuilt.await;
        }
        let mut direct = self.region.read_shard(shard, range).boxed();
        match timeout(HEDGE_DELAY, &mut direct).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(_)) => rebuilt.await,
            Err(_) => select_ok([direct, rebuilt]).await.map(|(bytes, _)| bytes),
        }
    }

    async fn rebuild_piece(
        &self,
        stripe: &Stripe,
        index: usize,
        range: Range<u32>,
    ) -> Result<Bytes, RequestError> {
        let _permit = self.reconstructions.acquire().await;
        let alignment = limits::SHARD_ALIGNMENT_BYTES;
        let aligned = range.start / alignment * alignment..range.end.next_multiple_of(alignment);
        let skipped = (range.start - aligned.start) as usize;
        let rebuilt = self.reconstruct(stripe, &[index], aligned).await?;
        self.region.stats.tally.lock().degraded_reads += 1;
        Ok(rebuilt[0].slice(skipped..skipped + range.len()))
    }

    /// Computes an aligned range of the shards at the indexes `wanted` from the other shards.
    pub(crate) async fn reconstruct(
        &self,
        stripe: &Stripe,
        wanted: &[usize],
        range: Range<u32>,
    ) -> Result<Vec<Bytes>, RequestError> {
        let scheme = stripe.scheme;
        let reachable = self.region.reachable();
        let mut sources: Vec<usize> = (0..stripe.shards.len()).collect();
        sources.retain(|index| reachable.contains(&stripe.shards[*index].node));
        sources.sort_by_key(|index| wanted.contains(index));
        let mut sources = sources.into_iter();
        let read = |index: usize| {
            let reading = self.region.read_shard(&stripe.shards[index], range.clone());
            async move { (index, reading.await) }
        };
        let mut reads: FuturesUnordered<_> = sources.by_ref().take(scheme.data.into()).map(read).collect();
        let mut shards = vec![None; stripe.shards.len()];
        while let Some((index, result)) = reads.next().await {
            match result {
                Ok(bytes) => shards[index] = Some(bytes),
                Err(_) => reads.extend(sources.next().map(read)),
            }
        }
        let count = shards.iter().flatten().count();
        let wanted = wanted.to_vec();
        let decoded = self
            .region
            .database
            .blocking
            .run(move || codec::decode(scheme, &shards, &wanted));
        decoded.await?.ok_or_else(|| {
            let pack = stripe.shards[0].id.pack;
            RequestError::unavailable(format!(
                "only {count} shards of the {scheme} pack {pack} are readable"
            ))
        })
    }

    async fn read_cold(&self, pack: &Pack, extent: Extent) -> Result<Bytes, RequestError> {
        let (cold, path) = self.cold_path(pack.id).await?;
        let read = self
            .on_cold(TIMEOUT, cold.store.read(&path, extent.range()))
            .await;
        if let Err(error @ (ColdError::Corrupt(_) | ColdError::Missing(_))) = &read {
            self.mark_cold_pack_lost(pack, &error.to_string()).await;
        }
        read.map_err(unavailable)
    }

    async fn mark_cold_pack_lost(&self, pack: &Pack, error: &str) {
        if pack.is_active()
            && let Ok(Some(_)) = Box::pin(self.region.retire(pack, RetirementCause::Lost)).await
        {
            tracing::error!(pack = %pack.id, %error, "a cold pack is unreadable; fetching its chunks from other regions");
        }
    }

    /// Returns the cold tier and the path of a pack in it.
    pub(crate) async fn cold_path(&self, pack: PackId) -> Result<(&ColdTier, String), RequestError> {
        let unconfigured = "this node has no cold tier: add [region.cold] to its regions.toml";
        let cold = self
            .cold
            .as_ref()
            .ok_or_else(|| RequestError::unavailable(unconfigured))?;
        Ok((cold, cold.path(self.region.catalog_id().await?, pack)))
    }

    /// Awaits a request to the cold store, and records whether the store is available.
    pub(crate) async fn on_cold<T>(
        &self,
        limit: Duration,
        request: impl Future<Output = Result<T, ColdError>>,
    ) -> Result<T, ColdError> {
        let timed_out =
            |limit: Duration| ColdError::Unavailable(format!("no response within {} s", limit.as_secs()));
        let mut request = pin!(request);
        let slow = limit / 4;
        let result = if let Ok(result) = timeout(slow, &mut request).await {
            result
        } else {
            // Recorded early, because a client's read cancels the request before the limit.
            self.region.set_cold_error(Some(timed_out(slow).to_string()));
            let rest = timeout(limit.saturating_sub(slow), request).await;
            rest.unwrap_or_else(|_| Err(timed_out(limit)))
        };
        let error = result
            .as_ref()
            .err()
            .filter(|error| matches!(error, ColdError::Unavailable(_)));
        self.region.set_cold_error(error.map(ToString::to_string));
        result
    }

    pub(crate) async fn is_in_cold_store(&self, pack: PackId) -> Result<bool, RequestError> {
        let (cold, path) = self.cold_path(pack).await?;
        self.on_cold(TIMEOUT, cold.store.exists(&path))
            .await
            .map_err(unavailable)
    }

    /// Returns whether every chunk of a pack can be read.
    pub(crate) async fn is_intact(&self, pack: &Pack) -> Result<bool, RequestError> {
        let id = pack.id;
        for (chunk, extent) in self.region.catalog(move |catalog| catalog.contents(id)).await? {
            if Box::pin(self.read_at(chunk, pack, extent)).await.is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the states of shards. Omits the shards of holders that do not respond.
    pub async fn probe(&self, shards: Vec<Shard>) -> BTreeMap<ShardId, ShardState> {
        probe_each(&self.region, &shards).concat().await
    }

    /// Returns, for up to [`limits::CHUNK_PAGE_MAX`] chunks, whether a pack can supply each.
    ///
    /// # Errors
    /// Fails if a chunk is in the cold store and the store is unavailable.
    pub(crate) async fn available(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RequestError> {
        let located = self.locate(ids).await?;
        let available = self.available_at(&located).await?;
        if !available.contains(&false) {
            return Ok(available);
        }
        match self.locate_latest(ids).await? {
            latest if latest == located => Ok(available),
            latest => self.available_at(&latest).await,
        }
    }

    /// Like [`Self::available`], for callers that treat `false` as evidence of a loss. Fails instead
    /// of returning `false` while lost slots of the catalog are being rebuilt.
    pub(crate) async fn confirm_available(&self, ids: &[ChunkId]) -> Result<Vec<bool>, RequestError> {
        let was_rebuilding = self.region.slots().is_rebuilding()?;
        let available = Box::pin(self.available(ids)).await?;
        if available.contains(&false) && (was_rebuilding || self.region.slots().is_rebuilding()?) {
            return Err(rebuilding());
        }
        Ok(available)
    }

    async fn available_at(&self, located: &[Option<(Pack, Extent)>]) -> Result<Vec<bool>, RequestError> {
        fn pieces((pack, extent): &(Pack, Extent)) -> impl Iterator<Item = Shard> {
            let stripes = pack.stripe.iter();
            stripes.flat_map(|stripe| {
                stripe
                    .pieces(extent.range())
                    .map(|(index, _)| stripe.shards[index])
            })
        }
        let is_present =
            |states: &BTreeMap<_, _>, shard: &Shard| states.get(&shard.id) == Some(&ShardState::Present);
        let is_readable = |states: &BTreeMap<_, _>, location @ (pack, _): &(Pack, Extent)| {
            let present = pack.shards().iter().filter(|shard| is_present(states, shard));
            pieces(location).all(|shard| is_present(states, &shard))
                || pack
                    .stripe
                    .as_ref()
                    .is_some_and(|stripe| present.count() >= stripe.scheme.data.into())
        };
        let direct = self.probe(located.iter().flatten().flat_map(pieces).collect());
        let mut states = timeout(PROBE_HEDGE_DELAY, direct).await.unwrap_or_default();
        let mut uncertain: Vec<_> = located.iter().flatten().collect();
        uncertain.retain(|location| !is_readable(&states, location));
        let shards = uncertain.iter().flat_map(|(pack, _)| pack.shards());
        let mut responses = probe_each(&self.region, &shards.copied().collect::<Vec<_>>());
        while !uncertain.is_empty()
            && let Some(response) = responses.next().await
        {
            states.extend(response);
            uncertain.retain(|location| !is_readable(&states, location));
        }
        let cold: BTreeSet<PackId> = located
            .iter()
            .flatten()
            .filter(|(pack, _)| pack.stripe.is_none())
            .map(|(pack, _)| pack.id)
            .collect();
        let checks = cold
            .into_iter()
            .map(|id| async move { self.is_in_cold_store(id).await.map(|exists| (id, exists)) });
        let checks = stream::iter(checks.collect::<Vec<_>>()).buffered(COLD_PROBES_MAX);
        let cold: BTreeMap<PackId, bool> = checks.try_collect().await?;
        let is_available = |location @ (pack, _): &(Pack, Extent)| match pack.stripe {
            None => cold[&pack.id] && !pack.is_lost(),
            Some(_) => is_readable(&states, location),
        };
        Ok(located
            .iter()
            .map(|location| location.as_ref().is_some_and(is_available))
            .collect())
    }

    /// Removes the chunks that are in an active pack from `ids`. Such a chunk is as durable as a
    /// chunk on a majority of replicas.
    pub(crate) async fn retain_unpacked(&self, ids: &mut Vec<ChunkId>) -> Result<(), RequestError> {
        let found = self.find(ids).await?;
        if found.iter().any(|lookup| matches!(lookup, PackLookup::Packed(_))) {
            self.region.catch_up().await?;
            let mut found = self.find(ids).await?.into_iter();
            ids.retain(|_| !matches!(found.next(), Some(PackLookup::Packed(pack)) if pack.is_active()));
        }
        Ok(())
    }
}

/// Yields the states of shards, one holder at a time.
pub(super) fn probe_each<'a>(
    region: &'a PackRegion,
    shards: &[Shard],
) -> impl Stream<Item = BTreeMap<ShardId, ShardState>> + Unpin + use<'a> {
    let reachable = region.reachable();
    let mut by_node = BTreeMap::<NodeId, BTreeSet<ShardId>>::new();
    for shard in shards.iter().filter(|shard| reachable.contains(&shard.node)) {
        by_node.entry(shard.node).or_default().insert(shard.id);
    }
    let calls = by_node.into_iter().map(|(node, ids)| async move {
        let request = calls::ProbeShards(ids.iter().copied().collect());
        let states = region.call(node, request).await;
        ids.into_iter().zip(states.unwrap_or_default()).collect()
    });
    calls.collect::<FuturesUnordered<_>>()
}
