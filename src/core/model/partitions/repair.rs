//! Repair of rows that do not match their partition's digest.
//!
//! Each digest leaf is the sum of its row hashes and is updated with every change (Bellare and
//! Micciancio 1997). Corruption leaves a difference between the stored sum and the sum of the rows,
//! and later writes do not alter that difference. Another region's rows are therefore correct if
//! they account for exactly this difference. No majority is needed, so two regions are enough.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;
use crate::model::partitions::digest::{DigestSum, LeafId, RowHasher};
use crate::model::time::WallTime;

/// Encoded rows by their encoded keys.
pub type EncodedRows = BTreeMap<Bytes, Bytes>;

/// Encoded keys and rows, indexed by 64-bit row hash.
pub type RowsByHash = BTreeMap<u64, (Bytes, Bytes)>;

/// Indexes local rows by hash, for comparison with another region. Includes only as many rows as
/// there is room for hashes in one frame. The peer sends its version of every omitted row, even if
/// that version is identical.
#[must_use]
pub fn known_rows(rows: &EncodedRows) -> RowsByHash {
    let hasher = RowHasher::default();
    let by_hash = |(key, row): (&Bytes, &Bytes)| (hasher.row(key, row).short(), (key.clone(), row.clone()));
    rows.iter().take(limits::KNOWN_ROWS_MAX).map(by_hash).collect()
}

/// Selects the rows of a partition to send to another region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowSelection {
    /// The digest leaves to include. An empty set selects all leaves.
    pub leaves: BTreeSet<LeafId>,
    /// 64-bit hashes of the requester's rows in the selected digest leaves. The responding region
    /// sends only rows whose hashes are not listed. It also reports the listed hashes that match
    /// none of its rows.
    pub known: BTreeSet<u64>,
}

/// A digest leaf whose stored sum does not match its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeafCorruption {
    pub leaf: LeafId,
    /// The stored sum minus the sum of the row hashes.
    pub difference: DigestSum,
}

/// The repair for a corrupt leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    Rows(Vec<RowRepair>),
    /// Corrects the digest leaf's stored sum and leaves the rows unchanged. This is needed when a
    /// corrupt row was overwritten before the corruption was detected.
    Sum(LeafCorruption),
}

/// A conditional replacement of one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRepair {
    pub key: Bytes,
    /// Hash of the row when the corruption was detected, or `None` if the row was absent. The
    /// repair is skipped if the row has changed since.
    pub found: Option<DigestSum>,
    /// The correct value, or `None` to delete the row.
    pub row: Option<Bytes>,
}

/// Computes the repair for a leaf from the local rows and another region's rows. Both inputs may
/// include rows of other leaves. Returns `None` if the comparison is inconclusive, for example
/// because of concurrent writes.
pub fn repair(corruption: LeafCorruption, local: &EncodedRows, remote: &EncodedRows) -> Option<Repair> {
    let hasher = RowHasher::default();
    let hash = |key: &Bytes, row: Option<&Bytes>| row.map(|row| hasher.row(key, row));
    let mut keys: Vec<&Bytes> = local.keys().chain(remote.keys()).collect();
    keys.retain(|key| hasher.leaf(key) == corruption.leaf && local.get(*key) != remote.get(*key));
    keys.sort_unstable();
    keys.dedup();
    if keys.is_empty() {
        return Some(Repair::Sum(corruption));
    }
    let hash_delta = |key: &Bytes| {
        let sum = |rows: &EncodedRows| hash(key, rows.get(key)).unwrap_or_default().0;
        sum(remote).wrapping_sub(sum(local))
    };
    let total_delta = keys.iter().map(|key| hash_delta(key)).fold(0, u128::wrapping_add);
    // Some rows may differ only because of replication lag, so fall back to a single row that
    // explains the difference.
    let corrupt = if total_delta == corruption.difference.0 {
        keys
    } else {
        vec![
            *keys
                .iter()
                .find(|key| hash_delta(key) == corruption.difference.0)?,
        ]
    };
    let rows = corrupt.into_iter().map(|key| RowRepair {
        key: key.clone(),
        found: hash(key, local.get(key)),
        row: remote.get(key).cloned(),
    });
    Some(Repair::Rows(rows.collect()))
}

/// Unresolved differences found by comparing a partition with other regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnresolvedDivergence {
    pub rows: usize,
    pub regions: BTreeSet<RegionId>,
}

/// Progress and findings of a node's scrub.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    pub ended_at: Option<WallTime>,
    pub rows: u64,
    pub repaired: u64,
    /// Number of corrupt digest leaves in each partition that the last scrub could not repair.
    pub corrupt: BTreeMap<PartitionId, usize>,
    /// Partitions that the last scrub could not read completely, with the error.
    pub unreadable: BTreeMap<PartitionId, String>,
    /// Rows that differ between regions and whose correct value is unknown.
    pub undecided: BTreeMap<PartitionId, UnresolvedDivergence>,
    /// Nodes in this region whose replica the last scrub could not compare, because they were
    /// unreachable or too far behind or ahead.
    pub nodes_not_compared: BTreeMap<PartitionId, Vec<NodeId>>,
    /// Regions that the last scrub could not compare, for the partitions that this node leads.
    pub regions_not_compared: BTreeMap<PartitionId, Vec<RegionId>>,
    /// Partitions to scrub soon. A partition is added if another node has different rows, if
    /// another node rejected the local rows, or if the partition was not read.
    pub suspect: BTreeSet<PartitionId>,
    /// The region that an operator has declared authoritative for rows that differ between regions.
    /// Cleared when the expedited scrub rounds finish.
    pub trusted: Option<RegionId>,
    /// Number of remaining scrub rounds to run without pausing between partitions.
    expedited_rounds: u8,
}

