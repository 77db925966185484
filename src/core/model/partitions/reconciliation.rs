//! Resolves rows that differ between replicas of a partition that have applied the same changes.
//! The replicas, identified by `Id`, are either all regions or the nodes of one region.
//!
//! Rows are a function of the applied changes (invariant 16), so only a hardware fault or a bug
//! makes them differ. The majority value wins. With two replicas there is no majority, and an
//! operator must choose the replica to trust.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::model::partitions::digest::RowHasher;
use crate::model::partitions::repair::{EncodedRows, RowRepair};

/// Another replica's version of the rows being compared.
#[derive(Debug, Clone)]
pub struct ReplicaRows<Id> {
    pub id: Id,
    pub rows: EncodedRows,
    /// Keys of rows affected by a change that either this replica or the local replica has not
    /// applied yet. These rows may legitimately differ.
    pub changed: BTreeSet<Bytes>,
}

/// The result of comparing replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reconciliation<Id> {
    /// Repairs to apply to the local rows.
    pub repairs: Vec<RowRepair>,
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
            repairs: Vec::new(),
            undecided: Vec::new(),
            differing: BTreeSet::new(),
            agreeing: BTreeSet::new(),
        }
    }
}

/// Compares local rows with the same part of the partition on the reachable replicas in `others`.
/// `replica_count` is the total number of replicas. `trusted` is the replica that an operator has
/// declared authoritative, if any.
#[must_use]
pub fn reconcile<Id: Copy + Ord>(
    local: Id,
    rows: &EncodedRows,
    others: &[ReplicaRows<Id>],
    replica_count: usize,
    trusted: Option<Id>,
) -> Reconciliation<Id> {
    let hasher = RowHasher::default();
    let remote = others.iter().flat_map(|other| other.rows.keys());
    let keys: BTreeSet<&Bytes> = rows.keys().chain(remote).collect();
    let mut result = Reconciliation::default();
    for key in keys {
        let mut votes = vec![(local, rows.get(key))];
        let comparable = others.iter().filter(|other| !other.changed.contains(key));
        votes.extend(comparable.map(|other| (other.id, other.rows.get(key))));
        let (_, before) = votes[0];
        if votes.iter().all(|(_, row)| *row == before) {
            continue;
        }
        let correct = match trusted {
            Some(trusted) => votes.iter().find(|(id, _)| *id == trusted),
            None => majority(&votes, replica_count),
        };
        let after = correct.map_or(before, |(_, row)| *row);
        if correct.is_none() {
            result.undecided.push(key.clone());
        } else if after != before {
            result.repairs.push(RowRepair {
                key: key.clone(),
                found: before.map(|row| hasher.row(key, row)),
                row: after.cloned(),
            });
        }
        let differing = votes.iter().filter(|(_, row)| *row != after);
        result.differing.extend(differing.map(|(id, _)| *id));
    }
    result.differing.remove(&local);
    let agreeing = others.iter().map(|other| other.id);
    result.agreeing = agreeing.filter(|id| !result.differing.contains(id)).collect();
    result
}

type Vote<'a, Id> = (Id, Option<&'a Bytes>);

/// Returns the value of a row that a majority of all replicas agree on, together with one of those
/// replicas. Unreachable replicas count toward the total.
fn majority<'a, 'b, Id>(votes: &'b [Vote<'a, Id>], replica_count: usize) -> Option<&'b Vote<'a, Id>> {
    let mut counts: BTreeMap<Option<&Bytes>, usize> = BTreeMap::new();
    for (_, row) in votes {
        *counts.entry(*row).or_default() += 1;
    }
    votes.iter().find(|(_, row)| counts[row] * 2 > replica_count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::RegionId;

    fn region(name: &str) -> RegionId {
        name.parse().unwrap()
    }

    fn rows(pairs: &[(&'static str, &'static str)]) -> EncodedRows {
        let row = |(key, row): &(&'static str, &'static str)| {
            (
                Bytes::from_static(key.as_bytes()),
                Bytes::from_static(row.as_bytes()),
            )
        };
        pairs.iter().map(row).collect()
    }

    fn other(name: &str, pairs: &[(&'static str, &'static str)]) -> ReplicaRows<RegionId> {
        ReplicaRows {
            id: region(name),
            rows: rows(pairs),
            changed: BTreeSet::new(),
        }
    }

    /// Returns each repaired key with its new value.
    fn repairs(result: &Reconciliation<RegionId>) -> Vec<(&[u8], Option<&[u8]>)> {
        let repairs = result.repairs.iter();
        repairs
            .map(|repair| (&repair.key[..], repair.row.as_deref()))
            .collect()
    }

    #[test]
    fn only_minority_replica_is_repaired() {
        let divergent = [("a", "1"), ("b", "wrong"), ("d", "4")];
        let correct = [("a", "1"), ("b", "2"), ("c", "3")];
        let result = reconcile(
            region("ap"),
            &rows(&divergent),
            &[other("eu", &correct), other("us", &correct)],
            3,
            None,
        );
        assert_eq!(
            repairs(&result),
            [(&b"b"[..], Some(&b"2"[..])), (b"c", Some(b"3")), (b"d", None)]
        );
        assert!(result.differing.is_empty() && result.undecided.is_empty());
        let result = reconcile(
            region("eu"),
            &rows(&correct),
            &[other("ap", &divergent), other("us", &correct)],
            3,
            None,
        );
        assert_eq!((result.repairs.len(), result.undecided.len()), (0, 0));
        assert_eq!(result.differing, [region("ap")].into());
    }

    #[test]
    fn two_regions_need_a_trusted_region() {
        let one = [("a", "1")];
        let two = [("a", "2")];
        let compare = |local, local_rows: &[_], remote, remote_rows: &[_], trusted| {
            reconcile(
                region(local),
                &rows(local_rows),
                &[other(remote, remote_rows)],
                2,
                trusted,
            )
        };
        let result = compare("eu", &one, "us", &two, None);
        assert_eq!((result.repairs.len(), result.undecided.len()), (0, 1));
        assert_eq!(result.differing, [region("us")].into());
        let trusted = Some(region("us"));
        assert_eq!(
            repairs(&compare("eu", &one, "us", &two, trusted)),
            [(&b"a"[..], Some(&b"2"[..]))]
        );
        assert!(compare("us", &two, "eu", &one, trusted).repairs.is_empty());
    }

    #[test]
    fn in_flight_changes_are_not_divergence() {
        let mut behind = other("us", &[("a", "old"), ("b", "wrong")]);
        behind.changed.insert(Bytes::from_static(b"a"));
        let local = rows(&[("a", "new"), ("b", "2")]);
        let result = reconcile(region("eu"), &local, &[behind], 2, None);
        assert_eq!(result.undecided, ["b"]);
    }
}
