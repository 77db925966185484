//! The sharding state of the catalog, and this node's copies of slots (decision 0147). All
//! functions block on disk I/O.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, packs as keys};
use atoll_core::format::packs::{decode, encode};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    CatalogRows, Pack, PackId, PackState, ShardingState, ShardingStep, SlotCopy, SlotPage, SlotQuery,
    SlotSet, SlotVersion,
};
use atoll_runtime::env::store::{Family, Store, WriteSet};

use super::lookup::unavailable;
use crate::database::continue_if;
use crate::partition::{ReadError, read_value, scan};

/// Size at which a page, a batch or a response ends. The contents of one pack can be as large.
const PAGE_BYTES: usize = 256 * 1024;

/// Number of rows in one step of a pass over the buffer, which takes about a millisecond.
const STEP_ROWS: usize = 4096;

/// Returns up to `limit` stored rows, including tombstones.
pub(super) fn read_page(store: &dyn Store, range: &KeyRange, limit: usize) -> Result<SlotPage, ReadError> {
    let mut page = SlotPage::default();
    let mut bytes = 0;
    if range.from < range.to {
        scan(store, Family::Packs, range, |key, value| {
            page.rows.push((key.to_vec(), value.to_vec()));
            bytes += key.len() + value.len();
            page.has_more = page.rows.len() >= limit || bytes >= PAGE_BYTES;
            Ok(continue_if(!page.has_more))
        })?;
    }
    Ok(page)
}

/// Returns whether a row is the record of a pack that is being written. Such a row stays on every
/// node, so that the writer finds and aborts the pack after a crash.
pub(super) fn is_unfinished(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(&keys::packs_after(None).from)
        && decode::<Pack>(value).is_ok_and(|pack| matches!(pack.state, PackState::Writing(_)))
}

/// The slots of the catalog in a store.
#[derive(Clone, Copy)]
pub struct CatalogSlots<'a>(pub &'a dyn Store);

