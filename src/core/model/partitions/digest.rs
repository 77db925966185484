//! Partition digests for verifying convergence. A digest is updated in constant time for each
//! applied row.
//!
//! The digest is additive (Bellare and Micciancio, 1997). Each leaf is the sum, modulo 2^128, of a
//! keyed hash of the key and value of every row in that leaf. An update subtracts the old hash and
//! adds the new one, so order does not matter.
//!
//! Invariant 5: the digest equals the digest of a full scan. It detects faults, not attacks. A peer
//! that can choose row contents already holds a cluster certificate.

use std::cell::RefCell;
use std::fmt;
use std::thread::LocalKey;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::limits::DIGEST_LEAF_BITS;

const ROW_CONTEXT: &str = "atoll 2026 digest of a row v1";
const LEAF_CONTEXT: &str = "atoll 2026 digest leaf of a row key v1";

/// Number of digest leaves per partition.
pub(crate) const LEAF_COUNT: usize = 1 << DIGEST_LEAF_BITS;
/// Number of leaves combined into one sum for the first comparison round. Comparing 64 sums and
/// then 16 leaves locates a divergent row among 1024 leaves.
const LEAVES_PER_SUM: usize = 16;

/// Index of a leaf in a partition's digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeafId(pub u16);

/// A sum of row hashes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, Display)]
#[display("{_0:032x}")]
pub struct DigestSum(pub u128);

impl DigestSum {
    /// Folds the sum to 64 bits, which is enough to detect accidental differences.
    #[must_use]
    pub fn short(self) -> u64 {
        let halves = self.0.to_le_bytes();
        let (low, high) = halves.split_at(8);
        let half = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("a half has 8 bytes"));
        half(low) ^ half(high)
    }
}

impl fmt::Debug for DigestSum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

type SharedHasher = LocalKey<RefCell<blake3::Hasher>>;

thread_local! {
    /// Per-thread row hasher. It is reused because creating or cloning a hasher costs more than
    /// hashing a key.
    static ROW: RefCell<blake3::Hasher> = RefCell::new(blake3::Hasher::new_derive_key(ROW_CONTEXT));
    static LEAF: RefCell<blake3::Hasher> = RefCell::new(blake3::Hasher::new_derive_key(LEAF_CONTEXT));
}

fn hash(hasher: &'static SharedHasher, parts: &[&[u8]]) -> blake3::Hash {
    hasher.with_borrow_mut(|hasher| {
        hasher.reset();
        for part in parts {
            hasher.update(part);
        }
        hasher.finalize()
    })
}

/// Computes the hash and digest leaf of a row.
#[derive(Debug, Clone, Default)]
pub struct RowHasher(());

impl RowHasher {
    /// Returns the leaf for an encoded row key.
    #[must_use]
    pub fn leaf(&self, key: &[u8]) -> LeafId {
        let [low, high, ..] = *hash(&LEAF, &[key]).as_bytes();
        LeafId(u16::from_le_bytes([low, high]) & ((1 << DIGEST_LEAF_BITS) - 1))
    }

    /// Hashes a row's encoded key and value.
    #[must_use]
    pub fn row(&self, key: &[u8], bytes: &[u8]) -> DigestSum {
        let key_len = u32::try_from(key.len()).expect("row keys are under 4 KiB");
        let hash = hash(&ROW, &[&key_len.to_le_bytes(), key, bytes]);
        let mut half = [0; 16];
        half.copy_from_slice(&hash.as_bytes()[..16]);
        DigestSum(u128::from_le_bytes(half))
    }
}

/// An insert, update or deletion of one encoded row.
#[derive(Debug, Clone, Copy)]
pub struct DigestUpdate<'a> {
    /// The encoded row key.
    pub key: &'a [u8],
    /// The old value, or `None` if the row did not exist.
    pub before: Option<&'a [u8]>,
    /// The new value, or `None` if the row is deleted.
    pub after: Option<&'a [u8]>,
}

/// The digest of one partition: its leaves and their total.
#[derive(Clone, PartialEq, Eq)]
pub struct DigestTree {
    leaves: Vec<DigestSum>,
    root: DigestSum,
}

