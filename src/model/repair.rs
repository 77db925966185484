//! Repair of rows that do not match their partition's digest.
//!
//! Each digest leaf is the sum of its row hashes and is updated with every change (Bellare and
//! Micciancio 1997). Corruption leaves a difference between the stored sum and the sum of the rows,
//! and later writes do not alter that difference. Another region's rows are therefore correct if
//! they account for exactly this difference. No majority is needed, so two regions are enough.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::digest::{DigestSum, LeafId, RowHasher};
use crate::model::hlc::WallTime;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;

/// Encoded rows by their encoded keys.
pub type EncodedRows = BTreeMap<Bytes, Bytes>;

/// Encoded keys and rows, indexed by 64-bit row hash.
pub type RowsByHash = BTreeMap<u64, (Bytes, Bytes)>;

/// Indexes the local rows whose hashes are sent to another region for comparison, up to the number
/// that fits in a frame. The peer returns any further rows even if they are identical.
#[must_use]
pub fn known_rows(rows: &EncodedRows) -> RowsByHash {
    let hasher = RowHasher::default();
    let by_hash = |(key, row): (&Bytes, &Bytes)| (hasher.row(key, row).short(), (key.clone(), row.clone()));
    rows.iter().take(limits::KNOWN_ROWS_MAX).map(by_hash).collect()
}

/// Selects the rows of a partition to send to another region.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedRows {
    /// The digest leaves to include. An empty set selects all leaves.
    pub leaves: BTreeSet<LeafId>,
    /// 64-bit hashes of the requester's rows in these leaves. The source reports the hashes that it
    /// does not have, and sends only rows that are not listed.
    pub known: BTreeSet<u64>,
}

/// A digest leaf whose stored sum does not match its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Damage {
    pub leaf: LeafId,
    /// The stored sum minus the sum of the row hashes.
    pub missing: DigestSum,
}

/// The repair for a corrupt leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    Rows(Vec<RowRepair>),
    /// The rows are correct, so the difference is subtracted from the stored sum. This happens when
    /// a corrupt row was overwritten before detection.
    Sum(Damage),
}

/// A conditional replacement of one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRepair {
    pub key: Bytes,
    /// Hash of the row at detection time, or `None` if it was absent. The repair is skipped if the
    /// row has changed since.
    pub found: Option<DigestSum>,
    /// The correct value, or `None` to delete the row.
    pub row: Option<Bytes>,
}

/// Computes the repair for a leaf from the local rows and another region's rows. Both inputs may
/// include rows of other leaves. Returns `None` if the comparison is inconclusive, for example
/// because of concurrent writes.
pub fn repair(damage: Damage, own: &EncodedRows, theirs: &EncodedRows) -> Option<Repair> {
    let hasher = RowHasher::default();
    let hash = |key: &Bytes, row: Option<&Bytes>| row.map(|row| hasher.row(key, row));
    let mut keys: Vec<&Bytes> = own.keys().chain(theirs.keys()).collect();
    keys.retain(|key| hasher.leaf(key) == damage.leaf && own.get(*key) != theirs.get(*key));
    keys.sort_unstable();
    keys.dedup();
    if keys.is_empty() {
        return Some(Repair::Sum(damage));
    }
    let brings = |key: &Bytes| {
        let sum = |rows: &EncodedRows| hash(key, rows.get(key)).unwrap_or_default().0;
        sum(theirs).wrapping_sub(sum(own))
    };
    let all = keys.iter().map(|key| brings(key)).fold(0, u128::wrapping_add);
    // Some rows may differ only because of replication lag, so fall back to a single row that
    // explains the difference.
    let damaged = match all == damage.missing.0 {
        true => keys,
        false => vec![*keys.iter().find(|key| brings(key) == damage.missing.0)?],
    };
    let rows = damaged.into_iter().map(|key| RowRepair {
        key: key.clone(),
        found: hash(key, own.get(key)),
        row: theirs.get(key).cloned(),
    });
    Some(Repair::Rows(rows.collect()))
}

/// Unresolved differences found by comparing a partition with other regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Undecided {
    pub rows: usize,
    pub regions: BTreeSet<RegionId>,
}

/// Progress and findings of a node's scrub.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    pub ended_at: Option<WallTime>,
    pub rows: u64,
    pub repaired: u64,
    /// Number of leaves per partition that the last scrub could not repair.
    pub damaged: BTreeMap<PartitionId, usize>,
    /// Partitions that the last scrub could not read completely, with the error.
    pub unread: BTreeMap<PartitionId, String>,
    /// Rows that differ between regions and whose correct value is unknown.
    pub undecided: BTreeMap<PartitionId, Undecided>,
    /// Nodes in this region whose replica the last scrub could not compare, because they were
    /// unreachable or too far behind or ahead.
    pub nodes_not_compared: BTreeMap<PartitionId, Vec<NodeId>>,
    /// Regions that the last scrub could not compare, for the partitions that this node leads.
    pub regions_not_compared: BTreeMap<PartitionId, Vec<RegionId>>,
    /// Partitions to scrub soon, because another node has different rows or rejected the local
    /// rows, or because they were not read.
    pub doubted: BTreeSet<PartitionId>,
    /// The region that an operator has declared authoritative, until the expedited rounds finish.
    pub trusted: Option<RegionId>,
    /// Number of remaining rounds to run without pauses.
    hurried: u8,
}

