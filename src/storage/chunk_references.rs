//! Queries on the chunk reference index, which is updated along with rows
//! (`partition/references.rs`) and chunks (`node_chunks.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use atoll_core::format::keys::{ReferenceKey, Referrer, RowKey};
use atoll_core::format::manifest;
use atoll_core::format::values::{decode_held_chunk, decode_unused_since, encode_unused_since};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::objects::Uptime;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::records::RowId;
use atoll_core::model::time::{STEP_MAX, WallTime};
use atoll_runtime::env::store::{Family, Store, StoreError, WriteSet};

pub(super) fn reference_key(chunk: ChunkId, referrer: Referrer) -> Vec<u8> {
    ReferenceKey { chunk, referrer }.encode()
}

/// If a chunk is a manifest, returns the chunks that it lists and the writes that index them.
#[must_use]
pub fn manifest_references(id: ChunkId, bytes: &[u8]) -> Option<(Vec<ChunkId>, WriteSet)> {
    let listed: Vec<ChunkId> = manifest::decode(bytes)?.iter().map(|chunk| chunk.id).collect();
    let mut references = WriteSet::new();
    for chunk in listed.iter().chain([&id]) {
        references.put(
            Family::References,
            &reference_key(*chunk, Referrer::Manifest(id)),
            &[],
        );
    }
    Some((listed, references))
}

/// Visits a chunk's entries in the reference index. The marker for an unreferenced chunk comes
/// first, followed by references from rows and then references from manifests.
fn visit_referrers(
    store: &dyn Store,
    chunk: &ChunkId,
    mut visit: impl FnMut(Option<Referrer>, &[u8]) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let range = ReferenceKey::range(chunk);
    store.scan(Family::References, &range.from, &range.to, &mut |key, value| {
        visit(ReferenceKey::decode(key).ok().map(|key| key.referrer), value)
    })
}

/// A chunk's state in the reference index.
#[derive(Default)]
pub(super) struct ReferenceStatus {
    /// Whether a row or manifest references the chunk, which prevents its removal.
    pub(super) is_used: bool,
    /// Whether a row references the chunk, directly or through a manifest.
    pub(super) has_owner: bool,
    /// Whether the chunk is a manifest that lists other chunks.
    pub(super) is_manifest: bool,
    /// Time at which the chunk was found to be unreferenced by any row, directly or through a
    /// manifest.
    pub(super) unused_since: Option<WallTime>,
    /// Whether a committed change has removed a reference to the chunk or to a manifest that lists it.
    pub(super) is_released: bool,
    /// Whether that reference belonged to an object version rather than to an upload part.
    pub(super) is_deleted: bool,
    /// The latest release of a manifest that lists the chunk. An undated release is in the future.
    pub(super) listed_until: WallTime,
    /// Start of the quarantine, if the chunk was not released when it was found to be unreferenced.
    pub(super) held_since: Option<Uptime>,
}

/// Prefix of the marker that a failed upload or the removal of an upload part leaves. The chunk may
/// live on in a completed object.
pub(super) const PART_MARKER: &[u8] = &[0xff];

impl ReferenceStatus {
    /// Adds the release that a marker records, if any. Returns its time if the marker has one.
    fn add_release(&mut self, marker: &[u8]) -> Option<WallTime> {
        let of_part = marker.strip_prefix(PART_MARKER);
        let marker = of_part.unwrap_or(marker);
        let since = decode_unused_since(marker).ok();
        if marker.is_empty() || since.is_some() {
            self.is_released = true;
            self.is_deleted |= of_part.is_none();
        }
        since
    }

    /// Returns the marker of a chunk that was released at `since`.
    pub(super) fn release_marker(&self, since: WallTime) -> Vec<u8> {
        let prefix = if self.is_deleted { &[][..] } else { PART_MARKER };
        [prefix, &encode_unused_since(since)[..]].concat()
    }

    /// Returns `unused_since`, unless a fast clock has put it in the future.
    pub(super) fn plausible_since(&self, now: WallTime) -> Option<WallTime> {
        self.unused_since.filter(|since| *since <= now.plus(STEP_MAX))
    }

