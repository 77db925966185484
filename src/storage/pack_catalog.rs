//! Reads and changes the pack catalog. All functions of [`PackCatalog`] block on disk I/O.

mod lookup;
mod slots;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, chunks, packs as keys};
use atoll_core::format::packs::{decode, encode};
use atoll_core::model::limits;
use atoll_core::model::objects::{
    CatalogTotals, ChunkId, Extent, Pack, PackChange, PackContents, PackId, PackState, SlotPage, SlotQuery,
    SlotSet,
};
use atoll_runtime::env::store::{Family, Store, StoreError, WriteSet};
use serde::de::DeserializeOwned;

pub use self::lookup::{CatalogReader, SlotOwners};
use self::lookup::{Lookups, Source, Spread};
pub use self::slots::CatalogSlots;
use crate::database::continue_if;
use crate::partition::{ReadError, scan};

/// Number of deletion records per key. The catalog thus keeps about the latest million records, in
/// 9 MiB and without a clock. Data whose record has been dropped is quarantined.
const DELETIONS_PER_KEY: usize = 16;

/// The stored location of a packed chunk.
pub type IndexEntry = (PackId, Extent);

/// The result of [`PackCatalog::find`].
#[derive(Clone)]
pub enum PackLookup {
    Packed(Pack),
    Unlisted,
    /// A required slot cannot be read.
    Unknown,
}

/// The pack catalog in a store.
#[derive(Clone, Copy)]
pub struct PackCatalog<'a> {
    pub(crate) store: &'a dyn Store,
    source: Source<'a>,
}

impl<'a> PackCatalog<'a> {
    /// Returns a catalog that fails to read the rows on other nodes. See [`CatalogReader`].
    pub fn local(store: &'a dyn Store) -> Self {
        Self {
            store,
            source: Source::Local,
        }
    }

    /// Returns a catalog that omits the rows on other nodes, for inspecting a stopped node. The
    /// absence of a row proves nothing.
    pub fn partial(store: &'a dyn Store) -> Self {
        Self {
            store,
            source: Source::Partial,
        }
    }

    /// Returns a catalog that omits the rows of slots unless `lookups` has their current values.
    pub(crate) fn exact(store: &'a dyn Store, lookups: &'a Lookups) -> Self {
        Self {
            store,
            source: Source::Exact(lookups),
        }
    }

