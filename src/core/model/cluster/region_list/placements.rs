//! The placement definitions in the cluster's region list, and the steps by which the region list
//! of a placement's engine follows its definition (decision 0085).
//!
//! An operator changes a member's state in the definition. The engine then makes the same change to
//! its own list, and the result is reported back to the definition. A node can have an outdated
//! version of either list, so the engine's list records the revision that it follows.

use std::collections::BTreeSet;

use super::MemberState::{Active, Evicting, Joining, Leaving, Removed};
use super::{Epoch, RegionList, RegionListError};
use crate::inject_bug;
use crate::model::cluster::placement::{
    CopyId, PLACEMENTS_MAX, PlacementError, PlacementId, PlacementMember, PlacementName, PlacementRecord,
    Transit,
};
use crate::model::ids::{PartitionCount, RegionId};

/// Number of obsolete copies that a list records, which adds at most 18 KB to a handshake. A node
/// that misses more removals keeps its directory and logs a warning.
const OBSOLETE_COPIES_MAX: usize = 256;

type Transition = Result<RegionList, RegionListError>;

impl RegionList {
    /// Returns the placements in order of creation. Empty in the list of a placement's engine.
    #[must_use]
    pub fn placements(&self) -> &[PlacementRecord] {
        &self.placements
    }

    #[must_use]
    pub fn placement(&self, name: &PlacementName) -> Option<&PlacementRecord> {
        self.placements
            .iter()
            .find(|placement| placement.id.name == *name)
    }

    /// Returns the definition of `id`, unless the placement was deleted or replaced.
    #[must_use]
    pub fn definition(&self, id: PlacementId) -> Option<&PlacementRecord> {
        self.placements.iter().find(|placement| placement.id == id)
    }

    /// Returns whether `region` must delete `copy`. The absence of a definition is not sufficient,
    /// because a list can be outdated or can result from a forced change.
    #[must_use]
    pub fn is_obsolete(&self, region: &RegionId, copy: CopyId) -> bool {
        inject_bug!(KeepObsoleteCopy, return false);
        self.obsolete.contains(&(*region, copy))
    }

    /// Returns the most recent copies that regions must delete, or have deleted.
    #[must_use]
    pub fn obsolete_copies(&self) -> &[(RegionId, CopyId)] {
        &self.obsolete
    }

    /// Returns whether an engine's list follows a definition that is newer than `cluster`.
    #[must_use]
    pub fn is_ahead_of(&self, cluster: &Self) -> bool {
        self.followed > cluster.epoch
    }

    /// Marks the copies in `previous` that are no longer defined as obsolete. A region that was
    /// evicted from the cluster keeps all its data, which may exist nowhere else.
    fn with_obsolete_copies(mut self, previous: &Self) -> Self {
        for placement in &previous.placements {
            for PlacementMember { region, .. } in &placement.members {
                let kept = self
                    .definition(placement.id)
                    .and_then(|current| current.copy_in(region));
                if let Some(copy) = placement.copy_in(region)
                    && kept != Some(copy)
                    && self.is_linked(region)
                {
                    self.obsolete.push((*region, copy));
                }
            }
        }
        let excess = self.obsolete.len().saturating_sub(OBSOLETE_COPIES_MAX);
        self.obsolete.drain(..excess);
        self
    }

    pub(super) fn has_valid_placements(&self) -> bool {
        let names: BTreeSet<_> = self
            .placements
            .iter()
            .map(|placement| placement.id.name)
            .collect();
        let has_valid_members = |placement: &PlacementRecord| {
            let regions: BTreeSet<_> = placement.members.iter().map(|member| member.region).collect();
            regions.len() == placement.members.len() && regions.iter().all(|id| self.entry(id).is_some())
        };
        names.len() == self.placements.len()
            && names.len() <= PLACEMENTS_MAX
            && self.obsolete.len() <= OBSOLETE_COPIES_MAX
            && self.placements.iter().all(has_valid_members)
    }

    // --- transitions of the cluster's list

