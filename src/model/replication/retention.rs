//! Log retention (design rule 9). Entries are truncated once every peer's watermark covers them. If
//! the log exceeds its size limit, the oldest entries are truncated regardless. Peers that still
//! need them must then resync, but the disk does not fill up.

use serde::{Deserialize, Serialize};

use crate::model::ids::{LogIndex, PartitionCount, PartitionId, Seq};
use crate::model::mutation::{self, Mutation};
use crate::model::vector::{Dot, VersionVector};

/// Truncations of at least this size are never deferred.
const TRUNCATION_BYTES_MIN: u64 = 64 * 1024;
/// Maximum number of partitions per round that may truncate less than `TRUNCATION_BYTES_MIN`.
const SMALL_TRUNCATIONS_MAX: u16 = 4;

/// Returns the minimum number of bytes worth truncating from a partition's log in `round`. Applies
/// only while the logs are within their size limit.
///
/// Only a few partitions per round may make a small truncation, in round-robin order. Truncations
/// are costly: each is a write, after which RocksDB re-sorts all range tombstones in the memtable
/// while readers wait.
pub fn truncation_bytes_min(partition: PartitionId, count: PartitionCount, round: u32) -> u64 {
    let period = count.get().div_ceil(SMALL_TRUNCATIONS_MAX);
    match u32::from(partition.0 % period) == round % u32::from(period) {
        true => 1,
        false => TRUNCATION_BYTES_MIN,
    }
}

/// The metadata of a log entry that is needed to plan a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEntryMeta {
    pub index: LogIndex,
    pub first_seq: Seq,
    pub last: Dot,
    pub size_bytes: u64,
}

/// A log prefix to remove. Replicated through Raft, so the field order is part of the storage
/// format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTruncation {
    /// Index of the first removed entry.
    pub from: LogIndex,
    /// Index of the first retained entry.
    pub first_index: LogIndex,
    pub size_bytes: u64,
    /// First removed change of each replica.
    pub first_removed: VersionVector,
    /// Last removed change of each replica.
    pub last_removed: VersionVector,
}

/// Scans log entries, oldest first, to find the prefix that can be truncated.
#[derive(Debug)]
pub struct TruncationPlanner {
    covered: VersionVector,
    /// Bytes that must be removed even if a peer still needs them.
    excess_bytes: u64,
    truncation: LogTruncation,
}

impl TruncationPlanner {
    /// Creates a planner. `watermarks` must include every peer, with an empty version vector for a
    /// peer that has never reported. `excess_bytes` is the amount by which the log exceeds its
    /// limit.
    pub fn new<'a>(
        first_index: LogIndex,
        watermarks: impl IntoIterator<Item = &'a VersionVector>,
        applied: &VersionVector,
        excess_bytes: u64,
    ) -> Self {
        // Without peers, every applied entry can be truncated.
        let mut covered = applied.clone();
        for watermark in watermarks {
            if mutation::is_on(Mutation::TruncateLogEarly) {
                continue;
            }
            covered.intersect(watermark);
        }
        Self {
            covered,
            excess_bytes,
            truncation: LogTruncation {
                from: first_index,
                first_index,
                size_bytes: 0,
                first_removed: VersionVector::new(),
                last_removed: VersionVector::new(),
            },
        }
    }

    /// Adds the next entry to the truncation. Returns `false` if this entry, and therefore all
    /// later entries, must be retained.
    pub fn consider(&mut self, entry: &LogEntryMeta) -> bool {
        // Entries that a peer still needs are removed only until the log is within its limit.
        if !self.covered.covers(&entry.last) && self.truncation.size_bytes >= self.excess_bytes {
            return false;
        }
        self.truncation.first_index = entry.index.next();
        self.truncation.size_bytes += entry.size_bytes;
        if self.truncation.last_removed.get(&entry.last.replica) == 0 {
            self.truncation
                .first_removed
                .advance(entry.last.replica, entry.first_seq);
        }
        self.truncation
            .last_removed
            .merge(&[entry.last].into_iter().collect());
        true
    }

    /// Returns the truncation, or `None` if no entry can be removed.
    pub fn finish(self) -> Option<LogTruncation> {
        (self.truncation.size_bytes > 0).then_some(self.truncation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples_test::dot;

    fn vector(dots: &[Dot]) -> VersionVector {
        dots.iter().copied().collect()
    }

    fn entries() -> Vec<LogEntryMeta> {
        let last = [dot("a", 1), dot("b", 1), dot("a", 2), dot("a", 3)];
        let marks = last.into_iter().zip(1..);
        marks
            .map(|(last, index)| LogEntryMeta {
                index: LogIndex(index),
                first_seq: last.seq,
                last,
                size_bytes: 10,
            })
            .collect()
    }

    fn truncation(watermarks: &[VersionVector], excess_bytes: u64) -> Option<LogTruncation> {
        let applied = vector(&[dot("a", 3), dot("b", 1)]);
        let mut planner = TruncationPlanner::new(LogIndex(1), watermarks, &applied, excess_bytes);
        for entry in entries() {
            if !planner.consider(&entry) {
                break;
            }
        }
        planner.finish()
    }

    #[test]
    fn truncates_entries_covered_by_all_peers() {
        let watermarks = [
            vector(&[dot("a", 3), dot("b", 1)]),
            vector(&[dot("a", 2), dot("b", 1)]),
        ];
        let truncated = truncation(&watermarks, 0).unwrap();
        assert_eq!(truncated.first_index, LogIndex(4));
        assert_eq!(truncated.size_bytes, 30);
        assert_eq!(truncated.first_removed, vector(&[dot("a", 1), dot("b", 1)]));
        assert_eq!(truncated.last_removed, vector(&[dot("a", 2), dot("b", 1)]));
    }

    #[test]
    fn empty_watermark_prevents_truncation() {
        assert_eq!(
            truncation(&[vector(&[dot("a", 3), dot("b", 1)]), VersionVector::new()], 0),
            None
        );
    }

    #[test]
    fn size_limit_truncates_unacknowledged_entries() {
        let truncated = truncation(&[VersionVector::new()], 15).unwrap();
        assert_eq!(
            truncated.first_index,
            LogIndex(3),
            "freeing 15 bytes takes two 10-byte entries"
        );
    }

    #[test]
    fn small_truncations_rotate_among_partitions() {
        for (count, rounds) in [(1, 1), (4, 1), (8, 2), (64, 16)] {
            let count = PartitionCount::new(count).unwrap();
            let mut truncated = Vec::new();
            for round in 5..5 + rounds {
                let before = truncated.len();
                truncated.extend(
                    count
                        .ids()
                        .filter(|id| truncation_bytes_min(*id, count, round) == 1),
                );
                assert!(truncated.len() - before <= 4);
            }
            truncated.sort();
            assert_eq!(truncated, Vec::from_iter(count.ids()));
        }
    }

    #[test]
    fn truncates_everything_without_peers() {
        assert_eq!(truncation(&[], 0).unwrap().first_index, LogIndex(5));
    }
}
