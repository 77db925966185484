//! Supplies Object Lock with times that one wrong clock cannot distort (decision 0089).

use std::sync::Arc;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::PeerRegions;
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::objects::lock::Lock;
use atoll_core::model::request::{Operation, Transaction};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{Clock as _, ClusterClock};

/// Completes the writes to buckets with Object Lock before they reach their partition.
pub(crate) struct LockClock<'a> {
    pub(crate) clock: &'a ClusterClock,
    pub(crate) peers: &'a PeerRegions,
}

impl LockClock<'_> {
    /// Gives new versions their bucket's default retention. If `is_home`, also lets the writes
    /// disregard the retention periods that have ended.
    ///
    /// # Errors
    /// Fails if a default retention is needed, and exceeds the tenant's limit or too few clocks are
    /// known.
    pub(crate) fn prepare(
        &self,
        namespaces: &NamespaceCatalog,
        transaction: &mut Transaction,
        is_home: bool,
    ) -> Result<(), RequestError> {
        if is_home && namespaces.decides_locks(transaction) {
            let passed = self.passed_time();
            for write in &mut transaction.writes {
                write.lock_time = passed;
            }
        }
        for write in &mut transaction.writes {
            if let Operation::PutObject {
                version,
                keeps_versions: true,
            } = &mut write.operation
                && !version.is_delete_marker
                && version.lock().retention.is_none()
                && let Some(default) = namespaces.read(&write.namespace, |config| {
                    config.bucket.as_ref()?.default_retention()
                })
            {
                namespaces.check_retention(&write.namespace, default.days().into())?;
                let retention = Some(default.starting_at(self.median_time()?));
                *version = Arc::new(version.with_lock(Lock {
                    retention,
                    ..version.lock()
                }));
            }
        }
        Ok(())
    }

    /// Returns `local` and the current time of each region whose clock this process has observed,
    /// in ascending order.
    fn region_times(&self, local: WallTime) -> Vec<WallTime> {
        let tick = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let peers = self.peers.voters().iter();
        let offsets_ms = peers.filter_map(|peer| peer.clock_offset_ms(tick, timeout_ms));
        let mut times: Vec<WallTime> = offsets_ms
            .map(|offset_ms| {
                WallTime::from_micros(
                    tick.as_micros()
                        .saturating_add_signed(offset_ms.saturating_mul(1000)),
                )
            })
            .chain([local])
            .collect();
        times.sort_unstable();
        times
    }

    /// Returns a time that has passed both on this node and in a majority of regions. Returns the
    /// Unix epoch if too few clocks are known.
    fn passed_time(&self) -> WallTime {
        inject_bug!(EndLockByLocalClock, return self.clock.local_time());
        let local = self.clock.passed_time();
        let times = self.region_times(local);
        let passed = times.iter().rev().nth(self.peers.majority().saturating_sub(1));
        passed.map_or_else(WallTime::default, |passed| local.min(*passed))
    }

    /// Returns the upper median of the regions' clocks.
    fn median_time(&self) -> Result<WallTime, RequestError> {
        let times = self.region_times(self.clock.latest_time());
        if times.len() < self.peers.majority() {
            return Err(RequestError::unavailable(
                "the default retention cannot be computed, because this node has not compared its \
                 clock with a majority of regions since it started: nothing was changed; try again, \
                 use another region, or specify a retain-until date",
            ));
        }
        Ok(times[times.len() / 2])
    }
}
