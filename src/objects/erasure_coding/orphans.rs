//! Decides whether stored data that the catalog does not list is adopted, kept or deleted
//! (decision 0096).
//!
//! Data that a row needs is adopted, even if it has a deletion record, because the pack that
//! replaced it may have been lost with a restored disk. Other data is deleted only if it has a
//! deletion record, its quarantine is over, or an erasure finds no unknown chunk in it.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_core::model::objects::{
    Amount, Chunk, ChunkId, ChunkOwner, Pack, PackChange, PackContents, PackId, Remainder, SlotSet, Tier,
    UnknownKind,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::Clock as _;
use atoll_storage::{QuarantineStore, crc64};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::PackRegion;
use crate::erasure_coding::writer::PackWriter;

/// The region's need for the chunks of an unlisted pack.
#[derive(Default)]
pub(crate) struct Need {
    /// Chunks that must be kept, but that no replica and no listed pack can supply.
    pub(crate) missing: BTreeSet<ChunkId>,
    /// Chunks that a listed pack can supply.
    pub(crate) packed: BTreeSet<ChunkId>,
    /// Owners of the unreferenced chunks.
    garbage_owners: BTreeSet<ChunkOwner>,
    /// Whether an unreferenced chunk has neither a release record nor a listed pack.
    has_unknown: bool,
}

/// The data that one scan has left in quarantine.
#[derive(Default)]
pub(crate) struct Held {
    pub(super) packs: BTreeSet<PackId>,
    amount: Amount,
}

impl Held {
    pub(crate) fn add(&mut self, pack: PackId, bytes: u64) {
        self.packs.insert(pack);
        self.amount.record(bytes);
    }

    /// Like [`Self::add`], but leaves the reporting of packs outside `share` to other nodes.
    pub(crate) fn add_within(&mut self, share: SlotSet, pack: PackId, bytes: u64) {
        self.packs.insert(pack);
        if share.contains(pack.bucket()) {
            self.amount.record(bytes);
        }
    }

    /// Reports the result of a complete scan, and removes the records of all other packs.
    pub(crate) async fn finish(
        &self,
        kind: UnknownKind,
        quarantine: &QuarantineStore,
    ) -> Result<(), RequestError> {
        quarantine.set_amount(kind, self.amount);
        for id in quarantine.held(kind).await?.difference(&self.packs) {
            quarantine.remove(kind, *id).await;
        }
        Ok(())
    }
}

/// The rules that the scans of the disks and of the cold store share.
pub(crate) struct Orphans<'a> {
    pub(crate) region: &'a PackRegion,
    pub(crate) reader: &'a PackReader,
    pub(crate) quarantine: &'a QuarantineStore,
    writer: &'a PackWriter,
    /// The owners whose unreferenced chunks an erasure must remove.
    erased: Option<&'a BTreeSet<ChunkOwner>>,
    /// The data that this scan has kept, although it may contain erased chunks.
    pub(crate) remainder: Mutex<Remainder>,
    /// The result of [`PackRegion::is_all_data_listed`] for this scan.
    is_all_listed: OnceCell<bool>,
}

impl<'a> Orphans<'a> {
    pub(crate) fn new(writer: &'a PackWriter, erased: Option<&'a BTreeSet<ChunkOwner>>) -> Self {
        Self {
            region: &writer.region,
            reader: &writer.reader,
            quarantine: &writer.region.chunks.quarantine,
            writer,
            erased,
            remainder: Mutex::default(),
            is_all_listed: OnceCell::new(),
        }
    }

    /// Returns whether this node has been unable to fetch a referenced chunk for some time.
    pub(crate) fn is_data_missing(&self) -> bool {
        let age_ms = self
            .region
            .chunks
            .backlog()
            .oldest_age_ms(self.region.clock.tick());
        Duration::from_millis(age_ms) > self.region.options.pack_interval
    }

    /// Queries the reachable nodes. Rows on other nodes may need further chunks.
    pub(crate) async fn need(&self, contents: &PackContents) -> Result<Need, RequestError> {
        let mut need = Need::default();
        for page in contents.chunks(limits::CHUNK_PAGE_MAX) {
            let ids: Vec<ChunkId> = page.iter().map(|(id, _)| *id).collect();
            let evidence = self.region.evidence(&ids).await?;
            let packed = Box::pin(self.reader.available(&ids)).await?;
            for ((id, evidence), is_packed) in ids.into_iter().zip(evidence).zip(packed) {
                if is_packed {
                    need.packed.insert(id);
                }
                if !evidence.is_referenced {
                    need.garbage_owners.insert(id.owner());
                    need.has_unknown |= !is_packed && !evidence.is_released;
                } else if !is_packed && !evidence.has_replica {
                    need.missing.insert(id);
                }
            }
        }
        Ok(need)
    }

    /// Records a catalog ID of this region. An empty catalog takes over the ID, and with it the
    /// directory in the cold store.
    pub(crate) async fn continue_catalog(&self, id: PackId) -> Result<(), RequestError> {
        self.quarantine.add_catalog(id).await?;
        if !self.region.chunks.has_packs() {
            self.region.commit(PackChange::initialize(id)).await?;
        }
        Ok(())
    }

    /// Returns whether the erasure that runs this scan may cover some chunks of a pack.
    pub(crate) fn has_erased_chunks(&self, need: &Need) -> bool {
        self.erased
            .is_some_and(|owners| !need.garbage_owners.is_disjoint(owners))
    }

