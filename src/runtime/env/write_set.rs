//! Atomic batches of store updates.

use atoll_core::model::limits;

use crate::env::store::Family;

/// Initial capacities, which fit a typical write without reallocation.
const INITIAL_OPERATIONS: usize = 8;
const INITIAL_BUFFER_BYTES: usize = 2048;

/// One change to one family, as a view into a [`WriteSet`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Update<'a> {
    /// Sets a key.
    Put { key: &'a [u8], value: &'a [u8] },
    /// Removes a key if it exists.
    Delete { key: &'a [u8] },
    /// Removes all keys in `from <= key < to`. Does nothing if `from >= to`.
    DeleteRange {
        /// Inclusive lower bound.
        from: &'a [u8],
        /// Exclusive upper bound.
        to: &'a [u8],
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Put,
    Delete,
    DeleteRange,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Operation {
    family: Family,
    kind: Kind,
    start: usize,
    middle: usize,
    end: usize,
}

/// The part of the disk reserve that a write may use, in sixteenths. Each kind of write leaves
/// room for the kinds that follow it, which are needed to free space (decision 0100).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReserveShare {
    /// Client writes that add data.
    None = 0,
    /// Commits of other regions, which the deletes of those regions may depend on.
    Remote = 2,
    /// New data that a partition leader has admitted, possibly on a node with more space.
    AdmittedData = 8,
    /// Deletes and changes to system records.
    Deletion = 9,
    /// Other writes that a partition leader has admitted, and the Raft state that replicates them.
    Admitted = 10,
    /// Purges, access keys and membership changes.
    Essential = 11,
    /// See [`WriteSet::is_trim`].
    Trim = 12,
}

impl ReserveShare {
    /// Returns the number of bytes that must remain free.
    #[must_use]
    pub fn floor(self, reserve_bytes: u64) -> u64 {
        reserve_bytes - reserve_bytes / 16 * self as u64
    }
}

/// Updates applied atomically and in order. Keys and values share one buffer, since a typical
/// commit touches about six keys.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct WriteSet {
    operations: Vec<Operation>,
    buffer: Vec<u8>,
    is_admitted: bool,
    adds_data: bool,
    is_urgent: bool,
    is_essential: bool,
    freed_row_bytes: u64,
}