impl ScrubProgress {
    /// Runs the current round and the next round without pauses. If `trusted` is set, that region's
    /// rows win wherever regions differ.
    pub fn hurry(&mut self, trusted: Option<RegionId>) {
        self.hurried = 2;
        // A plain scrub request must not cancel a repair that an operator started.
        self.trusted = trusted.or(self.trusted);
    }

    /// Returns whether the pause before the next partition is skipped.
    pub fn is_hurried(&self) -> bool {
        self.hurried > 0
    }

    pub fn note_rows(&mut self, rows: u64) {
        self.rows += rows;
    }

    pub fn note_repaired(&mut self, leaves: usize) {
        self.repaired += leaves as u64;
    }

    /// Records the number of leaves in a partition that are still corrupt.
    pub fn note_damaged(&mut self, partition: PartitionId, leaves: usize) {
        match leaves {
            0 => drop(self.damaged.remove(&partition)),
            _ => drop(self.damaged.insert(partition, leaves)),
        }
    }

    /// Records a comparison with the regions in `with`. An earlier difference is only cleared if
    /// all of its regions were compared.
    pub fn note_compared(&mut self, partition: PartitionId, with: &BTreeSet<RegionId>, found: Undecided) {
        if found.rows > 0 {
            self.undecided.insert(partition, found);
        } else if let Some(before) = self.undecided.get(&partition)
            && before.regions.is_subset(with)
        {
            self.undecided.remove(&partition);
        }
    }

    pub fn end_round(&mut self, now: WallTime) {
        self.ended_at = Some(now);
        self.hurried = self.hurried.saturating_sub(1);
        if self.hurried == 0 {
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
        let mut of_leaf: BTreeMap<u16, Vec<Bytes>> = BTreeMap::new();
        for number in 0_u32.. {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            let leaf = hasher.leaf(&key);
            let keys = of_leaf.entry(leaf.0).or_default();
            keys.push(key);
            if let [first, second, third] = &keys[..] {
                return (leaf, [first.clone(), second.clone(), third.clone()]);
            }
        }
        unreachable!("some leaf gets three keys")
    }

    fn rows(of: &[(&Bytes, &'static str)]) -> EncodedRows {
        of.iter()
            .map(|(key, row)| ((*key).clone(), Bytes::from_static(row.as_bytes())))
            .collect()
    }

    fn sum(rows: &EncodedRows) -> u128 {
        let hasher = RowHasher::default();
        let sums = rows.iter().map(|(key, row)| hasher.row(key, row).0);
        sums.fold(0, u128::wrapping_add)
    }

    /// Returns the corruption of a leaf whose stored sum still matches the original rows.
    fn damage(leaf: LeafId, right: &EncodedRows, found: &EncodedRows) -> Damage {
        let missing = DigestSum(sum(right).wrapping_sub(sum(found)));
        Damage { leaf, missing }
    }

    #[test]
    fn rows_that_have_changed_come_and_gone_are_made_right() {
        let (leaf, [a, b, c]) = keys();
        let right = rows(&[(&a, "1"), (&b, "2")]);
        let found = rows(&[(&a, "x"), (&c, "3")]);
        let Some(Repair::Rows(repairs)) = repair(damage(leaf, &right, &found), &found, &right) else {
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
    fn a_row_that_the_other_region_is_ahead_with_is_left_alone() {
        let (leaf, [a, b, _]) = keys();
        let right = rows(&[(&a, "1"), (&b, "2")]);
        let found = rows(&[(&a, "x"), (&b, "2")]);
        let ahead = rows(&[(&a, "1"), (&b, "newer")]);
        let Some(Repair::Rows(repairs)) = repair(damage(leaf, &right, &found), &found, &ahead) else {
            panic!("one row accounts for the difference");
        };
        assert_eq!((repairs.len(), &repairs[0].key), (1, &a));
        // If the other region has overwritten the row, its correct value cannot be verified.
        let ahead = rows(&[(&a, "newer"), (&b, "2")]);
        assert_eq!(repair(damage(leaf, &right, &found), &found, &ahead), None);
    }

    #[test]
    fn a_sum_is_made_right_when_the_rows_are() {
        let (leaf, [a, ..]) = keys();
        let (now, before) = (
            rows(&[(&a, "1")]),
            rows(&[(&a, "corrupted and then overwritten")]),
        );
        let damage = damage(leaf, &before, &now);
        assert_eq!(repair(damage, &now, &now), Some(Repair::Sum(damage)));
    }
}
