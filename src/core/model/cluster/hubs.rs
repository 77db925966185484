//! Hub topologies, which determine the pairs of regions that connect directly (decision 0083).
//!
//! A region that lists hubs connects to those hubs. The regions that list none form the *core*,
//! which is a full mesh. Regions that connect directly are *neighbors*.

pub(crate) mod routes;

use std::collections::{BTreeMap, BTreeSet};

use crate::model::ids::RegionId;

/// Maximum number of hubs between a region and the core, including the hub in the core. Every
/// level adds a disk write to the replication lag.
pub(crate) const LEVELS_MAX: usize = 4;
/// Maximum number of hubs on a route, which leads up to the core and down again.
pub const ROUTE_HUBS_MAX: usize = 2 * LEVELS_MAX;

/// Reason why the hubs of a region are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HubError {
    #[error(
        "the list is empty, so {0} would be unreachable: name a hub, or remove the option to join the mesh"
    )]
    Empty(RegionId),
    #[error("hub {0} is not a region: correct the name, or add its [[region]]")]
    Unknown(RegionId),
    #[error("hub {0} is listed twice: the fallback must be another region")]
    Duplicate(RegionId),
    #[error("the hubs form a cycle ({}): a top-level hub must list no hubs", chain(.0))]
    Cycle(Vec<RegionId>),
    #[error("there are more than {} levels of hubs ({}): choose a higher hub", LEVELS_MAX, chain(.0))]
    TooDeep(Vec<RegionId>),
}

fn chain(regions: &[RegionId]) -> String {
    let names: Vec<String> = regions.iter().map(ToString::to_string).collect();
    names.join(" -> ")
}

/// The hubs of each region. The default layout is a full mesh.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HubLayout {
    uplinks: BTreeMap<RegionId, Vec<RegionId>>,
    hubs: BTreeSet<RegionId>,
}

impl HubLayout {
    /// Validates `uplinks`, which maps regions to their hubs in order of preference.
    ///
    /// # Errors
    /// Returns the first region whose hubs are invalid, with the reason.
    pub fn new(
        regions: &[RegionId],
        uplinks: BTreeMap<RegionId, Vec<RegionId>>,
    ) -> Result<Self, (RegionId, HubError)> {
        for (region, hubs) in &uplinks {
            if hubs.is_empty() {
                return Err((*region, HubError::Empty(*region)));
            }
            for (index, hub) in hubs.iter().enumerate() {
                if !regions.contains(hub) {
                    return Err((*region, HubError::Unknown(*hub)));
                }
                if hubs[..index].contains(hub) {
                    return Err((*region, HubError::Duplicate(*hub)));
                }
            }
        }
        let hubs = uplinks.values().flatten().copied().collect();
        let layout = Self { uplinks, hubs };
        for region in layout.uplinks.keys() {
            let checked = layout.check_ancestors(*region, &mut Vec::new());
            checked.map_err(|error| (*region, error))?;
        }
        Ok(layout)
    }

    fn check_ancestors(&self, region: RegionId, path: &mut Vec<RegionId>) -> Result<(), HubError> {
        let is_cycle = path.contains(&region);
        path.push(region);
        if is_cycle {
            return Err(HubError::Cycle(path.clone()));
        }
        if path.len() > LEVELS_MAX + 1 {
            return Err(HubError::TooDeep(path.clone()));
        }
        for hub in self.hubs_of(region) {
            self.check_ancestors(*hub, path)?;
        }
        path.pop();
        Ok(())
    }

    /// Returns whether all regions connect directly.
    #[must_use]
    pub fn is_mesh(&self) -> bool {
        self.uplinks.is_empty()
    }

    /// Returns whether `region` is trusted to relay commits and connections.
    #[must_use]
    pub fn is_hub(&self, region: RegionId) -> bool {
        self.hubs.contains(&region)
    }

    /// Returns the hubs of `region` in order of preference. Empty for the core.
    #[must_use]
    pub fn hubs_of(&self, region: RegionId) -> &[RegionId] {
        self.uplinks.get(&region).map_or(&[], Vec::as_slice)
    }

    /// Returns whether nodes of the two regions connect directly. True for a region and itself.
    #[must_use]
    pub fn are_neighbors(&self, one: RegionId, other: RegionId) -> bool {
        let above_one = self.hubs_of(one);
        let above_other = self.hubs_of(other);
        (above_one.is_empty() && above_other.is_empty())
            || one == other
            || above_one.contains(&other)
            || above_other.contains(&one)
    }

    /// Returns whether `hub` can relay between the two regions without another hub.
    #[must_use]
    pub fn connects(&self, hub: RegionId, one: RegionId, other: RegionId) -> bool {
        self.is_hub(hub) && self.are_neighbors(one, hub) && self.are_neighbors(hub, other)
    }

    /// Returns a region among `members` whose only hub among `members` is `hub`.
    #[must_use]
    pub fn dependent_on(&self, hub: RegionId, members: &[RegionId]) -> Option<RegionId> {
        members.iter().copied().find(|region| {
            self.hubs_of(*region)
                .iter()
                .filter(|other| members.contains(other))
                .eq([&hub])
        })
    }
}
