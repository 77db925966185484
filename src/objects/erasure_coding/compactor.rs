//! Moves chunks out of packs that are mostly garbage, in the wrong tier or in an obsolete scheme,
//! and deletes the packs that are no longer needed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Amount, ChunkId, Pack, PackChange, PackId, PackState, Reclaimable, StorageReport, Tier, TierUsage,
    UnknownKind, is_low_on_space,
};
use atoll_core::model::services::ownership::Tenure;
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::Clock as _;

use crate::erasure_coding::agenda::{Summary, Visit};
use crate::erasure_coding::catalog_repair::{Entries, check_pack};
use crate::erasure_coding::catalog_share::is_buffer_full;
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::orphans::Orphans;
use crate::erasure_coding::pack_usage::{self, Inspection, is_live};
use crate::erasure_coding::region::{PackRegion, RetirementCause, TIMEOUT, unavailable};
use crate::erasure_coding::writer::{PackQueue, PackWriter, Queued};

/// Grace period while a node is low on space. Outlasts a copy of the deleted object that has timed
/// out, but may still commit.
const URGENT_GRACE: Duration = Duration::from_millis(2 * limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// The live chunks that leave a pack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MovedChunks {
    All,
    InWrongTier,
}

#[derive(Default)]
pub(super) struct PackSummary {
    quarantined: Amount,
    tiers: [TierUsage; 3],
    moving_bytes: u64,
    pub(super) lost: u64,
    postponed_conversions: u64,
    unfinalized_conversions: u64,
    reclaimable: Reclaimable,
}

impl Summary for PackSummary {
    fn add(&mut self, other: &Self) {
        self.quarantined += other.quarantined;
        for (total, usage) in self.tiers.iter_mut().zip(other.tiers) {
            *total += usage;
        }
        self.moving_bytes += other.moving_bytes;
        self.lost += other.lost;
        self.postponed_conversions += other.postponed_conversions;
        self.unfinalized_conversions += other.unfinalized_conversions;
        self.reclaimable.merge(other.reclaimable);
    }
}

impl PackSummary {
    pub(super) fn has_garbage(&self) -> bool {
        self.reclaimable != Reclaimable::default()
    }

    /// Reports the totals of a finished run.
    pub(super) fn publish(&self, region: &PackRegion) {
        region
            .chunks
            .quarantine
            .set_amount(UnknownKind::Packs, self.quarantined);
        let condition = RegionLayout::conversion_condition(self.postponed_conversions);
        region.conditions.set("packs/conversion", condition);
        let condition = RegionLayout::finalization_condition(self.unfinalized_conversions);
        region.conditions.set("packs/finalization", condition);
        *region.stats.reclaimable_packs.lock() = self.reclaimable;
        let mut tally = region.stats.tally.lock();
        tally.tiers = self.tiers;
        tally.moving_bytes = self.moving_bytes;
        tally.health.lost = self.lost;
    }
}

/// The state of one run.
pub(super) struct Scan {
    pub(super) layout: RegionLayout,
    pub(super) queue: PackQueue,
    /// The result for the current pack.
    pub(super) visit: Visit<PackSummary>,
    pub(super) has_worked: bool,
    /// The packs that this run has retired. A run can visit a pack twice.
    pub(super) retired: BTreeSet<PackId>,
    /// The nodes that are low on space.
    pub(super) low_nodes: BTreeSet<NodeId>,
}

impl Scan {
    /// Returns whether a pack has a shard on a node that is low on space.
    fn is_urgent(&self, pack: &Pack) -> bool {
        pack.shards()
            .iter()
            .any(|shard| self.low_nodes.contains(&shard.node))
    }
}

pub(super) fn low_nodes(reports: &[(NodeId, Option<StorageReport>)]) -> BTreeSet<NodeId> {
    let low = reports.iter().filter(|(_, report)| {
        report
            .as_ref()
            .is_some_and(|report| is_low_on_space(&report.disks))
    });
    low.map(|(node, _)| *node).collect()
}

/// Compacts the packs of which this node is the custodian.
#[derive(Clone)]
pub struct Compactor {
    pub region: Arc<PackRegion>,
    pub writer: Arc<PackWriter>,
}

