//! Detects stalls of the local disk, so that leadership can move to other nodes.
//!
//! Heartbeats do not depend on the disk, so a leader with a stalled disk would keep its groups and
//! block their writes. It therefore omits those groups from its heartbeats. Its leases expire, and
//! the other members elect a new leader.
//!
//! After repeated stalls, the node keeps omitting the groups for a stabilization period. Otherwise
//! a node whose disk takes six seconds per batch would lose its leases during every batch but
//! remain the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_cluster::health::HealthMonitor;
use atoll_core::model::health::{CommitDelay, NodeHealth, RegionState};
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_core::model::time::Tick;
use atoll_runtime::env::store::Committer;

/// Tracks whether the local disk is stalled.
pub(super) struct DiskWatch {
    pub(super) region: RegionId,
    pub(super) health: Arc<HealthMonitor>,
    pub(super) committer: Arc<dyn Committer>,
    pub(super) was_stalled: AtomicBool,
}

impl DiskWatch {
    /// Checks whether the local disk is stalled or has stalled recently. Logs when a stall starts
    /// or ends.
    pub(super) fn check(&self, now: Tick) -> CommitDelay {
        let region = self.region;
        let delay = self.health.commit_delay(self.committer.as_ref(), now);
        let is_stalled = delay.is_stalled();
        let was_stalled = self.was_stalled.swap(is_stalled, Ordering::Relaxed);
        if is_stalled && !was_stalled {
            let stalled_ms = delay.batch_ms;
            tracing::warn!(%region, stalled_ms, "the disk is stalled: until it recovers, this node gives up leadership \
                 wherever another node can lead; check the disk");
        } else if was_stalled && !is_stalled {
            let stabilization_ms = limits::DISK_STABILIZATION_MS;
            tracing::info!(%region, stabilization_ms, "the disk has recovered; this node resumes its share of leadership after a \
                 stabilization period without further stalls");
        }
        delay
    }

    /// Returns whether the disk was stalled at the last check.
    pub(super) fn is_stalled(&self) -> bool {
        self.was_stalled.load(Ordering::Relaxed)
    }

    /// Returns this node's health for reporting to peers. After a recent disk stall, the node is
    /// reported as unhealthy regardless of the configured thresholds. This keeps peers from
    /// transferring leadership to it.
    pub(super) fn local_health(&self, now: Tick) -> NodeHealth {
        let mut health = self.health.local_health();
        let disk = self.check(now);
        if (disk.stalled_batches > 0 || disk.is_unreadable) && health.state != RegionState::Unhealthy {
            health.state = RegionState::Unhealthy;
            let stabilization_seconds = limits::DISK_STABILIZATION_MS / 1000;
            let reason =
                format!("its disk hung or could not be read within the last {stabilization_seconds} s");
            health.reasons.push(reason);
        }
        health
    }
}
