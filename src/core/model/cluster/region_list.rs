//! The cluster's list of regions and its valid transitions (decision 0064).
//!
//! Every transition increments the epoch and changes the set of voters by at most one region, so
//! the majorities of consecutive epochs intersect.
//!
//! ```text
//! add ──> Joining ──> Active ──> Leaving ──> Evicting ──> Removed ──> readmit ──> Joining
//!            └──────────┴───────────────────────┘
//! ```

mod departure;
mod placements;
mod role;

use std::collections::BTreeSet;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::cluster::placement::{CopyId, PlacementError, PlacementRecord};
use crate::model::errors::RequestError;
use crate::model::ids::{NodeId, RegionId};
use crate::model::limits;

pub(crate) use departure::Departure;
pub use departure::{FinalChanges, RegionVectors};
pub(crate) use role::RoleError;
pub use role::{Secondary, TAKEOVER_AFTER_MS};

/// Maximum number of entries in a list, including removed regions. Allows every region of the
/// largest cluster to be replaced three times.
const ENTRIES_MAX: usize = 4 * limits::REGIONS_MAX;
/// Maximum length of a node's address: a DNS name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 253 + 6;

/// Version of the region list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
pub struct Epoch(pub u32);

impl Epoch {
    /// Epoch of a list that a new node read from `regions.toml`. Such a node may belong to an
    /// existing cluster, so any recorded list replaces its provisional list.
    pub(crate) const PROVISIONAL: Self = Self(0);
    /// Epoch of the list with which the cluster was created.
    pub const FIRST: Self = Self(1);

    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Stage of a region's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum MemberState {
    /// A learner. It receives data and holds back log truncation and purging, but serves no
    /// requests, counts in no quorum and cannot be a home region.
    Joining,
    Active,
    /// Being decommissioned. The region remains a voter until it is removed.
    Leaving,
    /// Fenced. The remaining regions are exchanging the changes that they received from it.
    Evicting,
    /// No longer a member. The entry is kept so that the region is rejected with a clear message.
    Removed,
}

impl MemberState {
    /// Returns whether the region counts in global quorums.
    #[must_use]
    pub fn is_voter(self) -> bool {
        matches!(self, Self::Active | Self::Leaving)
    }

    /// Returns whether other regions connect and replicate to the region.
    #[must_use]
    pub fn is_linked(self) -> bool {
        matches!(self, Self::Joining | Self::Active | Self::Leaving)
    }

    /// Returns whether the state belongs to an unfinished membership change.
    #[must_use]
    pub fn is_changing(self) -> bool {
        matches!(self, Self::Joining | Self::Leaving | Self::Evicting)
    }
}

/// A node and the QUIC address at which other regions dial it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

/// One current or former region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionEntry {
    pub id: RegionId,
    pub state: MemberState,
    /// The region's nodes when it joined. Used only by nodes whose `regions.toml` does not list the
    /// region.
    pub nodes: Vec<NodeAddress>,
    /// Epoch in which the region was last added or readmitted.
    pub joined: Epoch,
    pub departure: Option<Departure>,
    /// Set when the region is removed, and kept if it is readmitted.
    pub final_changes: Option<FinalChanges>,
    /// `None` if the region is a primary.
    pub secondary: Option<Secondary>,
}