    /// Creates a placement. If it exists with the same regions and partition count, sets its transit
    /// mode and aborts an unfinished deletion.
    pub fn put_placement(
        &self,
        name: PlacementName,
        regions: &BTreeSet<RegionId>,
        transit: Transit,
        partitions: PartitionCount,
    ) -> Transition {
        if regions.is_empty() {
            return Err(PlacementError::NoRegions(name).into());
        }
        if let Some(existing) = self.placement(&name) {
            if !has_same_regions(existing, regions) || existing.partitions != partitions {
                return Err(PlacementError::Exists(name).into());
            }
            return self.amend_placement(name, |placement| {
                placement.transit = transit;
                placement.deleting = None;
                Ok(())
            });
        }
        let is_region_name = self
            .entries
            .iter()
            .any(|entry| entry.id.as_str() == name.as_str());
        if name.is_global() || is_region_name {
            return Err(PlacementError::ReservedName(name).into());
        }
        if self.placements.len() >= PLACEMENTS_MAX {
            return Err(PlacementError::TooMany.into());
        }
        let mut next = self.advanced();
        let members = regions.iter().map(|region| self.new_member(name, *region));
        next.placements.push(PlacementRecord {
            id: PlacementId {
                name,
                created: next.epoch,
            },
            transit,
            partitions,
            members: members.collect::<Result<_, _>>()?,
            revision: next.epoch,
            deleting: None,
        });
        Ok(next)
    }

    /// Adds a region to a placement as a learner, or cancels its removal. A placement that has lost
    /// its last copy starts again without data.
    pub fn add_to_placement(&self, name: PlacementName, region: RegionId) -> Transition {
        self.amend_placement(name, |placement| {
            let member = self.new_member(name, region)?;
            match placement.state(&region) {
                Some(Joining | Active) => return Ok(()),
                Some(Evicting | Removed) => return Err(PlacementError::Departing(name, region)),
                Some(Leaving) => reactivate(placement, region, member.joined),
                None if placement.members.is_empty() => {
                    placement.id.created = member.joined;
                    placement.members = vec![member];
                }
                None => placement.members.push(PlacementMember {
                    state: Joining,
                    ..member
                }),
            }
            placement.revision = member.joined;
            Ok(())
        })
    }

    /// Starts to remove a region from a placement. A forced removal does not wait for its data.
    pub fn remove_from_placement(
        &self,
        name: PlacementName,
        region: RegionId,
        is_forced: bool,
    ) -> Transition {
        self.amend_placement(name, |placement| {
            withdraw(placement, region, is_forced, self.epoch.next())
        })
    }

    /// Starts the deletion of a placement, unless it has already started.
    pub fn start_deletion(&self, name: PlacementName) -> Transition {
        self.amend_placement(name, |placement| {
            placement.deleting.get_or_insert(self.epoch.next());
            Ok(())
        })
    }

    /// Aborts the deletion of a placement.
    pub fn abort_deletion(&self, name: PlacementName) -> Transition {
        self.amend_placement(name, |placement| {
            placement.deleting = None;
            Ok(())
        })
    }

    /// Finishes the deletion that started in the epoch `started`.
    pub fn delete_placement(&self, name: PlacementName, started: Epoch) -> Transition {
        let placement = self.placement(&name).ok_or(PlacementError::Unknown(name))?;
        if placement.deleting != Some(started) {
            return Err(RegionListError::Superseded);
        }
        let mut next = self.advanced();
        next.placements.retain(|placement| placement.id.name != name);
        Ok(next.with_obsolete_copies(self))
    }

    /// Records the joins and removals that are complete in `engine`, the list of the placement's
    /// engine. Returns `None` if there is nothing to record.
    #[must_use]
    pub fn record_progress(&self, id: PlacementId, engine: &Self) -> Option<Self> {
        let placement = self
            .definition(id)
            .filter(|placement| placement.revision == engine.followed)?;
        let members = engine.progress(placement, self.epoch.next())?;
        let amended = self.amend_placement(id.name, |placement| {
            if members.iter().any(|member| member.joined > placement.revision) {
                placement.revision = self.epoch.next();
            }
            placement.members = members;
            Ok(())
        });
        Some(amended.ok()?.with_obsolete_copies(self))
    }

