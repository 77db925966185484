//! The contents of a backup, and the rules for restoring and pruning it (decision 0074).
//!
//! A backup is a sequence of immutable *batches*. The state of a partition at a time is its newest
//! base snapshot from before that time, plus the commits up to that time in all later log batches.

use std::collections::BTreeMap;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::PartitionId;
use crate::model::time::{Hlc, WallTime};

// Lengths of the two hexadecimal parts of a batch name.
const NAME_TIME_DIGITS: usize = 12;
const NAME_RANDOM_DIGITS: usize = 16;

/// A random ID that names a batch or a page of the manifest. IDs sort by creation time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{:012x}-{random:016x}", created_at.as_millis())]
pub struct BatchId {
    pub created_at: WallTime,
    pub random: u64,
}

impl BatchId {
    /// Returns the part that all IDs of one writer share until that writer reopens the backup.
    #[must_use]
    pub fn writer(self) -> u32 {
        (self.random >> 32) as u32
    }

    /// Returns whether a directory name has the form of an ID.
    #[must_use]
    pub fn is_name(name: &str) -> bool {
        name.split('-')
            .map(|part| u64::from_str_radix(part, 16).ok().map(|_| part.len()))
            .eq([Some(NAME_TIME_DIGITS), Some(NAME_RANDOM_DIGITS)])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchKind {
    /// All rows of one partition.
    Snapshot {
        partition: PartitionId,
        /// The highest timestamp that the rows reflect.
        through: Hlc,
        /// Whether the preceding log batches are missing changes that the snapshot includes.
        follows_gap: bool,
    },
    /// Commits of any partitions, in log order.
    Log {
        /// The lowest timestamp of any commit.
        from: Hlc,
    },
    /// Object data that no earlier batch contains.
    Chunks,
}

/// An entry of the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupBatch {
    pub id: BatchId,
    pub kind: BatchKind,
    /// Total size of the batch's files.
    pub bytes: u64,
    /// Merkle root over the names and contents of the batch's files.
    pub root: [u8; 32],
}

/// The times to which a backup can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    /// Inclusive ranges, oldest first. There are several if the log was truncated before it had
    /// been archived.
    pub ranges: Vec<(Hlc, Hlc)>,
    /// The earliest start of the next range, or `None` if the last range can be extended.
    next_from: Option<Hlc>,
}

impl Default for Timeline {
    fn default() -> Self {
        Self {
            ranges: Vec::new(),
            next_from: Some(Hlc::ZERO),
        }
    }
}

impl Timeline {
    /// Returns the newest restorable time.
    #[must_use]
    pub fn newest(&self) -> Option<Hlc> {
        self.ranges.last().map(|(_, through)| *through)
    }

    #[must_use]
    pub fn contains(&self, at: Hlc) -> bool {
        self.ranges
            .iter()
            .any(|(from, through)| (from..=through).contains(&&at))
    }

    /// Returns the earliest start of the next range, or `None` if the last range can be extended.
    #[must_use]
    pub fn next_start(&self) -> Option<Hlc> {
        self.next_from
    }

    /// Ends the last range at `limit` if a fast clock has extended it further. No archived change
    /// may follow `limit`.
    pub fn limit(&mut self, limit: Hlc) {
        if let (None, Some((from, through))) = (self.next_from, self.ranges.last_mut()) {
            *through = limit.min(*through).max(*from);
        }
    }

    /// Records that some changes up to `through` are only available as part of a snapshot.
    pub fn interrupt(&mut self, through: Hlc) {
        self.next_from = self.next_from.max(self.newest()).max(Some(through));
    }

    /// Records that every partition has been archived through the timestamp `resolved`.
    pub fn resolve(&mut self, resolved: Hlc) {
        if let Some(from) = self.next_from
            && from <= resolved
        {
            self.next_from = None;
            self.ranges.push((from, resolved));
        } else if let (None, Some((_, through))) = (self.next_from, self.ranges.last_mut()) {
            *through = resolved.max(*through);
        }
    }
}

