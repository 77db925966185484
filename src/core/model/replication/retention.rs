//! Log retention. Entries are truncated once every peer's watermark covers them. If
//! the log exceeds its size limit, the oldest entries are truncated regardless. Peers that still
//! need them must then resync, but the disk does not fill up.
//!
//! Log consumers hold entries for longer, under a lower size limit (decision 0073).

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::ids::{LogIndex, PartitionCount, PartitionId, Seq};
use crate::model::time::{Hlc, Tick};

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
    if u32::from(partition.0 % period) == round % u32::from(period) {
        1
    } else {
        TRUNCATION_BYTES_MIN
    }
}

/// The metadata of a log entry that is needed to plan a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEntryMeta {
    pub index: LogIndex,
    pub first_seq: Seq,
    pub last: Dot,
    pub last_hlc: Hlc,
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
    /// The highest timestamp of a removed change.
    pub through: Hlc,
}

/// Retains log entries for consumers, unless that would exceed a size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerHold {
    /// The first entry to retain.
    from: LogIndex,
    /// Bytes that may be truncated despite the hold.
    excess_bytes: u64,
}

impl ConsumerHold {
    /// Creates a hold on a log of `log_bytes`. All `count` logs of the node have `total_bytes` and
    /// share `limit_bytes`. A log within an equal share of the limit is never truncated, so a busy
    /// partition does not cost a quiet partition its history.
    #[must_use]
    pub fn new(
        from: LogIndex,
        log_bytes: u64,
        total_bytes: u64,
        limit_bytes: u64,
        count: PartitionCount,
    ) -> Self {
        let over_share = log_bytes.saturating_sub(limit_bytes / u64::from(count.get()));
        let excess_bytes = excess_bytes(log_bytes, total_bytes, limit_bytes).min(over_share);
        Self { from, excess_bytes }
    }

    /// Returns whether the hold retains all of a log that starts at `first_index`.
    #[must_use]
    pub fn retains_all(&self, first_index: LogIndex) -> bool {
        self.from <= first_index && self.excess_bytes == 0
    }
}

/// Returns how many bytes to truncate from one log when all logs together exceed their size limit.
/// Each log contributes in proportion to its size.
#[must_use]
pub fn excess_bytes(log_bytes: u64, total_bytes: u64, limit_bytes: u64) -> u64 {
    /// Leaves room, so that the logs do not reach the limit again immediately.
    const TRUNCATE_TO_PERCENT: u128 = 90;
    if total_bytes <= limit_bytes {
        return 0;
    }
    let excess = u128::from(total_bytes) - u128::from(limit_bytes) * TRUNCATE_TO_PERCENT / 100;
    u64::try_from(excess * u128::from(log_bytes) / u128::from(total_bytes)).unwrap_or(u64::MAX)
}

/// Samples of the last index of every log, which give the age of an entry on this node. A commit's
/// timestamp cannot serve that purpose, because the commit may arrive long after it was written.
#[derive(Debug, Clone, Default)]
pub struct LogAges(VecDeque<(Tick, Vec<LogIndex>)>);

impl LogAges {
    /// Adds a sample, and thins out the older samples so that their number grows logarithmically.
    pub fn record(&mut self, now: Tick, last_indexes: Vec<LogIndex>) {
        /// The interval between two samples stays below this fraction of their age.
        const RESOLUTION: u64 = 8;
        self.0.push_back((now, last_indexes));
        for middle in (1..self.0.len() - 1).rev() {
            let (older, _) = self.0[middle - 1];
            let (newer, _) = self.0[middle + 1];
            if newer.millis_since(older) * RESOLUTION < now.millis_since(newer) {
                self.0.remove(middle);
            }
        }
    }

    /// Returns the first entry of a partition's log that may be younger than `age`.
    #[must_use]
    pub fn first_younger_than(&self, partition: PartitionId, now: Tick, age: Duration) -> LogIndex {
        let sample = self.0.iter().rev().find(|(at, _)| now.duration_since(*at) >= age);
        sample.map_or(LogIndex(0), |(_, last)| last[usize::from(partition.0)].next())
    }
}

/// Scans log entries, oldest first, to find the prefix that can be truncated.
#[derive(Debug)]
pub struct TruncationPlanner {
    covered: VersionVector,
    /// Bytes that must be removed even if a peer still needs them.
    excess_bytes: u64,
    holds: Vec<ConsumerHold>,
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
            inject_bug!(TruncateLogEarly, continue);
            covered.intersect(watermark);
        }
        Self {
            covered,
            excess_bytes,
            holds: Vec::new(),
            truncation: LogTruncation {
                from: first_index,
                first_index,
                size_bytes: 0,
                first_removed: VersionVector::new(),
                last_removed: VersionVector::new(),
                through: Hlc::ZERO,
            },
        }
    }

    /// Also retains the entries in `holds`.
    #[must_use]
    pub fn with_holds(self, holds: Vec<ConsumerHold>) -> Self {
        Self { holds, ..self }
    }

    /// Adds the next entry to the truncation. Returns `false` if this entry, and therefore all
    /// later entries, must be retained.
    pub fn consider(&mut self, entry: &LogEntryMeta) -> bool {
        // Entries that a peer still needs are removed only until the log is within its limit.
        let removed = self.truncation.size_bytes;
        let is_held = self
            .holds
            .iter()
            .any(|hold| entry.index >= hold.from && removed >= hold.excess_bytes);
        if (is_held || !self.covered.covers(&entry.last)) && removed >= self.excess_bytes {
            return false;
        }
        self.truncation.first_index = entry.index.next();
        self.truncation.through = self.truncation.through.max(entry.last_hlc);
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
    use crate::model::samples::dot;

    #[test]
    fn log_ages_never_overestimate_and_need_few_samples() {
        let mut ages = LogAges::default();
        let at = |second: u64| Tick::from_micros(second * 1_000_000);
        for second in 0..=10_000 {
            ages.record(at(second), vec![LogIndex(second)]);
        }
        assert!(ages.0.len() < 150);
        for age in [0, 5, 60, 3600] {
            let first = ages.first_younger_than(PartitionId(0), at(10_000), Duration::from_secs(age));
            assert!(
                (age..=age + age / 8).contains(&(10_001 - first.0)),
                "{age}: {first}"
            );
        }
    }

    #[test]
    fn size_limit_of_a_hold_spares_quiet_partitions() {
        let hold = |log_bytes| {
            ConsumerHold::new(
                LogIndex(1),
                log_bytes,
                2000,
                1000,
                PartitionCount::new(4).unwrap(),
            )
        };
        assert_eq!(
            [250, 300, 1000].map(|bytes| hold(bytes).excess_bytes),
            [0, 50, 550]
        );
    }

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
                last_hlc: Hlc::ZERO,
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
