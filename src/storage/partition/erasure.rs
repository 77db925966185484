//! Finds the stored data that an erasure has to remove (decision 0071). All functions block on disk
//! I/O.

use std::ops::ControlFlow;

use atoll_core::format::idempotency::decode_record;
use atoll_core::format::keys::idempotency::OutcomeKey;
use atoll_core::format::keys::log::LogSeqKey;
use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::keys::staging::{self, Staged};
use atoll_core::format::keys::{ConflictLogKey, KeyRange, RowKey};
use atoll_core::format::values::{decode_conflict_log_entry, decode_row};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::consensus::{GroupId, RaftIndex};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::AgedOutcome;
use atoll_core::model::records::RowId;
use atoll_core::model::records::rows::Row;
use atoll_core::model::request::WriteEffect;
use atoll_core::model::services::ErasureScope;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store, WriteSet};

use crate::database::continue_if;
use crate::partition::rows::{ReadError, scan};
use crate::partition::staged::{SnapshotError, read_progress, remove_staged};

/// Maximum number of keys read in one step, which bounds the time that a step blocks.
const STEP_KEYS_MAX: usize = 10_000;
/// Maximum number of deletions per step. A write of this size is accepted on a full disk if it
/// only affects the conflict log.
const STEP_DELETIONS_MAX: usize = 256;
/// Size of the found rows at which a step ends. Deleting the rows reads all of them into one entry.
const STEP_BYTES: usize = 256 * 1024;

/// Returns the next rows in `range` that are in the scope and match `filter`, and the rest of the
/// range, if any. The rows belong to one namespace and fit into one transaction.
pub fn erasable_rows(
    store: &dyn Store,
    range: &KeyRange,
    scope: &ErasureScope,
    filter: impl Fn(&RowId, &Row) -> bool,
) -> Result<(Vec<RowId>, Option<KeyRange>), ReadError> {
    let mut found = Vec::<RowId>::new();
    let mut keys = 0;
    let mut bytes = 0;
    let mut next = None;
    scan(store, Family::Rows, range, |key, value| {
        let RowKey { partition, row } = RowKey::decode(key)?;
        let namespace = &row.record.namespace;
        if !scope.namespace.covers(namespace) {
            next = Some(RowKey::namespace_range(partition, namespace).to);
            return Ok(ControlFlow::Break(()));
        }
        let is_full = keys >= STEP_KEYS_MAX || found.len() >= STEP_DELETIONS_MAX || bytes >= STEP_BYTES;
        if is_full
            || found
                .first()
                .is_some_and(|first| first.record.namespace != *namespace)
        {
            next = Some(key.to_vec());
            return Ok(ControlFlow::Break(()));
        }
        keys += 1;
        if scope.covers(&row.record) {
            let stored = decode_row(row.record.record_type, value)?;
            if filter(&row, &stored) {
                bytes += key.len() + value.len();
                found.push(row);
            }
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((found, rest_of(range, next)))
}

/// Returns the deletions of the next conflict log entries in `range` that are in the scope, and the
/// rest of the range, if any. Start with [`ConflictLogKey::full_range`]. Keeps the versions that
/// were written after `until`.
pub fn erasable_conflicts(
    store: &dyn Store,
    range: &KeyRange,
    scope: &ErasureScope,
    until: Option<WallTime>,
) -> Result<(WriteSet, Option<KeyRange>), ReadError> {
    let mut set = WriteSet::new();
    let mut keys = 0;
    let mut deletions = 0;
    let mut next = None;
    scan(store, Family::ConflictLog, range, |key, value| {
        if keys >= STEP_KEYS_MAX || deletions >= STEP_DELETIONS_MAX {
            next = Some(key.to_vec());
            return Ok(ControlFlow::Break(()));
        }
        keys += 1;
        let entry = decode_conflict_log_entry(value)?;
        if scope.covers(&entry.record) && until.is_none_or(|until| entry.losing_version.hlc.wall() <= until) {
            set.delete(Family::ConflictLog, &ConflictLogKey::decode(key)?.encode());
            deletions += 1;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((set, rest_of(range, next)))
}

/// Returns a batch of a partition's idempotency records that hold an incremented value, belong to
/// `namespace`, and were created no later than `until`.
pub fn erasable_outcomes(
    store: &dyn Store,
    partition: PartitionId,
    namespace: &Namespace,
    until: WallTime,
) -> Result<Vec<AgedOutcome>, ReadError> {
    let mut found = Vec::new();
    scan(
        store,
        Family::Idempotency,
        &OutcomeKey::range(partition),
        |key, value| {
            let scope = OutcomeKey::decode(key)?.scope;
            if namespace.covers(&scope.namespace) {
                let record = decode_record(value)?;
                let mut results = record.outcome.iter().flatten();
                if record.at <= until
                    && results.any(|result| {
                        matches!(
                            result.effect,
                            WriteEffect::Counter { .. } | WriteEffect::Incremented { .. }
                        )
                    })
                {
                    found.push((record.at, scope));
                }
            }
            Ok(continue_if(found.len() < limits::IDEMPOTENCY_SWEEP_MAX))
        },
    )?;
    Ok(found)
}

fn rest_of(range: &KeyRange, next: Option<Vec<u8>>) -> Option<KeyRange> {
    let to = range.to.clone();
    next.map(|from| KeyRange { from, to })
}

/// Returns whether a partition's log still has a commit that `vector` covers.
pub fn has_logged(
    store: &dyn Store,
    partition: PartitionId,
    vector: &VersionVector,
) -> Result<bool, ReadError> {
    let mut is_logged = false;
    for last in vector.iter() {
        let range = LogSeqKey::range(partition, last.replica, 0, last.seq.saturating_add(1));
        is_logged |= has_keys(store, Family::LogSeqs, &range)?;
    }
    Ok(is_logged)
}

/// Returns whether a group's Raft log still has an entry at or before `index`.
pub fn has_raft_entries(store: &dyn Store, group: GroupId, index: RaftIndex) -> Result<bool, ReadError> {
    let range = RaftEntryKey::range(group, RaftIndex(0), RaftIndex(index.0 + 1));
    has_keys(store, Family::Raft, &range)
}

/// Returns whether a partition has staged data from a transfer of the given kind.
pub fn has_staged(store: &dyn Store, partition: PartitionId, staged: Staged) -> Result<bool, ReadError> {
    has_keys(store, Family::Staging, &staging::staged_range(partition, staged))
}

/// Returns a write set that discards a partition's staged snapshot. The set is empty if the
/// snapshot is being installed. The caller must have exclusive access to the staged snapshot.
pub fn discard_staged_snapshot(store: &dyn Store, partition: PartitionId) -> Result<WriteSet, SnapshotError> {
    let mut set = WriteSet::new();
    if !read_progress(store, partition)?.is_some_and(|progress| progress.is_installing) {
        remove_staged(&mut set, partition, Staged::Snapshot);
    }
    Ok(set)
}

fn has_keys(store: &dyn Store, family: Family, range: &KeyRange) -> Result<bool, ReadError> {
    let mut has_keys = false;
    scan(store, family, range, |_, _| {
        has_keys = true;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(has_keys)
}
