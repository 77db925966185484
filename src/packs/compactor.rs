//! Moves chunks out of packs that are mostly garbage, in the wrong tier or in an obsolete scheme,
//! and deletes the packs that are no longer needed.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::catalog::consumers::ConsumerCatalog;
use crate::model::chunk::{ChunkId, ChunkOwner};
use crate::model::errors::RegionError;
use crate::model::hlc::WallTime;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::pack::{Contents, Extent, Pack, PackChange, PackId, PackState, Stripe};
use crate::model::quarantine::{Amount, UnknownKind};
use crate::model::storage_class::{Demand, Tier};
use crate::model::storage_report::TierUsage;
use crate::packs::layout::RegionLayout;
use crate::packs::orphans::Orphans;
use crate::packs::region::{TIMEOUT, unavailable};
use crate::packs::writer::{PackQueue, PackWriter, Queued};
use crate::packs::{next_scan, sweeper};
use crate::ports::clock::Clock as _;
use crate::supervision::{Activity, Failure, Next, Worker, external};

/// Time without progress after which an erasure also rewrites the packs of other custodians.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);

/// A pack, and the region's demand for its chunks.
struct Inspection {
    pack: Pack,
    /// Size of all chunks in the pack.
    stored_bytes: u64,
    /// The chunks for which this pack is the indexed location.
    chunks: Vec<(ChunkId, Extent, Demand)>,
    /// Owners of the chunks that no node uses, whether or not they are indexed.
    garbage_owners: BTreeSet<ChunkOwner>,
}

impl Inspection {
    fn live(&self) -> impl Iterator<Item = &(ChunkId, Extent, Demand)> + Clone {
        self.chunks.iter().filter(|(_, _, demand)| is_live(demand))
    }
}

fn is_live(demand: &Demand) -> bool {
    demand.is_referenced() || demand.needs_pack
}

/// The state of one scan of the catalog.
struct Scan {
    layout: RegionLayout,
    queue: PackQueue,
    quarantined: Amount,
    tiers: [TierUsage; 3],
    moving_bytes: u64,
    lost: u64,
    has_worked: bool,
}

/// The progress of one erasure on this node.
#[derive(Clone)]
pub(crate) struct ErasureProgress {
    /// Keeps the owners listed in [`Compactor::erasing`].
    _owners: Arc<BTreeSet<ChunkOwner>>,
    /// Packs that may contain erased chunks.
    packs: BTreeSet<PackId>,
    /// Whether `packs` was truncated.
    has_more: bool,
    /// Number of adoptions on this node before `packs` was collected.
    adopted: u64,
    advanced_at: Instant,
}

/// Compacts the packs of which this node is the custodian.
#[derive(Clone)]
pub(crate) struct Compactor {
    pub(super) writer: Arc<PackWriter>,
    pub(super) consumers: Arc<ConsumerCatalog>,
    /// The owners of each erasure that is rewriting packs on this node.
    pub(super) erasing: Arc<Mutex<Vec<Weak<BTreeSet<ChunkOwner>>>>>,
}

impl Compactor {
    /// Returns all chunks of a pack, and the chunks for which it is the indexed location.
    async fn contents(&self, id: PackId) -> Result<(Contents, Contents), RegionError> {
        let read = self.writer.region.catalog(move |catalog| {
            let contents = catalog.contents(id)?;
            catalog.indexed(id, &contents).map(|indexed| (contents, indexed))
        });
        read.await
    }

    /// Surveys the chunks of several packs together.
    async fn inspect(&self, packs: Vec<Pack>) -> Result<Vec<Inspection>, RegionError> {
        let mut listed = Vec::new();
        for pack in packs {
            listed.push((self.contents(pack.id).await?, pack));
        }
        let ids: Vec<ChunkId> = listed
            .iter()
            .flat_map(|((all, _), _)| all)
            .map(|(id, _)| *id)
            .collect();
        let mut demands = self.writer.region.survey(&ids, false).await?.into_iter();
        let inspections = listed.into_iter().map(|((all, indexed), pack)| {
            let mut indexed = indexed.into_iter().peekable();
            let mut inspection = Inspection {
                pack,
                stored_bytes: all.iter().map(|(_, extent)| u64::from(extent.stored_len)).sum(),
                chunks: Vec::new(),
                garbage_owners: BTreeSet::new(),
            };
            for ((id, extent), demand) in all.into_iter().zip(&mut demands) {
                inspection
                    .garbage_owners
                    .extend((!is_live(&demand)).then(|| id.owner()));
                inspection
                    .chunks
                    .extend(indexed.next_if_eq(&(id, extent)).map(|_| (id, extent, demand)));
            }
            inspection
        });
        Ok(inspections.collect())
    }

