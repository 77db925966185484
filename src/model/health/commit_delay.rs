//! How long group commits take, from the moment a partition hands its entry over until it hears that it is durable, the
//! wait for the committer included; and for how long the disk has been at what the committer writes.

use std::collections::BTreeMap;

use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::tick::Tick;

/// Seconds over which commits are averaged: a single slow fsync is none, a slow disk shows soon.
const WINDOW_SECONDS: u64 = 5;

/// What commits of the last seconds took.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommitDelay {
    /// On average; 0 when there were none.
    pub mean_ms: u64,
    /// How long the oldest one waits that is not done, or the disk is at one batch, if that is longer; 0 when there is none.
    pub oldest_ms: u64,
    /// For how long the disk has been at the batch that the committer writes; 0 when it writes none.
    pub batch_ms: u64,
    /// At how many batches the disk has [hung](Self::hangs) since it was last well for [`limits::DISK_CALM_MS`].
    pub hung_batches: u64,
    /// Whether a write failed on unreadable rows within the last [`limits::DISK_CALM_MS`].
    pub is_unreadable: bool,
}

impl CommitDelay {
    /// Whether the disk hangs.
    #[must_use]
    pub fn hangs(&self) -> bool {
        // `>=`: so long is long enough.
        self.batch_ms >= limits::DISK_HANG_MS
    }

