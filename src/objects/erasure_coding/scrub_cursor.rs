//! Paces the scrubbing of shards and of cold packs.
//!
//! A cursor moves around the ring of pack IDs at least once per period. Its position
//! is stored, so a restarted node makes up for its downtime. Without a stored position, the cursor is
//! derived from the time. A wrong clock causes at most one additional pass for each jump.

use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::objects::PackId;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Durability, Family, WriteSet};

use crate::erasure_coding::region::PackRegion;

/// Maximum interval between the runs of a scrubber, each of which covers a share of the ring.
const RUN_INTERVAL_MAX: Duration = Duration::from_secs(3600);

pub(super) fn run_interval(region: &PackRegion) -> Duration {
    region.options.scrub_interval.min(RUN_INTERVAL_MAX)
}

/// Returns the number of pack IDs that the cursor must pass in `elapsed`, up to the whole ring.
fn ring_share(elapsed: Duration, period: Duration) -> u64 {
    let share = u128::from(u64::MAX) * elapsed.as_millis() / period.as_millis();
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Returns the cursor and the covered time with which a scrubber starts.
fn resume(stored: Option<&[u8]>, previous_run: WallTime, period: Duration) -> (PackId, WallTime) {
    let progress = stored.and_then(|bytes| meta::decode_cold_scrub(bytes).ok());
    progress.unwrap_or_else(|| {
        let phase = Duration::from_millis(previous_run.as_millis() % period.as_millis() as u64);
        (PackId(ring_share(phase, period)), previous_run)
    })
}

/// The progress of one scrubber.
pub(crate) struct ScrubCursor {
    key: [u8; 1],
    period: Duration,
    /// The last pack ID that has been passed.
    pub(crate) position: PackId,
    /// Start of the last run that covered its share of the ring.
    pub(crate) covered_at: WallTime,
}

impl ScrubCursor {
    pub(crate) fn load(region: &PackRegion, key: [u8; 1], period: Duration) -> Self {
        let stored = region.database.store.get(Family::Meta, &key).unwrap_or_default();
        let previous_run = region.clock.now().minus(run_interval(region));
        let (position, covered_at) = resume(stored.as_deref(), previous_run, period);
        Self {
            key,
            period,
            position,
            covered_at,
        }
    }

    /// Returns the number of pack IDs that a run that starts at `now` must pass.
    pub(crate) fn share(&self, now: WallTime) -> u64 {
        ring_share(
            Duration::from_millis(now.millis_since(self.covered_at)),
            self.period,
        )
    }

    /// Stores the progress. If the write is lost, some packs are read twice.
    pub(crate) fn save(&self, region: &PackRegion) {
        if region.levels.active() >= FeatureLevel::V3 {
            let progress = meta::encode_cold_scrub(self.position, self.covered_at);
            let mut set = WriteSet::new();
            set.put(Family::Meta, &self.key, &progress);
            drop(region.database.submit(set, Durability::Deferred));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downtime_does_not_move_the_cursor() {
        let period = Duration::from_secs(100);
        let stopped_at = WallTime::from_millis(10_000);
        let now = WallTime::from_millis(50_000);
        let stored = meta::encode_cold_scrub(PackId(7), stopped_at);
        assert_eq!(resume(Some(&stored[..]), now, period), (PackId(7), stopped_at));
        assert_eq!(resume(None, now, period), (PackId(u64::MAX / 2), now));
    }
}
