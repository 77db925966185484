//! Rows that are not what their partition's digest says, and what makes them right again.
//!
//! A leaf of the digest is the sum of its rows' hashes, and moves with every change (Bellare and Micciancio 1997). A row that has
//! changed in any other way leaves a difference between the sum and the rows, which stays the same whatever is written meanwhile. So the
//! rows of another region are the right ones when they make up for just that difference: no majority has to be asked, and two regions
//! are enough.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::digest::{DigestSum, LeafId, RowHasher};
use crate::model::hlc::WallTime;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;

/// Encoded rows by their encoded keys.
pub type EncodedRows = BTreeMap<Bytes, Bytes>;

/// Encoded keys and rows by their hashes, cut to 64 bits.
pub type RowsByHash = BTreeMap<u64, (Bytes, Bytes)>;

/// What another region is told to be here when rows are compared: as much as a frame holds. It sends what is beyond, equal or not.
#[must_use]
pub fn known_rows(rows: &EncodedRows) -> RowsByHash {
    let hasher = RowHasher::default();
    let by_hash = |(key, row): (&Bytes, &Bytes)| (hasher.row(key, row).short(), (key.clone(), row.clone()));
    rows.iter().take(limits::KNOWN_ROWS_MAX).map(by_hash).collect()
}

/// Which rows of a partition another region gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedRows {
    /// Those in these leaves of its digest; all, if none is named.
    pub leaves: BTreeSet<LeafId>,
    /// Hashes, cut to 64 bits, of what it has there: it is told which of these rows the source does not have, and gets all others.
    pub known: BTreeSet<u64>,
}

/// A leaf whose sum is not that of its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Damage {
    pub leaf: LeafId,
    /// What the rows lack of the sum.
    pub missing: DigestSum,
}

/// What makes a leaf right again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    Rows(Vec<RowRepair>),
    /// Its rows are right: the sum must lose what they lack. A damaged row was written anew before it was found.
    Sum(Damage),
}

/// A row and what takes its place.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRepair {
    pub key: Bytes,
    /// The hash of what was found; none where there was no row. A row that has changed since is left alone.
    pub found: Option<DigestSum>,
    /// The row that belongs there; none if there shall be none.
    pub row: Option<Bytes>,
}

/// What makes a leaf right, given its rows here and in another region; none when these do not tell, as when the leaf is being written
/// to. Both may have rows of other leaves.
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
    // Others differ because the regions have not applied the same changes yet.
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

/// What came of comparing a partition with other regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Undecided {
    pub rows: usize,
    pub regions: BTreeSet<RegionId>,
}

/// How far a node is with reading all its rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    pub ended_at: Option<WallTime>,
    pub rows: u64,
    pub repaired: u64,
    /// How many leaves of each partition could not be made right when they were read last.
    pub damaged: BTreeMap<PartitionId, usize>,
    /// Partitions that could not be read to their end the last time, and why.
    pub unread: BTreeMap<PartitionId, String>,
    /// Rows that differ between regions, where nobody can tell which are right.
    pub undecided: BTreeMap<PartitionId, Undecided>,
    /// Nodes of this region whose copy of a partition could not be compared with this one the last time: they were away, or far behind or ahead.
    pub nodes_not_compared: BTreeMap<PartitionId, Vec<NodeId>>,
    /// The same of other regions, for the partitions that this node leads.
    pub regions_not_compared: BTreeMap<PartitionId, Vec<RegionId>>,
    /// Of these another node has other rows, or has refused those of this one, or they were not read: they are scrubbed soon.
    pub doubted: BTreeSet<PartitionId>,
    /// The region whose rows are right where regions differ, by an operator's word, until the rounds under way have ended.
    pub trusted: Option<RegionId>,
    /// Rounds that nobody wants to wait for.
    hurried: u8,
}

impl ScrubProgress {
    /// The round under way and another one take no pauses. Where regions differ, the rows of `trusted` are right, if it is given.
    pub fn hurry(&mut self, trusted: Option<RegionId>) {
        self.hurried = 2;
        // Who only wants to know does not stop what an operator has begun.
        self.trusted = trusted.or(self.trusted);
    }

    /// Whether there is to be a pause before the next partition.
    pub fn is_hurried(&self) -> bool {
        self.hurried > 0
    }

    pub fn note_rows(&mut self, rows: u64) {
        self.rows += rows;
    }

    pub fn note_repaired(&mut self, leaves: usize) {
        self.repaired += leaves as u64;
    }

    /// So many leaves of a partition are damaged still.
    pub fn note_damaged(&mut self, partition: PartitionId, leaves: usize) {
        match leaves {
            0 => drop(self.damaged.remove(&partition)),
            _ => drop(self.damaged.insert(partition, leaves)),
        }
    }

    /// A partition was compared with these regions. What differed from others stays as it was found.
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

    /// Keys of one leaf, whichever it is.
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

    /// That of a leaf whose sum is still that of the rows before they were damaged.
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
        // Where the right row has been written anew elsewhere nothing proves what it was.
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
