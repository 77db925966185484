//! Puts a staged snapshot into the place of what a partition has, in steps that a crash may fall between.
//!
//! It begins with the mark that all chunks are staged and were looked at. From there it is a function of what is staged: all of
//! the partition goes, all that is staged comes, and then what is staged goes, the mark with it. Only the last write has an
//! fsync: what a crash leaves is a prefix, so that nothing goes before the mark is there, and the mark goes only when
//! everything before it has come. As long as it is there, the steps are done again, from the first.
//!
//! Each step may find what an earlier attempt has left. Listing entries and references to chunks are found through the rows, of the
//! partition's old content and of the new one alike, so they go before the rows, and come after them.

use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::limits;
use crate::ports::store::{Durability, Store, WriteSet};
use crate::storage::partition::dropping::Removal;
use crate::storage::partition::joining::finish_join;
use crate::storage::partition::references::{decode_referring, refer};
use crate::storage::partition::snapshot_receiver::{
    SnapshotError, StagedRecords, read_progress, remove_staged,
};
use crate::storage::partition::snapshot_stream::family_of;
use crate::wire::keys::row::RowKey;
use crate::wire::keys::staging::Staged;
use crate::wire::snapshot::Section;

/// Finishes the installations and joins that a crash has interrupted. To be called at a node's start, before anything is read
/// that partitions share.
pub fn finish_installs(store: &dyn Store, count: PartitionCount) -> Result<(), SnapshotError> {
    let mut partitions = count.ids();
    partitions.try_for_each(|partition| {
        finish_install(store, partition)?;
        finish_join(store, partition)
    })
}

/// Finishes the installation of a snapshot if it was begun, and says whether it was.
pub fn finish_install(store: &dyn Store, partition: PartitionId) -> Result<bool, SnapshotError> {
    let progress = read_progress(store, partition)?;
    if !progress.is_some_and(|progress| progress.is_installing) {
        return Ok(false);
    }
    tracing::info!(%partition, "resuming an interrupted snapshot installation");
    install(store, partition)?;
    Ok(true)
}

/// Does all steps, when the mark that they are to be done was written.
pub(super) fn install(store: &dyn Store, partition: PartitionId) -> Result<(), SnapshotError> {
    let mut removal = Removal::of(partition);
    while let Some(set) = removal.step(store)? {
        store.write(&[set], Durability::Deferred)?;
    }
    let mut staged = StagedRecords::new(store, partition, Staged::Snapshot);
    let mut set = WriteSet::new();
    while let Some(record) = staged.next_record()? {
        set.put(family_of(record.section), &record.key, &record.value);
        if record.section == Section::Row {
            let row = decode_referring(&RowKey::decode(&record.key)?, &record.value);
            refer(&mut set, &record.key, None, row.as_ref());
        }
        // `>=`: so many bytes at once are meant.
        if set.size_bytes() >= limits::SNAPSHOT_CHUNK_BYTES {
            store.write(&[std::mem::take(&mut set)], Durability::Deferred)?;
        }
    }
    remove_staged(&mut set, partition, Staged::Snapshot);
    Ok(store.write(&[set], Durability::Synced)?)
}
