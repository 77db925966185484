//! Evaluates health periodically, so that state transitions happen even without probes, and samples
//! replication lag for histograms.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::HealthChecker;
use atoll_core::model::ids::RegionId;
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker};
use tokio::time::Instant;

/// Minimum interval between health checks: a quarter of the shortest sensible timeout.
const INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Maximum interval between health checks, used when heartbeats are infrequent.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Interval between replication lag samples. With one sample per second, a histogram count can be
/// read as a number of seconds.
const LAG_INTERVAL: Duration = Duration::from_secs(1);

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

/// Starts the worker that checks health about once per `heartbeat` and samples the lag.
pub fn start(
    checker: Arc<HealthChecker>,
    observer: Arc<dyn LagObserver>,
    heartbeat: Duration,
    supervisor: &Supervisor,
) {
    let interval = heartbeat.clamp(INTERVAL_MIN, INTERVAL_MAX);
    let schedule = Schedule::every(interval).fixed_rate().first_after(Duration::ZERO);
    supervisor.spawn_worker(Spec::new("monitor"), schedule, move || HealthWatch {
        checker: Arc::clone(&checker),
        observer: Arc::clone(&observer),
        observed_at: Instant::now(),
    });
}

struct HealthWatch {
    checker: Arc<HealthChecker>,
    observer: Arc<dyn LagObserver>,
    observed_at: Instant,
}

impl Worker for HealthWatch {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let report = self.checker.check();
        if self.observed_at.elapsed() >= LAG_INTERVAL {
            self.observed_at = Instant::now();
            for (peer, lag_ms) in report.lags {
                self.observer.lag_observed(peer, lag_ms);
            }
        }
        Ok(Next::Scheduled)
    }
}