/// Returns, for each partition, the index of the snapshot from which a restore to `at` starts.
#[must_use]
pub fn bases_at(batches: &[BackupBatch], at: Hlc) -> BTreeMap<PartitionId, usize> {
    let bases = batches
        .iter()
        .enumerate()
        .filter_map(|(index, batch)| match batch.kind {
            BatchKind::Snapshot {
                partition, through, ..
            } if through <= at => Some((partition, index)),
            _ => None,
        });
    bases.collect()
}

/// Removes the snapshots and log batches that only restore points before `cutoff` need. The newest
/// restorable point is always kept. Returns whether anything was removed.
pub fn expire(batches: &mut Vec<BackupBatch>, timeline: &mut Timeline, cutoff: Hlc) -> bool {
    let kept_from = timeline
        .ranges
        .iter()
        .find(|(_, through)| *through >= cutoff)
        .map(|(from, _)| cutoff.max(*from));
    let Some(kept_from) = kept_from.or(timeline.newest()) else {
        return false;
    };
    let bases = bases_at(batches, kept_from);
    let count = batches.len();
    let first_base = bases.values().copied().min().unwrap_or(0);
    let mut indexes = 0..;
    batches.retain(|batch| {
        let index = indexes.next().unwrap_or_default();
        match batch.kind {
            BatchKind::Snapshot { partition, .. } => bases.get(&partition).is_none_or(|base| index >= *base),
            BatchKind::Log { .. } => index > first_base,
            BatchKind::Chunks => true,
        }
    });
    if batches.len() < count {
        timeline.ranges.retain(|(_, through)| *through >= kept_from);
        let (from, _) = &mut timeline.ranges[0];
        *from = kept_from;
    }
    batches.len() < count
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the batches that a restore to `at` reads.
    fn needed(batches: &[BackupBatch], at: Hlc) -> Vec<BackupBatch> {
        let bases = bases_at(batches, at);
        assert_eq!(bases.len(), 2, "a partition has no base at {at}");
        let of_base = |base: usize| {
            [&batches[base]].into_iter().chain(
                batches[base..]
                    .iter()
                    .filter(|batch| matches!(batch.kind, BatchKind::Log { .. })),
            )
        };
        bases.into_values().flat_map(of_base).copied().collect()
    }

    proptest! {
        #[test]
        fn pruning_keeps_every_retained_restore_point(steps in prop::collection::vec((0..4_u16, any::<bool>(), 0..3_u64), 0..30), cutoff in 0..45_u64) {
            let (mut batches, mut timeline) = (Vec::new(), Timeline::default());
            for (time, (step, follows_gap, lag)) in (3..).zip([(0, true, 0), (1, true, 0)].into_iter().chain(steps)) {
                let through = Hlc(time - lag);
                let kind = match step {
                    0 | 1 => BatchKind::Snapshot { partition: PartitionId(step), through, follows_gap },
                    _ => BatchKind::Log { from: through },
                };
                match kind {
                    BatchKind::Log { .. } => timeline.resolve(through),
                    _ if follows_gap => timeline.interrupt(through),
                    _ => {}
                }
                batches.push(BackupBatch { id: BatchId { created_at: WallTime::default(), random: time }, kind, bytes: 0, root: [0; 32] });
            }
            let (mut kept, mut pruned) = (batches.clone(), timeline.clone());
            expire(&mut kept, &mut pruned, Hlc(cutoff));
            prop_assert_eq!(pruned.newest(), timeline.newest());
            for at in (0..45).map(Hlc) {
                if pruned.contains(at) {
                    prop_assert!(timeline.contains(at));
                    prop_assert_eq!(needed(&kept, at), needed(&batches, at));
                } else {
                    prop_assert!(at.0 < cutoff || !timeline.contains(at));
                }
            }
        }
    }
}
