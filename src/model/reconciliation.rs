//! Resolves rows that differ between replicas of a partition that have applied the same changes.
//! The replicas, identified by `Id`, are either all regions or the nodes of one region.
//!
//! Rows are a function of the applied changes (invariant 16), so only a hardware fault or a bug
//! makes them differ. The majority value wins. With two replicas there is no majority, and an
//! operator must choose the replica to trust.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::model::digest::RowHasher;
use crate::model::repair::{EncodedRows, RowRepair};

/// Another replica's version of the rows being compared.
#[derive(Debug, Clone)]
pub struct OtherRows<Id> {
    pub id: Id,
    pub rows: EncodedRows,
    /// Keys of rows with a change that only one of the two replicas has applied. These rows may
    /// legitimately differ.
    pub changed: BTreeSet<Bytes>,
}

/// The result of comparing replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reconciliation<Id> {
    /// Repairs to apply to the local rows.
    pub adopted: Vec<RowRepair>,
    /// Keys of rows whose correct value could not be determined.
    pub undecided: Vec<Bytes>,
    /// Replicas that differ from the local replica after the repairs.
    pub differing: BTreeSet<Id>,
    /// Replicas that match the local replica after the repairs.
    pub agreeing: BTreeSet<Id>,
}

impl<Id> Default for Reconciliation<Id> {
    fn default() -> Self {
        Self {
            adopted: Vec::new(),
            undecided: Vec::new(),
            differing: BTreeSet::new(),
            agreeing: BTreeSet::new(),
        }
    }
}

/// Compares local rows with the same part of the partition on the reachable replicas in `others`.
/// `copies` is the total number of replicas. `trusted` is the replica that an operator has declared
/// authoritative, if any.
#[must_use]
pub fn reconcile<Id: Copy + Ord>(
    own: Id,
    rows: &EncodedRows,
    others: &[OtherRows<Id>],
    copies: usize,
    trusted: Option<Id>,
) -> Reconciliation<Id> {
    let hasher = RowHasher::default();
    let theirs = others.iter().flat_map(|other| other.rows.keys());
    let keys: BTreeSet<&Bytes> = rows.keys().chain(theirs).collect();
    let mut found = Reconciliation::default();
    for key in keys {
        let mut votes = vec![(own, rows.get(key))];
        let comparable = others.iter().filter(|other| !other.changed.contains(key));
        votes.extend(comparable.map(|other| (other.id, other.rows.get(key))));
        let (_, before) = votes[0];
        if votes.iter().all(|(_, row)| *row == before) {
            continue;
        }
        let right = match trusted {
            Some(trusted) => votes.iter().find(|(id, _)| *id == trusted),
            None => majority(&votes, copies),
        };
        let after = right.map_or(before, |(_, row)| *row);
        if right.is_none() {
            found.undecided.push(key.clone());
        } else if after != before {
            found.adopted.push(RowRepair {
                key: key.clone(),
                found: before.map(|row| hasher.row(key, row)),
                row: after.cloned(),
            });
        }
        let differing = votes.iter().filter(|(_, row)| *row != after);
        found.differing.extend(differing.map(|(id, _)| *id));
    }
    found.differing.remove(&own);
    let agreeing = others.iter().map(|other| other.id);
    found.agreeing = agreeing.filter(|id| !found.differing.contains(id)).collect();
    found
}

type Vote<'a, Id> = (Id, Option<&'a Bytes>);

/// Returns a vote whose value is held by a majority of all replicas. Unreachable replicas count
/// toward the total.
fn majority<'a, 'b, Id>(votes: &'b [Vote<'a, Id>], copies: usize) -> Option<&'b Vote<'a, Id>> {
    let mut counts: BTreeMap<Option<&Bytes>, usize> = BTreeMap::new();
    for (_, row) in votes {
        *counts.entry(*row).or_default() += 1;
    }
    votes.iter().find(|(_, row)| counts[row] * 2 > copies)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::RegionId;

    fn region(name: &str) -> RegionId {
        name.parse().unwrap()
    }

    fn rows(of: &[(&'static str, &'static str)]) -> EncodedRows {
        let row = |(key, row): &(&'static str, &'static str)| {
            (
                Bytes::from_static(key.as_bytes()),
                Bytes::from_static(row.as_bytes()),
            )
        };
        of.iter().map(row).collect()
    }

    fn other(name: &str, of: &[(&'static str, &'static str)]) -> OtherRows<RegionId> {
        OtherRows {
            id: region(name),
            rows: rows(of),
            changed: BTreeSet::new(),
        }
    }

    /// Returns each repaired key with its new value.
    fn adopted(found: &Reconciliation<RegionId>) -> Vec<(&[u8], Option<&[u8]>)> {
        let adopted = found.adopted.iter();
        adopted
            .map(|repair| (&repair.key[..], repair.row.as_deref()))
            .collect()
    }

    #[test]
    fn the_odd_one_takes_what_the_others_have_and_they_take_nothing() {
        let (odd, right) = (
            [("a", "1"), ("b", "wrong"), ("d", "4")],
            [("a", "1"), ("b", "2"), ("c", "3")],
        );
        let found = reconcile(
            region("ap"),
            &rows(&odd),
            &[other("eu", &right), other("us", &right)],
            3,
            None,
        );
        assert_eq!(
            adopted(&found),
            [(&b"b"[..], Some(&b"2"[..])), (b"c", Some(b"3")), (b"d", None)]
        );
        assert!(found.differing.is_empty() && found.undecided.is_empty());
        let found = reconcile(
            region("eu"),
            &rows(&right),
            &[other("ap", &odd), other("us", &right)],
            3,
            None,
        );
        assert_eq!((found.adopted.len(), found.undecided.len()), (0, 0));
        assert_eq!(found.differing, [region("ap")].into());
    }

    #[test]
    fn two_regions_wait_for_a_person_who_says_whose_rows_are_right() {
        let (one, two) = ([("a", "1")], [("a", "2")]);
        let look = |own, own_rows: &[_], theirs, their_rows: &[_], trusted| {
            reconcile(
                region(own),
                &rows(own_rows),
                &[other(theirs, their_rows)],
                2,
                trusted,
            )
        };
        let found = look("eu", &one, "us", &two, None);
        assert_eq!((found.adopted.len(), found.undecided.len()), (0, 1));
        assert_eq!(found.differing, [region("us")].into());
        let trusted = Some(region("us"));
        assert_eq!(
            adopted(&look("eu", &one, "us", &two, trusted)),
            [(&b"a"[..], Some(&b"2"[..]))]
        );
        assert!(look("us", &two, "eu", &one, trusted).adopted.is_empty());
    }

    #[test]
    fn what_is_still_on_its_way_to_a_region_is_no_difference() {
        let mut behind = other("us", &[("a", "old"), ("b", "wrong")]);
        behind.changed.insert(Bytes::from_static(b"a"));
        let own = rows(&[("a", "new"), ("b", "2")]);
        let found = reconcile(region("eu"), &own, &[behind], 2, None);
        assert_eq!(found.undecided, ["b"]);
    }
}
