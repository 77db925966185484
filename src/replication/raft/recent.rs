//! In-memory cache of the tail of a group's log. Openraft rereads each entry right after writing
//! it, once to apply it and, on the leader, once per follower. A store scan would dominate the cost
//! of processing an entry.
//!
//! Invariant: every cached entry is in the store with identical bytes. Entries are added after a
//! successful write and evicted before they are truncated or purged.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_core::model::limits;
use openraft::EntryPayload;

use super::types::{EncodedProposal, OpenraftEntry};

#[derive(Default)]
struct EntryCache {
    /// Number of partitions in the group, which scales the limits.
    partitions: usize,
    /// Entries with consecutive indexes.
    entries: VecDeque<OpenraftEntry>,
    bytes: usize,
}

/// Cache of the most recent entries, shared between clones.
#[derive(Clone)]
pub(super) struct RecentEntries(Arc<Mutex<EntryCache>>);

/// Returns the size of an entry's proposal. The rest of the entry is negligible.
fn payload_bytes(entry: &OpenraftEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(EncodedProposal(bytes)) => bytes.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl EntryCache {
    fn push(&mut self, entry: OpenraftEntry) {
        let last = self.entries.back();
        if last.is_some_and(|last| last.log_id.index + 1 != entry.log_id.index) {
            self.clear();
        }
        self.bytes += payload_bytes(&entry);
        self.entries.push_back(entry);
        // The limits are inclusive. An oversized entry empties the cache and is read from the
        // store.
        while self.entries.len() > limits::RAFT_RECENT_ENTRIES_MAX * self.partitions
            || self.bytes > limits::RAFT_RECENT_BYTES_MAX * self.partitions
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= payload_bytes(&entry);
        }
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

impl RecentEntries {
    pub(super) fn new(partitions: usize) -> Self {
        Self(Arc::new(Mutex::new(EntryCache {
            partitions,
            ..EntryCache::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, EntryCache> {
        // Poisoning is harmless, because any entry left by a panic is also in the store.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Caches entries that were written successfully.
    pub(super) fn extend(&self, entries: Vec<OpenraftEntry>) {
        let mut cache = self.lock();
        for entry in entries {
            cache.push(entry);
        }
    }

    /// Evicts the entries from `since` onward. Call before removing them from the store.
    pub(super) fn truncate(&self, since: u64) {
        let mut cache = self.lock();
        while cache
            .entries
            .back()
            .is_some_and(|last| last.log_id.index >= since)
        {
            if let Some(entry) = cache.entries.pop_back() {
                cache.bytes -= payload_bytes(&entry);
            }
        }
    }

    /// Evicts the entries through `upto`. Call before removing them from the store.
    pub(super) fn purge(&self, upto: u64) {
        let mut cache = self.lock();
        while cache
            .entries
            .front()
            .is_some_and(|first| first.log_id.index <= upto)
        {
            cache.pop_front();
        }
    }

    /// Returns the entries in `first..end` that fit in `bytes_max`, but at least one. Returns
    /// `None` if the range is empty or not fully cached.
    pub(super) fn read(&self, first: u64, end: u64, bytes_max: usize) -> Option<Vec<OpenraftEntry>> {
        let cache = self.lock();
        let first_cached = cache.entries.front()?.log_id.index;
        let from = usize::try_from(first.checked_sub(first_cached)?).ok()?;
        let to = usize::try_from(end.checked_sub(first_cached)?).ok()?;
        // An empty range counts as a miss. `to` is exclusive and may equal the length.
        if from >= to || to > cache.entries.len() {
            return None;
        }
        let mut bytes = 0;
        let mut entries = Vec::with_capacity(to - from);
        for entry in cache.entries.range(from..to) {
            bytes += payload_bytes(entry);
            // The limit is inclusive.
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::raft::log_test_kit::{entries, entry, entry_with_payload};

    fn indexes(entries: Option<Vec<OpenraftEntry>>) -> Option<Vec<u64>> {
        entries.map(|entries| entries.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn read_requires_fully_cached_range() {
        let recent = RecentEntries::new(1);
        assert_eq!(recent.read(0, 1, usize::MAX), None);
        recent.extend(entries(1, 5..9));
        assert_eq!(recent.read(5, 9, usize::MAX), Some(entries(1, 5..9)));
        assert_eq!(recent.read(6, 8, usize::MAX), Some(entries(1, 6..8)));
        assert_eq!(recent.read(4, 8, usize::MAX), None);
        assert_eq!(recent.read(6, 10, usize::MAX), None);
        assert_eq!(recent.read(6, 6, usize::MAX), None);
        assert_eq!(recent.read(0, u64::MAX, usize::MAX), None);
    }

    #[test]
    fn truncate_and_purge_evict_entries() {
        let recent = RecentEntries::new(1);
        recent.extend(entries(1, 0..8));
        recent.purge(2);
        recent.truncate(6);
        assert_eq!(recent.read(2, 4, usize::MAX), None);
        assert_eq!(recent.read(3, 7, usize::MAX), None);
        assert_eq!(recent.read(3, 6, usize::MAX), Some(entries(1, 3..6)));
        recent.extend(entries(2, 6..8));
        assert_eq!(
            recent.read(5, 8, usize::MAX),
            Some([entries(1, 5..6), entries(2, 6..8)].concat())
        );
        recent.truncate(0);
        recent.extend(entries(3, 0..1));
        assert_eq!(recent.read(0, 1, usize::MAX), Some(entries(3, 0..1)));
    }

    #[test]
    fn gap_evicts_all_earlier_entries() {
        let recent = RecentEntries::new(1);
        recent.extend(entries(1, 0..4));
        // Installing a snapshot creates such a gap.
        recent.extend(entries(1, 9..11));
        assert_eq!(recent.read(0, 4, usize::MAX), None);
        assert_eq!(recent.read(9, 11, usize::MAX), Some(entries(1, 9..11)));
    }

    #[test]
    fn entries_and_bytes_are_bounded() {
        let recent = RecentEntries::new(1);
        let max = limits::RAFT_RECENT_ENTRIES_MAX as u64;
        recent.extend(entries(1, 0..max + 1));
        assert_eq!(recent.read(0, 1, usize::MAX), None);
        assert_eq!(indexes(recent.read(1, 2, usize::MAX)), Some(vec![1]));
        let half = Bytes::from(vec![0; limits::RAFT_RECENT_BYTES_MAX / 2]);
        recent.extend(vec![
            entry_with_payload(1, max + 1, half.clone()),
            entry_with_payload(1, max + 2, half),
        ]);
        assert_eq!(
            indexes(recent.read(max + 1, max + 3, usize::MAX)),
            Some(vec![max + 1, max + 2])
        );
        assert_eq!(indexes(recent.read(max + 1, max + 3, 1)), Some(vec![max + 1]));
        recent.extend(vec![entry(1, max + 3)]);
        assert_eq!(recent.read(max + 1, max + 2, usize::MAX), None);
        assert_eq!(
            indexes(recent.read(max + 2, max + 4, usize::MAX)),
            Some(vec![max + 2, max + 3])
        );
        let large = Bytes::from(vec![0; limits::RAFT_RECENT_BYTES_MAX + 1]);
        recent.extend(vec![entry_with_payload(1, max + 4, large)]);
        assert_eq!(recent.read(max + 3, max + 5, usize::MAX), None);
        assert_eq!(recent.lock().bytes, 0);
    }
}
