//! Bindings of namespaces to placements, and restrictions of tenants to placements (decision 0086).

use serde::{Deserialize, Serialize};

use crate::model::cluster::placement::{GLOBAL, PlacementName};
use crate::model::time::WallTime;

/// The engine that stores a namespace: a placement, or `None` for all regions.
pub type Location = Option<PlacementName>;

/// Returns the name that clients use for a location.
#[must_use]
pub fn location_name(location: &Location) -> &str {
    location.as_ref().map_or(GLOBAL, PlacementName::as_str)
}

/// Parses the output of [`location_name`].
#[must_use]
pub fn parse_location(text: &str) -> Option<Location> {
    match text {
        GLOBAL => Some(None),
        _ => text.parse().ok().map(Some),
    }
}

/// Formats locations for an error message.
#[must_use]
pub fn format_locations(locations: &[Location]) -> String {
    locations.iter().map(location_name).collect::<Vec<_>>().join(", ")
}

/// The location of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Binding {
    Global,
    /// No engine accepts writes while the namespace is checked for emptiness.
    Changing {
        from: Location,
        to: Location,
    },
    Placed(PlacementName),
}

impl Binding {
    /// Returns the location to which requests are routed.
    #[must_use]
    pub fn location(self) -> Location {
        match self {
            Self::Global => None,
            Self::Changing { from, .. } => from,
            Self::Placed(name) => Some(name),
        }
    }
}

/// The locations in which a namespace or a whole tenant may store data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// A namespace's placement, or a tenant's allowed locations with the default first. Empty for a
    /// global namespace and for an unrestricted tenant.
    pub locations: Vec<Location>,
    /// Time at which a placed namespace claimed its name for a bucket. The claim precedes the
    /// creation of the bucket and outlives its deletion.
    pub bucket: Option<WallTime>,
}

impl Assignment {
    /// Returns a namespace's location or a tenant's default location.
    #[must_use]
    pub fn location(&self) -> Location {
        self.locations.first().copied().flatten()
    }

    /// Returns whether a tenant with this assignment may write to `location`.
    #[must_use]
    pub fn allows(&self, location: Location) -> bool {
        self.locations.is_empty() || self.locations.contains(&location)
    }

    /// Returns whether the assignments are equal, apart from the time of a bucket's claim.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.locations == other.locations && self.bucket.is_some() == other.bucket.is_some()
    }
}

/// The replicated state of an [`Assignment`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingState {
    pub current: Assignment,
    /// An unfinished change, and the time after which it is rolled back.
    pub pending: Option<(Assignment, WallTime)>,
}

impl BindingState {
    /// Returns a state without an unfinished change.
    #[must_use]
    pub fn settled(current: Assignment) -> Self {
        Self {
            current,
            pending: None,
        }
    }

    /// Interprets the state of a namespace.
    #[must_use]
    pub fn binding(&self) -> Binding {
        let from = self.current.location();
        match &self.pending {
            Some((next, _)) => Binding::Changing {
                from,
                to: next.location(),
            },
            None => from.map_or(Binding::Global, Binding::Placed),
        }
    }

    /// Returns whether there is an unfinished change whose deadline has passed.
    #[must_use]
    pub fn is_overdue(&self, now: WallTime) -> bool {
        self.pending.as_ref().is_some_and(|(_, until)| *until < now)
    }
}

/// A request of the binding protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BindingChange {
    /// Replaces an assignment whose locations are still `from`. Runs in the global engine.
    Assign { from: Vec<Location>, to: Assignment },
    /// Fails if any region of the executing engine has records or a bucket under the name.
    CheckEmpty,
}
