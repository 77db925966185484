//! Rewrites the packs that contain erased chunks (decision 0071).

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_core::model::objects::{ChunkId, ChunkOwner, DiskState, Pack, PackId, Remainder, SlotSet};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::supervision::Failure;
use tokio::time::Instant;

use crate::erasure_coding::compactor::{Compactor, MovedChunks, low_nodes};
use crate::erasure_coding::orphans::Orphans;
use crate::erasure_coding::pack_usage::{self, is_live};
use crate::erasure_coding::region::RetirementCause;
use crate::erasure_coding::survey::{self, SurveyConsistency};
use crate::erasure_coding::sweeper;
use crate::erasure_coding::writer::Queued;
use crate::sweep::erasure_delay;

/// Time without progress after which an erasure also rewrites the packs of other custodians.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);

/// The progress of one erasure on this node.
#[derive(Clone)]
pub struct ErasureProgress {
    /// One of the packed chunks that are kept for a lost manifest.
    possibly_listed: Option<ChunkId>,
    /// Packs that may contain erased chunks.
    packs: BTreeSet<PackId>,
    /// Whether the catalog must be scanned again, because `packs` was truncated or is outdated.
    has_more: bool,
    /// Number of adoptions on this node before `packs` was collected.
    adopted: u64,
    advanced_at: Instant,
}

impl Compactor {
    /// Returns the path of an unreadable object disk of this node, if there is one.
    #[must_use]
    pub fn failed_disk(&self) -> Option<String> {
        let disks = self.region.shards.disks();
        let failed = disks.into_iter().find(|disk| disk.state == DiskState::Failed);
        failed.map(|disk| disk.path)
    }

    /// Returns whether this node has added unlisted data to the catalog since it started.
    #[must_use]
    pub fn has_adopted(&self) -> bool {
        self.region.adoptions() > 0
    }

    /// Indexes the replicas on a disk that has returned, without waiting for the periodic check.
    pub async fn rescan_disks(&self) -> Result<(), Failure> {
        super::scrubber::reconcile_chunks(&self.region).await.map(drop)
    }

    /// Rewrites or deletes the packs that contain unreferenced chunks of `owners`. Nothing remains
    /// once no such pack from before the first call exists, on this node or in the cold store.
    ///
    /// `progress` must start as `None`.
    pub async fn erase(
        &self,
        owners: &BTreeSet<ChunkOwner>,
        progress: &mut Option<ErasureProgress>,
    ) -> Result<Remainder, RequestError> {
        let remainder = self.erase_listed(owners, SlotSet::ALL, progress).await?;
        if remainder == Remainder::Removable {
            return Ok(Remainder::Removable);
        }
        self.writer.reader.clear_cache();
        let swept = Box::pin(sweeper::erase(&self.writer, owners, SlotSet::ALL)).await;
        // An adopted pack may contain erased chunks.
        let outdated = progress.take_if(|state| state.adopted != self.region.adoptions());
        if outdated.is_some() {
            return Ok(Remainder::Removable);
        }
        Ok(remainder.max(swept?))
    }

    /// Like [`Self::erase`], but covers only the packs that the catalog lists in `slots`.
    pub(super) async fn erase_listed(
        &self,
        owners: &BTreeSet<ChunkOwner>,
        slots: SlotSet,
        progress: &mut Option<ErasureProgress>,
    ) -> Result<Remainder, RequestError> {
        let region = &self.region;
        let state = match progress {
            Some(state) => state,
            None => progress.insert(self.find_erased(owners, slots).await?),
        };
        let mut remainder = self.erase_tracked(state).await?;
        if let Some(id) = state.possibly_listed {
            let findings = survey::run(region, &[id], SurveyConsistency::Eventual).await?;
            if findings.iter().any(|finding| finding.may_be_listed) {
                remainder = remainder.max(Remainder::PossiblyListed);
            }
        }
        if remainder == Remainder::Nothing && state.has_more {
            // The next call scans the catalog again.
            *progress = None;
            return Ok(Remainder::Removable);
        }
        Ok(remainder)
    }

