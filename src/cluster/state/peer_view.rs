//! Summary of a peer region and its link, for `status` and metrics.

use atoll_core::model::health::RegionState;
use atoll_core::model::ids::RegionId;
use serde::{Deserialize, Serialize};

/// The state of a link to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum LinkState {
    /// The link is connected and replicating.
    Up,
    /// There is no connection.
    Down,
    /// An operator has paused the link on either side.
    Paused,
    /// One side sent timestamps that are too far in the future. No changes are accepted until the
    /// clocks agree again.
    Quarantined,
    /// The peer needs a resync because the entries it is missing are no longer in the log.
    Resync,
}

impl LinkState {
    /// Returns the name used in API responses.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The state of a peer region as observed by this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerView {
    pub region: RegionId,
    /// The peer's health as observed from this region.
    pub state: RegionState,
    pub link: LinkState,
    /// The hubs on the route to the peer, nearest first. Empty if the route is direct or missing.
    pub via: Vec<RegionId>,
    /// Round-trip time, or `None` while disconnected.
    pub rtt_ms: Option<f64>,
    /// Replication lag of this region behind the peer. 0 when idle and caught up.
    pub lag_ms: u64,
    /// Number of changes that the peer has reported and this region has not applied.
    pub behind_changes: u64,
    /// Estimated time to catch up, based on the last few seconds. `None` if already caught up or if
    /// the gap is not shrinking.
    pub catch_up_ms: Option<u64>,
    /// Number of local changes that the peer has not acknowledged.
    pub backlog_changes: u64,
    /// Phi accrual suspicion level: a gap this long between messages has probability 10^-phi.
    /// `None` before the first message.
    pub phi: Option<f64>,
    /// Expiry time of the peer's certificate, if known.
    pub certificate_expires: Option<std::time::SystemTime>,
    /// The most recent error on the link.
    pub last_error: Option<String>,
}
