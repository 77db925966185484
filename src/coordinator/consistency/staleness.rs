//! Bounded staleness for reads.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::state::{NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::{Action, Query};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::ChangeWaiter;

use crate::consistency::lookups::is_lookup;
use crate::request::execution::Execution;

/// Measures how far local data lags behind other regions, and delays reads that need fresher data.
pub(crate) struct Staleness {
    pub(crate) identity: NodeIdentity,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) health: Arc<HealthMonitor>,
    /// Default staleness bound for reads. Zero means unbounded.
    pub(crate) max_staleness: Duration,
}

impl Staleness {
    /// Waits until the staleness bound, if any, is met. Returns the current staleness, or `None` if
    /// it is unknown.
    pub(crate) async fn wait_for_staleness(
        &self,
        execution: &Execution<'_>,
    ) -> Result<Option<Duration>, RequestError> {
        // Time alone only increases the staleness.
        let changes = || {
            self.partitions
                .subscribe_to_coverage(execution.scope)
                .or(self.peers.subscribe())
                .or(self.health.subscribe())
                .or_at(execution.deadline)
        };
        let mut waiter = ChangeWaiter::default();
        loop {
            let staleness = self.staleness(execution.scope);
            // Re-read the bound on each iteration, because the region may become degraded during
            // the wait.
            let Some((bound, setting)) = self.staleness_bound(execution) else {
                return Ok(staleness);
            };
            // The comparison is strict because the response rounds staleness up to whole
            // milliseconds.
            if staleness.is_some_and(|staleness| staleness < bound) {
                return Ok(staleness);
            }
            if execution.remaining().is_zero() {
                let current = staleness.map_or("unknown since this node started".to_owned(), |staleness| {
                    format!("up to {} ms", staleness.as_millis())
                });
                return Err(RequestError::unavailable(format!(
                    "data in this region may be staler than the {} ms allowed by {setting}: \
                     staleness is {current}; try another region, or allow more with \
                     Atoll-Max-Staleness-Ms",
                    bound.as_millis()
                )));
            }
            waiter.wait(changes).await;
            execution.admission.throttle().await;
        }
    }

    /// Returns the staleness bound and the name of the setting that imposes it. The region's
    /// default bound does not apply to `global_quorum` and `strong` reads, which consult other
    /// regions.
    fn staleness_bound(&self, execution: &Execution<'_>) -> Option<(Duration, &'static str)> {
        let request = execution.request;
        if let Some(bound) = request.staleness_max {
            return Some((bound, "Atoll-Max-Staleness-Ms"));
        }
        // Neither returns data to a client.
        if matches!(request.action, Action::Read(Query::Barrier { .. })) || is_lookup(request) {
            return None;
        }
        match execution.level {
            Some(Consistency::Eventual | Consistency::LocalQuorum) => {
                let allowance = self.staleness_allowance();
                allowance.map(|bound| (bound, "this region's max_staleness_ms"))
            }
            _ => None,
        }
    }

    /// Returns an upper bound on how far the local state lags behind writes acknowledged in other
    /// regions.
    ///
    /// Returns `None` until every peer has reported since startup, and zero if there are no peers.
    fn staleness(&self, scope: PartitionScope) -> Option<Duration> {
        let now = self.clock.tick();
        inject_bug!(UnderstateStaleness, return Some(Duration::ZERO));
        let mut oldest = now;
        for partition in scope.partitions(self.identity.partitions) {
            for peer in self.peers.voters() {
                let as_of = self
                    .partitions
                    .read(partition, |view| view.coverage.as_of(peer.region()))?;
                oldest = oldest.min(as_of);
            }
        }
        Some(now.duration_since(oldest))
    }

    /// Returns the default staleness bound for `eventual` and `local_quorum` reads, or `None` if
    /// unbounded. The bound is relaxed while the region is degraded.
    fn staleness_allowance(&self) -> Option<Duration> {
        let configured_ms = u64::try_from(self.max_staleness.as_millis()).unwrap_or(u64::MAX);
        let allowed_ms = self.health.staleness_allowance_ms(configured_ms);
        (configured_ms > 0).then(|| Duration::from_millis(allowed_ms))
    }
}