impl Default for DigestTree {
    fn default() -> Self {
        Self {
            leaves: vec![DigestSum::default(); LEAF_COUNT],
            root: DigestSum::default(),
        }
    }
}

impl fmt::Debug for DigestTree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({})", self.root)
    }
}

impl DigestTree {
    /// Sets a leaf to a sum read from disk.
    ///
    /// # Panics
    /// Panics if `leaf` is out of range.
    pub fn restore_leaf(&mut self, leaf: LeafId, sum: DigestSum) {
        let slot = &mut self.leaves[usize::from(leaf.0)];
        self.root = DigestSum(self.root.0.wrapping_sub(slot.0).wrapping_add(sum.0));
        *slot = sum;
    }

    /// Applies a row update, and returns the row's leaf and that leaf's new sum.
    pub fn update(&mut self, hasher: &RowHasher, row: &DigestUpdate<'_>) -> (LeafId, DigestSum) {
        let leaf = hasher.leaf(row.key);
        let mut removed = row.before.map_or(0, |bytes| hasher.row(row.key, bytes).0);
        inject_bug!(DigestKeepsOldRow, removed = 0);
        let added = row.after.map_or(0, |bytes| hasher.row(row.key, bytes).0);
        let slot = &mut self.leaves[usize::from(leaf.0)];
        slot.0 = slot.0.wrapping_sub(removed).wrapping_add(added);
        self.root = DigestSum(self.root.0.wrapping_sub(removed).wrapping_add(added));
        (leaf, *slot)
    }

    /// Adds a row that the digest does not include yet.
    pub fn insert(&mut self, hasher: &RowHasher, key: &[u8], row: &[u8]) {
        let before = None;
        let after = Some(row);
        self.update(hasher, &DigestUpdate { key, before, after });
    }

    /// The sum of one leaf.
    #[must_use]
    pub fn leaf(&self, leaf: LeafId) -> DigestSum {
        self.leaves[usize::from(leaf.0)]
    }

    /// Returns a 64-bit sum for each group of adjacent leaves, or `None` for a group in which no
    /// leaf matches `is_selected`.
    #[must_use]
    pub fn sums(&self, is_selected: impl Fn(LeafId) -> bool) -> Vec<Option<u64>> {
        let leaves: Vec<(LeafId, &DigestSum)> = (0..).map(LeafId).zip(&self.leaves).collect();
        let sum = |leaves: &[(LeafId, &DigestSum)]| {
            let sum = leaves
                .iter()
                .fold(0, |sum: u128, (_, leaf)| sum.wrapping_add(leaf.0));
            let is_selected = leaves.iter().any(|(leaf, _)| is_selected(*leaf));
            is_selected.then(|| DigestSum(sum).short())
        };
        leaves.chunks(LEAVES_PER_SUM).map(sum).collect()
    }

    /// Compares another digest's [`Self::sums`] with this digest, and returns the 64-bit sums of
    /// all leaves in the groups that differ.
    #[must_use]
    pub fn leaves_in_differing_groups(&self, sums: &[Option<u64>]) -> Vec<(LeafId, u64)> {
        let local = self.sums(|_| true);
        let differs = |leaf: &LeafId| {
            let index = usize::from(leaf.0) / LEAVES_PER_SUM;
            sums.get(index)
                .is_some_and(|sum| sum.is_some() && *sum != local[index])
        };
        let leaves = (0..).map(LeafId).zip(&self.leaves);
        leaves
            .filter(|(leaf, _)| differs(leaf))
            .map(|(leaf, sum)| (leaf, sum.short()))
            .collect()
    }

    /// Returns whether the leaf's 64-bit sum equals `sum`.
    #[must_use]
    pub fn leaf_matches(&self, leaf: LeafId, sum: u64) -> bool {
        let local = self.leaves.get(usize::from(leaf.0));
        local.is_some_and(|local| local.short() == sum)
    }

    /// The sum of all rows of the partition.
    #[must_use]
    pub fn root(&self) -> DigestSum {
        self.root
    }

