//! Erases chunks from this node's share of a sharded catalog (decision 0147). The assignment of
//! slots only distributes the work. Completion depends on the [`SlotReports`] alone.

use std::collections::BTreeSet;

use atoll_core::format::keys::packs as keys;
use atoll_core::model::RequestError;
use atoll_core::model::objects::{ChunkOwner, Remainder, SlotSet};
use atoll_core::model::services::{SlotReport, SlotReports};
use atoll_runtime::env::store::WriteSet;
use atoll_storage::CatalogSlots;
use atoll_storage::partition::ReadError;

use crate::erasure_coding::compactor::Compactor;
use crate::erasure_coding::custody::cold_share;
use crate::erasure_coding::orphans::Orphans;
use crate::erasure_coding::pack_erasure::ErasureProgress;
use crate::erasure_coding::sweeper;
use crate::tiering::cold_sweep::{ColdSweep, Directories};

/// This node's part in one erasure.
#[derive(Clone)]
pub struct ErasureShare {
    report: SlotReport,
    /// Number of adoptions on this node before the fence.
    adopted: u64,
    /// Whether the erasure has waited for unknown data, which another erasure may have moved.
    has_waited: bool,
    /// The slots that this node has taken on in the current pass.
    slots: SlotSet,
    progress: Option<ErasureProgress>,
}

impl ErasureShare {
    /// Sets a new fence. The chunk owners must already be registered as erased.
    pub async fn start(compactor: &Compactor) -> Self {
        let adopted = compactor.region.adoptions();
        compactor.writer.invalidate_queues().await;
        Self {
            report: SlotReport {
                fence: compactor.writer.entropy.next_u64(),
                ..SlotReport::default()
            },
            adopted,
            has_waited: false,
            slots: SlotSet::default(),
            progress: None,
        }
    }

    /// Returns the report that the caller must publish after [`Self::advance`].
    #[must_use]
    pub fn report(&self) -> &SlotReport {
        &self.report
    }

    /// Works on this node's slots, and returns the data that remains in all slots.
    pub async fn advance(
        &mut self,
        compactor: &Compactor,
        owners: &BTreeSet<ChunkOwner>,
        reports: &SlotReports,
    ) -> Result<Remainder, RequestError> {
        let region = &compactor.region;
        let total = reports.remainder();
        let is_waiting = !matches!(total, Remainder::Nothing | Remainder::Removable);
        if region.adoptions() != self.adopted || (self.has_waited && !is_waiting) {
            *self = Self::start(compactor).await;
        }
        // A rebuild adopts packs, so a scan during the rebuild would be incomplete.
        if region.slots().is_rebuilding()? {
            return Ok(Remainder::Removable);
        }
        let is_published = reports.of(region.identity.node) == Some(&self.report);
        let Some(pass) = reports.pass().filter(|_| is_published) else {
            return Ok(Remainder::Removable);
        };
        self.has_waited = is_waiting;
        if pass != self.report.pass {
            self.report = SlotReport {
                fence: self.report.fence,
                pass,
                ..SlotReport::default()
            };
            self.slots = SlotSet::default();
        }
        let uncovered = reports.uncovered();
        for slot in cold_share(region).slots() {
            if uncovered.contains(slot) && !self.slots.contains(slot) {
                self.slots.insert(slot);
                self.progress = None;
            }
        }
        if self.report.covered != self.slots || self.report.remainder != Remainder::Nothing {
            let remainder = Box::pin(self.erase_slots(compactor, owners)).await?;
            if remainder == Remainder::Removable {
                return Ok(remainder);
            }
            self.report.covered = self.slots;
            self.report.remainder = remainder;
        }
        let is_unchanged = reports.of(region.identity.node) == Some(&self.report);
        Ok(if is_unchanged { total } else { Remainder::Removable })
    }

