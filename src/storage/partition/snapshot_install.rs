//! Replaces a partition's contents with a staged snapshot, in crash-safe steps.
//!
//! Installation starts with a marker recording that all chunks are staged and validated. From then
//! on, the result depends only on the staged data: the old contents are deleted, the staged records
//! are written, and the staged data is deleted along with the marker.
//!
//! Only the last write is fsynced. A crash preserves a prefix of the writes, so nothing is deleted
//! before the marker exists, and the marker disappears only once everything else is written. While
//! the marker exists, recovery repeats all steps.
//!
//! Each step tolerates data left by an earlier attempt. Listing entries and chunk references, both
//! old and new, are located through the rows, so they are deleted before the rows and written after
//! them.

use atoll_core::format::keys::staging::Staged;
use atoll_core::format::keys::{ChunkQueue, Referrer, RowKey, ScoreKeys, raft};
use atoll_core::format::snapshot::Section;
use atoll_core::format::values::decode_row;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::limits;
use atoll_runtime::env::store::{Durability, Family, Store, WriteSet};

use crate::chunk_references::reference_key;
use crate::partition::dropping::Removal;
use crate::partition::joining::finish_join;
use crate::partition::metadata::{decode_state, read_state};
use crate::partition::purge_index::PurgeEntries;
use crate::partition::references::update_references;
use crate::partition::snapshot_stream::family_of;
use crate::partition::staged::{SnapshotError, StagedRecords, read_progress, remove_staged};

/// Completes snapshot installations and joins that were interrupted by a crash. Must be called at
/// startup, before reading any data shared between partitions.
pub fn finish_installs(store: &dyn Store, count: PartitionCount) -> Result<(), SnapshotError> {
    let mut partitions = count.ids();
    partitions.try_for_each(|partition| {
        finish_install(store, partition)?;
        finish_join(store, partition)
    })
}

/// Completes an interrupted snapshot installation. Returns whether one was in progress.
pub(crate) fn finish_install(store: &dyn Store, partition: PartitionId) -> Result<bool, SnapshotError> {
    let progress = read_progress(store, partition)?;
    if !progress.is_some_and(|progress| progress.is_installing) {
        return Ok(false);
    }
    tracing::info!(%partition, "resuming an interrupted snapshot installation");
    install(store, partition)?;
    Ok(true)
}

/// Returns whether the staged snapshot includes every change that this replica has applied. If so,
/// a version that is missing from the snapshot was deleted rather than rolled back.
fn has_all_local_changes(store: &dyn Store, partition: PartitionId) -> Result<bool, SnapshotError> {
    let mut staged = StagedRecords::new(store, partition, Staged::Snapshot);
    let Some(state) = staged
        .next_record()?
        .filter(|record| record.section == Section::State)
    else {
        return Ok(false);
    };
    let lineage = staged
        .next_record()?
        .filter(|record| record.section == Section::Lineage);
    let lineage = lineage.as_ref().map(|record| &record.value[..]);
    let installed = decode_state(partition, Some(&state.value[..]), lineage)?;
    Ok(read_state(store, partition).is_ok_and(|local| installed.vector.covers_all(&local.vector)))
}

/// Runs all installation steps. The installation marker must already be written.
pub(super) fn install(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    // A replica that has only lagged receives actual changes through the snapshot.
    let is_new = store.get(Family::Raft, &raft::applied(partition))?.is_none();
    let inbox = if is_new {
        ChunkQueue::Moved
    } else {
        ChunkQueue::Inbox
    };
    let mut removal = Removal::new(partition, ChunkQueue::Inbox);
    removal.releases_chunks = has_all_local_changes(store, partition)?;
    while let Some(set) = removal.step(store)? {
        store.write(&[set], Durability::Deferred)?;
    }
    let mut staged = StagedRecords::new(store, partition, Staged::Snapshot);
    let mut set = WriteSet::new();
    while let Some(record) = staged.next_record()? {
        set.put(family_of(record.section), &record.key, &record.value);
        if record.section == Section::Row {
            let id = RowKey::decode(&record.key)?.row;
            let row = decode_row(id.record.record_type, &record.value).ok();
            PurgeEntries::for_row(partition, &id, row.as_ref()).write(&mut set, &PurgeEntries::default());
            if let Some(key) = ScoreKeys::for_row(partition, &id, row.as_ref()) {
                set.put(Family::Search, &key, &record.value);
            }
            for chunk in update_references(&mut set, partition, &record.key, None, row.as_ref(), inbox) {
                set.delete(Family::References, &reference_key(chunk, Referrer::Unreferenced));
            }
        }
        // `>=`: flush as soon as the batch reaches the limit.
        if set.size_bytes() >= limits::SNAPSHOT_CHUNK_BYTES {
            store.write(&[std::mem::take(&mut set)], Durability::Deferred)?;
        }
    }
    remove_staged(&mut set, partition, Staged::Snapshot);
    Ok(store.write(&[set], Durability::Synced)?)
}
