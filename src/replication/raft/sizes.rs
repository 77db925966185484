//! Tracks the sizes of a group's log entries, so that the log can be purged by size as well as by
//! entry count. Entries from before the group started are measured in the background.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::model::consensus::{GroupId, RaftIndex};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan};
use parking_lot::Mutex;

/// Bytes of log that one call to [`EntrySizes::measure`] reads. Limits the disk load after a
/// restart, and still covers a gigabyte in about a minute.
const MEASURE_BYTES: usize = 16 * 1024 * 1024;

#[derive(Default)]
struct Sizes {
    by_index: BTreeMap<u64, u64>,
    total: u64,
    /// Indexes of the stored entries whose sizes are unknown.
    unmeasured: Range<u64>,
}

/// The encoded size of each entry. Clones share their state.
#[derive(Clone, Default)]
pub(super) struct EntrySizes(Arc<Mutex<Sizes>>);

impl EntrySizes {
    /// Records the entries that the log contains when the group starts.
    pub(super) fn set_unmeasured(&self, indexes: Range<u64>) {
        self.0.lock().unmeasured = indexes;
    }

    pub(super) fn has_unmeasured(&self) -> bool {
        !self.0.lock().unmeasured.is_empty()
    }

    /// Reads the sizes of the oldest unmeasured entries. Blocks on disk I/O.
    pub(super) fn measure(&self, store: &dyn Store, group: GroupId) -> Result<(), ReadError> {
        let Range { start, end } = self.0.lock().unmeasured.clone();
        let range = RaftEntryKey::range(group, RaftIndex(start.min(end)), RaftIndex(end));
        let mut read = 0;
        scan(store, Family::Raft, &range, |key, value| {
            let index = RaftEntryKey::decode(key)?.index.0;
            let mut sizes = self.0.lock();
            // The entry may have been purged or replaced during the scan.
            if sizes.unmeasured.contains(&index) {
                sizes.unmeasured.start = index + 1;
                sizes.by_index.insert(index, value.len() as u64);
                sizes.total += value.len() as u64;
            }
            read += value.len();
            Ok(if read < MEASURE_BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })
    }

    /// Records the size of the entry at `index`. Discards any sizes previously recorded at or after
    /// that index, since those entries were truncated.
    pub(super) fn append(&self, index: u64, bytes: u64) {
        let sizes = &mut *self.0.lock();
        while let Some(last) = sizes.by_index.last_entry().filter(|last| *last.key() >= index) {
            sizes.total -= last.remove();
        }
        sizes.unmeasured.end = sizes.unmeasured.end.min(index);
        sizes.by_index.insert(index, bytes);
        sizes.total += bytes;
    }

    /// Drops the entries up to and including `index`.
    pub(super) fn purge(&self, index: u64) {
        let sizes = &mut *self.0.lock();
        while let Some(first) = sizes.by_index.first_entry().filter(|first| *first.key() <= index) {
            sizes.total -= first.remove();
        }
        sizes.unmeasured.start = sizes.unmeasured.start.max(index + 1);
    }

    /// Returns the index through which the log must be purged to fit in `bytes_max`, or `None` if
    /// it already fits.
    pub(super) fn last_over(&self, bytes_max: u64) -> Option<u64> {
        let sizes = self.0.lock();
        let mut total = 0;
        if sizes.total <= bytes_max {
            return None;
        }
        let over = sizes.by_index.iter().rev().find(|(_, bytes)| {
            total += **bytes;
            total > bytes_max
        });
        over.map(|(index, _)| *index)
    }
}
