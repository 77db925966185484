//! Verifies all rows of a partition against its digest, using a point-in-time view.
//!
//! All calls block on disk I/O. Run them one at a time through
//! [`BlockingWork`](atoll_runtime::env::blocking::BlockingWork).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::digest::{DigestKey, decode_sum};
use atoll_core::format::values;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::repair::{EncodedRows, LeafCorruption};
use atoll_core::model::partitions::{DigestSum, DigestTree, LeafId, RowHasher};
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::target_row;
use atoll_runtime::env::store::{Family, Store, StoreView};
use bytes::Bytes;

use crate::database::continue_if;
use crate::partition::log::commits_from;
use crate::partition::metadata::view_state;
use crate::partition::rows::{RangePager, ReadError};

/// An in-progress scrub of one partition.
pub struct PartitionScrubber {
    view: Box<dyn StoreView>,
    partition: PartitionId,
    /// The version vector of the rows.
    pub vector: VersionVector,
    hasher: RowHasher,
    /// The stored digest, which was updated as rows were written.
    pub digest: DigestTree,
    computed: DigestTree,
    pages: RangePager,
    /// Number of rows read so far.
    pub rows: u64,
}

impl PartitionScrubber {
    /// Starts a scrub of the partition's current contents.
    pub fn open(store: &dyn Store, partition: PartitionId) -> Result<Self, ReadError> {
        let view = store.view()?;
        let vector = view_state(view.as_ref(), partition)?.vector;
        let mut digest = DigestTree::default();
        let mut leaves = RangePager::new(DigestKey::partition_range(partition));
        while let Some(page) = leaves.next_from_view(view.as_ref(), Family::Meta)? {
            for (key, sum) in page {
                digest.restore_leaf(DigestKey::decode(&key)?.leaf, decode_sum(&sum)?);
            }
        }
        Ok(Self {
            view,
            partition,
            vector,
            hasher: RowHasher::default(),
            digest,
            computed: DigestTree::default(),
            pages: RangePager::new(RowKey::partition_range(partition)),
            rows: 0,
        })
    }

    /// Reads one page of rows. Returns `false` when no rows remain.
    pub fn read_page(&mut self) -> Result<bool, ReadError> {
        let page = self.pages.next_from_view(self.view.as_ref(), Family::Rows)?;
        for (key, row) in page.into_iter().flatten() {
            self.computed.insert(&self.hasher, &key, &row);
            self.rows += 1;
        }
        Ok(self.pages.has_more())
    }

    /// Returns the leaves whose rows do not match the stored digest. Valid only after all rows have
    /// been read.
    pub fn mismatches(&self) -> Vec<LeafCorruption> {
        let differing = self.digest.differing_leaves(&self.computed);
        let mismatch = |leaf| LeafCorruption {
            leaf,
            difference: DigestSum(self.digest.leaf(leaf).0.wrapping_sub(self.computed.leaf(leaf).0)),
        };
        differing.map(mismatch).collect()
    }

    /// Returns the rows covered by the given digest leaves. Rescans the whole partition.
    pub fn rows_in(&self, leaves: &BTreeSet<LeafId>) -> Result<EncodedRows, ReadError> {
        let mut pages = RangePager::new(RowKey::partition_range(self.partition));
        let mut rows = EncodedRows::new();
        while let Some(page) = pages.next_from_view(self.view.as_ref(), Family::Rows)? {
            let is_wanted = |row: &(Bytes, Bytes)| leaves.contains(&self.hasher.leaf(&row.0));
            rows.extend(page.into_iter().filter(is_wanted));
        }
        Ok(rows)
    }
}

/// Returns the key of one [derived](Row::is_derived) row for each digest leaf that contains any.
///
/// Corruption can spread through such a row: an increment or a TTL change computes a value from the
/// stored row, and all regions adopt that value. The row can therefore be wrong even if all regions
/// agree on it.
pub fn derived_rows_in(rows: &EncodedRows) -> BTreeMap<LeafId, Bytes> {
    let hasher = RowHasher::default();
    let is_derived = |&(key, row): &(&Bytes, &Bytes)| {
        let row = RowKey::decode(key)
            .ok()
            .and_then(|key| values::decode_row(key.row.record.record_type, row).ok());
        row.as_ref().is_some_and(Row::is_derived)
    };
    let derived = rows.iter().filter(is_derived);
    derived.map(|(key, _)| (hasher.leaf(key), key.clone())).collect()
}

/// Returns the encoded keys of all rows changed between two version vectors, or `None` if the log
/// no longer has all of the changes.
pub fn rows_changed(
    store: &dyn Store,
    partition: PartitionId,
    since: &VersionVector,
    upto: &VersionVector,
) -> Result<Option<BTreeSet<Bytes>>, ReadError> {
    let mut keys = BTreeSet::new();
    for last in upto.iter() {
        let replica = last.replica;
        let mut seq = since.get(&last.replica) + 1;
        let mut failure = None;
        // `<=`: the range includes the last change.
        if seq <= last.seq {
            commits_from(store, partition, Dot { replica, seq }, |entry| {
                match values::decode_commit(&entry.commit) {
                    Ok(commit) if commit.first_seq == seq => {
                        let rows = commit.changes.iter().map(target_row);
                        keys.extend(rows.map(|row| Bytes::from(RowKey::encode(partition, &row))));
                        seq = commit.last_seq() + 1;
                    }
                    Ok(_) => return ControlFlow::Break(()),
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                }
                continue_if(seq <= last.seq)
            })?;
        }
        if let Some(error) = failure {
            return Err(error.into());
        }
        if seq <= last.seq {
            return Ok(None);
        }
    }
    Ok(Some(keys))
}

#[cfg(test)]
#[path = "scrub_test.rs"]
mod tests;