impl CatalogSlots<'_> {
    pub fn is_sharded(self) -> Result<bool, ReadError> {
        Ok(self.0.get(Family::Packs, &keys::SHARDED)?.is_some())
    }

    /// Returns `None` if every node stores the whole catalog.
    pub fn state(self) -> Result<Option<ShardingState>, ReadError> {
        if !self.is_sharded()? {
            return Ok(None);
        }
        let state = read_value(self.0, Family::Packs, &keys::SHARDING, decode::<ShardingState>)?;
        state
            .map(Some)
            .ok_or_else(|| unavailable("it is being installed"))
    }

    /// Returns whether lost slots are being rebuilt, so that an absent row proves no loss of data.
    pub fn is_rebuilding(self) -> Result<bool, ReadError> {
        Ok(self.state()?.is_some_and(|state| state.is_rebuilding))
    }

    /// Returns the nodes that store a slot or are copying it. Empty unless the catalog is sharded.
    pub fn owners(self, slot: u8) -> Result<Vec<NodeId>, ReadError> {
        Ok(read_value(self.0, Family::Packs, &keys::owners(slot), decode)?.unwrap_or_default())
    }

    /// Returns the owners of each slot, or no slots unless the catalog is sharded.
    pub fn all_owners(self) -> Result<Vec<Vec<NodeId>>, ReadError> {
        let mut owners = Vec::new();
        if self.is_sharded()? {
            scan(self.0, Family::Packs, &keys::all_owners(), |_, value| {
                owners.push(decode(value)?);
                Ok(ControlFlow::Continue(()))
            })?;
            if owners.len() != usize::from(u8::MAX) + 1 {
                return Err(unavailable("it is being installed"));
            }
        }
        Ok(owners)
    }

    /// Returns the slots of a node, which are all slots unless the catalog is sharded.
    pub fn owned_by(self, node: NodeId) -> Result<SlotSet, ReadError> {
        let mut owned = SlotSet::ALL;
        for (slot, owners) in (0..=u8::MAX).zip(self.all_owners()?) {
            if !owners.contains(&node) {
                owned.remove(slot);
            }
        }
        Ok(owned)
    }

    /// Returns whether removing a node must wait for its slots to move, or for correct totals.
    pub fn depends_on(self, node: NodeId) -> Result<bool, ReadError> {
        let Some(state) = self.state()? else {
            return Ok(false);
        };
        Ok(state.needs_recount || state.is_rebuilding || !self.owned_by(node)?.is_empty())
    }

    fn marker(self, slot: u8) -> Result<Option<SlotCopy>, ReadError> {
        let marker = self.0.get(Family::Packs, &keys::in_slot(slot, &[]))?;
        Ok(marker.and_then(|marker| decode(&marker).ok()))
    }

    /// Returns this node's copy of a slot if it is complete and current.
    pub fn copy(self, state: &ShardingState, slot: u8) -> Result<Option<SlotCopy>, ReadError> {
        Ok(self
            .marker(slot)?
            .filter(|copy| state.is_current(copy.version) && copy.reset == state.resets.get(&slot).copied()))
    }

    /// Returns `None` unless this node has an intact copy that includes the batch `version`.
    pub(super) fn read(
        self,
        state: &ShardingState,
        version: u64,
        query: &SlotQuery,
    ) -> Result<Option<SlotPage>, ReadError> {
        let copy = self.copy(state, query.slot)?;
        let Some(copy) = copy.filter(|copy| copy.version.number >= version) else {
            return Ok(None);
        };
        let from = keys::in_slot(query.slot, &query.from);
        let mut page = SlotPage::default();
        if let Some((to, limit)) = &query.until {
            let to = keys::in_slot(query.slot, to);
            page = read_page(self.0, &KeyRange { from, to }, *limit as usize)?;
            for (key, _) in &mut page.rows {
                *key = keys::without_slot(key).to_vec();
            }
        } else if let Some(value) = self.0.get(Family::Packs, &from)? {
            page.rows.push((query.from.clone(), value.to_vec()));
        }
        page.version = copy.version;
        let is_intact = !page.rows.iter().any(|(key, value)| keys::is_corrupt(key, value));
        // The copy may have been dropped during the read.
        Ok((is_intact && self.marker(query.slot)?.is_some()).then_some(page))
    }

    /// Executes as many of the first queries as fit into one response.
    pub fn respond(self, version: u64, queries: &[SlotQuery]) -> Result<Vec<Option<SlotPage>>, ReadError> {
        let state = self
            .state()?
            .ok_or_else(|| unavailable("this node has no slots"))?;
        let mut pages = Vec::new();
        let mut bytes = 0;
        for query in queries {
            let page = self.read(&state, version, query)?;
            let rows = page.iter().flat_map(|page| &page.rows);
            bytes += rows.map(|(key, value)| key.len() + value.len()).sum::<usize>();
            pages.push(page);
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Ok(pages)
    }

    /// Returns the rows of the buffer for a batch that starts at the key `from`.
    pub fn next_batch(self, from: Option<Vec<u8>>) -> Result<SlotPage, ReadError> {
        let mut range = keys::sharded_range();
        range.from = from.unwrap_or(range.from);
        let mut page = read_page(self.0, &range, usize::MAX)?;
        page.rows.retain(|(key, value)| !is_unfinished(key, value));
        if page.rows.iter().any(|(key, value)| keys::is_corrupt(key, value)) {
            return Err(unavailable("it has corrupt entries; run `atoll storage rebuild`"));
        }
        Ok(page)
    }

    fn sealed_rows(self) -> Result<CatalogRows, ReadError> {
        let rows = read_value(self.0, Family::Packs, &keys::BATCH, decode::<CatalogRows>)?;
        rows.ok_or_else(|| unavailable("the sealed batch is missing"))
    }

    /// Adds the writes that store the sealed batch, if any, in the slots of `node`. Returns the
    /// slots that are up to date after these writes, or `None` unless the state has `revision`.
    pub fn store_batch(
        self,
        node: NodeId,
        revision: u64,
        set: &mut WriteSet,
    ) -> Result<Option<SlotSet>, ReadError> {
        let Some(state) = self.state()?.filter(|state| state.revision == revision) else {
            return Ok(None);
        };
        let mut batch = BTreeMap::<Option<u8>, CatalogRows>::new();
        if state.sealed.is_some() {
            for (key, value) in self.sealed_rows()? {
                batch.entry(keys::slot_of(&key)).or_default().push((key, value));
            }
        }
        let version = state.sealed.unwrap_or(state.version);
        let mut current = self.owned_by(node)?;
        for slot in current.slots() {
            let rows = batch.remove(&Some(slot)).unwrap_or_default();
            let copy = self.copy(&state, slot)?;
            match copy {
                Some(copy) if copy.version == version => continue,
                Some(_) => {}
                None if state.used.contains(slot) => {
                    current.remove(slot);
                    continue;
                }
                None if rows.is_empty() => continue,
                None => self.drop_copy(slot, set)?,
            }
            let mut count = copy.map_or(0, |copy| copy.rows);
            for (key, value) in rows {
                let key = keys::in_slot(slot, &key);
                if copy.is_some() && self.0.get(Family::Packs, &key)?.is_some() {
                    count = count.saturating_sub(1);
                }
                if value == keys::TOMBSTONE {
                    set.delete(Family::Packs, &key);
                } else {
                    set.put(Family::Packs, &key, &value);
                    count += 1;
                }
            }
            let marker = SlotCopy {
                version,
                reset: state.resets.get(&slot).copied(),
                rows: count,
            };
            set.put(Family::Packs, &keys::in_slot(slot, &[]), &encode(&marker));
        }
        Ok((self.state()? == Some(state)).then_some(current))
    }

    /// Adds the deletion of everything that this node stores for a slot.
    pub fn drop_copy(self, slot: u8, set: &mut WriteSet) -> Result<(), ReadError> {
        let range = keys::slot_range(slot);
        if !read_page(self.0, &range, 1)?.rows.is_empty() {
            set.delete_range(Family::Packs, &range.from, &range.to);
        }
        Ok(())
    }

    /// Returns whether this node stores rows of any slot, even outdated rows.
    pub fn has_copies(self) -> Result<bool, ReadError> {
        let range = KeyRange {
            from: keys::slot_range(0).from,
            to: keys::slot_range(u8::MAX).to,
        };
        Ok(!read_page(self.0, &range, 1)?.rows.is_empty())
    }

    /// Adds the deletion of the copies that `node` has handed over, or that a reset or a rollback has
    /// left behind. Returns `false` and adds nothing if the catalog may be incomplete.
    pub fn drop_obsolete(self, node: NodeId, set: &mut WriteSet) -> Result<bool, ReadError> {
        let owned = self.owned_by(node)?;
        let state = self.state()?;
        if state.is_none() {
            // A snapshot installation deletes both keys, and restores the totals after the flag.
            let wanted = vec![keys::SHARDED.to_vec(), keys::TOTALS.to_vec()];
            let values = self.0.view()?.get_all(Family::Packs, wanted)?;
            if !matches!(values.as_slice(), [None, Some(_)]) {
                return Ok(false);
            }
        }
        for slot in 0..=u8::MAX {
            let is_needed = match &state {
                Some(state) => state.used.contains(slot) || self.copy(state, slot)?.is_some(),
                None => false,
            };
            if !is_needed || !owned.contains(slot) {
                self.drop_copy(slot, set)?;
            }
        }
        set.mark_essential();
        Ok(true)
    }

    /// Returns whether the slots may still contain the chunk IDs of a deleted pack.
    pub fn is_purging(self, id: PackId) -> Result<bool, ReadError> {
        self.has_tombstone(&keys::contents(id))
    }

    /// Returns whether the deletion of a row has yet to leave the buffer.
    pub fn has_tombstone(self, key: &[u8]) -> Result<bool, ReadError> {
        Ok(self.0.get(Family::Packs, key)?.as_deref() == Some(keys::TOMBSTONE))
    }

    /// Visits a limited number of buffered rows, starting at `from`. Returns the next step's start.
    pub fn visit_buffer(
        self,
        from: Vec<u8>,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<Option<Vec<u8>>, ReadError> {
        let range = KeyRange {
            from,
            to: keys::sharded_range().to,
        };
        let mut count = 0;
        let mut next = None;
        scan(self.0, Family::Packs, &range, |key, value| {
            if count == STEP_ROWS {
                next = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            count += 1;
            visit(key, value);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(next)
    }

    /// Counts the rows in the buffer, up to `limit`.
    pub fn buffered_rows(self, limit: u64) -> Result<u64, ReadError> {
        let mut count = 0;
        scan(self.0, Family::Packs, &keys::sharded_range(), |_, _| {
            count += 1;
            Ok(continue_if(count < limit))
        })?;
        Ok(count)
    }

    /// Returns the number of rows in this node's slots, without scanning them.
    pub fn copied_rows(self) -> Result<u64, ReadError> {
        let mut count = 0;
        for slot in self.state()?.unwrap_or_default().used.slots() {
            count += self.marker(slot)?.map_or(0, |copy| copy.rows);
        }
        Ok(count)
    }

    /// Adds the writes of a step to `set` if the state has `revision`.
    pub(super) fn apply(
        self,
        revision: u64,
        step: &ShardingStep,
        set: &mut WriteSet,
    ) -> Result<(), ReadError> {
        let mut state = self.state()?.unwrap_or_default();
        if state.revision != revision {
            return Ok(());
        }
        state.revision += 1;
        match (step, state.sealed) {
            (ShardingStep::Assign { owners, lost }, _) => {
                set.put(Family::Packs, &keys::SHARDED, &encode(&()));
                for (slot, nodes) in owners {
                    set.put(Family::Packs, &keys::owners(*slot), &encode(nodes));
                }
                for slot in lost.slots() {
                    state.used.remove(slot);
                    state.resets.insert(slot, state.revision);
                    state.needs_recount = true;
                    state.is_rebuilding = true;
                }
            }
            (ShardingStep::Seal { nonce, rows }, None) => {
                state.sealed = Some(SlotVersion {
                    number: state.version.number + 1,
                    nonce: *nonce,
                });
                let records = keys::packs_after(None);
                for (_, value) in rows.iter().filter(|(key, _)| *key >= records.from) {
                    let stripe = decode::<Pack>(value).ok().and_then(|pack| pack.stripe);
                    state.parity = state.parity.max(stripe.map_or(0, |stripe| stripe.scheme.parity));
                }
                set.put(Family::Packs, &keys::BATCH, &encode(rows));
            }
            (ShardingStep::Evict, Some(sealed)) => {
                for (key, value) in self.sealed_rows()? {
                    let Some(slot) = keys::slot_of(&key) else { continue };
                    state.used.insert(slot);
                    if self.0.get(Family::Packs, &key)?.as_deref() == Some(value.as_slice()) {
                        set.delete(Family::Packs, &key);
                    }
                }
                set.delete(Family::Packs, &keys::BATCH);
                state.version = sealed;
                state.sealed = None;
            }
            (ShardingStep::Recount(totals), _) => {
                set.put(Family::Packs, &keys::TOTALS, &encode(totals));
                state.needs_recount = false;
            }
            (ShardingStep::FinishRebuild, _) => state.is_rebuilding = false,
            (ShardingStep::Seal { .. }, Some(_)) | (ShardingStep::Evict, None) => return Ok(()),
        }
        set.put(Family::Packs, &keys::SHARDING, &encode(&state));
        set.mark_essential();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::{PackChange, Tier};
    use atoll_runtime::env::store::Durability;

    use super::*;
    use crate::{MemoryStore, PackCatalog};

    #[test]
    fn changes_during_a_batch_survive_and_outdated_rows_are_rejected() {
        let node: NodeId = "owner".parse().unwrap();
        let [owner, other] = [MemoryStore::new(), MemoryStore::new()];
        let apply = |change: PackChange| {
            for store in [&owner, &other] {
                let mut set = WriteSet::new();
                PackCatalog::local(store).apply(&change, &mut set).unwrap();
                store.write(&[set], Durability::Synced).unwrap();
            }
        };
        let slots = CatalogSlots(&owner);
        let revision = || slots.state().unwrap().unwrap_or_default().revision;
        let step = |step| {
            apply(PackChange::Shard {
                revision: revision(),
                step,
            });
        };
        let seal = || {
            let rows = slots.next_batch(None).unwrap().rows;
            step(ShardingStep::Seal { nonce: 7, rows });
            let mut set = WriteSet::new();
            assert_eq!(
                slots.store_batch(node, revision(), &mut set).unwrap(),
                Some(SlotSet::ALL)
            );
            owner.write(&[set], Durability::Synced).unwrap();
        };
        let listed = || PackCatalog::local(&owner).page(None).unwrap().pop();
        let id = PackId(u64::MAX);
        let first = Pack {
            id,
            revision: 1,
            tier: Tier::Cold,
            state: PackState::Active,
            is_moving: false,
            stripe: None,
        };
        let active = first.with_state(PackState::Active);
        apply(PackChange::Put(first, Vec::new()));
        step(ShardingStep::Assign {
            owners: (0..=u8::MAX).map(|slot| (slot, vec![node])).collect(),
            lost: SlotSet::default(),
        });
        seal();
        apply(PackChange::Put(active.clone(), Vec::new()));
        step(ShardingStep::Evict);
        assert_eq!(listed(), Some(active.clone()));
        seal();
        step(ShardingStep::Evict);
        assert_eq!(CatalogSlots(&other).buffered_rows(1).unwrap(), 0);
        assert!(
            PackCatalog::local(&other).pack(id).is_err(),
            "the record is not absent"
        );

        let delete = PackChange::Delete {
            id,
            revision: active.revision,
            released: Vec::new(),
        };
        let resolved = |version| PackChange::Resolved {
            pack: id,
            version,
            rows: vec![
                (keys::pack(id), Some(encode(&active))),
                (keys::contents(id), None),
            ],
            change: encode(&delete),
        };
        apply(delete.clone());
        apply(resolved(1));
        assert_eq!(listed(), Some(active.clone()));
        apply(resolved(2));
        assert_eq!(listed(), None);
        seal();
        step(ShardingStep::Evict);
        assert_eq!(listed(), None);
        assert_eq!(slots.buffered_rows(1).unwrap(), 0);
        assert_eq!(slots.copied_rows().unwrap(), 0);
    }

    #[test]
    fn only_obsolete_copies_are_dropped() {
        let [node, other] = ["node", "other"].map(|name| name.parse::<NodeId>().unwrap());
        let version = SlotVersion { number: 1, nonce: 7 };
        let state = |used, sealed| {
            Some(ShardingState {
                sealed,
                used,
                ..ShardingState::default()
            })
        };
        let unused = SlotSet::default();
        for (case, state, owner, has_totals, is_kept) in [
            ("current", state(SlotSet::ALL, Some(version)), node, true, true),
            ("first batch", state(unused, Some(version)), node, true, true),
            ("being copied", state(SlotSet::ALL, None), node, true, true),
            (
                "handed over",
                state(SlotSet::ALL, Some(version)),
                other,
                true,
                false,
            ),
            ("emptied", state(unused, None), node, true, false),
            ("no longer sharded", None, node, true, false),
            ("being installed", None, node, false, true),
        ] {
            let store = MemoryStore::new();
            let mut set = WriteSet::new();
            let copy = SlotCopy {
                version,
                reset: None,
                rows: 1,
            };
            set.put(Family::Packs, &keys::in_slot(0, &[]), &encode(&copy));
            set.put(Family::Packs, &keys::in_slot(0, &keys::pack(PackId(1))), b"row");
            if has_totals {
                set.put(Family::Packs, &keys::TOTALS, b"totals");
            }
            if let Some(state) = state {
                set.put(Family::Packs, &keys::SHARDED, &encode(&()));
                set.put(Family::Packs, &keys::SHARDING, &encode(&state));
                for slot in 0..=u8::MAX {
                    set.put(Family::Packs, &keys::owners(slot), &encode(&vec![owner]));
                }
            }
            store.write(&[set], Durability::Synced).unwrap();
            let mut set = WriteSet::new();
            CatalogSlots(&store).drop_obsolete(node, &mut set).unwrap();
            store.write(&[set], Durability::Synced).unwrap();
            assert_eq!(CatalogSlots(&store).has_copies().unwrap(), is_kept, "{case}");
        }
    }
}
