//! The `[health]` section of `regions.toml`: thresholds and grace periods for health signals.

/// Health thresholds of a region. A measured signal activates at its threshold and clears below
/// [`CLEAR_PERCENT`](super::signal::CLEAR_PERCENT) of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthThresholds {
    /// Phi level at which a peer is considered unreachable (a gap with probability 10^-phi).
    /// Default 8, as in Akka and Cassandra; range 1 to 16. With 300 ms heartbeats, the default is
    /// reached after about 2 s.
    pub peer_phi: u64,
    /// Time for which at least half of the regions must be unreachable before this region is
    /// degraded. Restarts and brief network partitions elsewhere should not cause load shedding.
    /// Default 30,000; range 0 to 3,600,000.
    pub quorum_lost_ms: u64,
    /// Mean group commit latency at which the region is degraded. Suitable disks take 1 to 20 ms.
    /// Default 250; range 1 to 60,000.
    pub commit_slow_ms: u64,
    /// Age of a pending commit at which the region is unhealthy. Default 5000; range 10 to 600,000.
    /// The default equals the default request timeout, after which all writes time out.
    pub commit_stalled_ms: u64,
    /// The region is degraded when its replication lag behind any reachable peer reaches this
    /// value. Default 10,000; range 100 to 3,600,000.
    pub lag_degraded_ms: u64,
    /// Log size, as a percentage of `log_retention_bytes`, at which the region is degraded. Default
    /// 50; range 1 to 100. The default warns halfway to the point where a peer needs a resync.
    pub log_degraded_percent: u64,
    /// The region is degraded when the local clock differs by this much from the median clock of
    /// all regions. Default 400; range 1 to 60,000.
    pub clock_error_ms: u64,
    /// Grace period for which a measurement must stay at or above its threshold to take effect.
    /// Default 1000; range 0 to 60,000.
    pub grace_period_ms: u64,
    /// Stabilization period without problems that must elapse before the state improves. Limits how
    /// often the state can change. Default 3000; range 1000 to 600,000.
    pub stabilization_ms: u64,
    /// Maximum lag behind reachable peers at which a recovering region counts as caught up. Default
    /// 1000; range 0 to 600,000.
    pub recovering_lag_ms: u64,
    /// Time for which a recovering region waits for unreachable peers. Running peers respond within
    /// a second. Default 3000; range 0 to 600,000.
    pub recovering_silence_ms: u64,
    /// Time without catch-up progress after which a recovering region stops waiting and becomes
    /// degraded. Default 10,000; range 100 to 3,600,000.
    pub recovering_stalled_ms: u64,
    /// Percentage to which default staleness bounds are scaled while the region is degraded. A
    /// bound that a client specifies explicitly is never relaxed. Default 200; range 100 to 10,000.
    pub staleness_percent: u64,
}

impl Default for HealthThresholds {
    fn default() -> Self {
        Self {
            peer_phi: 8,
            quorum_lost_ms: 30_000,
            commit_slow_ms: 250,
            commit_stalled_ms: 5_000,
            lag_degraded_ms: 10_000,
            log_degraded_percent: 50,
            clock_error_ms: 400,
            grace_period_ms: 1_000,
            stabilization_ms: 3_000,
            recovering_lag_ms: 1_000,
            recovering_silence_ms: 3_000,
            recovering_stalled_ms: 10_000,
            staleness_percent: 200,
        }
    }
}
