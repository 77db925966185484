//! Inputs to the health state machine, as plain data.

use crate::model::health::commit_delay::CommitDelay;
use crate::model::ids::RegionId;

/// The observations of one health check.
#[derive(Debug, Clone, Default)]
pub struct HealthInputs {
    /// Whether no change has ever been applied. An empty region is not considered behind until a
    /// peer reports changes.
    pub is_empty: bool,
    /// Description of resync progress, if the region needs a resync.
    pub resync_progress: Option<String>,
    /// Descriptions of problems that keep this node from serving all requests: disk problems,
    /// stopped partitions and failing critical workers.
    pub blockers: Vec<String>,
    /// Descriptions of requests that cannot complete on this node, possibly because of other nodes.
    pub stalls: Vec<String>,
    /// Whether this node leads a partition without holding its lease.
    pub is_lease_missing: bool,
    /// Whether an operation on an object disk has been in flight for too long.
    pub is_object_disk_stalled: bool,
    /// Descriptions of problems that degrade the region, but that load shedding would not relieve,
    /// such as a failing scrubber.
    pub warnings: Vec<String>,
    /// Recent group commit latency.
    pub commit: CommitDelay,
    /// Description of changes that could not be obtained from any other region.
    pub missing: Option<String>,
    /// Description of diverged or corrupt rows. Diverged rows differ between regions that have
    /// applied the same changes. Corrupt rows differ from the data that this node originally wrote.
    pub diverged: Option<String>,
    /// Description of partitions that have no leader although enough of their replicas are
    /// reachable.
    pub leaderless: Option<String>,
    /// Log size as a percentage of the retention limit.
    pub log_percent: u64,
    /// Absolute difference between this node's clock and the median clock.
    pub clock_error_ms: u64,
    /// All other regions, in the same order on every check.
    pub peers: Vec<PeerInput>,
}

/// The locally observed state of a peer region.
#[derive(Debug, Clone)]
pub struct PeerInput {
    pub region: RegionId,
    /// Whether an operator has paused the link at either end. No heartbeats are expected on a
    /// paused link.
    pub is_paused: bool,
    /// Time since a timestamp was last rejected, if the link is quarantined.
    pub quarantined_for_ms: Option<u64>,
    /// Whether the log entries that the peer needs have been truncated.
    pub needs_resync: bool,
    /// Phi accrual suspicion level, or `None` before the first heartbeat.
    pub phi: Option<f64>,
    /// Whether this region has caught up with the peer at least once since the process started.
    pub has_caught_up: bool,
    /// Time since this region was last caught up with the peer.
    pub lag_ms: u64,
    /// Number of changes that the peer has reported and this region has not applied.
    pub behind_changes: u64,
}

impl PeerInput {
    /// Returns whether the link is neither paused nor quarantined. A recovering region only waits
    /// for peers whose links are open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        !self.is_paused && self.quarantined_for_ms.is_none()
    }
}
