//! The health states of a region.

use serde::{Deserialize, Serialize};

/// A region's ability to serve clients. Variant order is part of the wire format, so only append
/// new variants.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum RegionState {
    /// Has no known problems.
    Healthy,
    /// Serves requests, but has a problem that needs attention.
    Degraded,
    /// Cannot serve all requests.
    Unhealthy,
    /// Is catching up after a failure or startup. Serves requests, but should not receive traffic
    /// yet.
    Recovering,
}

impl RegionState {
    /// All states.
    pub const ALL: [Self; 4] = [Self::Healthy, Self::Degraded, Self::Unhealthy, Self::Recovering];

    /// Returns the name used in API responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether load balancers should send traffic.
    #[must_use]
    pub fn accepts_traffic(self) -> bool {
        matches!(self, Self::Healthy | Self::Degraded)
    }

    /// Returns whether low-priority requests are rejected to free capacity for other requests.
    #[must_use]
    pub fn sheds_low_priority(self) -> bool {
        self != Self::Healthy
    }
}
