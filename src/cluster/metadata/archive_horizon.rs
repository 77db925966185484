//! Tracks how far the backups have archived this node's changes, in local time (decision 0135).

use atoll_core::model::causality::VersionVector;
use atoll_core::model::time::WallTime;

/// A local time by which this node had applied only changes that are now archived.
///
/// The time of a backup's last round is no substitute. It comes from another clock, and the round
/// omits the changes that had not reached the backup's region.
#[derive(Default)]
pub(super) struct ArchiveHorizon {
    reached: WallTime,
    /// The next horizon, with the changes that each partition had applied by then.
    pending: Option<(WallTime, Vec<VersionVector>)>,
}

impl ArchiveHorizon {
    /// Returns the horizon of a node without unarchived data.
    pub(super) fn at(now: WallTime) -> Self {
        Self {
            reached: now,
            pending: None,
        }
    }

    /// Advances and returns the horizon. Both lists are indexed by partition ID.
    pub(super) fn advance(
        &mut self,
        now: WallTime,
        applied: Vec<VersionVector>,
        archived: &[VersionVector],
    ) -> WallTime {
        // The clock may have been set back.
        self.reached = self.reached.min(now);
        if let Some((time, needed)) = &mut self.pending {
            *time = now.min(*time);
            for (index, needed) in needed.iter_mut().enumerate() {
                // Changes that were rolled back are never archived.
                needed.intersect(&applied[index]);
                if !archived[index].covers_all(needed) {
                    return self.reached;
                }
            }
            self.reached = *time;
        }
        self.pending = Some((now, applied));
        self.reached
    }
}