/// Reason that a membership change is not allowed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegionListError {
    #[error("region {0} is not a member of this cluster: see `atoll region list`")]
    Unknown(RegionId),
    #[error("region {0} is already a member of this cluster: see `atoll region list`")]
    Duplicate(RegionId),
    #[error("region {0} was removed from this cluster: use `atoll region readmit`, or choose another name")]
    WasRemoved(RegionId),
    #[error(
        "region {region} is still {state}, and only one membership change can be in progress: \
         wait until `atoll region list` shows that it has finished"
    )]
    InProgress { region: RegionId, state: MemberState },
    #[error("region {region} is {state}, so it cannot be {action}: see `atoll region list`")]
    WrongState {
        region: RegionId,
        state: MemberState,
        action: &'static str,
    },
    #[error(
        "region {0} is the last active region of this cluster: add another region first, or \
         reactivate a leaving region with `atoll region decommission --cancel`"
    )]
    LastRegion(RegionId),
    #[error("region {0} cannot be its own successor: name a region that remains")]
    OwnSuccessor(RegionId),
    #[error("the nodes of region {region} are not valid: {reason}")]
    Nodes { region: RegionId, reason: String },
    #[error(
        "a cluster has at most {} regions, and at most {ENTRIES_MAX} including removed regions",
        limits::REGIONS_MAX
    )]
    TooMany,
    #[error("the region list changed while this step was being prepared")]
    Superseded,
    #[error("region {0} is a secondary, so it cannot be the successor: name a primary region")]
    SecondarySuccessor(RegionId),
    #[error(transparent)]
    Role(#[from] RoleError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

impl From<RegionListError> for RequestError {
    fn from(error: RegionListError) -> Self {
        let message = error.to_string();
        match error {
            RegionListError::Unknown(_)
            | RegionListError::Placement(PlacementError::Unknown(_) | PlacementError::NotMember(..)) => {
                Self::NotFound(message)
            }
            RegionListError::Nodes { .. }
            | RegionListError::Placement(
                PlacementError::ReservedName(_)
                | PlacementError::NoRegions(_)
                | PlacementError::InactiveRegion(..),
            ) => Self::Invalid(message),
            _ => Self::Conflict(message),
        }
    }
}

impl From<PlacementError> for RequestError {
    fn from(error: PlacementError) -> Self {
        RegionListError::from(error).into()
    }
}

/// Result of comparing a peer's list with the local list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegionListComparison {
    /// The peer's list replaces the local list.
    Newer,
    /// The peer's list is the local list or one of its predecessors.
    Known,
    /// Neither list derives from the other, so the two nodes must not exchange data.
    Conflicting,
}

/// The regions of a cluster at one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionList {
    epoch: Epoch,
    /// The regions with which the cluster was created. Distinguishes clusters of the same name.
    founders: BTreeSet<RegionId>,
    entries: Vec<RegionEntry>,
    placements: Vec<PlacementRecord>,
    /// The copies of placements that regions must delete, oldest first.
    obsolete: Vec<(RegionId, CopyId)>,
    /// In the list of a placement's engine, the latest [`PlacementRecord::revision`] that it has acted on.
    followed: Epoch,
}

impl RegionList {
    /// Creates the provisional list for the regions in `regions.toml`, which are all active.
    #[must_use]
    pub fn provisional(regions: impl IntoIterator<Item = (RegionId, Vec<NodeAddress>)>) -> Self {
        let entry = |(id, nodes)| RegionEntry {
            id,
            state: MemberState::Active,
            nodes,
            joined: Epoch::FIRST,
            departure: None,
            final_changes: None,
            secondary: None,
        };
        let entries: Vec<RegionEntry> = regions.into_iter().map(entry).collect();
        Self {
            epoch: Epoch::PROVISIONAL,
            founders: entries.iter().map(|entry| entry.id).collect(),
            entries,
            placements: Vec::new(),
            obsolete: Vec::new(),
            followed: Epoch::PROVISIONAL,
        }
    }

    /// Turns a provisional list into the cluster's first list. Other lists are unchanged.
    #[must_use]
    pub fn recorded(mut self) -> Self {
        self.epoch = self.epoch.max(Epoch::FIRST);
        self
    }

    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    #[must_use]
    pub fn is_provisional(&self) -> bool {
        self.epoch == Epoch::PROVISIONAL
    }

    /// Returns all entries, including removed regions, in the order in which they were added.
    #[must_use]
    pub fn entries(&self) -> &[RegionEntry] {
        &self.entries
    }

    #[must_use]
    pub fn entry(&self, region: &RegionId) -> Option<&RegionEntry> {
        self.entries.iter().find(|entry| entry.id == *region)
    }

    /// Returns the region's state, or `None` if it has never been a member.
    #[must_use]
    pub fn state(&self, region: &RegionId) -> Option<MemberState> {
        self.entry(region).map(|entry| entry.state)
    }

    #[must_use]
    pub fn is_voter(&self, region: &RegionId) -> bool {
        self.state(region).is_some_and(MemberState::is_voter)
    }

    #[must_use]
    pub fn is_linked(&self, region: &RegionId) -> bool {
        self.state(region).is_some_and(MemberState::is_linked)
    }

    /// Returns the regions that count in global quorums.
    pub fn voters(&self) -> impl Iterator<Item = RegionId> + Clone {
        let voters = self.entries.iter().filter(|entry| entry.state.is_voter());
        voters.map(|entry| entry.id)
    }

