//! The region that may change a namespace's configuration. Restricting changes to one region
//! prevents concurrent assignments of a home region.

use std::fmt;

use crate::model::ids::RegionId;

/// The region that must carry out a change to a namespace's configuration, unless the change is
/// forced. Changes that involve no home region have no decider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decider {
    /// The namespace's current home region.
    Home(RegionId),
    /// The region that a majority elected to assign the first home region (decision 0065).
    Arbiter(RegionId),
    /// The oldest member of the cluster, which changes all bindings (decision 0086).
    Binder(RegionId),
}

impl Decider {
    #[must_use]
    pub fn region(self) -> RegionId {
        match self {
            Self::Home(region) | Self::Arbiter(region) | Self::Binder(region) => region,
        }
    }

    /// Returns the advice for a client if the region is unavailable.
    #[must_use]
    pub fn advice(self) -> &'static str {
        match self {
            Self::Home(_) | Self::Arbiter(_) => UNAVAILABLE_HINT,
            Self::Binder(_) => "try again, or evict the region if it is permanently lost",
        }
    }
}

/// Describes the decider's role for error messages.
impl fmt::Display for Decider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Home(_) => "the namespace's home region, the only region that can change its configuration",
            Self::Arbiter(_) => "the region that was elected to assign the namespace's first home region",
            Self::Binder(_) => "the region that assigns namespaces and tenants to placements",
        })
    }
}

/// Troubleshooting hint for errors that occur when the region responsible for a configuration
/// change is unavailable.
pub const UNAVAILABLE_HINT: &str = "try again, or use \"force\": true if the region is permanently lost";