impl ScrubProgress {
    /// Makes the current and the next scrub round run without pausing between partitions. If
    /// `trusted` is set, that region's rows win wherever regions differ.
    pub fn expedite(&mut self, trusted: Option<RegionId>) {
        self.expedited_rounds = 2;
        // A plain scrub request must not cancel a repair that an operator started.
        self.trusted = trusted.or(self.trusted);
    }

    /// Returns whether the scrub skips its usual pause before the next partition.
    pub fn is_expedited(&self) -> bool {
        self.expedited_rounds > 0
    }

    pub fn record_rows(&mut self, rows: u64) {
        self.rows += rows;
    }

    pub fn record_repaired(&mut self, leaves: usize) {
        self.repaired += leaves as u64;
    }

    /// Records the number of leaves in a partition that are still corrupt.
    pub fn record_corrupt(&mut self, partition: PartitionId, leaves: usize) {
        if leaves == 0 {
            self.corrupt.remove(&partition);
        } else {
            self.corrupt.insert(partition, leaves);
        }
    }

    /// Records the result of comparing a partition with the regions in `compared`. A previously
    /// recorded divergence is cleared only if every region involved in it was compared again.
    pub fn record_comparison(
        &mut self,
        partition: PartitionId,
        compared: &BTreeSet<RegionId>,
        found: UnresolvedDivergence,
    ) {
        if found.rows > 0 {
            self.undecided.insert(partition, found);
        } else if let Some(before) = self.undecided.get(&partition)
            && before.regions.is_subset(compared)
        {
            self.undecided.remove(&partition);
        }
    }

    pub fn end_round(&mut self, now: WallTime) {
        self.ended_at = Some(now);
        self.expedited_rounds = self.expedited_rounds.saturating_sub(1);
        if self.expedited_rounds == 0 {
            self.trusted = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an arbitrary leaf and three keys that belong to it.
    fn keys() -> (LeafId, [Bytes; 3]) {
        let hasher = RowHasher::default();
        let mut keys_by_leaf: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
        for number in 0_u32.. {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let leaf = hasher.leaf(&key);
            let keys = keys_by_leaf.entry(leaf.0).or_default();
            keys.push(key);
            if let [first, second, third] = &keys[..] {
                return (leaf, [first.clone(), second.clone(), third.clone()]);
            }
        }
        unreachable!("some leaf gets three keys")
    }

    fn rows(pairs: &[(&Bytes, &'static str)]) -> EncodedRows {
        pairs
            .iter()
            .map(|(key, row)| ((*key).clone(), Bytes::from_static(row.as_bytes())))
            .collect()
    }

    fn sum(rows: &EncodedRows) -> u128 {
        let hasher = RowHasher::default();
        let sums = rows.iter().map(|(key, row)| hasher.row(key, row).0);
        sums.fold(0, u128::wrapping_add)
    }

    /// Returns the corruption of a leaf whose stored sum still matches the original rows.
    fn corruption(leaf: LeafId, correct: &EncodedRows, found: &EncodedRows) -> LeafCorruption {
        let difference = DigestSum(sum(correct).wrapping_sub(sum(found)));
        LeafCorruption { leaf, difference }
    }

    #[test]
    fn repairs_modified_extra_and_missing_rows() {
        let (leaf, [a, b, c]) = keys();
        let correct = rows(&[(&a, "1"), (&b, "2")]);
        let found = rows(&[(&a, "x"), (&c, "3")]);
        let Some(Repair::Rows(repairs)) = repair(corruption(leaf, &correct, &found), &found, &correct) else {
            panic!("the other region has the correct rows");
        };
        let row = |key: &Bytes| {
            repairs
                .iter()
                .find(|repair| repair.key == key)
                .unwrap()
                .row
                .clone()
        };
        assert_eq!(
            (row(&a), row(&b), row(&c)),
            (Some("1".into()), Some("2".into()), None)
        );
        assert_eq!(repairs.len(), 3);
    }

    #[test]
    fn ignores_row_that_is_newer_in_other_region() {
        let (leaf, [a, b, _]) = keys();
        let correct = rows(&[(&a, "1"), (&b, "2")]);
        let found = rows(&[(&a, "x"), (&b, "2")]);
        let ahead = rows(&[(&a, "1"), (&b, "newer")]);
        let Some(Repair::Rows(repairs)) = repair(corruption(leaf, &correct, &found), &found, &ahead) else {
            panic!("one row accounts for the difference");
        };
        assert_eq!((repairs.len(), &repairs[0].key), (1, &a));
        // If the other region has overwritten the row, its correct value cannot be verified.
        let ahead = rows(&[(&a, "newer"), (&b, "2")]);
        assert_eq!(repair(corruption(leaf, &correct, &found), &found, &ahead), None);
    }

    #[test]
    fn repairs_sum_when_rows_are_correct() {
        let (leaf, [a, ..]) = keys();
        let now = rows(&[(&a, "1")]);
        let before = rows(&[(&a, "corrupted and then overwritten")]);
        let corruption = corruption(leaf, &before, &now);
        assert_eq!(repair(corruption, &now, &now), Some(Repair::Sum(corruption)));
    }
}