    /// The leaves that differ from another digest's.
    pub fn differing_leaves<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = LeafId> + 'a {
        let leaves = (0..).map(LeafId).take(LEAF_COUNT);
        leaves.filter(move |leaf| self.leaf(*leaf) != other.leaf(*leaf))
    }
}

/// Hashes the roots of a node's partitions, in order, into a single root.
#[must_use]
pub fn combined_root(partition_roots: &[DigestSum]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("atoll 2026 digest of all partitions v1");
    for root in partition_roots {
        hasher.update(&root.0.to_le_bytes());
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn recomputed(hasher: &RowHasher, rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> DigestTree {
        let mut digest = DigestTree::default();
        for (key, bytes) in rows {
            digest.update(
                hasher,
                &DigestUpdate {
                    key,
                    before: None,
                    after: Some(bytes),
                },
            );
        }
        digest
    }

    proptest! {
        #[test]
        fn incremental_equals_recomputed(
            steps in prop::collection::vec((0_u8..20, prop::option::of(prop::collection::vec(any::<u8>(), 0..4))), 0..200)
        ) {
            let hasher = RowHasher::default();
            let (mut digest, mut rows) = (DigestTree::default(), BTreeMap::new());
            for (key, after) in steps {
                let key = vec![key];
                let before: Option<Vec<u8>> = match &after {
                    Some(bytes) => rows.insert(key.clone(), bytes.clone()),
                    None => rows.remove(&key),
                };
                digest.update(
                    &hasher,
                    &DigestUpdate { key: &key, before: before.as_deref(), after: after.as_deref() },
                );
            }
            prop_assert_eq!(&digest, &recomputed(&hasher, &rows));
        }
    }

    #[test]
    fn row_hash_depends_on_key_value_boundary() {
        let hasher = RowHasher::default();
        assert_ne!(hasher.row(b"ab", b"c"), hasher.row(b"a", b"bc"));
    }

    #[test]
    fn golden_hashes_never_change() {
        let hasher = RowHasher::default();
        assert_eq!(
            hasher.row(b"key", b"bytes").to_string(),
            "7e28d14f2aa99d856f5dad79424d227e"
        );
        assert_eq!(hasher.leaf(b"key"), LeafId(494));
        let mut digest = DigestTree::default();
        for (key, bytes) in [(b"key", b"bytes"), (b"kez", b"other")] {
            let row = DigestUpdate {
                key,
                before: None,
                after: Some(bytes),
            };
            digest.update(&hasher, &row);
        }
        assert_eq!(digest.root().to_string(), "de48029402c6d788d6e25d719767940e");
        let combined = combined_root(&[digest.root(), DigestSum(1)]);
        assert_eq!(
            blake3::Hash::from_bytes(combined).to_hex().as_str(),
            "ddf8d3f44cdb7ecfe169e7c94a6f7fd01ee818a9b27e6a3ac77a1555d954571d"
        );
    }

    #[test]
    fn restored_leaves_give_the_same_digest_and_differences_are_found() {
        let hasher = RowHasher::default();
        let mut digest = DigestTree::default();
        let (leaf, sum) = digest.update(
            &hasher,
            &DigestUpdate {
                key: b"k",
                before: None,
                after: Some(b"v"),
            },
        );
        let mut restored = DigestTree::default();
        assert_eq!(restored.differing_leaves(&digest).collect::<Vec<_>>(), [leaf]);
        let mut reported = digest.leaves_in_differing_groups(&restored.sums(|_| true));
        assert_eq!(reported.len(), LEAVES_PER_SUM);
        reported.retain(|(leaf, sum)| !restored.leaf_matches(*leaf, *sum));
        assert_eq!(reported, [(leaf, sum.short())]);
        assert!(
            digest
                .leaves_in_differing_groups(&digest.sums(|_| true))
                .is_empty()
        );
        assert!(
            digest
                .leaves_in_differing_groups(&restored.sums(|_| false))
                .is_empty()
        );
        restored.restore_leaf(leaf, sum);
        assert_eq!(restored, digest);
    }
}