impl Compactor {
    /// Queues the selected live chunks, and returns their size.
    pub(super) fn queue_moves(
        &self,
        inspection: &Inspection,
        selection: MovedChunks,
        queue: &mut PackQueue,
    ) -> u64 {
        let region = &self.region;
        let pack = &inspection.pack;
        let mut bytes = 0;
        for (id, extent, demand) in inspection.live() {
            let target = demand.target(region.clock.now(), region.objects.lifecycle_day);
            let tier = self.writer.effective_tier(target.unwrap_or(pack.tier));
            if selection == MovedChunks::All || tier != pack.tier {
                let chunk = Queued {
                    id: *id,
                    source: Some(pack.id),
                    len: extent.len,
                };
                self.writer.push(queue, tier, chunk);
                bytes += u64::from(extent.len);
            }
        }
        bytes
    }

    /// Returns the time for which a pack's garbage is kept after its release.
    fn grace(&self, inspection: &Inspection, scan: &Scan) -> Duration {
        let region = &self.region;
        if scan.is_urgent(&inspection.pack) && region.reaches_all_members() {
            URGENT_GRACE
        } else if self.has_quota(inspection) {
            region.options.pack_after.min(region.objects.garbage_grace)
        } else {
            region.objects.garbage_grace + region.clock.uncertainty()
        }
    }

    /// Writes under a quota verify their chunks after the commit (decision 0049).
    fn has_quota(&self, inspection: &Inspection) -> bool {
        inspection.chunks.iter().all(|(id, ..)| self.writer.has_quota(id))
    }

    /// Returns the time until the garbage in a pack that was retired at `since` may be deleted.
    fn remaining(&self, inspection: &Inspection, since: WallTime, scan: &Scan) -> Duration {
        let region = &self.region;
        let now = region.clock.passed_time();
        let has_quota = self.has_quota(inspection);
        let mut grace = if has_quota {
            region.options.pack_after.min(region.objects.garbage_grace)
        } else {
            region.objects.garbage_grace
        };
        let unarchived = region.consumers.backup_delay(region.clock.latest_time());
        // The nodes that hold other partitions report their unarchived garbage with an age of zero.
        if !has_quota || !unarchived.is_zero() || inspection.garbage_age() == Some(Duration::ZERO) {
            grace = region.consumers.extend_for_backups(grace.max(unarchived), now);
        }
        let by_retirement = Duration::from_millis(since.plus(grace).millis_since(now));
        match inspection
            .garbage_age()
            .filter(|_| inspection.live().next().is_none())
        {
            Some(age) => by_retirement.min(self.grace(inspection, scan).saturating_sub(age)),
            None => by_retirement,
        }
    }

    /// Returns whether a retired pack is kept because no deletion explains some of its garbage.
    async fn is_quarantined(&self, inspection: &Inspection, scan: &mut Scan) -> Result<bool, RequestError> {
        let garbage: Vec<ChunkId> = inspection
            .chunks
            .iter()
            .filter(|(_, _, demand)| !is_live(demand))
            .map(|(id, ..)| *id)
            .collect();
        let pack = &inspection.pack;
        let is_held = Orphans::new(&self.writer, None)
            .holds_retired(pack.id, &garbage)
            .await?;
        if is_held {
            scan.visit.summary.quarantined.record(inspection.physical_bytes());
        }
        Ok(is_held)
    }

    /// Deletes a retired or abandoned pack unless a node depends on it. Returns whether it did.
    pub(super) async fn delete(&self, pack: &Pack) -> Result<bool, RequestError> {
        let region = &self.region;
        let reader = &self.writer.reader;
        // Read before the check, so that an index entry that is lost in between is still surveyed.
        let released: Vec<ChunkId> = pack_usage::contents(&self.region, pack.id)
            .await?
            .indexed
            .into_iter()
            .map(|(id, _)| id)
            .collect();
        match Box::pin(check_pack(&Orphans::new(&self.writer, None), pack)).await? {
            Entries::Intact => {}
            Entries::Reindexed => return Ok(false),
            Entries::Unusable => {
                return Err(RequestError::unavailable(format!(
                    "the catalog entries of pack {} are incomplete: run `atoll storage rebuild`",
                    pack.id
                )));
            }
        }
        if self.is_pack_needed(&released).await? {
            return Ok(false);
        }
        let id = pack.id;
        if !region.destroy(id, pack.revision, released).await? {
            return Ok(false);
        }
        region.discard(pack.shards()).await;
        if pack.tier == Tier::Cold {
            let (cold, path) = reader.cold_path(id).await?;
            let tenure = reader.on_cold(TIMEOUT, cold.store.prove()).await;
            // Otherwise, the cold sweeper quarantines the object.
            if tenure.map_err(unavailable)? == Tenure::Confirmed {
                reader
                    .on_cold(TIMEOUT, cold.store.remove(&path))
                    .await
                    .map_err(unavailable)?;
            }
        }
        Ok(true)
    }