    async fn erase_slots(
        &mut self,
        compactor: &Compactor,
        owners: &BTreeSet<ChunkOwner>,
    ) -> Result<Remainder, RequestError> {
        let listed = compactor
            .erase_listed(owners, self.slots, &mut self.progress)
            .await?;
        if listed == Remainder::Removable {
            return Ok(listed);
        }
        let orphans = Orphans::new(&compactor.writer, Some(owners));
        ColdSweep::run(&orphans, Directories::OfRegion, self.slots, &mut None).await?;
        Ok(self.unless_adopted(compactor, listed.max(orphans.remainder.into_inner())))
    }

    /// Removes the erased data that only this node can find. All slots must have been covered.
    pub async fn finish(
        &self,
        compactor: &Compactor,
        owners: &BTreeSet<ChunkOwner>,
    ) -> Result<Remainder, RequestError> {
        compactor.writer.reader.clear_cache();
        let swept = Box::pin(sweeper::erase(&compactor.writer, owners, SlotSet::default())).await?;
        Ok(self.unless_adopted(compactor, swept))
    }

    /// Returns `remainder` unless this node has adopted a pack, which may contain erased chunks.
    fn unless_adopted(&self, compactor: &Compactor, remainder: Remainder) -> Remainder {
        if compactor.region.adoptions() == self.adopted {
            remainder
        } else {
            Remainder::Removable
        }
    }
}

/// An erasure's wait for the deleted rows of the catalog, which contain the hashes of erased chunks.
#[derive(Clone, Default)]
pub struct DeletedRows {
    /// The remaining keys that had tombstones at the first check. Later deletions cause no delay.
    tombstones: Option<Vec<Vec<u8>>>,
}

impl DeletedRows {
    /// Returns whether the rows that were deleted before the first call have left this node's buffer
    /// and slots.
    pub async fn are_purged(&mut self, compactor: &Compactor) -> Result<bool, RequestError> {
        let region = &compactor.region;
        let must_collect = self.tombstones.is_none() && region.slots().is_sharded()?;
        let mut tombstones = self.tombstones.take().unwrap_or_default();
        let mut next = must_collect.then(|| keys::sharded_range().from);
        while let Some(from) = next {
            let step = region.database.run(move |store| {
                let rest = CatalogSlots(store).visit_buffer(from, |key, value| {
                    tombstones.extend((value == keys::TOMBSTONE).then(|| key.to_vec()));
                });
                rest.map(|rest| (tombstones, rest))
            });
            (tombstones, next) = step.await??;
        }
        let node = region.identity.node;
        let check = region.database.run(move |store| {
            let slots = CatalogSlots(store);
            while let Some(key) = tombstones.last()
                && !slots.has_tombstone(key)?
            {
                tombstones.pop();
            }
            let is_purged = tombstones.is_empty() && !has_outdated_copy(slots, slots.owned_by(node)?)?;
            Ok::<_, ReadError>((tombstones, is_purged))
        });
        let (remaining, is_purged) = check.await??;
        self.tombstones = Some(remaining);
        Ok(is_purged)
    }
}

/// Returns whether this node has yet to drop or replace a copy of a slot. Such a copy can contain
/// the hashes of erased chunks.
fn has_outdated_copy(slots: CatalogSlots<'_>, owned: SlotSet) -> Result<bool, ReadError> {
    let state = slots.state()?.unwrap_or_default();
    let mut deletions = WriteSet::new();
    for slot in 0..=u8::MAX {
        if !owned.contains(slot) || slots.copy(&state, slot)?.is_none() {
            slots.drop_copy(slot, &mut deletions)?;
        }
    }
    Ok(!deletions.is_empty())
}

#[cfg(test)]
mod tests {
    use atoll_runtime::env::store::{Durability, Family, Store as _};
    use atoll_storage::MemoryStore;

    use super::*;

    #[test]
    fn rows_that_remain_in_an_emptied_slot_delay_an_erasure() {
        let store = MemoryStore::new();
        assert!(!has_outdated_copy(CatalogSlots(&store), SlotSet::ALL).unwrap());
        let mut set = WriteSet::new();
        set.put(
            Family::Packs,
            &keys::in_slot(7, &keys::sharded_range().from),
            b"row",
        );
        store.write(&[set], Durability::Synced).unwrap();
        assert!(has_outdated_copy(CatalogSlots(&store), SlotSet::ALL).unwrap());
    }
}
