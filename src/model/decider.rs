//! Selects the region that may change a namespace's configuration, to prevent concurrent changes.
//! Every region computes the same result from the same configuration, regardless of which regions
//! are reachable.

use std::fmt;

use crate::model::ids::RegionId;

/// The region that must carry out a change to a namespace's configuration, unless the change is
/// forced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decider {
    /// Any region that receives the request, because no home region is involved.
    Anyone,
    /// The namespace's current home region.
    Home(RegionId),
    /// The region whose name sorts first. It assigns a home region to namespaces that have none.
    /// The rule is arbitrary, but lets all regions agree without coordination.
    Arbiter(RegionId),
}

impl Decider {
    /// Returns which region may change a namespace's home region from `current` to `requested`.
    /// `regions` must list every region in the cluster.
    #[must_use]
    pub fn for_change(
        current: Option<RegionId>,
        requested: Option<RegionId>,
        regions: impl IntoIterator<Item = RegionId>,
    ) -> Self {
        if let Some(home) = current {
            return Self::Home(home);
        }
        match (requested, regions.into_iter().min()) {
            (Some(_), Some(first)) => Self::Arbiter(first),
            _ => Self::Anyone,
        }
    }

    /// Returns the responsible region, or `None` if any region may make the change.
    #[must_use]
    pub fn region(&self) -> Option<RegionId> {
        match self {
            Self::Anyone => None,
            Self::Home(region) | Self::Arbiter(region) => Some(*region),
        }
    }
}

/// Describes the decider's role for error messages.
impl fmt::Display for Decider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Anyone => "any region",
            Self::Home(_) => "the namespace's home region, the only region that can change its configuration",
            Self::Arbiter(_) => {
                "the first region of this cluster by name, the only region that can assign a \
                 namespace's first home region"
            }
        })
    }
}

/// Troubleshooting hint for errors that occur when the region responsible for a configuration
/// change is unavailable.
pub const UNAVAILABLE_HINT: &str = "try again, or use \"force\": true if the region is permanently lost";

#[cfg(test)]
mod tests {
    use super::*;

    fn decider(current: Option<&str>, requested: Option<&str>) -> Decider {
        let home = |name: Option<&str>| name.map(|name| name.parse().unwrap());
        let regions = ["us-east", "eu-west", "eu", "za"].map(|name| name.parse().unwrap());
        Decider::for_change(home(current), home(requested), regions)
    }

    #[test]
    fn decider_is_home_then_arbiter_then_any_region() {
        let region = |name: &str| name.parse::<RegionId>().unwrap();
        for requested in [None, Some("us-east"), Some("za")] {
            assert_eq!(
                decider(Some("us-east"), requested),
                Decider::Home(region("us-east"))
            );
        }
        // A name sorts before any longer name that starts with it.
        assert_eq!(decider(None, Some("za")), Decider::Arbiter(region("eu")));
        assert_eq!(decider(None, None), Decider::Anyone);
        assert_eq!(decider(None, None).region(), None);
    }
}