    #[must_use]
    pub fn slots(self) -> CatalogSlots<'a> {
        CatalogSlots(self.store)
    }

    fn get<T: DeserializeOwned>(self, key: &[u8]) -> Result<Option<T>, ReadError> {
        Ok(self.value(key)?.as_deref().map(decode).transpose()?)
    }

    /// Returns `None` if the region has never written a pack, or a snapshot is being installed.
    pub fn totals(self) -> Result<Option<CatalogTotals>, ReadError> {
        self.get(&keys::TOTALS)
    }

    pub fn pack(self, id: PackId) -> Result<Option<Pack>, ReadError> {
        self.get(&keys::pack(id))
    }

    /// Returns whether a pack has a deletion record.
    pub fn is_deleted(self, id: PackId) -> Result<bool, ReadError> {
        Ok(self.deletions(id)?.contains(&id))
    }

    fn deletions(self, id: PackId) -> Result<Vec<PackId>, ReadError> {
        Ok(self.get(&keys::deletions(id))?.unwrap_or_default())
    }

    /// Returns the records of `ids` from one consistent view, or `None` if the catalog is empty or
    /// incomplete.
    pub fn packs_if_complete(self, ids: &[PackId]) -> Result<Option<Vec<Option<Pack>>>, ReadError> {
        let wanted = ids
            .iter()
            .map(|id| keys::pack(*id))
            .chain([keys::TOTALS.to_vec()]);
        let mut values = self.store.view()?.get_all(Family::Packs, wanted.collect())?;
        if values.pop().flatten().is_none() {
            return Ok(None);
        }
        let mut packs = Vec::new();
        for (id, buffered) in ids.iter().zip(values) {
            let value = self.or_from_slot(&keys::pack(*id), buffered.as_deref())?;
            packs.push(value.as_deref().map(decode).transpose()?);
        }
        // An installation that has started meanwhile hides the slots.
        Ok(self.value(&keys::TOTALS)?.map(|_| packs))
    }

    /// Returns up to [`limits::PACK_PAGE_MAX`] records that follow `after`. Only an empty page ends
    /// the catalog.
    pub fn page(self, after: Option<PackId>) -> Result<Vec<Pack>, ReadError> {
        self.page_in(SlotSet::ALL, after)
    }

    /// Like [`Self::page`], but returns only the records in `slots` and of unfinished packs.
    pub fn page_in(self, slots: SlotSet, after: Option<PackId>) -> Result<Vec<Pack>, ReadError> {
        let rows = self.first_rows(keys::packs_after(after), Spread::Consecutive(slots))?;
        rows.values().map(|value| Ok(decode(value)?)).collect()
    }

    /// Returns up to [`limits::CHUNK_PAGE_MAX`] indexed chunks that follow `after`.
    pub(crate) fn chunks_after(self, after: Option<ChunkId>) -> Result<Vec<ChunkId>, ReadError> {
        let rows = self.first_rows(keys::chunks_after(after.as_ref()), Spread::Interleaved)?;
        rows.keys().map(|key| Ok(keys::decode_chunk(key)?)).collect()
    }

    /// Returns all chunks in a pack, including chunks that a later pack has taken over.
    pub fn contents(self, id: PackId) -> Result<PackContents, ReadError> {
        Ok(self.get(&keys::contents(id))?.unwrap_or_default())
    }

    /// Returns the chunks in `contents` whose index entries point to the pack.
    pub fn indexed(self, id: PackId, contents: &PackContents) -> Result<PackContents, ReadError> {
        let mut indexed = Vec::new();
        for &(chunk, extent) in contents {
            if self.get::<IndexEntry>(&keys::chunk(&chunk))? == Some((id, extent)) {
                indexed.push((chunk, extent));
            }
        }
        Ok(indexed)
    }

    /// Returns the pack to which a chunk's index entry points.
    pub fn locate(self, chunk: &ChunkId) -> Result<Option<(Pack, Extent)>, ReadError> {
        if let Source::Recent(lookups) = self.source {
            let cached = lookups.entries.lock().get(chunk).copied();
            // If the pack is not active, the chunk may have moved since the entry was read.
            if let Some((id, extent)) = cached
                && let Some(pack) = self.cached_pack(id)?.filter(Pack::is_active)
            {
                return Ok(Some((pack, extent)));
            }
        }
        let Some((id, extent)) = self.get::<IndexEntry>(&keys::chunk(chunk))? else {
            return Ok(None);
        };
        if let Source::Recent(lookups) = self.source {
            lookups.entries.lock().insert(*chunk, (id, extent));
        }
        // A slot can be ahead of this node's buffer, in which the pack is still being written.
        let pack = self
            .cached_pack(id)?
            .filter(|pack| !matches!(pack.state, PackState::Writing(_)));
        Ok(pack.map(|pack| (pack, extent)))
    }

    /// Like [`Self::pack`], but reads an active record only once per [`CatalogReader::read`].
    fn cached_pack(self, id: PackId) -> Result<Option<Pack>, ReadError> {
        let Source::Recent(lookups) = self.source else {
            return self.pack(id);
        };
        if let Some(pack) = lookups.active.lock().get(&id) {
            return Ok(Some(pack.clone()));
        }
        let pack = self.pack(id)?;
        if let Some(pack) = pack.as_ref().filter(|pack| pack.is_active()) {
            lookups.active.lock().insert(id, pack.clone());
        }
        Ok(pack)
    }

    /// Like [`Self::locate`], for callers that continue with other chunks if a slot is unreadable.
    pub fn find(self, chunk: &ChunkId) -> Result<PackLookup, ReadError> {
        match self.locate(chunk) {
            Ok(Some((pack, _))) => Ok(PackLookup::Packed(pack)),
            Ok(None) => Ok(PackLookup::Unlisted),
            Err(ReadError::Store(StoreError::Remote(_))) => {
                // Fails during a snapshot installation, which affects all slots.
                self.slots().state()?;
                Ok(PackLookup::Unknown)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the chunks in `contents` that the index assigns to no listed pack.
    pub fn unlocated(self, contents: &PackContents) -> Result<PackContents, ReadError> {
        let mut unlocated = Vec::new();
        for &(chunk, extent) in contents {
            if self.locate(&chunk)?.is_none() {
                unlocated.push((chunk, extent));
            }
        }
        Ok(unlocated)
    }

    /// Returns up to [`limits::CHUNK_PAGE_MAX`] keys in `range` whose values cannot be decoded.
    pub fn corrupt_keys(self, range: &KeyRange) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut corrupt = Vec::new();
        scan(self.store, Family::Packs, range, |key, value| {
            if keys::is_corrupt(keys::without_slot(key), value) {
                corrupt.push(key.to_vec());
            }
            Ok(continue_if(corrupt.len() < limits::CHUNK_PAGE_MAX))
        })?;
        Ok(corrupt)
    }

    fn remove(self, key: &[u8], set: &mut WriteSet) -> Result<(), ReadError> {
        if keys::slot_of(key).is_some() && self.slots().is_sharded()? {
            set.put(Family::Packs, key, keys::TOMBSTONE);
        } else {
            set.delete(Family::Packs, key);
        }
        Ok(())
    }

    fn discard(self, id: PackId, discarded: &[Vec<u8>], set: &mut WriteSet) -> Result<(), ReadError> {
        let discarded: BTreeSet<&[u8]> = discarded.iter().map(Vec::as_slice).collect();
        let mut totals = CatalogTotals {
            id,
            cold_packs: 0,
            shards: [].into(),
        };
        scan(
            self.store,
            Family::Packs,
            &keys::packs_after(None),
            |key, value| {
                if !discarded.contains(key)
                    && let Ok(pack) = decode::<Pack>(value)
                {
                    totals.add_pack(&pack);
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        if discarded.last().is_some_and(|key| **key >= keys::BATCH[..]) {
            // The slots are unusable without their state, so their packs must be adopted again.
            set.delete(Family::Packs, &keys::SHARDED);
            set.delete_range(Family::Packs, &keys::BATCH, &keys::full_range().to);
        } else if let Some(mut state) = self.slots().state()? {
            state.revision += 1;
            state.needs_recount = true;
            set.put(Family::Packs, &keys::SHARDING, &encode(&state));
        }
        for key in discarded {
            self.remove(key, set)?;
        }
        set.put(Family::Packs, &keys::TOTALS, &encode(&totals));
        Ok(())
    }

    /// Adds the writes of a change to `set`, unless its condition fails. Returns the chunks whose
    /// replicas may have become necessary.
    pub(super) fn apply(self, change: &PackChange, set: &mut WriteSet) -> Result<Vec<ChunkId>, ReadError> {
        let mut lookups = Lookups::default();
        let decoded: PackChange;
        let change = match change {
            PackChange::Discard { catalog, keys } => {
                return self.discard(*catalog, keys, set).map(|()| Vec::new());
            }
            PackChange::Shard { revision, step } => {
                return self.slots().apply(*revision, step, set).map(|()| Vec::new());
            }
            PackChange::Resolved {
                version,
                rows,
                change,
                ..
            } => {
                for (key, value) in rows {
                    let Some(slot) = keys::slot_of(key) else { continue };
                    let query = SlotQuery {
                        slot,
                        from: key.clone(),
                        until: None,
                    };
                    let mut page = SlotPage::default();
                    page.rows.extend(value.clone().map(|value| (key.clone(), value)));
                    lookups.fetched.insert(query, (*version, page));
                }
                decoded = decode(change)?;
                &decoded
            }
            PackChange::Put(..) | PackChange::Delete { .. } | PackChange::Destroy { .. } => change,
        };
        // The outcome must be the same on all nodes, so it cannot depend on this node's slots.
        let catalog = PackCatalog::exact(self.store, &lookups);
        if self.slots().is_sharded()? {
            catalog.apply_to_pack(change, &mut WriteSet::new())?;
            if !lookups.pending.lock().is_empty() {
                return Ok(Vec::new());
            }
        }
        catalog.apply_to_pack(change, set)
    }

    fn apply_to_pack(self, change: &PackChange, set: &mut WriteSet) -> Result<Vec<ChunkId>, ReadError> {
        let (id, expected, after) = match change {
            PackChange::Discard { .. } | PackChange::Resolved { .. } | PackChange::Shard { .. } => {
                return Ok(Vec::new());
            }
            PackChange::Put(pack, _) => (pack.id, pack.revision.wrapping_sub(1), Some(pack)),
            PackChange::Delete { id, revision, .. } | PackChange::Destroy { id, revision, .. } => {
                (*id, *revision, None)
            }
        };
        let before = self.pack(id)?;
        if before.as_ref().map_or(0, |pack| pack.revision) != expected || self.is_deleted(id)? {
            return Ok(Vec::new());
        }
        let affected = match change {
            PackChange::Discard { .. } | PackChange::Resolved { .. } | PackChange::Shard { .. } => Vec::new(),
            PackChange::Put(pack, contents) => self.put(pack, contents, set)?,
            PackChange::Delete { released, .. } | PackChange::Destroy { released, .. } => {
                match self.delete(id, released, set)? {
                    Some(unindexed) => unindexed,
                    None => return Ok(Vec::new()),
                }
            }
        };
        if matches!(change, PackChange::Destroy { .. }) {
            let mut deletions = self.deletions(id)?;
            deletions.insert(0, id);
            deletions.truncate(DELETIONS_PER_KEY);
            set.put(Family::Packs, &keys::deletions(id), &encode(&deletions));
        }
        let mut totals = self.totals()?.unwrap_or(CatalogTotals {
            id,
            cold_packs: 0,
            shards: [].into(),
        });
        before.iter().for_each(|pack| totals.remove_pack(pack));
        after.iter().for_each(|pack| totals.add_pack(pack));
        set.put(Family::Packs, &keys::TOTALS, &encode(&totals));
        // Packing, retiring and deleting all lead to free space.
        set.mark_essential();
        Ok(affected.into_iter().map(|(chunk, _)| chunk).collect())
    }

    fn put(
        self,
        pack: &Pack,
        contents: &PackContents,
        set: &mut WriteSet,
    ) -> Result<PackContents, ReadError> {
        set.put(Family::Packs, &keys::pack(pack.id), &encode(pack));
        if !pack.is_active() {
            return self.indexed(pack.id, &self.contents(pack.id)?);
        }
        if !contents.is_empty() {
            set.put(Family::Packs, &keys::contents(pack.id), &encode(contents));
        }
        for (chunk, extent) in contents {
            let entry: IndexEntry = (pack.id, *extent);
            set.put(Family::Packs, &keys::chunk(chunk), &encode(&entry));
        }
        // The new tier may be too cold for a row that was written in the meantime.
        Ok(contents.clone())
    }

    /// Returns the removed index entries, or `None` if one of them has not been released.
    fn delete(
        self,
        id: PackId,
        released: &[ChunkId],
        set: &mut WriteSet,
    ) -> Result<Option<PackContents>, ReadError> {
        let indexed = self.indexed(id, &self.contents(id)?)?;
        let released: BTreeSet<_> = released.iter().collect();
        if !indexed.iter().all(|(chunk, _)| released.contains(chunk)) {
            return Ok(None);
        }
        for (chunk, _) in &indexed {
            self.remove(&keys::chunk(chunk), set)?;
            set.delete(Family::Chunks, &chunks::access(chunk));
        }
        self.remove(&keys::contents(id), set)?;
        self.remove(&keys::pack(id), set)?;
        Ok(Some(indexed))
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::Tier;
    use atoll_core::model::time::WallTime;
    use atoll_runtime::env::store::Durability;

    use super::*;
    use crate::MemoryStore;

    #[test]
    fn changes_apply_only_to_the_expected_state() {
        let store = MemoryStore::new();
        let catalog = PackCatalog::local(&store);
        let apply = |change| {
            let mut set = WriteSet::new();
            catalog.apply(&change, &mut set).unwrap();
            let has_effect = !set.is_empty();
            store.write(&[set], Durability::Synced).unwrap();
            has_effect
        };
        let delete = |pack: &Pack, released: &[ChunkId]| PackChange::Delete {
            id: pack.id,
            revision: pack.revision,
            released: released.to_vec(),
        };
        let [shared, only] = [b"a", b"b"].map(|bytes| ChunkId::in_default_scope(bytes));
        let extent = |offset| Extent {
            offset,
            stored_len: 1,
            len: 1,
        };
        let [first, second, aborted] = [1, 2, 3].map(|id| Pack {
            id: PackId(id),
            revision: 1,
            tier: Tier::Cold,
            state: PackState::Writing("n1".parse().unwrap()),
            is_moving: false,
            stripe: None,
        });
        assert_eq!(catalog.packs_if_complete(&[first.id]).unwrap(), None);
        for pack in [&first, &second, &aborted] {
            assert!(apply(PackChange::Put(pack.clone(), Vec::new())));
        }
        let activate = |pack: &Pack, contents| PackChange::Put(pack.with_state(PackState::Active), contents);
        assert!(apply(delete(&aborted, &[])));
        assert!(!apply(activate(&aborted, vec![(only, extent(0))])), "too late");
        assert!(apply(activate(
            &first,
            vec![(shared, extent(0)), (only, extent(1))]
        )));
        assert!(!apply(delete(&first, &[])), "the pack is no longer being written");
        assert!(apply(activate(&second, vec![(shared, extent(0))])));
        assert_eq!(catalog.totals().unwrap().unwrap().cold_packs, 2);

        let retired = first
            .with_state(PackState::Active)
            .with_state(PackState::Retired {
                since: WallTime::default(),
                is_lost: false,
            });
        assert!(apply(PackChange::Put(retired.clone(), Vec::new())));
        assert!(!apply(delete(&retired, &[])), "a chunk has not been released");
        assert!(apply(delete(&retired, &[only])));
        assert_eq!(catalog.chunks_after(None).unwrap(), [shared]);
        assert_eq!(catalog.locate(&shared).unwrap().unwrap().0.id, second.id);
        assert_eq!(catalog.totals().unwrap().unwrap().cold_packs, 1);
    }
}