    async fn erase_tracked(&self, state: &mut ErasureProgress) -> Result<Remainder, RequestError> {
        let region = &self.region;
        // In a sharded catalog, no other node tracks these packs.
        let takes_all = region.slots().is_sharded()? || state.advanced_at.elapsed() >= TAKEOVER_DELAY;
        let mut total = Remainder::Nothing;
        let mut result = Ok(());
        for id in state.packs.clone() {
            let listed = region
                .catalog(move |catalog| catalog.packs_if_complete(&[id]))
                .await?;
            let erased = match listed.as_deref() {
                Some([None]) if !region.slots().is_purging(id)? => Ok(Remainder::Nothing),
                Some([Some(pack)]) if takes_all || region.is_custodian(id) => {
                    Box::pin(self.erase_pack(pack.clone())).await
                }
                _ => Ok(Remainder::Removable),
            };
            match erased {
                Ok(Remainder::Nothing) => {
                    state.packs.remove(&id);
                    state.advanced_at = Instant::now();
                }
                Ok(remainder) => total = total.max(remainder),
                // One damaged pack must not keep erased data in the remaining packs.
                Err(error) => result = Err(error),
            }
        }
        // Another erasure can move the chunks while this erasure waits.
        state.has_more |= total == Remainder::Quarantined;
        result.map(|()| total)
    }

    async fn find_erased(
        &self,
        owners: &BTreeSet<ChunkOwner>,
        slots: SlotSet,
    ) -> Result<ErasureProgress, RequestError> {
        let region = &self.region;
        let mut found = BTreeSet::new();
        let mut after = None;
        let adopted = region.adoptions();
        let mut possibly_listed = None;
        self.writer.invalidate_queues().await;
        region.catch_up().await?;
        while found.len() < limits::PACK_QUEUE_MAX {
            let packs = region
                .catalog(move |catalog| catalog.page_in(slots, after))
                .await?;
            let Some(last) = packs.last() else { break };
            after = Some(last.id);
            for pack in &packs {
                self.abort_if_abandoned(pack).await?;
            }
            for inspection in pack_usage::inspect_for(region, packs, owners).await? {
                if !inspection.garbage_owners.is_disjoint(owners) {
                    found.insert(inspection.pack.id);
                }
                let kept = inspection
                    .possibly_listed
                    .iter()
                    .find(|id| owners.contains(&id.owner()));
                possibly_listed = possibly_listed.or(kept.copied());
            }
        }
        Ok(ErasureProgress {
            possibly_listed,
            has_more: found.len() >= limits::PACK_QUEUE_MAX || possibly_listed.is_some(),
            packs: found,
            adopted,
            advanced_at: Instant::now(),
        })
    }

    /// Moves the live chunks out of a pack and deletes the pack, unless it has unknown chunks.
    async fn erase_pack(&self, mut pack: Pack) -> Result<Remainder, RequestError> {
        let mut queue = self.writer.new_queue().await;
        for inspection in pack_usage::inspect(&self.region, vec![pack.clone()]).await? {
            if inspection
                .garbage_age()
                .is_some_and(|age| age < erasure_delay(&self.region))
            {
                return Ok(Remainder::Removable);
            }
            self.queue_moves(&inspection, MovedChunks::All, &mut queue);
            // The garbage of other owners keeps its grace period, because a backup may need it.
            let sweeps = &self.region.chunks.sweeps;
            for (id, extent, demand) in &inspection.chunks {
                if !is_live(demand) && !sweeps.is_erased(id.owner()) {
                    let chunk = Queued {
                        id: *id,
                        source: Some(pack.id),
                        len: extent.len,
                    };
                    let tier = self.writer.effective_tier(pack.tier);
                    self.writer.push(&mut queue, tier, chunk);
                }
            }
        }
        let low = low_nodes(&self.region.reports().await);
        let reachable = self.region.reachable();
        let has_all_holders = pack.shards().iter().all(|shard| reachable.contains(&shard.node));
        if has_all_holders && pack.shards().iter().any(|shard| low.contains(&shard.node)) {
            let chunks = queue.take_all();
            Box::pin(self.writer.write_beside(&pack, &chunks, &queue)).await?;
        }
        self.writer.flush(&mut queue).await?;
        if pack.is_active() {
            let Some(retired) = self.region.retire(&pack, RetirementCause::Unneeded).await? else {
                return Ok(Remainder::Removable);
            };
            pack = retired;
        }
        for inspection in pack_usage::inspect(&self.region, vec![pack.clone()]).await? {
            let garbage: Vec<ChunkId> = inspection.garbage.into_keys().collect();
            let orphans = Orphans::new(&self.writer, None);
            if orphans.holds_retired(pack.id, &garbage).await? {
                return Ok(Remainder::Quarantined);
            }
        }
        let is_deleted = self.delete(&pack).await?;
        Ok(if is_deleted && !self.region.slots().is_purging(pack.id)? {
            Remainder::Nothing
        } else {
            Remainder::Removable
        })
    }
}