    pub(super) fn read(store: &dyn Store, chunk: &ChunkId) -> Result<Self, StoreError> {
        let mut status = Self::default();
        let mut has_owner = Ok(false);
        let mut manifests = Vec::new();
        visit_referrers(store, chunk, |referrer, value| {
            match referrer {
                Some(Referrer::Unreferenced) => {
                    let held = decode_held_chunk(value).ok();
                    let released_at = status.add_release(value);
                    status.held_since = held.map(|held| held.since);
                    status.unused_since = held.map_or(released_at, |held| Some(held.unused_since));
                }
                Some(Referrer::Manifest(manifest)) if manifest == *chunk => status.is_manifest = true,
                Some(Referrer::Manifest(manifest)) => {
                    status.is_used = true;
                    manifests.push(manifest);
                    has_owner = referencing_row(store, &manifest).map(|row| row.is_some());
                }
                // Conservatively treat an undecodable key as a reference.
                Some(Referrer::Row(_)) | None => {
                    status.is_used = true;
                    has_owner = Ok(true);
                }
            }
            match has_owner {
                Ok(false) => ControlFlow::Continue(()),
                _ => ControlFlow::Break(()),
            }
        })?;
        status.has_owner = has_owner?;
        while !status.has_owner
            && let Some(manifest) = manifests.pop()
        {
            let marker = store.get(
                Family::References,
                &reference_key(manifest, Referrer::Unreferenced),
            )?;
            let Some(marker) = marker.filter(|marker| decode_held_chunk(marker).is_err()) else {
                // The manifest's row may return, even if another object has released the chunk.
                status.is_released = false;
                status.is_deleted = false;
                break;
            };
            let undated = (marker.len() <= PART_MARKER.len()).then_some(WallTime::from_micros(u64::MAX));
            let released_at = status.add_release(&marker).or(undated);
            status.listed_until = status.listed_until.max(released_at.unwrap_or_default());
        }
        Ok(status)
    }

    /// Returns whether at least `time` has passed without any row referencing the chunk, directly
    /// or through a manifest.
    pub(super) fn is_unused_for(&self, time: Duration, now: WallTime) -> bool {
        !self.has_owner && self.unused_since.is_some_and(|since| since.plus(time) <= now)
    }
}

/// Rows and manifests that reference a chunk.
#[derive(Default, Clone)]
pub(super) struct Referrers {
    pub(super) has_rows: bool,
    pub(super) has_marker: bool,
    pub(super) manifests: Vec<ChunkId>,
}

/// Returns the next page of chunks in the reference index, and whether more follow.
pub(super) fn referenced_after(
    store: &dyn Store,
    after: Option<ChunkId>,
) -> Result<(BTreeMap<ChunkId, Referrers>, bool), StoreError> {
    let all = ReferenceKey::full_range();
    let from = after.map_or(all.from, |after| ReferenceKey::range(&after).to);
    let mut found = BTreeMap::<ChunkId, Referrers>::new();
    let mut has_more = false;
    store.scan(Family::References, &from, &all.to, &mut |key, _| {
        let Ok(key) = ReferenceKey::decode(key) else {
            return ControlFlow::Continue(());
        };
        if found.len() == limits::CHUNK_PAGE_MAX && !found.contains_key(&key.chunk) {
            has_more = true;
            return ControlFlow::Break(());
        }
        let referrers = found.entry(key.chunk).or_default();
        match key.referrer {
            Referrer::Row(_) => referrers.has_rows = true,
            Referrer::Manifest(manifest) => referrers.manifests.push(manifest),
            Referrer::Unreferenced => referrers.has_marker = true,
        }
        ControlFlow::Continue(())
    })?;
    Ok((found, has_more))
}

/// Returns the next page of the chunks that rows need, and the cursor of the following page.
pub fn needed_after(
    store: &dyn Store,
    after: Option<ChunkId>,
) -> Result<(Vec<ChunkId>, Option<ChunkId>), StoreError> {
    let (referenced, has_more) = referenced_after(store, after)?;
    let next = referenced.keys().next_back().copied().filter(|_| has_more);
    let mut needed = Vec::new();
    for (chunk, referrers) in referenced {
        if referrers.has_rows || (!referrers.manifests.is_empty() && needed_by(store, &chunk)?.is_some()) {
            needed.push(chunk);
        }
    }
    Ok((needed, next))
}

/// Chunks with the partitions that need them, and the cursor of the following page.
type NeededPage = (BTreeSet<(ChunkId, PartitionId)>, Option<ChunkId>);

