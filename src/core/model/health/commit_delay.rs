//! Measures group commit latency and detects disk stalls.
//!
//! Latency runs from when a partition submits an entry until it is notified that the entry is
//! durable, including time queued for the committer.

use std::collections::BTreeMap;

use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::time::Tick;

/// Averaging window for commit latency. Long enough to absorb a single slow fsync, and short enough
/// to detect a slow disk quickly.
const WINDOW_SECONDS: u64 = 5;

/// A snapshot of recent commit latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommitDelay {
    /// Mean latency, or 0 if there were no recent commits.
    pub mean_ms: u64,
    /// Age of the oldest pending commit or of the current batch, whichever is greater. 0 if nothing
    /// is pending.
    pub oldest_ms: u64,
    /// Time spent writing the committer's current batch, or 0 if the committer is idle.
    pub batch_ms: u64,
    /// Number of commit batches that have [stalled](Self::is_stalled) recently. Resets to zero
    /// after [`limits::DISK_STABILIZATION_MS`] without a stall.
    pub stalled_batches: u64,
    /// Whether a write failed on unreadable rows within the last [`limits::DISK_STABILIZATION_MS`].
    pub is_unreadable: bool,
}

impl CommitDelay {
    /// Returns whether the disk is currently stalled on a batch.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        // `>=`: the threshold is inclusive.
        self.batch_ms >= limits::DISK_STALL_MS
    }

    /// Returns whether leadership should move to other nodes because the disk is stalled, has
    /// stalled repeatedly, or has unreadable rows. A single past stall is tolerated, because an
    /// election would cost more than it saves.
    #[must_use]
    pub fn is_unreliable(&self) -> bool {
        self.is_stalled() || self.stalled_batches > 1 || self.is_unreadable
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct SecondBucket {
    number: u64,
    total_ms: u64,
    commits: u64,
}

/// Tracks the commit latency of a node.
#[derive(Debug, Default)]
pub struct CommitDelays {
    started: BTreeMap<PartitionId, Tick>,
    /// Sequence number of the commit batch that was being written at the last poll, and the time at
    /// which that batch was first observed.
    batch: Option<(u64, Tick)>,
    /// Number of the last stalled batch, and when the stall was last observed.
    last_stall: Option<(u64, Tick)>,
    /// Number of recent stalls, reported as [`CommitDelay::stalled_batches`].
    stalled_batches: u64,
    /// When a write last failed on unreadable rows.
    unreadable_at: Option<Tick>,
    seconds: [SecondBucket; WINDOW_SECONDS as usize],
}

impl CommitDelays {
    /// Records that a partition submitted an entry. Each partition has at most one entry in flight.
    pub fn started(&mut self, partition: PartitionId, now: Tick) {
        self.started.insert(partition, now);
    }

    /// Records that the partition's entry became durable or failed.
    pub fn finished(&mut self, partition: PartitionId, now: Tick) {
        let Some(started_at) = self.started.remove(&partition) else {
            return;
        };
        let number = second_of(now);
        let index = usize::try_from(number % WINDOW_SECONDS).unwrap_or_default();
        let second = &mut self.seconds[index];
        if second.number != number {
            *second = SecondBucket {
                number,
                ..SecondBucket::default()
            };
        }
        second.total_ms += now.millis_since(started_at);
        second.commits += 1;
    }

    /// Records that a write failed because the rows that it changes could not be read.
    pub fn on_unreadable(&mut self, now: Tick) {
        self.unreadable_at = Some(now);
    }

    /// Subtracts a process pause from the age of pending commits, so that the pause is not mistaken
    /// for a slow disk. The pause lasted `pause_ms` and ended at `now`.
    pub fn discount_pause(&mut self, pause_ms: u64, now: Tick) {
        let batch = self.batch.iter_mut().map(|(_, started_at)| started_at);
        for started_at in self.started.values_mut().chain(batch) {
            *started_at = started_at.plus_millis(pause_ms).min(now);
        }
        // A poll since the process resumed may have counted the pause as a stall.
        self.last_stall = None;
        self.stalled_batches = 0;
    }

    /// Returns the commit latency as of `now`. `batch` is the number of the batch that the
    /// committer is writing, if any.
    ///
    /// Call this several times per second, because a batch is timed from the first poll that
    /// observes it.
    #[must_use]
    pub fn read(&mut self, now: Tick, batch: Option<u64>) -> CommitDelay {
        let known = self.batch.filter(|(number, _)| Some(*number) == batch);
        self.batch = batch.map(|number| known.unwrap_or((number, now)));
        let current = second_of(now);
        let recent = self
            .seconds
            .iter()
            // `<`: a bucket exactly as old as the window has expired.
            .filter(|second| current.saturating_sub(second.number) < WINDOW_SECONDS);
        let (total_ms, commits) = recent.fold((0, 0), |(total, commits), second| {
            (total + second.total_ms, commits + second.commits)
        });
        let elapsed_ms =
            |started_at: Option<Tick>| started_at.map_or(0, |started_at| now.millis_since(started_at));
        let batch_ms = elapsed_ms(self.batch.map(|(_, started_at)| started_at));
        let mut delay = CommitDelay {
            mean_ms: total_ms.checked_div(commits).unwrap_or(0),
            oldest_ms: elapsed_ms(self.started.values().min().copied()).max(batch_ms),
            batch_ms,
            stalled_batches: 0,
            is_unreadable: self
                .unreadable_at
                .is_some_and(|at| now.millis_since(at) < limits::DISK_STABILIZATION_MS),
        };
        // `<`: the disk is trusted again as soon as the stabilization period has elapsed.
        let is_recent = |(_, at): &(u64, Tick)| now.millis_since(*at) < limits::DISK_STABILIZATION_MS;
        self.last_stall = self.last_stall.filter(is_recent);
        if self.last_stall.is_none() {
            self.stalled_batches = 0;
        }
        if let Some(number) = batch
            && delay.is_stalled()
        {
            let is_known = self.last_stall.is_some_and(|(known, _)| known == number);
            self.stalled_batches += u64::from(!is_known);
            self.last_stall = Some((number, now));
        }
        delay.stalled_batches = self.stalled_batches;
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
        for (start, duration) in [(0, 10), (1000, 30)] {
            delays.started(PartitionId(0), at(start));
            delays.finished(PartitionId(0), at(start + duration));
        }
        assert_eq!(delays.read(at(2000), None).mean_ms, 20);
        assert_eq!(delays.read(at(5500), None).mean_ms, 30);
        assert_eq!(delays.read(at(60_000), None), CommitDelay::default());
    }

    #[test]
    fn reports_oldest_pending_commit_excluding_pauses() {
        let mut delays = CommitDelays::default();
        delays.started(PartitionId(1), at(100));
        delays.started(PartitionId(0), at(400));
        assert_eq!(delays.read(at(1100), None).oldest_ms, 1000);
        delays.discount_pause(600, at(1100));
        assert_eq!(delays.read(at(1100), None).oldest_ms, 400);
        delays.finished(PartitionId(1), at(1100));
        let remaining = delays.read(at(1100), None);
        assert_eq!(remaining.oldest_ms, 100, "the other commit started at 400");
    }

    #[test]
    fn reports_stalled_batch_without_pending_commits() {
        let mut delays = CommitDelays::default();
        let mut batch_ms = |ms: u64, batch: Option<u64>| {
            let delay = delays.read(at(ms), batch);
            assert_eq!(delay.oldest_ms, delay.batch_ms);
            delay.batch_ms
        };
        assert_eq!(batch_ms(100, Some(1)), 0);
        assert_eq!(batch_ms(200, Some(1)), 100);
        // The disk is continuously busy but makes progress.
        assert_eq!(batch_ms(300, Some(2)), 0);
        assert_eq!(batch_ms(7300, Some(2)), 7000);
        assert_eq!(batch_ms(7400, None), 0);
        assert_eq!(batch_ms(7500, Some(3)), 0);
        delays.discount_pause(2000, at(9500));
        assert_eq!(
            delays.read(at(9500), Some(3)).batch_ms,
            0,
            "the process was paused"
        );
    }

    #[test]
    fn stalled_disk_is_trusted_after_stabilization_period() {
        let mut delays = CommitDelays::default();
        let mut read = |ms: u64, batch: Option<u64>| {
            let delay = delays.read(at(ms), batch);
            (delay.stalled_batches, delay.is_unreliable())
        };
        // Each batch takes six seconds, so the disk is slow but makes progress.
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
        delays.discount_pause(10_000, at(60_000));
        let after_pause = delays.read(at(60_000), Some(4));
        assert_eq!(after_pause.stalled_batches, 0, "the process was paused");
    }
}