    /// Returns whether any node still needs the pack that contains the `released` chunks.
    async fn is_pack_needed(&self, released: &[ChunkId]) -> Result<bool, RequestError> {
        inject_bug!(DeletePackWithoutSurvey, return Ok(false));
        let demands = self.region.linearizable_survey(released).await?;
        Ok(demands.iter().any(|demand| demand.needs_pack))
    }

    /// Unlists a pack whose writer has failed. If the writer is still running, it cannot activate
    /// the pack afterward. The data is kept, because a rollback may have undone the activation.
    pub(super) async fn abort_if_abandoned(&self, pack: &Pack) -> Result<(), RequestError> {
        let region = &self.region;
        match pack.state {
            PackState::Writing(node) if node == region.identity.node => {
                self.writer.wait_for_current_write().await;
            }
            PackState::Writing(node)
                if region.is_custodian(pack.id) && !region.reachable().contains(&node) => {}
            _ => return Ok(()),
        }
        let abort = PackChange::Delete {
            id: pack.id,
            revision: pack.revision,
            released: Vec::new(),
        };
        region.commit(abort).await.map(drop)
    }

    pub(super) async fn compact(&self, inspection: &Inspection, scan: &mut Scan) -> Result<(), RequestError> {
        let pack = &inspection.pack;
        let usage = &mut scan.visit.summary.tiers[pack.tier as usize];
        usage.physical += inspection.physical_bytes();
        if pack.is_active() {
            for (_, extent, demand) in inspection.live() {
                usage.add_chunk(extent.len, extent.stored_len, demand.rows);
            }
        }
        if !pack.is_active() || inspection.live().next().is_none() {
            return self.dispose(inspection, scan).await;
        }
        let postponed = scan.layout.postponed_conversions;
        let unfinalized = scan.layout.unfinalized_conversions;
        let should_convert = |stripe| scan.layout.should_convert(pack.tier, pack.id, stripe);
        let is_converted = pack.stripe.as_ref().is_some_and(should_convert);
        scan.visit.summary.postponed_conversions = scan.layout.postponed_conversions - postponed;
        scan.visit.summary.unfinalized_conversions = scan.layout.unfinalized_conversions - unfinalized;
        let live_bytes: u64 = inspection
            .live()
            .map(|(_, extent, _)| u64::from(extent.stored_len))
            .sum();
        let dead_bytes = inspection.stored_bytes.saturating_sub(live_bytes);
        let grace = self.grace(inspection, scan);
        let wait = grace.saturating_sub(inspection.garbage_age().unwrap_or_default());
        let is_worthwhile = |bytes: u64| bytes * limits::LOW_SPACE_GARBAGE_DIVISOR >= inspection.stored_bytes;
        let unknown_bytes = inspection.garbage_bytes(|age| age.is_none());
        let recent_bytes = inspection.garbage_bytes(|age| age.is_some_and(|age| age < grace));
        let released_bytes = dead_bytes.saturating_sub(unknown_bytes);
        let is_urgent = scan.is_urgent(pack) && is_worthwhile(released_bytes);
        // An erasure would miss the garbage that moves to a new pack.
        let may_shrink = unknown_bytes + recent_bytes == 0 || !self.region.chunks.sweeps.is_erasing();
        if is_urgent
            && may_shrink
            && is_worthwhile(released_bytes.saturating_sub(recent_bytes))
            && !is_converted
        {
            scan.visit.repeat();
            return self.shrink(inspection, grace, scan).await;
        }
        let physical_bytes = inspection.physical_bytes() * dead_bytes / inspection.stored_bytes.max(1);
        if is_urgent || dead_bytes > live_bytes {
            scan.visit.summary.reclaimable.schedule(physical_bytes, wait);
            scan.visit.is_waiting = true;
            scan.visit.repeat_after(wait);
        } else {
            scan.visit.summary.reclaimable.fragmented_bytes += physical_bytes;
        }
        // Copying the live chunks before the pack can be deleted would only add to the space in use.
        let kept_bytes = live_bytes + recent_bytes;
        let is_mostly_garbage = 2 * kept_bytes < inspection.stored_bytes;
        inject_bug!(
            SkipRepacking,
            if is_mostly_garbage {
                return Ok(());
            }
        );
        let selection = if is_converted || (!is_urgent && is_mostly_garbage) {
            MovedChunks::All
        } else {
            MovedChunks::InWrongTier
        };
        let is_postponed = !is_converted && self.must_wait(pack, scan).await?;
        let mut discarded = PackQueue::default();
        let queue = if is_postponed {
            &mut discarded
        } else {
            &mut scan.queue
        };
        scan.visit.summary.moving_bytes += self.queue_moves(inspection, selection, queue);
        if scan.visit.summary.moving_bytes > 0 {
            scan.visit.repeat();
        }
        Ok(())
    }

