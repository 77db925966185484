//! The purge index, which locates the rows that hold tombstones or expiring values. It is derived
//! from the rows and written atomically with them, so snapshots do not transfer it.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, RowKey, purge};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::records::RowId;
use atoll_core::model::records::rows::{PurgeTrigger, Row, TombstoneTally};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store, WriteSet};

use crate::partition::rows::{ReadError, scan};

/// The index entries of one row.
#[derive(Debug, Default)]
pub struct PurgeEntries {
    pub keys: Vec<Vec<u8>>,
    /// The value of every entry.
    pub value: [u8; 4],
    pub tombstones: TombstoneTally,
}

impl PurgeEntries {
    /// Returns the entries of a row. `None` represents an absent row.
    pub fn for_row(partition: PartitionId, id: &RowId, row: Option<&Row>) -> Self {
        let triggers = row.map(|row| row.purge_triggers(id)).unwrap_or_default();
        let Some(row) = row.filter(|_| !triggers.is_empty()) else {
            return Self::default();
        };
        let row_key = RowKey::encode(partition, id);
        let key = |trigger: &PurgeTrigger| purge::encode(partition, *trigger, &row_key);
        Self {
            keys: triggers.iter().map(key).collect(),
            value: purge::encode_size(row.stored_bytes()),
            tombstones: TombstoneTally::for_row(id, &triggers),
        }
    }

    /// Writes these entries in place of `before`, the previous entries of the same row.
    pub(super) fn write(&self, set: &mut WriteSet, before: &Self) {
        for key in before.keys.iter().filter(|key| !self.keys.contains(key)) {
            set.delete(Family::Meta, key);
        }
        for key in &self.keys {
            set.put(Family::Meta, key, &self.value);
        }
    }
}

/// The rows that one commit purges, with the criteria for selecting their versions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PurgeBatch {
    pub rows: Vec<RowId>,
    /// Values that expire at or before this time are purged.
    pub expired_through: WallTime,
    /// The causally stable changes.
    pub stable: VersionVector,
}

/// A cursor over the rows of a partition that are due for a purge. Holds no rows between batches.
#[derive(Debug)]
pub struct PurgeScan {
    /// The unread parts of the index.
    ranges: VecDeque<KeyRange>,
    expired_through: WallTime,
    stable: VersionVector,
}

impl PurgeScan {
    pub fn new(partition: PartitionId, expired_through: WallTime, stable: VersionVector) -> Self {
        let expired = std::iter::once(PurgeTrigger::Expiration(expired_through));
        let due = expired.chain(stable.iter().map(PurgeTrigger::Stability));
        let ranges = due.map(|last| purge::range_through(partition, last)).collect();
        Self {
            ranges,
            expired_through,
            stable,
        }
    }

    /// Returns a cursor over the drop markers of a partition's sets and maps.
    pub fn drop_markers(partition: PartitionId) -> Self {
        Self {
            ranges: [purge::range_through(partition, PurgeTrigger::Drop)].into(),
            expired_through: WallTime::default(),
            stable: VersionVector::new(),
        }
    }

    /// Returns a cursor over the counters that `region` should fold.
    pub fn folds(partition: PartitionId, region: RegionId, stable: VersionVector) -> Self {
        Self {
            ranges: [purge::range_through(partition, PurgeTrigger::Fold(region))].into(),
            expired_through: WallTime::default(),
            stable,
        }
    }

    /// Returns as many rows as one entry can read and commit, or `None` if no rows are left.
    pub fn next_batch(&mut self, store: &dyn Store) -> Result<Option<PurgeBatch>, ReadError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some(range) = self.ranges.front_mut() {
            let mut unread = None;
            scan(store, Family::Meta, range, |key, value| {
                if rows.len() == limits::PURGE_ROWS_MAX || bytes >= limits::ENTRY_READ_BUDGET_BYTES {
                    unread = Some(key.to_vec());
                    return Ok(ControlFlow::Break(()));
                }
                rows.push(purge::decode_row_key(key)?.row);
                bytes += purge::decode_size(value)?;
                Ok(ControlFlow::Continue(()))
            })?;
            if let Some(unread) = unread {
                range.from = unread;
                break;
            }
            self.ranges.pop_front();
        }
        Ok((!rows.is_empty()).then(|| PurgeBatch {
            rows,
            expired_through: self.expired_through,
            stable: self.stable.clone(),
        }))
    }
}
