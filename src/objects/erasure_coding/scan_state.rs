//! Tracks whether the totals in a node's storage report come from current scans (decision 0164).

use std::time::Duration;

use atoll_core::model::objects::ScanProgress;
use atoll_runtime::wait::{ChangeNotifier, wait_until_before};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum wait for the scans. A longer scan must not delay the rest of the storage status.
pub(super) const SCAN_WAIT: Duration = Duration::from_secs(5);

/// A worker whose scans produce a part of the totals.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scanner {
    Packer,
    Compactor,
    Repairer,
}

const SCANNERS: [Scanner; 3] = [Scanner::Packer, Scanner::Compactor, Scanner::Repairer];

/// The number of invalidations before a scan started.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ScanEpoch(u64);

#[derive(Default)]
struct State {
    epoch: ScanEpoch,
    /// The epoch and the result of each scanner's last scan.
    finished: [Option<(ScanEpoch, ScanProgress)>; 3],
    /// The end of the wait, once the scans of this epoch have been requested.
    deadline: Option<Instant>,
}

impl State {
    fn progress_of(&self, scanner: Scanner) -> ScanProgress {
        match self.finished[scanner as usize] {
            // The packer counts replicas, which have no custodian.
            Some((epoch, progress)) if epoch == self.epoch || scanner == Scanner::Packer => progress,
            _ => ScanProgress::Pending,
        }
    }
}

/// The scans of one engine on this node.
#[derive(Default)]
pub struct ScanState {
    state: Mutex<State>,
    requested: [Notify; 3],
    changed: ChangeNotifier,
}

impl ScanState {
    /// Returns the epoch for a scan that is about to start.
    pub(super) fn epoch(&self) -> ScanEpoch {
        self.state.lock().epoch
    }

    /// Records that a scan has published its totals.
    pub(super) fn finish(&self, scanner: Scanner, epoch: ScanEpoch, progress: ScanProgress) {
        self.state.lock().finished[scanner as usize] = Some((epoch, progress));
        self.changed.notify();
    }

    /// Marks the totals of the packs as outdated, including the totals of running scans.
    pub(super) fn invalidate(&self) {
        let mut state = self.state.lock();
        state.epoch.0 += 1;
        state.deadline = None;
        drop(state);
        self.changed.notify();
    }

    /// Waits until [`Self::refresh`] needs a scan.
    pub(super) async fn requested(&self, scanner: Scanner) {
        self.requested[scanner as usize].notified().await;
    }

    fn progress(&self) -> ScanProgress {
        let state = self.state.lock();
        let all = SCANNERS.map(|scanner| state.progress_of(scanner));
        all.into_iter().fold(ScanProgress::Complete, Ord::min)
    }

    /// Wakes the pending scanners once per epoch, and returns the end of the wait for them.
    fn request(&self) -> Instant {
        let mut state = self.state.lock();
        for scanner in SCANNERS {
            if state.deadline.is_none() && state.progress_of(scanner) == ScanProgress::Pending {
                self.requested[scanner as usize].notify_one();
            }
        }
        *state.deadline.get_or_insert_with(|| Instant::now() + SCAN_WAIT)
    }

    /// Starts the pending scans, and waits for them. Scans that exceed [`SCAN_WAIT`] do not delay
    /// later calls.
    pub(super) async fn refresh(&self) -> ScanProgress {
        let deadline = self.request();
        let is_finished = || {
            // An invalidation during the wait needs further scans.
            self.request();
            self.progress() != ScanProgress::Pending
        };
        wait_until_before(deadline, || self.changed.subscribe(), is_finished).await;
        self.progress()
    }
}
