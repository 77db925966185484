//! Placements: named subsets of the regions that have their own partitions (decision 0085).
//!
//! The definitions are part of the cluster's region list, which also implements their transitions.

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::cluster::hubs::HubLayout;
use crate::model::cluster::region_list::{Epoch, MemberState};
pub use crate::model::ids::PlacementName;
use crate::model::ids::{PartitionCount, RegionId};

/// The reserved name that stands for all regions.
pub const GLOBAL: &str = "global";
/// Maximum number of placements in a cluster. Each placement costs every node of its regions a
/// database, two writer threads and a set of connections.
pub(crate) const PLACEMENTS_MAX: usize = 16;

impl PlacementName {
    /// Returns whether this is the reserved name [`GLOBAL`], which no placement can have.
    #[must_use]
    pub fn is_global(&self) -> bool {
        self.as_str() == GLOBAL
    }
}

/// Distinguishes a placement from earlier placements of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{name}-{created}")]
pub struct PlacementId {
    pub name: PlacementName,
    pub created: Epoch,
}

/// Identifies one region's copy of a placement, and names its directory. A region that is removed
/// and added again has a new copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display("{name}-{joined}")]
pub struct CopyId {
    pub name: PlacementName,
    pub joined: Epoch,
}

impl CopyId {
    /// Parses a directory name. Accepts only the exact output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, joined) = text.rsplit_once('-')?;
        let name = name.parse().ok()?;
        let joined = Epoch(joined.parse().ok()?);
        Some(Self { name, joined }).filter(|id| id.to_string() == text)
    }
}

/// Determines how regions outside a placement handle requests for its data.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Transit {
    /// Stream the request to a member region without storing anything.
    #[default]
    Proxy,
    /// Redirect the client, so that the data never passes through other regions.
    Redirect,
}

/// A region that stores a placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementMember {
    pub region: RegionId,
    /// Never `Removed`, because a removed region is dropped from the definition.
    pub state: MemberState,
    /// Epoch of the cluster's region list in which the region was added to the placement.
    pub joined: Epoch,
}

/// The definition of a placement. All epochs refer to the cluster's region list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementRecord {
    pub id: PlacementId,
    pub transit: Transit,
    pub partitions: PartitionCount,
    /// Includes an active region, or is empty if the last copy was evicted from the cluster.
    pub members: Vec<PlacementMember>,
    /// Epoch in which an operator last changed the members.
    pub revision: Epoch,
    /// Epoch in which an unfinished deletion started. No namespace may be bound while this is set.
    pub deleting: Option<Epoch>,
}

impl PlacementRecord {
    #[must_use]
    pub fn member(&self, region: &RegionId) -> Option<&PlacementMember> {
        self.members.iter().find(|member| member.region == *region)
    }

    /// Returns the region's state, or `None` if it is not a member.
    #[must_use]
    pub fn state(&self, region: &RegionId) -> Option<MemberState> {
        self.member(region).map(|member| member.state)
    }

    /// Returns the active members. Joining and leaving members route requests like non-members.
    pub fn serving_regions(&self) -> impl Iterator<Item = RegionId> + Clone {
        let active = self
            .members
            .iter()
            .filter(|member| member.state == MemberState::Active);
        active.map(|member| member.region)
    }

    #[must_use]
    pub fn is_serving(&self, region: &RegionId) -> bool {
        self.state(region) == Some(MemberState::Active)
    }

    /// Returns the regions whose nodes run the placement's engine.
    pub fn linked(&self) -> impl Iterator<Item = RegionId> + Clone {
        let linked = self.members.iter().filter(|member| member.state.is_linked());
        linked.map(|member| member.region)
    }

    #[must_use]
    pub fn is_linked(&self, region: &RegionId) -> bool {
        self.state(region).is_some_and(MemberState::is_linked)
    }

    /// Returns the copy that `region` stores, if it is a member.
    #[must_use]
    pub fn copy_in(&self, region: &RegionId) -> Option<CopyId> {
        let name = self.id.name;
        let joined = self.member(region)?.joined;
        Some(CopyId { name, joined })
    }

    /// Returns whether `region` is the only member with a complete copy.
    #[must_use]
    pub fn has_last_copy_in(&self, region: RegionId) -> bool {
        let complete = self.members.iter().filter(|member| member.state.is_voter());
        complete.map(|member| member.region).eq([region])
    }

    /// Checks that the regions that remain in a `redirect` placement need no outside hub: every two
    /// of them must be neighbors, or have a common hub in the placement.
    pub fn check_transit(&self, layout: &HubLayout) -> Result<(), PlacementError> {
        let stays = |region: &RegionId| self.state(region) != Some(MemberState::Leaving);
        let regions = || self.linked().filter(stays);
        let mut pairs = regions().flat_map(|from| regions().map(move |to| (from, to)));
        let separated = pairs.find(|&(from, to)| {
            !layout.are_neighbors(from, to) && !regions().any(|hub| layout.connects(hub, from, to))
        });
        match separated {
            Some((from, to)) if self.transit == Transit::Redirect => {
                Err(PlacementError::OutsideHub(self.id.name, from, to))
            }
            _ => Ok(()),
        }
    }
}

/// Reason that a change is not allowed because of a placement. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    #[error("placement {0} does not exist: see `atoll placement list`")]
    Unknown(PlacementName),
    #[error("a placement cannot be named {0}, which is reserved or names a region: choose another name")]
    ReservedName(PlacementName),
    #[error("a region cannot be named {0}, which names a placement: choose another name")]
    RegionName(RegionId),
    #[error("placement {0} has no regions: name at least one region")]
    NoRegions(PlacementName),
    #[error("placement {0} cannot include {1}, which is not an active region: see `atoll region list`")]
    InactiveRegion(PlacementName, RegionId),
    #[error("a cluster has at most {PLACEMENTS_MAX} placements: reuse or delete an existing placement")]
    TooMany,
    #[error(
        "placement {0} already exists with other regions or another partition count: use `atoll \
         placement add-region` or `atoll placement remove-region`, or choose another name"
    )]
    Exists(PlacementName),
    #[error("region {1} is not in placement {0}: see `atoll placement list`")]
    NotMember(PlacementName, RegionId),
    #[error("region {1} is still being removed from placement {0}: see `atoll placement list`")]
    Departing(PlacementName, RegionId),
    #[error(
        "region {1} has the last copy of placement {0}: run `atoll placement add-region` and wait \
         until the new region is active, or delete the placement; if {1} is permanently lost, \
         `atoll region evict {1} --force` abandons the data"
    )]
    LastCopy(PlacementName, RegionId),
    #[error(
        "placement {0} forbids transit, but {1} and {2} would have neither a direct link nor a \
         common hub in the placement: include their hub, change `hubs` in regions.toml, or set \
         transit to proxy"
    )]
    OutsideHub(PlacementName, RegionId, RegionId),
}
