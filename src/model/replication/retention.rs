//! Log retention (design rule 9). Entries are truncated once every peer's watermark covers them. If
//! the log exceeds its size limit, the oldest entries are truncated regardless. Peers that still
//! need them must then resync, but the disk does not fill up.

use serde::{Deserialize, Serialize};

use crate::model::ids::{LogIndex, PartitionCount, PartitionId, Seq};
use crate::model::mutation::{self, Mutation};
use crate::model::vector::{Dot, VersionVector};

/// Truncations of at least this size are never deferred.
const CUT_BYTES_MIN: u64 = 64 * 1024;
/// Maximum number of partitions per round that may truncate less than `CUT_BYTES_MIN`.
const SMALL_CUTS_MAX: u16 = 4;

/// Returns the minimum number of bytes worth truncating from a partition's log in `round`, while
/// the logs are within their size limit.
///
/// Small truncations rotate among the partitions. Each truncation is a write, after which RocksDB
/// re-sorts all range tombstones in the memtable while readers wait.
pub fn cut_bytes_min(partition: PartitionId, count: PartitionCount, round: u32) -> u64 {
    let turns = count.get().div_ceil(SMALL_CUTS_MAX);
    match u32::from(partition.0 % turns) == round % u32::from(turns) {
        true => 1,
        false => CUT_BYTES_MIN,
    }
}

/// The metadata of a log entry that is needed to plan a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryMark {
    pub index: LogIndex,
    pub first_seq: Seq,
    pub last: Dot,
    pub size_bytes: u64,
}

/// A log prefix to remove. Replicated through Raft, so the field order is part of the storage
/// format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// Index of the first removed entry.
    pub from: LogIndex,
    /// Index of the first retained entry.
    pub first_index: LogIndex,
    pub size_bytes: u64,
    /// First removed change of each replica.
    pub begins: VersionVector,
    /// Last removed change of each replica.
    pub forgotten: VersionVector,
}

/// Scans log entries, oldest first, to find the prefix that can be truncated.
#[derive(Debug)]
pub struct Cutter {
    covered: VersionVector,
    /// Bytes that must be removed even if a peer still needs them.
    excess_bytes: u64,
    cut: Cut,
}

impl Cutter {
    /// Creates a planner. `watermarks` must include every peer, with an empty version vector for a
    /// peer that has never reported. `excess_bytes` is the amount by which the log exceeds its
    /// limit.
    pub fn new<'a>(
        first_index: LogIndex,
        watermarks: impl IntoIterator<Item = &'a VersionVector>,
        own: &VersionVector,
        excess_bytes: u64,
    ) -> Self {
        // Without peers, every applied entry can be truncated.
        let mut covered = own.clone();
        for watermark in watermarks {
            if mutation::is_on(Mutation::CutLogEarly) {
                continue;
            }
            covered.intersect(watermark);
        }
        Self {
            covered,
            excess_bytes,
            cut: Cut {
                from: first_index,
                first_index,
                size_bytes: 0,
                begins: VersionVector::new(),
                forgotten: VersionVector::new(),
            },
        }
    }

    /// Adds the next entry to the truncation. Returns `false` if this entry, and therefore all
    /// later entries, must be retained.
    pub fn consider(&mut self, entry: &EntryMark) -> bool {
        // Entries that a peer still needs are removed only until the log is within its limit.
        if !self.covered.covers(&entry.last) && self.cut.size_bytes >= self.excess_bytes {
            return false;
        }
        self.cut.first_index = entry.index.next();
        self.cut.size_bytes += entry.size_bytes;
        if self.cut.forgotten.get(&entry.last.replica) == 0 {
            self.cut.begins.advance(entry.last.replica, entry.first_seq);
        }
        self.cut.forgotten.merge(&[entry.last].into_iter().collect());
        true
    }

    /// Returns the truncation, or `None` if no entry can be removed.
    pub fn finish(self) -> Option<Cut> {
        (self.cut.size_bytes > 0).then_some(self.cut)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples_test::dot;

    fn vector(dots: &[Dot]) -> VersionVector {
        dots.iter().copied().collect()
    }

    fn entries() -> Vec<EntryMark> {
        let last = [dot("a", 1), dot("b", 1), dot("a", 2), dot("a", 3)];
        let marks = last.into_iter().zip(1..);
        marks
            .map(|(last, index)| EntryMark {
                index: LogIndex(index),
                first_seq: last.seq,
                last,
                size_bytes: 10,
            })
            .collect()
    }

    fn cut(watermarks: &[VersionVector], excess_bytes: u64) -> Option<Cut> {
        let own = vector(&[dot("a", 3), dot("b", 1)]);
        let mut cutter = Cutter::new(LogIndex(1), watermarks, &own, excess_bytes);
        for entry in entries() {
            if !cutter.consider(&entry) {
                break;
            }
        }
        cutter.finish()
    }

    #[test]
    fn what_every_peer_has_goes_and_the_rest_stays() {
        let watermarks = [
            vector(&[dot("a", 3), dot("b", 1)]),
            vector(&[dot("a", 2), dot("b", 1)]),
        ];
        let cut = cut(&watermarks, 0).unwrap();
        assert_eq!(cut.first_index, LogIndex(4));
        assert_eq!(cut.size_bytes, 30);
        assert_eq!(cut.begins, vector(&[dot("a", 1), dot("b", 1)]));
        assert_eq!(cut.forgotten, vector(&[dot("a", 2), dot("b", 1)]));
    }

    #[test]
    fn a_peer_that_was_never_heard_of_keeps_everything() {
        assert_eq!(
            cut(&[vector(&[dot("a", 3), dot("b", 1)]), VersionVector::new()], 0),
            None
        );
    }

    #[test]
    fn over_the_limit_the_oldest_go_though_somebody_needs_them() {
        let cut = cut(&[VersionVector::new()], 15).unwrap();
        assert_eq!(
            cut.first_index,
            LogIndex(3),
            "freeing 15 bytes takes two 10-byte entries"
        );
    }

    #[test]
    fn few_partitions_are_cut_by_a_little_at_a_time_and_each_has_its_turn() {
        for (count, rounds) in [(1, 1), (4, 1), (8, 2), (64, 16)] {
            let count = PartitionCount::new(count).unwrap();
            let mut cut = Vec::new();
            for round in 5..5 + rounds {
                let before = cut.len();
                cut.extend(count.ids().filter(|id| cut_bytes_min(*id, count, round) == 1));
                assert!(cut.len() - before <= 4);
            }
            cut.sort();
            assert_eq!(cut, Vec::from_iter(count.ids()));
        }
    }

    #[test]
    fn without_peers_nothing_is_kept() {
        assert_eq!(cut(&[], 0).unwrap().first_index, LogIndex(5));
    }
}