    /// Queues the live chunks that belong in another tier, or all live chunks if `is_forced`.
    /// Returns their size.
    fn queue_moves(&self, inspection: &Inspection, is_forced: bool, queue: &mut PackQueue) -> u64 {
        let (region, pack, mut bytes) = (&self.writer.region, &inspection.pack, 0);
        for (id, extent, demand) in inspection.live() {
            let target = demand.target(region.clock.now(), region.objects.lifecycle_day);
            let tier = self.writer.effective_tier(target.unwrap_or(pack.tier));
            if is_forced || tier != pack.tier {
                let (source, len) = (Some(pack.id), extent.len);
                self.writer.push(queue, tier, Queued { id: *id, source, len });
                bytes += u64::from(len);
            }
        }
        bytes
    }

    /// Returns whether the garbage in a pack that was retired at `since` may be deleted.
    fn is_due(&self, inspection: &Inspection, since: WallTime) -> bool {
        let (region, now) = (&self.writer.region, self.writer.region.clock.earlier_time());
        let grace = match inspection.chunks.iter().all(|(id, ..)| self.writer.has_quota(id)) {
            // Writes under a quota verify their chunks after the commit (decision 0049).
            true => region.options.pack_after.min(region.objects.garbage_grace),
            false => self
                .consumers
                .extend_for_backups(region.objects.garbage_grace, now),
        };
        inspection.chunks.is_empty() || since.plus(grace) <= now
    }

    /// Returns whether a retired pack is kept because no deletion explains some of its garbage.
    async fn is_quarantined(&self, inspection: &Inspection, scan: &mut Scan) -> Result<bool, RegionError> {
        let garbage = inspection.chunks.iter().filter(|(_, _, demand)| !is_live(demand));
        let garbage: Vec<ChunkId> = garbage.map(|(id, ..)| *id).collect();
        let pack = &inspection.pack;
        let is_held = Orphans::new(&self.writer, None)
            .holds_retired(pack.id, &garbage)
            .await?;
        if is_held {
            scan.quarantined.record(
                pack.stripe
                    .as_ref()
                    .map_or(inspection.stored_bytes, Stripe::physical_bytes),
            );
        }
        Ok(is_held)
    }

    /// Deletes a retired or abandoned pack unless a node depends on it. Returns whether it did.
    async fn delete(&self, pack: &Pack) -> Result<bool, RegionError> {
        let (region, reader) = (&self.writer.region, &self.writer.reader);
        let released: Vec<ChunkId> = self
            .contents(pack.id)
            .await?
            .1
            .into_iter()
            .map(|(id, _)| id)
            .collect();
        if !mutation::is_on(Mutation::DeletePackWithoutSurvey)
            && region
                .survey(&released, true)
                .await?
                .iter()
                .any(|demand| demand.needs_pack)
        {
            return Ok(false);
        }
        let id = pack.id;
        if !region.destroy(id, pack.revision, released).await? {
            return Ok(false);
        }
        region.discard(pack.shards()).await;
        if pack.tier == Tier::Cold {
            let (cold, path) = reader.cold_path(id).await?;
            reader
                .on_cold(TIMEOUT, cold.store.remove(&path))
                .await
                .map_err(unavailable)?;
        }
        Ok(true)
    }