    /// Starts to remove a region that departs from the cluster from all its placements. An eviction
    /// abandons the placements whose last copy is in the region. Their learners keep their
    /// directories, which hold the only surviving data.
    pub(super) fn withdraw_from_placements(
        &mut self,
        region: RegionId,
        is_evicted: bool,
    ) -> Result<(), PlacementError> {
        for placement in &mut self.placements {
            if is_evicted && placement.has_last_copy_in(region) {
                placement.members.clear();
            } else if placement.member(&region).is_some() {
                withdraw(placement, region, is_evicted, self.epoch)?;
            }
        }
        Ok(())
    }

    /// Cancels the unfinished removals of a region whose decommission is canceled.
    pub(super) fn return_to_placements(&mut self, region: RegionId) {
        for placement in &mut self.placements {
            reactivate(placement, region, self.epoch);
        }
    }

    /// Checks that `region` no longer runs the engine of any placement.
    pub fn require_no_placements(&self, region: RegionId) -> Result<(), RegionListError> {
        let linked = self
            .placements
            .iter()
            .find(|placement| placement.is_linked(&region));
        match linked {
            Some(placement) if placement.is_serving(&region) => {
                Err(PlacementError::LastCopy(placement.id.name, region).into())
            }
            Some(placement) => Err(PlacementError::Departing(placement.id.name, region).into()),
            None => Ok(()),
        }
    }

    /// Checks that evicting `region` would leave a copy of every placement.
    pub fn require_other_copies(&self, region: RegionId) -> Result<(), RegionListError> {
        let lost = self
            .placements
            .iter()
            .find(|placement| placement.has_last_copy_in(region));
        match lost {
            Some(placement) => Err(PlacementError::LastCopy(placement.id.name, region).into()),
            None => Ok(()),
        }
    }

    fn new_member(&self, name: PlacementName, region: RegionId) -> Result<PlacementMember, PlacementError> {
        match self.state(&region) {
            Some(Active) => Ok(PlacementMember {
                region,
                state: Active,
                joined: self.epoch.next(),
            }),
            _ => Err(PlacementError::InactiveRegion(name, region)),
        }
    }

    fn amend_placement(
        &self,
        name: PlacementName,
        edit: impl FnOnce(&mut PlacementRecord) -> Result<(), PlacementError>,
    ) -> Transition {
        let mut next = self.advanced();
        let placement = next
            .placements
            .iter_mut()
            .find(|placement| placement.id.name == name)
            .ok_or(PlacementError::Unknown(name))?;
        edit(placement)?;
        Ok(next)
    }

    // --- transitions of an engine's list

    /// Returns the next list on the way to the definition of `id` in `cluster`, or `None` if no step
    /// is currently possible.
    #[must_use]
    pub fn follow(&self, cluster: &Self, id: PlacementId) -> Option<Self> {
        let placement = cluster
            .definition(id)
            .filter(|placement| placement.revision >= self.followed)?;
        let mut next = self.next_step(cluster, placement)?;
        next.followed = placement.revision;
        Some(next)
    }

    /// Applies the first possible change that brings this list closer to `placement`.
    fn next_step(&self, cluster: &Self, placement: &PlacementRecord) -> Option<Self> {
        let successor = placement
            .serving_regions()
            .find(|id| self.state(id) == Some(Active));
        // Evictions come first, because a lost region blocks all other changes.
        for region in self.linked() {
            if !placement.is_linked(&region)
                && let Some(successor) = successor
                && let Ok(next) = self.evict(region, successor)
            {
                return Some(next);
            }
        }
        for member in &placement.members {
            if let Some(next) = self.follow_member(cluster, member, successor) {
                return Some(next);
            }
        }
        let has_report =
            self.followed < placement.revision && self.progress(placement, cluster.epoch.next()).is_some();
        has_report.then(|| self.advanced())
    }