impl WriteSet {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.push(family, Kind::Put, key, value);
    }

    /// Removes `key`.
    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.push(family, Kind::Delete, key, &[]);
    }

    /// Removes all keys `from <= key < to`.
    pub fn delete_range(&mut self, family: Family, from: &[u8], to: &[u8]) {
        self.push(family, Kind::DeleteRange, from, to);
    }

    /// Removes `key` with a range deletion. Unlike a point deletion, this is allowed on a nearly
    /// full disk (see [`Self::is_trim`]).
    pub fn trim(&mut self, family: Family, key: &[u8]) {
        // Appending a zero byte gives the key's immediate successor.
        self.delete_range(family, key, &[key, &[0]].concat());
    }

    /// Lets this write set use [`ReserveShare::Admitted`].
    pub fn mark_admitted(&mut self) {
        self.is_admitted = true;
    }

    /// Limits an admitted write set to [`ReserveShare::AdmittedData`].
    pub fn mark_adding_data(&mut self) {
        self.adds_data = true;
    }

    /// Allows this write set to be written to a nearly full disk, provided that it is small.
    /// Intended for changes that operators must be able to make even when disk space is low.
    pub fn mark_urgent(&mut self) {
        self.is_urgent = true;
    }

    /// Like [`Self::mark_urgent`], but without a size limit. Used for purges and for the steps of
    /// Raft group splits and replica drops.
    pub fn mark_essential(&mut self) {
        self.is_essential = true;
    }

    /// Records that the updates shrink or delete rows by `bytes`. The store has no size for
    /// a deleted value, and uses this hint to schedule compactions.
    pub fn add_freed_row_bytes(&mut self, bytes: u64) {
        self.freed_row_bytes += bytes;
    }

    #[must_use]
    pub fn freed_row_bytes(&self) -> u64 {
        self.freed_row_bytes
    }

    /// Appends the updates of `other`.
    pub fn append(&mut self, other: Self) {
        self.is_admitted |= other.is_admitted;
        self.adds_data |= other.adds_data;
        self.is_urgent |= other.is_urgent;
        self.is_essential |= other.is_essential;
        self.freed_row_bytes += other.freed_row_bytes;
        let offset = self.buffer.len();
        self.buffer.extend_from_slice(&other.buffer);
        let moved = other.operations.into_iter().map(|operation| Operation {
            start: operation.start + offset,
            middle: operation.middle + offset,
            end: operation.end + offset,
            ..operation
        });
        self.operations.extend(moved);
    }

    fn push(&mut self, family: Family, kind: Kind, first: &[u8], second: &[u8]) {
        if self.operations.is_empty() {
            self.operations.reserve(INITIAL_OPERATIONS);
            self.buffer
                .reserve((first.len() + second.len()).max(INITIAL_BUFFER_BYTES));
        }
        let start = self.buffer.len();
        self.buffer.extend_from_slice(first);
        let middle = self.buffer.len();
        self.buffer.extend_from_slice(second);
        self.operations.push(Operation {
            family,
            kind,
            start,
            middle,
            end: self.buffer.len(),
        });
    }

    /// Iterates over the updates in order.
    pub fn iter(&self) -> impl Iterator<Item = (Family, Update<'_>)> {
        self.operations.iter().map(|operation| {
            let first = &self.buffer[operation.start..operation.middle];
            let second = &self.buffer[operation.middle..operation.end];
            let update = match operation.kind {
                Kind::Put => Update::Put {
                    key: first,
                    value: second,
                },
                Kind::Delete => Update::Delete { key: first },
                Kind::DeleteRange => Update::DeleteRange {
                    from: first,
                    to: second,
                },
            };
            (operation.family, update)
        })
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the total size of all keys and values.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns whether this write set counts as freeing disk space. Such a set may use most
    /// of the disk reserve, since a full disk could otherwise never be cleaned up.
    ///
    /// The set must be small. It must also either delete a range or touch only chunks, chunk
    /// references and the conflict log. Chunk updates qualify because, on a full disk, the chunk
    /// store rejects new chunks and only removes or relocates existing ones.
    #[must_use]
    pub fn is_trim(&self) -> bool {
        // A set that touches nothing but the conflict log only deletes from it.
        let is_cleanup = |operation: &Operation| {
            matches!(
                operation.family,
                Family::Chunks | Family::References | Family::ConflictLog
            )
        };
        self.size_bytes() <= limits::TRIM_BYTES_MAX
            && (self.removes_range() || (!self.is_empty() && self.operations.iter().all(is_cleanup)))
    }

    /// Returns the share of the reserved disk space that this write set may use.
    #[must_use]
    pub fn reserve_share(&self) -> ReserveShare {
        if self.is_trim() {
            ReserveShare::Trim
        } else if self.is_essential || (self.is_urgent && self.size_bytes() <= limits::TRIM_BYTES_MAX) {
            ReserveShare::Essential
        } else if self.is_admitted && self.adds_data {
            ReserveShare::AdmittedData
        } else if self.is_admitted {
            ReserveShare::Admitted
        } else {
            ReserveShare::None
        }
    }

    /// Returns whether this write set contains a range deletion.
    /// [`Store::reclaim`](crate::env::store::Store::reclaim) can free the space of deleted
    /// ranges.
    #[must_use]
    pub fn removes_range(&self) -> bool {
        let mut kinds = self.operations.iter().map(|operation| operation.kind);
        kinds.any(|kind| kind == Kind::DeleteRange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iter_returns_updates_in_order() {
        let mut set = WriteSet::new();
        assert!(set.is_empty());
        set.put(Family::Rows, b"k", b"v");
        set.delete(Family::Names, b"n");
        set.delete_range(Family::Log, b"a", b"b");
        let all: Vec<_> = set.iter().collect();
        assert_eq!(
            all,
            [
                (
                    Family::Rows,
                    Update::Put {
                        key: b"k",
                        value: b"v"
                    }
                ),
                (Family::Names, Update::Delete { key: b"n" }),
                (Family::Log, Update::DeleteRange { from: b"a", to: b"b" }),
            ]
        );
        assert_eq!(set.size_bytes(), 5);
    }

    #[test]
    fn trim_is_single_key_range_deletion() {
        let mut set = WriteSet::new();
        let mut plain = WriteSet::new();
        set.trim(Family::Meta, b"k");
        plain.delete(Family::Meta, b"k");
        let range = Update::DeleteRange {
            from: b"k",
            to: b"k\0",
        };
        assert_eq!(set.iter().collect::<Vec<_>>(), [(Family::Meta, range)]);
        assert!(set.is_trim() && !plain.is_trim());
    }

    #[test]
    fn small_range_deletions_and_chunk_updates_are_trims() {
        let set_of = |family, bytes| {
            let mut set = WriteSet::new();
            set.put(family, b"k", &vec![0; bytes]);
            set
        };
        assert!(set_of(Family::Chunks, 100).is_trim() && set_of(Family::References, 100).is_trim());
        assert!(!set_of(Family::Chunks, limits::TRIM_BYTES_MAX).is_trim());
        assert!(!WriteSet::new().is_trim());
        let mut mixed = set_of(Family::Chunks, 100);
        mixed.append(set_of(Family::Rows, 1));
        assert!(!mixed.is_trim());
        mixed.delete_range(Family::Log, b"a", b"b");
        assert!(mixed.is_trim());
    }

    #[test]
    fn urgent_sets_get_less_reserve_than_trims() {
        let plain = |bytes| {
            let mut set = WriteSet::new();
            set.put(Family::Rows, b"k", &vec![0; bytes]);
            set
        };
        let urgent = |bytes| {
            let mut set = plain(bytes);
            set.mark_urgent();
            set
        };
        assert_eq!(plain(9).reserve_share(), ReserveShare::None);
        assert_eq!(urgent(9).reserve_share(), ReserveShare::Essential);
        for mut set in [plain(9), urgent(9)] {
            set.delete_range(Family::Log, b"a", b"b");
            assert_eq!(set.reserve_share(), ReserveShare::Trim);
        }
        assert_eq!(urgent(limits::TRIM_BYTES_MAX).reserve_share(), ReserveShare::None);
    }

    #[test]
    fn append_preserves_order() {
        let mut set = WriteSet::new();
        let mut other = WriteSet::new();
        set.put(Family::Rows, b"k", b"v");
        other.put(Family::Meta, b"key", b"");
        other.delete(Family::Names, b"n");
        set.append(other);
        let all: Vec<_> = set.iter().collect();
        let expected = [
            (
                Family::Rows,
                Update::Put {
                    key: b"k",
                    value: b"v",
                },
            ),
            (
                Family::Meta,
                Update::Put {
                    key: b"key",
                    value: b"",
                },
            ),
            (Family::Names, Update::Delete { key: b"n" }),
        ];
        assert_eq!(all, expected);
    }
}