    /// Returns the voters and the learners.
    pub fn linked(&self) -> impl Iterator<Item = RegionId> + Clone {
        let linked = self.entries.iter().filter(|entry| entry.state.is_linked());
        linked.map(|entry| entry.id)
    }

    /// Returns the size of a majority of the voters.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Returns the regions whose membership change is unfinished. There is at most one, unless a
    /// region was evicted during another change.
    pub fn changing(&self) -> impl Iterator<Item = &RegionEntry> {
        self.entries.iter().filter(|entry| entry.state.is_changing())
    }

    /// Explains why `region` may not connect, or returns `None` if it may.
    #[must_use]
    pub fn exclusion(&self, region: &RegionId) -> Option<String> {
        inject_bug!(
            AcceptEvictedWrites,
            if self.state(region).is_some() {
                return None;
            }
        );
        match self.state(region) {
            Some(state) if state.is_linked() => None,
            Some(_) => Some(format!(
                "region {region} was removed from the cluster: shut down its nodes, or run `atoll \
                 region readmit {region}`"
            )),
            None => Some(format!(
                "region {region} is waiting to be added to the cluster: run `atoll region add \
                 {region}` against an active region"
            )),
        }
    }

    /// Compares the list of a peer with this list. Addresses are ignored, because the nodes of a
    /// new cluster may dial each other at different addresses.
    #[must_use]
    pub fn compare(&self, remote: &Self) -> RegionListComparison {
        let has_state = |entry: &RegionEntry| {
            remote.state(&entry.id) == Some(entry.state) && remote.secondary(&entry.id) == entry.secondary
        };
        if self.is_provisional() && !remote.is_provisional() {
            return RegionListComparison::Newer;
        }
        if !self.is_provisional() && remote.is_provisional() {
            return RegionListComparison::Known;
        }
        if self.founders != remote.founders {
            return RegionListComparison::Conflicting;
        }
        if remote.epoch > self.epoch {
            return RegionListComparison::Newer;
        }
        if remote.epoch < self.epoch {
            return RegionListComparison::Known;
        }
        let is_same = self.placements == remote.placements
            && self.entries.len() == remote.entries.len()
            && self.entries.iter().all(has_state);
        if is_same {
            RegionListComparison::Known
        } else {
            RegionListComparison::Conflicting
        }
    }