    /// Unlists a pack whose writer has failed. If the writer is still running, it cannot activate
    /// the pack afterward. The data is kept, because a rollback may have undone the activation.
    async fn abort_if_abandoned(&self, pack: &Pack) -> Result<(), RegionError> {
        let region = &self.writer.region;
        match pack.state {
            PackState::Writing(node) if node == region.identity.node => {
                drop(self.writer.generation.lock().await);
            }
            PackState::Writing(node)
                if region.is_custodian(pack.id) && !region.reachable().contains(&node) => {}
            _ => return Ok(()),
        }
        let (id, revision, released) = (pack.id, pack.revision, Vec::new());
        region
            .commit(PackChange::Delete {
                id,
                revision,
                released,
            })
            .await
            .map(drop)
    }

    async fn compact(&self, inspection: &Inspection, scan: &mut Scan) -> Result<(), RegionError> {
        let pack = &inspection.pack;
        let usage = &mut scan.tiers[pack.tier as usize];
        usage.physical += pack
            .stripe
            .as_ref()
            .map_or(inspection.stored_bytes, Stripe::physical_bytes);
        if let PackState::Retired { since, is_lost } = pack.state {
            // Nodes fetch replicas of the live chunks, which the packer then packs again.
            let is_needed = inspection.live().any(|(_, _, demand)| demand.needs_pack);
            scan.lost += u64::from(is_lost && is_needed);
            if mutation::is_on(Mutation::DeletePackWithoutSurvey)
                || (!is_needed
                    && self.is_due(inspection, since)
                    && !self.is_quarantined(inspection, scan).await?)
            {
                scan.has_worked |= self.delete(pack).await?;
            }
            return Ok(());
        }
        let mut live_bytes = 0;
        for (_, extent, demand) in inspection.live() {
            usage.add_chunk(extent.len, extent.stored_len, demand.rows);
            live_bytes += u64::from(extent.stored_len);
        }
        if inspection.live().next().is_none() {
            scan.has_worked |= self.writer.region.retire(pack, false).await?.is_some();
            return Ok(());
        }
        let should_convert = |stripe| scan.layout.should_convert(pack.tier, pack.id, stripe);
        let is_forced =
            2 * live_bytes < inspection.stored_bytes || pack.stripe.as_ref().is_some_and(should_convert);
        scan.moving_bytes += self.queue_moves(inspection, is_forced, &mut scan.queue);
        Ok(())
    }

    async fn scan(&self, activity: &Activity) -> Result<bool, RegionError> {
        let (writer, region) = (&self.writer, &self.writer.region);
        let mut scan = Scan {
            layout: RegionLayout::load(region).await,
            queue: writer.new_queue().await,
            quarantined: Amount::default(),
            tiers: Default::default(),
            moving_bytes: 0,
            lost: 0,
            has_worked: false,
        };
        // A failure for one pack or tier does not end the scan.
        let (mut after, mut result) = (None, Ok(()));
        while let Some(mut packs) = region.next_page(&mut after).await? {
            let started = Instant::now();
            for pack in &packs {
                result = result.and(self.abort_if_abandoned(pack).await);
            }
            packs.retain(|pack| !matches!(pack.state, PackState::Writing(_)) && region.is_custodian(pack.id));
            for inspection in self.inspect(packs).await? {
                result = result.and(Box::pin(self.compact(&inspection, &mut scan)).await);
            }
            activity.set_progress(after.map_or(0, |id| u64::from(id.bucket()) + 1), Some(256));
            region.throttle(started).await;
            if scan.queue.len() >= limits::PACK_QUEUE_MAX {
                result = result.and(
                    writer
                        .flush(&mut scan.queue)
                        .await
                        .map(|written| scan.has_worked |= written),
                );
            }
        }
        activity.set_progress(256, Some(256));
        region
            .chunks
            .quarantine
            .set_amount(UnknownKind::Packs, scan.quarantined);
        {
            let mut tally = region.stats.tally.lock();
            (tally.tiers, tally.moving_bytes, tally.health.lost) = (scan.tiers, scan.moving_bytes, scan.lost);
        }
        let has_written = writer.flush(&mut scan.queue).await?;
        result.map(|()| scan.has_worked || has_written)
    }