    /// Returns whether rewriting or deleting a pack must wait for room in the catalog's buffer.
    async fn must_wait(&self, pack: &Pack, scan: &Scan) -> Result<bool, RequestError> {
        Ok(!scan.is_urgent(pack) && is_buffer_full(&self.region).await?)
    }

    /// Retires a pack without live chunks, and deletes a retired pack once that is due.
    async fn dispose(&self, inspection: &Inspection, scan: &mut Scan) -> Result<(), RequestError> {
        scan.visit.is_waiting = true;
        let mut pack = inspection.pack.clone();
        if pack.is_active()
            && let Some(retired) = self.region.retire(&pack, RetirementCause::Unneeded).await?
        {
            pack = retired;
            scan.retired.insert(pack.id);
            scan.has_worked = true;
        }
        let PackState::Retired { since, is_lost } = pack.state else {
            return Ok(());
        };
        // Nodes fetch replicas of the live chunks, which the packer then packs again.
        let is_needed = inspection.live().any(|(_, _, demand)| demand.needs_pack);
        scan.visit.summary.lost += u64::from(is_lost && is_needed);
        let wait = self.remaining(inspection, since, scan);
        // Unless space is low, readers get until the next scan to finish with a retired pack.
        let is_due = wait.is_zero() && (!scan.retired.contains(&pack.id) || scan.is_urgent(&pack));
        inject_bug!(
            DeletePackWithoutSurvey,
            if !inspection.pack.is_active() {
                scan.has_worked |= self.delete(&pack).await?;
                return Ok(());
            }
        );
        if !is_needed && is_due && !self.is_quarantined(inspection, scan).await? {
            scan.visit.repeat();
            if !self.must_wait(&pack, scan).await? {
                scan.has_worked |= self.delete(&pack).await?;
            }
        } else if !is_needed && !is_due {
            scan.visit.repeat_after(wait);
            scan.visit
                .summary
                .reclaimable
                .schedule(inspection.physical_bytes(), wait);
        }
        Ok(())
    }

    /// Replaces a stripe with a stripe without the chunks that were released at least `grace` ago.
    /// Needs room for just one shard on each holder.
    async fn shrink(
        &self,
        inspection: &Inspection,
        grace: Duration,
        scan: &mut Scan,
    ) -> Result<(), RequestError> {
        let pack = &inspection.pack;
        let kept: Vec<Queued> = inspection
            .chunks
            .iter()
            .filter(|(id, ..)| inspection.garbage.get(id).is_none_or(|age| *age < Some(grace)))
            .map(|(id, extent, _)| Queued {
                id: *id,
                source: Some(pack.id),
                len: extent.len,
            })
            .collect();
        Box::pin(self.writer.write_beside(pack, &kept, &scan.queue)).await?;
        for emptied in pack_usage::inspect(&self.region, vec![pack.clone()]).await? {
            if emptied.live().next().is_none() {
                Box::pin(self.dispose(&emptied, scan)).await?;
            }
        }
        Ok(())
    }
}
