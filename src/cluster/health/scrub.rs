//! Scrub state shared between the scrubber, health checks and operator requests.

use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::repair::ScrubProgress;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Progress and findings of this node's scrubber.
#[derive(Default)]
pub struct ScrubState {
    progress: Mutex<ScrubProgress>,
    requested: Notify,
}

impl ScrubState {
    /// Locks the scrub progress. Hold the guard only briefly.
    pub fn progress(&self) -> MutexGuard<'_, ScrubProgress> {
        self.progress.lock()
    }

    /// Requests an immediate scrub. If `trusted` names a region, differences between regions are
    /// resolved in favor of that region's rows.
    pub fn request(&self, trusted: Option<RegionId>) {
        self.progress().expedite(trusted);
        self.requested.notify_one();
    }

    /// Waits until an immediate scrub is requested. Supports a single waiter.
    pub async fn requested(&self) {
        self.requested.notified().await;
    }
}
