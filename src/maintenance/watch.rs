//! Evaluates health periodically, so that state transitions happen even without probes, and samples
//! replication lag for histograms.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::context::NodeContext;
use crate::model::ids::RegionId;
use crate::ports::clock::Clock as _;

/// Minimum interval between health checks: a quarter of the shortest sensible timeout.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Maximum interval between health checks, used when heartbeats are infrequent.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Interval between replication lag samples. With one sample per second, a histogram count can be
/// read as a number of seconds.
const LAG_INTERVAL_MS: u64 = 1000;

/// Receives this region's replication lag relative to each peer, once per second, for use in
/// metrics. Implementations must not block.
pub trait LagObserver: Send + Sync + 'static {
    /// Records that this region lags `lag_ms` behind `peer`.
    fn lag_observed(&self, peer: RegionId, lag_ms: u64);
}

/// A lag observer that discards all samples.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug, Clone, Copy, Default)]
pub struct IgnoreLag;

#[cfg(any(test, feature = "testing"))]
impl LagObserver for IgnoreLag {
    fn lag_observed(&self, _: RegionId, _: u64) {}
}

/// Runs health checks and lag sampling until aborted.
pub async fn watch(context: Arc<NodeContext>, observer: Arc<dyn LagObserver>) {
    let heartbeat = context.replication.heartbeat_interval;
    let mut ticker = interval(heartbeat.clamp(INTERVAL_MIN, INTERVAL_MAX));
    // A burst of missed ticks would only observe the same state repeatedly.
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut observed_at = context.clock.tick();
    loop {
        ticker.tick().await;
        let report = context.health_checker.check();
        let now = context.clock.tick();
        if now.millis_since(observed_at) >= LAG_INTERVAL_MS {
            observed_at = now;
            for (peer, lag_ms) in report.lags {
                observer.lag_observed(peer, lag_ms);
            }
        }
    }
}