/// Combines [`needed_after`] and [`partitions_needing`] without a seek for each chunk.
pub fn partitions_after(store: &dyn Store, after: Option<ChunkId>) -> Result<NeededPage, StoreError> {
    let all = ReferenceKey::full_range();
    let from = after.map_or(all.from, |after| ReferenceKey::range(&after).to);
    let mut needed = BTreeSet::new();
    let mut listed = BTreeMap::<ChunkId, Vec<ChunkId>>::new();
    let mut count = 0;
    let mut last = None;
    let mut next = None;
    store.scan(Family::References, &from, &all.to, &mut |key, _| {
        let Ok(ReferenceKey { chunk, referrer }) = ReferenceKey::decode(key) else {
            return ControlFlow::Continue(());
        };
        if last != Some(chunk) {
            if count == limits::CHUNK_PAGE_MAX {
                next = last;
                return ControlFlow::Break(());
            }
            count += 1;
            last = Some(chunk);
        }
        match referrer {
            Referrer::Row(row) => {
                needed.insert((chunk, row.partition));
            }
            Referrer::Manifest(manifest) if manifest != chunk => {
                listed.entry(manifest).or_default().push(chunk);
            }
            _ => {}
        }
        ControlFlow::Continue(())
    })?;
    for (manifest, chunks) in listed {
        visit_referrers(store, &manifest, |referrer, _| {
            if let Some(Referrer::Row(row)) = referrer {
                needed.extend(chunks.iter().map(|chunk| (*chunk, row.partition)));
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok((needed, next))
}

/// Returns the partitions whose rows reference a chunk, directly or through a manifest.
pub fn partitions_needing(store: &dyn Store, chunk: &ChunkId) -> Result<BTreeSet<PartitionId>, StoreError> {
    let mut partitions = BTreeSet::new();
    visit_rows(store, chunk, |row| {
        partitions.insert(row.partition);
        ControlFlow::Continue(())
    })?;
    Ok(partitions)
}

/// Returns up to `limit` rows that need any of `chunks`.
pub fn rows_needing(
    store: &dyn Store,
    chunks: &[ChunkId],
    limit: usize,
) -> Result<BTreeSet<RowId>, StoreError> {
    let mut rows = BTreeSet::new();
    for chunk in chunks {
        let keys = all_needed_by(store, chunk, limit - rows.len())?;
        rows.extend(keys.into_iter().map(|key| key.row));
    }
    Ok(rows)
}

/// Returns a row that references the chunk directly.
fn referencing_row(store: &dyn Store, chunk: &ChunkId) -> Result<Option<RowKey>, StoreError> {
    let mut found = None;
    visit_referrers(store, chunk, |referrer, _| match referrer {
        Some(Referrer::Row(row)) => {
            found = Some(row);
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    })?;
    Ok(found)
}

/// Returns a row that references the chunk directly or through a manifest, if any.
pub(super) fn needed_by(store: &dyn Store, chunk: &ChunkId) -> Result<Option<RowKey>, StoreError> {
    let mut needed = Ok(None);
    visit_referrers(store, chunk, |referrer, _| {
        needed = match referrer {
            Some(Referrer::Row(row)) => Ok(Some(row)),
            // Keep scanning past orphaned manifests, of which there may be many.
            Some(Referrer::Manifest(manifest)) if manifest != *chunk => referencing_row(store, &manifest),
            _ => Ok(None),
        };
        match needed {
            Ok(None) => ControlFlow::Continue(()),
            _ => ControlFlow::Break(()),
        }
    })?;
    needed
}

/// Returns the rows that reference a chunk, if the index has at most `limit` rows and no other entry
/// for the chunk.
pub(super) fn only_rows(
    store: &dyn Store,
    chunk: &ChunkId,
    limit: usize,
) -> Result<Option<Vec<RowKey>>, StoreError> {
    let mut rows = Vec::new();
    let mut is_complete = true;
    visit_referrers(store, chunk, |referrer, _| match referrer {
        Some(Referrer::Row(row)) if rows.len() < limit => {
            rows.push(row);
            ControlFlow::Continue(())
        }
        _ => {
            is_complete = false;
            ControlFlow::Break(())
        }
    })?;
    Ok(is_complete.then_some(rows))
}

/// Returns up to `limit` rows that reference the chunk directly or through a manifest.
pub(super) fn all_needed_by(
    store: &dyn Store,
    chunk: &ChunkId,
    limit: usize,
) -> Result<Vec<RowKey>, StoreError> {
    let mut rows = Vec::new();
    visit_rows(store, chunk, |row| {
        if rows.len() == limit {
            return ControlFlow::Break(());
        }
        rows.push(row);
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

/// Visits the rows that reference the chunk directly or through a manifest.
fn visit_rows(
    store: &dyn Store,
    chunk: &ChunkId,
    mut visit: impl FnMut(RowKey) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let mut flow = ControlFlow::Continue(());
    let mut pending = vec![*chunk];
    while flow.is_continue()
        && let Some(next) = pending.pop()
    {
        visit_referrers(store, &next, |referrer, _| {
            match referrer {
                Some(Referrer::Row(row)) => flow = visit(row),
                // Manifests are not nested, and each also lists itself.
                Some(Referrer::Manifest(manifest)) if next == *chunk && manifest != next => {
                    pending.push(manifest);
                }
                _ => {}
            }
            flow
        })?;
    }
    Ok(())
}