    /// Applies the change that the state of `member` requires, if that change is possible.
    fn follow_member(
        &self,
        cluster: &Self,
        member: &PlacementMember,
        successor: Option<RegionId>,
    ) -> Option<Self> {
        let region = member.region;
        let nodes = || cluster.entry(&region).map(|entry| entry.nodes.clone());
        match (member.state, self.state(&region)) {
            // A list that was restored from a snapshot can predate the member's join. The member may
            // then have the only copy of later writes, even if it is leaving.
            (Joining | Active | Leaving, None) => self.add(region, nodes()?).ok(),
            (Active | Leaving, Some(Removed)) if member.joined > self.followed => {
                self.readmit(region, nodes()?).ok()
            }
            (Joining, Some(Removed)) => self.readmit(region, nodes()?).ok(),
            (Active, Some(Leaving)) => self.cancel_decommission(region).ok(),
            (Leaving, Some(Active)) => self.decommission(region, successor?).ok(),
            _ => None,
        }
    }

    /// Returns the members of `placement` after the changes that this list has completed, or `None`
    /// if the members are up to date.
    ///
    /// A region whose removal was canceled too late joins again, with a new copy of `epoch`. If the
    /// definition had no other active member, the members that were to leave have to stay.
    fn progress(&self, placement: &PlacementRecord, epoch: Epoch) -> Option<Vec<PlacementMember>> {
        let must_stay = placement
            .serving_regions()
            .all(|region| self.state(&region) == Some(Removed));
        let update = |member: &PlacementMember| match (member.state, self.state(&member.region)) {
            (Joining, Some(Active)) => Some(PlacementMember {
                state: Active,
                ..*member
            }),
            (Leaving, Some(Active)) if must_stay => Some(PlacementMember {
                state: Active,
                ..*member
            }),
            (Active, Some(Removed)) => {
                inject_bug!(IgnoreLateCancellation, return None);
                Some(PlacementMember {
                    state: Joining,
                    joined: epoch,
                    ..*member
                })
            }
            (Leaving | Evicting, Some(Removed)) | (Evicting, None) => None,
            _ => Some(*member),
        };
        let members: Vec<_> = placement.members.iter().filter_map(update).collect();
        let has_active = members.iter().any(|member| member.state == Active);
        (has_active && members != placement.members).then_some(members)
    }
}

/// Returns whether `regions` lists the placement's members. Departing members may be omitted.
fn has_same_regions(placement: &PlacementRecord, regions: &BTreeSet<RegionId>) -> bool {
    let lists_all_staying = placement
        .members
        .iter()
        .filter(|member| matches!(member.state, Joining | Active))
        .all(|member| regions.contains(&member.region));
    let lists_only_members = regions.iter().all(|region| placement.member(region).is_some());
    lists_all_staying && lists_only_members
}

/// Marks `region` as leaving, or as evicted if the removal is forced or the region is a learner.
fn withdraw(
    placement: &mut PlacementRecord,
    region: RegionId,
    is_forced: bool,
    epoch: Epoch,
) -> Result<(), PlacementError> {
    let name = placement.id.name;
    if placement.serving_regions().eq([region]) {
        // If the last active region is lost, a region that was leaving has to stay.
        let leaving = placement
            .members
            .iter()
            .find(|member| is_forced && member.state == Leaving);
        let kept = leaving.ok_or(PlacementError::LastCopy(name, region))?.region;
        reactivate(placement, kept, epoch);
    }
    let member = placement
        .members
        .iter_mut()
        .find(|member| member.region == region)
        .ok_or(PlacementError::NotMember(name, region))?;
    let mut state = if is_forced || !member.state.is_voter() {
        Evicting
    } else {
        Leaving
    };
    inject_bug!(RemoveMemberWithoutShipping, state = Evicting);
    if member.state != state {
        member.state = state;
        placement.revision = epoch;
    }
    Ok(())
}

fn reactivate(placement: &mut PlacementRecord, region: RegionId, epoch: Epoch) {
    for member in &mut placement.members {
        if member.region == region && member.state == Leaving {
            member.state = Active;
            placement.revision = epoch;
        }
    }
}

#[cfg(test)]
#[path = "placements_test.rs"]
mod tests;
