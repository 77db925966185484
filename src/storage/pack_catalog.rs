//! Reads and changes this node's replica of the pack catalog. All functions block on disk I/O.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, chunks, packs as keys};
use atoll_core::format::packs::{decode, encode};
use atoll_core::model::limits;
use atoll_core::model::objects::{CatalogTotals, ChunkId, Extent, Pack, PackChange, PackContents, PackId};
use atoll_runtime::env::store::{Family, Store, WriteSet};
use serde::de::DeserializeOwned;

use crate::database::continue_if;
use crate::partition::{ReadError, read_value, scan};

/// Number of deletion records per key. The catalog thus keeps about the latest million records, in
/// 9 MiB and without a clock. Data whose record has been dropped is quarantined.
const DELETIONS_PER_KEY: usize = 16;

/// The stored location of a packed chunk.
pub type IndexEntry = (PackId, Extent);

/// The pack catalog in a store.
#[derive(Clone, Copy)]
pub struct PackCatalog<'a>(pub &'a dyn Store);

impl PackCatalog<'_> {
    fn get<T: DeserializeOwned>(self, key: &[u8]) -> Result<Option<T>, ReadError> {
        read_value(self.0, Family::Packs, key, decode)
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
        let mut values = self.0.view()?.get_all(Family::Packs, wanted.collect())?;
        if values.pop().flatten().is_none() {
            return Ok(None);
        }
        let packs = values
            .iter()
            .map(|value| value.as_deref().map(decode).transpose());
        Ok(Some(packs.collect::<Result<_, _>>()?))
    }

    /// Returns up to [`limits::PACK_PAGE_MAX`] records that follow `after`.
    pub fn page(self, after: Option<PackId>) -> Result<Vec<Pack>, ReadError> {
        let mut packs = Vec::new();
        scan(self.0, Family::Packs, &keys::packs_after(after), |_, value| {
            packs.push(decode(value)?);
            Ok(continue_if(packs.len() < limits::PACK_PAGE_MAX))
        })?;
        Ok(packs)
    }

    /// Returns up to [`limits::CHUNK_PAGE_MAX`] indexed chunks that follow `after`.
    pub(crate) fn chunks_after(self, after: Option<ChunkId>) -> Result<Vec<ChunkId>, ReadError> {
        let mut ids = Vec::new();
        scan(
            self.0,
            Family::Packs,
            &keys::chunks_after(after.as_ref()),
            |key, _| {
                ids.push(keys::decode_chunk(key)?);
                Ok(continue_if(ids.len() < limits::CHUNK_PAGE_MAX))
            },
        )?;
        Ok(ids)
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
        let Some((id, extent)) = self.get(&keys::chunk(chunk))? else {
            return Ok(None);
        };
        Ok(self.pack(id)?.map(|pack| (pack, extent)))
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
        scan(self.0, Family::Packs, range, |key, value| {
            if keys::is_corrupt(key, value) {
                corrupt.push(key.to_vec());
            }
            Ok(continue_if(corrupt.len() < limits::CHUNK_PAGE_MAX))
        })?;
        Ok(corrupt)
    }

    fn discard(self, id: PackId, discarded: &[Vec<u8>], set: &mut WriteSet) -> Result<(), ReadError> {
        let discarded: BTreeSet<&[u8]> = discarded.iter().map(Vec::as_slice).collect();
        let mut totals = CatalogTotals {
            id,
            cold_packs: 0,
            shards: [].into(),
        };
        scan(self.0, Family::Packs, &keys::packs_after(None), |key, value| {
            if !discarded.contains(key)
                && let Ok(pack) = decode::<Pack>(value)
            {
                totals.add_pack(&pack);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        for key in discarded {
            set.delete(Family::Packs, key);
        }
        set.put(Family::Packs, &keys::TOTALS, &encode(&totals));
        Ok(())
    }

    /// Adds the writes of a change to `set`, unless its condition fails. Returns the chunks whose
    /// replicas may have become necessary.
    pub(super) fn apply(self, change: &PackChange, set: &mut WriteSet) -> Result<Vec<ChunkId>, ReadError> {
        let (id, expected, after) = match change {
            PackChange::Discard { catalog, keys } => {
                return self.discard(*catalog, keys, set).map(|()| Vec::new());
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
            PackChange::Discard { .. } => Vec::new(),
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
            set.delete(Family::Packs, &keys::chunk(chunk));
            set.delete(Family::Chunks, &chunks::access(chunk));
        }
        set.delete(Family::Packs, &keys::contents(id));
        set.delete(Family::Packs, &keys::pack(id));
        Ok(Some(indexed))
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::{PackState, Tier};
    use atoll_core::model::time::WallTime;
    use atoll_runtime::env::store::Durability;

    use super::*;
    use crate::MemoryStore;

    #[test]
    fn changes_apply_only_to_the_expected_state() {
        let store = MemoryStore::new();
        let catalog = PackCatalog(&store);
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