    /// Returns whether a decoded list satisfies the invariants that the transitions maintain.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let ids: BTreeSet<RegionId> = self.entries.iter().map(|entry| entry.id).collect();
        self.is_within_limits()
            && ids.len() == self.entries.len()
            && self.founders.is_subset(&ids)
            && self.has_valid_placements()
            && self.voters().next().is_some()
            && self
                .entries
                .iter()
                .all(|entry| nodes_error(&entry.nodes).is_none())
    }

    fn is_within_limits(&self) -> bool {
        self.entries.len() <= ENTRIES_MAX && self.linked().count() <= limits::REGIONS_MAX
    }

    /// Replaces the recorded nodes of the regions for which `current` returns a value, so that a new
    /// region can use the name or address of a removed node.
    #[must_use]
    pub fn with_nodes(mut self, current: impl Fn(&RegionId) -> Option<Vec<NodeAddress>>) -> Self {
        for entry in &mut self.entries {
            if let Some(nodes) = current(&entry.id) {
                entry.nodes = nodes;
            }
        }
        self
    }

    // --- transitions

    /// Adds a new region as a learner.
    pub fn add(&self, region: RegionId, nodes: Vec<NodeAddress>) -> Result<Self, RegionListError> {
        let is_namesake = |placement: &PlacementRecord| placement.id.name.as_str() == region.as_str();
        match self.state(&region) {
            None if self.placements.iter().any(is_namesake) => Err(PlacementError::RegionName(region).into()),
            None => self.join(region, nodes),
            Some(state) if state.is_linked() => Err(RegionListError::Duplicate(region)),
            Some(_) => Err(RegionListError::WasRemoved(region)),
        }
    }

    /// Adds a removed region again as a learner.
    pub fn readmit(&self, region: RegionId, nodes: Vec<NodeAddress>) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Removed], "readmitted")?;
        self.join(region, nodes)
    }

    /// Makes a learner a voter.
    pub fn promote(&self, region: RegionId) -> Result<Self, RegionListError> {
        self.require(region, &[MemberState::Joining], "promoted")?;
        self.amend(region, |entry| entry.state = MemberState::Active)
    }

    /// Returns a copy of this list with the next epoch.
    fn advanced(&self) -> Self {
        Self {
            epoch: self.epoch.next(),
            ..self.clone()
        }
    }

    /// Returns the list of the next epoch, in which `edit` has changed the entry of `region`.
    fn amend(&self, region: RegionId, edit: impl FnOnce(&mut RegionEntry)) -> Result<Self, RegionListError> {
        let mut next = self.advanced();
        let entry = next.entries.iter_mut().find(|entry| entry.id == region);
        edit(entry.ok_or(RegionListError::Unknown(region))?);
        Ok(next)
    }

    fn join(&self, region: RegionId, nodes: Vec<NodeAddress>) -> Result<Self, RegionListError> {
        self.require_idle()?;
        let linked = self.entries.iter().filter(|entry| entry.state.is_linked());
        let mut taken = linked.flat_map(|entry| entry.nodes.iter().map(move |node| (entry.id, node)));
        let clash = taken.find_map(|(owner, NodeAddress { node, address })| {
            if nodes.iter().any(|new| new.node == *node) {
                return Some(format!("node {node} already belongs to region {owner}"));
            }
            let is_shared = nodes.iter().any(|new| new.address == *address);
            is_shared.then(|| format!("{address} is already the address of node {node} in region {owner}"))
        });
        if let Some(reason) = nodes_error(&nodes).or(clash) {
            return Err(RegionListError::Nodes { region, reason });
        }
        let mut list = self.clone();
        if self.entry(&region).is_none() {
            list.entries
                .extend(Self::provisional([(region, Vec::new())]).entries);
        }
        let next = list.amend(region, |entry| {
            entry.state = MemberState::Joining;
            entry.nodes = nodes;
            entry.joined = self.epoch.next();
        })?;
        if next.is_within_limits() {
            Ok(next)
        } else {
            Err(RegionListError::TooMany)
        }
    }

    fn require(
        &self,
        region: RegionId,
        allowed: &[MemberState],
        action: &'static str,
    ) -> Result<(), RegionListError> {
        match self.state(&region) {
            None => Err(RegionListError::Unknown(region)),
            Some(state) if allowed.contains(&state) => Ok(()),
            Some(state) => Err(RegionListError::WrongState {
                region,
                state,
                action,
            }),
        }
    }

    fn require_idle(&self) -> Result<(), RegionListError> {
        inject_bug!(ConcurrentRegionChanges, return Ok(()));
        self.changing().next().map_or(Ok(()), |entry| {
            Err(RegionListError::InProgress {
                region: entry.id,
                state: entry.state,
            })
        })
    }

    fn require_other_active(&self, region: RegionId) -> Result<(), RegionListError> {
        let remains = |entry: &RegionEntry| entry.id != region && entry.state == MemberState::Active;
        if self.entries.iter().any(remains) {
            Ok(())
        } else {
            Err(RegionListError::LastRegion(region))
        }
    }
}

/// Lists the epoch and the current members, such as `epoch 2 (east, west, south joining)`.
impl std::fmt::Display for RegionList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let members = self.entries.iter().filter_map(|entry| match entry.state {
            MemberState::Removed => None,
            state if self.is_suspended(&entry.id) => Some(format!("{} {state} and suspended", entry.id)),
            MemberState::Active => Some(match entry.secondary {
                Some(secondary) => format!("{} {secondary}", entry.id),
                None => entry.id.to_string(),
            }),
            state => Some(format!("{} {state}", entry.id)),
        });
        write!(
            f,
            "epoch {} ({})",
            self.epoch,
            members.collect::<Vec<_>>().join(", ")
        )
    }
}

fn nodes_error(nodes: &[NodeAddress]) -> Option<String> {
    let ids: BTreeSet<NodeId> = nodes.iter().map(|node| node.node).collect();
    if !(1..=limits::NODES_PER_REGION_MAX).contains(&nodes.len()) {
        Some(format!("list 1 to {} nodes", limits::NODES_PER_REGION_MAX))
    } else if ids.len() != nodes.len() {
        Some("a node is listed twice".to_owned())
    } else if nodes.iter().any(|node| node.address.len() > ADDRESS_BYTES_MAX) {
        Some("an address is too long".to_owned())
    } else {
        None
    }
}

#[cfg(test)]
#[path = "region_list_test.rs"]
mod tests;