    /// Whether it hangs, or does so again and again: whatever needs it is better led elsewhere. After a single time it is trusted, since an
    /// election would cost more than is gained.
    #[must_use]
    pub fn is_unreliable(&self) -> bool {
        self.hangs() || self.hung_batches > 1 || self.is_unreadable
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Second {
    number: u64,
    total_ms: u64,
    commits: u64,
}

/// The commits of a node.
#[derive(Debug, Default)]
pub struct CommitDelays {
    begun: BTreeMap<PartitionId, Tick>,
    /// The batch that was being written at the last look, and when it was first seen.
    batch: Option<(u64, Tick)>,
    /// The last batch at which the disk hung, and when that was last seen.
    hung: Option<(u64, Tick)>,
    /// See [`CommitDelay::hung_batches`].
    hung_batches: u64,
    /// When a write last failed on unreadable rows.
    unreadable_at: Option<Tick>,
    seconds: [Second; WINDOW_SECONDS as usize],
}

impl CommitDelays {
    /// A partition has handed over an entry. It has one at a time.
    pub fn begun(&mut self, partition: PartitionId, now: Tick) {
        self.begun.insert(partition, now);
    }

    /// The entry is durable, or has failed.
    pub fn ended(&mut self, partition: PartitionId, now: Tick) {
        let Some(begun) = self.begun.remove(&partition) else {
            return;
        };
        let number = second_of(now);
        let place = usize::try_from(number % WINDOW_SECONDS).unwrap_or_default();
        let second = &mut self.seconds[place];
        if second.number != number {
            *second = Second {
                number,
                ..Second::default()
            };
        }
        second.total_ms += now.millis_since(begun);
        second.commits += 1;
    }

    /// Records that a write failed because the rows that it changes could not be read.
    pub fn on_unreadable(&mut self, now: Tick) {
        self.unreadable_at = Some(now);
    }

    /// This process itself did not run for so long until `now`: the disk is not to blame.
    pub fn forgive(&mut self, pause_ms: u64, now: Tick) {
        let batch = self.batch.iter_mut().map(|(_, begun)| begun);
        for begun in self.begun.values_mut().chain(batch) {
            *begun = begun.plus_millis(pause_ms).min(now);
        }
        // Somebody may have looked since the process runs again.
        (self.hung, self.hung_batches) = (None, 0);
    }

    /// What they took until `now`, when the committer writes the batch of this number. To be asked several times a second: how long
    /// it has done so counts from the first look that finds it.
    #[must_use]
    pub fn read(&mut self, now: Tick, batch: Option<u64>) -> CommitDelay {
        let known = self.batch.filter(|(number, _)| Some(*number) == batch);
        self.batch = batch.map(|number| known.unwrap_or((number, now)));
        let current = second_of(now);
        let recent = self
            .seconds
            .iter()
            // `<`: the second that is as old as the window has been replaced.
            .filter(|second| current.saturating_sub(second.number) < WINDOW_SECONDS);
        let (total_ms, commits) = recent.fold((0, 0), |(total, commits), second| {
            (total + second.total_ms, commits + second.commits)
        });
        let waits_ms = |begun: Option<Tick>| begun.map_or(0, |begun| now.millis_since(begun));
        let batch_ms = waits_ms(self.batch.map(|(_, begun)| begun));
        let mut delay = CommitDelay {
            mean_ms: total_ms.checked_div(commits).unwrap_or(0),
            oldest_ms: waits_ms(self.begun.values().min().copied()).max(batch_ms),
            batch_ms,
            hung_batches: 0,
            is_unreadable: self
                .unreadable_at
                .is_some_and(|at| now.millis_since(at) < limits::DISK_CALM_MS),
        };
        // `<`: after so long it is trusted again.
        let is_recent = |(_, at): &(u64, Tick)| now.millis_since(*at) < limits::DISK_CALM_MS;
        self.hung = self.hung.filter(is_recent);
        if self.hung.is_none() {
            self.hung_batches = 0;
        }
        if let Some(number) = batch.filter(|_| delay.hangs()) {
            let is_known = self.hung.is_some_and(|(known, _)| known == number);
            self.hung_batches += u64::from(!is_known);
            self.hung = Some((number, now));
        }
        delay.hung_batches = self.hung_batches;
        delay
    }
}

fn second_of(now: Tick) -> u64 {
    now.millis_since(Tick::default()) / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Tick {
        Tick::from_millis(ms)
    }

    #[test]
    fn commits_are_averaged_over_the_last_seconds() {
        let mut delays = CommitDelays::default();
        for (begin, took) in [(0, 10), (1000, 30)] {
            delays.begun(PartitionId(0), at(begin));
            delays.ended(PartitionId(0), at(begin + took));
        }
        assert_eq!(delays.read(at(2000), None).mean_ms, 20);
        assert_eq!(delays.read(at(5500), None).mean_ms, 30);
        assert_eq!(delays.read(at(60_000), None), CommitDelay::default());
    }

    #[test]
    fn the_oldest_that_waits_shows_until_it_is_done_or_forgiven() {
        let mut delays = CommitDelays::default();
        delays.begun(PartitionId(1), at(100));
        delays.begun(PartitionId(0), at(400));
        assert_eq!(delays.read(at(1100), None).oldest_ms, 1000);
        delays.forgive(600, at(1100));
        assert_eq!(delays.read(at(1100), None).oldest_ms, 400);
        delays.ended(PartitionId(1), at(1100));
        let left = delays.read(at(1100), None);
        assert_eq!(left.oldest_ms, 100, "the other commit started at 400");
    }

    #[test]
    fn a_disk_that_is_at_one_batch_shows_though_no_partition_waits_for_rows() {
        let mut delays = CommitDelays::default();
        let mut batch_ms = |ms: u64, batch: Option<u64>| {
            let delay = delays.read(at(ms), batch);
            assert_eq!(delay.oldest_ms, delay.batch_ms);
            delay.batch_ms
        };
        assert_eq!(batch_ms(100, Some(1)), 0);
        assert_eq!(batch_ms(200, Some(1)), 100);
        // The disk is busy all the time, and goes on.
        assert_eq!(batch_ms(300, Some(2)), 0);
        assert_eq!(batch_ms(7300, Some(2)), 7000);
        assert_eq!(batch_ms(7400, None), 0);
        assert_eq!(batch_ms(7500, Some(3)), 0);
        delays.forgive(2000, at(9500));
        assert_eq!(
            delays.read(at(9500), Some(3)).batch_ms,
            0,
            "the process was paused"
        );
    }

    #[test]
    fn a_disk_that_has_hung_is_trusted_when_it_was_well_for_a_while() {
        let mut delays = CommitDelays::default();
        let mut read = |ms: u64, batch: Option<u64>| {
            let delay = delays.read(at(ms), batch);
            (delay.hung_batches, delay.is_unreliable())
        };
        // Six seconds for each batch: slow, but it works.
        assert_eq!(read(1000, Some(1)), (0, false));
        assert_eq!(read(5999, Some(1)), (0, false));
        assert_eq!(read(6000, Some(1)), (1, true));
        assert_eq!(read(6500, Some(1)), (1, true));
        assert_eq!(read(7000, Some(2)), (1, false), "a single stall is tolerated");
        assert_eq!(read(12_000, Some(2)), (2, true));
        assert_eq!(read(13_000, Some(3)), (2, true));
        assert_eq!(read(13_100, None), (2, true));
        assert_eq!(read(41_999, None), (2, true));
        assert_eq!(read(42_000, None), (0, false));
        assert_eq!(read(50_000, Some(4)), (0, false));
        assert_eq!(read(60_000, Some(4)), (1, true));
        delays.forgive(10_000, at(60_000));
        let forgiven = delays.read(at(60_000), Some(4));
        assert_eq!(forgiven.hung_batches, 0, "the process was paused");
    }
}
