//! What the log may forget (design rule 9): entries that every peer's watermark covers; and, when the log would pass
//! its limit, the oldest ones, which turns the peers that still need them to `resync` instead of filling the disk.

use serde::{Deserialize, Serialize};

use crate::model::ids::{LogIndex, PartitionCount, PartitionId, Seq};
use crate::model::mutation::{self, Mutation};
use crate::model::vector::{Dot, VersionVector};

/// A cut of so many bytes is made at once.
const CUT_BYTES_MIN: u64 = 64 * 1024;
/// How many partitions may have a smaller cut in one round.
const SMALL_CUTS_MAX: u16 = 4;

/// The fewest bytes that are worth a cut of a partition's log in a round, while the logs are within their limit.
///
/// Partitions take turns for small cuts. Each cut is a write, and after each RocksDB sorts all range tombstones of its memtable anew while
/// readers wait.
pub fn cut_bytes_min(partition: PartitionId, count: PartitionCount, round: u32) -> u64 {
    let turns = count.get().div_ceil(SMALL_CUTS_MAX);
    match u32::from(partition.0 % turns) == round % u32::from(turns) {
        true => 1,
        false => CUT_BYTES_MIN,
    }
}

/// A log entry, as far as forgetting it is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryMark {
    pub index: LogIndex,
    pub first_seq: Seq,
    pub last: Dot,
    pub size_bytes: u64,
}

/// How far a log is cut. The nodes of a region agree on it: the order of the fields is persisted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The first entry that goes.
    pub from: LogIndex,
    /// The first entry that stays.
    pub first_index: LogIndex,
    pub size_bytes: u64,
    /// Of each replica, the first change that goes.
    pub begins: VersionVector,
    /// Of each replica, the last change that goes.
    pub forgotten: VersionVector,
}

/// Looks at entries from the oldest on and says how many may go.
#[derive(Debug)]
pub struct Cutter {
    covered: VersionVector,
    /// Bytes that must go whether or not everybody has them.
    excess_bytes: u64,
    cut: Cut,
}

impl Cutter {
    /// `watermarks`: of every peer, none left out; a peer never heard of counts with an empty vector. `excess_bytes`:
    /// what the log has over its limit.
    pub fn new<'a>(
        first_index: LogIndex,
        watermarks: impl IntoIterator<Item = &'a VersionVector>,
        own: &VersionVector,
        excess_bytes: u64,
    ) -> Self {
        // With no peers at all, everything that is applied here may go.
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

    /// Looks at the next entry; false when it stays, and with it all later ones.
    pub fn consider(&mut self, entry: &EntryMark) -> bool {
        // `<`: bytes over the limit go, the limit itself stays.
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

    /// The cut; none if nothing goes.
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
