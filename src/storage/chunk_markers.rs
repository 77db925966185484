//! Computes the markers of unreferenced chunks, which record either a release or the start of a
//! quarantine (decision 0096). All functions block on disk I/O.

use std::time::Duration;

use atoll_core::format::keys::Referrer;
use atoll_core::format::values::encode_held_chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{ChunkRelease, HeldChunk, Uptime};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Store, StoreError};

use crate::chunk_references::{PART_MARKER, ReferenceStatus, reference_key};

/// An index key and its new value. `None` deletes the key.
pub(super) type MarkerUpdate = (Vec<u8>, Option<Vec<u8>>);

pub(super) fn marker(chunk: ChunkId, value: Option<Vec<u8>>) -> MarkerUpdate {
    (reference_key(chunk, Referrer::Unreferenced), value)
}

/// A candidate for garbage collection: no row on this node has needed the chunk for the whole grace
/// period. The chunk is still kept if it is pinned, was put recently or is listed in a manifest.
#[derive(Debug)]
pub struct Garbage {
    pub id: ChunkId,
    pub unused_since: WallTime,
    pub(super) is_manifest: bool,
    /// Whether an object version with this chunk was deleted.
    pub(super) is_deleted: bool,
    /// Start of the quarantine, if the chunk has not been released.
    pub(super) held_since: Option<Uptime>,
    /// Whether the chunk is kept for a manifest that is missing on this node.
    pub may_be_listed: bool,
}

/// The result of checking a page of chunks against the reference index.
#[derive(Default)]
pub(super) struct GarbageScan {
    /// Updates to apply to the index.
    pub(super) changes: Vec<MarkerUpdate>,
    pub(super) garbage: Vec<Garbage>,
}

impl GarbageScan {
    pub(super) fn run(
        store: &dyn Store,
        chunks: Vec<ChunkId>,
        grace: Duration,
        now: WallTime,
        uptime: Uptime,
    ) -> Result<Self, StoreError> {
        let mut scan = Self::default();
        for chunk in chunks {
            let status = ReferenceStatus::read(store, &chunk)?;
            if status.has_owner {
                if status.is_released || status.unused_since.is_some() {
                    scan.changes.push(marker(chunk, None));
                }
                continue;
            }
            let unused_since = status.plausible_since(now).unwrap_or(now);
            let held_since = (!status.is_released).then_some(status.held_since.unwrap_or(uptime));
            if status.plausible_since(now).is_none() || held_since != status.held_since {
                let value = match held_since {
                    Some(since) => encode_held_chunk(HeldChunk { since, unused_since }),
                    None => status.release_marker(unused_since),
                };
                scan.changes.push(marker(chunk, Some(value)));
            }
            if status.is_unused_for(grace, now) {
                scan.garbage.push(Garbage {
                    id: chunk,
                    unused_since,
                    is_manifest: status.is_manifest,
                    is_deleted: status.is_deleted,
                    held_since,
                    may_be_listed: false,
                });
            }
        }
        Ok(scan)
    }
}

/// Returns the changes that date new releases, and the release of each unreferenced chunk.
pub(super) fn read_releases(
    store: &dyn Store,
    ids: Vec<ChunkId>,
    now: WallTime,
) -> Result<(Vec<MarkerUpdate>, Vec<Option<ChunkRelease>>), StoreError> {
    let mut changes = Vec::new();
    let mut releases = Vec::new();
    for id in ids {
        let status = ReferenceStatus::read(store, &id)?;
        let is_released = status.is_released && !status.has_owner;
        let since = status
            .plausible_since(now)
            .filter(|_| status.held_since.is_none());
        if is_released && since.is_none() {
            changes.push(marker(id, Some(status.release_marker(now))));
        } else if status.has_owner && status.unused_since.is_some() {
            changes.push(marker(id, None));
        }
        let age_ms = now.millis_since(since.unwrap_or(now).max(status.listed_until));
        releases.push(is_released.then_some(ChunkRelease {
            age_ms,
            is_deleted: status.is_deleted,
        }));
    }
    Ok((changes, releases))
}

/// Returns the changes that release the chunks that have been unknown for at most `age`. A listed
/// chunk is released through its manifest.
pub(super) fn release_unknown(
    store: &dyn Store,
    ids: Vec<ChunkId>,
    age: Duration,
    uptime: Uptime,
) -> Result<Vec<MarkerUpdate>, StoreError> {
    let mut changes = Vec::new();
    for id in ids {
        let status = ReferenceStatus::read(store, &id)?;
        let is_older = status.held_since.is_some_and(|since| since.plus(age) < uptime);
        if !status.is_used && !status.is_released && !is_older {
            let dated = status.unused_since.map(|since| status.release_marker(since));
            changes.push(marker(id, Some(dated.unwrap_or_else(|| PART_MARKER.to_vec()))));
        }
    }
    Ok(changes)
}