    /// Rewrites or deletes the packs that contain unreferenced chunks of `owners`. Returns `true`
    /// once no such pack from before the first call remains, on this node or in the cold store.
    ///
    /// `progress` must start as `None`.
    pub(crate) async fn erase(
        &self,
        owners: &BTreeSet<ChunkOwner>,
        progress: &mut Option<ErasureProgress>,
    ) -> Result<bool, RegionError> {
        let (writer, region) = (&self.writer, &self.writer.region);
        let state = match progress {
            Some(state) => state,
            None => progress.insert(self.find_erased(owners).await?),
        };
        let adopted = state.adopted;
        let is_stalled = state.advanced_at.elapsed() >= TAKEOVER_DELAY;
        for id in state.packs.clone() {
            let is_done = match region
                .catalog(move |catalog| catalog.packs_if_complete(&[id]))
                .await?
                .as_deref()
            {
                Some([None]) => true,
                Some([Some(pack)]) if is_stalled || region.is_custodian(id) => {
                    Box::pin(self.erase_pack(pack.clone())).await?
                }
                _ => false,
            };
            if is_done {
                state.packs.remove(&id);
                state.advanced_at = Instant::now();
            }
        }
        if !state.packs.is_empty() || progress.take_if(|state| state.has_more).is_some() {
            return Ok(false);
        }
        writer.reader.clear_cache();
        let swept = Box::pin(sweeper::erase(writer, owners)).await;
        if region.stats.sweeps.report().adopted != adopted {
            // An adopted pack may contain erased chunks.
            *progress = None;
            return Ok(false);
        }
        swept.map(|()| true)
    }

    async fn find_erased(&self, owners: &BTreeSet<ChunkOwner>) -> Result<ErasureProgress, RegionError> {
        let (region, mut found, mut after) = (&self.writer.region, BTreeSet::new(), None);
        let adopted = region.stats.sweeps.report().adopted;
        let listed = Arc::new(owners.clone());
        self.erasing.lock().retain(|owners| owners.strong_count() > 0);
        self.erasing.lock().push(Arc::downgrade(&listed));
        *self.writer.generation.lock().await += 1;
        region.catch_up().await?;
        while found.len() < limits::PACK_QUEUE_MAX
            && let Some(packs) = region.next_page(&mut after).await?
        {
            for pack in &packs {
                self.abort_if_abandoned(pack).await?;
            }
            let inspections = self.inspect(packs).await?.into_iter();
            found.extend(
                inspections
                    .filter(|found| !found.garbage_owners.is_disjoint(owners))
                    .map(|found| found.pack.id),
            );
        }
        Ok(ErasureProgress {
            _owners: listed,
            has_more: found.len() >= limits::PACK_QUEUE_MAX,
            packs: found,
            adopted,
            advanced_at: Instant::now(),
        })
    }

    /// Moves the live chunks out of a pack and deletes it. Returns whether the pack is gone.
    async fn erase_pack(&self, pack: Pack) -> Result<bool, RegionError> {
        let mut queue = self.writer.new_queue().await;
        for inspection in self.inspect(vec![pack.clone()]).await? {
            self.queue_moves(&inspection, true, &mut queue);
            // The garbage of other owners keeps its grace period, because a backup may need it.
            let erasing: Vec<_> = self.erasing.lock().iter().filter_map(Weak::upgrade).collect();
            for (id, extent, demand) in &inspection.chunks {
                if !is_live(demand) && !erasing.iter().any(|owners| owners.contains(&id.owner())) {
                    let (source, len) = (Some(pack.id), extent.len);
                    let tier = self.writer.effective_tier(pack.tier);
                    self.writer
                        .push(&mut queue, tier, Queued { id: *id, source, len });
                }
            }
        }
        self.writer.flush(&mut queue).await?;
        match pack.is_active() {
            false => self.delete(&pack).await,
            true => match self.writer.region.retire(&pack, false).await? {
                Some(retired) => self.delete(&retired).await,
                None => Ok(false),
            },
        }
    }
}

impl Worker for Compactor {
    async fn notified(&mut self) {
        self.writer.region.stats.repair_needed.notified().await;
    }

    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let (region, started) = (&self.writer.region, Instant::now());
        let has_worked =
            region.should_scan_catalog() && Box::pin(self.scan(activity)).await.map_err(external)?;
        Ok(next_scan(region.options.pack_interval, started, has_worked))
    }
}
