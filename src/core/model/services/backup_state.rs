//! The maintenance state of a backup, which is stored next to its manifest (decision 0098).
//!
//! Version 1.0.0 ignores this state. Losing it delays deletions and repeats a verification, but
//! never loses data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::PartitionId;
use crate::model::services::backup::{BackupBatch, BatchId, BatchKind};
use crate::model::services::ownership::Tenure;
use crate::model::time::{Hlc, STEP_MAX, WallTime};

/// Time for which a batch that the manifest does not list is kept.
pub(crate) const QUARANTINE: Duration = Duration::from_secs(7 * 24 * 3600);
/// Number of checkpoints at which the older half is thinned out. It keeps the state below 40 KiB.
const CHECKPOINTS_MAX: usize = 2048;
/// Number of [repeated periods](BackupState::repeated_periods) that are kept.
const REPEATED_PERIODS_MAX: usize = 64;

/// [`BackupState::reached`] catches up with a forward jump by this fraction of the elapsed time.
const CATCH_UP_DIVISOR: u32 = 10;

/// A completed round of archiving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The time at which the round started.
    pub time: WallTime,
    /// The highest timestamp of any change in the region at that time.
    pub latest: Hlc,
}

/// The state of a batch with a missing or corrupt file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    /// The newest restore point may depend on the batch.
    Found,
    /// The cluster's data has been copied again, so only earlier restore points depend on the batch.
    Bypassed,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupState {
    /// The [writer](BatchId::writer) that stored this state.
    pub writer: u32,
    /// The [generation](crate::model::services::ownership::TargetOwner::generation) that the archived log continues.
    pub generation: u64,
    /// The retention that a confirmed owner last applied.
    pub retention_ms: Option<u64>,
    pub last_round: Option<Checkpoint>,
    /// The timestamp through which the changes of every region are archived.
    pub confirmed: Hlc,
    /// The rounds in which timestamps were ahead of the time, because a clock had been fast.
    pub checkpoints: Vec<Checkpoint>,
    /// The last repair of each partition that a snapshot covers or will cover.
    pub repaired_at: BTreeMap<PartitionId, WallTime>,
    /// Deletion records for the directories that the writer has removed from the manifest.
    pub released: BTreeSet<String>,
    /// Unlisted directories without a deletion record, with the time of their discovery.
    pub quarantined: BTreeMap<String, WallTime>,
    pub damaged: BTreeMap<BatchId, Damage>,
    /// The time at which the last full verification finished.
    pub verified_at: Option<WallTime>,
    /// The next batch of the running verification, which proceeds in descending order of IDs.
    pub verify_next: Option<BatchId>,
    /// The time that the rounds have reached without a forward jump of the clock.
    pub reached: WallTime,
    /// The most recent periods, as inclusive ranges, that the clock repeats because it was set back.
    /// The rounds in such a period are dated ahead of the clock.
    pub repeated_periods: Vec<(WallTime, WallTime)>,
}

impl BackupState {
    /// Returns the retention to apply. An owner that may be a clone cannot shorten it. Version 1.0
    /// recorded no retention, so the age of its oldest restore point is used instead.
    pub fn retention(&mut self, configured: Duration, tenure: Tenure, oldest_age_ms: u64) -> Duration {
        if tenure == Tenure::Confirmed {
            self.retention_ms = Some(configured.as_millis() as u64);
        }
        let stored_ms = *self.retention_ms.get_or_insert(oldest_age_ms);
        configured.max(Duration::from_millis(stored_ms))
    }

    /// Advances [`Self::reached`] for a round that starts `elapsed` after the previous round, with the
    /// clock reading `passed` and the highest timestamp `latest`.
    ///
    /// Steady time follows steps of up to [`STEP_MAX`]. A step back ends before the reached time,
    /// unless it only corrects a recent step forward.
    pub fn advance(&mut self, elapsed: Duration, passed: WallTime, latest: Hlc) {
        if passed > self.reached.plus(elapsed + STEP_MAX) || passed.plus(STEP_MAX) < self.reached {
            self.reached = passed;
            return;
        }
        let expected = self.reached.plus(elapsed);
        let by_clock = passed.min(expected.plus(elapsed / CATCH_UP_DIVISOR));
        let by_changes = latest.wall().min(expected);
        self.reached = self.reached.max(by_clock).max(by_changes);
    }

    /// Records that a round is dated `end`, although the clock may have been set back to `start`.
    pub fn add_repeated_period(&mut self, start: WallTime, end: WallTime) {
        let periods = &mut self.repeated_periods;
        match periods.last_mut() {
            Some(last) if start <= last.1 && last.0 <= end => *last = (last.0.min(start), last.1.max(end)),
            _ => periods.push((start, end)),
        }
        if periods.len() > REPEATED_PERIODS_MAX {
            periods.remove(0);
        }
    }

    /// Returns the end of the repeated period that contains `time`. A restore point in that period
    /// can be missing the writes that the clock dated before `time` after it was set back.
    #[must_use]
    pub fn repeated_until(&self, time: WallTime) -> Option<WallTime> {
        let mut periods = self.repeated_periods.iter();
        let period = periods.rfind(|(start, end)| *start <= time && time <= *end);
        period.map(|(_, end)| *end)
    }

    pub fn add_checkpoint(&mut self, checkpoint: Checkpoint) {
        if self.checkpoints.len() >= CHECKPOINTS_MAX {
            let newer = self.checkpoints.split_off(CHECKPOINTS_MAX / 2);
            self.checkpoints = self.checkpoints.iter().step_by(2).copied().chain(newer).collect();
        }
        self.checkpoints.push(checkpoint);
    }

