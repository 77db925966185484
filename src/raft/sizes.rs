//! Tracks the sizes of a group's log entries, so that the log can be truncated by size as well as
//! by entry count. Entries from before the group started are not tracked; the first truncation
//! removes them too.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

/// The index and encoded size of each entry, oldest first. Clones share the list.
#[derive(Clone, Default)]
pub(super) struct EntrySizes(Arc<Mutex<VecDeque<(u64, u64)>>>);

impl EntrySizes {
    /// Records the size of the entry at `index`. Discards any sizes previously recorded at or after
    /// that index, since those entries were truncated.
    pub(super) fn append(&self, index: u64, bytes: u64) {
        let mut sizes = self.0.lock();
        let kept = sizes.partition_point(|(known, _)| *known < index);
        sizes.truncate(kept);
        sizes.push_back((index, bytes));
    }

    /// Drops the entries up to and including `index`.
    pub(super) fn purge(&self, index: u64) {
        let mut sizes = self.0.lock();
        let purged = sizes.partition_point(|(known, _)| *known <= index);
        sizes.drain(..purged);
    }

    /// Returns the index through which the log must be purged to fit in `bytes_max`, or `None` if
    /// it already fits.
    pub(super) fn last_over(&self, bytes_max: u64) -> Option<u64> {
        let (sizes, mut total) = (self.0.lock(), 0);
        let over = sizes.iter().rev().find(|(_, bytes)| {
            total += bytes;
            total > bytes_max
        });
        over.map(|(index, _)| *index)
    }
}