    pub(crate) async fn is_deleted(&self, id: PackId) -> Result<bool, RequestError> {
        self.region.catalog(move |catalog| catalog.is_deleted(id)).await
    }

    /// Adds a pack or a shard to the catalog, unless another change comes first.
    pub(crate) async fn adopt(&self, pack: Pack, contents: PackContents) -> Result<(), RequestError> {
        let id = pack.id;
        if self.region.commit(PackChange::Put(pack, contents)).await? {
            self.on_adopted(id);
        }
        Ok(())
    }

    /// Writes chunks to a new pack, because their `source` cannot be added to the catalog.
    pub(crate) async fn copy(
        &self,
        source: PackId,
        tier: Tier,
        chunks: Vec<Chunk>,
    ) -> Result<(), RequestError> {
        if Box::pin(self.writer.write_chunks(tier, chunks)).await? {
            self.on_adopted(source);
        }
        Ok(())
    }

    fn on_adopted(&self, pack: PackId) {
        tracing::warn!(%pack, "adopted data that objects need and that was missing from the pack catalog");
        self.region.stats.sweeps.on_adopted();
    }

    /// Returns whether every chunk of `contents` is in an active pack that passes verification in
    /// full. This holds for an interrupted pack once its chunks have been packed again.
    async fn is_duplicate(&self, contents: Option<(&PackContents, &Need)>) -> Result<bool, RequestError> {
        let Some((contents, need)) = contents else {
            return Ok(false);
        };
        let ids: Vec<ChunkId> = contents.iter().map(|(id, _)| *id).collect();
        if ids.is_empty() || !ids.iter().all(|id| need.packed.contains(id)) {
            return Ok(false);
        }
        let mut verified = BTreeSet::new();
        for location in self.reader.locate(&ids).await? {
            let Some((pack, _)) = location.filter(|(pack, _)| pack.is_active()) else {
                return Ok(false);
            };
            if verified.insert(pack.id) && !self.is_undamaged(&pack).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads all shards of a listed pack, or its cold object.
    async fn is_undamaged(&self, pack: &Pack) -> Result<bool, RequestError> {
        let Some(stripe) = &pack.stripe else {
            return self.reader.is_intact(pack).await;
        };
        for shard in &stripe.shards {
            let read = self.region.read_shard(shard, 0..stripe.shard_bytes).await;
            if !read.is_ok_and(|bytes| crc64(&[&bytes]) == shard.checksum) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Keeps an unlisted pack in quarantine, or commits its deletion. Returns whether the caller
    /// may delete the data. `contents` is `None` if the pack has no readable description.
    pub(crate) async fn may_delete(
        &self,
        kind: UnknownKind,
        id: PackId,
        contents: Option<(&PackContents, &Need)>,
    ) -> Result<bool, RequestError> {
        let is_deleted = self.is_deleted(id).await?;
        let is_erased = self
            .erased
            .is_some_and(|owners| contents.is_none_or(|(_, need)| !need.garbage_owners.is_disjoint(owners)));
        let is_released = is_erased && contents.is_some_and(|(_, need)| !need.has_unknown);
        if !is_deleted
            && !is_released
            && !self.quarantine.hold(kind, id).await?
            && !Box::pin(self.is_duplicate(contents)).await?
        {
            if is_erased {
                *self.remainder.lock() = Remainder::Quarantined;
            }
            return Ok(false);
        }
        let is_needed = match contents {
            Some((contents, _)) => {
                // Fails unless the reachable nodes have the latest rows of all partitions.
                let ids: Vec<ChunkId> = contents.iter().map(|(id, _)| *id).collect();
                let demands = self.region.linearizable_survey(&ids).await?;
                let need = self.need(contents).await?;
                let mut demands = ids.iter().zip(demands);
                demands.any(|(id, demand)| demand.needs_pack && !need.packed.contains(id))
            }
            None => {
                !*self
                    .is_all_listed
                    .get_or_try_init(|| self.region.is_all_data_listed())
                    .await?
            }
        };
        if is_needed {
            if is_erased {
                return Err(RequestError::unavailable(format!(
                    "the quarantined pack {id} may have both erased data and data that objects need: if \
                     this persists, restore or delete the objects that `atoll verify` lists"
                )));
            }
            return Ok(false);
        }
        if is_deleted {
            return Ok(true);
        }
        let is_committed = self.region.destroy(id, 0, Vec::new()).await?;
        if is_committed {
            tracing::warn!(pack = %id, %kind, is_erased, "deleting quarantined data that no object needs");
        }
        Ok(is_committed)
    }

    /// Returns whether a retired pack must be kept, because one of its `unreferenced` chunks was not
    /// released by a deletion. The rows of that chunk may have been rolled back or lost.
    pub(crate) async fn holds_retired(
        &self,
        id: PackId,
        unreferenced: &[ChunkId],
    ) -> Result<bool, RequestError> {
        for ids in unreferenced.chunks(limits::CHUNK_PAGE_MAX) {
            if self
                .region
                .evidence(ids)
                .await?
                .iter()
                .any(|chunk| !chunk.is_released)
            {
                return Ok(!self.quarantine.hold(UnknownKind::Packs, id).await?);
            }
        }
        Ok(false)
    }
}
