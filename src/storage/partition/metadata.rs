//! Access to a partition's stored state, digest, usage, Raft position and synced flag.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::group::PartitionPosition;
use atoll_core::format::keys::digest::{DigestKey, decode_sum};
use atoll_core::format::keys::{UsageKey, meta, raft};
use atoll_core::format::raft::{StoredApplied, decode_applied};
use atoll_core::format::values;
use atoll_core::model::causality::{Lineage, Releases};
use atoll_core::model::consensus::GroupId;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::namespaces::usage::NamespaceUsage;
use atoll_core::model::partitions::DigestTree;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_runtime::env::store::{Family, Store, StoreView, WriteSet};

use crate::partition::rows::{ReadError, read_value, scan};
use crate::partition::staged::{SnapshotError, read_progress};

/// Reads a partition's state, or returns the initial state if none is stored. Omits the
/// releases and the search indexes.
pub fn read_state(store: &dyn Store, partition: PartitionId) -> Result<PartitionState, ReadError> {
    // The lineage only grows, so reading it last covers a concurrent write.
    let state = store.get(Family::Meta, &meta::partition_state(partition))?;
    let lineage = store.get(Family::Meta, &meta::lineage(partition))?;
    decode_state(partition, state.as_deref(), lineage.as_deref())
}

/// Like [`read_state`], but reads from a point-in-time view.
pub(super) fn view_state(view: &dyn StoreView, partition: PartitionId) -> Result<PartitionState, ReadError> {
    let keys = [meta::partition_state(partition), meta::lineage(partition)].map(Vec::from);
    let found = view.get_all(Family::Meta, keys.into())?;
    decode_state(partition, found[0].as_deref(), found[1].as_deref())
}

pub(super) fn decode_state(
    partition: PartitionId,
    state: Option<&[u8]>,
    lineage: Option<&[u8]>,
) -> Result<PartitionState, ReadError> {
    let Some(state) = state else {
        return Ok(PartitionState::new(partition));
    };
    let mut state = values::decode_partition_state(state)?;
    if let Some(lineage) = lineage {
        state.restore_lineage(values::decode_lineage(lineage)?);
    }
    Ok(state)
}

/// Writes a partition's state. Also writes its lineage, unless the lineage equals `stored`.
pub(super) fn put_state(set: &mut WriteSet, state: &PartitionState, stored: &Lineage) {
    let key = meta::partition_state(state.partition);
    set.put(Family::Meta, &key, &values::encode_partition_state(state));
    if state.lineage != *stored {
        let key = meta::lineage(state.partition);
        set.put(Family::Meta, &key, &values::encode_lineage(&state.lineage));
    }
}

pub(super) fn read_releases(store: &dyn Store, partition: PartitionId) -> Result<Arc<Releases>, ReadError> {
    let stored = read_value(
        store,
        Family::Meta,
        &meta::releases(partition),
        values::decode_releases,
    )?;
    Ok(Arc::new(stored.unwrap_or_default()))
}

/// Writes the summary of a partition's releases, unless it equals `stored`.
pub(super) fn put_releases(set: &mut WriteSet, state: &PartitionState, stored: &Arc<Releases>) {
    if state.releases != *stored {
        let key = meta::releases(state.partition);
        set.put(Family::Meta, &key, &values::encode_releases(&state.releases));
    }
}

/// Reads the last Raft entry applied to a partition, and the membership at that entry.
pub fn read_applied(store: &dyn Store, partition: PartitionId) -> Result<StoredApplied, ReadError> {
    Ok(read_value(store, Family::Raft, &raft::applied(partition), decode_applied)?.unwrap_or_default())
}

/// Reads the log position through which every partition of `group` has written its entries.
pub fn read_checkpoint(store: &dyn Store, group: GroupId) -> Result<StoredApplied, ReadError> {
    Ok(read_value(store, Family::Raft, &raft::checkpoint(group), decode_applied)?.unwrap_or_default())
}

/// Reads a partition's last applied Raft entry and then its version vector, which may therefore
/// include later entries. A partially installed snapshot counts as having no applied entry.
pub fn read_position(store: &dyn Store, partition: PartitionId) -> Result<PartitionPosition, SnapshotError> {
    let last = read_applied(store, partition)?.last;
    let vector = read_state(store, partition)?.vector;
    let is_installing = read_progress(store, partition)?.is_some_and(|progress| progress.is_installing);
    let last = last.filter(|_| !is_installing);
    Ok(PartitionPosition {
        partition,
        last,
        vector,
    })
}

pub fn read_digest(store: &dyn Store, partition: PartitionId) -> Result<DigestTree, ReadError> {
    let mut digest = DigestTree::default();
    let range = DigestKey::partition_range(partition);
    scan(store, Family::Meta, &range, |key, sum| {
        digest.restore_leaf(DigestKey::decode(key)?.leaf, decode_sum(sum)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(digest)
}

pub(super) fn read_usage(store: &dyn Store, partition: PartitionId) -> Result<NamespaceUsage, ReadError> {
    let mut usage = NamespaceUsage::new();
    let range = UsageKey::partition_range(partition);
    scan(store, Family::Meta, &range, |key, value| {
        usage.insert(UsageKey::decode(key)?.namespace, values::decode_usage(value)?);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(usage)
}

/// Returns whether the partition has completed its initial resync (decision 0027). That resync
/// copies the data that other regions held when this data directory was created. A partition that
/// never needed a resync has no stored flag and counts as synced.
pub fn is_synced(store: &dyn Store, partition: PartitionId) -> Result<bool, ReadError> {
    let flag = read_value(store, Family::Meta, &meta::synced(partition), meta::decode_synced)?;
    Ok(flag.unwrap_or(true))
}

/// The state of the initial resync that [`is_synced`] reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialSync {
    Pending,
    Complete,
}

/// Records whether a partition has completed its initial resync.
pub(crate) fn set_synced(set: &mut WriteSet, partition: PartitionId, sync: InitialSync) {
    let flag = meta::encode_synced(sync == InitialSync::Complete);
    set.put(Family::Meta, &meta::synced(partition), &flag);
}

/// Returns a write set that sets or clears the synced flag of every partition.
pub fn set_all_synced(count: PartitionCount, sync: InitialSync) -> WriteSet {
    let mut set = WriteSet::new();
    for partition in count.ids() {
        set_synced(&mut set, partition, sync);
    }
    set
}
