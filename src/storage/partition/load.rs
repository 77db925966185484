//! Loads a partition's state and digest at startup, and replays log entries that have not been
//! applied to the rows.

use atoll_core::format::keys::log::LogKey;
use atoll_core::model::ids::{LogIndex, PartitionId};
use atoll_core::model::namespaces::usage::{NamespaceUsage, Usage};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, RowHasher};
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Durability, Family, Store, StoreError};
use bytes::Bytes;

use crate::database::continue_if;
use crate::partition::dropping::read_drop;
use crate::partition::entry::{EntryBuilder, EntryError};
use crate::partition::joining::finish_join;
use crate::partition::metadata::{read_digest, read_releases, read_state, read_usage};
use crate::partition::rows::{ReadError, StoredRows, scan};
use crate::partition::search_index::SearchIndex;
use crate::partition::snapshot_install::finish_install;
use crate::partition::staged::SnapshotError;

/// Maximum number of log entries replayed per write.
const REPLAY_ENTRIES_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("snapshot installation could not be completed")]
    Install(#[from] SnapshotError),
    #[error("its log could not be replayed")]
    Replay(#[from] EntryError),
    #[error("replayed rows could not be written")]
    Write(#[from] StoreError),
}

#[derive(Debug)]
pub struct LoadedPartition {
    pub state: PartitionState,
    pub digest: DigestTree,
    pub usage: NamespaceUsage,
    /// Number of log entries applied to the rows during loading.
    pub replayed_entries: u64,
}

/// Loads a partition and replays its unapplied log entries.
///
/// First completes any snapshot installation or row join that was interrupted by a crash. A replica
/// that is being dropped loads as empty.
pub fn load(
    store: &dyn Store,
    partition: PartitionId,
    hasher: &RowHasher,
    now: WallTime,
) -> Result<LoadedPartition, LoadError> {
    let mut loaded = LoadedPartition {
        state: PartitionState::new(partition),
        digest: DigestTree::default(),
        usage: NamespaceUsage::new(),
        replayed_entries: 0,
    };
    if read_drop(store, partition)?.is_some_and(|dropped| dropped.is_in_progress) {
        return Ok(loaded);
    }
    finish_install(store, partition)?;
    finish_join(store, partition)?;
    loaded.state = read_state(store, partition)?;
    loaded.state.releases = read_releases(store, partition)?;
    loaded.state.search_indexes = SearchIndex(&StoredRows { store, partition }).read_states()?;
    loaded.digest = read_digest(store, partition)?;
    loaded.usage = read_usage(store, partition)?;
    while replay_batch(&mut loaded, store, hasher, now)? {}
    loaded.usage.retain(|_, usage| *usage != Usage::default());
    Ok(loaded)
}

/// Replays up to [`REPLAY_ENTRIES_MAX`] entries. Returns `false` if no entries were left.
fn replay_batch(
    loaded: &mut LoadedPartition,
    store: &dyn Store,
    hasher: &RowHasher,
    now: WallTime,
) -> Result<bool, LoadError> {
    let partition = loaded.state.partition;
    let first = loaded.state.applied_index.next();
    let range = LogKey::range(partition, first, LogIndex(u64::MAX));
    let mut commits = Vec::new();
    scan(store, Family::Log, &range, |_, commit| {
        commits.push(Bytes::copy_from_slice(commit));
        Ok(continue_if(commits.len() < REPLAY_ENTRIES_MAX))
    })?;
    if commits.is_empty() {
        return Ok(false);
    }
    loaded.replayed_entries += commits.len() as u64;
    let rows = StoredRows { store, partition };
    let mut builder = EntryBuilder::new(loaded.state.clone(), &rows);
    for bytes in commits {
        let commit = EncodedCommit::try_from(bytes).map_err(ReadError::from)?;
        builder.replay(&commit)?;
    }
    let replayed = builder.finish(&mut loaded.digest, hasher, now, &loaded.usage)?;
    store.write(&[replayed.writes], Durability::Deferred)?;
    loaded.state = replayed.state;
    loaded.usage.extend(replayed.usage);
    Ok(true)
}

#[cfg(test)]
#[path = "usage_test.rs"]
mod tests;