    /// Returns the last round up to `time` whose changes have timestamps after `time`.
    #[must_use]
    pub fn checkpoint_at(&self, time: WallTime) -> Option<Checkpoint> {
        let last = self
            .checkpoints
            .iter()
            .rfind(|checkpoint| checkpoint.time <= time);
        last.copied().filter(|checkpoint| checkpoint.latest.wall() > time)
    }

    /// Returns the timestamp that corresponds to a time.
    #[must_use]
    pub fn cut_at(&self, time: WallTime) -> Hlc {
        self.checkpoint_at(time)
            .map_or(Hlc::from_wall(time), |checkpoint| checkpoint.latest)
    }

    /// Returns the earliest time whose cut includes a timestamp.
    #[must_use]
    pub fn time_of(&self, cut: Hlc) -> WallTime {
        let first = self
            .checkpoints
            .iter()
            .find(|checkpoint| checkpoint.latest >= cut);
        first.map_or(cut.wall(), |checkpoint| checkpoint.time.min(cut.wall()))
    }

    #[must_use]
    pub fn needs_repair(&self) -> bool {
        self.damaged.values().any(|damage| *damage == Damage::Found)
    }

    /// Records the directories that the manifest does not list. Releases those whose quarantine
    /// ended before `passed`, and dates new ones with `latest`.
    pub fn on_unlisted(&mut self, unlisted: &BTreeSet<String>, passed: WallTime, latest: WallTime) {
        self.released.retain(|name| unlisted.contains(name));
        for name in unlisted {
            let since = *self.quarantined.entry(name.clone()).or_insert(latest);
            if since.plus(QUARANTINE) < passed {
                self.released.insert(name.clone());
            }
        }
        self.quarantined
            .retain(|name, _| unlisted.contains(name) && !self.released.contains(name));
    }

    /// Removes the restore points that need a damaged snapshot or log batch from inclusive ranges.
    #[must_use]
    pub fn intact_ranges(&self, batches: &[BackupBatch], mut ranges: Vec<(Hlc, Hlc)>) -> Vec<(Hlc, Hlc)> {
        for (index, batch) in batches.iter().enumerate() {
            if !self.damaged.contains_key(&batch.id) {
                continue;
            }
            let next: BTreeMap<_, _> = batches[index + 1..]
                .iter()
                .rev()
                .filter_map(snapshot_of)
                .collect();
            let replaced_at = |partition| next.get(&partition).copied().unwrap_or(Hlc(u64::MAX));
            let (start, end) = match batch.kind {
                BatchKind::Snapshot {
                    partition, through, ..
                } => (through, replaced_at(partition)),
                BatchKind::Log { from } => {
                    let ends = batches
                        .iter()
                        .filter_map(snapshot_of)
                        .map(|(id, _)| replaced_at(id));
                    (from, ends.max().unwrap_or_default())
                }
                BatchKind::Chunks => continue,
            };
            if start < end {
                let before = Hlc(start.0.saturating_sub(1));
                let split =
                    |(from, through): (Hlc, Hlc)| [(from, through.min(before)), (from.max(end), through)];
                ranges = ranges
                    .into_iter()
                    .flat_map(split)
                    .filter(|(from, through)| from <= through)
                    .collect();
            }
        }
        ranges
    }
}

fn snapshot_of(batch: &BackupBatch) -> Option<(PartitionId, Hlc)> {
    match batch.kind {
        BatchKind::Snapshot {
            partition, through, ..
        } => Some((partition, through)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reached_time_ignores_small_clock_steps() {
        let at = |seconds: u64| WallTime::from_millis(seconds * 1000);
        let mut state = BackupState::default();
        // The clock is set back, corrected, set forward and corrected.
        for (clock, latest, reached) in [
            (1000, 999, 1000),
            (950, 1005, 1005),
            (1020, 1005, 1016),
            (1130, 1130, 1027),
            (1040, 1130, 1038),
        ] {
            state.advance(Duration::from_secs(10), at(clock), Hlc::from_wall(at(latest)));
            assert_eq!(state.reached, at(reached));
        }
    }

    #[test]
    fn repeated_periods_merge_and_are_bounded() {
        let at = |seconds: u64| WallTime::from_millis(seconds * 1000);
        let mut state = BackupState::default();
        for (start, end) in [(940, 1000), (950, 1005), (2000, 2010)] {
            state.add_repeated_period(at(start), at(end));
        }
        assert_eq!(state.repeated_until(at(939)), None);
        assert_eq!(state.repeated_until(at(940)), Some(at(1005)));
        assert_eq!(state.repeated_until(at(1006)), None);
        assert_eq!(state.repeated_until(at(2010)), Some(at(2010)));
        for second in 3000..3100 {
            state.add_repeated_period(at(second), at(second));
        }
        assert_eq!(state.repeated_periods.len(), REPEATED_PERIODS_MAX);
        assert_eq!(state.repeated_until(at(3099)), Some(at(3099)));
    }

    #[test]
    fn unlisted_directory_is_released_only_after_a_full_quarantine() {
        let day = |day: u64| WallTime::from_millis(day * 86_400_000);
        let unlisted = BTreeSet::from(["unknown".to_owned()]);
        let mut state = BackupState::default();
        state.on_unlisted(&unlisted, day(0), day(0));
        // The manifest lists the directory again, which restarts its quarantine.
        state.on_unlisted(&BTreeSet::new(), day(5), day(5));
        for (passed, latest) in [(6, 6), (12, 400)] {
            state.on_unlisted(&unlisted, day(passed), day(latest));
            assert!(state.released.is_empty());
        }
        state.on_unlisted(&unlisted, day(14), day(14));
        assert_eq!(state.released, unlisted);
        assert!(state.quarantined.is_empty());
    }
}
